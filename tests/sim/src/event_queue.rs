//! Events of a simulation, and the queue that orders them by time.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use bytes::Bytes;
use tidings_core::Message;
use tidings_core::compression::CompressedBatch;
use tidings_node_core::{Task, TaskResult};
use tidings_types::id::NodeId;
use tidings_types::layout::command::Command;

use crate::check::group_model::Place;
use crate::fault::Fault;
use crate::links::Admission;
use crate::net::Shape;
use crate::workers::WorkerKey;

/// An event of the simulation.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "most events are `To`, so a box would only add work")]
pub(crate) enum SimEvent {
    /// An event for this start of a node's process. Ignored after it has ended.
    To {
        node: usize,
        start: u32,
        event: ProcessEvent,
    },
    /// A Raft message arrives, at whichever process runs on the node.
    Arrives {
        node: usize,
        from: NodeId,
        bytes: Bytes,
    },
    Start(usize),
    /// Time passes for the repair that this start of a node waits for.
    RepairTick {
        node: usize,
        start: u32,
    },
    /// A corrupted node checks all its files.
    Scrub(usize),
    /// The suspension of a node ends.
    Resume(usize),
    /// A publisher calls a node.
    Call,
    Fault(Fault),
    /// A network cut ends.
    EndCut(u64),
    /// A flapping cut starts again, `left` more times.
    Flap {
        shape: Shape,
        for_us: u64,
        left: u64,
    },
    /// A full disk has free space again.
    SpaceFreed(usize),
    /// Connects processes without a link.
    Connect,
    /// The operator sends the next command, if there is one.
    Operate,
    /// The operator gets a command to send.
    Request(Box<Command>),
    /// All faults end.
    Heal,
    /// Checks whether the run is finished.
    CheckFinished,
}

impl SimEvent {
    /// The node at which it happens, if it is for one node.
    pub(crate) const fn node(&self) -> Option<usize> {
        match *self {
            Self::To { node, .. }
            | Self::Arrives { node, .. }
            | Self::RepairTick { node, .. }
            | Self::Start(node)
            | Self::Scrub(node)
            | Self::Resume(node)
            | Self::SpaceFreed(node) => Some(node),
            _ => None,
        }
    }
}

/// An event for one process.
#[derive(Debug)]
pub(crate) enum ProcessEvent {
    /// The process's timer fires.
    Wake,
    /// Postponed delivery continues.
    Deliver,
    /// The log thread writes a mark if it has been idle.
    Mark,
    /// The current log write is complete.
    Written,
    /// The oldest pending checkpoint is written.
    CheckpointWritten,
    /// A disk read is complete.
    Read(Task),
    /// The result of a read of the store arrives. The store may have changed since.
    StoreRead(TaskResult),
    /// Another thread has compressed a batch.
    Compressed(CompressedBatch),
    /// A Raft message of another replica.
    Raft { from: NodeId, bytes: Bytes },
    /// A link to another process is up. If that process is an instance, it has an admission.
    LinkUp { peer: NodeId, link: u64, admission: Option<Admission> },
    /// A message arrives over a link.
    Link { link: u64, message: Message },
    /// The process notices that a link has ended. `is_reset` if the other process has crashed.
    LinkDown { link: u64, is_reset: bool },
    /// The process's services join their groups.
    Join,
    /// A worker is notified, because its process has a member lease again.
    Notify { worker: WorkerKey },
    /// The handler of a worker returns.
    Handled { worker: WorkerKey, run: u64 },
    /// A handler call ends in a run with a late deploy.
    LateHandled { worker: WorkerKey, run: u64, place: Place },
    /// A handler with steps goes on.
    Job { worker: WorkerKey, run: u64 },
    /// A handler with steps stops waiting for them.
    JobOverdue { worker: WorkerKey, run: u64 },
    /// A worker notices that events of its batch are cancelled.
    Interrupt { worker: WorkerKey, run: u64 },
    /// A worker starts.
    WorkerUp { worker: WorkerKey },
    /// A process that drains stops if it is done or if this time has come. It starts again after the
    /// other time.
    StopDrained { until_us: u64, down_us: u64 },
}

/// Events ordered by time. Events at the same time keep their insertion order.
#[derive(Default)]
pub(crate) struct EventQueue {
    /// Time, insertion number and index in `slots`. Events are large, so they are stored outside of
    /// the heap, which moves its items.
    heap: BinaryHeap<Reverse<(u64, u64, usize)>>,
    slots: Vec<Option<SimEvent>>,
    free: Vec<usize>,
    n_put: u64,
}

impl EventQueue {
    pub(crate) fn put(&mut self, at_us: u64, event: SimEvent) {
        self.n_put += 1;
        let slot = self.free.pop().unwrap_or(self.slots.len());
        match self.slots.get_mut(slot) {
            Some(free) => *free = Some(event),
            None => self.slots.push(Some(event)),
        }
        self.heap.push(Reverse((at_us, self.n_put, slot)));
    }

    pub(crate) fn take(&mut self) -> Option<(u64, SimEvent)> {
        let Reverse((at_us, _, slot)) = self.heap.pop()?;
        self.free.push(slot);
        let event = self.slots.get_mut(slot)?.take()?;
        Some((at_us, event))
    }
}
