//! Test helpers: a small log, and a minimal state machine that accepts all events.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use tidings_types::effect::{Accepted, OffsetRange};
use tidings_types::event::NewEvent;
use tidings_types::id::{ClusterId, Incarnation, NodeId, ProducerId, Sequence, TopicId};
use tidings_types::layout::entry::{EntryBuilder, EntryData, SectionKind, stored_ms};
use tidings_types::layout::records::{Records, RecordsBuilder};
use tidings_types::offset::{LogIndex, Offset, Term, TopicOffset};

use crate::checkpoint::{self, Checkpoint};
use crate::disk::MemoryDisk;
use crate::entry::{HardState, LogEntry};
use crate::error::{OpenError, WriteError};
use crate::identity::Identity;
use crate::log::Log;
use crate::open::{OpenedLog, open};
use crate::options::LogOptions;
use crate::writer::Writer;

/// Default segment size in tests.
pub(crate) const SEGMENT: u64 = 64 << 10;

pub(crate) fn identity() -> Identity {
    Identity {
        cluster: ClusterId::new([7; 16]),
        node: NodeId::new(1),
        incarnation: Incarnation::new(0),
    }
}

pub(crate) fn start_with(disk: &MemoryDisk, options: LogOptions) -> Result<OpenedLog, OpenError> {
    open(Arc::new(disk.clone()), options, identity())
}

pub(crate) fn start(disk: &MemoryDisk) -> Result<OpenedLog, OpenError> {
    start_with(disk, LogOptions::small(SEGMENT))
}

pub(crate) fn index(number: u64) -> LogIndex {
    LogIndex::new(number)
}

pub(crate) fn term(number: u64) -> Term {
    Term::new(number)
}

/// An entry without events.
pub(crate) fn plain(number: u64, of_term: u64, n_bytes: usize) -> LogEntry {
    let data = Bytes::from(vec![number as u8 | 1; n_bytes]);
    LogEntry { index: index(number), term: term(of_term), kind: 1, data }
}

pub(crate) fn hard_state(of_term: u64, commit: u64) -> HardState {
    HardState { term: term(of_term), vote: Some(NodeId::new(1)), commit: index(commit) }
}

/// Appends and writes entries, and passes the result to the log.
pub(crate) fn write(
    log: &mut Log,
    writer: &mut Writer,
    entries: Vec<LogEntry>,
    hard_state: Option<HardState>,
) -> Result<(), WriteError> {
    let job = log.append(entries, hard_state);
    let done = writer.write(vec![job])?;
    log.persisted(&done);
    Ok(())
}

/// Index and term of each entry that a start replays.
pub(crate) fn replayed(opened: OpenedLog) -> Vec<(u64, u64)> {
    let entries = opened.replay.map(Result::unwrap);
    entries.map(|entry| (entry.index.get(), entry.term.get())).collect()
}

/// The stored time of an entry from [`events`]. The times rise, but often step back.
pub(crate) const fn stored_ms_of(number: u64) -> u64 {
    number * 10 + number * 7 % 11 * 100
}

/// An entry with one batch per topic.
pub(crate) fn events(number: u64, topics: &[(u32, usize)]) -> LogEntry {
    let mut builder = EntryBuilder::with_capacity(64);
    for &(topic, n_events) in topics {
        let mut records = RecordsBuilder::with_capacity(64);
        for event in 0..n_events {
            let id = format!("{number}-{topic}-{event}");
            let payload = id.as_bytes();
            let kind = "t.v1";
            let key = &b"k"[..];
            let headers = &b""[..];
            records.push(&NewEvent { id: &id, kind, key, time_ms: 5, headers, payload });
        }
        let sequence = Sequence::new(number);
        let section = records.finish(TopicId::new(topic), ProducerId::new([1; 16]), sequence);
        builder.push(SectionKind::Records, &section);
    }
    let data = builder.finish(NodeId::new(1), number * 10, stored_ms_of(number));
    LogEntry { index: index(number), term: term(1), kind: 0, data }
}

/// Accepts all events and remembers their ids.
#[derive(Clone, Default)]
pub(crate) struct Model {
    pub(crate) ids: BTreeMap<TopicId, Vec<String>>,
    pub(crate) applied: LogIndex,
    /// Entry and start of each section by its first event, except for sections before a checkpoint.
    places: BTreeMap<TopicOffset, (LogIndex, u32)>,
}

/// An opened log, and the model that has applied its entries.
pub(crate) struct Resumed {
    pub(crate) model: Model,
    pub(crate) log: Log,
    pub(crate) writer: Writer,
}

impl Model {
    pub(crate) fn apply(&mut self, log: &mut Log, entry: &LogEntry) {
        assert_eq!(entry.index, self.applied.next());
        self.applied = entry.index;
        if entry.kind == 0 {
            for section in EntryData::parse(entry.data.clone()).unwrap().sections {
                let records = Records::parse(section.body).unwrap();
                let ids = self.ids.entry(records.topic).or_default();
                let offset_range = OffsetRange {
                    topic: records.topic,
                    first: Offset::new(ids.len() as u64),
                    n_events: records.n_events,
                };
                ids.extend(records.events().map(|event| event.unwrap().id().to_owned()));
                let at = section.at;
                let stored = records.stored();
                self.places.insert(
                    TopicOffset::new(offset_range.topic, offset_range.first),
                    (entry.index, at),
                );
                let accepted = Accepted {
                    offset_range,
                    index: entry.index,
                    at,
                    n_skipped_bytes: 0,
                    stored,
                    records,
                };
                log.accepted(&accepted, stored_ms(&entry.data));
            }
        }
        log.applied(entry.index);
    }

    /// Writes a checkpoint with the ids of all events.
    pub(crate) fn checkpoint(&self, disk: &MemoryDisk, log: &mut Log) -> std::io::Result<()> {
        let ids: Vec<String> = self
            .ids
            .iter()
            .map(|(topic, ids)| format!("{} {}", topic.get(), ids.join(" ")))
            .collect();
        let checkpoint = Checkpoint {
            index: self.applied,
            term: log.term(self.applied).unwrap(),
            consensus: vec![1],
            state: ids.join("\n").into_bytes(),
            local: log.local_part(),
        };
        checkpoint::write(disk, &checkpoint)?;
        log.checkpointed(self.applied);
        Ok(())
    }

    pub(crate) fn of(checkpoint: Option<&Checkpoint>) -> Self {
        let Some(checkpoint) = checkpoint else { return Self::default() };
        let state = String::from_utf8(checkpoint.state.clone()).unwrap();
        let mut ids = BTreeMap::new();
        for line in state.lines() {
            let (topic, rest) = line.split_once(' ').unwrap();
            let topic = TopicId::new(topic.parse().unwrap());
            ids.insert(topic, rest.split(' ').map(str::to_owned).collect());
        }
        Self { ids, applied: checkpoint.index, places: BTreeMap::new() }
    }

    /// Opens the log and applies all replayed entries.
    pub(crate) fn resume(disk: &MemoryDisk) -> Resumed {
        let OpenedLog { mut log, writer, checkpoint, replay, .. } = start(disk).unwrap();
        let mut model = Self::of(checkpoint.as_ref());
        for entry in replay {
            model.apply(&mut log, &entry.unwrap());
        }
        Resumed { model, log, writer }
    }

    /// Every event must be readable at its offset, from memory or from disk.
    pub(crate) fn check(&self, log: &Log, from_disk_only: bool) {
        use crate::block::TailRead;
        let reader = log.reader();
        for (&topic, ids) in &self.ids {
            let mut at = 0;
            while at < ids.len() {
                let from = Offset::new(at as u64);
                let blocks = match reader.read_tail(topic, from, 1000) {
                    TailRead::Hit(blocks) if !from_disk_only => blocks,
                    TailRead::End => panic!("{at} of {topic} is not at the end"),
                    _ => reader.read_disk(topic, from, 1000).unwrap(),
                };
                let first = blocks.first().unwrap().offset_range.first.get() as usize;
                assert!(first <= at, "block starts at {first}, after {at}");
                for block in &blocks {
                    if let Some(&place) =
                        self.places.get(&TopicOffset::new(topic, block.offset_range.first))
                    {
                        assert_eq!((block.index, block.at), place);
                    }
                }
                let read = blocks.iter().flat_map(|block| block.records.events());
                for (offset, event) in (first..).zip(read) {
                    assert_eq!(event.unwrap().id(), ids[offset]);
                    at = at.max(offset + 1);
                }
            }
            let end = Offset::new(ids.len() as u64);
            assert_eq!(reader.read_tail(topic, end, 1000), TailRead::End);
            assert_eq!(reader.read_disk(topic, end, 1000).unwrap(), []);
        }
    }
}
