//! The log's part of a repair of events: it collects a patch for a suspect, and writes it into the archive.
//!
//! ```text
//!   suspect ─▶ salvage: the intact events of this node ─▶ the holes are filled by peers ─▶ repair: new files
//! ```
//!
//! Invariants:
//! - A corrupted file stays while any of its events has no good copy, because the disk may yet return the right bytes.
//! - The new files are durable before the corrupted file is removed. After a crash between the two, a start may keep the
//!   corrupted file, because it has fewer events or more offsets. It is then repaired again.
//! - No erased event returns, even if this node has wiped it and the peer has not.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::Ordering;

use tidings_types::effect::OffsetRange;
use tidings_types::id::TopicId;
use tidings_types::limits::ARCHIVE_FILE_BYTES;
use tidings_types::offset::{LogIndex, Offset};

use crate::archive::Archive;
use crate::archive_file::ArchiveFile;
use crate::archive_name::ArchiveName;
use crate::block::Block;
use crate::corruption::{Read, is_corruption};
use crate::erasure_filter::ErasureFilter;
use crate::error::ReadError;
use crate::suspects::Suspect;

/// The uncompressed size at which a patch is written although it has holes, which then become suspects of their own. It
/// exceeds every file, unless a peer has compacted much less than this node.
const PATCH_BYTES_MAX: usize = if cfg!(test) { 256 << 10 } else { 2 * ARCHIVE_FILE_BYTES };
/// The uncompressed size at which the next file of a patch begins. A file that was complete stays one file.
const FILE_BYTES: usize = PATCH_BYTES_MAX / 4 * 3;

/// The events that replace a suspect, as far as they are known.
#[derive(Debug)]
pub struct Patch {
    suspect: Suspect,
    blocks: BTreeMap<Offset, Block>,
    n_bytes: usize,
    /// The offsets that have no block yet, in order.
    holes: Vec<Range<Offset>>,
    /// The generation of the reader's filter of erasures before the first event was read.
    filter_generation: u64,
}

/// The result of [`Archive::repair`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Repaired {
    /// All events of the suspect can be read again.
    Wholly,
    /// The holes of the patch are the new suspects.
    Partly,
    /// Nothing was written, because the files have changed meanwhile. The repair must start again.
    Outdated,
}

impl Patch {
    pub const fn suspect(&self) -> Suspect {
        self.suspect
    }

    /// The offsets that have no block yet, in order.
    pub fn holes(&self) -> &[Range<Offset>] {
        &self.holes
    }

    /// Whether it must be written before further blocks are added.
    pub const fn is_full(&self) -> bool {
        self.n_bytes >= PATCH_BYTES_MAX
    }

    /// Whether [`Archive::repair`] takes it.
    pub fn is_worth_writing(&self) -> bool {
        let keeps_file = matches!(self.suspect, Suspect::File(_));
        self.holes.is_empty() || self.is_full() || !keeps_file && !self.blocks.is_empty()
    }

    /// Adds the parts of a block that lie in holes.
    pub fn add(&mut self, block: &Block) {
        if block.offset_range.topic != self.suspect.topic() {
            return;
        }
        for hole in std::mem::take(&mut self.holes) {
            let Some(part) = block.clone().within(hole.clone()) else {
                self.holes.push(hole);
                continue;
            };
            let rest = [hole.start..part.offset_range.first, part.end()..hole.end];
            self.holes.extend(rest.into_iter().filter(|it| !it.is_empty()));
            self.n_bytes += part.records.n_bytes();
            self.blocks.insert(part.offset_range.first, part);
        }
    }

    /// Puts gaps into the holes at these offsets. Returns whether there were any.
    pub fn give_up(&mut self, offsets: &Range<Offset>) -> bool {
        let overlap = |hole: &Range<Offset>| {
            Some(hole.start.max(offsets.start)..hole.end.min(offsets.end))
                .filter(|it| !it.is_empty())
        };
        let n_blocks = self.blocks.len();
        while let Some(Range { start: first, end }) = self.holes.iter().find_map(overlap) {
            let n_events = u32::try_from(end.since(first)).unwrap_or(u32::MAX);
            let offset_range = OffsetRange { topic: self.suspect.topic(), first, n_events };
            // The place and the time of the lost events are unknown, so a neighbour stands in for them.
            let neighbour =
                self.blocks.range(..first).next_back().or(self.blocks.first_key_value());
            let gap = match neighbour {
                Some((_, it)) => Block::gap(offset_range, it.index, it.at, it.stored_ms),
                None => Block::gap(offset_range, LogIndex::ZERO, 0, 0),
            };
            self.add(&gap);
        }
        self.blocks.len() > n_blocks
    }
}

impl Archive {
    /// The events that wait for a repair. Does not block.
    pub fn suspects(&self) -> Vec<Suspect> {
        self.reader.shared.events().archive.suspects.iter().collect()
    }

    /// Notes which of these retained events no file has. A file that was lost while the node was stopped has left no name
    /// that could be checked. Does not block.
    pub fn suspect_missing_events(&self, retained: impl Iterator<Item = (TopicId, Range<Offset>)>) {
        for (topic, mut offsets) in retained {
            while let Err(ReadError::Missing { first, end, .. }) =
                self.reader.verify_retained(topic, offsets.clone())
            {
                let suspect = Suspect::Events { topic, first, end };
                self.reader.shared.events().archive.suspects.add(suspect);
                offsets.start = end;
            }
            // After a snapshot, the archive can have newer events than the log.
            let mut events = self.reader.shared.events();
            let behind_log = offsets.start.max(events.index.end(topic))..offsets.end;
            for Range { start: first, end } in events.archive.files.missing(topic, behind_log) {
                events.archive.suspects.add(Suspect::Events { topic, first, end });
            }
        }
    }

    /// Begins the repair of a suspect with the events that this node can still read. Returns `None`, and forgets the
    /// suspect, if it needs no repair any more. The call waits for the disk.
    ///
    /// # Errors
    /// If the process lacks file descriptors or memory.
    pub fn salvage(&self, suspect: Suspect) -> Result<Option<Patch>, ReadError> {
        let filter_generation = self.filter_generation();
        let holes = self.needed_offsets(suspect)?;
        if holes.is_empty() {
            self.reader.shared.events().archive.suspects.remove(suspect);
            return Ok(None);
        }
        let blocks = BTreeMap::new();
        let mut patch = Patch { suspect, blocks, n_bytes: 0, holes, filter_generation };
        // A corrupted file is removed with its intact events, so the patch needs all of them.
        let is_file = matches!(suspect, Suspect::File(_));
        for mut rest in patch.holes.clone() {
            while is_file || !patch.is_full() {
                let blocks = self.reader.read_intact(suspect.topic(), rest.clone(), FILE_BYTES)?;
                let Some(last) = blocks.last() else { break };
                rest.start = last.end();
                blocks.iter().for_each(|block| patch.add(block));
            }
        }
        Ok(Some(patch))
    }

    /// The retained offsets that a patch for the suspect must have.
    fn needed_offsets(&self, suspect: Suspect) -> Result<Vec<Range<Offset>>, ReadError> {
        let start = self.reader.shared.events().archive.starts.of(suspect.topic());
        let retained = suspect.offsets().start.max(start)..suspect.offsets().end;
        let Suspect::File(name) = suspect else {
            return Ok(self
                .reader
                .shared
                .events()
                .archive
                .files
                .missing(suspect.topic(), retained));
        };
        let verify = || self.reader.verify_archive_file(name);
        match self.reader.checked(Read::ArchiveFile { name }, verify) {
            Ok(()) => Ok(Vec::new()),
            Err(error) if is_corruption(&error) => {
                Ok(Vec::from_iter(Some(retained).filter(|it| !it.is_empty())))
            }
            Err(error) => Err(error),
        }
    }

    /// Replaces a suspect by the events of its patch. `erasures` must have all erasures that this node remembers, also
    /// those that it has wiped. The call waits for the disk.
    ///
    /// # Errors
    /// If a file cannot be written or removed.
    ///
    /// # Panics
    /// Unless the patch [is worth writing](Patch::is_worth_writing).
    pub fn repair(&self, patch: Patch, erasures: &ErasureFilter) -> Result<Repaired, ReadError> {
        assert!(patch.is_worth_writing(), "a corrupted file stays while events of it are lost");
        let Patch { suspect, blocks, holes, filter_generation, .. } = patch;
        let topic = suspect.topic();
        // The wipe of any later erasure waits for this lock, and then finds the new files.
        let writing = self.reader.shared.archive_writer();
        let blocks = blocks.into_values().flat_map(|block| erasures.apply(block)).collect();
        let blocks = self.reader.without_erased(blocks);
        let is_replaced = match suspect {
            Suspect::File(name) => !self.reader.shared.events().archive.files.contains(name),
            Suspect::Events { .. } => false,
        };
        if is_replaced || filter_generation != self.filter_generation() {
            return Ok(Repaired::Outdated);
        }
        let names = self.write_all(&blocks)?;
        let mut events = self.reader.shared.events();
        let archive = &mut events.archive;
        if let Suspect::File(name) = suspect {
            archive.remove(name);
        }
        names.into_iter().for_each(|name| archive.add(name));
        // Retention may have passed the new files meanwhile.
        archive.trim(archive.starts.clone());
        archive.uncompacted.insert(topic);
        archive.suspects.remove(suspect);
        for hole in &holes {
            archive.suspects.add(Suspect::Events { topic, first: hole.start, end: hole.end });
        }
        drop(events);
        self.remove_obsolete()?;
        drop(writing);
        // The node repeats this call every second, and reports its errors.
        let _ = self.reader.recheck_corruption();
        Ok(if holes.is_empty() { Repaired::Wholly } else { Repaired::Partly })
    }

    /// Writes blocks into files that reads do not use yet. After an error, the files that were written are obsolete.
    fn write_all(&self, blocks: &[Block]) -> Result<Vec<ArchiveName>, ReadError> {
        let mut n_bytes = 0;
        let is_same_file = |before: &Block, block: &Block| {
            n_bytes += before.records.n_bytes();
            let is_same = before.end() == block.offset_range.first && n_bytes < FILE_BYTES;
            if !is_same {
                n_bytes = 0;
            }
            is_same
        };
        let mut names = Vec::new();
        for file in blocks.chunk_by(is_same_file).map(ArchiveFile::encode) {
            names.push(file.name());
            if let Err(error) = self.write_unlisted(&file) {
                let archive = &mut self.reader.shared.events().archive;
                names.retain(|&name| !archive.files.contains(name));
                archive.obsolete.extend(names.iter().map(ToString::to_string));
                return Err(error);
            }
        }
        Ok(names)
    }

    fn filter_generation(&self) -> u64 {
        self.reader.shared.filter_generation.load(Ordering::SeqCst)
    }
}
