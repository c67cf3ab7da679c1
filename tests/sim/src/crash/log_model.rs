//! Model of a log's content, and of the contents that it may have after a crash.

use std::collections::BTreeMap;

use tidings_log::{HardState, LogEntry, OpenedLog};
use tidings_types::offset::{EntryId, LogIndex, Term};

use crate::crash::subject::Stop;

/// Bytes per read when the log is compared.
const READ_BYTES: usize = 64 << 10;

/// One change of the log.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Op {
    Entry { index: LogIndex, term: Term, crc: u32 },
    HardState(HardState),
    Purge(EntryId),
    Reset(EntryId),
}

impl Op {
    pub(crate) fn entry(entry: &LogEntry) -> Self {
        let crc = crc32c::crc32c(&entry.data);
        Self::Entry { index: entry.index, term: entry.term, crc }
    }
}

/// The content of a log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Model {
    /// Term and checksum of each entry that is not purged.
    entries: BTreeMap<LogIndex, (Term, u32)>,
    purged: EntryId,
    pub(crate) hard_state: HardState,
}

impl Model {
    pub(crate) fn apply(&mut self, op: Op) {
        match op {
            Op::Entry { index, term, crc } => {
                self.entries.split_off(&index);
                self.entries.insert(index, (term, crc));
            }
            Op::HardState(hard_state) => self.hard_state = hard_state,
            Op::Purge(last) => {
                self.entries = self.entries.split_off(&last.index.next());
                self.purged = last;
            }
            Op::Reset(last) => {
                self.entries.clear();
                self.purged = last;
            }
        }
    }

    pub(crate) fn last(&self) -> LogIndex {
        self.entries.last_key_value().map_or(self.purged.index, |(&index, _)| index)
    }

    pub(crate) fn term(&self, index: LogIndex) -> Option<Term> {
        self.entries.get(&index).map(|&(term, _)| term)
    }

    /// Reads the content of an opened log.
    pub(crate) fn of(opened: &OpenedLog, replayed: &[LogEntry]) -> Result<Self, Stop> {
        let OpenedLog { log, hard_state, purged, .. } = opened;
        let purged = *purged;
        let hard_state = *hard_state;
        let mut model = Self { entries: BTreeMap::new(), purged, hard_state };
        let mut next = log.first_index();
        while next <= log.last_index() {
            let read = log.reader().read_entries(next, READ_BYTES)?;
            if read.is_empty() {
                return Err(Stop::wrong(format!("entry {next} cannot be read")));
            }
            for entry in read {
                let known = log.term(entry.index);
                if entry.index != next || known != Some(entry.term) {
                    let index = entry.index;
                    let term = entry.term;
                    let what = format!("read entry {index} of term {term} for {next} of {known:?}");
                    return Err(Stop::wrong(what));
                }
                model.apply(Op::entry(&entry));
                next = next.next();
            }
        }
        for entry in replayed {
            let crc = crc32c::crc32c(&entry.data);
            if model.entries.get(&entry.index) != Some(&(entry.term, crc)) {
                return Err(Stop::wrong(format!("entry {} is replayed otherwise", entry.index)));
            }
        }
        Ok(model)
    }

    fn describe(&self) -> String {
        let purged = self.purged.index;
        let hard_state = self.hard_state;
        format!("entries {purged}..={} with {hard_state:?}", self.last())
    }
}

/// Acknowledged content, and changes that were being written at the time of a crash.
#[derive(Clone, Debug, Default)]
pub(crate) struct Expected {
    acked: Model,
    in_flight: Vec<Op>,
}

impl Expected {
    pub(crate) const fn acked(&self) -> &Model {
        &self.acked
    }

    /// Records that a batch is submitted to the writer.
    pub(crate) fn submit(&mut self, ops: Vec<Op>) {
        self.in_flight = ops;
    }

    /// Records that the writer has acknowledged the batch.
    pub(crate) fn ack(&mut self) {
        for op in std::mem::take(&mut self.in_flight) {
            self.acked.apply(op);
        }
    }

    /// Compares the log after a crash: it must contain everything acknowledged and a prefix of the
    /// changes in flight. From then on, that prefix counts as acknowledged.
    pub(crate) fn compare(&mut self, found: Model) -> Result<(), Stop> {
        let mut candidate = self.acked.clone();
        let mut ops = std::mem::take(&mut self.in_flight).into_iter();
        loop {
            if candidate == found {
                self.acked = found;
                return Ok(());
            }
            let Some(op) = ops.next() else { break };
            candidate.apply(op);
        }
        let found = found.describe();
        let acked = self.acked.describe();
        Err(Stop::wrong(format!("found {found}; acknowledged were {acked}")))
    }
}
