//! A service's plan: its event types, workers, tasks and failure handling.

use std::any::TypeId;
use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use tidings_actors::cluster::BoxFuture;
use tidings_actors::service::{ActorSpec, SpawnActor, TaskSpec};
use tidings_core::declaration::Batching;
use tidings_types::layout::command::GroupStart;

use crate::any_event::AnyEvent;
use crate::context::{Probes, ServiceContext};
use crate::erased::EventCx;
use crate::erased_plan::ErasedPlan;
use crate::failure::Handled;
use crate::handler::{Hook, Method, Reaction};
use crate::limit::Limit;
use crate::planned_handler::{Plannable, PlannedReaction};
use crate::planned_workflow::PlannableWorkflow;
#[cfg(feature = "postgres")]
use crate::postgres::Postgres;
use crate::received::{Received, Scheduled, Unscheduled};

pub use tidings_actors::service::OnMaxAttempts;
pub use tidings_core::declaration::Priority;
pub use tidings_core::supervision::{Restart, Strategy};

/// Default number of workers per process.
pub const WORKERS_DEFAULT: usize = 8;
/// The longest wait that [`Plan::batch`] accepts.
pub const BATCH_WAIT_MAX: Duration = Duration::from_secs(3_600);

/// A service's handlers, worker count and failure handling. Every setting has a default.
pub struct Plan<S> {
    pub(crate) erased: ErasedPlan,
    service: PhantomData<fn(S) -> S>,
}

impl<S: 'static> Plan<S> {
    pub(crate) const fn new(name: &'static str) -> Self {
        Self { erased: ErasedPlan::new(name, WORKERS_DEFAULT), service: PhantomData }
    }

    /// Sets the number of workers per process, and so how many keys are handled in parallel. The range is 1 to 4,096,
    /// and the default is 8.
    ///
    /// A worker handles one event at a time, so a 200 ms handler needs 200 workers for 1,000 events per second. An idle
    /// worker costs a few KiB and no thread. But each worker builds its own service value: create a connection pool or
    /// an HTTP client once, and clone it into each value.
    #[must_use]
    pub const fn workers(mut self, n_workers: usize) -> Self {
        self.erased.workers = n_workers;
        self
    }

    /// Gives the service an inbox: each handler and each reaction runs in a transaction. Their changes, their emitted
    /// events and their replies take effect once, no matter how often an event is delivered.
    ///
    /// ```
    /// # use tidings::prelude::*;
    /// # #[derive(Event, Serialize, Deserialize)]
    /// # #[event(topic = "orders", type = "order.paid.v1", key = id)]
    /// # struct OrderPaid { id: i64 }
    /// struct Catalog { db: Postgres }
    ///
    /// impl Service for Catalog {
    ///     const NAME: &'static str = "catalog";
    ///
    ///     fn plan(plan: Plan<Self>) -> Plan<Self> {
    ///         plan.database(|catalog| &catalog.db).on(Self::paid)
    ///     }
    /// }
    ///
    /// impl Catalog {
    ///     async fn paid(&mut self, order: OrderPaid, cx: &mut DbCx) -> Handled {
    ///         cx.db().execute("insert into sales values ($1)", &[&order.id]).await?;
    ///         Ok(())
    ///     }
    /// }
    /// ```
    ///
    /// Each worker calls `find` once, when it starts. Handlers reach their transaction through a
    /// [`DbCx`](crate::cx::DbCx). Handlers that take a plain `Cx` run in a transaction too, so that all emitted events
    /// are published in order.
    ///
    /// The database needs the tables from `tidings bridge outbox-sql`, and a relay if a handler emits. While those are
    /// missing or the database is down, events wait without using up attempts, and `tidings status` shows the cause.
    /// After a serialization failure or a deadlock, the handler runs again at once, up to four times.
    ///
    /// Combining a database with keyed state, batches or broadcast fails with
    /// [`PlanError::BesideDatabase`](crate::service::PlanError::BesideDatabase).
    #[cfg(feature = "postgres")]
    #[must_use]
    pub fn database(mut self, find: fn(&S) -> &Postgres) -> Self {
        self.erased.database = Some(Box::new(move |service| {
            find(service.downcast_ref().expect("a `Plan<S>` only runs on an `S`"))
        }));
        self
    }

    /// Adds a handler: an async method whose argument determines the event type, and with it the topic to subscribe to.
    /// See [`HandlerExt`](crate::handler::HandlerExt) for options such as `timeout`.
    ///
    /// ```
    /// # use tidings::prelude::*;
    /// # #[derive(Event, Serialize, Deserialize)]
    /// # #[event(topic = "users", type = "user.signed_up.v1", key = id)]
    /// # struct SignedUp { id: u64 }
    /// # #[derive(Event, Serialize, Deserialize)]
    /// # #[event(topic = "pages", type = "page.viewed.v1", unordered)]
    /// # struct Viewed;
    /// struct Statistics;
    ///
    /// impl Service for Statistics {
    ///     const NAME: &'static str = "statistics";
    ///
    ///     fn plan(plan: Plan<Self>) -> Plan<Self> {
    ///         plan.on(Self::signed_up.timeout(10.secs())).on(Self::viewed)
    ///     }
    /// }
    ///
    /// impl Statistics {
    ///     async fn signed_up(&mut self, user: SignedUp, cx: &mut Cx) -> Handled {
    ///         println!("user {} (event {})", user.id, cx.event_id());
    ///         Ok(())
    ///     }
    ///
    ///     async fn viewed(&mut self, views: Batch<Viewed>, _: &mut BatchCx) -> Handled {
    ///         println!("{} views", views.len());
    ///         Ok(())
    ///     }
    /// }
    /// ```
    ///
    /// - **Result.** `Ok(())` acknowledges the event. `?` retries it, and `.fatal()?` dead-letters it; see
    ///   [`failure`](crate::failure).
    /// - **Replies.** A [`Request`](crate::publish::Request) handler returns the reply, as in `Handled<bool>`, unless
    ///   you add [`without_reply`](crate::handler::HandlerExt::without_reply).
    /// - **Topic.** The handler receives events only from the topic that their type declares, so that topic's
    ///   credentials and schemas protect it. If the same type arrives on another of the service's topics, it is
    ///   dead-lettered with the reason `wrong_topic`, unless the plan uses [`ignore_in`](Self::ignore_in).
    /// - **Order.** Events with the same key are handled one at a time, on any worker. The next one starts once the
    ///   previous one has succeeded or been dead-lettered.
    /// - **Duplicates.** Events are delivered *at least* once. Use [`cx.event_id`](crate::metadata::Metadata::event_id)
    ///   as the idempotency key for side effects: it is the same on every attempt.
    /// - **Versions.** If the type has `#[event(upgrades = Previous)]`, the handler also receives `Previous` events,
    ///   converted with `From`.
    /// - **State.** In a [`Stateful`](crate::state::Stateful) service, each handler also takes the state of its event's
    ///   key. It sets timers through [`StateCx`](crate::cx::StateCx).
    /// - **Database.** If the plan has a `database`, a handler gets its transaction from a `DbCx`.
    /// - **Panics and timeouts** count as a failed attempt. The worker then restarts with a new service value, because
    ///   the old value may be partly updated.
    /// - **Logs.** Every `tracing` line in the handler carries the service, event ID, key and attempt. That costs one
    ///   span per call; the log directive `tidings::event=off` turns it off.
    ///
    /// Two handlers for the same type and topic fail with [`PlanError::Twice`](crate::service::PlanError::Twice).
    #[must_use]
    pub fn on<A>(mut self, handler: impl Method<A> + Plannable<S, A, Kind: Unscheduled>) -> Self {
        self.erased.handlers.push(handler.planned());
        self
    }

    /// Adds a [workflow](crate::workflow): a function that can sleep, wait for signals and await other actors.
    ///
    /// ```text
    /// async fn name(&mut self, event: E, wf: &mut Workflow) -> Handled<E::Reply>
    /// ```
    ///
    /// Its [options](crate::handler::WorkflowExt) go on the method, as in `plan.workflow(Self::claim.receives::<Decide>())`.
    /// A `timeout` limits the work between two waits, not the whole run.
    ///
    /// Runs are stored as keyed state, but the service need not implement [`Stateful`](crate::state::Stateful), and its
    /// other handlers need not take a state. An existing stateless service needs a new name to gain a workflow. A
    /// broadcast, a database or a batch handler in the same plan fails with
    /// [`PlanError::Workflow`](crate::service::PlanError::Workflow).
    #[must_use]
    pub fn workflow<A>(mut self, workflow: impl Method<A> + PlannableWorkflow<S, A>) -> Self {
        self.erased.workflows.push(workflow.planned());
        self
    }

    /// Like [`on`](Self::on), but the handler receives its event type from `topics` instead of the topic that the type
    /// declares. `topics` is a name, or a pattern as for [`on_any`](Self::on_any):
    /// `plan.on_in("orders.*", Self::placed)`.
    ///
    /// If several handlers for a type match a topic, the first one in the plan wins. No schema is registered for a
    /// pattern.
    #[must_use]
    pub fn on_in<A>(
        mut self,
        topics: &'static str,
        handler: impl Method<A> + Plannable<S, A, Kind: Unscheduled>,
    ) -> Self {
        self.erased.handlers.push(handler.planned().in_topics(topics));
        self
    }

    /// Adds a *catch-all*: a handler for all events in `topics` that no other handler takes and the plan does not
    /// [ignore](Self::ignore). It takes an [`AnyEvent`] or a batch of them, and accepts the same options as
    /// [`on`](Self::on).
    ///
    /// ```
    /// # use tidings::prelude::*;
    /// struct Audit;
    ///
    /// impl Service for Audit {
    ///     const NAME: &'static str = "audit";
    ///
    ///     fn plan(plan: Plan<Self>) -> Plan<Self> {
    ///         plan.on_any("orders.*", Self::record)
    ///     }
    /// }
    ///
    /// impl Audit {
    ///     async fn record(&mut self, event: AnyEvent, cx: &mut Cx) -> Handled {
    ///         println!("{} in {}: {} bytes", cx.event_type(), cx.topic(), event.payload().len());
    ///         Ok(())
    ///     }
    /// }
    /// ```
    ///
    /// `topics` is a name, or a prefix that ends in `*`. A pattern matches the topics that the service's credential
    /// allows, and never an internal topic. A topic created later is read from its first event, even if the service was
    /// not running at the time. If several catch-alls match, the first one in the plan wins.
    ///
    /// To answer requests, a catch-all returns a `serde_json::Value`, or a [`Reply`](crate::reply::Reply) of one.
    ///
    /// A catch-all also receives the events that it emits into its own pattern. Ignore their type to break the loop.
    #[must_use]
    pub fn on_any<A>(
        self,
        topics: &'static str,
        handler: impl Method<A> + Plannable<S, A, Kind = AnyEvent>,
    ) -> Self {
        self.on_in(topics, handler)
    }

    /// Declares a cron schedule and adds a handler for its [`Tick`](crate::tick::Tick). Each tick goes to one of the
    /// service's processes. The handler accepts the same options as [`on`](Self::on), including the default timeout of
    /// 30 s, plus a [`zone`](crate::handler::HandlerExt::zone).
    ///
    /// ```
    /// # use tidings::prelude::*;
    /// struct Catalog;
    ///
    /// impl Service for Catalog {
    ///     const NAME: &'static str = "catalog";
    ///
    ///     fn plan(plan: Plan<Self>) -> Plan<Self> {
    ///         plan.cron("nightly", "0 2 * * *", Self::nightly.zone("Europe/Berlin"))
    ///     }
    /// }
    ///
    /// impl Catalog {
    ///     async fn nightly(&mut self, tick: Tick, _: &mut Cx) -> Handled {
    ///         println!("the report of {}", tick.due_local());
    ///         Ok(())
    ///     }
    /// }
    /// ```
    ///
    /// `name` may contain lowercase letters, digits, `_` and `-`. `expression` has the fields minute, hour, day, month
    /// and weekday. An invalid schedule fails with [`PlanError::Schedule`](crate::service::PlanError::Schedule).
    ///
    /// Restarts don't affect the schedule. A tick waits until the previous one is handled, and missed times are
    /// coalesced into one tick. A schedule is updated or removed once no running version of the service declares it in
    /// its current form.
    #[must_use]
    pub fn cron<A>(
        mut self,
        name: &'static str,
        expression: &str,
        handler: impl Method<A, Input: Scheduled> + Plannable<S, A>,
    ) -> Self {
        self.erased.handlers.push(handler.planned().for_schedule(name, expression));
        self
    }

    /// Adds a [reaction](Reaction) to events that could not be handled. It runs right before the event becomes a dead
    /// letter, for example to emit an event that cancels the order. Its argument determines the event type. It receives
    /// one event at a time, even if that type's handler takes batches.
    ///
    /// Events that it emits are stored in one transaction with the dead letter. If it fails, the dead
    /// letter is stored without them. It runs again after a crash, and after
    /// [`unavailable`](crate::failure::FailureExt::unavailable).
    ///
    /// It runs after a fatal error, after the last attempt, after the `retry_in` wait limit, and after the third crash
    /// of a process that was handling the event. It does not run for an event that cannot be decoded or that an
    /// operator gives up on. It has no access to [state](crate::state::Stateful); to change the key's state, emit an
    /// event that the service handles. It can [answer a ticket](crate::cx::Cx::reply_to), so that a caller learns of
    /// the failure at once.
    ///
    /// A reaction to a type without a handler fails with
    /// [`PlanError::ReactionWithoutHandler`](crate::service::PlanError::ReactionWithoutHandler).
    #[must_use]
    pub fn on_dead_letter<E: Received, C: EventCx>(
        mut self,
        reaction: impl for<'a> Reaction<'a, S, E, C>,
    ) -> Self {
        self.erased.reactions.push(PlannedReaction::of(reaction));
        self
    }

    /// Runs a hook around every handler call in this service, for metrics and error reporting.
    ///
    /// ```
    /// # use tidings::prelude::*;
    /// async fn measure(call: Call, next: Next<'_>) -> Handled {
    ///     let began = std::time::Instant::now();
    ///     let handled = next.run().await;
    ///     println!("{} took {:?}: {handled:?}", call.event_type(), began.elapsed());
    ///     handled
    /// }
    /// # fn plan<S: Service>(plan: Plan<S>) -> Plan<S> {
    ///
    /// plan.around(measure)
    /// # }
    /// ```
    ///
    /// The hook's result becomes the call's result: `Ok` acknowledges the event and publishes whatever the handler
    /// emitted, even if the handler then failed. Time spent in the hook counts toward the timeout. If the handler
    /// panics or times out, the hook is dropped at `next.run().await`. If the hook returns `Ok` although the handler
    /// did not succeed, a request gets no reply. The hook does not wrap dead-letter reactions. A second hook fails with
    /// [`PlanError::TwoHooks`](crate::service::PlanError::TwoHooks).
    #[must_use]
    pub fn around(mut self, hook: impl for<'a> Hook<'a>) -> Self {
        self.erased.hooks.push(Arc::new(move |call, next| Box::pin(hook.call(call, next))));
        self
    }

    /// Copies a header, such as `tenant`, from the handled event to the events that its handler emits. The name is
    /// case-insensitive.
    ///
    /// `traceparent` and `tracestate` from [W3C Trace Context](https://www.w3.org/TR/trace-context/) and
    /// `correlationid` are always propagated. tidings sets `causationid` and `source` itself, so naming them fails with
    /// [`PlanError::ReservedHeader`](crate::service::PlanError::ReservedHeader).
    #[must_use]
    pub fn propagate(mut self, header: &'static str) -> Self {
        self.erased.propagated.push(header);
        self
    }

    /// Acknowledges events of this type without a handler. `event_type` is the wire name with its version,
    /// such as `order.shipped.v1`.
    ///
    /// The cluster remembers every type that any version of the service has handled. An event of such a type waits,
    /// blocking its key, until a process handles or ignores the type. Use this method when you remove a handler, or to
    /// unblock keys after a rollback. It also lets you skip one version of a type while handling another; otherwise the
    /// unhandled version is dead-lettered.
    ///
    /// A [broadcast](Self::broadcast) service remembers only the types of its current version, so it skips events of a
    /// removed type automatically.
    ///
    /// It does not subscribe to a topic. Ignoring a type that also has a handler fails with
    /// [`PlanError::HandledAndIgnored`](crate::service::PlanError::HandledAndIgnored).
    #[must_use]
    pub fn ignore(mut self, event_type: &'static str) -> Self {
        self.erased.ignored.push(event_type);
        self
    }

    /// Acknowledges events of a type in one topic or pattern without handling them. Use this if two of the service's
    /// topics carry different events with the same wire name, and the service handles only one of them.
    ///
    /// It has no effect on a topic where a handler receives the type.
    #[must_use]
    pub fn ignore_in(mut self, topic: &'static str, event_type: &'static str) -> Self {
        self.erased.ignored_in.push((topic, event_type));
        self
    }

    /// Limits the service's concurrency or rate, across all its processes. Default: no limit.
    ///
    /// If there are several limits, or versions of the service with different limits, the strictest
    /// one applies. With `[broker]` or [`broadcast`](Self::broadcast), it applies to each process.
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
        self.erased.limits.push(limit.into());
        self
    }

    /// Like [`limit`](Self::limit), but per tenant. A tenant at its limit never blocks the others.
    ///
    /// An event's tenant is its key up to the first `separator`: `acme` for the key `acme:17`. A key without the
    /// separator is its own tenant, and events without a key share one. Two different separators fail with
    /// [`PlanError::TwoSeparators`](crate::service::PlanError::TwoSeparators).
    #[must_use]
    pub fn limit_per_key_prefix(mut self, separator: char, limit: impl Into<Limit>) -> Self {
        self.erased.tenant_limits.push((separator, limit.into()));
        self
    }

    /// Sets the batch size and wait time for [`Batch`](crate::batch::Batch) handlers. Default: 64 events, and no wait.
    ///
    /// A batch starts when `size` events are ready, or when its oldest event has waited for `wait`. A batch is also
    /// capped at 1 MiB of events. An event that has failed before is handled alone.
    ///
    /// `size` is 1 to 1,024, `wait` is at most an hour, and the plan needs a `Batch` handler. Otherwise the node fails
    /// to start with a [`PlanError`](crate::service::PlanError).
    #[must_use]
    pub const fn batch(mut self, size: usize, wait: Duration) -> Self {
        self.erased.batching = Some(Batching { size, wait });
        self
    }

    /// Runs a task alongside the workers, such as a poller or a cache refresh.
    ///
    /// Tasks start before the workers and are supervised like them. An error or a panic is a crash,
    /// after which the task restarts with a backoff of at most 10 s, if `restart` allows it.
    /// The task's future is dropped at an await point when the service stops or the
    /// strategy restarts the task.
    ///
    /// ```
    /// # use tidings::prelude::*;
    /// # #[derive(Event, serde::Serialize, serde::Deserialize)]
    /// # #[event(topic = "users", type = "user.signed_up.v1", key = id)]
    /// # struct SignedUp { id: String }
    /// # struct Welcome;
    /// # impl Welcome {
    /// #     async fn signed_up(&mut self, _: SignedUp, _: &mut Cx) -> Handled { Ok(()) }
    /// # }
    /// # impl Service for Welcome {
    /// #     const NAME: &'static str = "welcome";
    /// fn plan(plan: Plan<Self>) -> Plan<Self> {
    ///     plan.on(Self::signed_up)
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
        self.erased.tasks.push(task_spec(name, restart, run));
        self
    }

    /// Runs a plain ractor actor as a supervised child, one in each process. See [`actor`](crate::actor).
    ///
    /// `new_actor` returns the actor and its start arguments, and runs on every start and restart. `name` appears in
    /// `tidings service tree`. Handlers find the actor by its type, so a plan can have one actor of each type.
    ///
    /// After a crash during a call, the actor restarts at once. After any other crash it restarts with a backoff of at
    /// most 10 s. On shutdown it stops after the workers, and is given 5 s to run `post_stop`.
    #[must_use]
    pub fn actor<A: ractor::Actor>(
        mut self,
        name: &'static str,
        new_actor: impl Fn(ServiceContext) -> (A, A::Arguments) + Send + Sync + 'static,
    ) -> Self {
        let spawn: SpawnActor = Arc::new(move |env, supervisor| {
            let (actor, arguments) = new_actor(ServiceContext::new(env, Probes::default()));
            Box::pin(
                async move { A::spawn_linked(None, actor, arguments, supervisor).await.map(drop) },
            )
        });
        self.erased.actors.push(ActorSpec { name, actor_type: TypeId::of::<A>(), spawn });
        self
    }

    /// Sets the supervision strategy: which other actors, tasks and workers restart when one crashes. Default: none.
    ///
    /// Children are ordered actors first, then tasks, each in plan order, then workers. A worker finishes its current
    /// event before it restarts.
    #[must_use]
    pub const fn strategy(mut self, strategy: Strategy) -> Self {
        self.erased.strategy = strategy;
        self
    }

    /// Exits the process with [`Error::Service`](crate::error::Error::Service) when a constructor or task crashes again
    /// after crash-looping for `limit`. With zero, the first crash exits. Handler crashes never count, because they are
    /// failed attempts at an event.
    ///
    /// Default: restart forever. Escalate if a new process could help, for example because it reads a new password. On
    /// a node, this also stops the other services and takes the node out of the cluster.
    #[must_use]
    pub const fn escalate_after(mut self, limit: Duration) -> Self {
        self.erased.escalate_after = Some(limit);
        self
    }

    /// Gives each process its own subscription, so that it receives every event. By default, processes share one
    /// subscription and each event goes to one of them.
    ///
    /// A process with a data directory resumes after the last handled event, which suits a `Projection` and a service
    /// that starts [`from_now`](Self::from_now). Any other service must choose between
    /// [`replay_on_start`](Self::replay_on_start) and [`resume_on_start`](Self::resume_on_start), or such a process
    /// fails with [`PlanError::ReplayOrResume`](crate::service::PlanError::ReplayOrResume). A batch handler that could
    /// write to a projection, but does not, is found at its first batch. Its events then wait, with that error.
    ///
    /// The other services in a process receive no events until its broadcast services have caught up.
    #[must_use]
    pub const fn broadcast(mut self) -> Self {
        self.erased.is_broadcast = true;
        self
    }

    /// Like [`broadcast`](Self::broadcast), but replays from the first retained event whenever the process starts. Use
    /// it for in-memory caches. Dead letters from the previous run are deleted.
    ///
    /// A worker restart does not trigger a replay, so keep the cache outside the service value.
    #[must_use]
    pub const fn replay_on_start(mut self) -> Self {
        self.erased.is_broadcast = true;
        self.erased.start = Some(GroupStart::Replay);
        self
    }

    /// Like [`broadcast`](Self::broadcast), for a service that keeps its data in its own files, or keeps none. After a
    /// restart on the same data directory, it resumes after the last handled event.
    #[must_use]
    pub const fn resume_on_start(mut self) -> Self {
        self.erased.is_broadcast = true;
        self.erased.resumes_on_start = true;
        self
    }

    /// Starts a new service after the newest event instead of at the oldest.
    #[must_use]
    pub const fn from_now(mut self) -> Self {
        self.erased.start = Some(GroupStart::Now);
        self
    }

    /// Starts a new service at the oldest retained event, even if retention has deleted earlier ones. Without a start,
    /// a new stateful or broadcast service is rejected on such a topic, because its state would be incomplete.
    #[must_use]
    pub const fn from_earliest(mut self) -> Self {
        // A replay starts there too.
        if !matches!(self.erased.start, Some(GroupStart::Replay)) {
            self.erased.start = Some(GroupStart::Earliest);
        }
        self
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
    let run = move |context: &tidings_actors::service::ServiceEnv| {
        let running = run(ServiceContext::new(context, Probes::default()));
        let result = async { running.await.map_err(|failure| failure.to_string()) };
        Box::pin(result) as BoxFuture<'static, _>
    };
    TaskSpec { name, restart, run: Arc::new(run) }
}

impl<S> fmt::Debug for Plan<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kinds: Vec<_> = self.erased.handlers.iter().map(|planned| planned.kind()).collect();
        f.debug_struct("Plan")
            .field("workers", &self.erased.workers)
            .field("is_broadcast", &self.erased.is_broadcast)
            .field("kinds", &kinds)
            .finish_non_exhaustive()
    }
}
