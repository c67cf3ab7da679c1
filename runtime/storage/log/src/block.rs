//! Results of reads, and the state of the disk space.

use tidings_types::effect::OffsetRange;
use tidings_types::layout::records::{Event, Records};
use tidings_types::offset::{LogIndex, Offset};

/// Consecutive events of one topic, as they were published.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Block {
    pub offset_range: OffsetRange,
    /// The entry that contains them. With `at`, it orders the blocks of all topics.
    pub index: LogIndex,
    /// Start of their records section in the entry's data.
    pub at: u32,
    /// When the log stored them: wall time of the leader in milliseconds since 1970.
    pub stored_ms: u64,
    pub records: Records,
}

impl Block {
    /// The offset after its last event.
    pub fn end(&self) -> Offset {
        self.offset_range.first.plus(self.offset_range.n_events.into())
    }

    /// The event at this offset. `None` if it is not in this block.
    pub fn event(&self, offset: Offset) -> Option<Event> {
        let idx = offset.get().checked_sub(self.offset_range.first.get())?;
        self.records.events().nth(usize::try_from(idx).ok()?)?.ok()
    }
}

/// Result of [`Reader::read_tail`](crate::reader::Reader::read_tail).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TailRead {
    /// Blocks in order; the first block contains the requested event.
    Hit(Vec<Block>),
    /// The events are on disk but no longer in memory.
    Miss,
    /// There are no events at or after the requested offset.
    End,
}

/// Whether the disk has space for more segments. Without a file descriptor for the next segment, the
/// log pauses in the same way.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum DiskSpace {
    /// There is enough disk space.
    #[default]
    Available,
    /// Disk full: only its reserve is left. Publishing pauses; the prepared segments are
    /// reserved for acks, transactions, commands and hard state.
    PublishPaused,
    /// Disk full and no prepared segment is left: delivery pauses too.
    DeliveryPaused,
}
