//! The record of a node's repairs, for its status: which parts wait for a good copy, and which were repaired.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;

use parking_lot::Mutex;
use tidings_types::id::{NodeId, TopicId};
use tidings_types::offset::{LogIndex, Offset};

/// The number of open repairs, and of finished repairs, that the record names.
const PARTS_MAX: usize = 16;

/// A part of a data directory that is corrupted or missing.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum CorruptedPart {
    /// The events from `first` to before `end`.
    Events { topic: TopicId, first: Offset, end: Offset },
    /// The entries from `first` to `last`.
    Entries { first: LogIndex, last: LogIndex },
    /// Rows of the store, as a phrase that names their table and their keys.
    Rows(String),
    /// A file, by its path in the data directory.
    File(String),
}

impl fmt::Display for CorruptedPart {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Events { topic, first, end } => {
                write!(f, "the events of {topic} from offset {first} to before {end}")
            }
            Self::Entries { first, last } => write!(f, "the entries {first} to {last}"),
            Self::Rows(text) | Self::File(text) => f.write_str(text),
        }
    }
}

/// The progress of a repair that has not finished.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RepairProgress {
    /// The node fetches or writes a good copy.
    Running,
    /// No peer that has replied has a good copy. The node keeps asking.
    NoCopy {
        /// The peers that have not replied, and could still have one.
        silent: Vec<NodeId>,
    },
}

/// A repair that has finished.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FinishedRepair {
    pub part: CorruptedPart,
    /// Wall time in milliseconds since 1970.
    pub at_ms: u64,
}

/// The repairs since the start of the process.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Repairs {
    /// At most 16 of the repairs that have not finished.
    pub open: BTreeMap<CorruptedPart, RepairProgress>,
    /// The latest 16 repairs, the oldest first.
    pub finished: VecDeque<FinishedRepair>,
    pub n_finished: u64,
}

/// The [`Repairs`] of a node, which all its threads share. No call blocks.
#[derive(Debug, Default)]
pub struct RepairRecord {
    repairs: Mutex<Repairs>,
}

impl RepairRecord {
    /// Notes the progress of a repair, and logs a change.
    pub fn update(&self, part: &CorruptedPart, progress: RepairProgress) {
        let open = &mut self.repairs.lock().open;
        let before = open.get(part);
        if before == Some(&progress) || before.is_none() && open.len() >= PARTS_MAX {
            return;
        }
        match &progress {
            RepairProgress::Running => tracing::info!(%part, "repairing"),
            RepairProgress::NoCopy { silent } => {
                tracing::error!(%part, ?silent, "no node that has replied has a good copy");
            }
        }
        open.insert(part.clone(), progress);
    }

    /// Notes that a part is intact again. `at_ms` is wall time in milliseconds since 1970.
    pub fn finish(&self, part: CorruptedPart, at_ms: u64) {
        tracing::warn!(%part, "repaired");
        let mut repairs = self.repairs.lock();
        repairs.open.remove(&part);
        if repairs.finished.len() == PARTS_MAX {
            repairs.finished.pop_front();
        }
        repairs.finished.push_back(FinishedRepair { part, at_ms });
        repairs.n_finished += 1;
    }

    /// Forgets an open repair that is not needed any more, for example because retention has deleted the part.
    pub fn cancel(&self, part: &CorruptedPart) {
        self.repairs.lock().open.remove(part);
    }

    pub fn get(&self) -> Repairs {
        self.repairs.lock().clone()
    }
}
