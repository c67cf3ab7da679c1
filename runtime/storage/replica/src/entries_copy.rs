//! A peer's copy of entries that a corrupted log lacks, with the facts that decide whether that log may be cut instead.

use std::ops::Range;

use bytes::BufMut;
use tidings_log::{LogEntry, Reader, Survey, TailLoss};
use tidings_types::layout::frame::FrameHeader;
use tidings_types::layout::{ByteReader, Malformed};
use tidings_types::offset::{EntryId, LogIndex, Term};

use crate::wire::{entry_type, take_count};

/// The size of the entries in one copy, unless a single entry is larger.
const COPY_BYTES_MAX: usize = if cfg!(test) { 4 << 10 } else { 512 << 10 };

/// The intact entries that a node has at the start of a wanted range.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct EntriesCopy {
    /// The entries in ascending order, but not always consecutive.
    pub(crate) entries: Vec<LogEntry>,
    /// The first index that this copy does not cover.
    pub(crate) next: LogIndex,
    pub(crate) coverage: Coverage,
    /// The last durable entry of the node, if its replica runs. Only then its log is known to have no holes.
    pub(crate) running_end: Option<EntryId>,
    /// Whether its replica runs and does not vote. No election then depends on its log.
    pub(crate) is_learner: bool,
}

/// Why a copy lacks some of the entries that it covers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Coverage {
    /// It lacks only entries that the node does not have.
    #[default]
    Complete = 0,
    Purged = 1,
    Corrupted = 2,
}

impl EntriesCopy {
    /// Reads the copy of a running node, blocking on the disk.
    pub(crate) fn of_open_log(reader: &Reader, range: Range<LogIndex>) -> Self {
        let end = reader.last_durable();
        // One corrupted entry fails the read of all entries around it.
        let read = reader
            .read_entries(range.start, COPY_BYTES_MAX)
            .or_else(|_| reader.read_entries(range.start, 0));
        let purged = reader.purged();
        let (mut entries, mut next, coverage) = match read {
            _ if range.start <= purged => (Vec::new(), purged.next(), Coverage::Purged),
            Ok(mut entries) => {
                entries.retain(|entry| range.contains(&entry.index));
                let next = entries.last().map_or(range.end, |last| last.index.next());
                (entries, next, Coverage::Complete)
            }
            // Corruption cannot hide entries that the log has never had.
            Err(_) if range.start > end.index => (Vec::new(), range.end, Coverage::Complete),
            Err(_) => (Vec::new(), range.start.next(), Coverage::Corrupted),
        };
        if entries.is_empty() {
            entries = reader.read_kept(&(range.start..next.min(range.end)), COPY_BYTES_MAX);
            next = entries.last().map_or(next, |last| last.index.next());
        }
        Self { entries, next, coverage, running_end: Some(end), is_learner: false }
    }

    /// Reads the copy of a node that waits for a repair itself, blocking on the disk.
    pub(crate) fn of_survey(survey: &Survey, range: Range<LogIndex>) -> Option<Self> {
        let mut entries = survey.read_entries(range.clone(), COPY_BYTES_MAX).ok()?;
        // The entry that has crossed the limit can be as large as a message.
        if entries.len() > 1 && n_bytes_of(&entries) >= COPY_BYTES_MAX {
            entries.pop();
        }
        let next = entries.last().map_or(range.end, |last| last.index.next());
        let end = survey.last(EntryId::default()).index.next();
        let coverage = if !survey.missing(range.start..next.min(end)).is_empty()
            || survey.has_doubtful(range.start..next)
            || end < next && survey.tail_loss() == TailLoss::Entries
        {
            Coverage::Corrupted
        } else if range.start <= survey.purged() {
            Coverage::Purged
        } else {
            Coverage::Complete
        };
        Some(Self { entries, next, coverage, running_end: None, is_learner: false })
    }

    pub(crate) fn n_bytes(&self) -> usize {
        n_bytes_of(&self.entries)
    }

    pub(crate) fn encode(&self, bytes: &mut Vec<u8>) {
        let end = self.running_end.unwrap_or_default();
        bytes.put_u64_le(self.next.get());
        bytes.put_u8(self.coverage as u8);
        bytes.put_u8(self.running_end.is_some().into());
        bytes.put_u8(self.is_learner.into());
        bytes.put_u64_le(end.index.get());
        bytes.put_u64_le(end.term.get());
        for LogEntry { index, term, kind, data } in &self.entries {
            bytes.put_u64_le(index.get());
            bytes.put_u64_le(term.get());
            bytes.put_u8(*kind);
            bytes.put_u32_le(u32::try_from(data.len()).expect("an entry fits a frame"));
            bytes.put_slice(data);
        }
    }

    /// Decodes the rest of a message.
    pub(crate) fn take(reader: &mut ByteReader) -> Result<Self, Malformed> {
        let next = LogIndex::new(take_count(reader)?);
        let coverage = match reader.u8()? {
            0 => Coverage::Complete,
            1 => Coverage::Purged,
            2 => Coverage::Corrupted,
            _ => return Err(reader.malformed("unknown coverage")),
        };
        let is_running = reader.u8()? != 0;
        let is_learner = reader.u8()? != 0;
        let running_end = Some(take_id(reader)?).filter(|_| is_running);
        let mut entries = Vec::new();
        while reader.n_left() > 0 {
            let EntryId { index, term } = take_id(reader)?;
            let kind = reader.u8()?;
            entry_type(kind).ok_or(reader.malformed("unknown kind of entry"))?;
            let n_bytes = reader.u32()? as usize;
            entries.push(LogEntry { index, term, kind, data: reader.bytes(n_bytes)? });
        }
        Ok(Self { entries, next, coverage, running_end, is_learner })
    }
}

fn take_id(reader: &mut ByteReader) -> Result<EntryId, Malformed> {
    Ok(EntryId { index: LogIndex::new(take_count(reader)?), term: Term::new(take_count(reader)?) })
}

fn n_bytes_of(entries: &[LogEntry]) -> usize {
    entries.iter().map(|entry| FrameHeader::frame_bytes(entry.data.len())).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copy_has_its_golden_bytes() {
        let entry =
            LogEntry { index: LogIndex::new(4), term: Term::new(2), kind: 0, data: "ab".into() };
        let copy = EntriesCopy {
            running_end: Some(EntryId { index: LogIndex::new(9), term: Term::new(3) }),
            entries: vec![entry],
            next: LogIndex::new(5),
            coverage: Coverage::Purged,
            is_learner: true,
        };
        let mut bytes = Vec::new();
        copy.encode(&mut bytes);
        let golden = b"\x05\0\0\0\0\0\0\0\x01\x01\x01\x09\0\0\0\0\0\0\0\x03\0\0\0\0\0\0\0\
                       \x04\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0\0\x02\0\0\0ab";
        assert_eq!(bytes, golden);
        assert_eq!(EntriesCopy::take(&mut ByteReader::new("test", bytes.into())), Ok(copy));
    }
}
