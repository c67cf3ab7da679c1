//! Turns an event's list of steps into a journal, whose large results are rows.

use tidings_types::codec;
use tidings_types::id::{GroupId, TopicId};
use tidings_types::layout::journal::{EndedJournal, Journal, JournalId, RowKind};
use tidings_types::offset::TopicOffset;
use tidings_types::step::{EventTag, Step, StepHistory, StepResult};
use tidings_types::store::Table;

use crate::error::MigrateError;
use crate::tdgs::layout::{EndedJournals, OldStep};
use crate::tdgs::new_rows::NewRows;

impl From<OldStep> for Step {
    fn from(old: OldStep) -> Self {
        let OldStep { name, input_hash, result, started_ms, duration_ms, attempt } = old;
        // TDGS never called a failed step again, and its handler may have compensated. A redrive keeps such a failure.
        let is_handled = matches!(result, StepResult::Failed(_));
        let history = StepHistory { n_calls: 1, is_handled, ..StepHistory::default() };
        Self { name, input_hash, result, started_ms, duration_ms, attempt, history }
    }
}

/// Builds an event's journal, and writes its result rows.
pub(super) fn convert(
    group: GroupId,
    event: TopicOffset,
    tag: EventTag,
    steps: Vec<OldStep>,
    rows: &mut NewRows<'_>,
) -> Result<Journal, MigrateError> {
    // Events can share a tag, but in TDGS each event has at most one list of steps in a group.
    let mut journal = Journal::new(JournalId { event: tag, serial: event.offset.get() });
    for step in steps {
        if let (number, Some(value)) = journal.record(step.into()) {
            let key = journal.key(event.topic, RowKind::Result { number });
            rows.put(Table::Steps(group), key.encode(), value)?;
        }
    }
    Ok(journal)
}

/// Writes the row of a journal whose event is settled, and adds it to the group's totals.
pub(super) fn end(
    group: GroupId,
    topic: TopicId,
    kind: RowKind,
    ended: &EndedJournal,
    totals: &mut EndedJournals,
    rows: &mut NewRows<'_>,
) -> Result<(), MigrateError> {
    *totals.disk_bytes.entry(kind).or_default() += ended.journal.disk_bytes();
    let key = ended.journal.key(topic, kind);
    rows.put(Table::Steps(group), key.encode(), codec::encode(ended).into())
}
