//! The `Service` trait and plan validation.

use std::sync::Arc;
use std::time::Duration;

use thiserror::Error;
use tidings_actors::service::{HandlerPolicy, OnMaxAttempts, PolicyLookup, ServiceSpec, TaskSpec};
use tidings_core::cron;
use tidings_core::declaration::{Batching, Declaration};
use tidings_types::credential::TopicPattern;
use tidings_types::cron::{DeclaredSchedules, ScheduleRefused};
use tidings_types::filter::ANY_TYPE;
use tidings_types::layout::command::GroupStart;
use tidings_types::limits::{
    DELIVERY_EVENTS_MAX, GROUP_TYPES_MAX, GROUP_WORKERS_MAX, ID_BYTES_MAX, SERVICE_TASKS_MAX,
};
use tidings_types::name::{
    BadName, GroupName, KEYED_TOPIC_PREFIX, OWN_TOPIC_PREFIXES, TIMER_TOPIC_PREFIX, TopicName,
};
use tidings_types::retry::RetryClass;
use tidings_types::schema::{RegisteredSchema, SchemaOwner};

use crate::context::{Probes, ServiceContext};
use crate::erased::{AnyValue, downcast};
use crate::erased_plan::ErasedPlan;
use crate::failure::Failure;
use crate::plan::{BATCH_WAIT_MAX, Plan};
use crate::planned_handler::{PlannedHandler, default_policy};
use crate::planned_workflow::add_handlers;
use crate::service_handler::{Lifecycle, new_handler};
use tidings_actors::service::headers;

/// A microservice: a group of supervised actors, with its subscriptions, workers and handlers.
///
/// **`self` belongs to a worker, not to a key.** Each worker is an actor with its own service value, and a key's events
/// can go to any worker in any process. So keep clients and connection pools in `self`, but never per-key state: the
/// key's next event would not find it. A worker restart also creates a new value. For per-key state, make the service
/// [`Stateful`](crate::state::Stateful).
///
/// ```
/// # use tidings::prelude::*;
/// # #[derive(Event, Serialize, Deserialize)]
/// # #[event(topic = "orders", type = "order.placed.v1", key = id)]
/// # struct OrderPlaced { id: u64 }
/// struct Shipping;
///
/// impl Service for Shipping {
///     const NAME: &'static str = "shipping";
///
///     fn plan(plan: Plan<Self>) -> Plan<Self> {
///         plan.on(Self::placed)
///     }
/// }
///
/// impl Shipping {
///     async fn placed(&mut self, order: OrderPlaced, _: &mut Cx) -> Handled {
///         println!("shipping order {}", order.id);
///         Ok(())
///     }
/// }
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() {
/// #     let node = tidings::testkit::TestNode::start(|| Shipping).await;
/// #     node.publish(OrderPlaced { id: 7 }).await;
/// #     node.wait_until_settled("shipping").await;
/// #     assert_eq!(node.attempts(), 1);
/// # }
/// ```
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not a service",
    note = "add `impl Service for {Self}` with its `NAME` and its `plan`"
)]
pub trait Service: Sized + Send + 'static {
    /// The service's name, which identifies its subscriptions and their positions. A
    /// service with a new name starts from the first event.
    const NAME: &'static str;

    /// Configures event types, workers and failure handling.
    fn plan(plan: Plan<Self>) -> Plan<Self>;

    /// Runs in each worker after its last event, when the node shuts down or the service is restarted: for example, to
    /// close a connection. It is cancelled after 5 s, or when a shutdown reaches `node.drain_timeout`.
    ///
    /// It does not run after a panic, a timeout or a process exit, so don't rely on it to save anything that must not
    /// be lost. The default does nothing.
    fn stop(&mut self) -> impl Future<Output = ()> + Send {
        async {}
    }
}

/// A service's plan is invalid.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum PlanError {
    /// The service name is invalid.
    #[error("service {service:?}: {source}")]
    Name {
        /// The invalid name.
        service: &'static str,
        /// Why it is invalid.
        source: BadName,
    },
    /// A topic name is invalid.
    #[error("service {service}: topic {topic:?}: {source}")]
    Topic {
        /// Name of the service.
        service: &'static str,
        /// The invalid name.
        topic: &'static str,
        /// Why it is invalid.
        source: BadName,
    },
    /// The plan handles no event types.
    #[error("service {service}: plan has no event type; add a handler with `.on(Self::method)`")]
    NoEvents {
        /// Name of the service.
        service: &'static str,
    },
    /// An event type has two handlers, or two dead-letter reactions.
    #[error("service {service}: plan names {event_type} twice")]
    Twice {
        /// Name of the service.
        service: &'static str,
        /// The event type.
        event_type: &'static str,
    },
    /// The plan reacts to dead letters of a type that it does not handle.
    #[error(
        "service {service}: plan reacts to dead letters of {event_type}, but has no handler for it"
    )]
    ReactionWithoutHandler {
        /// Name of the service.
        service: &'static str,
        /// The event type.
        event_type: &'static str,
    },
    /// The plan has more than one hook.
    #[error("service {service}: plan has `.around(…)` twice; do the work of both hooks in one")]
    TwoHooks {
        /// Name of the service.
        service: &'static str,
    },
    /// The plan propagates a header that tidings sets.
    #[error("service {service}: the header {header} is set by tidings and cannot be propagated")]
    ReservedHeader {
        /// Name of the service.
        service: &'static str,
        /// Name of the header.
        header: &'static str,
    },
    /// Two tasks have the same name.
    #[error("service {service}: plan names task {task:?} twice")]
    TaskTwice {
        /// Name of the service.
        service: &'static str,
        /// The duplicate task name.
        task: &'static str,
    },
    /// Two actors have the same name or the same type.
    #[error(
        "service {service}: actor {actor:?} repeats another actor's name or type; handlers find an actor by its type"
    )]
    ActorTwice {
        /// Name of the service.
        service: &'static str,
        /// Name of the second actor.
        actor: &'static str,
    },
    /// The plan has too many tasks.
    #[error("service {service}: {n_tasks} tasks exceed the limit of {SERVICE_TASKS_MAX}")]
    TooManyTasks {
        /// Name of the service.
        service: &'static str,
        /// Number of tasks.
        n_tasks: usize,
    },
    /// The number of workers is out of bounds.
    #[error("service {service}: {workers} workers; the range is 1 to {GROUP_WORKERS_MAX}")]
    Workers {
        /// Name of the service.
        service: &'static str,
        /// Number of workers in the plan.
        workers: usize,
    },
    /// An event type has a handler and is also ignored.
    #[error("service {service}: plan handles and ignores {event_type}; remove one of the two")]
    HandledAndIgnored {
        /// Name of the service.
        service: &'static str,
        /// The event type.
        event_type: &'static str,
    },
    /// The plan ignores a type name that no event can have.
    #[error(
        "service {service}: ignored type {event_type:?} must have 1 to {ID_BYTES_MAX} bytes, and cannot be `*`"
    )]
    IgnoredType {
        /// Name of the service.
        service: &'static str,
        /// The invalid type.
        event_type: &'static str,
    },
    /// The plan handles and ignores too many event types.
    #[error("service {service}: {n_types} event types exceed the limit of {GROUP_TYPES_MAX}")]
    TooManyTypes {
        /// Name of the service.
        service: &'static str,
        /// Number of handled and ignored types.
        n_types: usize,
    },
    /// A limit is zero, so no event could start.
    #[error(
        "service {service}: {method} has {setting}(0), so no event could start; the minimum is 1"
    )]
    ZeroLimit {
        /// Name of the service.
        service: &'static str,
        /// `limit` or `limit_per_key_prefix`.
        method: &'static str,
        /// `concurrency`, `per_second`, `per_minute` or `per_hour`.
        setting: &'static str,
    },
    /// The per-prefix limits use different separators.
    #[error(
        "service {service}: key prefixes end at {first:?} and at {second:?}; use one separator"
    )]
    TwoSeparators {
        /// Name of the service.
        service: &'static str,
        /// The separator of the first limit.
        first: char,
        /// The other separator.
        second: char,
    },
    /// The batch size is out of bounds.
    #[error("service {service}: batches of {size} events; the range is 1 to {DELIVERY_EVENTS_MAX}")]
    BatchSize {
        /// Name of the service.
        service: &'static str,
        /// The size in the plan.
        size: usize,
    },
    /// The batch wait is too long.
    #[error("service {service}: a batch wait of {wait:?} exceeds the limit of {BATCH_WAIT_MAX:?}")]
    BatchWait {
        /// Name of the service.
        service: &'static str,
        /// The wait in the plan.
        wait: Duration,
    },
    /// The plan sets a batch size, but has no batch handler.
    #[error(
        "service {service}: plan has `.batch(…)` and no batch handler; add one that takes `Batch<E>`"
    )]
    NoBatchHandler {
        /// Name of the service.
        service: &'static str,
    },
    /// One handler takes state, but another does not.
    #[error(
        "service {service}: the handler of {event_type} must be `async fn name(&mut self, state: &mut State, \
         event: E, cx: &mut StateCx)`, because the service is stateful"
    )]
    HandlerWithoutState {
        /// Name of the service.
        service: &'static str,
        /// The event type of that handler.
        event_type: &'static str,
    },
    /// A handler or a reaction takes a `DbCx`, but the plan names no database.
    #[error(
        "service {service}: a method takes a `DbCx`, but the plan has no database; add `.database(|service| &service.db)`"
    )]
    NoDatabase {
        /// Name of the service.
        service: &'static str,
    },
    /// The plan combines a database with something that cannot run as one transaction per event.
    #[error("service {service}: a service with a database cannot have {conflict}")]
    BesideDatabase {
        /// Name of the service.
        service: &'static str,
        /// The conflicting part of the plan, and why it conflicts.
        conflict: &'static str,
    },
    /// A stateful service has `broadcast` or `replay_on_start` in its plan.
    #[error(
        "service {service}: a stateful service cannot broadcast, because all processes share its state"
    )]
    StatefulBroadcast {
        /// Name of the service.
        service: &'static str,
    },
    /// A broadcast service does not say what happens when its process restarts, or says both.
    #[error(
        "service {service}: a broadcast must either replay or resume after a restart; plan `.replay_on_start()` if \
         the service keeps its data in memory, or `.resume_on_start()` if it keeps it in files or keeps none"
    )]
    ReplayOrResume {
        /// Name of the service.
        service: &'static str,
    },
    /// A handler cannot have `key_by`.
    #[error("service {service}: the handler of {event_type} has `key_by`, so it {rule}")]
    KeyBy {
        /// Name of the service.
        service: &'static str,
        /// The event type of that handler.
        event_type: &'static str,
        /// The rule that it breaks.
        rule: &'static str,
    },
    /// A workflow has an invalid event type or option, or the service cannot store its runs.
    #[error("service {service}: {reason}")]
    Workflow {
        /// Name of the service.
        service: &'static str,
        /// The mistake and its fix.
        reason: String,
    },
    /// A schedule has an invalid name, expression or zone, or the service does not support schedules.
    #[error("service {service}: {reason}")]
    Schedule {
        /// Name of the service.
        service: &'static str,
        /// The mistake, with a correction if one is known.
        reason: ScheduleRefused,
    },
}

impl PlanError {
    /// Whether starting again can succeed. It never can, because the plan is fixed in the code.
    pub const fn retry(&self) -> RetryClass {
        RetryClass::Never
    }
}

/// A service whose plan is valid in a process without a data directory.
pub(crate) struct CheckedService {
    pub(crate) spec: ServiceSpec,
    /// Why it must not run in a process with a data directory, which resumes its broadcasts after a restart.
    pub(crate) restart_error: Option<PlanError>,
}

/// Checks a service's plan and erases its types for the node.
pub(crate) fn spec<S, F>(
    new_service: impl Fn(ServiceContext) -> F + Send + Sync + 'static,
    probes: Probes,
) -> Result<CheckedService, PlanError>
where
    S: Service,
    F: Future<Output = Result<S, Failure>> + Send + 'static,
{
    let lifecycle = Lifecycle {
        start: Box::new(move |context| {
            let starting = new_service(context);
            Box::pin(async move { Ok(Box::new(starting.await?) as Box<AnyValue>) })
        }),
        stop: |service| Box::pin(downcast::<S>(service).stop()),
    };
    let plan = S::plan(Plan::new(S::NAME)).erased;
    let restart_error = check_restart(&plan).err();
    Ok(CheckedService { spec: checked_spec(plan, lifecycle, probes)?, restart_error })
}

/// Checks that a broadcast resumes only by choice, because a cache in memory would be empty afterwards.
fn check_restart(plan: &ErasedPlan) -> Result<(), PlanError> {
    // Only a batch handler can write to a projection. `ProjectionCheck` finds out whether it does.
    let may_have_projection = cfg!(feature = "projection") && plan.has_only_batch_handlers();
    let says_both = plan.start == Some(GroupStart::Replay) && plan.resumes_on_start;
    let is_valid = !says_both && (may_have_projection || !plan.needs_projection());
    if is_valid { Ok(()) } else { Err(PlanError::ReplayOrResume { service: plan.name }) }
}

fn checked_spec(
    mut plan: ErasedPlan,
    lifecycle: Lifecycle,
    probes: Probes,
) -> Result<ServiceSpec, PlanError> {
    let service = plan.name;
    let name = GroupName::new(service).map_err(|source| PlanError::Name { service, source })?;
    add_workflows(&mut plan).map_err(|reason| PlanError::Workflow { service, reason })?;
    split_key_by(&mut plan)?;
    let schedules =
        schedules(&plan, &name).map_err(|reason| PlanError::Schedule { service, reason })?;
    let mut topics = topics_of(&plan)?;
    if !schedules.is_empty() {
        topics.extend(name.tick_topic());
    }
    #[cfg(feature = "postgres")]
    check_database(&plan)?;
    check_state(&plan)?;
    if plan.is_stateful() {
        topics.push(name.timer_topic().map_err(|source| PlanError::Name { service, source })?);
        plan.handlers.push(PlannedHandler::of_expiry());
    }
    if !(1..=GROUP_WORKERS_MAX).contains(&plan.workers) {
        return Err(PlanError::Workers { service, workers: plan.workers });
    }
    check_handlers(&plan)?;
    check_tasks(&plan)?;
    check_actors(&plan)?;
    check_types(&plan)?;
    check_limits(&plan)?;
    check_batching(&plan)?;
    if let Some(journal) = &probes.journal {
        if plan.start == Some(GroupStart::Replay) {
            journal.add_replay(service);
        }
        for (topic, kind) in plan.types() {
            journal.add_handler(service, topic, kind);
        }
    }
    let plan = Arc::new(plan);
    Ok(ServiceSpec {
        pausing_topics: pausing_topics(&plan, &name),
        schemas: schemas(&plan, &name),
        group: name,
        topics,
        declaration: Declaration { schedules, ..plan.declaration() },
        start: plan
            .start
            .unwrap_or(GroupStart::by_default(plan.is_stateful() || plan.is_broadcast)),
        is_broadcast: plan.is_broadcast,
        workers: plan.workers,
        tasks: plan.tasks.clone(),
        actors: plan.actors.clone(),
        strategy: plan.strategy,
        escalate_after: plan.escalate_after,
        policy: lookup(Arc::clone(&plan)),
        new_handler: new_handler(plan, lifecycle, probes),
        bridge: None,
        source: None,
    })
}

/// A service with this task only.
pub(crate) fn node_task(task: TaskSpec) -> Result<ServiceSpec, PlanError> {
    let service = task.name;
    let name = GroupName::new(service).map_err(|source| PlanError::Name { service, source })?;
    Ok(ServiceSpec::of_task(name, task))
}

fn split_key_by(plan: &mut ErasedPlan) -> Result<(), PlanError> {
    let service = plan.name;
    let mut copiers = Vec::new();
    for planned in &mut plan.handlers {
        let event_type = planned.kind();
        copiers.extend(planned.split_off_key_by().map_err(|rule| PlanError::KeyBy {
            service,
            event_type,
            rule,
        })?);
    }
    plan.handlers.append(&mut copiers);
    Ok(())
}

fn add_workflows(plan: &mut ErasedPlan) -> Result<(), String> {
    if plan.workflows.is_empty() {
        return Ok(());
    }
    let conflicts = [
        (plan.is_broadcast, "a broadcast"),
        (!plan.declaration().batched.is_empty(), "a batch handler"),
        #[cfg(feature = "postgres")]
        (plan.database.is_some(), "a database"),
    ];
    if let Some((_, conflict)) = conflicts.into_iter().find(|&(is_planned, _)| is_planned) {
        return Err(format!(
            "workflows need keyed state, which a service with {conflict} cannot have; move the workflow to its own \
             service, and let it ask this one or emit events to it"
        ));
    }
    add_handlers(&plan.workflows, &mut plan.handlers)
}

fn check_handlers(plan: &ErasedPlan) -> Result<(), PlanError> {
    let service = plan.name;
    if plan.hooks.len() > 1 {
        return Err(PlanError::TwoHooks { service });
    }
    if let Some(header) = plan.propagated.iter().find(|header| headers::is_reserved(header)) {
        return Err(PlanError::ReservedHeader { service, header });
    }
    for (idx, event_type) in plan.reactions.iter().map(|reaction| reaction.kind).enumerate() {
        if plan.reactions.iter().take(idx).any(|earlier| earlier.kind == event_type) {
            return Err(PlanError::Twice { service, event_type });
        }
        if !plan.handlers.iter().any(|planned| planned.reaction_kind() == event_type) {
            return Err(PlanError::ReactionWithoutHandler { service, event_type });
        }
    }
    Ok(())
}

fn schedules(plan: &ErasedPlan, service: &GroupName) -> Result<DeclaredSchedules, ScheduleRefused> {
    let declared =
        cron::declared(service, plan.handlers.iter().filter_map(|it| it.schedule.clone()))?;
    for (name, timing) in &declared {
        cron::parse_named(name, timing)?;
    }
    if plan.is_broadcast && !declared.is_empty() {
        Err(ScheduleRefused::Broadcast)
    } else {
        Ok(declared)
    }
}

fn check_state(plan: &ErasedPlan) -> Result<(), PlanError> {
    let service = plan.name;
    let is_stateful = plan.is_stateful();
    if is_stateful
        && plan.workflows.is_empty()
        && let Some(planned) = plan.handlers.iter().find(|it| !it.is_stateful())
    {
        return Err(PlanError::HandlerWithoutState { service, event_type: planned.kind() });
    }
    if is_stateful && plan.is_broadcast {
        Err(PlanError::StatefulBroadcast { service })
    } else {
        Ok(())
    }
}

#[cfg(feature = "postgres")]
fn check_database(plan: &ErasedPlan) -> Result<(), PlanError> {
    if plan.needs_database() && plan.database.is_none() {
        return Err(PlanError::NoDatabase { service: plan.name });
    }
    let conflicts = [
        (plan.is_stateful(), "keyed state, because the two cannot commit together"),
        (plan.is_broadcast, "a broadcast, because each process would repeat the change"),
        (
            !plan.declaration().batched.is_empty(),
            "a batch handler, because each event has its own transaction",
        ),
    ];
    match conflicts.into_iter().find(|&(is_planned, _)| is_planned && plan.database.is_some()) {
        Some((_, conflict)) => Err(PlanError::BesideDatabase { service: plan.name, conflict }),
        None => Ok(()),
    }
}

fn check_actors(plan: &ErasedPlan) -> Result<(), PlanError> {
    for (idx, actor) in plan.actors.iter().enumerate() {
        let mut earlier = plan.actors.iter().take(idx);
        if earlier.any(|other| other.name == actor.name || other.actor_type == actor.actor_type) {
            return Err(PlanError::ActorTwice { service: plan.name, actor: actor.name });
        }
    }
    Ok(())
}

fn check_tasks(plan: &ErasedPlan) -> Result<(), PlanError> {
    let service = plan.name;
    let tasks = &plan.tasks;
    if tasks.len() > SERVICE_TASKS_MAX {
        return Err(PlanError::TooManyTasks { service, n_tasks: tasks.len() });
    }
    let twice = tasks
        .iter()
        .enumerate()
        .find(|(idx, task)| tasks.iter().take(*idx).any(|earlier| earlier.name == task.name));
    twice.map_or(Ok(()), |(_, task)| Err(PlanError::TaskTwice { service, task: task.name }))
}

fn check_types(plan: &ErasedPlan) -> Result<(), PlanError> {
    let service = plan.name;
    let n_types = plan.types().count() + plan.ignored.len() + plan.ignored_in.len();
    if n_types > GROUP_TYPES_MAX {
        return Err(PlanError::TooManyTypes { service, n_types });
    }
    for &kind in plan.ignored.iter().chain(plan.ignored_in.iter().map(|(_, kind)| kind)) {
        if !(1..=ID_BYTES_MAX).contains(&kind.len()) || kind == ANY_TYPE {
            return Err(PlanError::IgnoredType { service, event_type: kind });
        }
    }
    for &kind in &plan.ignored {
        if plan.handlers.iter().any(|planned| planned.handles(kind)) {
            return Err(PlanError::HandledAndIgnored { service, event_type: kind });
        }
    }
    Ok(())
}

fn check_limits(plan: &ErasedPlan) -> Result<(), PlanError> {
    let service = plan.name;
    let of_group = plan.limits.iter().map(|limit| ("limit", limit));
    let of_tenants = plan.tenant_limits.iter().map(|(_, limit)| ("limit_per_key_prefix", limit));
    for (method, limit) in of_group.chain(of_tenants) {
        if let Some(setting) = limit.zero_setting() {
            return Err(PlanError::ZeroLimit { service, method, setting });
        }
    }
    let mut separators = plan.tenant_limits.iter().map(|&(separator, _)| separator);
    let Some(first) = separators.next() else { return Ok(()) };
    let other = separators.find(|separator| *separator != first);
    other.map_or(Ok(()), |second| Err(PlanError::TwoSeparators { service, first, second }))
}

fn check_batching(plan: &ErasedPlan) -> Result<(), PlanError> {
    let service = plan.name;
    let Some(Batching { size, wait }) = plan.batching else { return Ok(()) };
    if !(1..=DELIVERY_EVENTS_MAX).contains(&size) {
        Err(PlanError::BatchSize { service, size })
    } else if wait > BATCH_WAIT_MAX {
        Err(PlanError::BatchWait { service, wait })
    } else if plan.declaration().batched.is_empty() {
        Err(PlanError::NoBatchHandler { service })
    } else {
        Ok(())
    }
}

/// The topics of the handlers, without patterns and internal topics.
fn topics_of(plan: &ErasedPlan) -> Result<Vec<TopicName>, PlanError> {
    let service = plan.name;
    let parse = |topic: &'static str| {
        topic.parse::<TopicPattern>().map_err(|source| PlanError::Topic { service, topic, source })
    };
    let mut topics = Vec::new();
    let versions = plan.handlers.iter().flat_map(|it| &it.versions);
    for (idx, version) in versions.clone().enumerate() {
        // One Rust type may have handlers for several topics.
        let mut namesakes = versions.clone().take(idx).filter(|it| it.name == version.name);
        if namesakes.any(|it| it.topic == version.topic || it.id != version.id) {
            return Err(PlanError::Twice { service, event_type: version.name });
        }
        let name = parse(version.topic)?
            .name()
            .filter(|it| !OWN_TOPIC_PREFIXES.contains(&version.topic) && !topics.contains(it));
        topics.extend(name);
    }
    for &(topic, _) in &plan.ignored_in {
        parse(topic)?;
    }
    let has_events = plan.types().any(|(topic, _)| topic != TIMER_TOPIC_PREFIX);
    if has_events { Ok(topics) } else { Err(PlanError::NoEvents { service }) }
}

fn pausing_topics(plan: &ErasedPlan, service: &GroupName) -> Vec<TopicName> {
    let pauses = |policy: &HandlerPolicy| policy.on_max_attempts == Some(OnMaxAttempts::PauseKey);
    let pausing = plan.handlers.iter().filter(|planned| pauses(&planned.policy));
    let topic = |(topic, _): (&str, &str)| match topic {
        TIMER_TOPIC_PREFIX => service.timer_topic(),
        KEYED_TOPIC_PREFIX => service.keyed_topic(),
        _ => TopicName::new(topic),
    };
    pausing.flat_map(PlannedHandler::types).flat_map(topic).collect()
}

fn schemas(plan: &ErasedPlan, service: &GroupName) -> Vec<(TopicName, RegisteredSchema)> {
    let versions = plan.handlers.iter().flat_map(|planned| &planned.versions);
    let schemas = versions.filter_map(|version| {
        let event_type = version.name.to_owned();
        let owner = SchemaOwner::of_group(service);
        let schema = RegisteredSchema::new(event_type, owner, (version.schema)()?.into());
        Some((TopicName::new(version.topic).ok()?, schema))
    });
    schemas.collect()
}

fn lookup(plan: Arc<ErasedPlan>) -> PolicyLookup {
    // Without a handler, nothing can react to a dead letter.
    let default = HandlerPolicy { reacts: false, ..default_policy() };
    Arc::new(move |topic, kind| plan.handler(topic, kind).map_or(default, |(_, it)| it.policy))
}
