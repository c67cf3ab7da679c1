//! The stream of `GET /v1/live`: the whole system once a second, for all viewers together.
//!
//! A tick is computed once, however many clients read it, and not at all while there are no
//! clients. A client that reads slowly skips ticks, so nothing is queued. A client that has the
//! previous tick gets only its [changes](crate::changes).

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use http_body_util::channel::Channel;
use tidings_admin::Admin;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::sleep;

use crate::changes::changes;
use crate::limits::LIVE_VIEWERS_MAX;

const TICK_INTERVAL: Duration = Duration::from_secs(1);

/// Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Live {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    admin: Arc<Admin>,
    /// The newest tick, while there are viewers.
    tick: watch::Sender<Option<Tick>>,
    phase: Mutex<Phase>,
    closed: Notify,
    free: Arc<Semaphore>,
}

/// One tick in both forms, as server-sent events.
#[derive(Clone, Debug)]
struct Tick {
    number: u64,
    whole: Bytes,
    changes: Bytes,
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
        let free = Arc::new(Semaphore::new(LIVE_VIEWERS_MAX));
        let phase = Mutex::new(Phase::Idle);
        Self { shared: Arc::new(Shared { admin, tick, phase, closed: Notify::new(), free }) }
    }

    /// The body of a response that ends with the client or the node. `None` if there are too many
    /// viewers.
    pub(crate) fn stream(&self) -> Option<Body> {
        let permit = Arc::clone(&self.shared.free).try_acquire_owned().ok()?;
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
        self.shared.admin.node().core().spawn(forward(ticks, sender, permit));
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
    fn phase(&self) -> MutexGuard<'_, Phase> {
        self.phase.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

async fn send_ticks(shared: Arc<Shared>) {
    let (mut number, mut previous) = (0, String::new());
    loop {
        // An error means that the node is stopping or overloaded. Viewers then see no new tick.
        if let Ok(overview) = shared.admin.overview().await {
            let json = serde_json::to_string(&overview).expect("what a node shows is always JSON");
            let tick = Tick {
                number,
                whole: format!("event: tick\ndata: {json}\n\n").into(),
                changes: format!("event: changes\ndata: {}\n\n", changes(&previous, &json)).into(),
            };
            (number, previous) = (number + 1, json);
            // The lock is held meanwhile, so that nothing follows the end of the stream.
            let phase = shared.phase();
            if *phase == Phase::Ticking {
                shared.tick.send_replace(Some(tick));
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

/// Sends each tick that the client is ready for. `None` ends the stream.
async fn forward(
    mut ticks: watch::Receiver<Option<Tick>>,
    mut sender: http_body_util::channel::Sender<Bytes, axum::Error>,
    _permit: OwnedSemaphorePermit,
) {
    let mut next = None;
    while ticks.changed().await.is_ok() {
        let Some(tick) = ticks.borrow_and_update().clone() else { return };
        let event = if next == Some(tick.number) { tick.changes } else { tick.whole };
        next = Some(tick.number + 1);
        if sender.send_data(event).await.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt;

    use super::*;

    #[tokio::test]
    async fn a_viewer_gets_changes_only_if_it_has_the_previous_tick() {
        let ((ticks, receiver), (sender, mut body)) = (watch::channel(None), Channel::new(1));
        let permit = Arc::new(Semaphore::new(1)).try_acquire_owned().unwrap();
        tokio::runtime::Handle::current().spawn(forward(receiver, sender, permit));
        for (number, expected) in [(1, "whole"), (2, "changes"), (4, "whole"), (5, "changes")] {
            ticks.send_replace(Some(Tick {
                number,
                whole: "whole".into(),
                changes: "changes".into(),
            }));
            assert_eq!(body.frame().await.unwrap().unwrap().into_data().unwrap(), expected);
        }
    }
}
