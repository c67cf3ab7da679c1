//! Keeps the link to one peer: makes it, watches it until it ends, and makes the next link.
//!
//! The node with the larger id dials. There is one task per peer, so the old link has always ended
//! before the next link starts.

use std::future::{Future, pending};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tidings_types::backoff::Backoff;
use tidings_types::limits::{LINK_PING_INTERVAL, LINK_REDIAL_DELAY_MAX, LINK_REDIAL_DELAY_MIN};
use tidings_types::seam::{Rng, SplitMix};
use tokio::sync::mpsc;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout, timeout_at};

use crate::cluster::connection::{ClusterStream, Connection};
use crate::cluster::dial::dial;
use crate::cluster::hello::write_hello;
use crate::cluster::link::PeerLink;
use crate::cluster::network::{Network, random};
use crate::cluster::peer::Peer;
use crate::cluster::problem::Problem;
use crate::cluster::session::Session;

/// Dials the peer whenever there is no link.
pub(crate) async fn keep_dialling(network: Arc<Network>, peer: Arc<Peer>) {
    let mut rng = SplitMix::new(random());
    let mut backoff = Backoff::new(LINK_REDIAL_DELAY_MIN, LINK_REDIAL_DELAY_MAX);
    while !network.peers.is_removed(peer.id()) {
        let dialled_at = Instant::now();
        match dial(&network, &peer).await {
            Ok(connection) => {
                run(&network, &peer, connection, false, pending::<()>()).await;
                // Two nodes that always end their links must not do so in a tight loop.
                if dialled_at.elapsed() > LINK_REDIAL_DELAY_MAX {
                    backoff.reset();
                }
            }
            Err(problem) => {
                if matches!(problem, Problem::Handshake(_)) {
                    network.credentials.handshake_failed();
                }
                peer.fail(&problem);
            }
        }
        let delay = backoff.next_delay();
        let jitter = rng.below(delay.as_micros() as u64 / 2);
        sleep(delay - Duration::from_micros(jitter)).await;
    }
}

/// Accepts each new connection of the peer. It replaces the previous connection, which must be dead
/// if the peer dials again.
pub(crate) async fn keep_accepting(
    network: Arc<Network>,
    peer: Arc<Peer>,
    mut arrivals: mpsc::Receiver<Connection>,
) {
    let mut next = arrivals.recv().await;
    while let Some(mut connection) = next {
        let hello = write_hello(&mut connection.stream, &connection.own);
        next = match timeout_at(connection.deadline, hello).await {
            Ok(Ok(())) => run(&network, &peer, connection, true, arrivals.recv()).await.flatten(),
            Ok(Err(error)) => {
                peer.fail(&Problem::Handshake(error));
                None
            }
            Err(_) => {
                peer.fail(&Problem::TimedOut(network.connect_timeout));
                None
            }
        };
        if next.is_none() {
            next = arrivals.recv().await;
        }
    }
}

/// Runs a link until it ends, or until something newer arrives, which is returned.
async fn run<T>(
    network: &Network,
    peer: &Peer,
    connection: Connection,
    is_server: bool,
    newer: impl Future<Output = T>,
) -> Option<T> {
    let Connection { stream, hang_up, own, peer: hello, deadline } = connection;
    peer.begin(PeerLink::new(hello.token, own.token, network.silent_max));
    let has_received = Arc::new(AtomicBool::new(true));
    let label = format!("{}#{}", peer.id(), own.token);
    let stream = ClusterStream { stream, label, has_received: Arc::clone(&has_received) };
    let mut session = network.sessions.open(stream, is_server);
    let newer = tokio::select! {
        () = watch(network, peer, &mut session, hello.actor, deadline, &has_received) => None,
        newer = newer => {
            peer.end("the peer reconnected");
            Some(newer)
        }
    };
    peer.finish(&network.report);
    drop(hang_up);
    session.stop().await;
    newer
}

/// Returns when the link has a reason to end.
async fn watch(
    network: &Network,
    peer: &Peer,
    session: &mut Session,
    actor: u64,
    deadline: Instant,
    has_received: &AtomicBool,
) {
    match timeout_at(deadline, session.find(actor)).await {
        Ok(Some(outlet)) => peer.open(outlet, &network.report),
        Ok(None) => return peer.end("the connection was closed before the link was up"),
        Err(_) => return peer.end("link setup timed out"),
    }
    let mut ticks = interval(LINK_PING_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        let tick = async {
            ticks.tick().await;
            // A node whose actor is stuck must send no pings, so that its peers give it up.
            // A handled frame proves that the actor runs, and saves the wake-ups of the probe.
            !peer.has_handled_frame() && is_actor_stuck(network).await
        };
        tokio::select! {
            () = session.ended() => {
                // The peer may have noticed the partition first.
                if network.is_partitioned_from(peer.id()) {
                    return peer.end(&Problem::Partitioned.to_string());
                }
                return peer.end("the connection was closed");
            }
            () = peer.ending() => return,
            is_stuck = tick => {
                // ractor_cluster has pings of its own, which can hide the silence from the peer.
                if is_stuck {
                    return peer.end("the actor of this node is stuck");
                }
                if network.is_partitioned_from(peer.id()) {
                    return peer.end(&Problem::Partitioned.to_string());
                }
                let is_up = peer.tick(has_received.swap(false, Ordering::Relaxed));
                if !is_up && Instant::now() > deadline {
                    return peer.end("link setup timed out");
                }
            }
        }
    }
}

/// Waits until the thread of the actor runs a task, or for twice the silence that a peer tolerates.
async fn is_actor_stuck(network: &Network) -> bool {
    let mut task = network.actor_runtime.spawn(async {});
    // With one long timeout, a suspension of the whole process would count too.
    for _ in 0..2 * network.silent_max.as_millis() / LINK_PING_INTERVAL.as_millis() {
        if timeout(LINK_PING_INTERVAL, &mut task).await.is_ok() {
            return false;
        }
    }
    true
}
