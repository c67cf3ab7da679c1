//! One other node: the link to it, the newest process seen of it, and its last error.
//!
//! The PubSub actor sends and receives here; the task that makes the links ([`crate::cluster::keeper`]) opens
//! and ends them. All of it is under one lock that is never held for long.

use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tidings_types::id::NodeId;
use tidings_types::limits::LINK_CONNECT_TIMEOUT;
use tidings_types::version::ClusterVersion;
use tokio::sync::Notify;
use tracing::{debug, info, warn};

use crate::body::Body;
use crate::cluster::carrier::LinkInfo;
use crate::cluster::frame::Frame;
use crate::cluster::hello::{Identity, Refusal};
use crate::cluster::link::{Outlet, PeerLink, Received};
use crate::cluster::problem::Problem;
use crate::event::LinkEvent;

/// Tells the PubSub actor about an event of a link. It must not call back.
pub(crate) type Report = Box<dyn Fn(LinkEvent) + Send + Sync>;

/// The time after which an unreachable peer is reported. Nodes that start together need a moment.
const UNREACHABLE_AFTER: Duration = Duration::from_secs(3);
/// The time after which the same problem is reported again.
const REPEAT_AFTER: Duration = Duration::from_secs(60);

pub(crate) struct Peer {
    id: NodeId,
    created: Instant,
    /// Is notified when the link has a reason to end.
    has_ended: Notify,
    state: Mutex<State>,
}

struct State {
    /// The address of the peer, as `host:port`.
    address: String,
    link: Option<PeerLink>,
    /// Since when there is no link.
    down_since: Instant,
    /// The newest process that was admitted, and when it was last admitted.
    newest_process: Option<(Identity, Instant)>,
    last_error: Option<String>,
    /// When `last_error` was logged.
    logged_at: Option<Instant>,
}

impl Peer {
    pub(crate) fn new(id: NodeId, address: String) -> Self {
        let created = Instant::now();
        let state = State {
            address,
            link: None,
            down_since: created,
            newest_process: None,
            last_error: None,
            logged_at: None,
        };
        Self { id, created, has_ended: Notify::new(), state: Mutex::new(state) }
    }

    pub(crate) fn id(&self) -> NodeId {
        self.id
    }

    pub(crate) fn address(&self) -> String {
        self.state.lock().address.clone()
    }

    pub(crate) fn set_address(&self, address: String) {
        self.state.lock().address = address;
    }

    // Sends a message. Called by the PubSub actor.

    pub(crate) fn send(&self, message: Body) {
        self.on_link(|link, now| link.send(now, message));
    }

    pub(crate) fn owns(&self, frame: &Frame) -> bool {
        self.state.lock().link.as_ref().is_some_and(|link| link.is_from_peer(frame))
    }

    pub(crate) fn receive(&self, frame: Frame) -> Option<LinkEvent> {
        let received = self.on_link(|link, now| link.receive(now, frame))??;
        Some(match received {
            Received::Up => self.went_up(),
            Received::Message(body) => LinkEvent::Message { from: self.id, body },
        })
    }

    pub(crate) fn end(&self, reason: &str) {
        self.on_link(|link, _| link.end(reason));
    }

    pub(crate) fn info(&self) -> LinkInfo {
        let state = self.state.lock();
        let link = state.link.as_ref().filter(|link| link.is_up());
        LinkInfo {
            peer: self.id,
            address: state.address.clone(),
            version: state
                .newest_process
                .as_ref()
                .map(|(process, _)| ClusterVersion::new(*process.versions.end())),
            is_up: link.is_some(),
            down_for: link.is_none().then(|| state.down_since.elapsed()),
            round_trip: link.and_then(PeerLink::round_trip),
            bytes_in_flight: link.map_or(0, PeerLink::bytes_in_flight),
            last_error: state.last_error.clone(),
        }
    }

    // Called by the task that makes the links.

    /// Whether a link to this process may replace the present link. If there is no link, and no
    /// link is being made, an older process is accepted, too: its data directory was emptied or
    /// restored, which the replicas notice.
    pub(crate) fn admit(&self, process: &Identity) -> Result<(), Refusal> {
        let mut state = self.state.lock();
        let is_linked = state.link.as_ref().is_some_and(PeerLink::is_up);
        let connect_timeout = process.timeout_factor() * LINK_CONNECT_TIMEOUT;
        let is_superseded = state.newest_process.as_ref().is_some_and(|(newest, admitted_at)| {
            let is_connecting = admitted_at.elapsed() < connect_timeout;
            (is_linked || is_connecting) && !process.supersedes(newest)
        });
        if is_superseded {
            return Err(Refusal::Superseded(self.id));
        }
        state.newest_process = Some((process.clone(), Instant::now()));
        Ok(())
    }

    pub(crate) fn begin(&self, link: PeerLink) {
        let earlier = self.state.lock().link.replace(link);
        assert!(earlier.is_none(), "an earlier link must end first");
    }

    /// Gives the link its outlet, so that frames can be sent from now on.
    pub(crate) fn open(&self, outlet: Outlet, report: &Report) {
        self.on_link(|link, _| link.open(outlet, || report(self.went_up())));
    }

    /// Ticks the link, which must happen every [`tidings_types::limits::LINK_PING_INTERVAL`]. Returns whether the link
    /// is up.
    pub(crate) fn tick(&self, has_received: bool) -> bool {
        let tick = |link: &mut PeerLink, now| {
            link.tick(now, has_received);
            link.is_up()
        };
        self.on_link(tick).unwrap_or(false)
    }

    /// Whether the PubSub actor has handled a frame of this peer since the last tick.
    pub(crate) fn has_handled_frame(&self) -> bool {
        self.state.lock().link.as_ref().is_some_and(PeerLink::has_handled_frame)
    }

    /// Waits until the link has a reason to end.
    pub(crate) async fn ending(&self) {
        while self.state.lock().link.as_ref().is_some_and(|link| link.end_reason().is_none()) {
            self.has_ended.notified().await;
        }
    }

    /// Removes the link. Messages that the peer has sent and the PubSub actor has not received are
    /// lost.
    pub(crate) fn finish(&self, report: &Report) {
        let mut state = self.state.lock();
        let Some(link) = state.link.take() else { return };
        let reason = link.end_reason().unwrap_or("it was closed").to_owned();
        if link.was_up() {
            warn!(peer = %self.id, reason, "link is down");
            state.down_since = Instant::now();
            state.last_error = Some(reason);
            state.logged_at = Some(Instant::now());
            report(LinkEvent::Down(self.id));
        } else {
            state.fail(self, reason, false);
        }
    }

    /// Notes why there is no link. Each problem is logged once a minute.
    pub(crate) fn fail(&self, problem: &Problem) {
        let is_unreachable = matches!(problem, Problem::Unreachable(_));
        self.state.lock().fail(self, problem.to_string(), is_unreachable);
    }

    fn went_up(&self) -> LinkEvent {
        info!(peer = %self.id, "link is up");
        LinkEvent::Up(self.id)
    }

    fn on_link<T>(&self, action: impl FnOnce(&mut PeerLink, Duration) -> T) -> Option<T> {
        let mut state = self.state.lock();
        let link = state.link.as_mut()?;
        let result = action(link, self.created.elapsed());
        if link.end_reason().is_some() {
            self.has_ended.notify_one();
        }
        Some(result)
    }
}

impl State {
    fn fail(&mut self, peer: &Peer, error: String, is_unreachable: bool) {
        let is_known = self.last_error.as_ref() == Some(&error)
            && self.logged_at.is_some_and(|at| at.elapsed() < REPEAT_AFTER);
        let is_expected = is_unreachable && self.down_since.elapsed() < UNREACHABLE_AFTER;
        if is_known || is_expected {
            debug!(peer = %peer.id, address = self.address, error, "no link");
        } else {
            warn!(peer = %peer.id, address = self.address, error, "no link; trying again");
            self.logged_at = Some(Instant::now());
        }
        self.last_error = Some(error);
    }
}

#[cfg(test)]
mod tests {
    use tidings_types::id::{ClusterId, Incarnation};

    use super::*;

    /// While a process is being connected, an older process that also runs must not take its place.
    /// The two would end each other's links.
    #[test]
    fn an_older_process_waits_while_the_newest_one_connects() {
        let process = |incarnation| Identity {
            versions: 1..=1,
            cluster: ClusterId::new([1; 16]),
            node: NodeId::new(2),
            incarnation: Incarnation::new(incarnation),
            process: incarnation,
            is_relaxed: false,
        };
        let peer = Peer::new(NodeId::new(2), String::new());
        assert_eq!(peer.admit(&process(1)), Ok(()));
        assert_eq!(peer.admit(&process(2)), Ok(()));
        assert_eq!(peer.admit(&process(1)), Err(Refusal::Superseded(NodeId::new(2))));
        assert_eq!(peer.admit(&process(2)), Ok(()), "it may try again");
    }
}
