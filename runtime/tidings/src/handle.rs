//! The trait that a service implements for each event type it handles.

use std::pin::Pin;

use tidings_delivery::worker_batches::{Delivery, DeliveryResult, FinalError};
use tidings_node::service::WorkerEvents;

use crate::event::Event;
use crate::failure::Handled;
use crate::handler_journal::RunningBatch;
use crate::worker_context::WorkerContext;

/// Handles events of type `E`, one at a time or as [`Batch<E>`](crate::batch::Batch).
///
/// ```
/// # use tidings::prelude::*;
/// # #[derive(Event, Serialize, Deserialize)]
/// # #[event(topic = "users", kind = "user.signed_up.v1", key = user_id)]
/// # struct UserSignedUp { user_id: Uuid }
/// struct Greeter;
///
/// impl Handle<UserSignedUp> for Greeter {
///     async fn handle(&mut self, user: UserSignedUp, cx: &mut Cx) -> Handled {
///         println!("welcome, {} (event {})", user.user_id, cx.event_id());
///         Ok(())
///     }
/// }
/// ```
///
/// - Order: events with equal keys are handled one after the other. The next one starts once this
///   one has succeeded or is a dead letter. Events with different keys are handled in parallel, up
///   to the number of workers.
/// - Idempotence: events are delivered *at least* once. As idempotency key for external effects use
///   [`Cx::event_id`](crate::cx::Cx::event_id), which is the same at each attempt.
/// - Cancellation: at the timeout of the event, the handler's future is dropped at an await point.
///   The worker then restarts with a new service value, because the old one may be half-changed.
/// - Panics: a panic is a failed attempt of this event only. The worker restarts.
#[diagnostic::on_unimplemented(
    message = "`{Self}` has no handler for `{E}`",
    label = "the plan of this service handles `{E}`",
    note = "add `impl Handle<{E}> for {Self}`"
)]
pub trait Handle<E: HandlerInput>: Sized + Send + 'static {
    /// Handles an event.
    ///
    /// `Ok(())` acknowledges it. `?` retries it with back-off, `.fatal()?` makes it a dead letter.
    fn handle(&mut self, event: E, cx: &mut E::Cx) -> impl Future<Output = Handled> + Send;

    /// Reacts to an event that could not be handled, right before it becomes a dead letter: for
    /// example, emit an event that cancels the order.
    ///
    /// Events that it emits are stored in one transaction with the dead letter. If it fails, the dead
    /// letter is stored without them. After a crash it can run again.
    ///
    /// It runs after a fatal error, after the last attempt, also if that ended in a panic or a timeout,
    /// after the wait limit of `retry_in`, and after three deaths of the process. It does not run
    /// for an event that cannot be decoded or that an operator gives up.
    fn on_dead_letter(
        &mut self,
        event: E,
        error: &FinalError,
        cx: &mut E::Cx,
    ) -> impl Future<Output = Handled> + Send {
        let _ = (event, error, cx);
        async { Ok(()) }
    }
}

/// Input of a handler: an event or a batch of events of one type. Cannot be implemented manually.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is neither an event nor a `Batch` of events",
    label = "a handler takes an event or a batch",
    note = "add `#[derive(Event)]` with `#[event(topic = \"…\", kind = \"….v1\", key = field)]`"
)]
pub trait HandlerInput: Sized + Send + sealed::Sealed + 'static {
    /// The event type.
    type Event: Event;
    /// Context of the handler: [`Cx`](crate::cx::Cx) or [`BatchCx`](crate::batch::BatchCx).
    type Cx: Send;

    /// How workers run handlers with this input.
    #[doc(hidden)]
    fn runner<S: Handle<Self>>() -> Runner<S>;
}

/// Runs the handler for one event type.
#[doc(hidden)]
pub enum Runner<S> {
    /// One event at a time.
    Each(SingleEventFn<S>),
    /// All available events at once.
    Batch(BatchFn<S>),
}

impl<S> Clone for Runner<S> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<S> Copy for Runner<S> {}

/// A boxed future. It is the only allocation per run.
#[doc(hidden)]
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// Handles events from `first` on. Returns the first event of another type, which is already
/// started.
#[doc(hidden)]
pub type SingleEventFn<S> = for<'a> fn(
    &'a mut S,
    &'a mut WorkerContext,
    &'a mut WorkerEvents,
    Delivery,
) -> BoxFuture<'a, Option<Delivery>>;

/// Handles started events and returns a result for each, in the same order.
#[doc(hidden)]
pub type BatchFn<S> = for<'a> fn(
    &'a mut S,
    &'a mut WorkerContext,
    &'a WorkerEvents,
    &'a mut RunningBatch,
    Vec<Delivery>,
) -> BoxFuture<'a, Vec<DeliveryResult>>;

mod sealed {
    use crate::batch::Batch;
    use crate::event::Event;

    /// Prevents other implementations of `HandlerInput`.
    pub trait Sealed {}

    impl<E: Event> Sealed for E {}

    impl<E: Event> Sealed for Batch<E> {}
}
