//! Workers of a process, and how their handlers end.

use std::time::Duration;

use tidings_core::worker_batches::entry_view::{EntryView, NameRange};
use tidings_core::worker_batches::{Delivery, DeliveryResult, WorkerBatches};
use tidings_types::id::{GroupId, TopicId, WorkerId};
use tidings_types::layout::command::PoisonEvent;
use tidings_types::layout::entries::MapEntry;
use tidings_types::offset::Offset;
use tidings_types::step::{Step, StepAction, StepResult};

/// A worker, by its group and number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct WorkerKey {
    pub(crate) group: GroupId,
    pub(crate) worker: WorkerId,
}

/// An event in the subscription of one group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct GroupEvent {
    pub(crate) group: GroupId,
    pub(crate) topic: TopicId,
    pub(crate) offset: Offset,
}

impl GroupEvent {
    pub(crate) const fn of(group: GroupId, delivery: &Delivery) -> Self {
        Self { group, topic: delivery.topic, offset: delivery.offset }
    }
}

/// Timeout of a handler for one event.
pub(crate) const HANDLER_TIMEOUT: Duration = Duration::from_millis(1_500);

/// A worker. Its batches survive its crash.
#[derive(Debug, Default)]
pub(crate) struct Worker {
    pub(crate) batches: WorkerBatches,
    pub(crate) is_up: bool,
    /// Number of its newest start.
    pub(crate) start: u64,
    /// The start that receives deliveries. Deliveries for an earlier start are lost.
    pub(crate) known_start: u64,
    /// A counter that rises with each start and each event, to ignore outdated `Handled` events.
    pub(crate) run: u64,
    /// The events of the running handler call, and how each of them will end.
    pub(crate) endings: Vec<(Delivery, HandlerEnding)>,
    /// The running handler, while it is busy with its steps. Its ending is chosen after them.
    pub(crate) job: Option<Job>,
    /// The batch that has started, as noted for the next process.
    pub(crate) started: Vec<PoisonEvent>,
    /// The entries of the key whose events it handles.
    pub(crate) entries: EntryView,
    /// What the running handler has done with them.
    pub(crate) entry_ops: Vec<EntryOp>,
}

impl Worker {
    /// Whether deliveries reach the worker.
    pub(crate) const fn is_reached(&self) -> bool {
        self.is_up && self.start == self.known_start
    }
}

/// An attempt of a handler with steps.
#[derive(Debug)]
pub(crate) struct Job {
    pub(crate) started_us: u64,
    /// The steps that it has yet to call. The last one is next.
    pub(crate) names: Vec<&'static str>,
    /// The number of its event's steps that were confirmed at its start.
    pub(crate) n_confirmed: usize,
    /// The request that it sends next, or that has no reply yet.
    pub(crate) request: Option<StepAction>,
    /// The failures that the handler has seen, and that no step has followed yet.
    pub(crate) unhandled: Vec<Step>,
    /// A call number above those of all earlier attempts.
    pub(crate) n_calls: u32,
}

impl Job {
    /// Shows a recorded step to the handler.
    pub(crate) fn see(&mut self, step: &Step) {
        if matches!(step.result, StepResult::Failed(_)) && !step.history.is_handled {
            self.unhandled.push(step.clone());
        }
    }
}

/// One use of the maps of a key by a handler. A read has what the handler has found.
#[derive(Clone, Debug)]
pub(crate) enum EntryOp {
    Set { map: &'static str, name: &'static str, entry: MapEntry },
    Remove { map: &'static str, name: &'static str },
    Clear { map: &'static str },
    ClearAll,
    Get { map: &'static str, name: &'static str, found: Option<MapEntry> },
    Range { map: &'static str, range: NameRange, found: Vec<(String, MapEntry)> },
    Count { map: &'static str, found: u64 },
}

impl EntryOp {
    pub(crate) const fn is_read(&self) -> bool {
        matches!(self, Self::Get { .. } | Self::Range { .. } | Self::Count { .. })
    }
}

/// How a handler will end.
#[derive(Clone, Debug)]
pub(crate) enum HandlerEnding {
    /// The handler returns this result.
    Returns(DeliveryResult),
    /// The handler panics, or hangs until its timeout.
    Crashes,
    /// The handler crashes the whole process.
    EndsProcess,
}
