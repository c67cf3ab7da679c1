//! A worker: runs a service's handler on delivered events, one after the other.
//!
//! - Owns: the handler, which is new in each incarnation, and after a cancellation has interrupted it.
//! - Receives from: the PubSub actor, through its inbox, one batch at a time.
//! - Supervised by: [`supervisor`](super::supervisor).
//! - Loses when it dies: the handler. The events are in the inbox, outside the actor, and the
//!   supervisor returns them to the dispatcher.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::thread;
use std::time::Duration;

use ractor::{Actor, ActorId, ActorProcessingErr, ActorRef};
use tidings_types::limits::{RETURN_AFTER, WORKER_START_TIMEOUT, WORKER_STOP_TIMEOUT};
use tidings_types::seam::Clock;
use tokio::sync::Notify;
use tokio::time::timeout;
use tracing::{info, warn};

use crate::delivery::blocking_calls::BlockingCalls;
use crate::delivery::handler_panic;
use crate::delivery::progress::ProgressSink;
use crate::delivery::worker_inbox::{InboxReady, WorkerInbox};
use crate::messages::to_pubsub::ToPubSub;
use crate::service::spec::{Handler, NewHandler, ServiceEnv};
use crate::service::worker_events::{WorkerEvents, WorkerParts};

pub(crate) struct WorkerActor {
    pub(crate) new_handler: NewHandler,
    pub(crate) context: ServiceEnv,
    pub(crate) parts: WorkerParts,

    /// Ends the construction of the handler, because the worker has to stop.
    pub(crate) cancel_start: Arc<Notify>,
    /// Tells the supervisor that the handler is constructed.
    pub(crate) on_up: Box<dyn Fn(ActorId) + Send + Sync>,
}

pub(crate) struct State {
    /// The handler; `None` until it is constructed. The worker gets no events before that.
    handler: Option<Box<dyn Handler>>,
    events: WorkerEvents,
    blocking_calls: BlockingCalls,
}

impl WorkerActor {
    /// Constructs a handler; `None` if the worker has to stop first.
    async fn construct(
        &self,
        blocking_calls: BlockingCalls,
    ) -> Result<Option<Box<dyn Handler>>, ActorProcessingErr> {
        let progress =
            ProgressSink::new(Arc::clone(&self.parts.inbox), Arc::clone(&self.parts.clock));
        let env = ServiceEnv { progress, blocking_calls, ..self.context.clone() };
        let constructed = tokio::select! {
            biased;
            constructed = timeout(WORKER_START_TIMEOUT, (self.new_handler)(&env)) => constructed,
            () = self.cancel_start.notified() => return Ok(None),
        };
        Ok(Some(constructed.map_err(|_| StartTimeout)??))
    }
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
        handler_panic::install_hook();
        Ok(State {
            handler: None,
            events: WorkerEvents::new(self.parts.clone()),
            blocking_calls: BlockingCalls::default(),
        })
    }

    // The supervisor waits for `pre_start`, but not for this. So all workers start at the same time.
    async fn post_start(
        &self,
        myself: ActorRef<InboxReady>,
        state: &mut State,
    ) -> Result<(), ActorProcessingErr> {
        let Some(handler) = self.construct(state.blocking_calls.clone()).await? else {
            return Ok(());
        };
        state.handler = Some(handler);
        let WorkerParts { slot, worker, inbox, .. } = &self.parts;
        (self.on_up)(myself.get_id());
        inbox.worker_started(myself);
        let group = slot.group;
        let worker = *worker;
        let inbox = Arc::clone(inbox);
        // If the PubSub actor has stopped, nothing is delivered any more.
        self.context.handle.pubsub().address.tell(ToPubSub::WorkerUp { group, worker, inbox });
        let ServiceEnv { group, handle, .. } = &self.context;
        handle.registry().change(group, |status| status.set_started(self.parts.clock.now()));
        Ok(())
    }

    async fn post_stop(
        &self,
        _: ActorRef<InboxReady>,
        state: &mut State,
    ) -> Result<(), ActorProcessingErr> {
        if let Some(handler) = &mut state.handler
            && timeout(WORKER_STOP_TIMEOUT, handler.stop()).await.is_err()
        {
            let group = &self.context.group;
            let allowed = WORKER_STOP_TIMEOUT;
            warn!(service = %group, ?allowed, "the stop hook of the service took too long and was cancelled");
        }
        Ok(())
    }

    async fn handle(
        &self,
        _: ActorRef<InboxReady>,
        InboxReady: InboxReady,
        state: &mut State,
    ) -> Result<(), ActorProcessingErr> {
        let State { handler: Some(handler), events, blocking_calls } = state else { return Ok(()) };
        events.begin_batch();
        let cleared = self.parts.slot.clear_on_drop();
        let service = self.context.group.as_str();
        let commits = handler.commits();
        let extending = commits.as_ref().unwrap_or(blocking_calls);
        tokio::select! {
            // The handler is polled first, so that an event finished right at its deadline counts.
            biased;
            () = PollTracker::new(handler.run(events), &self.parts.inbox, &self.parts.clock) => return Ok(()),
            () = self.parts.inbox.interruption() => {}
            timeout = deadline(&self.parts, service, extending) => {
                self.parts.inbox.time_out();
                if commits.is_some() {
                    blocking_calls.drain(service).await;
                }
                return Err(timeout.into());
            }
        }
        blocking_calls.drain(service).await;
        drop(cleared);
        info!(service = %self.context.group, "handler interrupted, because its event is cancelled or given back");
        events.finish_interrupted();
        // The handler may be half-changed, as after a timeout. It goes first, because it may hold what its successor needs.
        state.handler = None;
        state.blocking_calls = BlockingCalls::default();
        state.handler = self.construct(state.blocking_calls.clone()).await?;
        Ok(())
    }
}

#[derive(Debug, thiserror::Error)]
#[error("the service's constructor exceeded its timeout of {WORKER_START_TIMEOUT:?}")]
struct StartTimeout;

/// The handler exceeded the timeout of its event.
#[derive(Debug, thiserror::Error)]
#[error("handler exceeded its timeout of {allowed:?}")]
struct HandlerTimeout {
    allowed: Duration,
}

/// Returns once the running event has exceeded its timeout, and any extension for the calls in `extending`.
///
/// It needs one timer per batch instead of one per event: it sleeps until the next deadline and
/// then checks again.
async fn deadline(parts: &WorkerParts, service: &str, extending: &BlockingCalls) -> HandlerTimeout {
    // The deadline that has had its extension. The next event has a later one.
    let mut extended = None;
    loop {
        let now = parts.clock.now();
        let (running, has_unstarted) = parts.inbox.with_batches(|batches| {
            let running = batches.running().map(|running| {
                let allowed = parts.policy_of(&running.delivery).timeout;
                (running.since + allowed + running.extension, allowed)
            });
            (running, batches.has_unstarted())
        });
        if let Some((late_at, allowed)) = running
            && now >= late_at
        {
            if extended == Some(late_at) {
                return HandlerTimeout { allowed };
            }
            // Boxed, because every batch contains this future.
            Box::pin(extending.extend_timeout(service, allowed)).await;
            extended = Some(late_at);
            continue;
        }
        let late_at = running.map_or(now + RETURN_AFTER, |(late_at, _)| late_at);
        // The next event may have a shorter timeout.
        let wake_at = if has_unstarted { late_at.min(now + RETURN_AFTER) } else { late_at };
        // The runtime's timer has a resolution of 1 ms; a shorter sleep would spin.
        let wait = wake_at.saturating_sub(now).max(Duration::from_millis(1));
        tokio::time::sleep(wait).await;
    }
}

/// Wraps a handler's future and records each poll in the worker's inbox.
///
/// A handler that blocks occupies a thread of the user's runtime. No timeout can stop it, because
/// the timeout is polled on the same thread. [`blocked_handlers`](crate::monitors::blocked_handlers) finds it
/// by these records.
struct PollTracker<'a, F> {
    inner: F,
    inbox: &'a WorkerInbox,
    clock: &'a Arc<dyn Clock>,
}

impl<'a, F: Future + Unpin> PollTracker<'a, F> {
    const fn new(inner: F, inbox: &'a WorkerInbox, clock: &'a Arc<dyn Clock>) -> Self {
        Self { inner, inbox, clock }
    }
}

impl<F: Future + Unpin> Future for PollTracker<'_, F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        self.inbox.poll_started(self.clock.now());
        handler_panic::poll_started();
        let _polling = Polling(self.inbox);
        Pin::new(&mut self.inner).poll(cx)
    }
}

/// Records the end of the poll when it is dropped, also after a panic.
struct Polling<'a>(&'a WorkerInbox);

impl Drop for Polling<'_> {
    fn drop(&mut self) {
        self.0.poll_ended();
        if let Some(panic) = handler_panic::poll_ended()
            && thread::panicking()
        {
            self.0.set_panic(*panic);
        }
    }
}
