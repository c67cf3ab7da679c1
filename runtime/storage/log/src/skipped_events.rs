//! Moves the events of the entries that a repaired log skips into the archive.
//!
//! If the checkpoint of the last purge is corrupted, a repaired log starts after a later checkpoint. No state is left to
//! which the entries in between could be applied again. But the index files and the local part of that checkpoint say
//! which events these entries have brought. They also have a crc of each section, so an entry can come from any peer.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::io;
use std::ops::Range;
use std::sync::Arc;

use tidings_types::id::{ClusterId, TopicId};
use tidings_types::limits::ARCHIVE_FILE_BYTES;
use tidings_types::offset::LogIndex;

use crate::archive_file::ArchiveFile;
use crate::archive_index::{self, ArchiveIndex, TopicStarts};
use crate::archive_set::ArchiveSet;
use crate::block::Block;
use crate::checkpoint::Checkpoint;
use crate::disk::Disk;
use crate::entry::LogEntry;
use crate::error::OpenError;
use crate::index_file::{self, unless_unreadable};
use crate::section_index::{SectionIndex, SectionLocation, parse_local};
use crate::section_reader::block_in_entry;
use crate::survey::Survey;
use crate::{segment, small_file};

/// The bytes of entries, and of their events, that are in memory at one time.
pub(crate) const STEP_BYTES: usize = ARCHIVE_FILE_BYTES / 2;

/// The events that the archive still lacks before the log can start after a checkpoint.
pub struct SkippedEvents {
    disk: Arc<dyn Disk>,
    cluster: ClusterId,
    archived: ArchiveSet,
    /// The sections that are not archived yet, by their entries.
    missing: BTreeMap<LogIndex, Vec<Section>>,
}

struct Section {
    topic: TopicId,
    location: SectionLocation,
}

fn failed(source: io::Error) -> OpenError {
    OpenError::Io { what: "archiving the events of a corrupted log".to_owned(), source }
}

impl Survey {
    /// Archives the retained events of the intact entries up to `base`, blocking on the disk. `None` if the index of a
    /// segment is lost, so that its events are unknown.
    ///
    /// # Errors
    /// If the disk fails or is full.
    pub fn archive_skipped(
        &self,
        base: &Checkpoint,
        starts: &TopicStarts,
    ) -> Result<Option<SkippedEvents>, OpenError> {
        let disk = &*self.disk;
        let mut local = parse_local(base.local.clone().into()).unwrap_or_default();
        // The open segment is always there, unless the checkpoint comes from a peer.
        let Some(&last) = local.keys().next_back() else { return Ok(None) };
        let names = disk.list(segment::DIR).map_err(failed)?;
        let number_of = |name: &String| segment::number_of(name).or(segment::number_of_index(name));
        let first = names.iter().filter_map(number_of).min().unwrap_or(last);
        let numbers: BTreeSet<u64> = (first..=last).chain(local.keys().copied()).collect();

        let mut events = self.skipped_events()?;
        let skipped = self.purged().next()..base.index.next();
        for number in numbers {
            let sections = match local.remove(&number) {
                Some(sections) => Some(sections),
                None => {
                    let read = index_file::read_sections(disk, self.identity(), number);
                    unless_unreadable(read).map_err(failed)?
                }
            };
            let Some(sections) = sections else { return Ok(None) };
            events.add_intact(self, sections, &skipped, starts)?;
        }
        Ok(Some(events))
    }

    /// Opens the archive for further events. None are missing yet.
    pub(crate) fn skipped_events(&self) -> Result<SkippedEvents, OpenError> {
        let disk = &*self.disk;
        let cluster = self.identity().cluster;
        // The last process may have ended between the rename of a file and its sync.
        disk.make_dir(archive_index::DIR)
            .and_then(|()| disk.sync_dir(archive_index::DIR))
            .map_err(failed)?;
        let archived = ArchiveIndex::read(disk, cluster).map_err(failed)?.files;
        let missing = BTreeMap::new();
        Ok(SkippedEvents { disk: Arc::clone(&self.disk), cluster, archived, missing })
    }
}

impl SkippedEvents {
    /// The first consecutive entries whose events are not archived yet; `None` once all are.
    pub fn missing(&self) -> Option<Range<LogIndex>> {
        let &first = self.missing.keys().next()?;
        let run = self.missing.keys().zip(0..).take_while(|&(&index, n)| index == first.plus(n));
        Some(first..first.plus(run.count() as u64))
    }

    /// Archives the missing events of these entries durably. It ignores an entry with other events than the index has.
    ///
    /// # Errors
    /// If the disk fails or is full. This value must not be used any more then.
    pub fn add(&mut self, entries: &[LogEntry]) -> Result<(), OpenError> {
        let mut blocks = Vec::new();
        let mut n_bytes = 0;
        for entry in entries {
            let Some(sections) = self.missing.get(&entry.index) else { continue };
            let block = |it: &Section| block_in_entry(&entry.data, it.topic, &it.location);
            let Some(found) = sections.iter().map(block).collect::<Option<Vec<_>>>() else {
                continue;
            };
            self.missing.remove(&entry.index);
            n_bytes += found.iter().map(|block| block.records.n_bytes()).sum::<usize>();
            blocks.extend(found);
            if n_bytes >= STEP_BYTES {
                self.write(std::mem::take(&mut blocks))?;
                n_bytes = 0;
            }
        }
        self.write(blocks)
    }

    /// Leaves the events of the entries before this one to the repair of the archive, because a peer has archived them.
    pub fn leave_before(&mut self, index: LogIndex) {
        self.missing = self.missing.split_off(&index);
    }

    /// Archives the retained events of these sections, as far as they belong to intact entries in the range `skipped`.
    pub(crate) fn add_intact(
        &mut self,
        survey: &Survey,
        sections: SectionIndex,
        skipped: &Range<LogIndex>,
        starts: &TopicStarts,
    ) -> Result<(), OpenError> {
        let mut entries = self.want(sections, skipped, starts);
        while !entries.is_empty() {
            let intact = survey.read_entries(entries.clone(), STEP_BYTES)?;
            entries.start = intact.last().map_or(entries.end, |last| last.index.next());
            self.add(&intact)?;
        }
        Ok(())
    }

    /// Writes a file into the directory of the archive, durably.
    pub(crate) fn write_file(&self, name: impl Display, bytes: &[u8]) -> Result<(), OpenError> {
        let free = self.disk.free_bytes().map_err(failed)?;
        let needed = bytes.len() as u64;
        if free < needed {
            return Err(OpenError::NotEnoughSpace { free, needed });
        }
        let name = archive_index::file_name(self.cluster, name);
        small_file::replace(&*self.disk, archive_index::DIR, &name, &[bytes]).map_err(failed)
    }

    /// Notes the sections of a segment that the archive needs. Returns the range of their entries.
    fn want(
        &mut self,
        sections: SectionIndex,
        skipped: &Range<LogIndex>,
        starts: &TopicStarts,
    ) -> Range<LogIndex> {
        let mut entries = skipped.end..skipped.start;
        for (topic, locations) in sections.by_topic {
            for location in locations.into_iter().filter(|it| skipped.contains(&it.index)) {
                let retained = location.first.max(starts.of(topic));
                if self.archived.first_missing(topic, retained) < location.end() {
                    let index = location.index;
                    entries = entries.start.min(index)..entries.end.max(index.next());
                    self.missing.entry(index).or_default().push(Section { topic, location });
                }
            }
        }
        entries
    }

    /// Writes only offsets that no file has, because a file may have removed some of its events.
    fn write(&mut self, blocks: Vec<Block>) -> Result<(), OpenError> {
        let mut new = Vec::new();
        for block in blocks {
            let parts = self.archived.missing(block.offset_range.topic, block.offsets());
            new.extend(parts.into_iter().filter_map(|part| block.clone().within(part)));
        }
        new.sort_by_key(|block| (block.offset_range.topic, block.offset_range.first));
        let is_next = |a: &Block, b: &Block| {
            a.offset_range.topic == b.offset_range.topic && a.end() == b.offset_range.first
        };
        for file in new.chunk_by(is_next).map(ArchiveFile::encode) {
            self.write_file(file.name(), file.bytes())?;
            self.archived.add(file.name());
        }
        Ok(())
    }
}
