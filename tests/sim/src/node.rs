//! A simulated node: its disk, and its process while it runs.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use tidings_core::error::BatchResult;
use tidings_core::producer::OpenBatches;
use tidings_log::{Reader, WriteJob, Writer};
use tidings_node_core::{NodeInput, NodeProcess, Task};
use tidings_replica::{Replica, StartRepair};
use tidings_types::id::{GroupId, InstanceNonce, NodeId};
use tidings_types::layout::command::PoisonEvent;
use tidings_types::offset::{LogIndex, TopicOffset};
use tidings_types::sync::{BatchCell, ByteGate};

use crate::check::group_model::Place;
use crate::disk::SimDisk;
use crate::event_queue::ProcessEvent;
use crate::links::Admission;
use crate::process::AnyProcess;
use crate::workers::{GroupEvent, Worker, WorkerKey};

/// Rate of an exact clock.
pub(crate) const CLOCK_RATE: u64 = 1_000;

/// A node of the cluster, or a machine that runs one service instance after the other.
pub(crate) struct Node {
    /// The id of the node; on a machine of instances, the id of the latest instance.
    pub(crate) id: NodeId,
    /// Voters of the first configuration, used while the log is empty.
    pub(crate) voters: Vec<NodeId>,
    /// The disk, or `None` on a machine of instances.
    pub(crate) disk: Option<SimDisk>,
    /// The nonce of the current instance, from its first dial on.
    pub(crate) nonce: Option<InstanceNonce>,
    /// The admission of the instance, while one is running.
    pub(crate) admission: Option<Admission>,
    /// An older copy of the disk, like a backup.
    pub(crate) copy: Option<SimDisk>,
    /// Whether the disk was replaced by an older copy. The replica may then report corruption.
    pub(crate) is_rolled_back: bool,
    /// Whether a bit of the disk was flipped, and the replica has not made up for it yet.
    pub(crate) is_flipped: bool,
    /// Whether the disk has rotted, and the node has not healed yet.
    pub(crate) has_bit_rot: bool,
    /// The repair for which its start waits.
    pub(crate) repair: Option<StartRepair>,
    /// Whether a bit is to be flipped after its next write of events.
    pub(crate) awaits_flip: bool,
    /// Entry and hash of the batches that the replica knows to be committed, by their first event.
    pub(crate) batches: BTreeMap<TopicOffset, (LogIndex, u64)>,
    pub(crate) running: Option<Running>,
    /// Number of the current or next start. Events for an earlier start are ignored.
    pub(crate) start: u32,
    /// End of the current suspension.
    pub(crate) suspended_until: u64,
    /// Events that arrived during the suspension.
    pub(crate) deferred: VecDeque<ProcessEvent>,
    /// Rate of the monotonic clock, relative to [`CLOCK_RATE`].
    pub(crate) clock_rate: u64,
    /// Error of the wall clock.
    pub(crate) wall_skew_ms: i64,
    /// Until when the disk is slow, and the extra time per write.
    pub(crate) slow: (u64, u64),
    /// Whether the node was removed permanently.
    pub(crate) is_gone: bool,
    /// The events that its last process was handling when it crashed, until they are reported.
    pub(crate) poison_events: Vec<PoisonEvent>,
}

impl Node {
    pub(crate) fn new(id: NodeId, voters: Vec<NodeId>, has_store: bool) -> Self {
        Self {
            id,
            voters,
            disk: has_store.then(SimDisk::new),
            nonce: None,
            admission: None,
            copy: None,
            is_rolled_back: false,
            is_flipped: false,
            has_bit_rot: false,
            repair: None,
            awaits_flip: false,
            batches: BTreeMap::new(),
            running: None,
            start: 0,
            suspended_until: 0,
            deferred: VecDeque::new(),
            clock_rate: CLOCK_RATE,
            wall_skew_ms: 0,
            slow: (0, 0),
            is_gone: false,
            poison_events: Vec::new(),
        }
    }

    pub(crate) const fn is_instance(&self) -> bool {
        self.disk.is_none()
    }

    pub(crate) fn store(&self) -> Option<&Store> {
        self.running.as_ref()?.store.as_ref()
    }

    pub(crate) fn store_mut(&mut self) -> Option<&mut Store> {
        self.running.as_mut()?.store.as_mut()
    }

    pub(crate) fn replica(&self) -> Option<&Replica> {
        self.running.as_ref()?.process.as_node().map(NodeProcess::replica)
    }

    /// Whether its replica has reported that it leads.
    pub(crate) fn leads(&self) -> bool {
        self.store().is_some_and(|store| store.leads)
    }
}

/// How other processes see the end of a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Exit {
    /// The process says goodbye on its links.
    Goodbye,
    /// The operating system resets its connections.
    Reset,
    /// Its links fall silent.
    Silence,
}

/// The recipient of a reply from a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Caller {
    /// The operator, with the number of the request.
    Operator(u64),
    /// The service that joins this group.
    Service(GroupId),
    /// The publisher of this scheduled event.
    Publisher(u64),
    /// The handler with steps in this run of a worker.
    Handler { worker: WorkerKey, run: u64 },
    /// The sender does not need the reply.
    Nobody,
}

/// A publish call that waits for the result of its batch.
#[derive(Debug)]
pub(crate) struct OpenCall {
    pub(crate) cell: Arc<BatchCell<BatchResult>>,
    pub(crate) call: u64,
    /// Index of its first event in the batch.
    pub(crate) idx: u32,
}

/// A running process with its publishers, workers and log thread. All of it is lost in a crash.
pub(crate) struct Running {
    pub(crate) process: AnyProcess<Caller>,
    /// Until when its workers may start events. Set after the outputs of a step, as in a real node.
    pub(crate) member_lease_end: Duration,
    /// Inputs that it has not handled yet, like messages to an actor.
    pub(crate) inputs: VecDeque<NodeInput<Caller>>,
    /// Time of the next wake-up.
    pub(crate) wakes_at_us: Option<u64>,
    /// Whether delivery is postponed.
    pub(crate) is_delivery_postponed: bool,
    /// The newest link to each process.
    pub(crate) links: BTreeMap<NodeId, u64>,
    /// The instance that each of these links has admitted, if it leads to an instance.
    pub(crate) admissions: BTreeMap<NodeId, Admission>,
    pub(crate) store: Option<Store>,

    /// The number of its publisher in the history, which is never reused.
    pub(crate) publisher: u32,
    pub(crate) n_calls: u64,
    pub(crate) batches: Arc<OpenBatches>,
    pub(crate) gate: ByteGate,
    pub(crate) open_calls: Vec<OpenCall>,

    /// Groups that its services have requested to join.
    pub(crate) services: BTreeSet<GroupId>,
    pub(crate) workers: BTreeMap<WorkerKey, Worker>,
    /// Started workers for which the process has not handled `WorkerUp` yet, in start order.
    pub(crate) new_workers: VecDeque<(WorkerKey, u64)>,
    /// All events that were delivered to its workers.
    pub(crate) delivered: BTreeSet<GroupEvent>,
}

/// The log of a running process.
pub(crate) struct Store {
    pub(crate) reader: Reader,
    pub(crate) rows: tidings_store::Store,
    pub(crate) writer: Writer,
    /// Jobs that wait for the current write.
    pub(crate) queued: VecDeque<WriteJob>,
    /// Jobs of the current write.
    pub(crate) writing: Vec<WriteJob>,
    /// The duration of the current write.
    pub(crate) write_time: Duration,
    /// Checkpoints that are being written, oldest first.
    pub(crate) checkpoints: VecDeque<Task>,
    pub(crate) leads: bool,
    /// Events that this start has reported as settled: group, topic, offset.
    pub(crate) settled: BTreeSet<(u32, u32, u64)>,
    /// The requests whose tickets this start has reported as closed.
    pub(crate) closed_tickets: BTreeSet<Place>,
}

impl Store {
    /// Whether no write is pending.
    pub(crate) fn is_written(&self) -> bool {
        self.writing.is_empty() && self.queued.is_empty()
    }
}
