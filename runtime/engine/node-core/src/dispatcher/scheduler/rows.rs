//! Rows: the last gate of a stateful group. An event starts with the committed row of its key.
//!
//! ```text
//!   read ─▶ loaded ─▶ delivered ─▶ locked, until the outcomes are committed ─▶ forgotten
//! ```
//!
//! There is no cache to keep valid: a row is read again after each commit, usually from the write buffer of
//! the store. No read overlaps a change of its row: there is one read at a time, a change is proposed only for
//! a loaded row, and its key stays [locked](Scheduler::lock_key) or in its healthy batch until the change is applied.

#![expect(clippy::disallowed_types, reason = "the map is never iterated")]

use std::collections::HashMap;
use std::mem;

use bytes::Bytes;
use tidings_types::layout::row::RowFormat;
use tidings_types::limits::{GROUP_IN_FLIGHT_EVENTS_MAX, GROUP_ROWS_BYTES_MAX, ROW_READ_KEYS_MAX};

use super::Scheduler;
use crate::dispatcher::events::healthy_batch::HealthyId;
use crate::dispatcher::events::key_table::{AttemptKind, Queue};
use crate::dispatcher::events::slots::{SlotId, Slots};
use crate::dispatcher::events::tracked_events::{KeyId, LockId, TrackedId};
use crate::dispatcher::keyed_state::store_reader::StoreReader;
use crate::dispatcher::turn::TurnContext;
use crate::task::{StoreQuery, StoreResult};

/// The keys that a class without ready keys gets in one read, ahead of the other classes.
const CLASS_ROWS: usize = 16;

/// The rows of one group that are in memory.
#[derive(Debug, Default)]
pub(super) struct Rows {
    /// Each row with its key. Keys with the same hash take turns.
    loaded: Slots<LoadedRow>,
    n_bytes: usize,
    /// The keys whose rows could not grow.
    growths: HashMap<u64, Growth>,
    reader: StoreReader,
    /// The hashes of the tracked keys in the current read.
    reading: Vec<u64>,
    /// The healthy batches whose keys follow those, each with the number of its keys.
    reading_batches: Vec<(HealthyId, usize)>,
}

/// A row in memory, with its key.
#[derive(Debug)]
struct LoadedRow {
    key: Bytes,
    row: Bytes,
}

/// The growth of a row for which there was no capacity.
#[derive(Debug)]
struct Growth {
    /// The order of the event that has tried it.
    order: u64,
    n_bytes: u64,
}

impl Rows {
    pub(super) fn needs_capacity(&self, hash: u64, order: u64) -> bool {
        self.growths.get(&hash).is_some_and(|growth| growth.order == order)
    }
}

impl Scheduler {
    /// Makes events wait for their rows from now on.
    pub(crate) fn require_rows(&mut self) {
        self.rows.get_or_insert_default();
    }

    pub(crate) const fn has_rows(&self) -> bool {
        self.rows.is_some()
    }

    /// The committed row of a key with these bytes, if it is loaded.
    pub(crate) fn row(&self, key: KeyId, key_bytes: &[u8]) -> Option<&Bytes> {
        let loaded = self.rows.as_ref()?.loaded.get(self.table.key(key).row?.idx())?;
        (loaded.key == key_bytes).then_some(&loaded.row)
    }

    /// The committed row of an event's key. `None` if the group is not stateful, or the row or the payload is
    /// not in memory.
    pub(crate) fn row_of(&self, id: TrackedId) -> Option<&Bytes> {
        self.rows.as_ref()?;
        self.row(self.get(id).key, self.payload(id)?.key())
    }

    pub(super) fn insert_row(&mut self, key: KeyId, key_bytes: Bytes, row: Bytes) {
        self.forget_row(key);
        let Some(rows) = &mut self.rows else { return };
        rows.n_bytes += key_bytes.len() + row.len();
        self.table.key_mut(key).row_format = RowFormat::of(&row);
        let idx = rows.loaded.insert(LoadedRow { key: key_bytes, row });
        self.table.key_mut(key).row = Some(SlotId::of(idx));
    }

    /// The key with this hash, if it has tracked events or a lock.
    pub(crate) fn find_key(&self, hash: u64) -> Option<KeyId> {
        self.table.find_key(hash)
    }

    /// The key with this hash. The caller must [lock](Self::lock_key) it.
    pub(crate) fn find_or_add_key(&mut self, hash: u64) -> KeyId {
        self.table.find_or_add(hash)
    }

    pub(crate) fn hash_of(&self, key: KeyId) -> u64 {
        self.table.key(key).hash
    }

    pub(crate) fn lock_of(&self, key: KeyId) -> Option<LockId> {
        self.table.key(key).lock
    }

    /// Locks a key, so that none of its events starts while its row is about to change.
    pub(crate) fn lock_key(&mut self, key: KeyId, lock: LockId) {
        self.table.key_mut(key).lock = Some(lock);
        self.place(key);
    }

    /// Holds back the first event of a locked key until the state of the group has capacity for these bytes.
    pub(crate) fn wait_for_capacity(&mut self, id: TrackedId, n_bytes: u64) {
        let hash = self.key_hash(id);
        let order = self.get(id).order;
        if let Some((rows, order)) = self.rows.as_mut().zip(order) {
            rows.growths.insert(hash, Growth { order: order.get(), n_bytes });
        }
    }

    pub(crate) fn waits_for_capacity(&self) -> bool {
        self.rows.is_some() && !self.table.queues().is_empty(Queue::StateLimit)
    }

    /// Lets the oldest keys that wait for capacity start again, as far as their rows fit into these bytes.
    pub(crate) fn offer_capacity(&mut self, mut n_bytes: u64) {
        for _ in 0..GROUP_IN_FLIGHT_EVENTS_MAX {
            if n_bytes == 0 {
                return;
            }
            let oldest = self.table.queues().keys(Queue::StateLimit).next();
            let Some((key, rows)) = oldest.zip(self.rows.as_mut()) else { return };
            let growth = rows.growths.remove(&self.table.key(key).hash);
            n_bytes = n_bytes.saturating_sub(growth.map_or(0, |it| it.n_bytes));
            self.place(key);
        }
    }

    /// Forgets the row of a key, which may have changed or is not needed now.
    pub(crate) fn forget_row(&mut self, key: KeyId) {
        if let Some((rows, slot)) = self.rows.as_mut().zip(self.table.key_mut(key).row.take()) {
            let LoadedRow { key, row } = rows.loaded.remove(slot.idx());
            rows.n_bytes -= key.len() + row.len();
        }
    }

    pub(crate) fn unlock_key(&mut self, key: KeyId) {
        self.forget_row(key);
        self.table.key_mut(key).lock = None;
        self.place(key);
        self.remove_key_if_unused(key);
    }

    /// Whether a read of rows can start now.
    pub(crate) fn can_read_rows(&self, turn: &TurnContext<'_>) -> bool {
        self.rows.as_ref().is_some_and(|rows| rows.reader.is_free(turn))
    }

    /// Reads the rows of these locked keys, of the oldest keys that wait for their row and of healthy batches, and the
    /// sizes of the entries with these store keys.
    ///
    /// # Panics
    /// Unless a read [can start](Scheduler::can_read_rows).
    pub(crate) fn request_rows(
        &mut self,
        locked: Vec<(u64, Bytes)>,
        entries: Vec<Bytes>,
        turn: &mut TurnContext<'_>,
    ) {
        let rows = self.rows.as_ref().filter(|rows| rows.reader.is_free(turn));
        let rows = rows.expect("the caller has checked that a read can start");
        // Slow handlers can hold all the memory. Free workers then still get a few keys.
        let is_starved = self.table.queues().first_ready(AttemptKind::First).is_none();
        let has_capacity =
            rows.n_bytes < if is_starved { 4 * GROUP_ROWS_BYTES_MAX } else { GROUP_ROWS_BYTES_MAX };
        // The few keys with a restricted type go first.
        let restricted = self.table.queues().row_restrictions().map(Some).chain([None]);
        let waiting = restricted.flat_map(|it| self.table.queues().keys(Queue::Row(it)));
        let has_reserve = rows.n_bytes < 4 * GROUP_ROWS_BYTES_MAX;
        let reserved = if has_reserve { self.keys_of_starved_classes() } else { Vec::new() };
        let n_unreserved_max = if has_capacity { usize::MAX } else { 0 };
        let waiting = waiting.take(n_unreserved_max).filter(|key| !reserved.contains(key));
        let waiting = reserved.iter().copied().chain(waiting);
        let wanted = locked.into_iter().chain(waiting.filter_map(|key| {
            let key = self.table.key(key);
            Some((key.hash, Bytes::copy_from_slice(self.payload(key.first()?)?.key())))
        }));
        let (hashes, mut keys): (Vec<_>, Vec<_>) = wanted.take(ROW_READ_KEYS_MAX).unzip();
        let batches = self.request_healthy_rows(&mut keys, ROW_READ_KEYS_MAX);
        if let Some(rows) = &mut self.rows
            && (!keys.is_empty() || !entries.is_empty())
        {
            rows.reading = hashes;
            rows.reading_batches = batches;
            rows.reader.read(StoreQuery::Rows { keys, entries }, turn);
        }
    }

    /// The first keys that wait for their rows in each class that has no ready key. The rows of other classes may fill the
    /// memory, or every read.
    pub(crate) fn keys_of_starved_classes(&self) -> Vec<KeyId> {
        let queues = self.table.queues();
        if !queues.are_classes_used() {
            return Vec::new();
        }
        let classes = queues.classes().iter().copied();
        let starved = classes.filter(|&it| queues.first_ready_in(AttemptKind::First, it).is_none());
        starved.flat_map(|class| queues.keys_in(Queue::Row(None), class).take(CLASS_ROWS)).collect()
    }

    /// Takes the result of a read, if it is the current read of rows. Then it returns the sizes of the entries.
    pub(crate) fn end_row_read(
        &mut self,
        mut result: StoreResult,
        turn: &mut TurnContext<'_>,
    ) -> Option<Vec<u32>> {
        let entry_sizes = mem::take(&mut result.entry_sizes);
        let rows = self.rows.as_mut()?;
        let mut found = rows.reader.end_read(result, turn)?.into_iter();
        let batches = mem::take(&mut rows.reading_batches);
        for (hash, (key_bytes, row)) in mem::take(&mut rows.reading).into_iter().zip(&mut found) {
            // The key may have ended meanwhile, and begun again behind a healthy batch that will change this row.
            if let Some(key) = self.table.find_key(hash)
                && !self.healthy.is_busy(hash)
            {
                self.insert_row(key, key_bytes, row);
                self.place(key);
            }
        }
        for (id, n_keys) in batches {
            self.set_healthy_rows(id, found.by_ref().take(n_keys).map(|(_, row)| row).collect());
        }
        Some(entry_sizes)
    }

    /// When a read that has failed is repeated.
    pub(crate) fn row_wake_ms(&self) -> Option<u64> {
        self.rows.as_ref().map(|rows| rows.reader.read_after_ms())
    }

    pub(crate) fn place_hash(&mut self, hash: u64) {
        if let Some(key) = self.table.find_key(hash) {
            self.place(key);
        }
    }
}
