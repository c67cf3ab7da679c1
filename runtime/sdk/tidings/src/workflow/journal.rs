//! One generation's journal: loads its records, and stores new ones as a tail, pages and chunks.
//!
//! Outside this module, every value is inline, whatever its size.

use std::collections::BTreeMap;
use std::mem;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use tidings_core::worker_batches::entry_view::NameRange;
use tidings_types::layout::entries::MapEntry;
use tidings_types::step::{Step, StepHistory, StepResult};
use tidings_types::workflow::{
    CHUNK_BYTES, INLINE_TOTAL_BYTES_MAX, INLINE_VALUE_BYTES_MAX, JOURNAL_BYTES_MAX, Operation,
    Outcome, PAGE_BYTES_MAX, RECORDS_MAX, Record, Run, TAIL_BYTES_MAX, Value, journal_prefix,
    padded, token,
};

use crate::failure::{Failure, Handled};
use crate::map::raw::RawMap;
use crate::workflow::table::{corrupted, decode, encode, json_text};

/// A value of this size is no larger than a reference to its chunks.
const ALWAYS_INLINE_BYTES: usize = 64;

/// Journal entries by name.
pub(crate) type Entries = BTreeMap<String, MapEntry>;

pub(super) struct Journal {
    map: RawMap,
    prefix: String,
    /// The generation's pages and chunks, except those in `new_chunks`.
    entries: Entries,
    new_chunks: Entries,
    n_pages: u64,
    n_records: usize,
    n_inlined_bytes: usize,
}

impl Journal {
    /// The journal of a run's current generation, before anything is read.
    pub(super) fn new(map: RawMap, run: &Run) -> Self {
        Self {
            map,
            prefix: journal_prefix(&token(&run.id), run.generation),
            entries: Entries::new(),
            new_chunks: Entries::new(),
            n_pages: 0,
            n_records: 0,
            n_inlined_bytes: 0,
        }
    }

    /// Reads all records, with their values.
    pub(super) async fn load(&mut self, run: &Run) -> Handled<Vec<Record>> {
        if run.has_journal {
            self.read_entries().await?;
        }
        let mut records = Vec::new();
        let pages = format!("{}p", self.prefix);
        for (name, page) in self.entries.iter().filter(|(name, _)| name.starts_with(&pages)) {
            records.extend(decode::<Vec<Record>>(name, page)?);
            self.n_pages += 1;
        }
        records.extend_from_slice(&run.tail);
        for value in records.iter_mut().filter_map(|record| record.value.as_mut()) {
            if matches!(value, Value::Chunks { .. }) {
                *value = Value::Json(self.text(value)?);
            }
        }
        self.n_records = records.len();
        Ok(records)
    }

    /// A stored value's JSON.
    pub(super) fn text(&self, value: &Value) -> Handled<String> {
        let (hash, n_bytes) = match value {
            Value::Json(json) => return Ok(json.clone()),
            Value::Chunks { hash, bytes } => (hash, *bytes),
        };
        let mut json = Vec::new();
        for number in 0..n_bytes.div_ceil(CHUNK_BYTES) {
            let name = self.chunk_name(hash, number);
            let chunk = self.entries.get(&name).ok_or_else(|| corrupted(&name, "it is missing"))?;
            let base64: String = decode(&name, chunk)?;
            STANDARD.decode_vec(base64, &mut json).map_err(|error| corrupted(&name, error))?;
        }
        String::from_utf8(json).map_err(|error| corrupted(hash, error))
    }

    /// Adds records to a run, and moves its large values into chunks.
    pub(super) async fn append(&mut self, run: &mut Run, records: Vec<Record>) -> Handled {
        self.n_records += records.len();
        self.shrink(&mut run.input);
        for mut record in records {
            if let Some(value) = &mut record.value {
                self.shrink(value);
            }
            run.tail.push(record);
        }
        // An earlier attempt may have stored some chunks with a checkpoint.
        if !run.has_journal && !self.new_chunks.is_empty() {
            self.read_entries().await?;
        }
        self.new_chunks.retain(|name, _| !self.entries.contains_key(name));
        if json_text(&run.tail).len() > TAIL_BYTES_MAX {
            self.write_pages(mem::take(&mut run.tail));
        }
        run.has_journal = !self.entries.is_empty() || !self.new_chunks.is_empty();
        Ok(())
    }

    pub(super) fn check_limits(&self) -> Handled {
        let entries = self.entries.values().chain(self.new_chunks.values());
        let n_bytes: usize = entries.map(|entry| entry.json.len()).sum();
        if self.n_records > RECORDS_MAX || n_bytes > JOURNAL_BYTES_MAX {
            return Err(Failure::unstorable(format!(
                "its journal has {} records and {n_bytes} bytes, and the limits are {RECORDS_MAX} and \
                 {JOURNAL_BYTES_MAX}; call `continue_as_new` to start an empty journal",
                self.n_records
            )));
        }
        Ok(())
    }

    /// The chunks that must be stored with the ack or before it.
    pub(super) fn take_chunks(&mut self) -> Entries {
        mem::take(&mut self.new_chunks)
    }

    async fn read_entries(&mut self) -> Handled {
        self.entries.extend(self.map.scan(NameRange::with_prefix(self.prefix.clone())).await?);
        Ok(())
    }

    fn shrink(&mut self, value: &mut Value) {
        let Value::Json(json) = value else { return };
        let has_capacity = self.n_inlined_bytes < INLINE_TOTAL_BYTES_MAX;
        let limit = if has_capacity { INLINE_VALUE_BYTES_MAX } else { ALWAYS_INLINE_BYTES };
        if json.len() <= limit {
            self.n_inlined_bytes += json.len();
            return;
        }
        let hash = token(json);
        for (number, chunk) in json.as_bytes().chunks(CHUNK_BYTES).enumerate() {
            self.new_chunks.insert(self.chunk_name(&hash, number), encode(&STANDARD.encode(chunk)));
        }
        *value = Value::Chunks { hash, bytes: json.len() };
    }

    fn write_pages(&mut self, records: Vec<Record>) {
        let mut page = Vec::new();
        let mut page_bytes = 0;
        for record in records {
            let n_bytes = json_text(&record).len() + 1;
            if page_bytes + n_bytes >= PAGE_BYTES_MAX {
                self.write_page(&mem::take(&mut page));
                page_bytes = 0;
            }
            page.push(record);
            page_bytes += n_bytes;
        }
        self.write_page(&page);
    }

    fn write_page(&mut self, records: &[Record]) {
        let name = format!("{}p{}", self.prefix, padded(self.n_pages));
        let page = encode(&records);
        self.map.set(name.clone(), Some(page.clone()));
        self.entries.insert(name, page);
        self.n_pages += 1;
    }

    fn chunk_name(&self, hash: &str, number: usize) -> String {
        format!("{}v{hash}{}", self.prefix, padded(number as u64))
    }
}

/// The record of an operation that has succeeded without a value.
pub(super) const fn new_record(name: String, kind: Operation, started_ms: u64) -> Record {
    Record {
        name,
        kind,
        outcome: Outcome::Succeeded,
        started_ms,
        duration_ms: 0,
        value: None,
        event_type: None,
        ticket: None,
        input_hash: None,
        outcome_unknown: false,
    }
}

/// A record's value for this JSON.
pub(super) fn value_of(json: &[u8]) -> Option<Value> {
    (json != b"null").then(|| Value::Json(String::from_utf8_lossy(json).into_owned()))
}

/// The JSON of a new or loaded record.
pub(super) fn json_of(record: &Record) -> &str {
    match &record.value {
        None => "null",
        Some(Value::Json(json)) => json,
        Some(Value::Chunks { .. }) => unreachable!("loading a journal reads its chunks"),
    }
}

pub(super) fn record_of_step(step: Step) -> Record {
    let error = step.result.error().map(|text| Value::Json(json_text(&text)));
    let (outcome, value) = match &step.result {
        StepResult::Value(json) => (Outcome::Succeeded, value_of(json)),
        StepResult::Cancelled => (Outcome::Cancelled, error),
        _ => (Outcome::Failed, error),
    };
    Record {
        outcome,
        value,
        duration_ms: step.duration_ms,
        input_hash: step.input_hash.map(|hash| format!("{hash:016x}")),
        outcome_unknown: outcome != Outcome::Succeeded && step.history.is_outcome_unknown,
        ..new_record(step.name, Operation::Step, step.started_ms)
    }
}

pub(super) fn step_of_record(record: Record) -> Step {
    let json = json_of(&record);
    let result = match record.outcome {
        Outcome::Succeeded => StepResult::Value(json.to_owned().into()),
        Outcome::Cancelled => StepResult::Cancelled,
        Outcome::Failed | Outcome::TimedOut => {
            StepResult::Failed(serde_json::from_str(json).unwrap_or_else(|_| json.to_owned()))
        }
    };
    Step {
        name: record.name,
        input_hash: record.input_hash.and_then(|hash| u64::from_str_radix(&hash, 16).ok()),
        result,
        started_ms: record.started_ms,
        duration_ms: record.duration_ms,
        attempt: 1,
        history: StepHistory {
            is_outcome_unknown: record.outcome_unknown,
            is_handled: true,
            ..StepHistory::default()
        },
    }
}
