//! The handle through which services, publishers and probes use their process, whether it is a node or an instance.

mod cancel;
mod read_models;
mod reads;
mod schemas;
mod service_tree;
mod summaries;
pub mod waits;

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tidings_types::effect::CommandReply;
use tidings_types::id::{ClusterId, NodeId, ProcessId};
use tidings_types::leader_request::LeaderRequest;
use tidings_types::name::{CredentialName, GroupOwner};
use tidings_types::seam::Clock;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;

use crate::catalog::Catalog;
use crate::cluster::Cluster;
use crate::delivery::member_lease::MemberLease;
use crate::delivery::running_file::RunningFile;
use crate::error::CommandError;
use crate::messages::pubsub_client::PubSubClient;
use crate::publish::{RawPublisher, TopicStore};
use crate::status::condition::Condition;
use crate::status::failure::ServiceFailure;
use crate::status::read_models::ReadModels;
use crate::status::registry::ServiceRegistry;
use crate::telemetry::incidents::{IncidentKind, IncidentSink};
use crate::telemetry::metrics::Metrics;

/// The facts about a process that do not change while it runs.
#[derive(Clone, Debug)]
pub struct Profile {
    pub cluster: ClusterId,
    pub id: ProcessId,
    /// The owner of this process's own groups. Its name ends the names of the groups of broadcast services.
    pub owner: GroupOwner,
    pub data_dir: PathBuf,
    /// The credential of an instance that has dialled the nodes.
    pub credential: Option<CredentialName>,
    /// The monotonic time of its start.
    pub started: Duration,
    /// Scales the member leases; `None` if no other process can run a group.
    pub timeout_factor: Option<u32>,
}

/// The threads on which a process runs. A test has one runtime for everything.
#[derive(Clone, Debug)]
pub struct Runtimes {
    /// Runs the PubSub actor.
    pub pubsub: Handle,
    /// Runs HTTP, reads and everything else but the PubSub actor and services.
    pub core: Handle,
    /// The user's threads, which run supervisors, workers and routes.
    pub services: Handle,
}

impl Runtimes {
    /// Lets one runtime run everything.
    pub fn all_on(runtime: &Handle) -> Self {
        Self { pubsub: runtime.clone(), core: runtime.clone(), services: runtime.clone() }
    }
}

/// Access to a running node or instance. It is cheap to clone.
#[derive(Clone)]
pub struct ProcessHandle(Arc<ProcessParts>);

/// The parts to which a handle gives access. Code that needs only a few of them keeps those, and no handle.
pub(crate) struct ProcessParts {
    pub(crate) profile: Profile,
    pub(crate) runtimes: Runtimes,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) pubsub: PubSubClient,
    pub(crate) cluster: Arc<dyn Cluster>,
    pub(crate) publisher: RawPublisher,
    pub(crate) catalog: Arc<Catalog>,
    pub(crate) condition: Arc<Condition>,
    pub(crate) registry: ServiceRegistry,
    pub(crate) read_models: ReadModels,
    pub(crate) member_lease: Arc<MemberLease>,
    pub(crate) running: Arc<RunningFile>,
    pub(crate) metrics: Metrics,
    pub(crate) incidents: Arc<dyn IncidentSink>,
    /// Has a permit for each byte of steps that may be on its way to or from the leader.
    pub(crate) step_bytes: Semaphore,
}

impl ProcessHandle {
    pub(crate) fn new(parts: ProcessParts) -> Self {
        Self(Arc::new(parts))
    }

    pub(crate) fn step_bytes(&self) -> &Semaphore {
        &self.0.step_bytes
    }

    /// The id of this node or instance in its cluster.
    pub fn id(&self) -> NodeId {
        self.0.profile.id.node
    }

    /// Random id of the cluster, or of the data directory of a lone node.
    pub fn cluster_id(&self) -> String {
        self.0.profile.cluster.to_string()
    }

    /// Returns a publisher for raw events.
    pub fn publisher(&self) -> RawPublisher {
        self.0.publisher.clone()
    }

    /// The system that stores some topics in place of the log.
    pub fn topic_store(&self) -> Option<&dyn TopicStore> {
        self.0.publisher.topic_store()
    }

    /// The runtime of the PubSub actor. Its tasks delay heartbeats, so each of their polls must be short.
    pub fn pubsub_runtime(&self) -> &Handle {
        &self.0.runtimes.pubsub
    }

    /// The runtime for HTTP and reads. Handlers and user routes must not run on it.
    pub fn core(&self) -> &Handle {
        &self.0.runtimes.core
    }

    /// The runtime of the user's threads, for handlers and user routes.
    pub fn services_runtime(&self) -> &Handle {
        &self.0.runtimes.services
    }

    /// Monotonic time since an arbitrary origin.
    pub fn now(&self) -> Duration {
        self.0.clock.now()
    }

    /// The wall time on which the nodes agree, in milliseconds since 1970.
    pub fn wall_ms(&self) -> u64 {
        self.0.clock.wall_ms()
    }

    /// The time since the process has started.
    pub fn uptime(&self) -> Duration {
        self.now().saturating_sub(self.0.profile.started)
    }

    /// Whether the PubSub actor has not begun to stop.
    pub fn is_running(&self) -> bool {
        self.0.pubsub.address.is_running()
    }

    /// Runs a command or another request to the leader, and waits until this process knows of its effect: the
    /// caller's next read includes it.
    ///
    /// # Errors
    /// [`CommandError::Refused`] or [`CommandError::NotProposed`] if nothing was changed. After other
    /// errors the command may have been applied.
    pub async fn run(
        &self,
        request: impl Into<LeaderRequest>,
    ) -> Result<CommandReply, CommandError> {
        let reply = self.0.pubsub.run(request).await?;
        self.0.cluster.catch_up().await.map_err(|_| CommandError::Unknown)?;
        Ok(reply)
    }

    /// The number of this cell; 0 in a cluster that is no cell.
    pub fn cell_number(&self) -> u16 {
        self.0.catalog.cell.borrow().as_ref().map_or(0, |settings| settings.cell.number)
    }

    /// Whether this cell shares a topic with other cells.
    pub fn is_shared_topic(&self, topic: &str) -> bool {
        self.0.catalog.cell.borrow().as_ref().is_some_and(|it| it.topics.contains(topic))
    }

    /// Makes sure that [`Self::cell_number`] knows the cell, which an instance otherwise learns with its next heartbeat.
    ///
    /// # Errors
    /// If no leader answers.
    pub async fn learn_cell(&self) -> Result<(), CommandError> {
        self.0.cluster.learn_cell().await
    }

    /// Waits until a service has failed in a way that must end the process.
    pub async fn service_failure(&self) -> ServiceFailure {
        self.0.condition.wait_for_failure().await
    }

    /// Why `/livez` fails because of a service; `None` unless only a new process can help. It only reads memory.
    pub fn not_live(&self) -> Option<String> {
        let condition = &self.0.condition;
        condition
            .failure()
            .or_else(|| condition.blockage().hang())
            .map(|failure| failure.to_string())
    }

    /// Records an incident for operators. An instance keeps no incidents, so some kinds also become its last error.
    pub fn note_incident(&self, kind: IncidentKind, group: Option<&str>, message: String) {
        if matches!(kind, IncidentKind::ServiceStopped | IncidentKind::StepsUnreached) {
            self.0.condition.note_error(message.clone());
        }
        self.0.incidents.incident(self.wall_ms(), kind, group, &message);
    }

    pub(crate) fn note_crash(&self, group: &str, message: String, key_hashes: &[u64]) {
        self.0.incidents.crashed(self.wall_ms(), group, &message, key_hashes);
        self.0.condition.note_error(message);
    }

    /// Forgets the texts that may quote the events of an erasure at this wall time. `is_erased` gets the hash of a key.
    pub fn forget_erased(&self, erased_at_ms: u64, is_erased: &dyn Fn(u64) -> bool) {
        self.0.registry.forget_error_texts(is_erased);
        self.0.condition.note_erasure(erased_at_ms);
    }

    /// The metrics that every process has, as OpenMetrics text without the line that ends it.
    pub fn encode_metrics(&self) -> String {
        let ProcessParts { metrics, catalog, publisher, .. } = &*self.0;
        metrics.publish_bytes.set(i64::try_from(publisher.admitted_bytes()).unwrap_or(i64::MAX));
        for group in catalog.groups.ids() {
            metrics.add_group(catalog.groups.name_of(group));
        }
        metrics.encode()
    }
}

/// The parts of the process.
impl ProcessHandle {
    pub fn profile(&self) -> &Profile {
        &self.0.profile
    }

    /// The clock whose wall time is the time on which the nodes agree.
    pub fn clock(&self) -> &Arc<dyn Clock> {
        &self.0.clock
    }

    pub fn pubsub(&self) -> &PubSubClient {
        &self.0.pubsub
    }

    pub fn cluster(&self) -> &Arc<dyn Cluster> {
        &self.0.cluster
    }

    pub fn catalog(&self) -> &Arc<Catalog> {
        &self.0.catalog
    }

    pub fn condition(&self) -> &Arc<Condition> {
        &self.0.condition
    }

    pub fn registry(&self) -> &ServiceRegistry {
        &self.0.registry
    }

    pub fn read_models(&self) -> &ReadModels {
        &self.0.read_models
    }

    pub fn member_lease(&self) -> &Arc<MemberLease> {
        &self.0.member_lease
    }

    pub(crate) fn running_file(&self) -> &Arc<RunningFile> {
        &self.0.running
    }

    pub fn metrics(&self) -> &Metrics {
        &self.0.metrics
    }
}

impl fmt::Debug for ProcessHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ProcessHandle").field("id", &self.id()).finish_non_exhaustive()
    }
}
