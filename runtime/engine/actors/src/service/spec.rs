//! Type-erased description of a service: its topics, workers, tasks and handlers.

use std::any::TypeId;
use std::fmt;
use std::future::ready;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use ractor::ActorCell;
use tidings_core::declaration::Declaration;
use tidings_core::supervision::{Restart, Strategy};
use tidings_types::cell::SENDER_GROUP;
use tidings_types::id::NodeId;
use tidings_types::layout::command::GroupStart;
use tidings_types::name::{GroupName, GroupOwner, TopicName};
use tidings_types::schema::RegisteredSchema;

use crate::cluster::BoxFuture;
use crate::delivery::blocking_calls::BlockingCalls;
use crate::delivery::progress::ProgressSink;
use crate::process::ProcessHandle;
use crate::publish::RawPublisher;
use crate::service::child_actor::{ActorSlot, SpawningActor};
use crate::service::event_source::EventSource;
use crate::service::policy::{HandlerPolicy, PolicyLookup};
use crate::service::worker_events::WorkerEvents;
use crate::status::bridge::BridgeStatus;

/// User code behind one worker. Each incarnation of a worker gets a new one.
pub trait Handler: Send + 'static {
    /// Takes events and finishes each one, until there is none left.
    ///
    /// If this returns, panics or is dropped while an event is unfinished, that event has failed an
    /// attempt. The future is dropped at an await point when an event exceeds its timeout or is cancelled. In both
    /// cases the worker then gets a new handler.
    fn run<'a>(&'a mut self, events: &'a mut WorkerEvents) -> BoxFuture<'a, ()>;

    /// The commits in flight, if each event runs in a database transaction. Only they extend its timeout, which rolls
    /// back a transaction whose handler is still running.
    fn commits(&self) -> Option<BlockingCalls> {
        None
    }

    /// Runs when the worker is asked to stop, after its last event. It does not run after a crash.
    fn stop(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }
}

/// Creates the handler of a worker. Its error text is shown to operators.
pub type NewHandler =
    Arc<dyn Fn(&ServiceEnv) -> BoxFuture<'static, Result<Box<dyn Handler>, String>> + Send + Sync>;

/// Creates the future of a task. Its error text is shown to operators.
pub type NewTask = Arc<dyn Fn(&ServiceEnv) -> BoxFuture<'static, Result<(), String>> + Send + Sync>;

/// Makes a [`NewHandler`] of a constructor that neither waits nor fails.
pub fn new_handler<H: Handler>(new: impl Fn() -> H + Send + Sync + 'static) -> NewHandler {
    Arc::new(move |_| Box::pin(ready(Ok(Box::new(new()) as Box<dyn Handler>))))
}

/// A task that runs beside the workers and is supervised like them.
#[derive(Clone)]
pub struct TaskSpec {
    /// Name shown to operators.
    pub name: &'static str,
    /// Whether it is restarted after it ended.
    pub restart: Restart,
    /// Creates its future.
    pub run: NewTask,
}

/// Spawns a user's actor, linked to the given supervisor.
pub type SpawnActor = Arc<dyn Fn(&ServiceEnv, ActorCell) -> SpawningActor + Send + Sync>;

/// A user's own ractor actor, which runs beside the workers and is supervised like them.
#[derive(Clone)]
pub struct ActorSpec {
    /// Name shown to operators.
    pub name: &'static str,
    /// The type that implements `Actor`. Handlers find the actor by it.
    pub actor_type: TypeId,
    pub spawn: SpawnActor,
}

/// The parts of its process that a service can use.
#[derive(Clone, Debug)]
pub struct ServiceEnv {
    /// The service's group. For a broadcast service, it ends in the node's name.
    pub group: GroupName,
    pub node: NodeId,
    /// Directory for data that services derive from events.
    pub data_dir: PathBuf,
    /// Publishes events at once, whatever the outcome of the handler.
    pub publisher: RawPublisher,
    pub handle: ProcessHandle,
    /// Takes the progress of the handlers of a worker. A task has none.
    pub progress: ProgressSink,
    /// Each worker has its own.
    pub blocking_calls: BlockingCalls,
    /// One slot for each of [`ServiceSpec::actors`].
    pub actors: Arc<[Arc<ActorSlot>]>,
}

/// Description of a service for the process that runs it.
#[derive(Clone)]
pub struct ServiceSpec {
    /// Name of the group, which identifies its subscriptions.
    pub group: GroupName,
    /// The topics that it subscribes to by name. Its patterns are in the declaration.
    pub topics: Vec<TopicName>,
    /// Its event types, batch settings and limits, as the leader gets them.
    pub declaration: Declaration,
    /// The schemas of the types that it handles, each with its topic.
    pub schemas: Vec<(TopicName, RegisteredSchema)>,
    /// Start position on topics without a subscription.
    pub start: GroupStart,
    /// Whether each process has its own group and receives every event.
    pub is_broadcast: bool,
    /// Number of workers in this process.
    pub workers: usize,
    /// Child actors, which start first and stop last.
    pub actors: Vec<ActorSpec>,
    /// Tasks, which start before the workers.
    pub tasks: Vec<TaskSpec>,
    /// Which other children restart when one crashes.
    pub strategy: Strategy,
    /// A child that has kept crashing for this time ends the process. With `None` it restarts for ever.
    pub escalate_after: Option<Duration>,
    pub new_handler: NewHandler,
    pub policy: PolicyLookup,
    /// The status that operators see, if it is a bridge to another broker.
    pub bridge: Option<Arc<BridgeStatus>>,
    /// Topics with a handler that pauses keys.
    pub pausing_topics: Vec<TopicName>,
    /// Set if the events of some of its topics come from outside the log.
    pub source: Option<Arc<dyn EventSource>>,
}

impl ServiceSpec {
    /// A service without subscriptions and workers, which only runs a task.
    pub fn of_task(name: GroupName, task: TaskSpec) -> Self {
        Self {
            group: name,
            topics: Vec::new(),
            declaration: Declaration::default(),
            schemas: Vec::new(),
            start: GroupStart::Earliest,
            is_broadcast: false,
            workers: 0,
            tasks: vec![task],
            actors: Vec::new(),
            strategy: Strategy::OneForOne,
            escalate_after: None,
            new_handler: Arc::new(|_| unreachable!("a service without workers has no handler")),
            policy: Arc::new(|_, _| HandlerPolicy::default()),
            bridge: None,
            pausing_topics: Vec::new(),
            source: None,
        }
    }

    /// The first worker's index among the supervisor's children.
    pub(crate) const fn first_worker(&self) -> usize {
        self.actors.len() + self.tasks.len()
    }

    /// Whether it subscribes to topics, by name or through a pattern.
    pub fn is_subscriber(&self) -> bool {
        !self.topics.is_empty()
            || self.declaration.handled.as_ref().is_some_and(|it| !it.is_empty())
    }

    /// Whether it takes no events while a read model of its process is behind. A bridge runs no code of the author.
    pub const fn uses_read_models(&self) -> bool {
        !self.is_broadcast && self.bridge.is_none()
    }

    /// Whether it subscribes to topics, or is a bridge, which operators can pause like every group.
    /// Otherwise it only runs tasks. So does the link of a cell, whose group must have no members.
    pub(crate) fn has_group(&self) -> bool {
        self.is_subscriber() || (self.bridge.is_some() && self.group.as_str() != SENDER_GROUP)
    }

    /// The group of this process.
    ///
    /// # Panics
    /// If the name is too long with the node's name appended. The node checks this when it starts.
    pub(crate) fn group_on(&self, owner: GroupOwner) -> GroupName {
        if !self.is_broadcast {
            return self.group.clone();
        }
        self.group.owned_by(owner).expect("checked when the node starts")
    }
}

impl fmt::Debug for ServiceSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ServiceSpec")
            .field("group", &self.group)
            .field("topics", &self.topics)
            .field("workers", &self.workers)
            .finish_non_exhaustive()
    }
}
