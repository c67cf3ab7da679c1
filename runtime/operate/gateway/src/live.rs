//! The stream of `GET /v1/live`: the whole system once a second, for all viewers together.
//!
//! A tick is computed once, however many clients read it, and not at all while there are no
//! clients. A client that reads slowly skips ticks, so nothing is queued. A client that has the
//! previous tick gets only its [changes](crate::changes).
//!
//! A client that may not read all data gets its own copy of each tick, which is made in a turn of its credential.

use std::sync::{Arc, Weak};
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use http_body_util::channel::Channel;
use parking_lot::{Mutex, MutexGuard};
use tidings_admin::Admin;
use tidings_api::OverviewInfo;
use tidings_node::handle::NodeHandle;
use tidings_types::credential::Role;
use tokio::sync::{Notify, watch};
use tokio::time::sleep;

use crate::caller::Caller;
use crate::changes::changes;
use crate::identity::Identity;
use crate::limits::LIVE_VIEWERS_MAX;
use crate::redact::Redact;

const TICK_INTERVAL: Duration = Duration::from_secs(1);
/// The streams that other roles cannot use up.
const KEPT_FOR_ADMINS: usize = LIVE_VIEWERS_MAX / 8;

/// The headers of any response with server-sent events.
pub(crate) const EVENT_STREAM_HEADERS: [(&str, &str); 3] = [
    ("content-type", "text/event-stream"),
    ("cache-control", "no-store"),
    // Otherwise nginx holds events back until its buffer is full.
    ("x-accel-buffering", "no"),
];

/// The live stream of the overview, for all its viewers. It is cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Live {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    admin: Arc<Admin>,
    /// The newest tick, while there are viewers.
    tick: watch::Sender<Option<(LiveTick, Arc<OverviewInfo>)>>,
    phase: Mutex<Phase>,
    closed: Notify,
    /// The caller of each stream. An entry expires with its [`Viewer`].
    viewers: Mutex<Vec<Weak<Identity>>>,
}

/// One tick in both forms, as server-sent events.
#[derive(Clone, Debug)]
struct LiveTick {
    number: u64,
    whole: Bytes,
    changes: Bytes,
}

/// One client of the stream.
struct Viewer {
    node: NodeHandle,
    caller: Caller,
    identity: Arc<Identity>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// No client is watching.
    Idle,
    /// A task computes ticks.
    Ticking,
    /// The node is shutting down.
    Closed,
}

impl Live {
    pub(crate) fn new(admin: Arc<Admin>) -> Self {
        let (tick, _) = watch::channel(None);
        let phase = Mutex::new(Phase::Idle);
        let viewers = Mutex::default();
        Self { shared: Arc::new(Shared { admin, tick, phase, closed: Notify::new(), viewers }) }
    }

    /// The body of a response that ends with the client or the node. `None` if there are too many
    /// viewers.
    pub(crate) fn stream(&self, caller: Caller, identity: Identity) -> Option<Body> {
        let identity = self.shared.admit(identity)?;
        let mut phase = self.shared.phase();
        let mut ticks = self.shared.tick.subscribe();
        match *phase {
            Phase::Closed => return Some(Body::empty()),
            // The newest tick is about a second old, and shown at once.
            Phase::Ticking if ticks.borrow().is_some() => ticks.mark_changed(),
            Phase::Ticking => {}
            Phase::Idle => {
                *phase = Phase::Ticking;
                self.shared.admin.node().core().spawn(send_ticks(Arc::clone(&self.shared)));
            }
        }
        drop(phase);
        let (sender, body) = Channel::new(1);
        let node = self.shared.admin.node();
        let viewer = Viewer { node: node.clone(), caller, identity };
        node.core().spawn(viewer.forward(ticks, sender));
        Some(Body::new(body))
    }

    /// Ends all streams, which would otherwise delay the shutdown.
    pub(crate) fn close(&self) {
        let mut phase = self.shared.phase();
        *phase = Phase::Closed;
        self.shared.tick.send_replace(None);
        self.shared.closed.notify_waiters();
    }

    /// Resolves after [`Live::close`], for other responses that must not delay the shutdown.
    pub(crate) async fn closed(&self) {
        let closed = self.shared.closed.notified();
        if *self.shared.phase() != Phase::Closed {
            closed.await;
        }
    }
}

impl Shared {
    /// Counts a new stream until the result is dropped. Unless it is an administrator's, a credential gets at most half
    /// of the streams that the other credentials have left.
    fn admit(&self, identity: Identity) -> Option<Arc<Identity>> {
        let mut viewers = self.viewers.lock();
        viewers.retain(|viewer| viewer.strong_count() > 0);
        let own = viewers.iter().filter_map(Weak::upgrade).filter(|it| it.name == identity.name);
        let n_kept = if identity.role() == Role::Admin { 0 } else { KEPT_FOR_ADMINS + own.count() };
        if viewers.len() + n_kept >= LIVE_VIEWERS_MAX {
            return None;
        }
        let identity = Arc::new(identity);
        viewers.push(Arc::downgrade(&identity));
        Some(identity)
    }

    fn phase(&self) -> MutexGuard<'_, Phase> {
        self.phase.lock()
    }
}

async fn send_ticks(shared: Arc<Shared>) {
    let mut number = 0;
    let mut previous = String::new();
    loop {
        // An error means that the node is stopping or overloaded. Viewers then see no new tick.
        if let Ok(overview) = shared.admin.health().overview().await {
            let tick = LiveTick::new(number, &overview, &mut previous);
            number += 1;
            // The lock is held meanwhile, so that nothing follows the end of the stream.
            let phase = shared.phase();
            if *phase == Phase::Ticking {
                shared.tick.send_replace(Some((tick, Arc::new(overview))));
            }
        }
        sleep(TICK_INTERVAL).await;
        let mut phase = shared.phase();
        if *phase == Phase::Closed {
            return;
        }
        if shared.tick.receiver_count() == 0 {
            *phase = Phase::Idle;
            // The next viewer must not see the last tick as current.
            shared.tick.send_replace(None);
            return;
        }
    }
}

impl LiveTick {
    /// Encodes an overview, whole and as changes. `previous` is the JSON of the last tick, and is replaced.
    fn new(number: u64, overview: &OverviewInfo, previous: &mut String) -> Self {
        let json = serde_json::to_string(overview).expect("what a node shows is always JSON");
        let whole = format!("event: tick\ndata: {json}\n\n").into();
        let changes = format!("event: changes\ndata: {}\n\n", changes(previous, &json)).into();
        *previous = json;
        Self { number, whole, changes }
    }

    /// The form for a client that expects the tick `next`, which is advanced.
    fn into_event(self, next: &mut Option<u64>) -> Bytes {
        if next.replace(self.number + 1) == Some(self.number) { self.changes } else { self.whole }
    }
}

impl Viewer {
    /// Sends each tick that the client is ready for. `None` ends the stream, and so does a change of the credential.
    async fn forward(
        self,
        mut ticks: watch::Receiver<Option<(LiveTick, Arc<OverviewInfo>)>>,
        mut sender: http_body_util::channel::Sender<Bytes, axum::Error>,
    ) {
        let mut next = None;
        let mut previous = String::new();
        let identity = &self.identity;
        while ticks.changed().await.is_ok() && self.caller.is_still(identity, &self.node) {
            let Some((mut tick, overview)) = ticks.borrow_and_update().clone() else { return };
            if !identity.can_read_all() {
                let redact = || {
                    let shown = OverviewInfo::clone(&overview).shown_to(identity);
                    LiveTick::new(tick.number, &shown, &mut previous)
                };
                tick = self.node.turns().run(identity.name.as_ref(), redact).await;
            }
            drop(overview);
            if sender.send_data(tick.into_event(&mut next)).await.is_err() {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_viewer_gets_changes_only_if_it_has_the_previous_tick() {
        let mut next = None;
        for (number, expected) in [(1, "whole"), (2, "changes"), (4, "whole"), (5, "changes")] {
            let tick = LiveTick { number, whole: "whole".into(), changes: "changes".into() };
            assert_eq!(tick.into_event(&mut next), expected);
        }
    }
}
