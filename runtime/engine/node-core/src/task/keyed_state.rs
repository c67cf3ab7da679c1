//! The reads of a stateful group: the rows of its next keys, the sizes of entries, and its timers that are due.

use std::sync::Arc;

use bytes::Bytes;
use tidings_store::{Store, StoreError};
use tidings_types::id::GroupId;
use tidings_types::layout::row::RowTimer;
use tidings_types::limits::{
    ROW_READ_BYTES, STATE_BYTES_MAX, TIMER_BATCH_BYTES, TIMER_BATCH_EVENTS,
};
use tidings_types::ownership::Ownership;
use tidings_types::store::{KeyRange, Table, successor};

/// The keys in one piece of a read. The size of their values is not known before.
const PIECE_KEYS: usize = 4 * ROW_READ_BYTES / STATE_BYTES_MAX;

/// A request of the dispatcher to the store. Each request has exactly one result.
#[derive(Clone, Debug)]
pub struct StoreRead {
    pub group: GroupId,
    /// The id of the read, which is never used twice.
    pub id: u64,
    pub query: StoreQuery,
}

/// The content of a [`StoreRead`].
#[derive(Clone, Debug)]
pub enum StoreQuery {
    /// The first of these keys, each with its row, and the sizes of the first of these entries, each up to
    /// [`ROW_READ_BYTES`]. A missing row has no bytes.
    Rows {
        keys: Vec<Bytes>,
        /// The store keys of the entries.
        entries: Vec<Bytes>,
    },
    /// The first [`TIMER_BATCH_EVENTS`] of the index of timers, as far as they are due at this wall time, and the
    /// next timer if that is all of them.
    Timers {
        until_ms: u64,
        /// In a cell, the due timers of moving keys are left out.
        ownership: Option<Arc<Ownership>>,
    },
}

/// The result of a [`StoreRead`].
#[derive(Clone, Debug)]
pub(crate) struct StoreResult {
    pub(crate) group: GroupId,
    pub(crate) id: u64,
    /// Keys and values, or the text of an error.
    pub(crate) rows: Result<Vec<(Bytes, Bytes)>, String>,
    /// The size of the value of each entry that was read; 0 if it does not exist. Empty after an error.
    pub(crate) entry_sizes: Vec<u32>,
}

impl StoreRead {
    pub(super) fn run(self, store: &Store) -> StoreResult {
        let Self { group, id, query } = self;
        let mut entry_sizes = Vec::new();
        let rows = match query {
            StoreQuery::Rows { keys, entries } => read_rows(store, group, keys).and_then(|rows| {
                entry_sizes = read_entry_sizes(store, group, &entries)?;
                Ok(rows)
            }),
            StoreQuery::Timers { until_ms, ownership } => {
                read_timers(store, group, until_ms, ownership.as_deref())
            }
        };
        StoreResult { group, id, rows: rows.map_err(|error| error.to_string()), entry_sizes }
    }
}

/// Reads the rows of the first of these keys.
fn read_rows(
    store: &Store,
    group: GroupId,
    keys: Vec<Bytes>,
) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
    let mut rows = Vec::with_capacity(keys.len());
    let mut n_bytes = 0;
    for piece in keys.chunks(PIECE_KEYS) {
        let found = store.get(Table::State(group), piece)?.value;
        n_bytes += found.iter().flatten().map(Bytes::len).sum::<usize>();
        rows.extend(found.into_iter().map(Option::unwrap_or_default));
        if n_bytes >= ROW_READ_BYTES {
            break;
        }
    }
    Ok(keys.into_iter().zip(rows).collect())
}

/// Reads the sizes of the first of these entries.
fn read_entry_sizes(
    store: &Store,
    group: GroupId,
    store_keys: &[Bytes],
) -> Result<Vec<u32>, StoreError> {
    let mut sizes = Vec::with_capacity(store_keys.len());
    let mut n_bytes = 0;
    for piece in store_keys.chunks(PIECE_KEYS) {
        for value in store.get(Table::Entries(group), piece)?.value {
            let size = value.map_or(0, |value| value.len());
            sizes.push(u32::try_from(size).expect("an entry is small"));
            n_bytes += size;
        }
        if n_bytes >= ROW_READ_BYTES {
            break;
        }
    }
    Ok(sizes)
}

fn read_timers(
    store: &Store,
    group: GroupId,
    until_ms: u64,
    ownership: Option<&Ownership>,
) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
    let table = Table::Timers(group);
    let end = until_ms.saturating_add(1).to_be_bytes();
    let end = Bytes::copy_from_slice(&end);
    let mut due = KeyRange { start: Bytes::new(), end: Some(end.clone()) };
    let is_moving = |index_key: &Bytes| {
        ownership.is_some_and(|ownership| {
            RowTimer::parse_index_key(index_key.clone())
                .is_ok_and(|(_, key)| ownership.is_moving(&key))
        })
    };
    let mut page = loop {
        let mut page = store.scan(table, &due, TIMER_BATCH_EVENTS, TIMER_BATCH_BYTES)?.value;
        let next = page.rows.last().filter(|_| page.has_more).map(|(key, _)| successor(key));
        page.rows.retain(|(index_key, _)| !is_moving(index_key));
        match next.filter(|_| page.rows.is_empty()) {
            Some(next) => due.start = next,
            None => break page,
        }
    };
    if !page.has_more {
        let later = KeyRange { start: end, end: None };
        page.rows.extend(store.scan(table, &later, 1, TIMER_BATCH_BYTES)?.value.rows);
    }
    Ok(page.rows)
}
