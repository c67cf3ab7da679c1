//! Typed access to the reserved maps in which a key stores its runs.

use std::marker::PhantomData;
use std::vec;

use serde::Serialize;
use serde::de::DeserializeOwned;
use tidings_core::worker_batches::entry_view::NameRange;
use tidings_types::layout::entries::{EntryWrites, MapEntry};
use tidings_types::workflow::{
    EXPIRY_MAP, Expiry, FAILED_MAP, JOURNAL_MAP, OPEN_RUN_MAP, QUEUE_MAP, QueuedRun, RUNS_MAP,
    Record, Run, SIGNALS_MAP, Signal, padded,
};

use crate::context::{EntryPage, PageReader, Reader};
use crate::error::{Result, unreadable};

pub(crate) const OPEN_RUN: Table<Run> = Table::new(OPEN_RUN_MAP);
pub(crate) const OTHER_RUNS: Table<Run> = Table::new(RUNS_MAP);
pub(crate) const QUEUE: Table<QueuedRun> = Table::new(QUEUE_MAP);
pub(crate) const FAILED: Table<()> = Table::new(FAILED_MAP);
pub(crate) const SIGNALS: Table<Signal> = Table::new(SIGNALS_MAP);
pub(crate) const EXPIRIES: Table<Expiry> = Table::new(EXPIRY_MAP);
pub(crate) const PAGES: Table<Vec<Record>> = Table::new(JOURNAL_MAP);
pub(crate) const CHUNKS: Table<String> = Table::new(JOURNAL_MAP);
pub(crate) const COUNTS: Table<u64> = Table::new(JOURNAL_MAP);

/// The newest version of entries that this engine reads.
const ENTRY_VERSION: u32 = 2;
/// The most entries that a [`Cursor`] reads at once.
const CURSOR_ENTRIES: usize = 128;

/// A reserved map. Unlike a user's map, it needs no round-trip checks, because its types are ours.
pub(crate) struct Table<T> {
    map: &'static str,
    value: PhantomData<fn() -> T>,
}

/// A key's stored entries, under the writes of the handled event.
#[derive(Clone, Copy)]
pub(crate) struct View<'a> {
    pub(crate) reader: &'a dyn Reader,
    pub(crate) writes: &'a EntryWrites,
}

/// Visits a table's stored entries in order. It sees what the event has replaced or removed, but not its new entries.
pub(crate) struct Cursor<T> {
    table: Table<T>,
    page: vec::IntoIter<(String, MapEntry)>,
    /// `None` after the last page.
    rest: Option<NameRange>,
}

impl<T> Table<T> {
    const fn new(map: &'static str) -> Self {
        Self { map, value: PhantomData }
    }

    pub(crate) fn remove(&self, writes: &mut EntryWrites, name: impl Into<String>) {
        writes.set(self.map, name.into(), None);
    }

    /// The number of entries before the handled event.
    pub(crate) async fn n_stored(&self, view: View<'_>) -> Result<u64> {
        view.reader.count(self.map).await
    }

    pub(crate) fn cursor(self) -> Cursor<T> {
        self.cursor_in(NameRange::ALL)
    }

    pub(crate) fn cursor_in(self, range: NameRange) -> Cursor<T> {
        let rest = Some(NameRange { limit: CURSOR_ENTRIES, ..range });
        Cursor { table: self, page: Vec::new().into_iter(), rest }
    }

    fn written<'a>(&self, writes: &'a EntryWrites, name: &str) -> Option<&'a Option<MapEntry>> {
        writes.maps.get(self.map)?.entries.get(name)
    }
}

impl<T: Serialize + DeserializeOwned> Table<T> {
    pub(crate) async fn get(&self, view: View<'_>, name: &str) -> Result<Option<T>> {
        let entry = match self.written(view.writes, name) {
            Some(written) => written.clone(),
            None => view.reader.get(self.map, name).await?,
        };
        entry.map(|entry| decode(name, &entry)).transpose()
    }

    /// Returns the size of the name and the value.
    pub(crate) fn insert(
        &self,
        writes: &mut EntryWrites,
        name: impl Into<String>,
        value: &T,
    ) -> usize {
        self.insert_versioned(writes, name, value, false)
    }

    /// An entry that `needs_newer_reader` makes the libraries of format 1 leave its key to a newer one.
    pub(crate) fn insert_versioned(
        &self,
        writes: &mut EntryWrites,
        name: impl Into<String>,
        value: &T,
        needs_newer_reader: bool,
    ) -> usize {
        let name = name.into();
        let version = if needs_newer_reader { ENTRY_VERSION } else { 1 };
        let entry = MapEntry { version, json: json_text(value).into() };
        let n_bytes = name.len() + entry.json.len();
        writes.set(self.map, name, Some(entry));
        n_bytes
    }

    /// The last entry before the handled event.
    pub(crate) async fn last_stored(&self, view: View<'_>) -> Result<Option<(String, T)>> {
        let last = NameRange { is_reversed: true, limit: 1, ..NameRange::ALL };
        let Some((name, entry)) = view.reader.page(self.map, last).await?.entries.pop() else {
            return Ok(None);
        };
        decode(&name, &entry).map(|value| Some((name, value)))
    }

    /// The name that appends to a table whose names are numbers.
    pub(crate) async fn next_name(&self, view: View<'_>) -> Result<String> {
        let stored = self.last_stored(view).await?.map(|(name, _)| name);
        let written = view.writes.maps.get(self.map).and_then(|map| map.entries.keys().next_back());
        let Some(name) = stored.as_ref().max(written) else { return Ok(padded(0)) };
        let last: u64 = name.parse().map_err(|error| unreadable(name, error))?;
        Ok(padded(last + 1))
    }
}

impl<T: DeserializeOwned> Cursor<T> {
    pub(crate) async fn next(&mut self, view: View<'_>) -> Result<Option<(String, T)>> {
        let Some((name, entry)) = self.next_entry(view).await? else { return Ok(None) };
        decode(&name, &entry).map(|value| Some((name, value)))
    }

    /// Like [`next`](Self::next), without decoding.
    pub(crate) async fn next_entry(
        &mut self,
        view: View<'_>,
    ) -> Result<Option<(String, MapEntry)>> {
        self.next_under(view.reader, view.writes).await
    }

    /// Like [`next_entry`](Self::next_entry), for a caller that can only read pages.
    pub(crate) async fn next_under(
        &mut self,
        reader: &dyn PageReader,
        writes: &EntryWrites,
    ) -> Result<Option<(String, MapEntry)>> {
        loop {
            for (name, stored) in &mut self.page {
                match self.table.written(writes, &name) {
                    None => return Ok(Some((name, stored))),
                    Some(Some(written)) => return Ok(Some((name, written.clone()))),
                    Some(None) => {}
                }
            }
            let Some(rest) = self.rest.take() else { return Ok(None) };
            let EntryPage { entries, has_more } = reader.page(self.table.map, rest.clone()).await?;
            if let Some((last, _)) = entries.last()
                && (has_more || entries.len() == CURSOR_ENTRIES)
            {
                self.rest = Some(NameRange { from: Some(NameRange::name_after(last)), ..rest });
            }
            self.page = entries.into_iter();
        }
    }
}

pub(crate) fn json_text(value: &impl Serialize) -> String {
    serde_json::to_string(value).expect("the stored format is plain JSON")
}

pub(crate) fn decode<T: DeserializeOwned>(name: &str, entry: &MapEntry) -> Result<T> {
    if entry.version > ENTRY_VERSION {
        let reason = format!(
            "it has version {}, but only version {ENTRY_VERSION} is known here; upgrade tidings",
            entry.version
        );
        return Err(unreadable(name, reason));
    }
    serde_json::from_slice(&entry.json).map_err(|error| unreadable(name, error))
}
