//! Reads states, entries and answers from the store, for the handlers and the routes of this node and of instances.

use std::sync::Arc;

use bytes::Bytes;
use tidings_actors::cluster::{
    EntryQuery, EntryReading, EntrySelection, KeyReading, KeyState, KeysQuery, KeysReading,
    ReadStateError, StoreQuery, StoreReading,
};
use tidings_node_core::asks::read_answers;
use tidings_state_machine::StateMachine;
use tidings_store::{Direction, Page, Store, WithRow};
use tidings_types::id::GroupId;
use tidings_types::layout::entries::{MapEntry, keys_of_map, store_key};
use tidings_types::layout::row::Row;
use tidings_types::limits::{STORE_PAGE_BYTES_MAX, STORE_PAGE_ITEMS_MAX};
use tidings_types::offset::LogIndex;
use tidings_types::store::{KeyRange, Table, successor};

use crate::storage::Storage;
use crate::storage::history::StoredHistory;

/// The names that are looked up at once. Their entries are in memory before the size of the page is known.
const NAMES_AT_ONCE: usize = 32;

/// A query with the id of its group.
#[derive(Debug)]
pub(crate) struct Lookup {
    pub(crate) group: GroupId,
    pub(crate) query: Arc<StoreQuery>,
}

/// The result of a lookup.
pub(crate) struct Found {
    /// The store had applied at least this entry.
    pub(crate) applied: LogIndex,
    pub(crate) result: Result<StoreReading, ReadStateError>,
}

impl Lookup {
    /// Finds the group in the replicated state.
    pub(crate) fn resolve(
        query: Arc<StoreQuery>,
        state: &StateMachine,
    ) -> Result<Self, ReadStateError> {
        let group = state.groups().stateful(query.group()).ok_or(ReadStateError::NotStateful)?;
        Ok(Self { group, query })
    }

    /// Reads the store of this node. The error says that the store cannot be read at all.
    pub(crate) async fn read(self, storage: &Storage) -> Result<Found, ReadStateError> {
        match self.read_in_memory(&storage.store) {
            Some(found) => Ok(found),
            None => self.read_on_pool(storage).await,
        }
    }

    /// As [`Lookup::read`], but always on the blocking pool.
    pub(crate) async fn read_on_pool(self, storage: &Storage) -> Result<Found, ReadStateError> {
        let store = storage.store.clone();
        let read = move || {
            let nothing = store.get(Table::State(self.group), &[]);
            let applied = nothing.map_err(ReadStateError::unavailable)?.applied;
            Ok(Found { applied, result: self.read_from(&store) })
        };
        storage.run_blocking(read).await.map_err(ReadStateError::unavailable)?
    }

    /// Reads at most one page on the caller's thread. `None` if that needs the disk, or fails.
    pub(crate) fn read_in_memory(&self, store: &Store) -> Option<Found> {
        // These may scan many pages.
        if matches!(*self.query, StoreQuery::Keys(_) | StoreQuery::PastState(..)) {
            return None;
        }
        let store = store.memory_only();
        let applied = store.get(Table::State(self.group), &[]).ok()?.applied;
        let reading = self.read_from(&store).ok()?;
        Some(Found { applied, result: Ok(reading) })
    }

    fn read_from(&self, store: &Store) -> Result<StoreReading, ReadStateError> {
        let group = self.group;
        match &*self.query {
            StoreQuery::Key(query) => read_key(store, group, &query.key).map(StoreReading::Key),
            StoreQuery::Entries(query) => {
                read_entries(store, group, query).map(StoreReading::Entries)
            }
            StoreQuery::Keys(query) => read_keys(store, group, query).map(StoreReading::Keys),
            StoreQuery::Answers(_, query) => {
                let page =
                    read_answers(store, group, query).map_err(ReadStateError::unavailable)?;
                page.map(StoreReading::Answers).ok_or(ReadStateError::AskGone)
            }
            StoreQuery::Changes(query) => StoredHistory::new(store, group, &query.key)?
                .changes(query)
                .map(StoreReading::Changes),
            StoreQuery::PastState(query, number) => StoredHistory::new(store, group, &query.key)?
                .state_at(*number)
                .map(StoreReading::PastState),
            StoreQuery::Updates(query) => StoredHistory::new(store, group, &query.key)?
                .updates(query)
                .map(StoreReading::Updates),
        }
    }
}

fn read_key(store: &Store, group: GroupId, key: &str) -> Result<KeyReading, ReadStateError> {
    let rows = store.get(Table::State(group), &[Bytes::copy_from_slice(key.as_bytes())]);
    let row = rows.map_err(ReadStateError::unavailable)?.value.pop().flatten();
    Ok(KeyReading { state: state_in(row.unwrap_or_default())? })
}

/// The version and the JSON of the state in an encoded row.
fn state_in(row: Bytes) -> Result<Option<(u32, String)>, ReadStateError> {
    let Row { version, state, .. } = Row::parse(row).map_err(ReadStateError::unavailable)?;
    Ok((!state.is_empty()).then(|| (version, String::from_utf8_lossy(&state).into_owned())))
}

fn read_keys(
    store: &Store,
    group: GroupId,
    KeysQuery { prefix, after, limit, .. }: &KeysQuery,
) -> Result<KeysReading, ReadStateError> {
    let mut range = KeyRange::with_prefix(Bytes::copy_from_slice(prefix.as_bytes()));
    if let Some(after) = after {
        range.start = range.start.max(successor(after.as_bytes()));
    }
    let limit = STORE_PAGE_ITEMS_MAX.min(*limit);
    let mut reading = KeysReading { keys: Vec::new(), has_more: false };
    // A further scan is needed only if no key of a page was UTF-8.
    while limit > 0 && reading.keys.is_empty() {
        let page = store.scan(Table::State(group), &range, limit, STORE_PAGE_BYTES_MAX);
        let Page { rows, has_more } = page.map_err(ReadStateError::unavailable)?.value;
        reading.has_more = has_more;
        // The store has counted the compressed sizes.
        let mut n_bytes = 0;
        for (key, row) in rows {
            if n_bytes > STORE_PAGE_BYTES_MAX {
                reading.has_more = true;
                break;
            }
            range.start = successor(&key);
            let Ok(key) = String::from_utf8(key.into()) else { continue };
            let state = state_in(row)?;
            n_bytes += key.len() + state.as_ref().map_or(0, |(_, json)| json.len());
            reading.keys.push(KeyState { key, state });
        }
        if !has_more {
            break;
        }
    }
    Ok(reading)
}

fn read_entries(
    store: &Store,
    group: GroupId,
    query: &EntryQuery,
) -> Result<EntryReading, ReadStateError> {
    // Nothing that an instance sends is trusted.
    query.check()?;
    let EntryQuery { key, map, selection, .. } = query;
    let (from, to, is_reversed, limit) = match selection {
        EntrySelection::Names(names) => return read_names(store, group, query, names),
        EntrySelection::Range { from, to, is_reversed, limit } => (from, to, *is_reversed, *limit),
    };
    let of_map = keys_of_map(key, map);
    let n_prefix_bytes = of_map.start.len();
    let key_of = |name: &String| store_key(key, map, name.as_bytes());
    let range = KeyRange {
        start: from.as_ref().map_or(of_map.start, key_of),
        end: to.as_ref().map(key_of).or(of_map.end),
    };
    if limit == 0 || !range.contains(&range.start) {
        return read_names(store, group, query, &[]);
    }
    let direction = if is_reversed { Direction::Backward } else { Direction::Forward };
    let limit = limit.min(STORE_PAGE_ITEMS_MAX);
    let found = store.scan_with_row(group, key, &range, direction, limit, STORE_PAGE_BYTES_MAX);
    let WithRow { row, entries: page } = found.map_err(ReadStateError::unavailable)?.value;
    let mut reading = empty_page(query, row)?;
    reading.has_more = page.has_more;
    for (store_key, value) in page.rows {
        let name = String::from_utf8(store_key.slice(n_prefix_bytes..).into());
        let entry = MapEntry::parse(value).map_err(ReadStateError::unavailable)?;
        reading.entries.push((name.map_err(ReadStateError::unavailable)?, entry));
    }
    Ok(reading)
}

/// Reads the entries with these names. If the row changes meanwhile, the page ends, so that it shows one moment.
fn read_names(
    store: &Store,
    group: GroupId,
    query: &EntryQuery,
    names: &[String],
) -> Result<EntryReading, ReadStateError> {
    let get = |names: &[String]| {
        let key_of = |name: &String| store_key(&query.key, &query.map, name.as_bytes());
        let store_keys: Vec<_> = names.iter().map(key_of).collect();
        let found = store.get_with_row(group, &query.key, &store_keys);
        found.map(|read| read.value).map_err(ReadStateError::unavailable)
    };
    let mut chunks = names.chunks(NAMES_AT_ONCE);
    let mut chunk = chunks.next().unwrap_or_default();
    let WithRow { mut row, entries: mut values } = get(chunk)?;
    let mut reading = empty_page(query, row.clone())?;
    let mut n_bytes = 0;
    loop {
        for (name, value) in chunk.iter().zip(values) {
            let Some(value) = value else { continue };
            if n_bytes > STORE_PAGE_BYTES_MAX {
                return Ok(EntryReading { has_more: true, ..reading });
            }
            n_bytes += name.len() + value.len();
            let entry = MapEntry::parse(value).map_err(ReadStateError::unavailable)?;
            reading.entries.push((name.clone(), entry));
        }
        let Some(next) = chunks.next() else { return Ok(reading) };
        let found = get(next)?;
        if found.row != row {
            if !reading.entries.is_empty() {
                return Ok(EntryReading { has_more: true, ..reading });
            }
            row = found.row;
            reading = empty_page(query, row.clone())?;
        }
        chunk = next;
        values = found.entries;
    }
}

/// The facts that a page takes from the encoded row of its key.
///
/// # Errors
/// If the row has another revision than the query expects.
fn empty_page(query: &EntryQuery, row: Bytes) -> Result<EntryReading, ReadStateError> {
    let revision = Row::revision_in(row.clone()).map_err(ReadStateError::unavailable)?;
    if query.expected.is_some_and(|expected| !expected.allows(revision)) {
        return Err(ReadStateError::StaleRevision);
    }
    let maps = Row::maps_in(row.clone()).map_err(ReadStateError::unavailable)?;
    let n_entries = maps.iter().find(|it| it.name == query.map).map_or(0, |it| it.n_entries);
    let state = if query.with_state { state_in(row)? } else { None };
    Ok(EntryReading { entries: Vec::new(), has_more: false, n_entries, revision, state })
}
