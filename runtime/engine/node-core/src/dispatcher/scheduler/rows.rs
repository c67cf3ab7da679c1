//! Rows: the last gate of a stateful group. An event starts with the committed row of its key.
//!
//! ```text
//!   read ─▶ loaded ─▶ delivered ─▶ locked, until the outcomes are committed ─▶ forgotten
//! ```
//!
//! There is no cache to keep valid: a row is read again after each commit, usually from the write buffer of
//! the store. No read overlaps a change of its row: there is one read at a time, a change is proposed only for
//! a loaded row, and its key stays [locked](Scheduler::lock_key) until the change is applied.

#![expect(clippy::disallowed_types, reason = "the maps are never iterated")]

use std::collections::{HashMap, HashSet};
use std::mem;

use bytes::Bytes;
use tidings_types::limits::{GROUP_IN_FLIGHT_EVENTS_MAX, GROUP_ROWS_BYTES_MAX, ROW_READ_KEYS_MAX};

use super::Scheduler;
use crate::dispatcher::events::key_table::{AttemptKind, Queue};
use crate::dispatcher::events::tracked_events::{KeyId, TrackedId};
use crate::dispatcher::keyed_state::store_reader::StoreReader;
use crate::dispatcher::turn::TurnContext;
use crate::task::{StoreQuery, StoreResult};

/// The keys that a class without ready keys gets in one read, ahead of the other classes.
const CLASS_ROWS: usize = 16;

/// The rows of one group that are in memory, by the hashes of their keys.
#[derive(Debug, Default)]
pub(super) struct Rows {
    /// Each row with its key. Keys with the same hash take turns.
    loaded: HashMap<u64, LoadedRow>,
    n_bytes: usize,
    locked: HashSet<u64>,
    /// The keys whose rows could not grow.
    growths: HashMap<u64, Growth>,
    reader: StoreReader,
    /// The keys of the current read.
    reading: Vec<u64>,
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
    pub(super) fn is_locked(&self, hash: u64) -> bool {
        self.locked.contains(&hash)
    }

    pub(super) fn needs_capacity(&self, hash: u64, order: u64) -> bool {
        self.growths.get(&hash).is_some_and(|growth| growth.order == order)
    }

    pub(super) fn get(&self, hash: u64, key: &[u8]) -> Option<&Bytes> {
        self.loaded.get(&hash).filter(|loaded| loaded.key == key).map(|loaded| &loaded.row)
    }

    /// Frees the memory of a key that does not need its row now.
    pub(super) fn release(&mut self, hash: u64) {
        if !self.is_locked(hash) {
            self.remove(hash);
        }
    }

    fn insert(&mut self, hash: u64, key: Bytes, row: Bytes) {
        self.remove(hash);
        self.n_bytes += key.len() + row.len();
        self.loaded.insert(hash, LoadedRow { key, row });
    }

    fn remove(&mut self, hash: u64) {
        self.n_bytes -= self.loaded.remove(&hash).map_or(0, |it| it.key.len() + it.row.len());
    }
}

impl Scheduler {
    /// Makes events wait for their rows from now on.
    pub(crate) fn require_rows(&mut self) {
        self.rows.get_or_insert_default();
    }

    /// The committed row of a key, if it is loaded.
    pub(crate) fn row(&self, hash: u64, key: &[u8]) -> Option<&Bytes> {
        self.rows.as_ref()?.get(hash, key)
    }

    /// The committed row of an event's key. `None` if the group is not stateful, or the row or the payload is
    /// not in memory.
    pub(crate) fn row_of(&self, id: TrackedId) -> Option<&Bytes> {
        self.rows.as_ref()?.get(self.key_hash(id), self.payload(id)?.key())
    }

    /// Locks a key, so that none of its events starts while its row is about to change.
    pub(crate) fn lock_key(&mut self, hash: u64) {
        self.rows.iter_mut().for_each(|rows| _ = rows.locked.insert(hash));
        self.place_hash(hash);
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

    /// Forgets the row of a locked key, which may have changed.
    pub(crate) fn forget_row(&mut self, hash: u64) {
        self.rows.iter_mut().for_each(|rows| rows.remove(hash));
    }

    pub(crate) fn unlock_key(&mut self, hash: u64) {
        self.forget_row(hash);
        self.rows.iter_mut().for_each(|rows| _ = rows.locked.remove(&hash));
        self.place_hash(hash);
    }

    /// Whether a read of rows can start now.
    pub(crate) fn can_read_rows(&self, turn: &TurnContext<'_>) -> bool {
        self.rows.as_ref().is_some_and(|rows| rows.reader.is_free(turn))
    }

    /// Reads the rows of these locked keys and of the oldest keys that wait for their row, and the sizes of the entries
    /// with these store keys.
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
        let (hashes, keys): (Vec<_>, Vec<_>) = wanted.take(ROW_READ_KEYS_MAX).unzip();
        if let Some(rows) = &mut self.rows
            && (!keys.is_empty() || !entries.is_empty())
        {
            rows.reading = hashes;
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
        let found = rows.reader.end_read(result, turn)?;
        for (hash, (key, row)) in mem::take(&mut rows.reading).into_iter().zip(found) {
            if let Some(rows) = &mut self.rows
                && (rows.is_locked(hash) || self.table.find_key(hash).is_some())
            {
                rows.insert(hash, key, row);
                self.place_hash(hash);
            }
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
