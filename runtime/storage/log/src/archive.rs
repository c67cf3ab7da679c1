//! The archive: retained events whose entries are purged from the log.
//!
//! ```text
//!   a topic   … trimmed │ start ── archive files ──┤
//!                                             ├── log ──┤ end
//! ```
//!
//! Invariant: before entries are purged or replaced by a snapshot, durable files have all their retained events.

use std::io;
use std::ops::Range;

use tidings_types::id::TopicId;
use tidings_types::limits::{ARCHIVE_FILE_BYTES, READ_STEP_BYTES};
use tidings_types::offset::{LogIndex, Offset};

use crate::archive_file::ArchiveFile;
use crate::archive_index::{self, DIR, TopicStarts};
use crate::archive_name::ArchiveName;
use crate::block::Block;
use crate::error::ReadError;
use crate::maintenance::check_free_space;
use crate::reader::Reader;
use crate::small_file;

/// A smaller file is joined with the events after it, so that a quiet topic has few files.
const SMALL_FILE_BYTES: u64 = 256 << 10;

/// The archive of a log; clones share it.
#[derive(Clone)]
pub struct Archive {
    reader: Reader,
}

impl Reader {
    pub fn archive(&self) -> Archive {
        Archive { reader: self.clone() }
    }

    /// The first of these events as a file for a peer or a backup: at least one block, and further blocks up to
    /// `max_bytes`. The call waits for the disk.
    ///
    /// # Errors
    /// [`ReadError::Purged`] if this node does not have the first event, or as [`Reader::read`].
    pub fn export(
        &self,
        topic: TopicId,
        events: Range<Offset>,
        max_bytes: usize,
    ) -> Result<ArchiveFile, ReadError> {
        let blocks = self.read_while(topic, events.start, max_bytes, |block| {
            block.offset_range.first < events.end
        })?;
        if blocks.is_empty() {
            return Err(ReadError::Purged { offset: events.start, start: events.end });
        }
        Ok(ArchiveFile::encode(&blocks))
    }

    /// Consecutive blocks from `from` on. They end at a gap, at `max_bytes`, or before an unwanted block.
    fn read_while(
        &self,
        topic: TopicId,
        from: Offset,
        max_bytes: usize,
        is_wanted: impl Fn(&Block) -> bool,
    ) -> Result<Vec<Block>, ReadError> {
        let (mut blocks, mut n_bytes) = (Vec::new(), 0);
        loop {
            let next = blocks.last().map_or(from, Block::end);
            let read = match self.read(topic, next, READ_STEP_BYTES) {
                Err(ReadError::Purged { .. }) if !blocks.is_empty() => Vec::new(),
                read => read?,
            };
            if read.is_empty() {
                return Ok(blocks);
            }
            for block in read {
                n_bytes += block.records.n_bytes();
                let is_next =
                    blocks.last().is_none_or(|last: &Block| last.end() == block.offset_range.first);
                if !is_next || !is_wanted(&block) || max_bytes < n_bytes && !blocks.is_empty() {
                    return Ok(blocks);
                }
                blocks.push(block);
            }
        }
    }
}

impl Archive {
    /// Tells the archive which events are retained. Files without such events wait for [`Archive::update`].
    /// The starts must be committed, and must be durable in this log. Does not block.
    pub fn trim(&self, starts: TopicStarts) {
        self.reader.shared.events().archive.trim(starts);
    }

    /// Whether [`Archive::update`] would remove files. Does not block.
    pub fn has_obsolete_files(&self) -> bool {
        !self.reader.shared.events().archive.obsolete.is_empty()
    }

    /// The first offset from `from` on that no file has. Does not block.
    pub fn first_missing(&self, topic: TopicId, from: Offset) -> Offset {
        self.reader.shared.events().archive.files.first_missing(topic, from)
    }

    /// Removes obsolete files. Then copies the retained events of the entries up to `through`, if it is given.
    /// The call waits for the disk.
    ///
    /// # Errors
    /// If events cannot be read or files cannot be written. The entries must not be purged then.
    pub fn update(&self, through: Option<LogIndex>) -> Result<(), ReadError> {
        let _writing = self.reader.shared.archive_writer();
        self.remove_obsolete()?;
        let Some(through) = through else { return Ok(()) };
        let topics: Vec<_> = self.reader.shared.events().index.topics().collect();
        topics.into_iter().try_for_each(|topic| self.copy(topic, through))?;
        self.remove_obsolete()
    }

    /// Adds events from another replica. The call waits for the disk.
    ///
    /// # Errors
    /// If the file cannot be written.
    ///
    /// # Panics
    /// As [`ArchiveFile::encode`].
    pub fn store(&self, blocks: &[Block]) -> Result<(), ReadError> {
        let _writing = self.reader.shared.archive_writer();
        self.write(&ArchiveFile::encode(blocks))
    }

    fn copy(&self, topic: TopicId, through: LogIndex) -> Result<(), ReadError> {
        let mut next = Offset::ZERO;
        loop {
            let start = self.reader.shared.events().archive.starts.of(topic);
            next = self.first_missing(topic, next.max(start));
            match self
                .reader
                .read_while(topic, next, ARCHIVE_FILE_BYTES, |block| block.index <= through)
            {
                Ok(blocks) if blocks.is_empty() => return Ok(()),
                Ok(blocks) => self.write(&ArchiveFile::encode(&self.joined(blocks)))?,
                // After a restart or a snapshot, the entry that has trimmed these events is applied later.
                Err(ReadError::Purged { start, .. }) => next = start.max(next.next()),
                Err(error) => return Err(error),
            }
        }
    }

    /// Puts the events of a small file before the blocks that continue it, if that file can be read.
    fn joined(&self, blocks: Vec<Block>) -> Vec<Block> {
        let before = || {
            let range = blocks.first()?.offset_range;
            let last = Offset::new(range.first.get().checked_sub(1)?);
            let file = self.reader.shared.events().archive.files.containing(range.topic, last);
            let ArchiveName { first, .. } =
                file.filter(|it| it.end == range.first && it.n_bytes < SMALL_FILE_BYTES)?;
            // Trimmed events are left behind, or they would move from file to file for ever.
            let first = first.max(self.reader.shared.events().archive.starts.of(range.topic));
            let before = self
                .reader
                .read_while(range.topic, first, usize::MAX, |block| block.end() <= range.first);
            before.ok().filter(|before| before.last().map(Block::end) == Some(range.first))
        };
        before().into_iter().flatten().chain(blocks).collect()
    }

    pub(crate) fn write(&self, file: &ArchiveFile) -> Result<(), ReadError> {
        let (disk, name) = (&*self.reader.shared.disk, file.name());
        let file_name = archive_index::file_name(self.reader.cluster(), name);
        let written = check_free_space(disk, name.n_bytes)
            .and_then(|()| disk.make_dir(DIR))
            .and_then(|()| small_file::replace(disk, DIR, &file_name, &[file.bytes()]));
        written.map_err(failed("writing", &file_name))?;
        self.reader.shared.events().archive.add(name);
        Ok(())
    }

    /// Needs no sync: a file that a crash brings back is obsolete again.
    fn remove_obsolete(&self) -> Result<(), ReadError> {
        let obsolete = self.reader.shared.events().archive.obsolete.clone();
        for name in obsolete {
            let file_name = archive_index::file_name(self.reader.cluster(), &name);
            let removed = small_file::remove(self.reader.disk(), &format!("{DIR}/{file_name}"));
            removed.map_err(failed("removing", &file_name))?;
            self.reader.shared.events().archive.obsolete.remove(&name);
        }
        Ok(())
    }
}

fn failed(what: &str, name: &str) -> impl FnOnce(io::Error) -> ReadError + use<> {
    let what = format!("{what} {DIR}/{name}");
    move |source| ReadError::Io { what, source }
}
