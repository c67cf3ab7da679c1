//! Reads around corruption: finds the events that some file of this node still has.
//!
//! Each chunk of an archive file and each section of the log has its own checksum, so corruption costs only these.

use std::ops::Range;

use tidings_types::id::TopicId;
use tidings_types::limits::READ_CHUNK_BYTES;
use tidings_types::offset::Offset;

use crate::archive_file::{self, ReadFrom};
use crate::archive_index;
use crate::archive_name::ArchiveName;
use crate::block::Block;
use crate::corruption::is_corruption;
use crate::error::{ReadError, archive_failed};
use crate::reader::Reader;
use crate::section_index::sections_from;

impl Reader {
    /// The first consecutive blocks within these offsets that can be read: at least one block, and further blocks up to
    /// `max_bytes` uncompressed bytes. The result is empty if none can be read. The call waits for the disk.
    ///
    /// # Errors
    /// If the process lacks file descriptors or memory. Corruption is no error, and is noted as by any read.
    pub fn read_intact(
        &self,
        topic: TopicId,
        offsets: Range<Offset>,
        max_bytes: usize,
    ) -> Result<Vec<Block>, ReadError> {
        let mut first = offsets.start;
        while first < offsets.end {
            let read_from = |from| self.read_any_copy(topic, from);
            let blocks = Self::read_while(read_from, first..offsets.end, max_bytes, |_| true)?;
            if !blocks.is_empty() {
                return Ok(blocks);
            }
            first = self.next_checksum(topic, first)?.unwrap_or(offsets.end);
        }
        Ok(Vec::new())
    }

    /// Reads from whichever file has the event at `from` intact. The result is empty if no file has.
    fn read_any_copy(&self, topic: TopicId, from: Offset) -> Result<Vec<Block>, ReadError> {
        if let Some(blocks) = unless_lost(self.read(topic, from, READ_CHUNK_BYTES))? {
            return Ok(blocks);
        }
        for name in self.files_with(topic, from) {
            let read = || self.read_archive_file(name, ReadFrom::Offset(from), READ_CHUNK_BYTES);
            if let Some(blocks) = unless_lost(self.filtered(from, read))? {
                return Ok(blocks);
            }
        }
        let one_section = self.filtered(from, || self.events_in_log(topic, from, 0));
        Ok(unless_lost(one_section)?.unwrap_or_default())
    }

    /// The first offset after `after` at which a chunk, a section or a file begins.
    fn next_checksum(&self, topic: TopicId, after: Offset) -> Result<Option<Offset>, ReadError> {
        let mut starts = Vec::new();
        for name in self.files_with(topic, after) {
            let file = self.disk().open(&archive_index::path(self.cluster(), name));
            let next = file.and_then(|file| archive_file::next_chunk(&*file, &name, after));
            starts.push(unless_lost(next.map_err(archive_failed(name)))?.unwrap_or(name.end));
        }
        let sections = self.search_sections(
            topic,
            |index| index.locate(topic, after),
            |sections| sections_from(sections, after, 0),
        );
        for section in unless_lost(sections)?.unwrap_or_default() {
            starts.extend([section.first, section.end()]);
        }
        let events = self.shared.events();
        starts.extend(events.archive.files.next_start(topic, after));
        starts.extend(events.index.next_start(topic, Some(after)));
        Ok(starts.into_iter().filter(|&start| start > after).min())
    }

    fn files_with(&self, topic: TopicId, offset: Offset) -> Vec<ArchiveName> {
        self.shared.events().archive.files.overlapping(topic, &(offset..offset.next())).to_vec()
    }
}

/// `None` if the read has failed because the data is corrupted or gone.
fn unless_lost<T>(read: Result<T, ReadError>) -> Result<Option<T>, ReadError> {
    match read {
        Err(error) if is_corruption(&error) || matches!(error, ReadError::Purged { .. }) => {
            Ok(None)
        }
        read => read.map(Some),
    }
}
