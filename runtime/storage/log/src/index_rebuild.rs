//! Builds a corrupted index file again while the node runs. It needs no peer.
//!
//! Only the state machine knows which events it has accepted, and at which offsets. So the entries of the segment are
//! applied again, to the state of an earlier checkpoint.

use tidings_types::effect::Accepted;
use tidings_types::layout::entry::stored_ms;
use tidings_types::limits::READ_CHUNK_BYTES;
use tidings_types::offset::LogIndex;

use crate::checkpoint::{self, Checkpoint};
use crate::entry::LogEntry;
use crate::error::{ReadError, path_failed};
use crate::index_file;
use crate::reader::Reader;
use crate::section_index::{SectionIndex, SectionLocation};
use crate::segment::Segment;
use crate::segment_entries::ClosedSegment;

/// A state machine that applies committed entries a second time.
pub trait Reapply: Sized {
    /// The state of a checkpoint, or the state before the first entry. `None` if the checkpoint is invalid.
    fn start(checkpoint: Option<&Checkpoint>) -> Option<Self>;

    /// Applies the next entry, and returns the events that it has accepted. `None` if the entry is invalid.
    fn apply(&mut self, entry: &LogEntry) -> Option<Vec<Accepted>>;
}

impl Reader {
    /// Builds the index file of a segment again, blocking on the disk, and returns its path. `None` if that is not
    /// needed any more, or not possible. In the second case the segment counts as [corrupted](Reader::corrupted_segment).
    pub fn rebuild_index<S: Reapply>(&self, number: u64) -> Option<String> {
        let segment = self.shared.events().index.segments().find(|it| it.number == number)?;
        // A purge removes this segment soon.
        if self.shared.log_corruption().segment >= Some(number) {
            return None;
        }
        self.verify_index(&segment).err()?;
        let rebuilt = self.write_index_again::<S>(segment).inspect_err(|error| {
            tracing::warn!(segment = number, %error, "cannot build the index file again");
            self.note_corrupted_segment(number);
        });
        rebuilt.ok().map(|()| index_file::path(number))
    }

    fn write_index_again<S: Reapply>(&self, segment: Segment) -> Result<(), ReadError> {
        let failed = |why| ReadError::CorruptedIndex { segment: segment.number, why };
        // The scan only guesses what a corrupted frame hides, so all frames must be known to be intact.
        let end = self.end_of_frames(&segment)?;
        let entries = self.scanned(&segment, Clone::clone)?;
        if !self.shared.scans().iter().any(|it| it.number == segment.number && it.end == end) {
            return Err(failed("its segment is corrupted too"));
        }
        let checkpoint = self.checkpoint_before(entries.first)?;
        let mut state = S::start(checkpoint.as_ref()).ok_or(failed("invalid checkpoint"))?;
        let mut next = checkpoint.map(|it| it.index).unwrap_or_default().next();
        let last = entries.last().unwrap_or_default();
        let mut sections = SectionIndex::default();
        while next <= last {
            let read = self.read_entries(next, READ_CHUNK_BYTES)?;
            if read.first().is_none_or(|entry| entry.index != next) {
                return Err(failed("the entries before its segment are purged"));
            }
            for entry in read.iter().take_while(|entry| entry.index <= last) {
                next = entry.index.next();
                let accepted = state.apply(entry).ok_or(failed("invalid entry"))?;
                let idx = entry.index.get().checked_sub(entries.first.get());
                let location = idx.and_then(|idx| entries.entries.get(idx as usize));
                // A later segment may have replaced the entry.
                let Some(&(_, position)) = location.filter(|(term, _)| *term == entry.term) else {
                    continue;
                };
                for accepted in &accepted {
                    let section = SectionLocation::of(accepted, position, stored_ms(&entry.data));
                    sections.push(accepted.offset_range.topic, section);
                }
            }
        }
        let written =
            index_file::write(self.disk(), &ClosedSegment { segment, entries }, &sections);
        let topics = written.map_err(path_failed("writing", &index_file::path(segment.number)))?;
        self.shared.events().index.index_file_replaced(segment, &topics);
        Ok(())
    }

    /// The newest intact checkpoint before an entry, or else the checkpoint of the last purge.
    fn checkpoint_before(&self, index: LogIndex) -> Result<Option<Checkpoint>, ReadError> {
        let failed = || path_failed("reading", checkpoint::DIR);
        let purged = self.shared.purged();
        for (found, origin) in checkpoint::list(self.disk()).map_err(failed())? {
            if (found == purged || (purged..index).contains(&found))
                && let Some(intact) =
                    checkpoint::read(self.disk(), found, origin).map_err(failed())?
            {
                return Ok(Some(intact));
            }
        }
        Ok(None)
    }
}
