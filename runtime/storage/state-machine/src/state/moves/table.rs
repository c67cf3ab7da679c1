//! The replicated state of the moves of partitions to and from a cell.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tidings_types::cell::LogPlace;
use tidings_types::cell::moves::{Catalog, Release, Translation};
use tidings_types::id::GroupId;
use tidings_types::layout::journal::Journal;
use tidings_types::offset::{LogIndex, Offset, TopicOffset};

/// The moves of a cell. It has at most one in each direction.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Moves {
    pub outgoing: Option<Arc<Outgoing>>,
    pub incoming: Option<Arc<Incoming>>,
    /// The last partitions that this cell has released to each other cell.
    pub releases: Arc<BTreeMap<u16, Release>>,
    /// The number of the newest attempt of any outgoing move. It is at least the wall time of its beginning, so a
    /// restored cell does not use it again.
    pub last_attempt: u64,
    /// Counts the commands that have deleted data of vacated partitions.
    pub clean_revision: u64,
}

/// A move of partitions away from this cell.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outgoing {
    pub to: u16,
    /// The partitions, each with its epoch after the move.
    pub epochs: BTreeMap<u16, u32>,
    pub phase: OutgoingPhase,
    /// The entry that has started it.
    pub started_at: LogIndex,
    /// The wall time of its start, in milliseconds since 1970.
    pub began_ms: u64,
    /// The expected size of its data.
    pub n_bytes: u64,
    /// The bytes that the receiver has confirmed in the current attempt. They can exceed `n_bytes`.
    pub n_copied_bytes: u64,
    pub n_attempts: u32,
    /// The current attempt; `None` until the leader begins one.
    pub attempt: Option<u64>,
    /// The catalog at the beginning of the attempt, or at the freeze.
    pub catalog: Arc<Catalog>,
    /// The positions of the rows of the journal. Each row counts with its size.
    pub journal: Range<u64>,
    /// The oldest event that was taken.
    pub(crate) taken_from: Option<(LogPlace, Offset)>,
    /// The asks that were taken. Their rows stay until the end.
    pub(crate) taken_asks: Arc<Vec<(GroupId, u64)>>,
}

/// How far an outgoing move has come. It never goes back.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum OutgoingPhase {
    /// Rows and history are copied while this cell handles the events. Only now can the move be aborted.
    Copying,
    /// No further event comes in, and the open ones are taken.
    Frozen,
    /// Nothing changes any more, and the rest is sent.
    Sealed,
    /// The receiver has everything, and is told to take over.
    Released,
}

/// One attempt of a move of partitions to this cell.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Incoming {
    pub from: u16,
    /// The partitions, each with its epoch after the move.
    pub epochs: BTreeMap<u16, u32>,
    pub phase: IncomingPhase,
    pub attempt: u64,
    /// The wall time at which the move has started, in milliseconds since 1970.
    pub began_ms: u64,
    /// The number of the next part.
    pub next_part: u64,
    pub translation: Arc<Translation>,
    /// The key of the last staged record that was applied.
    pub unpacked: Bytes,
    /// The catalog of this cell at the beginning.
    pub catalog: Arc<Catalog>,
    /// The steps whose events have yet to be unpacked, by the old positions of these events.
    pub(crate) steps: BTreeMap<(GroupId, TopicOffset), Journal>,
    /// The new offsets of the events of the asks that have yet to be unpacked.
    pub(crate) ask_events: BTreeMap<u64, Vec<Offset>>,
}

/// How far an attempt of an incoming move has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum IncomingPhase {
    Copying,
    /// The sender freezes the partitions, so the services must stay as they are.
    Prepared,
    /// All parts are stored.
    Complete,
    /// The partitions are released to this cell, which applies the staged records.
    Unpacking,
}

impl Incoming {
    /// Whether the cell `from` has released these partitions with the data that this attempt has stored.
    pub fn is_ended_by(&self, from: u16, release: &Release) -> bool {
        self.phase == IncomingPhase::Complete
            && self.from == from
            && self.attempt >= release.attempt
            && self
                .epochs
                .iter()
                .all(|(partition, epoch)| release.epochs.get(partition) == Some(epoch))
    }
}
