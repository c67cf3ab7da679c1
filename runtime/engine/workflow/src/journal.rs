//! One generation's journal: it stores records as a tail, pages and chunks, and reads their values back.

use std::collections::{BTreeMap, BTreeSet};
use std::{mem, slice};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use tidings_core::worker_batches::entry_view::NameRange;
use tidings_types::workflow::{
    CHUNK_BYTES, INLINE_TOTAL_BYTES_MAX, INLINE_VALUE_BYTES_MAX, JOURNAL_BYTES_MAX, Operation,
    PAGE_BYTES_MAX, RECORDS_MAX, Record, Run, TAIL_BYTES_MAX, Value, Wait, journal_prefix, padded,
    token,
};

use crate::changes::Changes;
use crate::context::Reader;
use crate::error::{EngineError, Result, unreadable};
use crate::table::{CHUNKS, Cursor, PAGES, View, decode, json_text};

/// A value of this size is no larger than a reference to its chunks.
const ALWAYS_INLINE_BYTES: usize = 64;
/// An ask's larger keys become chunks, because a run can have many open asks.
const INLINE_KEYS_BYTES_MAX: usize = 512;

/// A journal without its values, to which one event appends.
pub(crate) struct Journal {
    prefix: String,
    /// The names of its records.
    names: BTreeSet<String>,
    /// The hashes of the values that have chunks.
    hashes: BTreeSet<String>,
    n_pages: u64,
    /// The size of its pages and chunks.
    n_bytes: usize,
    n_inlined_bytes: usize,
    /// The sleeps and receives that have lost a `select` and have no record, by name.
    pub(crate) losers: BTreeMap<String, Wait>,
    /// The ended asks whose requests may still be running, oldest first.
    pub(crate) unanswered: Vec<Wait>,
    /// The hashes of the received signals, oldest first.
    pub(crate) signals: Vec<String>,
}

impl Journal {
    /// Reads the journal of a run's current generation.
    pub(crate) async fn read(view: View<'_>, run: &Run) -> Result<Self> {
        let mut journal = Self {
            prefix: prefix_of(run),
            names: BTreeSet::new(),
            hashes: BTreeSet::new(),
            n_pages: 0,
            n_bytes: 0,
            n_inlined_bytes: 0,
            losers: BTreeMap::new(),
            unanswered: Vec::new(),
            signals: Vec::new(),
        };
        let mut pages = pages_from(run, 0);
        while run.has_journal
            && let Some((name, page)) = pages.next_entry(view).await?
        {
            journal.n_pages += 1;
            journal.n_bytes += page.json.len();
            journal.note_records(&decode::<Vec<Record>>(&name, &page)?);
        }
        journal.note_records(&run.tail);
        journal.note_value(&run.input);
        Ok(journal)
    }

    pub(crate) fn has(&self, name: &str) -> bool {
        self.names.contains(name)
    }

    /// Adds records to a run, and moves its large values into chunks.
    pub(crate) async fn append(
        &mut self,
        reader: &dyn Reader,
        changes: &mut Changes,
        run: &mut Run,
        records: Vec<Record>,
    ) -> Result {
        self.shrink(reader, changes, &mut run.input, INLINE_VALUE_BYTES_MAX).await?;
        for mut record in records {
            if self.has(&record.name) {
                return Err(EngineError::Pause(format!(
                    "the name {:?} is used twice; give each step and wait its own name",
                    record.name
                )));
            }
            if let Some(value) = &mut record.value {
                self.shrink(reader, changes, value, INLINE_VALUE_BYTES_MAX).await?;
            }
            for wait in &mut record.left {
                self.shrink_keys(reader, changes, wait).await?;
            }
            self.note_records(slice::from_ref(&record));
            run.tail.push(record);
        }
        let open = run.wait.iter_mut().chain(&mut run.other_waits).chain(&mut run.losing_asks);
        for wait in open {
            self.shrink_keys(reader, changes, wait).await?;
        }
        if json_text(&run.tail).len() > TAIL_BYTES_MAX {
            self.write_pages(changes, mem::take(&mut run.tail));
        }
        run.has_journal |= self.n_bytes > 0;
        Ok(())
    }

    pub(crate) fn check_limits(&self) -> Result {
        if self.names.len() > RECORDS_MAX || self.n_bytes > JOURNAL_BYTES_MAX {
            return Err(EngineError::Pause(format!(
                "its journal has {} records and {} bytes, and the limits are {RECORDS_MAX} and \
                 {JOURNAL_BYTES_MAX}; continue as new to start an empty journal",
                self.names.len(),
                self.n_bytes
            )));
        }
        Ok(())
    }

    fn note_records(&mut self, records: &[Record]) {
        for record in records {
            self.names.insert(record.name.clone());
            if let Some(value) = &record.value {
                self.note_value(value);
            }
            self.signals.extend(record.signal_hash.clone());
            self.losers.remove(&record.name);
            for wait in &record.left {
                if wait.kind == Operation::Ask {
                    self.unanswered.push(wait.clone());
                } else {
                    self.losers.insert(wait.name.clone(), wait.clone());
                }
            }
        }
    }

    /// Returns whether the value has chunks that the journal has not counted before.
    fn note_value(&mut self, value: &Value) -> bool {
        let Value::Chunks { hash, bytes } = value else { return false };
        let is_new = self.hashes.insert(hash.clone());
        if is_new {
            self.n_bytes += bytes.div_ceil(3) * 4;
        }
        is_new
    }

    async fn shrink_keys(
        &mut self,
        reader: &dyn Reader,
        changes: &mut Changes,
        wait: &mut Wait,
    ) -> Result {
        let Some(keys) = &mut wait.keys else { return Ok(()) };
        self.shrink(reader, changes, keys, INLINE_KEYS_BYTES_MAX).await
    }

    async fn shrink(
        &mut self,
        reader: &dyn Reader,
        changes: &mut Changes,
        value: &mut Value,
        inline_bytes_max: usize,
    ) -> Result {
        let Value::Json(json) = value else { return Ok(()) };
        let has_capacity = self.n_inlined_bytes < INLINE_TOTAL_BYTES_MAX;
        let limit = if has_capacity { inline_bytes_max } else { ALWAYS_INLINE_BYTES };
        if json.len() <= limit {
            self.n_inlined_bytes += json.len();
            return Ok(());
        }
        let json = mem::take(json);
        let hash = token(&json);
        let prefix = format!("{}v{hash}", self.prefix);
        *value = Value::Chunks { hash, bytes: json.len() };
        if !self.note_value(value) {
            return Ok(());
        }
        for (number, chunk) in (0..).zip(json.as_bytes().chunks(CHUNK_BYTES)) {
            let name = format!("{prefix}{}", padded(number));
            // A checkpoint may have stored it already.
            if CHUNKS.get(View { reader, writes: &changes.entries }, &name).await?.is_none() {
                CHUNKS.insert(&mut changes.entries, &name, &STANDARD.encode(chunk));
                changes.chunks.insert(name);
            }
        }
        Ok(())
    }

    fn write_pages(&mut self, changes: &mut Changes, records: Vec<Record>) {
        let mut page = Vec::new();
        let mut page_bytes = 0;
        for record in records {
            let n_bytes = json_text(&record).len() + 1;
            if page_bytes + n_bytes >= PAGE_BYTES_MAX {
                self.write_page(changes, mem::take(&mut page));
                page_bytes = 0;
            }
            page.push(record);
            page_bytes += n_bytes;
        }
        self.write_page(changes, page);
    }

    fn write_page(&mut self, changes: &mut Changes, records: Vec<Record>) {
        let name = format!("{}p{}", self.prefix, padded(self.n_pages));
        self.n_bytes += PAGES.insert(&mut changes.entries, name, &records);
        self.n_pages += 1;
    }
}

/// Visits a run's pages from the one with this number.
pub(crate) fn pages_from(run: &Run, number: u64) -> Cursor<Vec<Record>> {
    let prefix = format!("{}p", prefix_of(run));
    let from = Some(format!("{prefix}{}", padded(number)));
    PAGES.cursor_in(NameRange { from, ..NameRange::with_prefix(prefix) })
}

/// The JSON of one of a run's values.
pub(crate) async fn read_value(view: View<'_>, run: &Run, value: Value) -> Result<String> {
    let (hash, n_bytes) = match value {
        Value::Json(json) => return Ok(json),
        Value::Chunks { hash, bytes } => (hash, bytes),
    };
    let prefix = format!("{}v{hash}", prefix_of(run));
    let mut chunks = CHUNKS.cursor_in(NameRange::with_prefix(prefix.clone()));
    let mut json = Vec::new();
    while json.len() < n_bytes {
        let missing = || unreadable(&prefix, "a chunk is missing");
        let (name, base64) = chunks.next(view).await?.ok_or_else(missing)?;
        STANDARD.decode_vec(base64, &mut json).map_err(|error| unreadable(&name, error))?;
    }
    String::from_utf8(json).map_err(|error| unreadable(&prefix, error))
}

pub(crate) fn prefix_of(run: &Run) -> String {
    journal_prefix(&token(&run.id), run.generation)
}
