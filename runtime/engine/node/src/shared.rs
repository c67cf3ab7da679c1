//! State shared by the actors and handles of a node: identity, clock, disk, tables and metrics.

pub(crate) mod backlogs;
pub(crate) mod blocked_services;
pub mod bridge_status;
pub(crate) mod client_stall;
pub(crate) mod credentials;
pub(crate) mod decode_failures;
pub(crate) mod group_table;
pub(crate) mod keyed_semaphore;
pub(crate) mod known_readers;
pub(crate) mod member_lease;
pub(crate) mod pool_sizes;
pub(crate) mod read_models;
pub(crate) mod running_backups;
pub(crate) mod running_file;
pub(crate) mod schema_table;
pub mod service_failure;
pub(crate) mod service_registry;
pub mod shares;
pub(crate) mod shortages;
pub(crate) mod suspensions;
pub mod topic_store;
pub(crate) mod topics;
pub mod turns;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use tidings_core::Leader;
use tidings_core::producer::OpenBatches;
use tidings_link::{Body, Carrier};
use tidings_log::{Disk, Identity, Reader};
use tidings_store::Store;
use tidings_types::cell::{CellSettings, READER_PREFIX};
use tidings_types::id::{NodeId, TopicId};
use tidings_types::name::{CredentialName, GroupName, GroupOwner, TopicName};
use tidings_types::retention::Retention;
use tidings_types::seam::Clock;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinError;

use crate::messages::instance_links::InstanceLinks;
use crate::messages::instance_question::LastError;
use crate::messages::peer_message::PeerMessage;
use crate::messages::relay::Relay;
use crate::messages::uplink::Uplink;
use crate::shared::backlogs::Backlogs;
use crate::shared::blocked_services::Blockage;
use crate::shared::bridge_status::BridgeStatus;
use crate::shared::credentials::CredentialTable;
use crate::shared::group_table::GroupTable;
use crate::shared::keyed_semaphore::KeyedSemaphore;
use crate::shared::known_readers::KnownReaders;
use crate::shared::member_lease::MemberLease;
use crate::shared::read_models::ReadModels;
use crate::shared::running_backups::RunningBackups;
use crate::shared::running_file::RunningFile;
use crate::shared::schema_table::SchemaTable;
use crate::shared::service_failure::ServiceFailure;
use crate::shared::service_registry::{ServiceRegistry, ServiceState};
use crate::shared::shares::Shares;
use crate::shared::shortages::Shortages;
use crate::shared::suspensions::Suspensions;
use crate::shared::topic_store::TopicStore;
use crate::shared::topics::TopicTable;
use crate::shared::turns::Turns;
use crate::telemetry::metrics::Metrics;
use crate::telemetry::observer::Observer;
use crate::time::clock::{SkippingClock, TestSource};
use crate::time::clock_agreement::ClockStatus;
use crate::time::cluster_time::ClusterTime;

pub(crate) struct Shared {
    pub(crate) identity: Identity,
    pub(crate) name: String,
    /// The owner of this process's own groups. Its name ends the names of the groups of broadcast services.
    pub(crate) owner: GroupOwner,
    pub(crate) data: PathBuf,
    /// The clock whose wall time is the time on which the nodes agree.
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) clock_status: Mutex<ClockStatus>,
    pub(crate) started: Duration,
    /// The log and the store; `None` in an instance.
    pub(crate) storage: Option<Storage>,
    /// Runtime for HTTP, reads and everything else but the PubSub actor and services.
    pub(crate) core: Handle,
    /// Runtime of the user's threads, for supervisors, workers and routes.
    pub(crate) services_runtime: Handle,
    /// Whether events are read on the caller's thread. Tests need it, because a paused clock
    /// advances while another thread reads.
    pub(crate) reads_inline: bool,

    pub(crate) batches: Arc<OpenBatches>,
    pub(crate) topics: TopicTable,
    pub(crate) schemas: SchemaTable,
    pub(crate) groups: GroupTable,
    pub(crate) known_readers: KnownReaders,
    /// The cell in the settings of a node. An instance learns it from the leader.
    pub(crate) cell: watch::Sender<Option<CellSettings>>,
    /// Whether an instance has got its first view of the cluster.
    pub(crate) has_view: AtomicBool,
    pub(crate) backlogs: Backlogs,
    pub(crate) registry: Arc<ServiceRegistry>,
    /// The status of each bridge of this process.
    pub(crate) bridges: BTreeMap<GroupName, Arc<BridgeStatus>>,
    /// Stores some topics in place of the log.
    pub(crate) store: Option<Arc<dyn TopicStore>>,
    pub(crate) observer: Arc<dyn Observer>,
    pub(crate) shortages: Arc<Shortages>,
    /// Why the last checkpoint or snapshot could not be written.
    pub(crate) checkpoint_error: Mutex<Option<String>>,
    /// Why the last change of the archive has failed.
    pub(crate) archive_error: Mutex<Option<String>>,
    /// Why the last write to the store, or the last check of its file, has failed.
    pub(crate) store_error: Mutex<Option<String>>,
    /// Why the last step of a wipe has failed.
    pub(crate) wipe_error: Mutex<Option<String>>,
    pub(crate) backups: RunningBackups,
    /// Other nodes that have said that they halt, with their reasons.
    pub(crate) halted: Mutex<BTreeMap<NodeId, String>>,
    pub(crate) credentials: CredentialTable,
    pub(crate) shares: Shares,
    pub(crate) turns: Turns,
    /// The bytes that the instances of each credential may still put into the mailbox of the PubSub actor.
    pub(crate) inbound_room: KeyedSemaphore<CredentialName>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) cluster_time: ClusterTime,
    pub(crate) suspensions: Suspensions,
    pub(crate) running: Arc<RunningFile>,
    pub(crate) member_lease: Arc<MemberLease>,
    /// The links to other nodes; `None` on a lone node.
    pub(crate) carrier: Option<Arc<dyn Carrier>>,
    /// The carrier of an instance; `None` in a node, and in an instance that a node hosts.
    pub(crate) uplink: Option<Arc<Uplink>>,
    /// The instances that are linked to this node.
    pub(crate) instances: InstanceLinks,
    /// The links of the instances that nodes host for clients over HTTP.
    pub(crate) relay: Arc<Relay>,
    /// Set once this node listens for instances.
    pub(crate) instances_address: OnceLock<SocketAddr>,
    /// The source of `clock`, if this node is in test mode.
    pub(crate) test_clock: OnceLock<Arc<SkippingClock>>,
    /// That clock does not jump while events of this source are under way.
    pub(crate) test_source: OnceLock<Box<dyn TestSource>>,
    /// Scales the member leases; `None` if no other process can run a group.
    pub(crate) timeout_factor: Option<u32>,
    /// The latest error of an instance, for its report.
    pub(crate) last_error: Mutex<Option<LastError>>,
    /// Wall time of the last erasure that this process has learned of, or 0.
    pub(crate) erased_at_ms: AtomicU64,
    /// Which node leads.
    pub(crate) leader: Mutex<Leader>,
    /// Answers HTTP requests that other nodes send to the leader.
    pub(crate) http: OnceLock<RequestHandler>,
    /// Answers the questions of the admins of other nodes.
    pub(crate) admin: OnceLock<RequestHandler>,
    /// Whether the log has the events that ran when the last process crashed.
    pub(crate) is_crash_reported: watch::Sender<bool>,
    pub(crate) retention: Retention,
    pub(crate) wipe_within: Duration,
    pub(crate) is_draining: AtomicBool,
    /// Whether all events of its services are settled, and it has handed over.
    pub(crate) is_drained: AtomicBool,
    pub(crate) read_models: ReadModels,
    /// The result of the last check for blocked handlers.
    pub(crate) blockage: Mutex<Blockage>,
    /// The first failure that must end the process.
    pub(crate) failure: watch::Sender<Option<ServiceFailure>>,
}

/// The log and the store of a node.
pub(crate) struct Storage {
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) reader: Reader,
    pub(crate) store: Store,
}

/// Takes a request of another node and gives the response. An empty response declines the request.
pub(crate) type RequestHandler =
    Box<dyn Fn(Bytes) -> Pin<Box<dyn Future<Output = Vec<u8>> + Send>> + Send + Sync>;

impl Shared {
    pub(crate) const fn is_instance(&self) -> bool {
        self.identity.node.is_instance()
    }

    /// The log and the store of this node.
    ///
    /// # Panics
    /// In an instance. The crate for authors gives its services no way to read or administer a log.
    pub(crate) const fn storage(&self) -> &Storage {
        self.storage.as_ref().expect("only a node has a log")
    }

    /// Runs a read that can wait for the disk on the blocking pool, or inline in tests.
    pub(crate) async fn run_blocking<T: Send + 'static>(
        &self,
        read: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, JoinError> {
        if self.reads_inline { Ok(read()) } else { self.core.spawn_blocking(read).await }
    }

    pub(crate) fn is_draining(&self) -> bool {
        self.is_draining.load(Ordering::Relaxed)
    }

    pub(crate) fn last_error(&self) -> Option<LastError> {
        self.last_error.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Keeps the latest error of an instance, and returns whether the message differs from the last one.
    pub(crate) fn note_error(&self, message: String) -> bool {
        let mut last = self.last_error.lock().unwrap_or_else(PoisonError::into_inner);
        let is_new = last.as_ref().is_none_or(|last| last.message != message);
        *last = Some(LastError { at_ms: self.clock.wall_ms(), message });
        is_new
    }

    /// Forgets the texts that may quote the events of an erasure at this wall time. `is_erased` gets the hash of a key.
    pub(crate) fn forget_erased(&self, erased_at_ms: u64, is_erased: &dyn Fn(u64) -> bool) {
        self.observer.erased(is_erased);
        self.registry.forget_error_texts(is_erased);
        self.instances.forget_error_texts();
        self.bridges.values().for_each(|bridge| bridge.forget_error_text());
        self.backlogs.clear();
        *self.last_error.lock().unwrap_or_else(PoisonError::into_inner) = None;
        self.erased_at_ms.store(erased_at_ms, Ordering::Relaxed);
    }

    pub(crate) fn erased_at_ms(&self) -> u64 {
        self.erased_at_ms.load(Ordering::Relaxed)
    }

    /// Asks the program to end the process.
    pub(crate) fn fail(&self, failure: ServiceFailure) {
        self.failure.send_modify(|first| *first = first.take().or(Some(failure)));
    }

    pub(crate) fn leader(&self) -> Leader {
        *self.leader.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn lock_blockage(&self) -> MutexGuard<'_, Blockage> {
        self.blockage.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The groups of which this process could take more events.
    pub(crate) fn served_groups(&self) -> Vec<GroupName> {
        if self.is_draining() {
            return Vec::new();
        }
        let blockage = self.lock_blockage().clone();
        self.registry.read(|services| {
            let running = services.iter().filter(|(_, it)| it.state == ServiceState::Running);
            running
                .map(|(group, _)| group)
                .filter(|it| !blockage.is_stalling(it))
                .cloned()
                .collect()
        })
    }

    /// The shared topics of a cell whose readers have not caught up with the broker. Only the leader reads, so on
    /// another node these are all shared topics.
    pub(crate) fn topics_behind_broker(&self) -> Vec<TopicName> {
        let behind = self.bridges.iter().filter(|(_, status)| !status.has_caught_up());
        let topics = behind.filter_map(|(group, _)| group.as_str().strip_prefix(READER_PREFIX));
        topics.filter_map(|topic| TopicName::new(topic).ok()).collect()
    }

    pub(crate) fn lock_halted(&self) -> MutexGuard<'_, BTreeMap<NodeId, String>> {
        self.halted.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sends a message to another process, if there is a link.
    pub(crate) fn send(&self, to: NodeId, message: PeerMessage) {
        if to.is_instance() {
            self.instances.send(to, Body::encoding(message));
        } else if let Some(carrier) = &self.carrier {
            carrier.send(to, Body::encoding(message));
        }
    }

    /// The name by which users know a topic, or its id if the name is unknown.
    pub(crate) fn topic_text(&self, topic: TopicId) -> String {
        self.topics.name(topic).map_or_else(|| topic.to_string(), |name| name.shown().to_owned())
    }
}
