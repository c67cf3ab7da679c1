//! Creates the actors of a node and stops them in order.
//!
//! Real nodes and test nodes use the same function, with different [`NodeParts`].

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use ractor::{Actor, ActorRef};
use tidings_core::{Input, Leader, Parts};
use tidings_link::Carrier;
use tidings_log::{Disk, Identity};
use tidings_replica::Replica;
use tidings_types::retention::Retention;

use tidings_types::layout::command::PoisonEvent;
use tidings_types::limits::{PEERS_DRAIN_TIMEOUT, TRACKED_POOL_EVENTS, WORKER_STOP_TIMEOUT};
use tidings_types::name::{GroupName, GroupOwner};
use tidings_types::seam::{Clock, Rng, SplitMix};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::Instant;
use tracing::{error, warn};

use crate::messages::call::call_within;
use crate::shared::backlogs::Backlogs;
use crate::shared::bridge_status::BridgeStatus;
use crate::time::agreed_clock::AgreedClock;
use crate::time::cluster_time::ClusterTime;

use crate::actors::pubsub::log_writer::LogWriter;
use crate::actors::pubsub::{PubSubActor, PubSubStart};
use crate::actors::supervisor::context::SupervisorContext;
use crate::actors::supervisor::{self, SupervisorActor};
use crate::handle::NodeHandle;
use crate::messages::instance_links::InstanceLinks;
use crate::messages::relay::Relay;
use crate::messages::to_pubsub::ToPubSub;
use crate::messages::uplink::Uplink;
use crate::monitors::blocked_handlers::BlockedHandlerMonitor;
use crate::monitors::{
    catch_up, leave_while_blocked, log_poison_events, notice_suspensions, recheck_damage,
    report_hangs,
};
use crate::service::policy::PolicyLookup;
use crate::service::spec::{ServiceEnv, ServiceSpec};
use crate::shared::credentials::CredentialTable;
use crate::shared::group_table::GroupTable;
use crate::shared::keyed_semaphore::KeyedSemaphore;
use crate::shared::known_readers::KnownReaders;
use crate::shared::read_models::ReadModels;
use crate::shared::running_backups::RunningBackups;
use crate::shared::running_file::RunningFile;
use crate::shared::schema_table::SchemaTable;
use crate::shared::shares::Shares;
use crate::shared::suspensions::Suspensions;
use crate::shared::topic_store::TopicStore;
use crate::shared::topics::TopicTable;
use crate::shared::turns::Turns;
use crate::shared::{Shared, Storage};
use crate::telemetry::metrics::Metrics;
use crate::telemetry::observer::{IncidentKind, Observer};

/// The parts that a node is built from.
pub(crate) struct NodeParts {
    pub(crate) identity: Identity,
    pub(crate) name: String,
    pub(crate) owner: GroupOwner,
    pub(crate) data: PathBuf,
    pub(crate) services: Vec<ServiceSpec>,
    pub(crate) store: Option<Arc<dyn TopicStore>>,
    pub(crate) observer: Arc<dyn Observer>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) seed: u64,
    pub(crate) started: Duration,
    pub(crate) core: Handle,
    pub(crate) pubsub_thread: Handle,
    pub(crate) services_runtime: Handle,
    pub(crate) reads_inline: bool,
    pub(crate) running: RunningFile,
    /// The events that the last process was handling when it crashed.
    pub(crate) poison_events: Vec<PoisonEvent>,
    pub(crate) payload_bytes: usize,
    pub(crate) retention: Retention,
    pub(crate) wipe_within: Duration,
    /// The links to other nodes; `None` on a lone node.
    pub(crate) carrier: Option<Arc<dyn Carrier>>,
    /// The carrier of an instance.
    pub(crate) uplink: Option<Arc<Uplink>>,
    /// Scales the member leases; `None` on a lone node that admits no instances.
    pub(crate) timeout_factor: Option<u32>,
}

/// An opened replica, its first outputs, and the writer of its log.
pub(crate) struct ReplicaStart {
    pub(crate) core: Box<Replica>,
    pub(crate) outputs: Vec<tidings_replica::Output>,
    pub(crate) writer: LogWriter,
    pub(crate) disk: Arc<dyn Disk>,
}

/// The running actors of a node.
pub(crate) struct NodeActors {
    pub(crate) handle: NodeHandle,
    pub(crate) pubsub: ActorRef<ToPubSub>,
    supervisors: Vec<ActorRef<supervisor::Msg>>,
    /// When the drain gives up, once it has begun.
    drain_deadline: OnceLock<Instant>,
}

impl fmt::Debug for NodeActors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NodeActors").finish_non_exhaustive()
    }
}

/// Starts the PubSub actor, then the supervisor of each service. An instance has no replica.
pub(crate) async fn wire(node_parts: NodeParts, start: Option<ReplicaStart>) -> NodeActors {
    let mut rng = SplitMix::new(node_parts.seed);
    let storage = start.as_ref().map(|it| Storage {
        disk: Arc::clone(&it.disk),
        reader: it.core.reader(),
        store: it.core.store().clone(),
    });
    let (replica, writer) = start.map(|it| ((it.core, it.outputs), it.writer)).unzip();
    let clock = Arc::new(AgreedClock::new(node_parts.clock));
    let policies = policies(&node_parts.services, node_parts.owner);
    let shared = Arc::new(Shared {
        identity: node_parts.identity,
        metrics: Arc::new(Metrics::new(node_parts.identity.node)),
        name: node_parts.name,
        owner: node_parts.owner,
        data: node_parts.data,
        clock: Arc::<AgreedClock>::clone(&clock),
        clock_status: Mutex::default(),
        started: node_parts.started,
        storage,
        core: node_parts.core,
        services_runtime: node_parts.services_runtime,
        reads_inline: node_parts.reads_inline,
        batches: Arc::default(),
        topics: TopicTable::default(),
        schemas: SchemaTable::default(),
        groups: GroupTable::default(),
        backlogs: Backlogs::default(),
        registry: Arc::default(),
        bridges: bridges(&node_parts.services),
        store: node_parts.store,
        observer: node_parts.observer,
        shortages: Arc::default(),
        checkpoint_error: Mutex::default(),
        archive_error: Mutex::default(),
        store_error: Mutex::default(),
        wipe_error: Mutex::default(),
        backups: RunningBackups::default(),
        halted: Mutex::default(),
        credentials: CredentialTable::default(),
        shares: Shares::default(),
        turns: Turns::new(),
        known_readers: KnownReaders::default(),
        cell: watch::Sender::new(None),
        has_view: AtomicBool::new(false),
        inbound_room: KeyedSemaphore::new(),
        cluster_time: ClusterTime::default(),
        suspensions: Suspensions::default(),
        running: Arc::new(node_parts.running),
        member_lease: Arc::default(),
        relay: Arc::new(Relay::new(node_parts.identity.node, node_parts.carrier.clone())),
        carrier: node_parts.carrier,
        uplink: node_parts.uplink,
        instances: InstanceLinks::default(),
        instances_address: OnceLock::new(),
        test_clock: OnceLock::new(),
        test_source: OnceLock::new(),
        timeout_factor: node_parts.timeout_factor,
        last_error: Mutex::default(),
        erased_at_ms: 0.into(),
        leader: Mutex::new(Leader::Unknown),
        http: OnceLock::new(),
        admin: OnceLock::new(),
        is_crash_reported: watch::Sender::new(node_parts.poison_events.is_empty()),
        retention: node_parts.retention,
        wipe_within: node_parts.wipe_within,
        is_draining: AtomicBool::new(false),
        is_drained: AtomicBool::new(false),
        read_models: ReadModels::default(),
        blockage: Mutex::default(),
        failure: watch::Sender::new(None),
    });
    if let Some((replica, _)) = &replica {
        shared.read_names(replica.state());
        note_tail_cut(&shared, replica);
    }
    let parts = Parts {
        node: shared.identity.node,
        incarnation: shared.identity.incarnation,
        replica,
        timeout_factor: node_parts.timeout_factor,
        poison_events: node_parts.poison_events.clone(),
        payload_bytes: node_parts.payload_bytes,
        tracked_events: TRACKED_POOL_EVENTS,
        batches: Arc::clone(&shared.batches),
        rng: SplitMix::new(rng.next_u64()),
    };
    let actor = PubSubActor { shared: Arc::clone(&shared), clock };
    let pubsub = start_pubsub(&node_parts.pubsub_thread, actor, parts, writer).await;
    let handle = NodeHandle::new(shared, pubsub.clone(), rng.next_u64());
    start_monitors(&handle, node_parts.poison_events, policies);
    follow_read_models(&handle, &node_parts.services);
    let supervisors = supervise_all(node_parts.services, &handle, &mut rng).await;
    NodeActors { handle, pubsub, supervisors, drain_deadline: OnceLock::new() }
}

async fn start_pubsub(
    thread: &Handle,
    actor: PubSubActor,
    parts: Parts,
    writer: Option<LogWriter>,
) -> ActorRef<ToPubSub> {
    // Otherwise the running file is kept until the log has its possible poison events.
    if parts.poison_events.is_empty() {
        actor.shared.running.reset();
    }
    spawn(thread, actor, PubSubStart { parts, writer }).await
}

async fn supervise_all(
    services: Vec<ServiceSpec>,
    node: &NodeHandle,
    rng: &mut SplitMix,
) -> Vec<ActorRef<supervisor::Msg>> {
    let mut supervisors = Vec::new();
    for spec in services {
        supervisors.push(supervise(spec, node, rng.next_u64()).await);
    }
    supervisors
}

/// Records an incident if the node has cut off the end of its log. A lone node goes on at once after a cut, so it never
/// has a problem that would show it.
fn note_tail_cut(shared: &Shared, replica: &Replica) {
    if let Some(cut) = replica.tail_cut().filter(|cut| cut.is_pending) {
        let message = format!(
            "{} cut off its log after entry {}: the rest was an unfinished write or damaged",
            shared.name, cut.last
        );
        shared.note_incident(IncidentKind::TailCut, None, message);
    }
}

fn bridges(services: &[ServiceSpec]) -> BTreeMap<GroupName, Arc<BridgeStatus>> {
    services.iter().filter_map(|spec| Some((spec.group.clone(), spec.bridge.clone()?))).collect()
}

fn policies(services: &[ServiceSpec], owner: GroupOwner) -> BTreeMap<GroupName, PolicyLookup> {
    services.iter().map(|spec| (spec.group_on(owner), Arc::clone(&spec.policy))).collect()
}

/// Starts the tasks that watch over handlers and the disk.
fn start_monitors(
    handle: &NodeHandle,
    poison_events: Vec<PoisonEvent>,
    policies: BTreeMap<GroupName, PolicyLookup>,
) {
    let shared = &handle.shared;
    // An instance that a node hosts has neither handlers nor a disk.
    if shared.is_instance() && shared.uplink.is_none() {
        return;
    }
    shared.core.spawn(BlockedHandlerMonitor::new(shared, policies).run());
    shared.core.spawn(leave_while_blocked(handle.clone()));
    shared.core.spawn(report_hangs(handle.clone()));
    if !poison_events.is_empty() {
        shared.core.spawn(log_poison_events(handle.clone(), poison_events));
    }
    if !shared.is_instance() {
        shared.core.spawn(recheck_damage(handle.clone()));
        shared.core.spawn(notice_suspensions(handle.clone()));
    }
    let message = format!("{} started, version {}", shared.name, env!("CARGO_PKG_VERSION"));
    shared.note_incident(IncidentKind::NodeStarted, None, message);
}

/// Starts the tasks that follow the read models while they catch up. All read models must count as behind before the
/// first service starts.
fn follow_read_models(handle: &NodeHandle, services: &[ServiceSpec]) {
    let shared = &handle.shared;
    for spec in services.iter().filter(|spec| spec.is_broadcast && spec.has_group()) {
        let group = spec.group_on(shared.owner);
        shared.read_models.begin_join(&group, shared.clock.now());
        // A source connects to its broker, which all clients do on the runtime of the services.
        let runtime = if spec.source.is_some() { &shared.services_runtime } else { &shared.core };
        runtime.spawn(catch_up::follow(handle.clone(), group, spec.source.clone()));
    }
}

/// Starts the supervisor of a service, on the user's runtime.
async fn supervise(spec: ServiceSpec, node: &NodeHandle, seed: u64) -> ActorRef<supervisor::Msg> {
    let shared = &node.shared;
    let env = ServiceEnv {
        group: spec.group_on(shared.owner),
        node: shared.identity.node,
        data_dir: shared.data.join("services"),
        publisher: node.publisher.clone(),
        handle: node.clone(),
    };
    let context = SupervisorContext {
        shared: Arc::clone(shared),
        pubsub: node.commands.pubsub.clone(),
        env,
        seed,
    };
    spawn(&shared.services_runtime, SupervisorActor { spec, context }, ()).await
}

impl NodeActors {
    /// Stops delivery and waits until handlers have finished and outcomes are committed. Returns
    /// `false` if that took longer than `wait`. The stop hooks of the services get the rest of that time.
    pub(crate) async fn drain(&self, wait: Duration) -> bool {
        let (reply, idle) = tokio::sync::oneshot::channel();
        if self.pubsub.cast(ToPubSub::Drain(reply.into())).is_err() {
            return false;
        }
        let began = Instant::now();
        self.drain_deadline.get_or_init(|| began + wait);
        let is_idle = matches!(tokio::time::timeout(wait, idle).await, Ok(Ok(())));
        let for_stop_hooks = wait.saturating_sub(began.elapsed()).min(WORKER_STOP_TIMEOUT);
        let deadline = Instant::now() + for_stop_hooks + SUPERVISOR_TIMEOUT;
        let shut_down = |supervisor: &ActorRef<supervisor::Msg>| {
            let (reply, ended) = tokio::sync::oneshot::channel();
            supervisor.cast(supervisor::Msg::ShutDown(reply.into())).ok().map(|()| ended)
        };
        let endings: Vec<_> = self.supervisors.iter().filter_map(shut_down).collect();
        for ended in endings {
            // A worker whose handler does not return is killed in `stop`.
            let _ = tokio::time::timeout_at(deadline, ended).await;
        }
        is_idle
    }

    /// Waits for other nodes that are shutting down and need this node for a majority. They get
    /// the time that this node's own drain has left, or at least [`PEERS_DRAIN_TIMEOUT`].
    pub(crate) async fn wait_for_peers(&self) {
        let left = self.drain_deadline.get().map(|at| at.saturating_duration_since(Instant::now()));
        let wait = PEERS_DRAIN_TIMEOUT.max(left.unwrap_or_default());
        // Nodes that are stopped together do not get their signals at the same moment.
        tokio::time::sleep(PEERS_NOTICE_DELAY).await;
        // After a timeout, the other nodes have to find another majority.
        let waited = call_within(wait, &self.pubsub, ToPubSub::WaitForPeers).await;
        if let Err(error) = waited {
            warn!(%error, "stopping before other nodes have drained; they may repeat events");
        }
    }

    /// Stops the supervisors. Handlers that still run are cancelled.
    pub(crate) async fn stop_services(&self) {
        for supervisor in &self.supervisors {
            stop(supervisor).await;
        }
    }

    /// Stops the supervisors, then the PubSub actor.
    pub(crate) async fn stop(&self) {
        self.stop_services().await;
        // The actor handles this message before it stops, so that pending callers get a reply.
        let _ = self.pubsub.cast(ToPubSub::Input(Input::Stop));
        let _ = self.pubsub.drain_and_wait(Some(STOP_TIMEOUT)).await;
        stop(&self.pubsub).await;
    }
}

/// How long a supervisor may take to stop its workers once no event is in flight, apart from stop hooks.
const SUPERVISOR_TIMEOUT: Duration = Duration::from_millis(500);
/// How long another node may take to say that it is shutting down.
const PEERS_NOTICE_DELAY: Duration = Duration::from_millis(100);
/// How long an actor may take to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);

async fn stop<M: ractor::Message>(actor: &ActorRef<M>) {
    // A timeout is ignored, because the process is about to exit.
    let _ = actor.stop_and_wait(None, Some(STOP_TIMEOUT)).await;
}

/// Spawns an actor on the given runtime instead of the caller's.
async fn spawn<A: Actor>(runtime: &Handle, actor: A, arguments: A::Arguments) -> ActorRef<A::Msg> {
    let spawned = runtime.spawn(Actor::spawn(None, actor, arguments)).await;
    match spawned {
        Ok(Ok((actor, _))) => actor,
        failed => {
            let failed = failed.map(|spawned| spawned.map(drop));
            error!(?failed, "core actor did not start");
            unreachable!(
                "an actor without a name has no name conflict, and its `pre_start` does not fail"
            )
        }
    }
}
