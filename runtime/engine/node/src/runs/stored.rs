//! Reads the reserved maps in which a key keeps its workflow runs.

use std::slice;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use tidings_store::{Store, WithRow};
use tidings_types::id::GroupId;
use tidings_types::layout::entries::{MapEntry, keys_of_map, store_key};
use tidings_types::layout::row::{Row, RowTimer};
use tidings_types::store::{KeyRange, Table, successor};
use tidings_types::workflow::{
    OPEN_RUN_ENTRY, OPEN_RUN_MAP, RUNS_MAP, Run, RunState, WAKE_TIMER, token,
};

use crate::error::ReadError;

/// The limits of one scan.
const PAGE_ENTRIES: usize = 128;
const PAGE_BYTES: usize = 1 << 20;

/// One key's part of the store. Its methods may block on the disk, and fail if the store is unreadable or malformed.
#[derive(Clone, Copy)]
pub struct KeyStore<'a> {
    pub store: &'a Store,
    pub group: GroupId,
    pub key: &'a Bytes,
}

/// A key's runs and timers at one moment.
#[derive(Debug, Default)]
pub struct KeyRuns {
    pub key: Bytes,
    pub timers: Vec<RowTimer>,
    pub open: Option<Run>,
    /// The queued or finished run that the reader asked for.
    pub other: Option<Run>,
}

impl KeyRuns {
    pub fn with_id(&self, id: &str) -> Option<&Run> {
        self.open.iter().chain(&self.other).find(|run| run.id == id)
    }
}

impl KeyStore<'_> {
    /// The open run, and the run with this ID. They are read together, because an ack moves a run between two maps.
    pub fn runs(self, id: Option<&str>) -> Result<KeyRuns, ReadError> {
        self.runs_by_token(id.map(token).as_deref())
    }

    /// Like [`Self::runs`], for the token of a run's ID.
    pub fn runs_by_token(self, run_token: Option<&str>) -> Result<KeyRuns, ReadError> {
        let mut names = vec![store_key(self.key, OPEN_RUN_MAP, OPEN_RUN_ENTRY.as_bytes())];
        names.extend(run_token.map(|it| store_key(self.key, RUNS_MAP, it.as_bytes())));
        let read = self.store.get_with_row(self.group, self.key, &names).map_err(unreadable)?;
        let WithRow { row, entries } = read.value;
        let mut entries = entries.into_iter();
        let mut next_run = || entries.next().flatten().map(|it| self.parse(it)).transpose();
        Ok(KeyRuns {
            key: self.key.clone(),
            timers: Row::timers_in(row).map_err(unreadable)?,
            open: next_run()?,
            other: next_run()?,
        })
    }

    /// A finished run that is still in the store's write buffer. This read never blocks.
    pub fn just_finished(self, id: &str) -> Option<Run> {
        let name = store_key(self.key, RUNS_MAP, token(id).as_bytes());
        let value = self.store.get_in_memory(Table::Entries(self.group), &[name])?.pop()??;
        self.parse::<Run>(value).ok().filter(|run| run.state != RunState::Queued)
    }

    /// The queued or finished run with this token.
    pub fn run(self, run_token: &str) -> Result<Option<Run>, ReadError> {
        let name = store_key(self.key, RUNS_MAP, run_token.as_bytes());
        self.get(Table::Entries(self.group), &name)?.map(|it| self.parse(it)).transpose()
    }

    /// Whether the wake timer has become an event, and its handler has not succeeded.
    pub fn has_wake_timer_fired(self, runs: &KeyRuns) -> Result<bool, ReadError> {
        let Some(timer) = runs.timers.iter().find(|it| it.name == WAKE_TIMER) else {
            return Ok(false);
        };
        Ok(self.get(Table::Timers(self.group), &timer.index_key(self.key))?.is_none())
    }

    /// Visits a map's entries whose names start with `prefix` and are at least `from`, until `visit` returns `false`.
    pub fn scan<T: DeserializeOwned>(
        self,
        map: &str,
        prefix: &str,
        from: &str,
        visit: &mut dyn FnMut(&str, T) -> Result<bool, ReadError>,
    ) -> Result<(), ReadError> {
        let name_start = keys_of_map(self.key, map).start.len();
        let mut range = KeyRange::with_prefix(store_key(self.key, map, prefix.as_bytes()));
        range.start = range.start.max(store_key(self.key, map, from.as_bytes()));
        loop {
            let read =
                self.store.scan(Table::Entries(self.group), &range, PAGE_ENTRIES, PAGE_BYTES);
            let page = read.map_err(unreadable)?.value;
            for (name, value) in page.rows {
                range.start = successor(&name);
                if !visit(&String::from_utf8_lossy(&name.slice(name_start..)), self.parse(value)?)?
                {
                    return Ok(());
                }
            }
            if !page.has_more {
                return Ok(());
            }
        }
    }

    fn get(self, table: Table, name: &Bytes) -> Result<Option<Bytes>, ReadError> {
        Ok(self.store.get(table, slice::from_ref(name)).map_err(unreadable)?.value.pop().flatten())
    }

    fn parse<T: DeserializeOwned>(self, value: Bytes) -> Result<T, ReadError> {
        let entry = MapEntry::parse(value).map_err(unreadable)?;
        // The parser's own message could quote data that the caller may not read.
        serde_json::from_slice(&entry.json).map_err(|_| {
            let key = String::from_utf8_lossy(self.key);
            unreadable(format!("key {key:?} has a malformed entry in a workflow map"))
        })
    }
}

pub(super) fn unreadable(error: impl ToString) -> ReadError {
    ReadError::Store { reason: error.to_string() }
}
