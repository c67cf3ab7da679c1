//! The `Service` trait, and the checks of a service's plan.

use std::fmt::Display;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use thiserror::Error;
use tidings_delivery::declaration::Batching;
use tidings_delivery::worker_batches::DeliveryResult;
use tidings_node::service::{
    Handler, HandlerPolicy, NewHandler, OnMaxAttempts, PolicyLookup, ServiceSpec, TaskSpec,
    WorkerEvents,
};
use tidings_types::layout::command::GroupStart;
use tidings_types::limits::{
    DELIVERY_EVENTS_MAX, GROUP_TYPES_MAX, GROUP_WORKERS_MAX, ID_BYTES_MAX, SERVICE_TASKS_MAX,
};
use tidings_types::name::{BadName, GroupName, TopicName};
use tidings_types::retry::RetryClass;

use crate::context::{Probes, ServiceContext};
use crate::mixed_batch::run_mixed_batch;
use crate::plan::{BATCH_WAIT_MAX, HandlerMatch, HandlerPlan, Plan};
use crate::worker_context::WorkerContext;

/// A microservice: a consumer group with its subscriptions, workers and handlers.
///
/// Each worker is an actor, and the value of the service is its state. So caches and connections
/// need no locks. A restart creates a new value: do not keep anything in it that must not be lost.
/// Each worker has its own value, so many workers should share one pool of connections.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not a service",
    note = "add `impl Service for {Self}` with its `GROUP` and its `plan`"
)]
pub trait Service: Sized + Send + 'static {
    /// Name of the consumer group, which identifies its subscriptions and their positions. A
    /// service with a new name starts from the first event.
    const GROUP: &'static str;

    /// Configures event types, workers and failure handling.
    fn plan(plan: Plan<Self>) -> Plan<Self>;
}

/// A service's plan is invalid.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum PlanError {
    /// The name of the group is invalid.
    #[error("group {group:?}: {source}")]
    Group {
        /// The invalid name.
        group: &'static str,
        /// Why it is invalid.
        source: BadName,
    },
    /// The name of a topic is invalid.
    #[error("group {group}: topic {topic:?}: {source}")]
    Topic {
        /// Name of the group.
        group: &'static str,
        /// The invalid name.
        topic: &'static str,
        /// Why it is invalid.
        source: BadName,
    },
    /// The plan has no event type.
    #[error("group {group}: plan has no event type; add `.on::<E>(|handler| handler)`")]
    NoEvents {
        /// Name of the group.
        group: &'static str,
    },
    /// An event type has two handlers.
    #[error("group {group}: plan names {kind} twice")]
    Twice {
        /// Name of the group.
        group: &'static str,
        /// The event type.
        kind: &'static str,
    },
    /// Two tasks have the same name.
    #[error("group {group}: plan names task {task:?} twice")]
    TaskTwice {
        /// Name of the group.
        group: &'static str,
        /// Name of the tasks.
        task: &'static str,
    },
    /// The plan has too many tasks.
    #[error("group {group}: {n_tasks} tasks exceed the limit of {SERVICE_TASKS_MAX}")]
    TooManyTasks {
        /// Name of the group.
        group: &'static str,
        /// Number of tasks.
        n_tasks: usize,
    },
    /// The number of workers is out of bounds.
    #[error("group {group}: {workers} workers; allowed are 1 to {GROUP_WORKERS_MAX}")]
    Workers {
        /// Name of the group.
        group: &'static str,
        /// Number of workers in the plan.
        workers: usize,
    },
    /// An event type has a handler and is also ignored.
    #[error("group {group}: plan handles and ignores {kind}; remove one of the two")]
    HandledAndIgnored {
        /// Name of the group.
        group: &'static str,
        /// The event type.
        kind: &'static str,
    },
    /// No event can have the type that the plan ignores.
    #[error("group {group}: ignored type {kind:?} must have 1 to {ID_BYTES_MAX} bytes")]
    IgnoredType {
        /// Name of the group.
        group: &'static str,
        /// The invalid type.
        kind: &'static str,
    },
    /// The plan handles and ignores too many event types.
    #[error("group {group}: {n_types} event types exceed the limit of {GROUP_TYPES_MAX}")]
    TooManyTypes {
        /// Name of the group.
        group: &'static str,
        /// Number of handled and ignored types.
        n_types: usize,
    },
    /// A limit is zero, so no event could start.
    #[error("group {group}: {method} has {setting}(0), so no event could start; the least is 1")]
    ZeroLimit {
        /// Name of the group.
        group: &'static str,
        /// `limit` or `limit_per_key_prefix`.
        method: &'static str,
        /// `concurrency` or `per_second`.
        setting: &'static str,
    },
    /// The limits per key prefix do not agree on where a prefix ends.
    #[error("group {group}: key prefixes end at {first:?} and at {second:?}; use one separator")]
    TwoSeparators {
        /// Name of the group.
        group: &'static str,
        /// The separator of the first limit.
        first: char,
        /// The other separator.
        second: char,
    },
    /// The size of batches is out of bounds.
    #[error("group {group}: batches of {size} events; allowed are 1 to {DELIVERY_EVENTS_MAX}")]
    BatchSize {
        /// Name of the group.
        group: &'static str,
        /// The size in the plan.
        size: usize,
    },
    /// Batches wait too long.
    #[error("group {group}: a batch wait of {wait:?} exceeds the limit of {BATCH_WAIT_MAX:?}")]
    BatchWait {
        /// Name of the group.
        group: &'static str,
        /// The wait in the plan.
        wait: Duration,
    },
    /// The plan sets the size of batches, but no handler takes them.
    #[error("group {group}: plan has `.batch(…)` and no batch handler; add `.on::<Batch<E>>(…)`")]
    NoBatchHandler {
        /// Name of the group.
        group: &'static str,
    },
}

impl PlanError {
    /// Never, because the plan is fixed in the code.
    pub const fn retry(&self) -> RetryClass {
        RetryClass::Never
    }
}

/// Checks a service's plan and erases its types for the node.
pub(crate) fn spec<S, E>(
    new_service: impl Fn(&ServiceContext) -> Result<S, E> + Send + Sync + 'static,
    probes: Probes,
) -> Result<ServiceSpec, PlanError>
where
    S: Service,
    E: Display,
{
    let plan = S::plan(Plan::new());
    let group = S::GROUP;
    let name = GroupName::new(group).map_err(|source| PlanError::Group { group, source })?;
    let topics = topics_of::<S>(&plan)?;
    if !(1..=GROUP_WORKERS_MAX).contains(&plan.workers) {
        return Err(PlanError::Workers { group, workers: plan.workers });
    }
    check_tasks(&plan)?;
    check_types(&plan)?;
    check_limits(&plan)?;
    check_batching(&plan)?;
    if let Some(journal) = &probes.journal {
        if matches!(plan.start, GroupStart::Replay) {
            journal.add_replay(group);
        }
        plan.handlers.iter().for_each(|it| journal.add_handler(group, it.topic, it.kind));
    }
    let plan = Arc::new(plan);
    Ok(ServiceSpec {
        group: name,
        topics,
        declaration: plan.declaration(),
        start: plan.start,
        everywhere: plan.everywhere,
        workers: plan.workers,
        tasks: plan.tasks.clone(),
        strategy: plan.strategy,
        policy: lookup(&plan),
        pausing_topics: pausing_topics(&plan),
        new_handler: new_handler(plan, new_service, probes),
        bridge: None,
        source: None,
    })
}

/// A service with this task only.
pub(crate) fn node_task(task: TaskSpec) -> Result<ServiceSpec, PlanError> {
    let group = task.name;
    let name = GroupName::new(group).map_err(|source| PlanError::Group { group, source })?;
    Ok(ServiceSpec::of_task(name, task))
}

fn check_tasks<S: Service>(plan: &Plan<S>) -> Result<(), PlanError> {
    let (group, tasks) = (S::GROUP, &plan.tasks);
    if SERVICE_TASKS_MAX < tasks.len() {
        return Err(PlanError::TooManyTasks { group, n_tasks: tasks.len() });
    }
    let twice = tasks
        .iter()
        .enumerate()
        .find(|(idx, task)| tasks.iter().take(*idx).any(|earlier| earlier.name == task.name));
    twice.map_or(Ok(()), |(_, task)| Err(PlanError::TaskTwice { group, task: task.name }))
}

fn check_types<S: Service>(plan: &Plan<S>) -> Result<(), PlanError> {
    let (group, n_types) = (S::GROUP, plan.handlers.len() + plan.ignored.len());
    if GROUP_TYPES_MAX < n_types {
        return Err(PlanError::TooManyTypes { group, n_types });
    }
    for &kind in &plan.ignored {
        if !(1..=ID_BYTES_MAX).contains(&kind.len()) {
            return Err(PlanError::IgnoredType { group, kind });
        }
        if plan.handlers.iter().any(|planned| planned.kind == kind) {
            return Err(PlanError::HandledAndIgnored { group, kind });
        }
    }
    Ok(())
}

fn check_limits<S: Service>(plan: &Plan<S>) -> Result<(), PlanError> {
    let group = S::GROUP;
    let of_group = plan.limits.iter().map(|limit| ("limit", limit));
    let of_tenants = plan.tenant_limits.iter().map(|(_, limit)| ("limit_per_key_prefix", limit));
    for (method, limit) in of_group.chain(of_tenants) {
        if let Some(setting) = limit.zero_setting() {
            return Err(PlanError::ZeroLimit { group, method, setting });
        }
    }
    let mut separators = plan.tenant_limits.iter().map(|&(separator, _)| separator);
    let Some(first) = separators.next() else { return Ok(()) };
    let other = separators.find(|separator| *separator != first);
    other.map_or(Ok(()), |second| Err(PlanError::TwoSeparators { group, first, second }))
}

fn check_batching<S: Service>(plan: &Plan<S>) -> Result<(), PlanError> {
    let group = S::GROUP;
    let Some(Batching { size, wait }) = plan.batching else { return Ok(()) };
    if !(1..=DELIVERY_EVENTS_MAX).contains(&size) {
        Err(PlanError::BatchSize { group, size })
    } else if BATCH_WAIT_MAX < wait {
        Err(PlanError::BatchWait { group, wait })
    } else if plan.declaration().batched.is_empty() {
        Err(PlanError::NoBatchHandler { group })
    } else {
        Ok(())
    }
}

fn topics_of<S: Service>(plan: &Plan<S>) -> Result<Vec<TopicName>, PlanError> {
    let group = S::GROUP;
    let mut topics = Vec::new();
    for (idx, planned) in plan.handlers.iter().enumerate() {
        if plan.handlers.iter().take(idx).any(|earlier| earlier.kind == planned.kind) {
            return Err(PlanError::Twice { group, kind: planned.kind });
        }
        let topic = planned.topic;
        let name = TopicName::new(topic);
        let name = name.map_err(|source| PlanError::Topic { group, topic, source })?;
        if !topics.contains(&name) {
            topics.push(name);
        }
    }
    if topics.is_empty() { Err(PlanError::NoEvents { group }) } else { Ok(topics) }
}

fn pausing_topics<S>(plan: &Plan<S>) -> Vec<TopicName> {
    let pauses = |policy: &HandlerPolicy| policy.on_max_attempts == OnMaxAttempts::PauseKey;
    let pausing = plan.handlers.iter().filter(|planned| pauses(&planned.policy));
    pausing.filter_map(|planned| TopicName::new(planned.topic).ok()).collect()
}

fn lookup<S>(plan: &Plan<S>) -> PolicyLookup {
    let policies: Vec<(&str, HandlerPolicy)> =
        plan.handlers.iter().map(|planned| (planned.kind, planned.policy)).collect();
    // Without a handler, nothing can react to a dead letter.
    let default = HandlerPolicy { reacts: false, ..HandlerPlan::new().policy() };
    Arc::new(move |kind| {
        let found = policies.iter().find(|(planned, _)| *planned == kind);
        found.map_or(default, |(_, policy)| *policy)
    })
}

fn new_handler<S: Service, E: Display>(
    plan: Arc<Plan<S>>,
    new_service: impl Fn(&ServiceContext) -> Result<S, E> + Send + Sync + 'static,
    probes: Probes,
) -> NewHandler {
    Arc::new(move |context| {
        let context = ServiceContext::new(context, probes.clone());
        let service = match new_service(&context) {
            Ok(service) => service,
            // The supervisor handles it like a crash: it restarts the worker, up to the restart
            // limit.
            Err(error) => panic!("service {} cannot be created: {error}", S::GROUP),
        };
        Box::new(ServiceHandler {
            service,
            plan: Arc::clone(&plan),
            worker_context: WorkerContext::new(context),
        })
    })
}

/// The service's value and plan in one worker.
struct ServiceHandler<S> {
    service: S,
    plan: Arc<Plan<S>>,
    worker_context: WorkerContext,
}

impl<S: Service> Handler for ServiceHandler<S> {
    fn run<'a>(
        &'a mut self,
        events: &'a mut WorkerEvents,
    ) -> Pin<Box<dyn Future<Output = ()> + Send + 'a>> {
        Box::pin(self.run_all(events))
    }
}

impl<S: Service> ServiceHandler<S> {
    /// Handles all events: runs of one type, mixed batches, and events without a handler.
    async fn run_all(&mut self, events: &mut WorkerEvents) {
        let mut next = events.next();
        while let Some(delivery) = next {
            next = match self.plan.find(delivery.event.kind()) {
                HandlerMatch::Each(run) => {
                    run(&mut self.service, &mut self.worker_context, events, delivery).await
                }
                HandlerMatch::Batch(..) => {
                    let Self { service, plan, worker_context } = self;
                    run_mixed_batch(service, plan, worker_context, events, delivery).await;
                    events.next()
                }
                HandlerMatch::OtherVersion(known) => {
                    let result = self.worker_context.unknown_version(&delivery, known);
                    events.finish(result)
                }
                HandlerMatch::Unknown => {
                    self.worker_context.ignored(&delivery, events);
                    events.finish(DeliveryResult::Ignored)
                }
            };
        }
    }
}
