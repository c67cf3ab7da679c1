//! The reads of the disk that a running node makes. Each one that fails is noted as corruption.

use std::collections::BTreeSet;
use std::io;

use tidings_types::id::TopicId;
use tidings_types::offset::{LogIndex, Offset};

use crate::archive_index;
use crate::block::{Block, TailRead};
use crate::checkpoint;
use crate::corruption::{Read, is_corruption};
use crate::entry::LogEntry;
use crate::error::ReadError;
use crate::page_file::{self, PageFile};
use crate::reader::Reader;
use crate::repair_record::RepairRecord;
use crate::suspects::Suspect;
use crate::verify::checkpoint_failed;

impl Reader {
    /// Reads from disk, blocking. The first block contains the event at `from`, even if it exceeds
    /// `max_bytes`. The result is empty if there are no events at or after `from`.
    ///
    /// # Errors
    /// If the events are purged, corrupted or cannot be read.
    pub fn read_disk(
        &self,
        topic: TopicId,
        from: Offset,
        max_bytes: usize,
    ) -> Result<Vec<Block>, ReadError> {
        let read = Read::Events { topic, from, max_bytes };
        self.checked(read, || self.filtered(from, || self.events_on_disk(topic, from, max_bytes)))
    }

    /// Reads from memory if possible, otherwise as [`Reader::read_disk`].
    ///
    /// # Errors
    /// As [`Reader::read_disk`].
    pub fn read(
        &self,
        topic: TopicId,
        from: Offset,
        max_bytes: usize,
    ) -> Result<Vec<Block>, ReadError> {
        match self.read_tail(topic, from, max_bytes) {
            TailRead::Hit(blocks) => Ok(blocks),
            TailRead::End => Ok(Vec::new()),
            TailRead::Miss => self.read_disk(topic, from, max_bytes),
        }
    }

    /// The offset of the first event that was stored at `since_ms` or later, in milliseconds of wall
    /// time; `None` if there is no such event. Later events can have earlier times. Blocks if an index
    /// file must be read.
    ///
    /// # Errors
    /// If the index file is corrupted or cannot be read, or if lost events that wait for a repair may include the first event.
    pub fn first_stored_since(
        &self,
        topic: TopicId,
        since_ms: u64,
    ) -> Result<Option<Offset>, ReadError> {
        self.checked(Read::StoredSince { topic, since_ms }, || {
            self.find_stored_since(topic, since_ms)
        })
    }

    /// Reads consecutive entries from `first`, blocking on the disk. Returns at least one entry if
    /// `first` is durable and not purged, about `max_bytes` at most, and only entries of one
    /// segment. An entry that is being replaced may be returned in its old version; callers must
    /// check its term.
    ///
    /// # Errors
    /// If the entries are corrupted or cannot be read.
    pub fn read_entries(
        &self,
        first: LogIndex,
        max_bytes: usize,
    ) -> Result<Vec<LogEntry>, ReadError> {
        self.checked(Read::Entries { first, max_bytes }, || self.entries_on_disk(first, max_bytes))
    }

    /// Reads a part of the checkpoint up to which the log is purged, for a peer: at most `max_bytes`
    /// from `at`, and the size of the file. Before the last part, the whole file is verified.
    ///
    /// # Errors
    /// If the checkpoint is missing, corrupted or cannot be read.
    pub fn read_snapshot(
        &self,
        index: LogIndex,
        at: u64,
        max_bytes: usize,
    ) -> Result<(Vec<u8>, u64), ReadError> {
        self.checked(Read::Checkpoint { index }, || {
            let part = checkpoint::read_part(&*self.shared.disk, index, at, max_bytes);
            let missing = ReadError::CorruptedCheckpoint { index, why: "its file is missing" };
            let (bytes, total) = part.map_err(checkpoint_failed(index))?.ok_or(missing)?;
            if total <= at + bytes.len() as u64 {
                self.verify_checkpoint(index)?;
            }
            Ok((bytes, total))
        })
    }

    /// Fills the buffer with pages of the store's file, blocking on the disk.
    ///
    /// # Errors
    /// If a page is corrupted or cannot be read.
    pub fn read_store(
        &self,
        pages: &PageFile,
        buffer: &mut [u8],
        at: u64,
    ) -> Result<(), ReadError> {
        let read = Read::Store { at, n_bytes: buffer.len() };
        pages.read_at(buffer, at).inspect_err(|error| self.shared.failed_reads.add(read, error))
    }

    /// Checks that the directory has all files of the log, and no file of another node. The call waits for the disk.
    ///
    /// # Errors
    /// Names the first such file.
    pub fn check_inventory(&self) -> Result<(), ReadError> {
        self.suspect_missing_files();
        let index = self.shared.purged();
        let checkpoint = self.checked(Read::Checkpoint { index }, || self.find_checkpoint(index));
        self.checked(Read::Inventory, || self.verify_inventory()).and(checkpoint)
    }

    /// The checkpoints whose reads have failed, except for those before the last purge. Does not block.
    pub fn corrupted_checkpoints(&self) -> Vec<LogIndex> {
        let reads = self.shared.failed_reads.reads().into_iter();
        let needed = reads.filter_map(|read| match read {
            Read::Checkpoint { index } if index >= self.shared.purged() => Some(index),
            _ => None,
        });
        needed.collect()
    }

    /// Reads the checkpoints from this entry on, only to find corruption. The call waits for the disk.
    pub fn check_checkpoints(&self, from: LogIndex) {
        // The inventory reports a directory that cannot be listed.
        let listed = checkpoint::list(self.disk()).unwrap_or_default().into_iter();
        let indexes = listed.map(|(index, _)| index).chain([self.shared.purged()]);
        for index in indexes.filter(|&index| index >= from && index > LogIndex::ZERO) {
            let _ = self.checked(Read::Checkpoint { index }, || self.verify_checkpoint(index));
        }
    }

    /// Repeats the failed reads of checkpoints, blocking on the disk.
    pub fn recheck_checkpoints(&self) {
        let is_chosen = |read| matches!(read, Read::Checkpoint { .. });
        self.shared.failed_reads.repeat_some(is_chosen, |read| self.repeat(read));
    }

    /// Whether a read of the store has failed and has not succeeded since. Does not block.
    pub fn is_store_corrupted(&self) -> bool {
        self.is_corrupted() && self.shared.failed_reads.reads().into_iter().any(Read::is_of_store)
    }

    /// Repeats the failed reads of the store, blocking on the disk. Returns why one of them still fails.
    pub fn recheck_store(&self) -> Option<String> {
        let lasting = self.shared.failed_reads.repeat_some(Read::is_of_store, |it| self.repeat(it));
        lasting.map(|error| match error {
            ReadError::CorruptedStore { why } => why,
            error => error.to_string(),
        })
    }

    /// Notes as corruption why the store's file must be replaced. `None` ends that corruption.
    pub fn report_store_file(&self, why: Option<String>) {
        self.shared.failed_reads.set_store_file(why);
        let _ = self.checked(Read::StoreFile, || self.repeat(Read::StoreFile));
    }

    /// Whether a read has failed and has not succeeded since. Does not block.
    pub fn is_corrupted(&self) -> bool {
        self.shared.failed_reads.is_corrupted()
    }

    /// The errors of these reads, at most eight of each kind. Each names the place of the corruption.
    pub fn corruption(&self) -> Vec<String> {
        self.shared.failed_reads.errors()
    }

    /// The record in which each kind of repair notes its progress, for the status of the node.
    pub fn repairs(&self) -> &RepairRecord {
        &self.shared.repairs
    }

    /// Paths of corrupted files that the start could do without, relative to the data directory.
    pub fn repaired_files(&self) -> &[String] {
        self.shared.failed_reads.repaired.get().map_or(&[], Vec::as_slice)
    }

    /// Repeats the reads that have failed, blocking on the disk, and saves the reads that still
    /// fail. The first call after a start also repeats the saved reads.
    ///
    /// # Errors
    /// If the failed reads cannot be loaded or saved. The next call tries again.
    pub fn recheck_corruption(&self) -> io::Result<()> {
        let repeat = |read| self.repeat(read).inspect_err(|error| self.suspect(read, error));
        self.shared.failed_reads.recheck(&*self.shared.disk, repeat)
    }

    pub(crate) fn repeat(&self, read: Read) -> Result<(), ReadError> {
        match read {
            Read::Events { topic, from, max_bytes } => {
                self.events_on_disk(topic, from, max_bytes).map(drop)
            }
            Read::StoredSince { topic, since_ms } => {
                self.find_stored_since(topic, since_ms).map(drop)
            }
            Read::Entries { first, max_bytes } => self.entries_on_disk(first, max_bytes).map(drop),
            Read::Checkpoint { index } if index < self.shared.purged() => Ok(()),
            Read::Checkpoint { index } => self.verify_checkpoint(index),
            Read::ArchiveFile { name } => self.verify_archive_file(name),
            Read::Frames { from } => self.verify_frames(from).map(drop),
            Read::Retained { topic, end } => self.verify_retained(topic, Offset::ZERO..end),
            Read::Store { at, n_bytes } => page_file::verify(self.disk(), at, n_bytes),
            Read::Inventory => self.verify_inventory(),
            Read::StoreFile => self.shared.failed_reads.store_file(),
        }
    }

    pub(crate) fn checked<T>(
        &self,
        read: Read,
        run: impl FnOnce() -> Result<T, ReadError>,
    ) -> Result<T, ReadError> {
        let oldest_segment = || self.shared.events().index.segments().next();
        let oldest_before = oldest_segment();
        run().inspect_err(|error| {
            // A purge removes files while they are being read.
            let is_purged = match read {
                Read::Checkpoint { index } => index < self.shared.purged(),
                Read::ArchiveFile { .. } | Read::Retained { .. } => false,
                _ => oldest_before != oldest_segment(),
            };
            if !is_purged {
                self.shared.failed_reads.add(read, error);
                self.suspect(read, error);
            }
        })
    }

    /// Notes which events and which parts of the log need a repair after a read has failed, if any do.
    fn suspect(&self, read: Read, error: &ReadError) {
        self.note_log_corruption(error);
        let mut events = self.shared.events();
        let suspect = match (read, error) {
            (_, &ReadError::CorruptedArchive { name, .. }) => Suspect::File(name),
            (_, &ReadError::Missing { topic, first, end }) => Suspect::Events { topic, first, end },
            (Read::Events { topic, .. }, &ReadError::Purged { offset, start })
                if offset >= events.archive.starts.of(topic) =>
            {
                Suspect::Events { topic, first: offset, end: start }
            }
            // The events of this topic in a corrupted segment move to the archive.
            (Read::Events { topic, from, .. }, _) if is_corruption(error) => {
                let Some(in_segment) = events.index.run_at(topic, from) else { return };
                let mut parts = events.archive.files.missing(topic, in_segment).into_iter();
                let Some(part) = parts.find(|part| part.contains(&from)) else { return };
                Suspect::Events { topic, first: part.start, end: part.end }
            }
            _ => return,
        };
        events.archive.suspects.add(suspect);
    }

    /// Notes every archive file that the directory lacks. The inventory names only the first.
    fn suspect_missing_files(&self) {
        let names: Vec<_> = self.shared.events().archive.files.iter().collect();
        // The inventory reports a directory that cannot be listed.
        let Ok(listed) = self.disk().list(archive_index::DIR) else { return };
        let listed: BTreeSet<_> = listed.into_iter().collect();
        for name in names {
            if !listed.contains(&archive_index::file_name(self.cluster(), name)) {
                self.shared.events().archive.suspects.add(Suspect::File(name));
            }
        }
    }
}
