//! The reads of a stateful group: the rows of its next keys, and its timers that are due.

use bytes::Bytes;
use tidings_store::{Store, StoreError};
use tidings_types::id::GroupId;
use tidings_types::limits::{ROW_READ_BYTES, STATE_BYTES_MAX, TIMER_STEP_BYTES, TIMER_STEP_EVENTS};
use tidings_types::store::{KeyRange, Table};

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
    /// The first of these keys, each with its row, up to [`ROW_READ_BYTES`]. A missing row has no bytes.
    Rows(Vec<Bytes>),
    /// The first [`TIMER_STEP_EVENTS`] of the index of timers, as far as they are due at this wall time, and the
    /// next timer if that is all of them.
    Timers { until_ms: u64 },
}

/// The result of a [`StoreRead`].
#[derive(Clone, Debug)]
pub(crate) struct StoreResult {
    pub(crate) group: GroupId,
    pub(crate) id: u64,
    /// Keys and values, or the text of an error.
    pub(crate) rows: Result<Vec<(Bytes, Bytes)>, String>,
}

impl StoreRead {
    pub(super) fn run(self, store: &Store) -> StoreResult {
        let Self { group, id, query } = self;
        let rows = match query {
            StoreQuery::Rows(keys) => read_rows(store, group, &keys),
            StoreQuery::Timers { until_ms } => read_timers(store, group, until_ms),
        };
        StoreResult { group, id, rows: rows.map_err(|error| error.to_string()) }
    }
}

/// Reads the rows of the first of these keys. The size of rows is not known before, so the keys are read in pieces.
fn read_rows(
    store: &Store,
    group: GroupId,
    keys: &[Bytes],
) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
    const PIECE_KEYS: usize = 4 * ROW_READ_BYTES / STATE_BYTES_MAX;
    let mut rows = Vec::with_capacity(keys.len());
    let mut n_bytes = 0;
    for piece in keys.chunks(PIECE_KEYS) {
        let found = store.get(Table::State(group), piece)?.value;
        n_bytes += found.iter().flatten().map(Bytes::len).sum::<usize>();
        rows.extend(piece.iter().cloned().zip(found.into_iter().map(Option::unwrap_or_default)));
        if n_bytes >= ROW_READ_BYTES {
            break;
        }
    }
    Ok(rows)
}

fn read_timers(
    store: &Store,
    group: GroupId,
    until_ms: u64,
) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
    let table = Table::Timers(group);
    let end = until_ms.saturating_add(1).to_be_bytes();
    let end = Bytes::copy_from_slice(&end);
    let due = KeyRange { start: Bytes::new(), end: Some(end.clone()) };
    let mut page = store.scan(table, &due, TIMER_STEP_EVENTS, TIMER_STEP_BYTES)?.value;
    if !page.has_more {
        let later = KeyRange { start: end, end: None };
        page.rows.extend(store.scan(table, &later, 1, TIMER_STEP_BYTES)?.value.rows);
    }
    Ok(page.rows)
}
