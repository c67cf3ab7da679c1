//! Saves the intact entries that a repaired log gives up, because all other copies may be corrupted too.
//!
//! ```text
//!   skipped or cut entries ─┬─▶ their events, if their offsets are known ─▶ archive ─▶ any repair of events
//!                           └─▶ kept files ─▶ peers that have holes in their logs
//! ```
//!
//! Both are durable before the swap of the segments, so no crash loses an entry. The kept files stay until this node has
//! all events and rows again. From then on, no peer needs them.

use std::io;
use std::ops::Range;

use tidings_types::layout::entry::stored_ms;
use tidings_types::layout::frame::FrameHeader;
use tidings_types::offset::{EntryId, LogIndex, Position};

use crate::archive::Archive;
use crate::archive_index::{self, ArchiveIndex, TopicStarts};
use crate::checkpoint::{self, Checkpoint};
use crate::entry::LogEntry;
use crate::error::OpenError;
use crate::index_file::{self, unless_unreadable};
use crate::index_rebuild::Reapply;
use crate::kept_entries::{self, KeptName};
use crate::options::LogOptions;
use crate::reader::Reader;
use crate::rewrite::Rewrite;
use crate::section_index::{SectionIndex, SectionLocation, parse_local};
use crate::skipped_events::{STEP_BYTES, SkippedEvents};
use crate::survey::Survey;
use crate::{segment, small_file};

/// The size at which the next kept file begins. Each request of a peer reads a whole file.
const KEPT_FILE_BYTES: usize = 2 << 20;

fn failed(source: io::Error) -> OpenError {
    OpenError::Io { what: "saving the entries that the log gives up".to_owned(), source }
}

impl Survey {
    /// Archives the retained events of the intact entries that a rewrite leaves out, blocking on the disk. It can be
    /// repeated.
    ///
    /// # Errors
    /// If the disk fails or is full. The log must not be rewritten then.
    pub fn archive_given_up<S: Reapply>(
        &self,
        rewrite: &Rewrite,
        starts: &TopicStarts,
    ) -> Result<(), OpenError> {
        for entries in self.given_up(rewrite) {
            let mut events = self.skipped_events()?;
            self.archive_indexed(&mut events, &entries, starts)?;
            self.archive_reapplied::<S>(&mut events, &entries, starts)?;
        }
        Ok(())
    }

    /// Keeps the intact entries that a rewrite leaves out, and then [rewrites](Survey::rewrite) the log. If the disk has
    /// no capacity for both, it keeps none, because the node could never start otherwise.
    ///
    /// # Errors
    /// If the disk has no capacity for the new segments, or fails.
    pub fn keep_and_rewrite(
        &self,
        options: &LogOptions,
        rewrite: &Rewrite,
    ) -> Result<(), OpenError> {
        let given_up = self.given_up(rewrite);
        let kept = given_up.iter().try_for_each(|entries| self.keep(entries.clone()));
        match kept.and_then(|()| self.rewrite(options, rewrite)) {
            // This error comes only before the swap is decided.
            Err(error @ OpenError::NotEnoughSpace { .. }) if !given_up.is_empty() => {
                tracing::warn!(%error, "no capacity to keep the entries that the log gives up");
                self.remove_kept(&given_up).map_err(failed)?;
                self.rewrite(options, rewrite)
            }
            result => result,
        }
    }

    /// The entries that a rewrite skips, and those that it cuts off. No range is empty.
    fn given_up(&self, rewrite: &Rewrite) -> Vec<Range<LogIndex>> {
        let skipped = self.purged().next()..rewrite.base.index.next();
        let cut = rewrite.last.next()..self.last(rewrite.base).index.next();
        [skipped, cut].into_iter().filter(|it| !it.is_empty()).collect()
    }

    fn remove_kept(&self, ranges: &[Range<LogIndex>]) -> io::Result<()> {
        let disk = &*self.disk;
        let cluster = self.identity().cluster;
        for name in ArchiveIndex::read(disk, cluster)?.kept {
            if ranges.iter().any(|range| range.contains(&name.first)) {
                disk.remove(&archive_index::path(cluster, name))?;
            }
        }
        disk.sync_dir(archive_index::DIR)
    }

    /// Archives the events whose offsets are in an index file, in a checkpoint, or in the copy of the newest local part.
    fn archive_indexed(
        &self,
        events: &mut SkippedEvents,
        entries: &Range<LogIndex>,
        starts: &TopicStarts,
    ) -> Result<(), OpenError> {
        let disk = &*self.disk;
        let names = disk.list(segment::DIR).map_err(failed)?;
        for number in names.iter().filter_map(|name| segment::number_of_index(name)) {
            let read = index_file::read_sections(disk, self.identity(), number);
            if let Some(sections) = unless_unreadable(read).map_err(failed)? {
                events.add_intact(self, sections, entries, starts)?;
            }
        }
        let mut add_local = |local: Vec<u8>| {
            let mut segments = parse_local(local.into()).unwrap_or_default().into_values();
            segments.try_for_each(|sections| events.add_intact(self, sections, entries, starts))
        };
        add_local(checkpoint::read_local_copy(disk).map_err(failed)?)?;
        for (index, origin) in checkpoint::list(disk).map_err(failed)? {
            if let Some(intact) = checkpoint::read(disk, index, origin).map_err(failed)? {
                add_local(intact.local)?;
            }
        }
        Ok(())
    }

    /// Archives the events of the committed entries that follow a checkpoint without a gap, by applying them again.
    fn archive_reapplied<S: Reapply>(
        &self,
        events: &mut SkippedEvents,
        entries: &Range<LogIndex>,
        starts: &TopicStarts,
    ) -> Result<(), OpenError> {
        let disk = &*self.disk;
        let mut reapply = |checkpoint: Option<&Checkpoint>| -> Result<LogIndex, OpenError> {
            let base = checkpoint.map(|it| EntryId { index: it.index, term: it.term });
            let base = base.unwrap_or_default();
            let gap = self.gaps(base).first().map_or(self.last(base).index.next(), |it| it.first);
            let end = gap.min(entries.end).min(self.commit().next());
            let mut next = base.index.next();
            let is_useful = end > next.max(entries.start);
            let Some(mut state) = is_useful.then(|| S::start(checkpoint)).flatten() else {
                return Ok(next);
            };
            while next < end {
                let read = self.read_entries(next..end, STEP_BYTES)?;
                let Some(sections) = sections_of(&mut state, &read) else { break };
                events.add_intact(self, sections, entries, starts)?;
                next = read.last().map_or(end, |last| last.index.next());
            }
            Ok(next)
        };
        let mut next = reapply(None)?;
        for (index, origin) in checkpoint::list(disk).map_err(failed)?.into_iter().rev() {
            if index >= next
                && let Some(intact) = checkpoint::read(disk, index, origin).map_err(failed)?
            {
                next = reapply(Some(&intact))?;
            }
        }
        Ok(())
    }

    fn keep(&self, mut entries: Range<LogIndex>) -> Result<(), OpenError> {
        let events = self.skipped_events()?;
        while !entries.is_empty() {
            let intact = self.read_entries(entries.clone(), KEPT_FILE_BYTES)?;
            entries.start = intact.last().map_or(entries.end, |last| last.index.next());
            for run in intact.chunk_by(|a, b| a.index.next() == b.index) {
                let Some((first, last)) = run.first().zip(run.last()) else { continue };
                let name = KeptName { first: first.index, last: last.index };
                events.write_file(name, &kept_entries::encode(run))?;
            }
        }
        Ok(())
    }
}

/// Applies the next entries, and returns their accepted sections, without positions. `None` if an entry is invalid.
fn sections_of(state: &mut impl Reapply, entries: &[LogEntry]) -> Option<SectionIndex> {
    let mut sections = SectionIndex::default();
    for entry in entries {
        for accepted in state.apply(entry)? {
            let section = SectionLocation::of(&accepted, Position::ZERO, stored_ms(&entry.data));
            sections.push(accepted.offset_range.topic, section);
        }
    }
    Some(sections)
}

impl Reader {
    /// The first consecutive entries of a range that a repair has given up and kept: at least one entry, and further
    /// entries up to `max_bytes` of frames. The result is empty if none can be read. The call waits for the disk.
    pub fn read_kept(&self, range: &Range<LogIndex>, max_bytes: usize) -> Vec<LogEntry> {
        let names = self.shared.events().archive.kept.clone();
        let read = |name: KeptName| {
            let path = archive_index::path(self.cluster(), name);
            let file = small_file::read_unless_bad(self.disk(), &path).ok()??;
            kept_entries::decode(name, &file.into())
        };
        let is_wanted = |name: &KeptName| name.first < range.end && name.last >= range.start;
        let entries = names.into_iter().filter(is_wanted).find_map(read).unwrap_or_default();
        let mut n_bytes = 0;
        let fits = |entry: &LogEntry| {
            let is_first = n_bytes == 0;
            n_bytes += FrameHeader::frame_bytes(entry.data.len());
            is_first || n_bytes <= max_bytes
        };
        entries.into_iter().filter(|it| range.contains(&it.index)).take_while(fits).collect()
    }
}

impl Archive {
    /// Makes the kept entries up to `applied` obsolete, unless events wait for a repair. The store must need no repair
    /// either. Does not block.
    pub fn release_kept(&self, applied: LogIndex) {
        let archive = &mut self.reader.shared.events().archive;
        if archive.suspects.iter().next().is_some() {
            return;
        }
        let released = archive.kept.iter().filter(|name| name.last <= applied);
        archive.obsolete.extend(released.map(ToString::to_string));
        archive.kept.retain(|name| name.last > applied);
    }
}
