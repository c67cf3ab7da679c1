//! Interface of the subjects that crash enumeration runs, crashes and restarts.

use tidings_log::disk::Disk;
use tidings_log::{Identity, LogOptions, MemoryDisk, OpenError, OpenedLog, ReadError, WriteError};
use tidings_store::StoreError;
use tidings_types::id::{ClusterId, Incarnation, NodeId};

/// The size of a segment. It is small, so that a short run uses many segments.
const SEGMENT_BYTES: u64 = 16 << 10;

/// Why a run stopped early.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Stop {
    /// A disk call failed.
    Disk(String),
    /// The subject refused to start or to read, because of the data that it found on disk.
    Refused(String),
    /// An invariant is violated.
    Wrong(String),
}

impl Stop {
    pub(crate) fn wrong(why: impl Into<String>) -> Self {
        Self::Wrong(why.into())
    }

    pub(crate) fn into_text(self) -> String {
        match self {
            Self::Disk(text) | Self::Refused(text) | Self::Wrong(text) => text,
        }
    }
}

impl From<std::io::Error> for Stop {
    fn from(error: std::io::Error) -> Self {
        Self::Disk(error.to_string())
    }
}

impl From<WriteError> for Stop {
    fn from(error: WriteError) -> Self {
        Self::Disk(error.to_string())
    }
}

impl From<ReadError> for Stop {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::Io { .. } | ReadError::Unreadable { .. } => Self::Disk(error.to_string()),
            _ => Self::Refused(error.to_string()),
        }
    }
}

impl From<StoreError> for Stop {
    fn from(error: StoreError) -> Self {
        match error {
            StoreError::Io { .. }
            | StoreError::SyncFailed { .. }
            | StoreError::NoCapacityForCopy { .. } => Self::Disk(error.to_string()),
            StoreError::Corrupted { .. } | StoreError::Foreign { .. } => {
                Self::Refused(error.to_string())
            }
            StoreError::CatchingUp { .. } | StoreError::WouldBlock => {
                Self::Wrong(error.to_string())
            }
        }
    }
}

impl From<OpenError> for Stop {
    fn from(error: OpenError) -> Self {
        match error {
            OpenError::Io { .. } => Self::Disk(error.to_string()),
            _ => Self::Refused(error.to_string()),
        }
    }
}

/// How an undisturbed run ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ending {
    /// Clean shutdown.
    Closed,
    /// Killed while idle, when a mark covers the last batch.
    Idle,
}

/// A node or a part of a node. It remembers across crashes which data was acknowledged.
pub(crate) trait CrashSubject {
    /// Runs all steps on an empty disk.
    fn run(&mut self, disk: &MemoryDisk, ending: Ending) -> Result<(), Stop>;

    /// Restarts after a crash, compares the state with the data that was acknowledged, and runs a
    /// few more steps.
    fn restart(&mut self, disk: &MemoryDisk) -> Result<(), Stop>;
}

/// Checks that each start has a new incarnation number.
#[derive(Debug, Default)]
pub(crate) struct Starts {
    last: Option<Incarnation>,
}

impl Starts {
    /// Opens the log of the node.
    pub(crate) fn open(&mut self, disk: &MemoryDisk) -> Result<OpenedLog, Stop> {
        let cluster = ClusterId::new([7; 16]);
        let node = NodeId::new(1);
        let fresh = Identity { cluster, node, incarnation: Incarnation::default() };
        let disk: std::sync::Arc<dyn Disk> = std::sync::Arc::new(disk.clone());
        let options =
            LogOptions { first_voters: vec![fresh.node], ..LogOptions::small(SEGMENT_BYTES) };
        let opened = tidings_log::open(disk, options, fresh)?;
        let found = opened.identity.incarnation;
        if self.last.is_some_and(|last| found <= last) {
            return Err(Stop::wrong(format!("{found} follows {:?}", self.last)));
        }
        self.last = Some(found);
        Ok(opened)
    }
}
