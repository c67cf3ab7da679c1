//! Turns the data of another cell into the content of this cell's commands. No I/O.

use std::collections::BTreeMap;
use std::sync::Arc;

use tidings_state_machine::{ErasedKeys, Incoming, StateMachine};
use tidings_types::cell::Cell;
use tidings_types::cell::moves::{Catalog, Translation};
use tidings_types::event::NewEvent;
use tidings_types::id::{GroupId, TopicId};
use tidings_types::layout::headers;
use tidings_types::layout::journal::JournalKey;
use tidings_types::layout::records::{RecordsBuilder, with_topic};
use tidings_types::layout::transfer::{
    Fate, MovedEvent, MovedEvents, PlacedFate, Record, key_of_row,
};
use tidings_types::runs::Runs;
use tidings_types::store::{MoveTable, StoreWrite, Table};

/// Knows the data of a move that an erasure has covered since. Only a restored cell can still come across such data.
pub(super) struct Erased {
    pub(super) keys: ErasedKeys,
    /// No erasure runs during a move, so one that is later than this wall time is later than all its data.
    pub(super) began_ms: u64,
    pub(super) catalog: Arc<Catalog>,
}

impl Erased {
    fn has_event(&self, topic: TopicId, key: &[u8]) -> bool {
        let name = self.catalog.topics.get(&topic);
        name.is_some_and(|name| self.keys.covers(name.as_str(), key, self.began_ms))
    }

    fn has_state(&self, group: GroupId, key: &[u8]) -> bool {
        let Some(group) = self.catalog.groups.get(&group).filter(|_| !self.keys.is_empty()) else {
            return false;
        };
        group
            .name
            .timer_topic()
            .is_ok_and(|name| self.keys.covers(name.as_str(), key, self.began_ms))
    }

    pub(super) fn has(&self, record: &Record) -> bool {
        let key = record.partition_key().unwrap_or_default();
        match record {
            Record::AskRows { group, .. } | Record::CancelledTimer { group, .. } => {
                self.has_state(*group, key)
            }
            Record::Ask(ask) => self.has_state(ask.group, key),
            Record::Steps { event, .. } => self.has_event(event.topic, key),
            Record::Event(MovedEvent { position, event, .. }) => {
                let name = self.catalog.topics.get(&position.topic);
                self.has_event(position.topic, key)
                    || name.is_some_and(|name| {
                        self.keys.covers_event(name.as_str(), event, self.began_ms)
                    })
            }
            Record::Schedule { .. } | Record::Partition { .. } | Record::Acquire => false,
        }
    }
}

/// Gives data the ids of this cell, and leaves out what a restored cell has erased or passed on since.
pub(super) struct Arrivals {
    cell: Cell,
    epochs: BTreeMap<u16, u32>,
    translation: Arc<Translation>,
    erased: Erased,
}

impl Arrivals {
    pub(super) fn new(state: &StateMachine, cell: Cell, incoming: &Incoming) -> Self {
        let catalog = Arc::clone(&incoming.catalog);
        Self {
            cell,
            epochs: incoming.epochs.clone(),
            translation: Arc::clone(&incoming.translation),
            erased: Erased {
                keys: state.erasures().erased_keys(),
                began_ms: incoming.began_ms,
                catalog,
            },
        }
    }

    fn has_key(&self, key: &[u8]) -> bool {
        self.epochs.contains_key(&self.cell.partition_of(key))
    }

    fn topic(&self, topic: TopicId) -> Option<TopicId> {
        self.translation.topics.get(&topic).copied()
    }

    fn group(&self, group: GroupId) -> Option<GroupId> {
        self.translation.groups.get(&group).copied()
    }

    /// Staged records keep the ids of the other cell until they are unpacked.
    pub(super) fn write(&self, mut write: StoreWrite) -> Option<StoreWrite> {
        let source = write.table();
        if source == Table::Move(MoveTable::Staged) {
            return Some(write);
        }
        if let Table::Steps(group) = source {
            return self.step_write(group, write);
        }
        let key = key_of_row(source, write.first_key())?;
        let (StoreWrite::Put { table, .. }
        | StoreWrite::Delete { table, .. }
        | StoreWrite::DeleteRange { table, .. }) = &mut write;
        let (Table::State(group) | Table::Entries(group) | Table::Timers(group)) = table else {
            return None;
        };
        *group = self.group(*group)?;
        let is_wanted = self.has_key(&key) && !self.erased.has_state(*group, &key);
        is_wanted.then_some(write)
    }

    fn step_write(&self, group: GroupId, write: StoreWrite) -> Option<StoreWrite> {
        let table = Table::Steps(self.group(group)?);
        let mut key = JournalKey::parse(write.first_key()).ok()?;
        key.topic = self.topic(key.topic)?;
        let partition_key = &key.id.event.partition_key;
        if !self.has_key(partition_key) || self.erased.has_event(key.topic, partition_key) {
            return None;
        }
        Some(match write {
            StoreWrite::Put { value, .. } => StoreWrite::Put { table, key: key.encode(), value },
            StoreWrite::Delete { .. } => StoreWrite::Delete { table, key: key.encode() },
            StoreWrite::DeleteRange { .. } => {
                StoreWrite::DeleteRange { table, keys: key.result_keys() }
            }
        })
    }

    pub(super) fn record(&self, mut record: Record) -> Option<Record> {
        match &mut record {
            Record::AskRows { group, .. } => *group = self.group(*group)?,
            Record::CancelledTimer { group, timer } => {
                *group = self.group(*group)?;
                timer.topic = self.topic(timer.topic)?;
            }
            Record::Steps { group, event, .. } => {
                *group = self.group(*group)?;
                event.topic = self.topic(event.topic)?;
            }
            Record::Event(moved) => self.translate_event(moved)?,
            Record::Ask(ask) => {
                ask.group = self.group(ask.group)?;
                // It may have asked a service that only the other cell has. No topic and no group has the default id.
                for item in &mut ask.items {
                    item.key.topic = self.topic(item.key.topic).unwrap_or_default();
                    item.awaited = item.awaited.map(|it| self.group(it).unwrap_or_default());
                }
            }
            Record::Partition { partition, source_offsets, .. } => {
                self.epochs.get(&*partition)?;
                let own = source_offsets
                    .iter()
                    .filter_map(|(&id, it)| Some((self.topic(id)?, it.clone())));
                *source_offsets = own.collect();
            }
            Record::Schedule { .. } | Record::Acquire => {}
        }
        let is_wanted = record.partition_key().is_none_or(|key| self.has_key(key));
        (is_wanted && !self.erased.has(&record)).then_some(record)
    }

    fn translate_event(&self, MovedEvent { position, fate, .. }: &mut MovedEvent) -> Option<()> {
        let topic = self.topic(position.topic)?;
        position.topic = topic;
        for open in &mut fate.open {
            open.group = self.group(open.group)?;
        }
        let marks = fate.marks.iter();
        fate.marks = marks.filter_map(|(&group, &mark)| Some((self.group(group)?, mark))).collect();
        let exceptions = fate.exceptions.iter();
        fate.exceptions = exceptions
            .filter_map(|(&group, &exception)| Some((self.group(group)?, exception)))
            .collect();
        if let Some(dead_letter) = &mut fate.dead_letter {
            dead_letter.group = self.group(dead_letter.group)?;
            let row = &mut dead_letter.row;
            row.topic = topic;
            row.records = with_topic(row.records.clone(), topic);
            row.original = row.original.take().map(|section| with_topic(section, topic));
        }
        Some(())
    }

    /// Splits records of the other cell into sections with their events, and the other records.
    pub(super) fn split(&self, records: impl IntoIterator<Item = Record>) -> SplitRecords {
        let mut sections = Sections::default();
        let mut others = Vec::new();
        for record in records.into_iter().filter_map(|it| self.record(it)) {
            match record {
                Record::Event(moved) => {
                    let is_shared = self.erased.catalog.is_shared(moved.position.topic);
                    sections.push(moved, is_shared);
                }
                other => others.push(other),
            }
        }
        SplitRecords { events: sections.finish(), others }
    }
}

/// Records of the other cell, with the ids of this cell.
pub(super) struct SplitRecords {
    pub(super) events: MovedEvents,
    /// The records that are no events.
    pub(super) others: Vec<Record>,
}

/// Collects events.
#[derive(Default)]
struct Sections {
    runs: Runs<Section>,
    headers: Vec<u8>,
}

struct Section {
    topic: TopicId,
    records: RecordsBuilder,
    /// They get the number of the section at the end.
    fates: Vec<PlacedFate>,
}

impl Sections {
    fn push(&mut self, MovedEvent { position, stamp, event, fate }: MovedEvent, is_shared: bool) {
        let topic = position.topic;
        let begin =
            || Section { topic, records: RecordsBuilder::with_capacity(0), fates: Vec::new() };
        let Section { records, fates, .. } =
            self.runs.run_for(event.key_hash, |it| it.topic == topic, begin);
        // With its key, a placeholder would replace the newest event of that key in a compacted topic.
        let content = if fate.dead_letter.is_some() {
            NewEvent { id: "placeholder", key: &[], ..event.as_new() }
        } else {
            event.as_new()
        };
        if fate != Fate::default() {
            fates.push(PlacedFate { section: 0, idx: records.n_events(), source: position, fate });
        }
        self.headers.clear();
        match stamp {
            _ if !is_shared => self.headers.extend_from_slice(event.headers()),
            Some(stamp) => headers::put_moved(event.headers(), stamp, &mut self.headers),
            None => headers::put_from_broker(event.headers(), &mut self.headers),
        }
        records.push_with(&NewEvent { headers: &self.headers, ..content }, event.check);
    }

    fn finish(self) -> MovedEvents {
        let mut events = MovedEvents::default();
        for (section, Section { topic, records, fates }) in (0..).zip(self.runs.finish()) {
            events.sections.push(records.finish_compressed(topic).into());
            events.fates.extend(fates.into_iter().map(|fate| PlacedFate { section, ..fate }));
        }
        events
    }
}
