//! The plan of a service: its event types, workers and tasks, and how it handles failures.

use std::fmt;
use std::ops::RangeInclusive;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use tidings_delivery::declaration::{Batching, Declaration, TenantLimit};
use tidings_delivery::retry::RetryPolicy;
use tidings_node::service::{HandlerPolicy, TaskSpec};

use tidings_types::event::kind_without_version;
use tidings_types::layout::command::GroupStart;
use tidings_types::limits::{
    ATTEMPTS_DEFAULT, HANDLER_TIMEOUT_DEFAULT, RETRY_DELAY_MAX, RETRY_DELAY_MIN, WAIT_LIMIT_DEFAULT,
};

use crate::context::{Probes, ServiceContext};
use crate::event::Event;
use crate::failure::Handled;
use crate::handle::{BatchFn, Handle, HandlerInput, Runner, SingleEventFn};
use crate::limit::Limit;

pub use tidings_delivery::supervision::{Restart, Strategy};
pub use tidings_node::service::OnMaxAttempts;

/// Default number of workers per process.
pub const WORKERS_DEFAULT: usize = 8;
/// Longest time that [`Plan::batch`] may let events wait for more events.
pub const BATCH_WAIT_MAX: Duration = Duration::from_secs(3_600);

/// What a service subscribes to, how many workers it runs, and what happens on failure. Every
/// setting has a default.
pub struct Plan<S> {
    pub(crate) workers: usize,
    pub(crate) everywhere: bool,
    pub(crate) start: GroupStart,
    pub(crate) handlers: Vec<PlannedHandler<S>>,
    pub(crate) ignored: Vec<&'static str>,
    pub(crate) limits: Vec<Limit>,
    /// Each with the character that ends a tenant's prefix.
    pub(crate) tenant_limits: Vec<(char, Limit)>,
    pub(crate) batching: Option<Batching>,
    pub(crate) tasks: Vec<TaskSpec>,
    pub(crate) strategy: Strategy,
}

/// An event type and its handler.
pub(crate) struct PlannedHandler<S> {
    pub(crate) topic: &'static str,
    pub(crate) kind: &'static str,
    pub(crate) policy: HandlerPolicy,
    pub(crate) runner: Runner<S>,
}

/// How the plan handles an event type.
pub(crate) enum HandlerMatch<S> {
    /// By a handler of single events.
    Each(SingleEventFn<S>),
    /// By a handler of batches, with this index in the plan.
    Batch(usize, BatchFn<S>),
    /// Only this other version of the type has a handler.
    OtherVersion(&'static str),
    /// The type has no handler, or the plan ignores it.
    Unknown,
}

impl<S> Plan<S> {
    pub(crate) const fn new() -> Self {
        Self {
            workers: WORKERS_DEFAULT,
            everywhere: false,
            start: GroupStart::Earliest,
            handlers: Vec::new(),
            ignored: Vec::new(),
            limits: Vec::new(),
            tenant_limits: Vec::new(),
            batching: None,
            tasks: Vec::new(),
            strategy: Strategy::OneForOne,
        }
    }

    /// Workers per process, from 1 to 4,096 and 8 by default: the number of keys handled in parallel.
    ///
    /// A worker handles one event at a time, so handlers of 200 ms need 200 workers for 1,000 events
    /// per second. An idle worker costs a few KiB and no thread. But each worker builds its own service
    /// value: create a connection pool or an HTTP client once, and give each value a clone of it.
    #[must_use]
    pub const fn workers(mut self, n_workers: usize) -> Self {
        self.workers = n_workers;
        self
    }

    /// Handles events of type `E`, or batches of them as [`Batch<E>`](crate::batch::Batch).
    ///
    /// `on::<UserSignedUp>(|handler| handler)` is enough; see [`HandlerPlan`] for the defaults.
    #[must_use]
    pub fn on<E: HandlerInput>(mut self, plan: impl FnOnce(HandlerPlan) -> HandlerPlan) -> Self
    where
        S: Handle<E>,
    {
        self.handlers.push(PlannedHandler {
            topic: <E::Event>::TOPIC,
            kind: <E::Event>::KIND,
            policy: plan(HandlerPlan::new()).policy,
            runner: E::runner(),
        });
        self
    }

    /// Acknowledges events of this type without a handler. `kind` is the wire name with its version,
    /// such as `order.shipped.v1`.
    ///
    /// A group remembers each type that a version of its service has handled. An event of such a type
    /// waits, and blocks its key, until a process handles or ignores the type. So use this when you
    /// remove a handler, or to release the keys after a rollback. It also skips one version of a type
    /// whose other version has a handler; otherwise such an event becomes a dead letter.
    ///
    /// It does not subscribe to a topic. A type that also has a handler is a
    /// [`PlanError::HandledAndIgnored`](crate::service::PlanError::HandledAndIgnored).
    #[must_use]
    pub fn ignore(mut self, kind: &'static str) -> Self {
        self.ignored.push(kind);
        self
    }

    /// Limits the handlers of the whole group, across all its processes. Default: no limit.
    ///
    /// If there are several limits, or versions of the service with different limits, the strictest
    /// one applies. With `[broker]` or [`everywhere`](Self::everywhere), it applies to each process.
    ///
    /// ```
    /// # use tidings::prelude::*;
    /// # fn plan<S: Service>(plan: Plan<S>) -> Plan<S> {
    /// plan.workers(256)
    ///     .limit(Limit::concurrency(200).per_second(500))
    ///     .limit_per_key_prefix(':', Limit::per_second(10))
    /// # }
    /// ```
    #[must_use]
    pub fn limit(mut self, limit: impl Into<Limit>) -> Self {
        self.limits.push(limit.into());
        self
    }

    /// As [`limit`](Self::limit), for each tenant separately. A tenant at its limit holds up no other.
    ///
    /// The tenant of an event is its key up to the first `separator`: `acme` for the key `acme:17`. A
    /// key without the separator is its own tenant, and events without a key share one. Two different
    /// separators are a [`PlanError::TwoSeparators`](crate::service::PlanError::TwoSeparators).
    #[must_use]
    pub fn limit_per_key_prefix(mut self, separator: char, limit: impl Into<Limit>) -> Self {
        self.tenant_limits.push((separator, limit.into()));
        self
    }

    /// Size and wait of the batches for [`Batch`](crate::batch::Batch) handlers. Default: 64 events, and
    /// no wait.
    ///
    /// A batch starts when `size` events are ready, or when its oldest event has waited for `wait`.
    /// It ends earlier at 1 MiB of events. An event that has failed before is handled alone.
    ///
    /// `size` is 1 to 1,024, `wait` is at most an hour, and the plan needs a `Batch` handler.
    /// Otherwise the node does not start, with a [`PlanError`](crate::service::PlanError).
    #[must_use]
    pub const fn batch(mut self, size: usize, wait: Duration) -> Self {
        self.batching = Some(Batching { size, wait });
        self
    }

    /// Runs a task beside the workers, such as a poller or a cache refresh.
    ///
    /// Tasks start before the workers and are supervised like them. An error or a panic is a crash,
    /// after which the task restarts with a delay, if `restart` allows it. Too many crashes stop
    /// the service. The task's future is dropped at an await point when the service stops or the
    /// strategy restarts the task.
    ///
    /// ```
    /// # use tidings::prelude::*;
    /// # #[derive(Event, serde::Serialize, serde::Deserialize)]
    /// # #[event(topic = "users", kind = "user.signed_up.v1", key = id)]
    /// # struct SignedUp { id: String }
    /// # struct Welcome;
    /// # impl Handle<SignedUp> for Welcome {
    /// #     async fn handle(&mut self, _: SignedUp, _: &mut Cx) -> Handled { Ok(()) }
    /// # }
    /// # impl Service for Welcome {
    /// #     const GROUP: &'static str = "welcome";
    /// fn plan(plan: Plan<Self>) -> Plan<Self> {
    ///     plan.on::<SignedUp>(|handler| handler)
    ///         .task("inbox", Restart::Permanent, |context| async move {
    ///             tokio::time::sleep(30.secs()).await;
    ///             let inbox = std::fs::read(context.data_dir().join("inbox"))?;
    ///             println!("{} bytes in the inbox", inbox.len());
    ///             Ok(())
    ///         })
    ///         .strategy(Strategy::RestForOne)
    /// }
    /// # }
    /// ```
    #[must_use]
    pub fn task<F>(
        mut self,
        name: &'static str,
        restart: Restart,
        run: impl Fn(ServiceContext) -> F + Send + Sync + 'static,
    ) -> Self
    where
        F: Future<Output = Handled> + Send + 'static,
    {
        self.tasks.push(task_spec(name, restart, run));
        self
    }

    /// Which other tasks and workers restart when one crashes. Default: none.
    ///
    /// Their order is: tasks as in the plan, then workers. A worker finishes its
    /// running event before it restarts.
    #[must_use]
    pub const fn strategy(mut self, strategy: Strategy) -> Self {
        self.strategy = strategy;
        self
    }

    /// Gives each process its own subscription, so that it receives every event: for read models in
    /// files. By default, processes share one subscription and each event goes to one of them.
    #[must_use]
    pub const fn everywhere(mut self) -> Self {
        self.everywhere = true;
        self
    }

    /// Like [`everywhere`](Self::everywhere), and starts again from the first retained event whenever
    /// the process starts: for caches in memory.
    #[must_use]
    pub const fn replay_on_start(mut self) -> Self {
        self.everywhere = true;
        self.start = GroupStart::Replay;
        self
    }

    /// A new group starts after the newest event instead of at the oldest.
    #[must_use]
    pub const fn from_now(mut self) -> Self {
        self.start = GroupStart::Now;
        self
    }

    /// The event types and limits, as the leader gets them.
    pub(crate) fn declaration(&self) -> Declaration {
        let kind = |planned: &PlannedHandler<S>| planned.kind.to_owned();
        let batched = self.handlers.iter().filter(|it| matches!(it.runner, Runner::Batch(_)));
        let tenant_limit = self.tenant_limits.first().map(|&(separator, _)| TenantLimit {
            separator,
            limit: Limit::strictest(self.tenant_limits.iter().map(|&(_, limit)| limit)),
        });
        Declaration {
            handled: Some(self.handlers.iter().map(kind).collect()),
            batched: batched.map(kind).collect(),
            ignored: self.ignored.iter().map(|&kind| kind.to_owned()).collect(),
            batching: self.batching.unwrap_or_default(),
            limit: Limit::strictest(self.limits.iter().copied()),
            tenant_limit,
        }
    }

    pub(crate) fn find(&self, kind: &str) -> HandlerMatch<S> {
        if let Some(idx) = self.handlers.iter().position(|planned| planned.kind == kind) {
            return match self.handlers.get(idx).expect("just found").runner {
                Runner::Each(run) => HandlerMatch::Each(run),
                Runner::Batch(run) => HandlerMatch::Batch(idx, run),
            };
        }
        if self.ignored.contains(&kind) {
            return HandlerMatch::Unknown;
        }
        let other_version = self
            .handlers
            .iter()
            .find(|planned| kind_without_version(planned.kind) == kind_without_version(kind));
        other_version
            .map_or(HandlerMatch::Unknown, |planned| HandlerMatch::OtherVersion(planned.kind))
    }
}

pub(crate) fn task_spec<F>(
    name: &'static str,
    restart: Restart,
    run: impl Fn(ServiceContext) -> F + Send + Sync + 'static,
) -> TaskSpec
where
    F: Future<Output = Handled> + Send + 'static,
{
    let run = move |context: &tidings_node::service::ServiceEnv| {
        let running = run(ServiceContext::new(context, Probes::default()));
        let result = async { running.await.map_err(|failure| failure.to_string()) };
        Box::pin(result) as Pin<Box<dyn Future<Output = _> + Send>>
    };
    TaskSpec { name, restart, run: Arc::new(run) }
}

impl<S> fmt::Debug for Plan<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kinds: Vec<_> = self.handlers.iter().map(|planned| planned.kind).collect();
        f.debug_struct("Plan")
            .field("workers", &self.workers)
            .field("everywhere", &self.everywhere)
            .field("kinds", &kinds)
            .finish_non_exhaustive()
    }
}

/// How a service handles events of one type when its handler fails.
///
/// Defaults: a timeout of 30 s and 20 attempts. Each delay is random, between zero and a limit that
/// doubles from 100 ms to 30 s. Together the delays take about three minutes (176 s on average, 351 s
/// at most). Then the event becomes a dead letter. A retrying event blocks only events with the same
/// key. Failures use no attempt while the circuit breaker of the type is open, and neither does
/// [`retry_in`](crate::failure::FailureExt::retry_in).
#[derive(Clone, Copy, Debug)]
pub struct HandlerPlan {
    policy: HandlerPolicy,
}

impl HandlerPlan {
    pub(crate) fn new() -> Self {
        let retry = Retry::exponential(RETRY_DELAY_MIN..=RETRY_DELAY_MAX).policy;
        let (timeout, on_max_attempts) = (HANDLER_TIMEOUT_DEFAULT, OnMaxAttempts::DeadLetter);
        let wait_limit = WAIT_LIMIT_DEFAULT;
        Self { policy: HandlerPolicy { retry, timeout, wait_limit, on_max_attempts, reacts: true } }
    }

    /// Timeout of one handler call. When it expires, the call is cancelled and the attempt has
    /// failed.
    #[must_use]
    pub const fn timeout(mut self, timeout: Duration) -> Self {
        self.policy.timeout = timeout;
        self
    }

    /// Number of attempts and the delays between them.
    #[must_use]
    pub const fn retry(mut self, retry: Retry) -> Self {
        self.policy.retry = retry.policy;
        self
    }

    /// How long the handler may keep an event waiting with
    /// [`retry_in`](crate::failure::FailureExt::retry_in), counted from the event's first failure.
    /// Default: 24 hours.
    ///
    /// A delay is never shortened. But if the handler asks to wait again after this time, the event
    /// becomes a dead letter with the reason `waited_too_long`, or its key is paused, as
    /// [`on_max_attempts`](Self::on_max_attempts) says.
    #[must_use]
    pub const fn wait_limit(mut self, wait_limit: Duration) -> Self {
        self.policy.wait_limit = wait_limit;
        self
    }

    /// What happens after the last attempt, and after the [`wait_limit`](Self::wait_limit).
    #[must_use]
    pub const fn on_max_attempts(mut self, on_max_attempts: OnMaxAttempts) -> Self {
        self.policy.on_max_attempts = on_max_attempts;
        self
    }

    pub(crate) const fn policy(self) -> HandlerPolicy {
        self.policy
    }
}

/// Retry with exponential back-off: `Retry::exponential(100.millis()..=30.secs()).attempts(20)`.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Retry {
    policy: RetryPolicy,
}

impl Retry {
    /// The limit of the delay doubles from the first to the last value. Each delay is random between
    /// zero and its limit, so half of it on average (full jitter). Thus events that failed together
    /// are not retried together.
    ///
    /// # Panics
    /// If the range is empty.
    #[must_use]
    pub fn exponential(delays: RangeInclusive<Duration>) -> Self {
        let (min, max) = delays.into_inner();
        assert!(min <= max, "the first delay {min:?} exceeds the last one {max:?}");
        Self { policy: RetryPolicy { min, max, attempts: ATTEMPTS_DEFAULT } }
    }

    /// Maximum number of attempts, including the first one. Default: 20.
    ///
    /// # Panics
    /// If `n_attempts` is 0.
    #[must_use]
    pub const fn attempts(mut self, n_attempts: u32) -> Self {
        assert!(0 < n_attempts, "an event has at least one attempt");
        self.policy.attempts = n_attempts;
        self
    }
}
