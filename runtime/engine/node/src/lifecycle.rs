//! Starts and stops a node.
//!
//! ```text
//!   publishers ─▶ PubSub actor ─▶ log thread       the node's threads
//!                   │      ▲
//!          batches  ▼      │  outcomes
//!                    workers ◀─ supervisors        user's runtime
//! ```
//!
//! Actors are spawned through the handle of the runtime that they belong to, because a task runs
//! where it was spawned. A node stops in the order of the event path: HTTP intake, delivery, services,
//! replica, links, log.

mod start_repair;
pub(crate) mod wiring;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use std::{fmt, io};

use thiserror::Error;
use tidings_actors::cluster::BoxFuture;
use tidings_actors::delivery::running_file::RunningFile;
use tidings_actors::lifecycle::wiring::{ProcessActors, ProcessOptions};
use tidings_actors::lifecycle::{ServicesError, check_services};
use tidings_actors::messages::address::Address;
use tidings_actors::messages::to_pubsub::ToPubSub;
use tidings_actors::process::Profile;
use tidings_actors::publish::TopicStore;
use tidings_actors::service::ServiceSpec;
use tidings_actors::status::bridge::bridge_name;
use tidings_actors::time::clock::SystemClock;
use tidings_actors::time::skipping_clock::SkippingClock;
use tidings_link::cluster::certs::cluster_id;
use tidings_link::cluster::{Carrier, LinkError, LinkOptions, Links};
use tidings_log::{
    CorruptedPart, Disk, Identity, LogOptions, OpenError, OpenedLog, RealDisk, WriterHandle,
    WriterThread,
};
use tidings_node_core::NodeInput;
use tidings_replica::{
    RecoveredLog, Replica as ReplicaCore, ReplicaOptions, StartFailure, StartRepair, TimeoutProfile,
};
use tidings_resources::descriptors;
use tidings_state_machine::StateMachine;
use tidings_types::cell::{CellConflict, CellSettings};
use tidings_types::cron::ScheduleRefused;
use tidings_types::id::{ClusterId, Incarnation, NodeId, ProcessId};
use tidings_types::layout::command::PoisonEvent;
use tidings_types::limits::{DRAIN_TIMEOUT, SCRUB_INTERVAL_DEFAULT, STEP_HISTORY, WIPE_WITHIN};
use tidings_types::name::TopicName;
use tidings_types::retention::Retention;
use tidings_types::seam::{Clock, TurnTime};
use tidings_types::version::ClusterVersion;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio::time::timeout;
use tracing::{info, warn};

use crate::handle::NodeHandle;
use crate::handle::parts::ServerParts;
use crate::instances::port;
use crate::lifecycle::start_repair::{RepairDriver, RepairError};
use crate::lifecycle::wiring::{NodeSetup, OpenReplica, wait_for_leaving, wire};
use crate::machine::memory::{MemoryBudget, StoreSizes};
use crate::machine::shortages::MemoryWatch;
use crate::machine::threads::NodeThreads;
use crate::observer::Observer;
use crate::peers::watchdog::hand_over_while_stuck;
use crate::replica::ToReplica;
use crate::storage::log_writer::LogWriter;
use crate::storage::scrub::{Files, scrub};

/// How long a node that stops waits for its last writes.
const LAST_WRITES_TIMEOUT: Duration = Duration::from_secs(10);
/// The repairs after which a start gives up. Each one ends one kind of corruption, unless the disk keeps failing.
const START_REPAIRS_MAX: usize = 8;

/// Options of a node.
#[derive(Clone, Debug)]
pub struct NodeOptions {
    /// Data directory; created if it does not exist.
    pub data: PathBuf,
    /// The id of this node. A directory of another node is refused.
    pub node: NodeId,
    /// How this node finds other nodes; `None` for a lone node, which other nodes cannot join.
    pub cluster: Option<ClusterOptions>,
    /// Where this node listens for service instances; `None` if it admits none.
    pub instances: Option<SocketAddr>,
    /// Services that this node runs.
    pub services: Vec<ServiceSpec>,
    /// Stores some topics in place of the log.
    pub store: Option<Arc<dyn TopicStore>>,
    /// The cell to which the cluster belongs, if it shares topics with other clusters.
    pub cell: Option<CellSettings>,
    /// Triples the heartbeat and election timeouts, for slow or overloaded machines.
    pub relaxed: bool,
    /// The highest cluster version to which this node agrees; at most [`ClusterVersion::NEWEST`].
    pub version_max: ClusterVersion,
    /// The clock that [`NodeHandle::advance_time`] moves. Only for a lone node whose instances share this clock,
    /// because other processes would not follow.
    pub test_clock: Option<Arc<SkippingClock>>,
    /// How long shutdown waits for running handlers.
    pub drain_timeout: Duration,
    /// Bytes of memory that the process should stay within; `None` for the memory of its container or machine.
    pub memory_bytes: Option<usize>,
    /// Bytes of events that this node holds for delivery while it leads; `None` for a part of the memory budget.
    pub payload_bytes: Option<usize>,
    /// Bytes of memory for the write buffer and the cache of the store; `None` for a part of the memory budget.
    pub store_memory_bytes: Option<usize>,
    /// When events are deleted.
    pub retention: Retention,
    /// The time in which the bytes of an erasure should leave the files.
    pub wipe_within: Duration,
    /// How long the steps of finished jobs stay readable, if the disk has space for them.
    pub step_history: Duration,
    /// How often the node checks all its files.
    pub scrub_interval: Duration,
    /// Is told of the activity of the node.
    pub observer: Arc<dyn Observer>,
    /// Is told why [`start`] waits, while the node needs its peers to repair its files.
    pub start_problem: watch::Sender<Option<String>>,
}

/// How a node finds and recognises the other nodes.
#[derive(Clone, Debug)]
pub struct ClusterOptions {
    /// The nodes that start together, with their addresses. If this node is not among them, it
    /// joins their cluster, and one of them is enough. A new data directory stores the first
    /// voters; at later starts, only the addresses are used.
    pub nodes: BTreeMap<NodeId, String>,
    /// Where this node listens for the other nodes: `host:port`.
    pub address: String,
    /// The addresses at which this node dials other nodes instead of their own addresses.
    pub proxies: BTreeMap<NodeId, String>,
    /// The file through which chaos tests cut links between nodes.
    pub partition_file: Option<PathBuf>,
    /// Directory with the certificates of this node. They identify the cluster: a data directory of
    /// another cluster is refused.
    pub certs: PathBuf,
}

/// Lets other crates of tidings add to a node that an author builds. The crate for service authors
/// implements this trait and does not export it, so its methods are no part of their API.
pub trait Extensible: Sized {
    type Config;
    type Error;

    /// The settings. An extension takes out the settings that it implements.
    fn config_mut(&mut self) -> &mut Self::Config;

    /// Changes the options when the node starts, and so when they have all services of the author.
    #[must_use]
    fn extend(
        self,
        extension: impl FnOnce(&mut NodeOptions) -> Result<(), Self::Error> + Send + 'static,
    ) -> Self;
}

impl NodeOptions {
    /// Options for node 1 with this data directory and no services.
    pub fn new(data: impl Into<PathBuf>) -> Self {
        Self {
            data: data.into(),
            node: NodeId::new(1),
            cluster: None,
            instances: None,
            services: Vec::new(),
            store: None,
            cell: None,
            relaxed: false,
            version_max: ClusterVersion::NEWEST,
            test_clock: None,
            drain_timeout: DRAIN_TIMEOUT,
            memory_bytes: None,
            payload_bytes: None,
            store_memory_bytes: None,
            retention: Retention::FOREVER,
            wipe_within: WIPE_WITHIN,
            step_history: STEP_HISTORY,
            scrub_interval: SCRUB_INTERVAL_DEFAULT,
            observer: Arc::new(()),
            start_problem: watch::Sender::new(None),
        }
    }

    fn memory_budget(&self) -> MemoryBudget {
        MemoryBudget::new(self.memory_bytes)
    }
}

/// Why a node did not start. No event was changed.
#[derive(Debug, Error)]
pub enum StartError {
    /// The data directory cannot be used.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The replica's state cannot be used.
    #[error(transparent)]
    Replica(#[from] tidings_replica::OpenError),
    /// The data directory belongs to a member of a cluster, but the options describe a lone node.
    #[error(
        "{node} is a member of a cluster{}, but its settings have no [cluster] section; restore \
         cluster.nodes and cluster.certs. If the other nodes are lost for good, see \
         `tidings node recover --help`. No event was changed",
        with_members(others)
    )]
    NoClusterSettings {
        node: NodeId,
        /// The other members, as far as the data directory knows them.
        others: Vec<NodeId>,
    },
    /// The node cannot connect to the other nodes.
    #[error(transparent)]
    Link(#[from] LinkError),
    /// The node cannot listen for instances.
    #[error("cannot listen for instances on {address} (instances.listen): {error}")]
    Listen { address: SocketAddr, error: io::Error },

    /// The operating system provided no threads or random bytes.
    #[error("{what} failed: {reason}")]
    System {
        /// The failed operation.
        what: &'static str,
        /// The system's error text.
        reason: String,
    },
    /// The services have invalid or conflicting options.
    #[error(transparent)]
    Services(#[from] ServicesError),
    /// The topic had its events here before a broker stored it.
    #[error(
        "this data directory has events of topic {topic}, which is now configured to be \
        stored at a broker"
    )]
    StoredHere { topic: String },
    /// The data directory belongs to another cell, or cannot become a cell.
    #[error(transparent)]
    Cell(#[from] CellConflict),
    /// With a broker each process has its own log, so the state could not follow a partition.
    #[error(
        "service {group} is stateful or has workflows, so it needs fixed partitions; write [cell] in place of \
         [broker] (docs/operations/cells.md)"
    )]
    StatefulWithBroker { group: String },
    /// With a broker each process has its own log, and would get its own ticks.
    #[error("service {group}: {}", ScheduleRefused::WithBroker)]
    ScheduleWithBroker { group: String },
}

fn with_members(others: &[NodeId]) -> String {
    let names: Vec<_> = others.iter().map(ToString::to_string).collect();
    if names.is_empty() { String::new() } else { format!(" with {}", names.join(", ")) }
}

/// A running node. Dropping it stops it without waiting for handlers.
pub struct RunningNode {
    /// Access to the node.
    pub handle: NodeHandle,
    actors: ProcessActors,
    writer: WriterHandle,
    links: Option<Arc<Links>>,
    /// The task that serves the port for instances.
    port: Option<AbortHandle>,
    drain_timeout: Duration,
    /// The threads of the node, which must be dropped after its actors.
    threads: NodeThreads,
}

/// Starts a node. Its services run on the caller's runtime.
///
/// Returns once the log is recovered and the actors run. If the log has holes, that waits for peers with good copies. Services then join their groups in the
/// background; the [report](crate::handle::reports::Reports::node) of the node shows their state.
///
/// # Errors
/// If the directory cannot be used, or the services have invalid or conflicting options.
// Every crate that awaits an async function compiles it again, here with all actors and links. A boxed
// future is compiled only in this crate, and with this crate's optimization.
#[inline(never)]
pub fn start(options: NodeOptions) -> BoxFuture<'static, Result<RunningNode, StartError>> {
    Box::pin(open_and_wire(options))
}

async fn open_and_wire(options: NodeOptions) -> Result<RunningNode, StartError> {
    check_services(&options.services, options.node.into())?;
    let test_clock = options.test_clock.clone();
    let clock = test_clock.clone().map_or::<Arc<dyn Clock>, _>(Arc::new(SystemClock), |it| it);
    let started = clock.now();
    let drain_timeout = options.drain_timeout;
    let memory = options.memory_budget();
    if let Some(configured_bytes) = options.memory_bytes
        && configured_bytes > memory.n_bytes
    {
        warn!(
            configured_bytes,
            available_bytes = memory.n_bytes,
            "node.memory is larger than the available memory, so the budget is limited to what is available"
        );
    }
    descriptors::raise_limit();
    descriptors::fill_reserves();
    let threads = NodeThreads::start(options.cluster.is_some());
    let threads = threads.map_err(|error| system("starting the node's threads", &error))?;
    let opened = open_or_repair(&options, &clock, &threads).await?;
    let OpenedNode { identity, disk, replica, outputs, writer, seed, running, poison_events } =
        opened;
    check_topic_store(&options, replica.state())?;
    let links = match link_options(&options, identity, replica.version_max()) {
        Some(options) => Some(on_links(&threads, Links::bind(options)).await??),
        None => None,
    };
    let port = options.instances.map(|address| listen(address, &threads)).transpose()?;

    let profile = Profile {
        cluster: identity.cluster,
        id: ProcessId { node: identity.node, incarnation: identity.incarnation },
        owner: identity.node.into(),
        data_dir: options.data,
        credential: None,
        started,
        timeout_factor: (links.is_some() || port.is_some())
            .then(|| timeouts(options.relaxed).factor()),
    };
    let process = ProcessOptions {
        running,
        poison_events,
        store: options.store,
        ..ProcessOptions::new(profile, threads.runtimes(), clock, seed)
    };
    let setup = NodeSetup {
        observer: options.observer,
        reads_inline: false,
        payload_bytes: options.payload_bytes.unwrap_or_else(|| memory.payload_bytes()),
        tracked_events: memory.tracked_events(),
        backup_file_bytes: memory.backup_file_bytes(),
        retention: options.retention,
        wipe_within: options.wipe_within,
        drain_timeout,
        carrier: links.clone().map(|links| links as Arc<dyn Carrier>),
        instances_address: port.as_ref().map(|&(address, _)| address),
        test_clock,
        client_clock: Arc::new(SystemClock),
    };
    let address = Arc::<OnceLock<_>>::default();
    let writer = start_writer(writer, Arc::clone(&address))?;
    let opened = OpenReplica { replica, outputs, writer: LogWriter::Thread(writer.clone()), disk };
    let (actors, handle) = wire(process, setup, opened, options.services).await;
    assert!(address.set(handle.parts.replica.address.clone()).is_ok(), "a node is wired once");
    if let Some(links) = &links
        && let Err(error) = connect(links, &handle, &threads).await
    {
        actors.stop().await;
        return Err(error);
    }

    join_cells(&handle, options.cell, seed);
    start_monitors(&handle, &threads, memory, options.scrub_interval);
    info!(node = %identity.node, incarnation = identity.incarnation.get(), "node started");
    let port = port.map(|(_, listener)| {
        threads.core().spawn(port::accept(listener, handle.port())).abort_handle()
    });
    Ok(RunningNode { handle, actors, writer, links, port, drain_timeout, threads })
}

/// Opens the data directory, and repairs it first if it is refused for corruption.
async fn open_or_repair(
    options: &NodeOptions,
    clock: &Arc<dyn Clock>,
    threads: &NodeThreads,
) -> Result<OpenedNode, StartError> {
    let directory = {
        let options = options.clone();
        on_disk(threads, move || Directory::lock(&options)).await??
    };
    let mut repaired = Vec::new();
    let mut n_repairs = 0;
    loop {
        let opened = on_disk(threads, {
            let options = options.clone();
            let directory = directory.clone();
            let clock = Arc::clone(clock);
            move || open(&options, directory, &*clock)
        });
        let failure = match opened.await? {
            Ok(opened) => {
                let reader = opened.replica.reader();
                repaired
                    .into_iter()
                    .for_each(|part| reader.repairs().finish(part, clock.wall_ms()));
                return Ok(opened);
            }
            Err(StartError::Open(error)) if n_repairs < START_REPAIRS_MAX => error.into(),
            Err(StartError::Replica(error)) if n_repairs < START_REPAIRS_MAX => error.into(),
            Err(error) => return Err(error),
        };
        n_repairs += 1;
        repaired.extend(repair(options, directory.clone(), failure, clock, threads).await?);
    }
}

/// Repairs a directory, and returns the parts that were corrupted. Fails with `failure` if no repair can help.
async fn repair(
    options: &NodeOptions,
    directory: Directory,
    failure: StartFailure,
    clock: &Arc<dyn Clock>,
    threads: &NodeThreads,
) -> Result<Vec<CorruptedPart>, StartError> {
    let Directory { disk, log_options, .. } = directory;
    let seed = getrandom::u64().map_err(|error| system("reading randomness", &error))?;
    let identity = {
        let disk = Arc::clone(&disk);
        on_disk(threads, move || Identity::read(&*disk)).await?
    };
    let Ok(Some(identity)) = identity else { return Err(failure.into()) };
    let links = match link_options(options, identity, options.version_max) {
        Some(link_options) => match on_links(threads, Links::bind(link_options)).await? {
            Ok(links) => Some(links).filter(|links| !links.links().is_empty()),
            Err(error) => {
                warn!(%error, "cannot connect to the nodes that could repair this directory");
                return Err(failure.into());
            }
        },
        None => None,
    };
    let is_alone = links.is_none();
    let begin = move || {
        let repair = StartRepair::begin(disk, log_options, &failure, is_alone, seed)?;
        repair.inspect(|_| warn!(%failure, "repairing the data directory")).ok_or(failure)
    };
    let driver = RepairDriver {
        repair: on_disk(threads, begin).await??,
        links,
        clock: Arc::clone(clock),
        core: threads.core().clone(),
        problem: options.start_problem.clone(),
    };
    on_links(threads, driver.run()).await?.map_err(|error| match error {
        RepairError::Directory(failure) => failure.into(),
        RepairError::Link(error) => error.into(),
        RepairError::Aborted(reason) => StartError::System { what: "repairing the files", reason },
    })
}

/// Runs a call that waits for the disk on the blocking pool.
async fn on_disk<T: Send + 'static>(
    threads: &NodeThreads,
    call: impl FnOnce() -> T + Send + 'static,
) -> Result<T, StartError> {
    threads.core().spawn_blocking(call).await.map_err(|error| system("opening the log", &error))
}

/// Begins to record the cell of this node in the log. The command is on its way before a service can have created a
/// topic and published to it.
fn join_cells(handle: &NodeHandle, settings: Option<CellSettings>, seed: u64) {
    handle.catalog().cell.send_replace(settings.clone());
    handle.core().spawn(handle.clone().join_cells(settings, seed));
}

/// Starts the tasks that watch over the resources, the threads and the files of a real node.
fn start_monitors(
    handle: &NodeHandle,
    threads: &NodeThreads,
    budget: MemoryBudget,
    scrub_interval: Duration,
) {
    let ServerParts { shortages, replica, storage, metrics, peers, .. } = &*handle.parts;
    metrics.memory_budget_bytes.set(i64::try_from(budget.n_bytes).unwrap_or(i64::MAX));
    let resident_bytes = metrics.resident_bytes.clone();
    let memory = MemoryWatch { budget, resident_bytes, replica: Arc::clone(replica) };
    threads.monitor(Arc::clone(shortages), memory);
    if peers.carrier.is_some() {
        threads.pubsub().spawn(hand_over_while_stuck(Arc::clone(replica), threads.core().clone()));
    }
    let files = Files {
        storage: Arc::clone(storage),
        replica: Arc::clone(replica),
        scrubbed_at: metrics.scrubbed_at.clone(),
    };
    threads.core().spawn(scrub(files, scrub_interval));
}

/// Starts the log thread, which tells the PubSub actor of each finished write.
fn start_writer(
    writer: tidings_log::Writer,
    address: Arc<OnceLock<Address<ToReplica>>>,
) -> Result<WriterHandle, StartError> {
    let on_persisted = Box::new(move |persisted| {
        // Waits only until the actor's address is set: the actor itself submits the first write.
        address.wait().tell(ToReplica::Input(NodeInput::Written(persisted)));
    });
    WriterThread::spawn(writer, on_persisted)
        .map_err(|error| system("starting the log threads", &error))
}

/// Opens the port for instances, and returns its address with the port that the system has chosen.
fn listen(
    address: SocketAddr,
    threads: &NodeThreads,
) -> Result<(SocketAddr, TcpListener), StartError> {
    let _entered = threads.core().enter();
    let listening =
        port::listen(address).and_then(|listener| Ok((listener.local_addr()?, listener)));
    listening.map_err(|error| StartError::Listen { address, error })
}

/// Starts to accept and to dial other nodes.
async fn connect(
    links: &Arc<Links>,
    handle: &NodeHandle,
    threads: &NodeThreads,
) -> Result<(), StartError> {
    let links = Arc::clone(links);
    let pubsub = handle.pubsub().address.clone();
    let report = move |event| pubsub.tell(ToPubSub::Link(event));
    let pubsub_thread = threads.pubsub().clone();
    Ok(on_links(threads, async move { links.start(pubsub_thread, report).await }).await??)
}

/// Runs a future on the thread of the links, and with it the tasks and sockets that it creates.
async fn on_links<T: Send + 'static>(
    threads: &NodeThreads,
    future: impl Future<Output = T> + Send + 'static,
) -> Result<T, StartError> {
    threads.links().spawn(future).await.map_err(|error| system("connecting", &error))
}

fn link_options(
    options: &NodeOptions,
    identity: Identity,
    version_max: ClusterVersion,
) -> Option<LinkOptions> {
    let ClusterOptions { nodes: peers, address, proxies, partition_file, certs } =
        options.cluster.clone()?;
    let Identity { cluster, node, incarnation } = identity;
    Some(LinkOptions {
        node,
        incarnation,
        cluster,
        is_relaxed: options.relaxed,
        version_max,
        address,
        peers,
        proxies,
        partition_file,
        peers_file: Some(options.data.join("peers")),
        certs,
    })
}

/// The voters of a new cluster. A node that joins one learns them from its log.
fn first_voters(options: &NodeOptions) -> Vec<NodeId> {
    match &options.cluster {
        None => vec![options.node],
        Some(cluster) if cluster.nodes.contains_key(&options.node) => {
            cluster.nodes.keys().copied().collect()
        }
        Some(_) => Vec::new(),
    }
}

const fn timeouts(is_relaxed: bool) -> TimeoutProfile {
    if is_relaxed { TimeoutProfile::Relaxed } else { TimeoutProfile::Normal }
}

impl From<StartFailure> for StartError {
    fn from(failure: StartFailure) -> Self {
        match failure {
            StartFailure::Log(error) => Self::Open(error),
            StartFailure::Replica(error) => Self::Replica(error),
        }
    }
}

impl StartError {
    /// Whether the data is intact, and only needs another release.
    pub const fn is_of_other_version(&self) -> bool {
        matches!(
            self,
            Self::Open(OpenError::Version(_))
                | Self::Replica(tidings_replica::OpenError::Version(_))
        )
    }

    /// Whether the data directory shows that the node would contradict its cluster. Service managers
    /// must not start it again, so its process ends with exit code 78.
    pub const fn contradicts_cluster(&self) -> bool {
        matches!(
            self,
            Self::NoClusterSettings { .. }
                | Self::Cell(_)
                | Self::Open(OpenError::MustBeReplaced { .. })
        )
    }
}

impl RunningNode {
    /// Stops delivery, waits for running handlers, and commits their outcomes.
    ///
    /// Events that are unfinished after [`NodeOptions::drain_timeout`] are redelivered at the next
    /// start.
    pub async fn finish_handlers(&self) {
        self.close_intake();
        let waited = self.drain_timeout;
        if let Some(store) = self.handle.topic_store()
            && timeout(waited, store.hand_over()).await.is_err()
        {
            warn!(
                ?waited,
                "hand-over timed out; another process will repeat the unfinished events"
            );
        }
        if self.handle.is_in_test_mode() {
            // Its data goes with it, so no event is redelivered, and a passing test needs no warning.
            self.actors.drain(waited).await;
        } else {
            self.actors.finish_handlers(waited).await;
        }
    }

    /// Stops the node and syncs the log. Handlers that still run are cancelled.
    ///
    /// If other nodes or instances are shutting down too, it first waits for their handlers, for the rest of
    /// [`NodeOptions::drain_timeout`]: without a majority they could not commit their outcomes.
    pub async fn stop(self) {
        let Self { writer, links, port, .. } = self;
        if links.is_some() || port.is_some() {
            wait_for_leaving(&self.handle.parts.peers, self.actors.drain_time_left()).await;
        }
        port.iter().for_each(AbortHandle::abort);
        self.actors.stop().await;
        if let Some(links) = links {
            // This fails only if the thread has stopped.
            let _ = self.threads.links().spawn(async move { links.stop().await }).await;
        }
        let stopped = self.threads.core().spawn_blocking(move || writer.stop());
        match timeout(LAST_WRITES_TIMEOUT, stopped).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => warn!(%error, "log thread did not stop cleanly"),
            // No unfinished write was acknowledged, and the thread keeps the directory locked.
            Err(_) => {
                warn!(waited = ?LAST_WRITES_TIMEOUT, "the disk has not finished the last writes; stopping without them")
            }
        }
        info!("node stopped");
    }

    /// Where this node listens for instances.
    pub fn instances_addr(&self) -> Option<SocketAddr> {
        self.handle.parts.instances.listens_on
    }

    /// Makes `/readyz` fail, so that load balancers stop sending requests.
    pub fn close_intake(&self) {
        self.handle.condition().set_draining();
    }
}

impl fmt::Debug for RunningNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RunningNode").field("handle", &self.handle).finish_non_exhaustive()
    }
}

/// A data directory that was opened and recovered.
struct OpenedNode {
    identity: Identity,
    disk: Arc<dyn Disk>,
    replica: Box<ReplicaCore>,
    outputs: Vec<tidings_replica::Output>,
    writer: tidings_log::Writer,
    seed: u64,
    running: RunningFile,
    poison_events: Vec<PoisonEvent>,
}

/// A data directory that this process has locked, and the settings with which its log is opened.
#[derive(Clone)]
struct Directory {
    disk: Arc<dyn Disk>,
    log_options: LogOptions,
    /// The identity that the directory gets if it is new.
    fresh: Identity,
}

impl Directory {
    fn lock(options: &NodeOptions) -> Result<Self, StartError> {
        let certs = options.cluster.as_ref().map(|cluster| cluster_id(&cluster.certs));
        let expect_cluster = certs.transpose().map_err(LinkError::from)?;
        let mut cluster = [0; 16];
        getrandom::fill(&mut cluster).map_err(|error| system("reading randomness", &error))?;
        let cluster = expect_cluster.unwrap_or(ClusterId::new(cluster));
        let fresh = Identity { cluster, node: options.node, incarnation: Incarnation::default() };
        let log_options = LogOptions {
            expect_cluster,
            first_voters: first_voters(options),
            tail_bytes_max: options.memory_budget().tail_bytes(),
            ..LogOptions::default()
        };
        Ok(Self { disk: Arc::new(RealDisk::open(&options.data)?), log_options, fresh })
    }
}

fn open(
    options: &NodeOptions,
    directory: Directory,
    clock: &dyn Clock,
) -> Result<OpenedNode, StartError> {
    let seed = getrandom::u64().map_err(|error| system("reading randomness", &error))?;
    let Directory { disk, log_options, fresh } = directory;
    let opened = tidings_log::open(Arc::clone(&disk), log_options, fresh)?;
    let OpenedLog { identity, log, writer, checkpoint, hard_state, purged, replay } = opened;

    let timeouts = timeouts(options.relaxed);
    let memory = options.memory_budget();
    let StoreSizes { flush_bytes, buffer_bytes_max, cache_bytes } =
        StoreSizes::within(options.store_memory_bytes.unwrap_or_else(|| memory.store_bytes()));
    let replica_options = ReplicaOptions::new(identity.node, seed);
    let replica_options = ReplicaOptions {
        timeouts,
        gathers_sections: true,
        retention: options.retention,
        wipe_within: options.wipe_within,
        step_history: options.step_history,
        version_max: options.version_max,
        flush_bytes,
        buffer_bytes_max,
        cache_bytes,
        memory_scale: memory.scale(),
        ..replica_options
    };
    let now = TurnTime { mono: clock.now(), wall_ms: clock.wall_ms() };
    let mut outputs = Vec::new();
    let recovered = RecoveredLog { log, checkpoint, hard_state, purged, replay };
    let replica = ReplicaCore::open(replica_options, recovered, now, &mut outputs)?;
    check_membership(options, &replica)?;
    let replica = Box::new(replica);
    let (running, poison_events) = RunningFile::open(&options.data)
        .map_err(|error| system("opening the file of running events", &error))?;
    Ok(OpenedNode { identity, disk, replica, outputs, writer, seed, running, poison_events })
}

/// Compares the options with the stored membership, which wins.
fn check_membership(options: &NodeOptions, replica: &ReplicaCore) -> Result<(), StartError> {
    let node = options.node;
    let members = replica.members().into_keys().collect::<Vec<_>>();
    let configured = first_voters(options);
    let others: Vec<_> = members.iter().copied().filter(|member| *member != node).collect();
    if options.cluster.is_none() && members != configured {
        return Err(StartError::NoClusterSettings { node, others });
    }
    // Nodes that are added or removed leave the settings behind, so this need not be a mistake.
    if !configured.is_empty() && members != configured {
        info!(
            "the data directory knows {node} as a member of a cluster{}; cluster.nodes names other \
             nodes, and only provides their addresses",
            with_members(&others)
        );
    }
    Ok(())
}

/// Checks that the data and the services of this node suit its cell, or its topics at a broker.
fn check_topic_store(options: &NodeOptions, state: &StateMachine) -> Result<(), StartError> {
    state.cells().check_cell(options.cell.as_ref())?;
    let Some(store) = options.store.as_deref() else { return Ok(()) };
    if let Some(topic) = stored_here(store, state) {
        return Err(StartError::StoredHere { topic: topic.into() });
    }
    if let Some(service) = options.services.iter().find(|it| !it.declaration.schedules.is_empty()) {
        return Err(StartError::ScheduleWithBroker { group: service.group.to_string() });
    }
    match options.services.iter().find(|service| service.declaration.is_stateful()) {
        Some(service) => Err(StartError::StatefulWithBroker { group: service.group.to_string() }),
        None => Ok(()),
    }
}

fn system(what: &'static str, error: &dyn std::error::Error) -> StartError {
    StartError::System { what, reason: error.to_string() }
}

/// A topic of the store that services have read from the log before. All of its events would go to the
/// store, and its services would get the emitted events twice.
fn stored_here(store: &dyn TopicStore, state: &StateMachine) -> Option<TopicName> {
    let groups = state.groups().all().filter(|group| bridge_name(group.name.as_str()).is_none());
    let read = groups.flat_map(|group| group.subscriptions).filter_map(|it| state.topic(it.topic));
    read.map(|topic| topic.name).find(|name| store.address_of(name).is_some())
}
