//! Replica status: role, term and log positions, for status pages and probes.

use tidings_types::id::NodeId;
use tidings_types::offset::{LogIndex, Term};

/// The state of a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicaStatus {
    pub role: Role,
    /// The leader, as far as this replica knows.
    pub leader: Option<NodeId>,
    pub term: Term,
    /// The last entry that is known to be committed.
    pub commit: LogIndex,
    /// The last applied entry.
    pub applied: LogIndex,
    /// The last entry in the log.
    pub last_index: LogIndex,
}

/// The role of a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// The replica follows a leader, or is looking for one.
    Follower,
    /// The replica asks for votes.
    Candidate,
    /// The replica leads, and has applied everything that was committed before.
    Leader,
    /// The replica has found corruption and has stopped.
    Halted,
}
