//! The data of partitions on its way to another cell, and the commands that take and store it.
//!
//! Outside of a command of the receiver, all ids are those of the sender.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::answer::{Answer, AnswerRow};
use crate::ask::{EndedAsk, is_answers_type};
use crate::attachment::Attachment;
use crate::cell::mirror::Stamp;
use crate::cell::moves::{Catalog, Offer, Release, RowTotals};
use crate::cell::{Cell, ChannelCursor, LogPlace, PLACEHOLDER_TYPE, partition_key};
use crate::codec;
use crate::event::NewEvent;
use crate::id::{GroupId, TopicId};
use crate::layout::acks::{Exception, FailureRecord};
use crate::layout::cancellation::CancelledTimer;
use crate::layout::complete_ask::HashedKey;
use crate::layout::dead_letter::{DeadLetterKey, DeadLetterRow};
use crate::layout::entry_change::EntryTotals;
use crate::layout::journal::{EndedJournalRef, Journal, JournalKey};
use crate::layout::records::{Event, only_event, single_event};
use crate::layout::row::{Row, RowTimer, row_bytes};
use crate::name::ScheduleName;
use crate::offset::{LogIndex, TopicOffset};
use crate::store::{MoveTable, StoreWrite, Table};

/// The size up to which a row of the journal, a message or a command takes further items. A larger item is alone.
pub const BATCH_BYTES: usize = 256 << 10;

/// A change of the moves of a cell. The order is persisted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MoveCommand {
    /// Begins to move partitions away. Repeating it changes nothing.
    Start { to: u16, partitions: BTreeSet<u16>, n_bytes: u64 },
    /// Ends the outgoing move, unless its partitions are frozen.
    Abort,
    /// Begins an attempt of the outgoing move, with an empty journal. Its number must be higher than all before.
    BeginExport { attempt: u64, catalog: Catalog },
    /// Is refused unless this is the current attempt.
    Export { attempt: u64, step: ExportStep },
    /// Begins an attempt of a move to this cell, which has no other.
    BeginImport { offer: Offer, attempt: u64, began_ms: u64, next_offset: u64 },
    /// Stores the part with this number, which must be the next one. `next_offset` follows it in its channel.
    Import { attempt: u64, number: u64, step: ImportStep, next_offset: u64 },
    /// Gives an attempt up, unless its partitions are released.
    DropImport { attempt: u64 },
    /// Records that the cell `from` has released the partitions whose parts are all stored.
    EndImport { from: u16, release: Release },
    /// Applies the staged records with keys after `after` and through `through`. Their events are in `events`.
    /// An empty `through` ends the move.
    Unpack { attempt: u64, after: Bytes, through: Bytes, records: Vec<Record>, events: MovedEvents },
    /// Settles events in a restored cell that has given their partitions away since its backup.
    Disown { events: Vec<TakenEvent> },
    /// Deletes data of partitions that are no longer here. The revision must be the current one.
    Clean { revision: u64, step: CleanStep },
}

/// What the cell that gives partitions away does.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ExportStep {
    /// Deletes the journal before a position, and records how much the receiver has confirmed.
    Progress { journal_start: u64, n_copied_bytes: u64 },
    /// Lets no further event of the partitions in.
    Freeze,
    /// Settles events, and keeps their records. The newest is first, and none may be newer than those taken before.
    Take(Vec<TakenEvent>),
    /// Takes the next asks, and if none is left, everything else. After that, the rows no longer change.
    Seal,
    /// Gives the partitions away for good.
    Release,
    /// Ends the move, because the receiver has taken over.
    Finish,
}

/// What the cell that gets partitions stores.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ImportStep {
    Rows(RowChanges),
    History(MovedEvents),
    /// The sender is about to freeze the partitions, so the services must stay as they are.
    Prepare,
    /// This is the last part.
    Complete,
}

/// What a cell deletes of partitions that are no longer here.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CleanStep {
    Rows(RowChanges),
    /// As in [`Command::DiscardDeadLetters`](crate::layout::command::Command::DiscardDeadLetters).
    DeadLetters {
        group: GroupId,
        read_at: LogIndex,
        rows: Vec<(DeadLetterKey, u64)>,
    },
    /// Nothing is left of these partitions.
    Done(BTreeSet<u16>),
}

/// Writes to the store, with the size of the keyed state that they replace.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RowChanges {
    pub writes: Vec<StoreWrite>,
    pub replaced: BTreeMap<GroupId, RowTotals>,
    /// The ended journals that they replace or delete.
    pub replaced_journals: Vec<(GroupId, EndedJournalRef)>,
}

impl RowTotals {
    /// Adds the row of a key, with the entries that it counts. No bytes stand for no row.
    pub fn add_row(&mut self, key: &[u8], row: &Bytes) {
        if row.is_empty() {
            return;
        }
        let entries = EntryTotals::of(&Row::maps_in(row.clone()).unwrap_or_default());
        self.n_keys += 1;
        self.runs.include(entries.runs);
        self.n_entries += entries.n_entries;
        self.n_bytes += (key.len() + row_bytes(row)) as u64 + entries.n_bytes;
        self.n_timers += Row::timers_in(row.clone()).map_or(0, |timers| timers.len() as u64);
    }
}

/// The key to which a row of keyed state belongs. `None` for other tables.
pub fn key_of_row(table: Table, store_key: &Bytes) -> Option<Bytes> {
    match table {
        Table::State(_) => Some(store_key.clone()),
        Table::Entries(_) => {
            let (length, rest) = store_key.split_first_chunk()?;
            rest.get(..u16::from_be_bytes(*length).into()).map(|key| store_key.slice_ref(key))
        }
        Table::Timers(_) => RowTimer::parse_index_key(store_key.clone()).ok().map(|(_, key)| key),
        _ => None,
    }
}

/// The data that one move takes along.
#[derive(Clone, Copy, Debug)]
pub struct Selection<'a> {
    pub cell: Cell,
    /// The partitions, each with its epoch after the move.
    pub epochs: &'a BTreeMap<u16, u32>,
    pub catalog: &'a Catalog,
}

impl Selection<'_> {
    pub fn has_key(&self, key: &[u8]) -> bool {
        self.epochs.contains_key(&self.cell.partition_of(key))
    }

    /// The write that the receiver needs because of a write in this cell, if any.
    pub fn for_receiver(&self, write: &StoreWrite) -> Option<StoreWrite> {
        let table = write.table();
        let key = write.first_key();
        if let Table::Steps(group) = table {
            let JournalKey { topic, id, .. } = JournalKey::parse(key).ok()?;
            let moves = self.catalog.groups.contains_key(&group)
                && self.catalog.topics.contains_key(&topic)
                && self.has_key(&id.event.partition_key);
            return moves.then(|| write.clone());
        }
        let (Table::State(group)
        | Table::Entries(group)
        | Table::Timers(group)
        | Table::DeadLetters(group)) = table
        else {
            return None;
        };
        self.catalog.groups.get(&group)?;
        if table != Table::DeadLetters(group) {
            return self.has_key(&key_of_row(table, key)?).then(|| write.clone());
        }
        let topic = DeadLetterKey::parse(key).ok()?.topic;
        self.catalog.topics.get(&topic)?;
        let key = Rank::key_of_dead_letter(self.catalog.is_shared(topic), group, key);
        match write {
            StoreWrite::Put { value, .. } => {
                let record =
                    Record::of_dead_letter(group, DeadLetterRow::parse(value).ok()?, false)?;
                self.has_key(record.partition_key()?).then(|| record.put(MoveTable::Staged, key))
            }
            // It does not name the key of its event, and deleting a missing row does no harm.
            StoreWrite::Delete { .. } => {
                Some(StoreWrite::Delete { table: Table::Move(MoveTable::Staged), key })
            }
            // Only a seek deletes a range, and that has to wait for the move.
            StoreWrite::DeleteRange { .. } => None,
        }
    }
}

/// An event of a frozen partition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TakenEvent {
    pub place: LogPlace,
    pub position: TopicOffset,
    pub event: Event,
}

/// An event with all that its old cell knows of it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MovedEvent {
    pub position: TopicOffset,
    /// Its place in the old cell. `None` if it only stands for a dead letter.
    pub stamp: Option<Stamp>,
    pub event: Event,
    pub fate: Fate,
}

/// What has become of an event. The default is an event that all groups have handled.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fate {
    /// The groups that have yet to settle it.
    pub open: Vec<OpenDelivery>,
    /// What the groups know of it for replays. A group without a mark has handled it, or has yet to get it.
    pub marks: BTreeMap<GroupId, ReplayMark>,
    /// How groups settled it without handling it, where their marks do not say.
    pub exceptions: BTreeMap<GroupId, Exception>,
    /// Whether it is a request for whose answer the old cell waits.
    pub is_awaited: bool,
    /// The answer for a caller who repeats it.
    pub answer: Option<KeptAnswer>,
    /// Present if the event is only the [placeholder](PLACEHOLDER_TYPE) that gives a dead letter its offset.
    pub dead_letter: Option<Box<MovedDeadLetter>>,
}

/// What decides whether a moved event emits in a replay.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReplayMark {
    /// It was settled without a success, for example as a dead letter.
    Unhandled,
    /// It was acked while its type had no handler.
    Ignored,
    /// The group no longer knows whether it has handled the event.
    Forgotten,
    /// It was handled before, and a running replay has yet to deliver it.
    Silent,
    /// It was settled without a success, but its dead letter may have been redriven at another offset.
    InDoubt,
    /// It was cancelled, so no replay delivers it.
    Cancelled,
}

/// What a cell knows of the answer to a settled request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum KeptAnswer {
    Given(Answer),
    /// Its ticket is open, and stays in the old cell. That cell has the request at this position.
    Pending {
        position: TopicOffset,
        identity: u64,
    },
    /// It is in the old cell's store. The sender replaces this by [`Self::Given`].
    InRow(AnswerRow),
}

/// An event in a group that has not settled it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenDelivery {
    pub group: GroupId,
    /// Its times are wall times, because each cell has its own cluster time.
    pub failures: FailureRecord,
    pub message: String,
    pub is_cancelling: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MovedDeadLetter {
    pub group: GroupId,
    pub row: DeadLetterRow,
    pub is_redriven: bool,
}

/// Events as a command of the receiver has them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MovedEvents {
    pub sections: Vec<Attachment>,
    /// The fates that differ from the default, in the order of their events.
    pub fates: Vec<PlacedFate>,
}

/// The fate of the event with the number `idx` in the section with the number `section`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlacedFate {
    pub section: u32,
    pub idx: u32,
    /// The position of the event in its old cell, with the topic of the new cell.
    pub source: TopicOffset,
    pub fate: Fate,
}

/// An ask without its rows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MovedAsk {
    pub id: u64,
    pub group: GroupId,
    /// The key that has asked.
    pub key: Bytes,
    /// The id, the type and the headers of its event. A complete ask needs none.
    pub event_id: String,
    pub kind: String,
    pub headers: Bytes,
    pub stored_bytes: u64,
    pub items: Vec<MovedItem>,
    pub deadline_ms: u64,
    /// `None` until it has ended. Then the numbers of the late answers that are in no event yet.
    pub late: Option<Range<u32>>,
}

/// One request of a [`MovedAsk`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MovedItem {
    pub key: HashedKey,
    /// The group that owes the answer; `None` if the answer has come.
    pub awaited: Option<GroupId>,
}

/// A row of [`MoveTable::Taken`] and of [`MoveTable::Staged`]. The receiver applies them when it owns the partitions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Record {
    /// Rows of an ask of this key.
    AskRows {
        group: GroupId,
        key: Bytes,
        rows: Vec<(Bytes, Bytes)>,
    },
    CancelledTimer {
        group: GroupId,
        timer: CancelledTimer,
    },
    /// The steps of an event of this key, which follows in a later record. Their result rows were copied earlier.
    Steps {
        group: GroupId,
        key: Bytes,
        event: TopicOffset,
        journal: Journal,
    },
    Event(MovedEvent),
    Ask(MovedAsk),
    /// The next due time of a schedule with this key.
    Schedule {
        name: ScheduleName,
        key: Bytes,
        next_ms: u64,
    },
    /// How far the channel of a partition was read, and the ingress topic of each topic.
    Partition {
        partition: u16,
        cursor: ChannelCursor,
        source_offsets: BTreeMap<TopicId, Bytes>,
    },
    /// The receiver begins to read the channels.
    Acquire,
}

/// The first byte of the key of a [`Record`], which decides when it is applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Rank {
    AskRows,
    CancelledTimer,
    /// The dead letters of timers, ticks and answers. An ask has to know the offsets of its events.
    OwnDeadLetter,
    Redriven,
    /// The events and their steps, in the order of the log.
    Event,
    Ask,
    Schedule,
    Partition,
    Acquire,
    /// The dead letters of shared topics, for which no key has to wait.
    DeadLetter,
}

impl Rank {
    /// The key of a record, from parts that order the records of this rank.
    pub fn key(self, parts: &[&[u8]]) -> Bytes {
        let mut key = vec![self as u8];
        key.extend(parts.iter().copied().flatten());
        key.into()
    }

    /// The key of the record of the dead letter that has this key in the table of its group.
    pub fn key_of_dead_letter(is_shared: bool, group: GroupId, key: &[u8]) -> Bytes {
        let rank = if is_shared { Self::DeadLetter } else { Self::OwnDeadLetter };
        rank.key(&[&group.get().to_be_bytes(), key])
    }
}

impl Record {
    /// The record of a dead letter. `None` if its event is malformed.
    pub fn of_dead_letter(group: GroupId, row: DeadLetterRow, is_redriven: bool) -> Option<Self> {
        let original = only_event(row.records.clone())?;
        let placeholder =
            NewEvent { kind: PLACEHOLDER_TYPE, headers: &[], payload: b"{}", ..original.as_new() };
        let event = only_event(single_event(row.topic, &placeholder))?;
        let position = TopicOffset::new(row.topic, row.offset);
        let dead_letter = Some(Box::new(MovedDeadLetter { group, row, is_redriven }));
        let fate = Fate { dead_letter, ..Fate::default() };
        Some(Self::Event(MovedEvent { position, stamp: None, event, fate }))
    }

    /// The bytes that choose its partition; `None` if it has no key.
    pub fn partition_key(&self) -> Option<&[u8]> {
        match self {
            Self::AskRows { key, .. }
            | Self::CancelledTimer { timer: CancelledTimer { key, .. }, .. }
            | Self::Steps { key, .. }
            | Self::Ask(MovedAsk { key, .. })
            | Self::Schedule { key, .. } => Some(key),
            Self::Event(MovedEvent { event, .. }) => Some(partition_key(event.key(), event.id())),
            Self::Partition { .. } | Self::Acquire => None,
        }
    }

    /// The write that stores it under this key.
    pub fn put(&self, table: MoveTable, key: Bytes) -> StoreWrite {
        StoreWrite::Put { table: Table::Move(table), key, value: codec::encode(self).into() }
    }
}

impl Fate {
    /// The ask for whose answers an event with this fate stands, if it is an event of a timer topic.
    pub fn ask_of(&self, event: &Event) -> Option<u64> {
        let of_dead_letter = self
            .dead_letter
            .as_ref()
            .and_then(|it| only_event(it.row.original.as_ref().unwrap_or(&it.row.records).clone()));
        let event = Some(of_dead_letter.as_ref().unwrap_or(event));
        let payload = event.filter(|it| is_answers_type(it.kind()))?.payload();
        serde_json::from_slice::<EndedAsk>(payload).ok().map(|it| it.ask)
    }
}

impl MoveCommand {
    pub(crate) fn attachments_mut(&mut self) -> &mut [Attachment] {
        match self {
            Self::Import { step: ImportStep::History(events), .. }
            | Self::Unpack { events, .. } => &mut events.sections,
            _ => &mut [],
        }
    }
}

/// Cuts items into batches of [`BATCH_BYTES`].
pub fn batches<T>(items: Vec<T>, size_of: impl Fn(&T) -> usize) -> Vec<Vec<T>> {
    let mut batches: Vec<Vec<T>> = Vec::new();
    let mut n_bytes = 0;
    for item in items {
        let size = size_of(&item);
        if let Some(batch) = batches.last_mut().filter(|_| n_bytes + size <= BATCH_BYTES) {
            batch.push(item);
            n_bytes += size;
        } else {
            batches.push(vec![item]);
            n_bytes = size;
        }
    }
    batches
}
