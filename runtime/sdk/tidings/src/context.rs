//! The process in which a service runs.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use tidings_actors::delivery::blocking_calls::BlockingCalls;
use tidings_actors::delivery::progress::ProgressSink;
use tidings_actors::service;
use tidings_actors::service::child_actor::ActorSlot;
use tidings_actors::telemetry::handler_journal::HandlerJournal;
use tidings_types::id::NodeId;
use tidings_types::name::FormerNames;
use tidings_types::name::{GroupName, service_of};

use crate::actor::ChildActor;
use crate::driver::Driver;
use crate::projection_check::ProjectionCheck;
use crate::publish::Publisher;
use crate::step_probe::StepProbe;

/// Subdirectory of the node's data directory for data that services derive from events.
pub(crate) const SERVICES_DIR: &str = "services";

/// The process a service runs in: service name, node, data directory, publisher.
#[derive(Clone, Debug)]
pub struct ServiceContext {
    pub(crate) group: GroupName,
    /// The group's earlier names. Only the context of a worker is sure to have them, because it starts after the join.
    pub(crate) former_names: FormerNames,
    node: NodeId,
    data_dir: PathBuf,
    publisher: Publisher,
    probes: Probes,
    pub(crate) actors: Arc<[Arc<ActorSlot>]>,
    pub(crate) progress: ProgressSink,
    pub(crate) blocking_calls: BlockingCalls,
    /// The headers that the plan passes on to emitted events.
    propagated: Arc<[&'static str]>,
    /// For each type of requests whose answers have a handler, the place of that handler in the plan.
    answer_handlers: Arc<BTreeMap<&'static str, usize>>,
    /// Whether the plan lets callers cancel some of its events.
    pub(crate) has_cancellable_handler: bool,
    pub(crate) driver: Arc<Driver>,
    /// Set if the plan is valid only for a service with a projection.
    pub(crate) projection_check: Option<Arc<ProjectionCheck>>,
}

/// The means by which tests observe handlers.
#[derive(Clone, Debug, Default)]
pub(crate) struct Probes {
    /// Counts attempts.
    pub(crate) n_attempts: Option<Arc<AtomicU64>>,
    pub(crate) journal: Option<Arc<HandlerJournal>>,
    pub(crate) steps: Option<Arc<StepProbe>>,
}

impl ServiceContext {
    pub(crate) fn new(context: &service::ServiceEnv, probes: Probes) -> Self {
        let (service, _) = service_of(context.group.as_str());
        Self {
            group: context.group.clone(),
            former_names: context.handle.catalog().groups.former_names(context.group.as_str()),
            node: context.node,
            data_dir: context.data_dir.clone(),
            publisher: Publisher::new(context.handle.clone(), service),
            probes,
            actors: Arc::clone(&context.actors),
            progress: context.progress.clone(),
            blocking_calls: context.blocking_calls.clone(),
            propagated: Arc::default(),
            answer_handlers: Arc::default(),
            has_cancellable_handler: false,
            driver: Arc::default(),
            projection_check: None,
        }
    }

    /// The context of a worker whose plan passes these headers on.
    pub(crate) fn for_worker(mut self, names: &[&'static str]) -> Self {
        self.publisher.is_in_worker = true;
        Self { propagated: names.into(), ..self }
    }

    /// The context of a worker whose plan has these handlers of answers.
    pub(crate) fn with_answer_handlers(self, handlers: BTreeMap<&'static str, usize>) -> Self {
        Self { answer_handlers: Arc::new(handlers), ..self }
    }

    /// Identifies the handler of the answers to a type of requests, if the plan has one.
    pub(crate) fn handler_of_answers(&self, request_type: &str) -> Option<usize> {
        self.answer_handlers.get(request_type).copied()
    }

    /// The name from which IDs and timer tokens derive. A rename does not change it.
    pub(crate) fn original_name(&self) -> &str {
        self.former_names.original(self.service())
    }

    pub(crate) fn propagated(&self) -> &[&'static str] {
        &self.propagated
    }

    /// The service's name. For a broadcast service, it ends in the node's name.
    pub fn service(&self) -> &str {
        self.group.as_str()
    }

    /// Name of the node, such as `n1`.
    pub fn node(&self) -> String {
        self.node.to_string()
    }

    /// Directory for data that services derive from events. All services of the node share it.
    pub fn data_dir(&self) -> &Path {
        &self.data_dir
    }

    /// Returns the publisher, which publishes immediately, whether or not a handler succeeds.
    pub const fn publisher(&self) -> &Publisher {
        &self.publisher
    }

    /// The service's [child actor](crate::actor) of this type, for tasks and other actors. Its calls time out after 30 s.
    /// Handlers use [`Cx::actor`](crate::cx::Cx::actor).
    pub fn actor<A: ractor::Actor>(&self) -> ChildActor<A> {
        ChildActor::for_task(&self.actors)
    }

    /// The current cluster time, which the nodes agree on even if one clock is wrong. In a `TestNode` it is virtual, as
    /// are event timestamps.
    pub fn now(&self) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_millis(self.publisher.wall_ms())
    }

    pub(crate) fn journal(&self) -> Option<&Arc<HandlerJournal>> {
        self.probes.journal.as_ref()
    }

    pub(crate) fn step_probe(&self) -> Option<&StepProbe> {
        self.probes.steps.as_deref()
    }

    pub(crate) fn count_attempts(&self, n: usize) {
        if let Some(n_attempts) = &self.probes.n_attempts {
            n_attempts.fetch_add(n as u64, Ordering::Relaxed);
        }
    }
}
