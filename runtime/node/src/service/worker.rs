//! A worker: runs a service's handler on delivered events, one after the other.
//!
//! - Owns: the handler, which is new in each incarnation.
//! - Receives from: the PubSub actor, through its inbox, one batch at a time.
//! - Supervised by: [`supervisor`](super::supervisor).
//! - Loses when it dies: the handler. The events are in the inbox, outside the actor, and the
//!   supervisor returns them to the dispatcher.

use std::time::Duration;

use ractor::{Actor, ActorProcessingErr, ActorRef};
use tidings_types::limits::RETURN_AFTER;

use crate::service::poll_tracker::PollTracker;
use crate::service::spec::{Handler, NewHandler, ServiceEnv};
use crate::service::worker_events::{WorkerEvents, WorkerParts};
use crate::worker_inbox::InboxReady;

pub(crate) struct WorkerActor {
    pub(crate) new_handler: NewHandler,
    pub(crate) context: ServiceEnv,
    pub(crate) parts: WorkerParts,
}

pub(crate) struct State {
    handler: Box<dyn Handler>,
    events: WorkerEvents,
}

impl Actor for WorkerActor {
    type Msg = InboxReady;
    type State = State;
    type Arguments = ();

    async fn pre_start(
        &self,
        _: ActorRef<InboxReady>,
        (): (),
    ) -> Result<State, ActorProcessingErr> {
        let handler = (self.new_handler)(&self.context);
        Ok(State { handler, events: WorkerEvents::new(self.parts.clone()) })
    }

    async fn handle(
        &self,
        _: ActorRef<InboxReady>,
        InboxReady: InboxReady,
        state: &mut State,
    ) -> Result<(), ActorProcessingErr> {
        let State { handler, events } = state;
        events.begin_batch();
        let _cleared = self.parts.slot.clear_on_drop();
        tokio::select! {
            // The handler is polled first, so that an event finished right at its deadline counts.
            biased;
            () = PollTracker::new(handler.run(events), &self.parts.inbox, &self.parts.clock) => Ok(()),
            timeout = deadline(&self.parts) => {
                self.parts.inbox.time_out();
                Err(timeout.into())
            }
        }
    }
}

/// The handler exceeded the timeout of its event.
#[derive(Debug, thiserror::Error)]
#[error("handler exceeded its timeout of {allowed:?}")]
struct HandlerTimeout {
    allowed: Duration,
}

/// Returns once the running event has exceeded its timeout.
///
/// It needs one timer per batch instead of one per event: it sleeps until the next deadline and
/// then checks again.
async fn deadline(parts: &WorkerParts) -> HandlerTimeout {
    loop {
        let now = parts.clock.now();
        let (running, has_unstarted) = parts.inbox.with_batches(|batches| {
            let running = batches.running().map(|running| {
                let allowed = (parts.policy)(running.delivery.event.kind()).timeout;
                (running.since + allowed, allowed)
            });
            (running, batches.has_unstarted())
        });
        if let Some((_, allowed)) = running.filter(|(late_at, _)| *late_at <= now) {
            return HandlerTimeout { allowed };
        }
        let late_at = running.map_or(now + RETURN_AFTER, |(late_at, _)| late_at);
        // The next event may have a shorter timeout.
        let wake_at = if has_unstarted { late_at.min(now + RETURN_AFTER) } else { late_at };
        // The runtime's timer has a resolution of 1 ms; a shorter sleep would spin.
        let wait = wake_at.saturating_sub(now).max(Duration::from_millis(1));
        tokio::time::sleep(wait).await;
    }
}
