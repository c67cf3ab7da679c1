//! Method signatures that a plan accepts: handlers, reactions and the hook around handlers.
//!
//! Every `async fn` with the right signature implements its trait, so authors never name these traits. [`HandlerExt`]
//! provides the per-handler options.
//!
//! The lifetime is a parameter of each trait, so that the future can borrow its arguments and still be
//! required to be `Send`.

use std::fmt::{self, Display};
use std::sync::Arc;
use std::time::Duration;

use tidings_actors::service::OnMaxAttempts;
use tidings_core::declaration::Priority;
use tidings_types::layout::records;

use crate::codec::DecodeError;
use crate::event::Event;
use crate::failure::{FinalError, Handled};
use crate::hook::{Call, Next};
use crate::received::{Received, Scheduled};
use crate::retry::Retry;
use crate::state::Stateful;
use crate::workflow::spec::{IfRunning, InputType};

/// A method that [`Plan::on`](crate::plan::Plan::on) takes. It has one of these signatures:
///
/// ```text
/// async fn name(&mut self, event: E, cx: &mut Cx) -> Handled
/// async fn name(&mut self, event: E, cx: &mut DbCx) -> Handled
/// async fn name(&mut self, batch: Batch<E>, cx: &mut BatchCx) -> Handled
/// async fn name(&mut self, state: &mut Self::State, event: E, cx: &mut StateCx) -> Handled
/// ```
///
/// A handler with state may also take a plain `Cx`. The handler of a [request](crate::publish::Request) returns
/// `Handled<T>` with its reply, and for a batch `Handled<Vec<T>>`.
///
/// This trait only counts the arguments `A`. So the compiler knows which signature is meant, and can say which
/// part of it is wrong.
#[diagnostic::on_unimplemented(
    message = "this is not a handler",
    label = "this needs a method with the arguments of a handler",
    note = "a handler is `async fn name(&mut self, event: E, cx: &mut Cx) -> Handled`",
    note = "or `async fn name(&mut self, batch: Batch<E>, cx: &mut BatchCx) -> Handled`",
    note = "or `async fn name(&mut self, state: &mut State, event: E, cx: &mut StateCx) -> Handled`",
    note = "an option belongs to a handler, not to the plan: `plan.on(Self::method.timeout(10.secs()))`"
)]
pub trait Method<A> {
    /// The event or the batch that it takes.
    type Input;
}

impl<F: FnOnce(S, I, C) -> Fut, S, I, C, Fut> Method<(S, I, C)> for F {
    type Input = I;
}

impl<F: FnOnce(S, T, E, C) -> Fut, S, T, E, C, Fut> Method<(S, T, E, C)> for F {
    type Input = E;
}

impl<H: Method<A>, A> Method<WithOption<A>> for WithOption<H> {
    type Input = H::Input;
}

impl<H: Method<A>, A> Method<WithoutReply<A>> for WithoutReply<H> {
    type Input = H::Input;
}

/// Per-handler options. Each method returns the handler with that option set, so calls can be chained.
///
/// ```
/// # use tidings::prelude::*;
/// # #[derive(Event, Serialize, Deserialize)]
/// # #[event(topic = "orders", type = "order.placed.v1", key = id)]
/// # struct OrderPlaced { id: u64 }
/// # struct Ledger;
/// # impl Ledger {
/// #     async fn placed(&mut self, _: OrderPlaced, _: &mut Cx) -> Handled { Ok(()) }
/// # }
/// # impl Service for Ledger {
/// #     const NAME: &'static str = "ledger";
/// fn plan(plan: Plan<Self>) -> Plan<Self> {
///     plan.on(Self::placed.timeout(10.secs()).on_max_attempts(PauseKey))
/// }
/// # }
/// ```
pub trait HandlerExt<A>: Sized {
    /// The time zone of the handler's [schedule](crate::plan::Plan::cron), such as `Europe/Berlin`. Default: UTC.
    ///
    /// When the clocks change, a fixed time fires once in a repeated hour, and at the end of a skipped hour.
    fn zone(self, zone: &str) -> WithOption<Self>
    where
        Self: Method<A, Input: Scheduled>,
    {
        WithOption { handler: self, option: HandlerOption::Zone(zone.to_owned()) }
    }

    /// Sets the timeout for each handler call. Default: 30 s. When it expires, the call is cancelled at an await point
    /// and the attempt fails. A running [`cx.blocking`](crate::cx::Cx::blocking) extends it, but the retry can overlap
    /// tasks that the handler spawned itself.
    fn timeout(self, timeout: Duration) -> WithOption<Self> {
        WithOption { handler: self, option: HandlerOption::Timeout(timeout) }
    }

    /// Sets the priority of the handler's events, as in `Self::reset_password.priority(Priority::High)`. Default:
    /// [`Priority::Normal`].
    ///
    /// An urgent event takes the next free worker, instead of waiting behind a backlog. When several priorities are
    /// waiting, each level gets four times as many workers as the one below, so none of them starves. No running
    /// handler is interrupted, and per-key order is preserved: an urgent event raises the priority of its key's earlier
    /// events.
    fn priority(self, priority: Priority) -> WithOption<Self> {
        WithOption { handler: self, option: HandlerOption::Priority(priority) }
    }

    /// Sets the retry policy: the number of attempts, and the delays between them.
    ///
    /// Default: an event is retried for a day after its first failure, and at least 20 times. Twenty timeouts in a row
    /// end the retries earlier. In a broadcast service or a topic on your broker, an event without steps gets 20
    /// attempts. Each delay is random, between zero and a limit that doubles from 100 ms to 30 s.
    ///
    /// Failures don't use up an attempt while the type's circuit breaker is open, and neither does
    /// [`retry_in`](crate::failure::FailureExt::retry_in). A retry goes to another process, and the runtime gives up on
    /// an event only after it has failed in three processes, or in all working ones.
    fn retry(self, retry: Retry) -> WithOption<Self> {
        WithOption { handler: self, option: HandlerOption::Retry(retry) }
    }

    /// How long the handler may keep an event waiting with
    /// [`retry_in`](crate::failure::FailureExt::retry_in), counted from the event's first failure.
    /// Default: 24 hours.
    ///
    /// A delay is never shortened. But if the handler asks to wait again after this time, the event becomes a dead
    /// letter with the reason `waited_too_long`, or its key is paused, depending on
    /// [`on_max_attempts`](Self::on_max_attempts).
    fn wait_limit(self, wait_limit: Duration) -> WithOption<Self> {
        WithOption { handler: self, option: HandlerOption::WaitLimit(wait_limit) }
    }

    /// Sets what happens to an event after its last attempt, or after its [`wait_limit`](Self::wait_limit). Default: in a
    /// stateful service it pauses its key, and otherwise it becomes a dead letter.
    ///
    /// The same happens immediately to an event that cannot be decoded, or whose handler produces a state, an emitted
    /// event or a reply that cannot be stored.
    fn on_max_attempts(self, on_max_attempts: OnMaxAttempts) -> WithOption<Self> {
        WithOption { handler: self, option: HandlerOption::OnMaxAttempts(on_max_attempts) }
    }

    /// Lets publishers, and the service's own handlers, [cancel](crate::publish::Publisher::cancel_event) this
    /// handler's events. Default: only operators can cancel an event.
    ///
    /// A cancelled call is dropped at an await point, and its worker gets a new service value. This does not count as a
    /// failed attempt. The option applies from the time the service starts, even while no instance is running, until a
    /// version without it starts.
    fn cancellable(self) -> WithOption<Self> {
        WithOption { handler: self, option: HandlerOption::Cancellable }
    }

    /// Gives a stateful handler the state of another key than the event's own, such as that of a sale's bidder. If the
    /// function returns `None`, the handler does not get the event.
    ///
    /// ```
    /// # use tidings::prelude::*;
    /// #[derive(Event, Serialize, Deserialize)]
    /// #[event(topic = "sales", type = "lot.sold.v1", key = lot)]
    /// struct Sold { lot: String, bidder: String, cents: u64 }
    /// # struct Bidders;
    /// # impl Stateful for Bidders { type State = u64; }
    /// # impl Bidders {
    /// #     async fn sold(&mut self, _: &mut u64, _: Sold, _: &mut Cx) -> Handled { Ok(()) }
    /// # }
    /// # impl Service for Bidders {
    /// #     const NAME: &'static str = "bidders";
    /// fn plan(plan: Plan<Self>) -> Plan<Self> {
    ///     plan.on(Self::sold.key_by(|sale: &Sold| Some(sale.bidder.clone())))
    /// }
    /// # }
    /// ```
    ///
    /// Each event counts exactly once. It takes one more commit, because the service first stores a copy under the new
    /// key. Such a handler cannot reply.
    fn key_by<E: Event, K: Display>(
        self,
        key: impl Fn(&E) -> Option<K> + Send + Sync + 'static,
    ) -> WithOption<Self>
    where
        Self: Method<A, Input = E>,
    {
        let key_of = move |stored: &_| Ok(key(&E::from_stored(stored)?).map(|key| key.to_string()));
        WithOption { handler: self, option: HandlerOption::KeyBy(KeyFunction(Arc::new(key_of))) }
    }

    /// Lets a handler that returns a plain `Handled` take a [request](crate::publish::Request), for a service that only
    /// observes requests to another service. A caller that asks this service gets no reply.
    fn without_reply(self) -> WithoutReply<Self> {
        WithoutReply(self)
    }
}

impl<H: Method<A>, A> HandlerExt<A> for H {}

/// A handler with an option set, returned by the [`HandlerExt`] methods.
#[derive(Clone, Debug)]
#[must_use = "an option takes effect only if you pass this value to the plan: `plan.on(…)`"]
pub struct WithOption<H> {
    pub(crate) handler: H,
    pub(crate) option: HandlerOption,
}

/// A handler that does not reply, returned by [`HandlerExt::without_reply`].
#[derive(Clone, Debug)]
#[must_use = "an option takes effect only if you pass this value to the plan: `plan.on(…)`"]
pub struct WithoutReply<H>(pub(crate) H);

#[derive(Clone, Debug)]
pub(crate) enum HandlerOption {
    Zone(String),
    Timeout(Duration),
    Retry(Retry),
    WaitLimit(Duration),
    OnMaxAttempts(OnMaxAttempts),
    Priority(Priority),
    Cancellable,
    KeyBy(KeyFunction),
}

/// The function of [`HandlerExt::key_by`], without its types.
#[derive(Clone)]
pub(crate) struct KeyFunction(Arc<KeyOf>);

type KeyOf = dyn Fn(&records::Event) -> Result<Option<String>, DecodeError> + Send + Sync;

impl KeyFunction {
    /// Decodes an event, and returns its new key.
    pub(crate) fn call(&self, event: &records::Event) -> Result<Option<String>, DecodeError> {
        self.0(event)
    }
}

impl fmt::Debug for KeyFunction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KeyFunction").finish_non_exhaustive()
    }
}

/// The options of a [workflow](crate::plan::Plan::workflow). It also takes a handler's `timeout`, `retry` and `priority`.
pub trait WorkflowExt<A>: Sized {
    /// Declares a signal type that the workflow can [receive](crate::workflow::Workflow::receive), and subscribes to its
    /// topic. Several workflows may share the type, but it cannot also have an ordinary handler.
    fn receives<E: Event>(self) -> WithWorkflowOption<Self> {
        WithWorkflowOption {
            workflow: self,
            option: WorkflowOption::Receives(InputType::of::<E>()),
        }
    }

    /// Sets what happens to a start event while its key has an open run. Default: it is queued.
    fn if_running(self, if_running: IfRunning) -> WithWorkflowOption<Self> {
        WithWorkflowOption { workflow: self, option: WorkflowOption::IfRunning(if_running) }
    }

    /// Sets how long a finished run keeps its ID, result and timeline: 10 minutes to 365 days. Default: a day.
    fn keep_for(self, time: Duration) -> WithWorkflowOption<Self> {
        WithWorkflowOption { workflow: self, option: WorkflowOption::KeepFor(time) }
    }

    /// Sets how long a failed run stays visible, if that is longer than [`keep_for`](Self::keep_for). Its ID can start
    /// a new run earlier, which then replaces it. Default: a week.
    fn keep_failed_for(self, time: Duration) -> WithWorkflowOption<Self> {
        WithWorkflowOption { workflow: self, option: WorkflowOption::KeepFailedFor(time) }
    }

    /// Lets only operators cancel its runs. By default, anyone who may start a run may also cancel it.
    fn not_cancellable(self) -> WithWorkflowOption<Self> {
        WithWorkflowOption { workflow: self, option: WorkflowOption::NotCancellable }
    }
}

impl<H: Method<A>, A> WorkflowExt<A> for H {}

/// A workflow with one more option, from [`WorkflowExt`].
#[derive(Clone, Debug)]
#[must_use = "an option takes effect only if you pass this value to the plan: `plan.workflow(…)`"]
pub struct WithWorkflowOption<H> {
    pub(crate) workflow: H,
    pub(crate) option: WorkflowOption,
}

impl<H: Method<A>, A> Method<WithWorkflowOption<A>> for WithWorkflowOption<H> {
    type Input = H::Input;
}

#[derive(Clone, Debug)]
pub(crate) enum WorkflowOption {
    Receives(InputType),
    IfRunning(IfRunning),
    KeepFor(Duration),
    KeepFailedFor(Duration),
    NotCancellable,
}

/// A [`Method`] that takes an event or a batch `I`, the context `C`, and no state.
#[diagnostic::on_unimplemented(
    message = "this is not a handler of `{S}`",
    label = "wrong signature",
    note = "a handler is `async fn name(&mut self, event: E, cx: &mut Cx) -> Handled`",
    note = "or `async fn name(&mut self, batch: Batch<E>, cx: &mut BatchCx) -> Handled`"
)]
pub trait Handler<'a, S, I, C>: Copy + Send + Sync + 'static {
    /// The value that a call returns if it succeeds.
    type Reply;
    /// The future of one call.
    type Future: Future<Output = Handled<Self::Reply>> + Send + 'a;

    /// Calls the method.
    fn call(self, service: &'a mut S, input: I, cx: &'a mut C) -> Self::Future;
}

impl<'a, S: 'a, I, C: 'a, R, F, Fut> Handler<'a, S, I, C> for F
where
    F: Fn(&'a mut S, I, &'a mut C) -> Fut + Copy + Send + Sync + 'static,
    Fut: Future<Output = Handled<R>> + Send + 'a,
{
    type Reply = R;
    type Future = Fut;

    fn call(self, service: &'a mut S, input: I, cx: &'a mut C) -> Fut {
        self(service, input, cx)
    }
}

/// A [`Method`] that takes the state of its event's key.
#[diagnostic::on_unimplemented(
    message = "this is not a handler of `{S}`",
    label = "wrong signature",
    note = "a handler is `async fn name(&mut self, state: &mut State, event: E, cx: &mut StateCx) -> Handled`"
)]
pub trait StatefulHandler<'a, S: Stateful, E, C>: Copy + Send + Sync + 'static {
    /// The value that a call returns if it succeeds.
    type Reply;
    /// The future of one call.
    type Future: Future<Output = Handled<Self::Reply>> + Send + 'a;

    /// Calls the method.
    fn call(
        self,
        service: &'a mut S,
        state: &'a mut S::State,
        event: E,
        cx: &'a mut C,
    ) -> Self::Future;
}

impl<'a, S: Stateful, E, C: 'a, R, F, Fut> StatefulHandler<'a, S, E, C> for F
where
    F: Fn(&'a mut S, &'a mut S::State, E, &'a mut C) -> Fut + Copy + Send + Sync + 'static,
    Fut: Future<Output = Handled<R>> + Send + 'a,
{
    type Reply = R;
    type Future = Fut;

    fn call(self, service: &'a mut S, state: &'a mut S::State, event: E, cx: &'a mut C) -> Fut {
        self(service, state, event, cx)
    }
}

/// A method that [`Plan::on_dead_letter`](crate::plan::Plan::on_dead_letter) takes:
///
/// ```text
/// async fn name(&mut self, event: E, error: &FinalError, cx: &mut Cx) -> Handled
/// ```
///
/// In a service with a database, it may take a `DbCx`.
#[diagnostic::on_unimplemented(
    message = "this is not a reaction of `{S}` to a dead letter",
    label = "wrong signature",
    note = "a reaction is `async fn name(&mut self, event: E, error: &FinalError, cx: &mut Cx) -> Handled`"
)]
pub trait Reaction<'a, S, E, C>: Copy + Send + Sync + 'static {
    /// The future of one call.
    type Future: Future<Output = Handled> + Send + 'a;

    /// Calls the method.
    fn call(
        self,
        service: &'a mut S,
        event: E,
        error: &'a FinalError,
        cx: &'a mut C,
    ) -> Self::Future;
}

impl<'a, S: 'a, E, C: 'a, F, Fut> Reaction<'a, S, E, C> for F
where
    F: Fn(&'a mut S, E, &'a FinalError, &'a mut C) -> Fut + Copy + Send + Sync + 'static,
    Fut: Future<Output = Handled> + Send + 'a,
{
    type Future = Fut;

    fn call(self, service: &'a mut S, event: E, error: &'a FinalError, cx: &'a mut C) -> Fut {
        self(service, event, error, cx)
    }
}

/// A function that [`Plan::around`](crate::plan::Plan::around) takes:
///
/// ```text
/// async fn name(call: Call, next: Next<'_>) -> Handled
/// ```
#[diagnostic::on_unimplemented(
    message = "this is not a hook around handlers",
    label = "wrong signature",
    note = "a hook is `async fn name(call: Call, next: Next<'_>) -> Handled`"
)]
pub trait Hook<'a>: Send + Sync + 'static {
    /// The future of one call.
    type Future: Future<Output = Handled> + Send + 'a;

    /// Calls the function.
    fn call(&self, call: Call, next: Next<'a>) -> Self::Future;
}

impl<'a, F, Fut> Hook<'a> for F
where
    F: Fn(Call, Next<'a>) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = Handled> + Send + 'a,
{
    type Future = Fut;

    fn call(&self, call: Call, next: Next<'a>) -> Fut {
        self(call, next)
    }
}
