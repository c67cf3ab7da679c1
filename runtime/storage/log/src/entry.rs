//! Raft entries and hard state as the log stores them.

use bytes::Bytes;
use tidings_types::id::NodeId;
use tidings_types::offset::{EntryId, LogIndex, Term};

/// A Raft entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogEntry {
    pub index: LogIndex,
    pub term: Term,
    /// Entry type of the Raft library; 0 for normal entries.
    pub kind: u8,
    pub data: Bytes,
}

impl LogEntry {
    pub const fn id(&self) -> EntryId {
        EntryId { index: self.index, term: self.term }
    }
}

/// Raft state that must survive a restart.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HardState {
    /// The newest known term.
    pub term: Term,
    /// The candidate that got this node's vote in that term.
    pub vote: Option<NodeId>,
    /// Index of the last entry known to be committed.
    pub commit: LogIndex,
}
