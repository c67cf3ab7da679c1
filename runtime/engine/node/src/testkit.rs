//! Runs a whole node in a test, with a memory disk and a paused clock.
//!
//! Two things differ from a real node: the core has no threads of its own, and the log is written
//! inline, because a paused clock advances while another thread works.

mod instance;

mod network;

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tidings_actors::error::CommandError;
use tidings_actors::lifecycle::check_services;
use tidings_actors::lifecycle::wiring::{ProcessActors, ProcessOptions};
use tidings_actors::process::{Profile, Runtimes};
use tidings_actors::service::ServiceSpec;
use tidings_actors::time::clock::RuntimeClock;
use tidings_actors::time::clock_agreement::difference_ms;
use tidings_core::Input;
use tidings_log::{Disk, Identity, LogOptions, MemoryDisk, OpenedLog};
use tidings_replica::{RecoveredLog, Replica as ReplicaCore, ReplicaOptions};
use tidings_types::backoff::Backoff;
use tidings_types::effect::CommandReply;
use tidings_types::id::{ClusterId, Incarnation, NodeId, ProcessId};
use tidings_types::layout::command::Command;
use tidings_types::limits::{
    ARCHIVE_FILE_BYTES, DRAIN_TIMEOUT, PAYLOAD_BYTES_DEFAULT, TRACKED_POOL_EVENTS, WIPE_WITHIN,
};
use tidings_types::offset::LogIndex;
use tidings_types::retention::Retention;
use tidings_types::seam::{Clock, TurnTime};
use tokio::runtime::Handle;
use tokio::time::sleep;

use crate::handle::NodeHandle;
use crate::lifecycle::StartError;
use crate::lifecycle::wiring::{NodeSetup, OpenReplica, wire};
use crate::observer::Observer;
use crate::storage::log_writer::LogWriter;

pub use instance::TestInstanceCore;
pub use network::TestNetwork;

/// The size of a segment, which is small, so that tests use several segments.
const SEGMENT_BYTES: u64 = 8 * 1024 * 1024;
/// How often [`TestCore::advance`] checks a busy node.
const BUSY_POLL: Backoff = Backoff::new(Duration::from_millis(1), Duration::from_millis(100));
/// How long past its end it waits for running work.
const OVERRUN_MAX: Duration = Duration::from_secs(10);

/// Disk of a node in memory.
pub type TestDisk = MemoryDisk;

/// Options of a node in memory. The default is a lone node on an empty disk, without services.
pub struct TestOptions {
    pub node: NodeId,
    /// Connects the nodes of a cluster.
    pub network: Option<TestNetwork>,
    /// An empty disk, or the disk of an earlier node.
    pub disk: Arc<TestDisk>,
    /// The directory for the data of its services.
    pub data: PathBuf,
    pub services: Vec<ServiceSpec>,
    /// The threads of its services. By default, they run on the caller's runtime.
    pub services_runtime: Option<Handle>,
    pub observer: Arc<dyn Observer>,
    /// The time that the clock of its machine shows. By default, it shows the time of the network.
    pub wall_ms: Option<u64>,
    /// Scales the leases of group members. A test in real time needs more than 1 on a busy machine.
    pub timeout_factor: u32,
    /// The disk space that the log keeps in reserve. With 0, the default, the node ignores its free space.
    pub free_bytes_kept: u64,
    /// When events are archived and deleted. By default, they stay in the log forever.
    pub retention: Retention,
}

impl Default for TestOptions {
    fn default() -> Self {
        Self {
            node: NodeId::new(1),
            network: None,
            disk: Arc::default(),
            data: "nowhere".into(),
            services: Vec::new(),
            services_runtime: None,
            observer: Arc::new(()),
            wall_ms: None,
            timeout_factor: 1,
            free_bytes_kept: 0,
            retention: Retention::FOREVER,
        }
    }
}

/// A node in memory. A test can restart it on its disk.
pub struct TestCore {
    /// Access to the node.
    pub handle: NodeHandle,
    /// The node's disk, which survives [`TestCore::crash`].
    pub disk: Arc<MemoryDisk>,
    clock: Arc<RuntimeClock>,
    actors: ProcessActors,
    data: PathBuf,
    node: NodeId,
    network: Option<TestNetwork>,
}

impl fmt::Debug for TestCore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TestCore").field("handle", &self.handle).finish_non_exhaustive()
    }
}

impl TestCore {
    /// Starts a node. At first, all nodes of a cluster must run before one of them is ready.
    ///
    /// # Errors
    /// If the disk cannot be used, or the services have invalid or conflicting options.
    pub async fn start(options: TestOptions) -> Result<Self, StartError> {
        let TestOptions {
            timeout_factor,
            node,
            network,
            disk,
            data,
            services,
            services_runtime,
            observer,
            wall_ms,
            free_bytes_kept,
            retention,
        } = options;
        check_services(&services, node.into())?;
        let clock = Arc::new(RuntimeClock::start());
        if let Some(wall_ms) = wall_ms.or_else(|| network.as_ref().map(TestNetwork::wall_ms)) {
            clock.set_wall_clock(difference_ms(wall_ms, clock.wall_ms()));
        }
        let cluster = ClusterId::new([1; 16]);
        let fresh = Identity { cluster, node, incarnation: Incarnation::default() };
        let shared: Arc<dyn Disk> = Arc::<MemoryDisk>::clone(&disk);
        let first_voters = network.as_ref().map_or_else(|| vec![node], |it| it.first_voters(node));
        let log_options =
            LogOptions { first_voters, free_bytes_kept, ..LogOptions::small(SEGMENT_BYTES) };
        let opened = tidings_log::open(Arc::clone(&shared), log_options, fresh)?;
        let OpenedLog { identity, log, writer, checkpoint, hard_state, purged, replay } = opened;

        let options = ReplicaOptions { retention, ..ReplicaOptions::new(node, node.get().into()) };
        let now = TurnTime { mono: clock.now(), wall_ms: clock.wall_ms() };
        let mut outputs = Vec::new();
        let recovered = RecoveredLog { log, checkpoint, hard_state, purged, replay };
        let core = Box::new(ReplicaCore::open(options, recovered, now, &mut outputs)?);
        let profile = Profile {
            cluster: identity.cluster,
            id: ProcessId { node, incarnation: identity.incarnation },
            owner: node.into(),
            data_dir: data.clone(),
            credential: None,
            started: Duration::ZERO,
            timeout_factor: network.is_some().then_some(timeout_factor),
        };
        let runtimes = Runtimes {
            services: services_runtime.unwrap_or_else(Handle::current),
            ..Runtimes::all_on(&Handle::current())
        };
        // Each start needs other producer ids, as on a real node.
        let seed = identity.incarnation.get() << 32 | u64::from(node.get());
        let process =
            ProcessOptions::new(profile, runtimes, Arc::<RuntimeClock>::clone(&clock), seed);
        let setup = NodeSetup {
            observer,
            reads_inline: true,
            payload_bytes: PAYLOAD_BYTES_DEFAULT,
            tracked_events: TRACKED_POOL_EVENTS,
            backup_file_bytes: ARCHIVE_FILE_BYTES,
            retention,
            wipe_within: WIPE_WITHIN,
            drain_timeout: DRAIN_TIMEOUT,
            carrier: network.as_ref().map(|network| network.carrier(node)),
            instances_address: None,
            test_clock: None,
            client_clock: Arc::<RuntimeClock>::clone(&clock),
        };
        let writer = LogWriter::Inline(Box::new(writer));
        let opened = OpenReplica { replica: core, outputs, writer, disk: shared };
        let (actors, handle) = wire(process, setup, opened, services).await;
        if let Some(network) = &network {
            network.join(handle.clone());
        }
        Ok(Self { handle, disk, clock, actors, data, node, network })
    }

    /// Moves the node's wall clock by `by_ms`. Its monotonic clock is not affected.
    pub fn set_wall_clock(&self, by_ms: i64) {
        self.clock.set_wall_clock(by_ms);
    }

    /// Lets time pass on a lone node. The clock jumps only while the node is idle, and only as far as its next work.
    ///
    /// # Panics
    /// If the node is part of a cluster, or does not reply.
    pub async fn advance(&self, by: Duration) {
        assert!(
            self.network.is_none(),
            "only a lone node can skip time; in a cluster, sleep instead"
        );
        let end = self.clock.now() + by;
        let mut poll = BUSY_POLL;
        while self.clock.now() < end + OVERRUN_MAX {
            // The actor's own timer knows nothing of a jump.
            self.handle.pubsub().tell(Input::Wake);
            sleep(poll.next_delay()).await;
            let left = end.saturating_sub(self.clock.now());
            let clock = Arc::clone(&self.clock);
            let skipping = self.handle.parts.replica.inspect(move |process| {
                let now = TurnTime { mono: clock.now(), wall_ms: clock.wall_ms() };
                let idle = process.next_work(now).map_or(Duration::MAX, |next| next.after);
                clock.skip(idle.min(left));
                idle
            });
            let idle = skipping.await.unwrap_or_else(|error| panic!("advance: {error}"));
            if idle.is_zero() {
                continue;
            }
            if left.is_zero() {
                return;
            }
            poll = BUSY_POLL;
        }
    }

    /// The time that the wall clock of the node's machine shows, in milliseconds since 1970.
    pub fn system_wall_ms(&self) -> u64 {
        self.clock.wall_ms()
    }

    /// Runs a command and waits until it is applied. This includes commands without an API call.
    ///
    /// # Errors
    /// If the command is refused, or the node does not reply.
    pub async fn command(&self, command: Command) -> Result<CommandReply, CommandError> {
        self.handle.pubsub().run(command).await
    }

    /// Log indexes up to which the log can be purged, oldest first.
    ///
    /// # Panics
    /// If the node does not reply.
    pub async fn checkpoints(&self) -> Vec<LogIndex> {
        let checkpoints =
            self.handle.read_state(|state| state.retention().checkpoints().collect()).await;
        checkpoints.unwrap_or_else(|error| panic!("checkpoints: {error}"))
    }

    /// Deletes all settled events, as retention does when they have expired.
    ///
    /// # Panics
    /// If the node does not reply.
    pub async fn trim(&self) {
        let trimmed = self.command(Command::Trim { retention: Retention::NONE }).await;
        trimmed.map(drop).unwrap_or_else(|error| panic!("trim: {error}"));
    }

    /// Directory for data of the node's services.
    pub fn data(&self) -> &PathBuf {
        &self.data
    }

    /// Stops the node after its handlers have finished and their outcomes are committed.
    pub async fn drain(self) -> Arc<MemoryDisk> {
        self.actors.drain(Duration::from_secs(60)).await;
        self.stop().await;
        self.disk
    }

    /// Stops the node like SIGKILL and a power failure: unsynced data is lost.
    pub async fn crash(self) -> Arc<MemoryDisk> {
        self.stop().await;
        self.disk.crash();
        self.disk
    }

    async fn stop(&self) {
        if let Some(network) = &self.network {
            network.leave(self.node);
        }
        self.actors.stop().await;
    }
}
