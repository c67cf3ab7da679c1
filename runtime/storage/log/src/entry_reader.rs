//! Reads entries by Raft index from disk, for followers that are too far behind for the tail.
//!
//! Segments are searched from the newest back, because an entry replaces all earlier entries with
//! the same or a higher index. Index files contain the positions of entries. Segments without an
//! index file are scanned once, and the result is cached.
//!
//! A scan continues after corrupted frames. Otherwise a leader could not send the intact end of its log, and without a
//! commit it could not retire the segment either.

use std::sync::Arc;
use std::{io, iter};

use tidings_types::layout::frame::{FRAME_HEADER_BYTES, FrameKind};
use tidings_types::limits::READ_CHUNK_BYTES;
use tidings_types::offset::{EntryId, LogIndex, Position};

use crate::entry::LogEntry;
use crate::error::{ReadError, segment_failed};
use crate::frames::{Frame, Frames, SCAN_STEP_BYTES};
use crate::index_file::{self, IndexHead};
use crate::reader::Reader;
use crate::salvage::SalvagedFile;
use crate::segment::{self, Segment};
use crate::segment_entries::{EntryLocation, PastCorruption, SegmentEntries, SegmentScan};

fn failed(number: u64) -> impl FnOnce(io::Error) -> ReadError {
    segment_failed("reading entries", number)
}

impl Reader {
    /// The entry of the newest erasure. The entries up to this index may have erased data, and no filter applies to
    /// entries. Does not block.
    pub fn last_erasure(&self) -> LogIndex {
        self.shared.erasures().last
    }

    /// The last entry that is durable. Does not block.
    pub fn last_durable(&self) -> EntryId {
        *self.shared.last_durable()
    }

    /// The last entry that is purged. Does not block.
    pub fn purged(&self) -> LogIndex {
        self.shared.purged()
    }

    /// [`Reader::read_entries`], without noting corruption.
    pub(crate) fn entries_on_disk(
        &self,
        first: LogIndex,
        max_bytes: usize,
    ) -> Result<Vec<LogEntry>, ReadError> {
        let mut entries = self.find_entries(first, max_bytes)?;
        let Some(corruption) = self.corruption_in_scans() else { return Ok(entries) };
        // The corruption may hide the frames that have replaced these entries.
        let n_current = entries.iter().take_while(|it| self.shared.has_entry(it.id())).count();
        entries.truncate(n_current);
        // A scan knows nothing of corrupted entries at the start or at the end of its segment.
        if entries.is_empty() && first > self.shared.purged() {
            Err(corruption)
        } else {
            Ok(entries)
        }
    }

    /// A corrupted frame that a scan has met in a segment of the log.
    fn corruption_in_scans(&self) -> Option<ReadError> {
        let segments: Vec<Segment> = self.shared.events().index.segments().collect();
        let is_kept = |number| segments.iter().any(|segment| segment.number == number);
        let scans = self.shared.scans();
        let scan =
            scans.iter().find(|scan| scan.past_corruption.is_some() && is_kept(scan.number))?;
        Some(ReadError::Corrupted {
            segment: scan.number,
            position: scan.end,
            why: "invalid frame",
        })
    }

    fn find_entries(&self, first: LogIndex, max_bytes: usize) -> Result<Vec<LogEntry>, ReadError> {
        let segments: Vec<Segment> = self.shared.events().index.segments().collect();
        let mut end = LogIndex::new(u64::MAX);
        for segment in segments.iter().rev() {
            let disk = &*self.shared.disk;
            let head = index_file::read_head(disk, segment).map_err(failed(segment.number))?;
            let (starts_at, is_empty) = match &head {
                Some(head) => (head.first, head.last().is_none() && head.reset.is_none()),
                None => self.scanned(segment, |entries| {
                    let is_empty = entries.entries.is_empty() && entries.reset.is_none();
                    (entries.first, is_empty)
                })?,
            };
            if is_empty {
                continue;
            }
            if first < starts_at {
                end = end.min(starts_at);
                continue;
            }
            let positions = self.positions(segment, head.as_ref(), first..end, max_bytes)?;
            return self.entries(segment, &positions, max_bytes);
        }
        Ok(Vec::new())
    }

    /// The positions of the requested entries in one segment, at most as many as `max_bytes` can
    /// hold.
    fn positions(
        &self,
        segment: &Segment,
        head: Option<&IndexHead>,
        range: std::ops::Range<LogIndex>,
        max_bytes: usize,
    ) -> Result<Vec<EntryLocation>, ReadError> {
        let cut = |entries: &SegmentEntries| {
            let n_before = range.start.since(entries.first) as usize;
            let from_here = entries.iter().skip(n_before);
            // Each entry has at least a frame header.
            from_here
                .take_while(|entry| entry.id.index < range.end)
                .take(max_bytes / 48 + 1)
                .collect()
        };
        let Some(head) = head else { return self.scanned(segment, cut) };
        let rest = head.read_rest(&*self.shared.disk, segment.number);
        let rest = rest.map_err(failed(segment.number))?;
        let why = "crc does not match";
        let (_, entries) =
            rest.ok_or(ReadError::CorruptedIndex { segment: segment.number, why })?;
        Ok(cut(&entries))
    }

    fn entries(
        &self,
        segment: &Segment,
        positions: &[EntryLocation],
        max_bytes: usize,
    ) -> Result<Vec<LogEntry>, ReadError> {
        let mut frames = self.frames(segment, READ_CHUNK_BYTES)?;
        let mut entries = Vec::new();
        let mut n_bytes = 0;
        for &EntryLocation { id: EntryId { index, term }, position } in positions {
            let frame = frames.read(position).map_err(failed(segment.number))?;
            let is_it = frame.filter(|frame| {
                let header = &frame.header;
                header.kind == FrameKind::Entry && header.index == index && header.term == term
            });
            let why = "invalid frame";
            let corrupted = ReadError::Corrupted { segment: segment.number, position, why };
            let frame = is_it.ok_or(corrupted)?;
            n_bytes += frame.body.len();
            if n_bytes > max_bytes && !entries.is_empty() {
                break;
            }
            entries.push(LogEntry { index, term, kind: frame.header.flags, data: frame.body });
        }
        Ok(entries)
    }

    /// Applies `look` to the entries of a segment without an index file, up to the durable
    /// position.
    pub(crate) fn scanned<T>(
        &self,
        segment: &Segment,
        look: impl FnOnce(&SegmentEntries) -> T,
    ) -> Result<T, ReadError> {
        let durable = self.shared.durable();
        let mut scans = self.shared.scans();
        let known = scans.iter().position(|scan| scan.number == segment.number);
        let mut scan = match known {
            Some(idx) => scans.swap_remove(idx),
            None => SegmentScan {
                number: segment.number,
                entries: SegmentEntries::default(),
                end: segment.first_frame(),
                past_corruption: None,
            },
        };
        let file =
            self.shared.disk.open(&segment::path(segment.number)).and_then(SalvagedFile::new);
        let file = file.map_err(failed(segment.number))?;
        let mut frames = Frames::new(*segment, file, SCAN_STEP_BYTES);
        let end = durable.min(segment.end());
        let mut is_corrupted = false;
        // The first corrupted frame is read again each time, because the disk may yet return the right bytes.
        while scan.end < end {
            let frame = frames.read(scan.end).map_err(failed(segment.number))?;
            let Some(frame) = frame else {
                // Only zeros follow the last frame of a closed segment.
                is_corrupted = durable < segment.end()
                    || !frames.is_zero_from(scan.end).map_err(failed(segment.number))?;
                break;
            };
            add_scanned(&mut scan.entries, &frame);
            scan.end = frame.end();
            scan.past_corruption = None;
        }
        let seen = if is_corrupted {
            self.note_corrupted_segment(segment.number);
            look(
                scan_past_corruption(&mut scan, &mut frames, end)
                    .map_err(failed(segment.number))?,
            )
        } else {
            scan.past_corruption = None;
            look(&scan.entries)
        };
        // Older segments usually have an index file by now.
        scans.retain(|other| segment.number < other.number + SCANS_KEPT);
        scans.push(scan);
        Ok(seen)
    }

    pub(crate) fn frames(&self, segment: &Segment, step_bytes: usize) -> Result<Frames, ReadError> {
        let file = self.shared.disk.open(&segment::path(segment.number));
        let file: Arc<_> = file.map_err(failed(segment.number))?;
        Ok(Frames::new(*segment, file, step_bytes))
    }
}

fn add_scanned(entries: &mut SegmentEntries, frame: &Frame) {
    let id = EntryId { index: frame.header.index, term: frame.header.term };
    match frame.header.kind {
        FrameKind::Entry => entries.add_entry(id, frame.position, false, &[]),
        FrameKind::Reset => entries.add_reset(id),
        _ => {}
    }
}

/// The entries of a scan that has met corruption, and all later entries before `end`. An entry that corruption hides gets the
/// position of that corruption, so its read fails.
fn scan_past_corruption<'a>(
    scan: &'a mut SegmentScan,
    frames: &mut Frames,
    end: Position,
) -> io::Result<&'a SegmentEntries> {
    let first = scan.end;
    let past = scan.past_corruption.get_or_insert_with(|| PastCorruption {
        entries: scan.entries.clone(),
        corruption: first,
        end: first,
    });
    while past.end < end {
        let mut next = frames.read(past.end)?;
        if next.is_none() {
            past.corruption = past.end;
            next = frames.find(past.corruption, |_| true)?;
        }
        let Some(frame) = next.filter(|frame| frame.position < end) else {
            past.end = end;
            break;
        };
        if frame.header.kind == FrameKind::Entry
            && let Some(last) = past.entries.last()
        {
            let n_hidden = frame.header.index.get().saturating_sub(last.next().get());
            // A greater distance means that the corruption hides a Reset.
            if n_hidden <= frame.position.since(first) / FRAME_HEADER_BYTES as u64 {
                let hidden =
                    iter::repeat_n((frame.header.term, past.corruption), n_hidden as usize);
                past.entries.entries.extend(hidden);
            }
        }
        add_scanned(&mut past.entries, &frame);
        past.end = frame.end();
    }
    Ok(&past.entries)
}

/// Number of newest segments whose scan is cached.
const SCANS_KEPT: u64 = 4;

#[cfg(test)]
mod tests {
    use tidings_types::limits::SEGMENT_HEADER_BYTES;

    use crate::disk::MemoryDisk;
    use crate::log::Log;
    use crate::segment;
    use crate::support_test::{SEGMENT, index, plain, start, write};

    /// Reads all entries like a lagging follower, and compares their terms with the log.
    fn read_all(log: &Log, from: u64) -> Vec<(u64, u64)> {
        let mut next = index(from);
        let mut found = Vec::new();
        while next <= log.last_index() {
            let entries = log.reader().read_entries(next, 10_000).unwrap();
            assert!(!entries.is_empty(), "nothing at {next}");
            for entry in entries {
                assert_eq!(entry.index, next);
                assert_eq!(entry.data.len(), 1_000);
                let term = log.term(next).unwrap();
                assert_eq!(entry.term, term, "entry {next} was replaced");
                found.push((next.get(), term.get()));
                next = next.next();
            }
        }
        found
    }

    #[test]
    fn entries_around_corrupted_frames_can_be_read() {
        let disk = MemoryDisk::new();
        let mut opened = start(&disk).unwrap();
        for number in 1..=9 {
            write(&mut opened.log, &mut opened.writer, vec![plain(number, 1, 1_000)], None)
                .unwrap();
        }
        let path = segment::path(0);
        // Each entry takes a little more than 1,000 bytes.
        for number in [3, 6, 7] {
            assert!(disk.flip(&path, 8 * (SEGMENT_HEADER_BYTES + 1_050 * number - 300)));
        }
        let reader = opened.log.reader();
        assert_eq!(reader.read_entries(index(8), 10_000).unwrap().len(), 2);
        assert_eq!(reader.corrupted_segment(), Some(path));
        let is_readable = |number: &u64| reader.read_entries(index(*number), 0).is_ok();
        assert_eq!((1..=9).filter(is_readable).collect::<Vec<_>>(), [1, 2, 4, 5, 8, 9]);

        // The scan continues with new entries, and starts again once the first corruption is gone.
        write(&mut opened.log, &mut opened.writer, vec![plain(10, 1, 1_000)], None).unwrap();
        assert_eq!(reader.read_entries(index(8), 10_000).unwrap().len(), 3);
        assert!(disk.flip(&segment::path(0), 8 * (SEGMENT_HEADER_BYTES + 1_050 * 3 - 300)));
        assert_eq!((1..=10).filter(is_readable).collect::<Vec<_>>(), [1, 2, 3, 4, 5, 8, 9, 10]);
    }

    /// A backup does not know the terms, and would apply the old entry.
    #[test]
    fn a_corrupted_frame_does_not_bring_back_the_entry_that_it_has_replaced() {
        let disk = MemoryDisk::new();
        let mut opened = start(&disk).unwrap();
        for (number, term) in [(1, 1), (2, 1), (3, 1), (2, 2), (3, 2)] {
            let entry = plain(number, term, 1_000);
            write(&mut opened.log, &mut opened.writer, vec![entry], None).unwrap();
        }
        assert!(disk.flip(&segment::path(0), 8 * (SEGMENT_HEADER_BYTES + 1_050 * 4 - 300)));
        let reader = opened.log.reader();
        assert_eq!(reader.read_entries(index(1), 10_000).unwrap(), [plain(1, 1, 1_000)]);
        reader.read_entries(index(2), 10_000).unwrap_err();
        assert_eq!(reader.read_entries(index(3), 10_000).unwrap(), [plain(3, 2, 1_000)]);
    }

    /// Entries must be read in their current version, whether their segment has an index file, is
    /// scanned now, or was scanned before more was written.
    #[test]
    fn lagging_follower_reads_the_current_entries() {
        let disk = MemoryDisk::new();
        let mut opened = start(&disk).unwrap();
        let n_entries = 3 * SEGMENT / 1_000;
        for number in 1..=n_entries {
            let entry = plain(number, 1, 1_000);
            write(&mut opened.log, &mut opened.writer, vec![entry], None).unwrap();
            opened.writer.prepare().unwrap();
        }
        assert_eq!(read_all(&opened.log, 1).len() as u64, n_entries);
        // The first two segments get index files. Then a new leader replaces half of the third.
        opened.log.applied(index(2 * n_entries / 3));
        opened.writer.prepare().unwrap();
        for number in 5 * n_entries / 6..=n_entries + 20 {
            let entry = plain(number, 2, 1_000);
            write(&mut opened.log, &mut opened.writer, vec![entry], None).unwrap();
            opened.writer.prepare().unwrap();
        }
        let all = read_all(&opened.log, 1);
        assert_eq!(all.len() as u64, n_entries + 20);
        assert_eq!(all.last(), Some(&(n_entries + 20, 2)));
        let beyond = opened.log.reader().read_entries(index(n_entries + 21), 9).unwrap();
        assert_eq!(beyond, []);

        drop(opened);
        disk.crash();
        let opened = start(&disk).unwrap();
        assert_eq!(read_all(&opened.log, 1), all);
        assert_eq!(read_all(&opened.log, n_entries).len(), 21);
    }
}
