//! Builds the parts of a node, and starts its actors.
//!
//! Real nodes and test nodes use the same function, with a different [`NodeSetup`].

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use ractor::ActorRef;
use tidings_actors::lifecycle::wiring::{ProcessActors, ProcessBuilder, ProcessOptions};
use tidings_actors::messages::address::Address;
use tidings_actors::service::ServiceSpec;
use tidings_actors::status::failure::OnHang;
use tidings_actors::telemetry::incidents::IncidentKind;
use tidings_actors::time::skipping_clock::SkippingClock;
use tidings_link::cluster::Carrier;
use tidings_log::Disk;
use tidings_node_core::{BatchLimits, NodeParts, SelectionLimits};
use tidings_replica::Replica;
use tidings_types::id::NodeId;
use tidings_types::layout::command::PoisonEvent;
use tidings_types::layout::records::Event;
use tidings_types::limits::PEERS_DRAIN_TIMEOUT;
use tidings_types::retention::Retention;
use tidings_types::seam::Clock;
use tokio::sync::Semaphore;
use tokio::time::sleep;
use tracing::warn;

use crate::bridges::Bridges;
use crate::cell::CellParts;
use crate::credentials::quotas::Quotas;
use crate::credentials::refused_services::RefusedServices;
use crate::credentials::table::CredentialTable;
use crate::credentials::turns::Turns;
use crate::handle::NodeHandle;
use crate::handle::cancel::LARGE_SEARCHES_MAX;
use crate::handle::parts::ServerParts;
use crate::instances::Instances;
use crate::instances::relay::Relay;
use crate::instances::thread_share::ThreadShare;
use crate::machine::pool_sizes::{PoolSizes, n_cores};
use crate::metrics::NodeMetrics;
use crate::observer::Observer;
use crate::old_readers::OldReaders;
use crate::peers::{Peers, ToPeers};
use crate::pubsub::transport::NodeTransport;
use crate::pubsub::{NodeRole, ToNode};
use crate::replica::ReplicaClient;
use crate::runs::backlog::BacklogCaches;
use crate::schemas::SchemaTable;
use crate::storage::Storage;
use crate::storage::log_writer::LogWriter;
use crate::storage::scrub::recheck_corruption;
use crate::test_mode::TestMode;
use crate::watched_keys::WatchedKeys;

/// How long another node may take to say that it is shutting down.
const PEERS_NOTICE_DELAY: Duration = Duration::from_millis(100);

/// The number of possible poison events that are logged after a process has crashed.
const POISON_EVENTS_LOGGED_MAX: usize = 100;

/// An opened replica, its first outputs, and its files.
pub(crate) struct OpenReplica {
    pub(crate) replica: Box<Replica>,
    pub(crate) outputs: Vec<tidings_replica::Output>,
    pub(crate) writer: LogWriter,
    pub(crate) disk: Arc<dyn Disk>,
}

/// The values from which the parts that only a node has are built.
pub(crate) struct NodeSetup {
    pub(crate) observer: Arc<dyn Observer>,
    /// Whether events are read on the caller's thread, as tests need it.
    pub(crate) reads_inline: bool,
    pub(crate) payload_bytes: usize,
    /// The unsettled events that this node keeps track of while it leads.
    pub(crate) tracked_events: usize,
    /// The size of the events that a backup gets in one file.
    pub(crate) backup_file_bytes: usize,
    pub(crate) retention: Retention,
    pub(crate) wipe_within: Duration,
    pub(crate) drain_timeout: Duration,
    /// The links to other nodes; `None` on a lone node.
    pub(crate) carrier: Option<Arc<dyn Carrier>>,
    /// Where the node listens for instances.
    pub(crate) instances_address: Option<SocketAddr>,
    /// The source of the node's time, if a test can advance it.
    pub(crate) test_clock: Option<Arc<SkippingClock>>,
    /// See [`ServerParts::client_clock`].
    pub(crate) client_clock: Arc<dyn Clock>,
}

/// Starts the PubSub actor, the monitors, and then the supervisor of each service.
pub(crate) async fn wire(
    options: ProcessOptions,
    setup: NodeSetup,
    opened: OpenReplica,
    services: Vec<ServiceSpec>,
) -> (ProcessActors, NodeHandle) {
    let id = options.profile.id.node;
    let core = options.runtimes.core.clone();
    let poison_events = options.poison_events.clone();
    let options =
        ProcessOptions { incidents: Arc::<dyn Observer>::clone(&setup.observer), ..options };
    let bridges = Bridges::among(&services);
    let new_role = move |builder: ProcessBuilder, actor: &ActorRef<ToNode>| {
        let OpenReplica { replica, outputs, writer, disk } = opened;
        let storage =
            Storage::new(disk, &replica, core, setup.reads_inline, setup.backup_file_bytes);
        let payload_bytes = setup.payload_bytes;
        let tracked_events = setup.tracked_events;
        let parts = Arc::new(server_parts(id, &builder, actor, setup, storage, bridges));
        let transport = NodeTransport {
            carrier: parts.peers.carrier.clone(),
            instances: Arc::clone(&parts.instances),
        };
        let (driver, process) =
            builder.build(Arc::<ServerParts>::clone(&parts), Arc::new(transport));
        let node = NodeHandle::new(driver.process().clone(), parts);
        note_tail_cut(&node, &replica);
        let core_parts = NodeParts {
            process,
            replica,
            replica_outputs: outputs,
            payload_bytes,
            tracked_events,
            selections: SelectionLimits::default(),
            batches: BatchLimits::default(),
        };
        let role = NodeRole::new(driver, node.clone(), core_parts, writer);
        role.read_names();
        (role, node)
    };
    let (mut actors, node) = ProcessActors::start(options, new_role).await;
    start_monitors(&node, poison_events);
    let message = format!("{id} started, version {}", env!("CARGO_PKG_VERSION"));
    node.note_incident(IncidentKind::NodeStarted, None, message);
    actors.start_services(services, OnHang::Continue).await;
    (actors, node)
}

fn server_parts(
    id: NodeId,
    builder: &ProcessBuilder,
    actor: &ActorRef<ToNode>,
    setup: NodeSetup,
    storage: Storage,
    bridges: Bridges,
) -> ServerParts {
    let NodeSetup {
        observer,
        retention,
        wipe_within,
        drain_timeout,
        carrier,
        instances_address,
        test_clock,
        client_clock,
        ..
    } = setup;
    let replica = ReplicaClient::new(
        Address::of(actor),
        builder.clock(),
        Arc::clone(&builder.condition),
        storage.reader.clone(),
        carrier.is_some(),
    );
    let relay = Relay::new(id, carrier.clone());
    let percent = PoolSizes::of_node(n_cores()).instances_percent;
    let thread_share = ThreadShare::new(percent, storage.core.clone());
    ServerParts {
        pubsub: builder.pubsub.clone(),
        catalog: Arc::clone(&builder.catalog),
        topic_store: builder.topic_store(),
        replica: Arc::new(replica),
        storage: Arc::new(storage),
        peers: Arc::new(Peers::new(Address::of(actor), carrier, builder.clock())),
        instances: Arc::new(Instances::new(
            Address::of(actor),
            instances_address,
            relay,
            thread_share,
        )),
        bridges: Arc::new(bridges),
        cell: CellParts::default(),
        credentials: CredentialTable::default(),
        group_topics: Arc::default(),
        quotas: Quotas::default(),
        refused_services: RefusedServices::default(),
        old_readers: OldReaders::default(),
        watched_keys: WatchedKeys::default(),
        turns: Turns::new(),
        large_searches: Semaphore::new(LARGE_SEARCHES_MAX),
        backlog_caches: BacklogCaches::default(),
        schemas: SchemaTable::default(),
        metrics: Arc::new(NodeMetrics::new()),
        observer,
        shortages: Arc::default(),
        suspensions: Arc::default(),
        retention,
        wipe_within,
        drain_timeout,
        client_clock,
        test_mode: test_clock.map(|clock| TestMode { clock, source: OnceLock::new() }),
    }
}

/// Records an incident if the node has cut off the end of its log. A lone node goes on at once after a cut, so it never
/// has a problem that would show it.
fn note_tail_cut(node: &NodeHandle, replica: &Replica) {
    if let Some(cut) = replica.tail_cut().filter(|cut| cut.is_pending) {
        let message = format!(
            "{} cut off its log after entry {}: the rest was an unfinished write or corrupted",
            node.id(),
            cut.last
        );
        node.note_incident(IncidentKind::TailCut, None, message);
    }
}

/// Starts the tasks that watch over the disk, the last crash and suspensions.
fn start_monitors(node: &NodeHandle, poison_events: Vec<PoisonEvent>) {
    let ServerParts { storage, suspensions, .. } = &*node.parts;
    if !poison_events.is_empty() {
        node.core().spawn(log_poison_events(node.clone(), poison_events));
    }
    node.core().spawn(recheck_corruption(Arc::clone(storage), node.process().clone()));
    node.core().spawn(Arc::clone(suspensions).watch(node.process().clone()));
}

/// Logs the events that ran when the last process crashed, once the log has them. By then, the
/// names of their groups and topics are known.
async fn log_poison_events(node: NodeHandle, poison_events: Vec<PoisonEvent>) {
    let reader = node.reader();
    node.wait_for_crash_report().await;
    let n_more = poison_events.len().saturating_sub(POISON_EVENTS_LOGGED_MAX);
    for &PoisonEvent { group, topic, offset, .. } in
        poison_events.iter().take(POISON_EVENTS_LOGGED_MAX)
    {
        let event = reader.event_at(topic, offset).await.ok().flatten();
        let position = event.as_ref().map_or(offset.into(), |it| it.position(offset));
        warn!(
            service = node.catalog().groups.name_of(group),
            topic = reader.topic_text(topic),
            partition = (position.partition != 0).then_some(position.partition),
            offset = position.offset.get(),
            event_id = event.as_ref().map(Event::id),
            "process crashed while this event was handled; it is delivered alone"
        );
    }
    if n_more > 0 {
        warn!(n_more, "process crashed while more events were handled; they are delivered alone");
    }
}

/// Waits for other processes that are shutting down and need this node for a majority. They get
/// the time that this node's own drain has left, or at least [`PEERS_DRAIN_TIMEOUT`].
pub(crate) async fn wait_for_leaving(peers: &Peers, drain_time_left: Duration) {
    let wait = PEERS_DRAIN_TIMEOUT.max(drain_time_left);
    // Nodes that are stopped together do not get their signals at the same moment.
    sleep(PEERS_NOTICE_DELAY).await;
    // After a timeout, the other nodes have to find another majority.
    if let Err(error) = peers.address.call_within(wait, ToPeers::WaitForLeaving).await {
        warn!(%error, "stopping before other nodes have drained; they may repeat events");
    }
}
