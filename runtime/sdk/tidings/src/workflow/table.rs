//! Typed access to the reserved maps in which a key stores its runs.

use std::marker::PhantomData;
use std::vec;

use serde::Serialize;
use serde::de::DeserializeOwned;
use tidings_core::worker_batches::entry_view::NameRange;
use tidings_types::layout::entries::MapEntry;
use tidings_types::workflow::padded;

use crate::failure::{Failure, Handled};
use crate::map::raw::{RawMap, WORKFLOW_ENTRY_VERSION};

/// The entries that a [`Cursor`] holds in memory.
const CURSOR_ENTRIES: usize = 64;

/// A reserved map. Unlike a user's map, it needs no round-trip checks, because its types are ours.
pub(crate) struct Table<T> {
    pub(super) raw: RawMap,
    value: PhantomData<fn() -> T>,
}

/// Visits a table's entries in order. The caller may change those that it has seen.
pub(super) struct Cursor<T> {
    table: Table<T>,
    page: vec::IntoIter<(String, MapEntry)>,
    /// `None` after the last page.
    rest: Option<NameRange>,
}

impl<T: Serialize + DeserializeOwned> Table<T> {
    pub(super) const fn new(raw: RawMap) -> Self {
        Self { raw, value: PhantomData }
    }

    pub(super) async fn get(&self, name: &str) -> Handled<Option<T>> {
        self.raw.get(name).await?.map(|entry| decode(name, &entry)).transpose()
    }

    /// Returns about how many bytes the write adds to the ack.
    pub(super) fn insert(&self, name: impl Into<String>, value: &T) -> usize {
        let name = name.into();
        let entry = encode(value);
        let n_bytes = self.raw.key.len() + name.len() + entry.json.len();
        self.raw.set(name, Some(entry));
        n_bytes
    }

    pub(super) fn remove(&self, name: impl Into<String>) {
        self.raw.set(name.into(), None);
    }

    pub(super) async fn first(&self) -> Handled<Option<(String, T)>> {
        self.first_in(NameRange::ALL).await
    }

    pub(super) async fn last(&self) -> Handled<Option<(String, T)>> {
        self.first_in(NameRange { is_reversed: true, ..NameRange::ALL }).await
    }

    /// Appends to a table whose names are numbers.
    pub(super) async fn push(&self, value: &T) -> Handled {
        let number = match self.last().await? {
            Some((name, _)) => name.parse::<u64>().map_err(|error| corrupted(&name, error))? + 1,
            None => 0,
        };
        self.insert(padded(number), value);
        Ok(())
    }

    pub(super) fn cursor(self) -> Cursor<T> {
        let rest = Some(NameRange { limit: CURSOR_ENTRIES, ..NameRange::ALL });
        Cursor { table: self, page: Vec::new().into_iter(), rest }
    }

    async fn first_in(&self, range: NameRange) -> Handled<Option<(String, T)>> {
        let mut found = self.raw.scan(NameRange { limit: 1, ..range }).await?;
        let Some((name, entry)) = found.pop() else { return Ok(None) };
        decode(&name, &entry).map(|value| Some((name, value)))
    }
}

impl<T: DeserializeOwned> Cursor<T> {
    pub(super) async fn next(&mut self) -> Handled<Option<(String, T)>> {
        if self.page.as_slice().is_empty()
            && let Some(rest) = self.rest.take()
        {
            let page = self.table.raw.scan(rest.clone()).await?;
            if let Some((last, _)) = page.get(CURSOR_ENTRIES - 1) {
                self.rest = Some(NameRange { from: Some(NameRange::name_after(last)), ..rest });
            }
            self.page = page.into_iter();
        }
        let Some((name, entry)) = self.page.next() else { return Ok(None) };
        decode(&name, &entry).map(|value| Some((name, value)))
    }
}

pub(super) fn json_text(value: &impl Serialize) -> String {
    serde_json::to_string(value).expect("the stored format is plain JSON")
}

pub(super) fn encode(value: &impl Serialize) -> MapEntry {
    MapEntry { version: WORKFLOW_ENTRY_VERSION, json: json_text(value).into() }
}

pub(super) fn decode<T: DeserializeOwned>(name: &str, entry: &MapEntry) -> Handled<T> {
    serde_json::from_slice(&entry.json).map_err(|error| corrupted(name, error))
}

/// The failure for stored data that this library cannot read. It is retried, since a newer instance may succeed.
pub(super) fn corrupted(name: &str, reason: impl std::fmt::Display) -> Failure {
    Failure::retryable(format!("the stored workflow entry {name:?} cannot be read: {reason}"))
}
