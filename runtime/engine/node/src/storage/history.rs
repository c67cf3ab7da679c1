//! Reads a key's [history](tidings_types::layout::history) from the store: changes, past states and updates.

use std::ops::RangeInclusive;

use bytes::Bytes;
use tidings_actors::cluster::{ChangesQuery, ChangesReading, ReadStateError, WatchQuery};
use tidings_store::{Direction, Page, Store, WithRow};
use tidings_types::id::GroupId;
use tidings_types::layout::entries::{MapEntry, keys_of_map, store_key};
use tidings_types::layout::history::{
    BLOCK_CHANGES, Change, HISTORY_MAP, HistoryHead, block_start, change_name, name_number,
    next_state, state_name,
};
use tidings_types::layout::row::Row;
use tidings_types::limits::{KEY_BYTES_MAX, STORE_PAGE_BYTES_MAX, STORE_PAGE_ITEMS_MAX};
use tidings_types::store::{KeyRange, Table, successor};
use tidings_types::watch::{Update, WatchedKey};

/// A page of a watcher's changes ends beyond this size. It is small, because thousands may catch up at once.
const WATCHED_PAGE_BYTES: usize = 16 * 1_024;
/// A watcher that is at most this far behind gets its changes by name. Unlike a scan, that finds them in memory.
const NAMED_CHANGES_MAX: u64 = 8;

/// The history of one key in the store.
pub(super) struct StoredHistory<'a> {
    store: &'a Store,
    group: GroupId,
    key: Bytes,
}

/// Entries with their numbers, and the head at the same moment.
struct NumberedPage {
    head: Option<HistoryHead>,
    entries: Vec<(u64, MapEntry)>,
    has_more: bool,
}

impl<'a> StoredHistory<'a> {
    pub(super) fn new(store: &'a Store, group: GroupId, key: &str) -> Result<Self, ReadStateError> {
        let n_bytes = key.len();
        if !(1..=KEY_BYTES_MAX).contains(&n_bytes) {
            let reason = format!("a key must be 1 to {KEY_BYTES_MAX} bytes, not {n_bytes}");
            return Err(ReadStateError::BadQuery { reason });
        }
        Ok(Self { store, group, key: Bytes::copy_from_slice(key.as_bytes()) })
    }

    pub(super) fn changes(&self, query: &ChangesQuery) -> Result<ChangesReading, ReadStateError> {
        let head = Row::history_in(self.row()?).map_err(ReadStateError::unavailable)?;
        let Some(HistoryHead { first, last, .. }) = head else {
            return Ok(ChangesReading::default());
        };
        let numbers =
            first.max(query.after.saturating_add(1))..=last.min(query.before.saturating_sub(1));
        let kept = Some((first, last));
        if numbers.is_empty() || query.limit == 0 {
            return Ok(ChangesReading { kept, ..ChangesReading::default() });
        }
        let direction = if query.is_reversed { Direction::Backward } else { Direction::Forward };
        let limit = query.limit.min(STORE_PAGE_ITEMS_MAX);
        let page = self.scan(change_name, numbers, direction, limit, STORE_PAGE_BYTES_MAX)?;
        Ok(ChangesReading { changes: parse_changes(page.entries)?, has_more: page.has_more, kept })
    }

    /// The state that was committed together with a change. `None` if the key had none.
    pub(super) fn state_at(&self, number: u64) -> Result<Option<MapEntry>, ReadStateError> {
        let gone = ReadStateError::NoSuchChange { number };
        let head = Row::history_in(self.row()?).map_err(ReadStateError::unavailable)?;
        let head = head.filter(|head| head.contains(number)).ok_or_else(|| gone.clone())?;
        // The history may be trimmed or deleted between two pages.
        let states = |numbers, limit| {
            let page =
                self.scan(state_name, numbers, Direction::Forward, limit, STORE_PAGE_BYTES_MAX)?;
            let is_kept = page.head.is_some_and(|now| now.id == head.id && now.contains(number));
            if is_kept && !page.entries.is_empty() { Ok(page.entries) } else { Err(gone.clone()) }
        };
        // A call stores its state with its last change.
        let stored_at = states(number..=head.last, 1)?.first().map_or(number, |&(at, _)| at);
        let mut state = MapEntry { version: 0, json: Bytes::new() };
        let mut next = block_start(stored_at);
        while next <= stored_at {
            for (at, entry) in states(next..=stored_at, BLOCK_CHANGES as usize)? {
                let json = next_state(&state.json, &entry).map_err(ReadStateError::unavailable)?;
                state = MapEntry { version: entry.version, json };
                next = at + 1;
            }
        }
        Ok(Some(state).filter(|state| !state.json.is_empty()))
    }

    /// The changes may be read after the key was deleted. Their digests then don't continue the watcher's position.
    pub(super) fn updates(&self, query: &WatchQuery) -> Result<Vec<Update>, ReadStateError> {
        let Row { version, state, history, .. } =
            Row::parse(self.row()?).map_err(ReadStateError::unavailable)?;
        let state = (!state.is_empty()).then_some(MapEntry { version, json: state });
        let key = WatchedKey { state, history };
        let (Some(seen), true) = (query.after, query.with_changes) else {
            return Ok(Vec::from_iter(key.state_update(query.after)));
        };
        let entries = match key.next_change(seen).zip(history) {
            None => Vec::new(),
            Some((next, head)) if head.last - next < NAMED_CHANGES_MAX => {
                self.get(next..=head.last)?
            }
            Some((next, head)) => {
                let limit = STORE_PAGE_ITEMS_MAX;
                self.scan(
                    change_name,
                    next..=head.last,
                    Direction::Forward,
                    limit,
                    WATCHED_PAGE_BYTES,
                )?
                .entries
            }
        };
        Ok(key.updates(seen, parse_changes(entries)?))
    }

    fn row(&self) -> Result<Bytes, ReadStateError> {
        let rows = self.store.get(Table::State(self.group), std::slice::from_ref(&self.key));
        Ok(rows.map_err(ReadStateError::unavailable)?.value.pop().flatten().unwrap_or_default())
    }

    fn store_key(&self, name: &str) -> Bytes {
        store_key(&self.key, HISTORY_MAP, name.as_bytes())
    }

    /// The entries of the changes with these numbers that exist.
    fn get(&self, numbers: RangeInclusive<u64>) -> Result<Vec<(u64, MapEntry)>, ReadStateError> {
        let keys: Vec<_> =
            numbers.clone().map(|number| self.store_key(&change_name(number))).collect();
        let values = self.store.get(Table::Entries(self.group), &keys);
        let mut entries = Vec::new();
        for (number, value) in numbers.zip(values.map_err(ReadStateError::unavailable)?.value) {
            if let Some(value) = value {
                entries
                    .push((number, MapEntry::parse(value).map_err(ReadStateError::unavailable)?));
            }
        }
        Ok(entries)
    }

    fn scan(
        &self,
        name: fn(u64) -> String,
        numbers: RangeInclusive<u64>,
        direction: Direction,
        limit: usize,
        bytes_max: usize,
    ) -> Result<NumberedPage, ReadStateError> {
        let [start, last] =
            [numbers.start(), numbers.end()].map(|&number| self.store_key(&name(number)));
        let range = KeyRange { start, end: Some(successor(&last)) };
        let found =
            self.store.scan_with_row(self.group, &self.key, &range, direction, limit, bytes_max);
        let WithRow { row, entries: Page { rows, has_more } } =
            found.map_err(ReadStateError::unavailable)?.value;
        let n_prefix_bytes = keys_of_map(&self.key, HISTORY_MAP).start.len();
        let mut entries = Vec::with_capacity(rows.len());
        for (store_key, value) in rows {
            let number = name_number(&store_key.slice(n_prefix_bytes..))
                .map_err(ReadStateError::unavailable)?;
            entries.push((number, MapEntry::parse(value).map_err(ReadStateError::unavailable)?));
        }
        let head = Row::history_in(row).map_err(ReadStateError::unavailable)?;
        Ok(NumberedPage { head, entries, has_more })
    }
}

fn parse_changes(entries: Vec<(u64, MapEntry)>) -> Result<Vec<Change>, ReadStateError> {
    let changes = entries.into_iter().map(|(number, entry)| Change::parse(number, entry));
    changes.collect::<Result<_, _>>().map_err(ReadStateError::unavailable)
}
