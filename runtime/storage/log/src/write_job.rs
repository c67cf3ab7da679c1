//! Requests of the log to its writer, and their results.

use std::time::Duration;

use tidings_types::layout::frame::FrameHeader;
use tidings_types::offset::{EntryId, LogIndex, Position};
use tidings_types::version::ClusterVersion;

use crate::entry::{HardState, LogEntry};
use crate::segment_entries::{ClosedSegment, EntryLocation};
use crate::segment_head::VOTE_BYTES;

/// Frames to write, in the order of the fields. Ids increase by one.
#[derive(Debug, PartialEq, Eq)]
pub struct WriteJob {
    pub id: u64,
    pub(crate) reset: Option<Reset>,
    pub(crate) entries: Vec<LogEntry>,
    pub(crate) hard_state: Option<HardState>,
    pub(crate) purge: Option<EntryId>,
    /// Whether the log continues in a new segment after this batch, if enough segments are prepared.
    pub(crate) is_roll: bool,
    /// Whether IDENTITY records that the tail cut is no longer pending, once the frames are durable.
    pub(crate) is_tail_recovered: bool,
    /// The applied cluster version. A higher version than before is written to IDENTITY.
    pub(crate) version: ClusterVersion,
}

/// An installed snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Reset {
    /// The last entry of the snapshot.
    pub(crate) last: EntryId,
    pub(crate) digest: u64,
}

impl WriteJob {
    /// Size in the log.
    pub fn n_bytes(&self) -> usize {
        self.frames().sum()
    }

    /// Whether the job needs a prepared segment, or lets segments be removed.
    pub const fn needs_maintenance(&self) -> bool {
        self.is_roll || self.purge.is_some() || self.reset.is_some()
    }

    /// The size of each frame.
    pub(crate) fn frames(&self) -> impl Iterator<Item = usize> {
        let reset = self.reset.map(|reset| size_of_val(&reset.digest));
        let entries = self.entries.iter().map(|entry| entry.data.len());
        let vote = self.hard_state.map(|_| VOTE_BYTES);
        let purge = self.purge.map(|_| 0);
        reset.into_iter().chain(entries).chain(vote).chain(purge).map(FrameHeader::frame_bytes)
    }
}

/// The writer's report that everything up to a job is durable.
#[derive(Debug, PartialEq, Eq)]
pub struct Persisted {
    /// Id of the last persisted job.
    pub job: u64,
    /// The position up to which the log is durable.
    pub durable: Position,
    /// Duration of the write and its fdatasync. Zero without a
    /// [`WriterThread`](crate::thread::WriterThread), because only that thread has a clock.
    pub duration: Duration,
    /// The result of [`Log::roll`](crate::Log::roll). `None` without such a job, or if too few segments were prepared.
    pub rolled: Option<Rolled>,
    pub(crate) entries: Vec<EntryLocation>,
    /// Segments that accept no more frames.
    pub(crate) closed: Vec<ClosedSegment>,
    /// The number of the oldest segment that is kept.
    pub(crate) first_kept: u64,
}

/// The result of a roll: the log has continued in a new segment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Rolled {
    /// The number of that segment.
    pub(crate) segment: u64,
    /// The index up to which a purge must go to remove all earlier segments. It can be beyond the end of the log, if
    /// uncommitted entries were replaced by fewer entries.
    pub max_index: LogIndex,
}
