//! The archive: retained events whose entries are purged from the log.
//!
//! ```text
//!   a topic   … trimmed │ start ── archive files ──┤
//!                                             ├── log ──┤ end
//! ```
//!
//! Invariant: before entries are purged or replaced by a snapshot, durable files have all their retained events.
//!
//! Compaction and erasures [rewrite](Archive::rewrite) files. The new file is durable before the old file is removed,
//! and their names tell which one is newer. So a crash needs no repair.

use std::ops::Range;

use tidings_types::id::TopicId;
use tidings_types::limits::{ARCHIVE_FILE_BYTES, READ_CHUNK_BYTES};
use tidings_types::offset::{LogIndex, Offset};
use tidings_types::retention::EventsSize;

use crate::archive_file::ArchiveFile;
use crate::archive_index::{self, DIR, TopicStarts};
use crate::archive_name::ArchiveName;
use crate::block::Block;
use crate::corruption::Read;
use crate::error::{ReadError, archive_failed, path_failed};
use crate::maintenance::check_free_space;
use crate::reader::Reader;
use crate::small_file;

/// The size below which a file is joined with the events after it, so that a quiet topic has few files.
const SMALL_FILE_BYTES: u64 = 256 << 10;
/// The size below which a rewritten file is joined with the events after it. Both sizes count uncompressed bytes.
const SMALL_REWRITTEN_BYTES: u64 = if cfg!(test) { 1 << 10 } else { 2 << 20 };

/// The archive of a log; clones share it.
#[derive(Clone)]
pub struct Archive {
    pub(crate) reader: Reader,
}

impl Reader {
    pub fn archive(&self) -> Archive {
        Archive { reader: self.clone() }
    }

    /// The first of these events as a file for a peer or a backup: at least one block, and further blocks up to
    /// `max_bytes` uncompressed bytes. The call waits for the disk.
    ///
    /// # Errors
    /// [`ReadError::Purged`] if this node does not have the first event, or as [`Reader::read`].
    pub fn export(
        &self,
        topic: TopicId,
        events: Range<Offset>,
        max_bytes: usize,
    ) -> Result<ArchiveFile, ReadError> {
        Self::export_with(|from| self.read(topic, from, READ_CHUNK_BYTES), events, max_bytes)
    }

    /// As [`Reader::export`], for the recovery from a stopped node. A follower in the middle of a snapshot has archive
    /// files of its leader. They can lack events of its log, in favour of newer events that its state does not have.
    ///
    /// # Errors
    /// As [`Reader::export`].
    pub fn export_preferring_log(
        &self,
        topic: TopicId,
        events: Range<Offset>,
        max_bytes: usize,
    ) -> Result<ArchiveFile, ReadError> {
        Self::export_with(|from| self.read_preferring_log(topic, from), events, max_bytes)
    }

    /// Reads the blocks from an offset on, and uses the archive only where the log lacks the events, or cannot be read.
    fn read_preferring_log(&self, topic: TopicId, from: Offset) -> Result<Vec<Block>, ReadError> {
        let log_start =
            match self.filtered(from, || self.events_in_log(topic, from, READ_CHUNK_BYTES)) {
                Ok(blocks) if !blocks.is_empty() => return Ok(blocks),
                Err(ReadError::Purged { start, .. }) => Some(start),
                _ => self.shared.events().index.next_start(topic, Some(from)),
            };
        let end = log_start.unwrap_or(Offset::new(u64::MAX));
        let blocks = self.read(topic, from, READ_CHUNK_BYTES)?;
        Ok(blocks.into_iter().filter_map(|block| block.within(from..end)).collect())
    }

    fn export_with(
        read_from: impl Fn(Offset) -> Result<Vec<Block>, ReadError>,
        events: Range<Offset>,
        max_bytes: usize,
    ) -> Result<ArchiveFile, ReadError> {
        let blocks = Self::read_while(read_from, events.clone(), max_bytes, |_| true)?;
        if blocks.is_empty() {
            return Err(ReadError::Purged { offset: events.start, start: events.end });
        }
        Ok(ArchiveFile::encode(&blocks))
    }

    /// Consecutive blocks at these offsets. They end where events are missing, at `max_bytes`, or before an unwanted block.
    pub(crate) fn read_while(
        read_from: impl Fn(Offset) -> Result<Vec<Block>, ReadError>,
        offsets: Range<Offset>,
        max_bytes: usize,
        is_wanted: impl Fn(&Block) -> bool,
    ) -> Result<Vec<Block>, ReadError> {
        let mut blocks = Vec::new();
        let mut n_bytes = 0;
        loop {
            let next = blocks.last().map_or(offsets.start, Block::end);
            let read = match read_from(next) {
                Err(ReadError::Purged { .. }) if !blocks.is_empty() => Vec::new(),
                read => read?,
            };
            if read.is_empty() {
                return Ok(blocks);
            }
            for block in read {
                // Replicas remove events at different times, so their blocks need not begin at the same offsets.
                let next = blocks.last().map_or(offsets.start, Block::end);
                let Some(block) = block.within(next..offsets.end) else { return Ok(blocks) };
                n_bytes += block.records.n_bytes();
                let is_next = blocks.is_empty() || block.offset_range.first == next;
                if !is_next || !is_wanted(&block) || n_bytes > max_bytes && !blocks.is_empty() {
                    return Ok(blocks);
                }
                blocks.push(block);
            }
        }
    }
}

impl Archive {
    /// Tells the archive which events are retained. Files without such events wait for [`Archive::update`].
    /// The starts must be committed, and a restart should find them committed. Does not block.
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

    /// All files, by topic and offset. Does not block.
    pub fn files(&self) -> Vec<ArchiveName> {
        self.reader.shared.events().archive.files.iter().collect()
    }

    /// The size of the archived events at these offsets, estimated for parts of files. Does not block.
    pub fn size_of(&self, topic: TopicId, offsets: Range<Offset>) -> EventsSize {
        self.reader.shared.events().archive.files.size_of(topic, offsets)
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

    /// Removes events from the first file of a topic that ends after `from`. `edit` turns them into gaps with
    /// [`Block::retain`]. Returns the end of that file, or `None` if there is no such file. Afterwards, no crash brings
    /// back the old file. The call waits for the disk.
    ///
    /// # Errors
    /// If the file cannot be read, or its successor cannot be written.
    pub fn rewrite(
        &self,
        topic: TopicId,
        from: Offset,
        edit: impl FnMut(Block) -> Vec<Block>,
    ) -> Result<Option<Offset>, ReadError> {
        let _writing = self.reader.shared.archive_writer();
        let name = self.first_file(topic, from);
        if let Some(name) = name {
            let blocks: Vec<_> = self.load(name)?.into_iter().flat_map(edit).collect();
            let n_events: u64 = blocks.iter().map(|it| u64::from(it.records.n_events)).sum();
            let n_bytes: usize = blocks.iter().map(|it| it.records.n_bytes()).sum();
            if n_events < name.n_events {
                let capacity_bytes = ARCHIVE_FILE_BYTES.saturating_sub(n_bytes) as u64;
                let blocks = self.joined(blocks, SMALL_REWRITTEN_BYTES.min(capacity_bytes));
                self.write(&ArchiveFile::encode(&blocks))?;
            }
        }
        self.remove_obsolete()?;
        Ok(name.map(|name| name.end))
    }

    /// The first file of a topic that ends after `from`.
    pub(crate) fn first_file(&self, topic: TopicId, from: Offset) -> Option<ArchiveName> {
        let rest = from..Offset::new(u64::MAX);
        self.reader.shared.events().archive.files.overlapping(topic, &rest).first().copied()
    }

    /// All blocks of a file. The caller holds the lock of the archive's writer, so that the file stays.
    pub(crate) fn load(&self, name: ArchiveName) -> Result<Vec<Block>, ReadError> {
        let corrupted = |why: &str| ReadError::CorruptedArchive { name, why: why.to_owned() };
        self.reader.checked(Read::ArchiveFile { name }, || {
            let path = archive_index::path(self.reader.cluster(), name);
            let read = small_file::read(self.reader.disk(), &path);
            let bytes =
                read.map_err(archive_failed(name))?.ok_or_else(|| corrupted("it is missing"))?;
            match ArchiveFile::parse(bytes.into()) {
                Ok((file, blocks)) if file.name() == name => Ok(blocks),
                Ok(_) => Err(corrupted("its content does not match its name")),
                Err(malformed) => Err(corrupted(malformed.why)),
            }
        })
    }

    fn copy(&self, topic: TopicId, through: LogIndex) -> Result<(), ReadError> {
        let mut next = Offset::ZERO;
        loop {
            let start = self.reader.shared.events().archive.starts.of(topic);
            next = self.first_missing(topic, next.max(start));
            match Reader::read_while(
                |from| self.reader.read(topic, from, READ_CHUNK_BYTES),
                next..Offset::new(u64::MAX),
                ARCHIVE_FILE_BYTES,
                |block| block.index <= through,
            ) {
                Ok(blocks) if blocks.is_empty() => return Ok(()),
                Ok(blocks) => {
                    self.write(&ArchiveFile::encode(&self.joined(blocks, SMALL_FILE_BYTES)))?
                }
                // After a restart or a snapshot, the entry that has trimmed these events is applied later.
                Err(ReadError::Purged { start, .. }) => next = start.max(next.next()),
                Err(error) => return Err(error),
            }
        }
    }

    /// Puts the events of a small file before the blocks that continue it, if that file can be read.
    fn joined(&self, blocks: Vec<Block>, small_bytes: u64) -> Vec<Block> {
        let before = || {
            let range = blocks.first()?.offset_range;
            let last = Offset::new(range.first.get().checked_sub(1)?);
            let file = self.reader.shared.events().archive.files.containing(range.topic, last);
            let file =
                file.filter(|it| it.end == range.first && it.uncompressed_bytes < small_bytes)?;
            // Trimmed events are left behind, or they would move from file to file for ever.
            let start = self.reader.shared.events().archive.starts.of(range.topic);
            Some(self.load(file).ok()?.into_iter().filter(move |block| start < block.end()))
        };
        before().into_iter().flatten().chain(blocks).collect()
    }

    pub(crate) fn write(&self, file: &ArchiveFile) -> Result<(), ReadError> {
        self.write_unlisted(file)?;
        self.reader.shared.events().archive.add(file.name());
        Ok(())
    }

    /// Makes a file durable. Reads do not use it yet.
    pub(crate) fn write_unlisted(&self, file: &ArchiveFile) -> Result<(), ReadError> {
        let disk = &*self.reader.shared.disk;
        let name = file.name();
        let file_name = archive_index::file_name(self.reader.cluster(), name);
        let written = check_free_space(disk, name.n_bytes)
            .and_then(|()| disk.make_dir(DIR))
            .and_then(|()| small_file::replace(disk, DIR, &file_name, &[file.bytes()]));
        written.map_err(path_failed("writing", &format!("{DIR}/{file_name}")))
    }

    /// Removes the obsolete files. The removal is durable, because an obsolete file can have erased events.
    pub(crate) fn remove_obsolete(&self) -> Result<(), ReadError> {
        let obsolete = self.reader.shared.events().archive.obsolete.clone();
        if obsolete.is_empty() {
            return Ok(());
        }
        // A process can die between the rename of a file and its sync. The successors must be durable first.
        let sync = || self.reader.disk().sync_dir(DIR).map_err(path_failed("syncing", DIR));
        sync()?;
        for name in &obsolete {
            let path = archive_index::path(self.reader.cluster(), name);
            let removed = small_file::remove(self.reader.disk(), &path);
            removed.map_err(path_failed("removing", &path))?;
        }
        sync()?;
        self.reader.shared.events().archive.obsolete.retain(|name| !obsolete.contains(name));
        Ok(())
    }
}
