//! Results of reads, and the state of the disk space.

use std::ops::Range;

use tidings_types::effect::OffsetRange;
use tidings_types::id::{ProducerId, Sequence};
use tidings_types::layout::records::{Event, Records, RecordsBuilder};
use tidings_types::offset::{LogIndex, Offset};

/// Consecutive events of one topic that were published together, or a [gap](Block::is_gap).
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
    /// A gap at these offsets. The other arguments describe the last block that it replaces.
    pub fn gap(offset_range: OffsetRange, index: LogIndex, at: u32, stored_ms: u64) -> Self {
        let empty = RecordsBuilder::with_capacity(0).finish(
            offset_range.topic,
            ProducerId::NONE,
            Sequence::new(0),
        );
        let records = Records::parse(empty).expect("it was just encoded");
        Self { offset_range, index, at, stored_ms, records }
    }

    /// Whether its offsets have no events any more, because they were compacted or erased.
    pub const fn is_gap(&self) -> bool {
        self.records.n_events == 0
    }

    pub fn offsets(&self) -> Range<Offset> {
        self.offset_range.first..self.end()
    }

    /// The offset after its last event.
    pub fn end(&self) -> Offset {
        self.offset_range.end()
    }

    /// The event at this offset. `None` if it is not in this block.
    pub fn event(&self, offset: Offset) -> Option<Event> {
        let idx = offset.get().checked_sub(self.offset_range.first.get())?;
        self.records.events().nth(usize::try_from(idx).ok()?)?.ok()
    }

    /// The events with their offsets; none for a gap.
    pub fn events(&self) -> impl Iterator<Item = (Offset, Event)> + use<> {
        let offsets = (self.offset_range.first.get()..).map(Offset::new);
        offsets.zip(self.records.events().map_while(Result::ok))
    }

    /// Splits the block into runs of the events to keep, and gaps for the other events.
    pub fn retain(self, mut keep: impl FnMut(Offset, &Event) -> bool) -> Vec<Self> {
        let verdicts: Vec<_> = self
            .events()
            .map(|(offset, event)| (keep(offset, &event), event.encoded_bytes()))
            .collect();
        if verdicts.iter().all(|&(is_kept, _)| is_kept) {
            return vec![self];
        }
        let mut parts = Vec::new();
        let mut bytes = 0..0;
        for run in verdicts.chunk_by(|a, b| a.0 == b.0) {
            let first = parts.last().map_or(self.offset_range.first, Self::end);
            let offset_range =
                OffsetRange { first, n_events: run.len() as u32, ..self.offset_range };
            bytes = bytes.end..bytes.end + run.iter().map(|&(_, n_bytes)| n_bytes).sum::<usize>();
            parts.push(if let [(true, _), ..] = run {
                let section = self.records.run(bytes.clone(), offset_range.n_events);
                let records = Records::parse(section).expect("it was just encoded");
                Self { offset_range, records, ..self }
            } else {
                Self::gap(offset_range, self.index, self.at, self.stored_ms)
            });
        }
        parts
    }

    /// The part of the block at these offsets, if there is one.
    pub(crate) fn within(self, offsets: Range<Offset>) -> Option<Self> {
        let first = self.offset_range.first.max(offsets.start);
        let end = self.end().min(offsets.end);
        if end <= first {
            None
        } else if self.is_gap() || self.offsets() == (first..end) {
            let n_events = end.since(first) as u32;
            Some(Self {
                offset_range: OffsetRange { first, n_events, ..self.offset_range },
                ..self
            })
        } else {
            self.retain(|offset, _| offsets.contains(&offset)).into_iter().find(|it| !it.is_gap())
        }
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
