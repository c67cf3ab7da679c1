//! Which segments and index files of a running node are corrupted.

use crate::error::ReadError;
use crate::reader::Reader;
use crate::segment;

impl Reader {
    /// The path of the newest corrupted segment, until a purge has removed it. Does not block.
    pub fn corrupted_segment(&self) -> Option<String> {
        let number = self.shared.log_corruption().segment?;
        let oldest = self.shared.events().index.segments().next()?;
        (number >= oldest.number).then(|| segment::path(number))
    }

    /// Takes the number of a segment whose index file needs [`Reader::rebuild_index`]. Does not block.
    pub fn take_corrupted_index(&self) -> Option<u64> {
        self.shared.log_corruption().indexes.pop_first()
    }

    /// Notes the segment or the index file that has caused an error, if one has.
    pub(crate) fn note_log_corruption(&self, error: &ReadError) {
        match error {
            ReadError::CorruptedIndex { segment, .. } => {
                self.shared.log_corruption().indexes.insert(*segment);
            }
            ReadError::Corrupted { segment, .. } | ReadError::Unreadable { segment, .. } => {
                self.note_corrupted_segment(*segment);
            }
            ReadError::WrongFile { file, .. } => {
                let is_it = |it: &segment::Segment| *file == segment::path(it.number);
                let lost = self.shared.events().index.segments().find(is_it);
                lost.into_iter().for_each(|lost| self.note_corrupted_segment(lost.number));
            }
            _ => {}
        }
    }

    pub(crate) fn note_corrupted_segment(&self, number: u64) {
        let newest = &mut self.shared.log_corruption().segment;
        *newest = Some(number).max(*newest);
    }
}
