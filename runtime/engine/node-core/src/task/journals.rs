//! Reads of [journals](tidings_types::layout::journal): the results that an attempt replays, and the rows to discard.

use std::ops::Range;

use bytes::Bytes;
use tidings_store::{Read, Store, StoreError};
use tidings_types::id::{GroupId, Token, TopicId};
use tidings_types::layout::dead_letter::{DeadLetterKey, DeadLetterRow};
use tidings_types::layout::journal::{EndedJournal, EndedJournalRef, Journal, JournalKey, RowKind};
use tidings_types::offset::LogIndex;
use tidings_types::step::{OpenSteps, Step};
use tidings_types::store::{KeyRange, Table, successor};

use crate::task::corruption::corrupted;

/// The most rows that one sweep reads. Their keys fit into a command.
const SWEEP_ROWS: usize = 2_048;
const SWEEP_BYTES: usize = 1 << 20;
/// The same for the journals of dead letters, each of which needs another read.
const DEAD_LETTER_SWEEP_ROWS: usize = 128;

/// A read of one page of steps, for an attempt that opens them.
#[derive(Debug)]
pub struct StepRead {
    pub(crate) token: Token,
    pub(crate) group: GroupId,
    pub(crate) topic: TopicId,
    pub(crate) journal: Journal,
    pub(crate) numbers: Range<u16>,
    /// The reply, still without its steps.
    pub(crate) reply: OpenSteps,
}

/// A search for ended journals that can be discarded.
#[derive(Debug)]
pub struct JournalSweep {
    pub(crate) group: GroupId,
    /// An hour of history, or journals of dead letters.
    pub(crate) keys: KeyRange,
    /// The search stops once it has found this much disk space.
    pub(crate) wanted_bytes: u64,
}

/// The result of a [`JournalSweep`].
#[derive(Debug)]
pub(crate) struct FoundJournals {
    pub(crate) read_at: LogIndex,
    pub(crate) journals: Vec<EndedJournalRef>,
    /// The start of the next page.
    pub(crate) next: Option<Bytes>,
}

/// Reads a step with its result. `None` if its row was deleted or replaced since this copy of the journal was made.
///
/// # Errors
/// If the store cannot be read.
pub fn read_step(
    store: &Store,
    group: GroupId,
    topic: TopicId,
    journal: &Journal,
    number: u16,
) -> Result<Option<Step>, StoreError> {
    let mut value = None;
    if journal.row_bytes(number).is_some() {
        let key = journal.key(topic, RowKind::Result { number }).encode();
        value = store.get(Table::Steps(group), &[key])?.value.pop().flatten();
    }
    Ok(journal.step(number, value))
}

impl StepRead {
    /// `None` if a result has changed since the read was requested.
    pub(crate) fn run(self, store: &Store) -> Result<Option<OpenSteps>, StoreError> {
        let Self { group, topic, journal, numbers, mut reply, .. } = self;
        for number in numbers {
            let Some(step) = read_step(store, group, topic, &journal, number)? else {
                return Ok(None);
            };
            reply.steps.push(step);
        }
        Ok(Some(reply))
    }
}

impl JournalSweep {
    pub(crate) fn run(self, store: &Store) -> Result<FoundJournals, StoreError> {
        let is_of_dead_letters = RowKind::DeadLetter.keys().contains(&self.keys.start);
        let n_rows = if is_of_dead_letters { DEAD_LETTER_SWEEP_ROWS } else { SWEEP_ROWS };
        let Read { applied: read_at, value: page } =
            store.scan(Table::Steps(self.group), &self.keys, n_rows, SWEEP_BYTES)?;
        let mut journals = Vec::new();
        let mut found_bytes = 0;
        for (key, value) in &page.rows {
            let key = JournalKey::parse(key).map_err(corrupted)?;
            let row = EndedJournal::parse(value).map_err(corrupted)?;
            if is_of_dead_letters && self.has_dead_letter(store, key.topic, &row)? {
                continue;
            }
            journals.push(EndedJournalRef::new(key, &row.journal));
            found_bytes += row.journal.disk_bytes();
            if found_bytes >= self.wanted_bytes {
                break;
            }
        }
        let last = if page.has_more { page.rows.last() } else { None };
        Ok(FoundJournals { read_at, journals, next: last.map(|(key, _)| successor(key)) })
    }

    /// Whether a dead letter still uses this journal. If a redrive has just taken it, the log refuses the sweep.
    fn has_dead_letter(
        &self,
        store: &Store,
        topic: TopicId,
        row: &EndedJournal,
    ) -> Result<bool, StoreError> {
        let key = DeadLetterKey { topic, position: row.position, offset: row.offset }.encode();
        let found = store.get(Table::DeadLetters(self.group), &[key])?.value.pop().flatten();
        let Some(value) = found else { return Ok(false) };
        let dead_letter = DeadLetterRow::parse(&value).map_err(corrupted)?;
        Ok(dead_letter.journal.is_some_and(|journal| journal.id() == row.journal.id()))
    }
}
