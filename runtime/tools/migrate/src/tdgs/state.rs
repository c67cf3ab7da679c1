//! Fills in the parts of the replicated state that TDG8 derives from those of TDGS.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;

use tidings_types::codec;
use tidings_types::derived_id::event_tag;
use tidings_types::id::{GroupId, TopicId};
use tidings_types::layout::Malformed;
use tidings_types::layout::acks::Exception;
use tidings_types::layout::journal::{EndedJournal, RowKind};
use tidings_types::layout::records::only_event;
use tidings_types::offset::{Offset, TopicOffset};

use crate::error::MigrateError;
use crate::tdgs::events::{Findings, convert_encoded};
use crate::tdgs::layout::{DeadLetters, EventJournal, Group, Link, State};
use crate::tdgs::new_rows::NewRows;
use crate::tdgs::unchanged::Cursor;
use crate::tdgs::{answers, journals};

/// What a cancellation's record counts for, besides the name of its credential.
const CANCELLATION_BYTES: usize = 64;

pub(super) fn convert(
    state: &mut State,
    findings: &Findings,
    now_ms: u64,
    rows: &mut NewRows<'_>,
) -> Result<(), MigrateError> {
    for (&id, group) in &mut state.groups {
        convert_redriven(&mut group.dead_letters)?;
        convert_open_steps(id, group, findings, rows)?;
        convert_cancellations(id, group, findings, now_ms, rows)?;
        for (topic, subscription) in &mut group.subscriptions {
            // TDGS did not record how an event was settled, and a missing record would mean "handled".
            if !subscription.cursor.is_empty() {
                subscription.exceptions.push((Exception::Unknown, subscription.cursor.clone()));
            }
            // A file can reach beyond the state, because the cluster kept running during its backup.
            let end = state.topics.by_id.get(topic).map_or(Offset::ZERO, |topic| topic.end);
            let moved_until = findings.moved_until.get(topic).copied().unwrap_or_default();
            subscription.marks.moved_until = moved_until.min(end);
        }
    }
    answers::convert(&mut state.requests, rows)?;
    measure_notes(&mut state.link);
    Ok(())
}

fn convert_redriven(dead_letters: &mut DeadLetters) -> Result<(), Malformed> {
    for redriven in dead_letters.redriven.values_mut() {
        for section in [&mut redriven.records].into_iter().chain(&mut redriven.original) {
            let old = mem::replace(section, convert_encoded(section)?);
            dead_letters.redriven_bytes += section.len() as u64;
            dead_letters.redriven_bytes -= old.len() as u64;
        }
    }
    Ok(())
}

fn convert_open_steps(
    id: GroupId,
    group: &mut Group,
    findings: &Findings,
    rows: &mut NewRows<'_>,
) -> Result<(), MigrateError> {
    for (event, old) in mem::take(&mut group.steps.old) {
        let tag = match group.dead_letters.redriven.get(&event) {
            Some(redriven) => only_event(redriven.records.clone()).as_ref().map(event_tag),
            None => findings.tags.get(&event).cloned(),
        };
        // The event was compacted or given up, so no handler will ask for its steps.
        let Some(tag) = tag else { continue };
        let journal = journals::convert(id, event, tag, old.steps, rows)?;
        let converted =
            EventJournal { key_hash: old.key_hash, journal, cancelling: None, recorder: None };
        group.steps.journals.insert(event, converted);
    }
    Ok(())
}

/// Turns the steps of cancelled events into history, and marks these events so that replays skip them.
fn convert_cancellations(
    id: GroupId,
    group: &mut Group,
    findings: &Findings,
    now_ms: u64,
    rows: &mut NewRows<'_>,
) -> Result<(), MigrateError> {
    let mut cancelled = BTreeMap::<TopicId, BTreeSet<Offset>>::new();
    group.cancellations.n_bytes = 0;
    for record in &mut group.cancellations.latest {
        let TopicOffset { topic, offset } = record.event;
        cancelled.entry(topic).or_default().insert(offset);
        group.cancellations.n_bytes +=
            CANCELLATION_BYTES + record.by.as_ref().map_or(0, String::len);

        let steps = mem::take(&mut record.steps);
        if !steps.is_empty()
            && let Some(tag) = findings.tags.get(&record.event)
        {
            let journal = journals::convert(id, record.event, tag.clone(), steps, rows)?;
            let ended_ms = record.cancelled_ms;
            let ended = EndedJournal { journal, ended_ms, position: offset.into(), offset };
            // History expires by this hour. TDGS kept these steps for longer, so their time starts now.
            let kind = RowKind::history_at(now_ms);
            journals::end(id, topic, kind, &ended, &mut group.ended_journals, rows)?;
        }
    }
    for (topic, offsets) in &cancelled {
        if let Some(subscription) = group.subscriptions.get_mut(topic) {
            subscription.marks.cancelled = Cursor::of(offsets);
        }
    }
    Ok(())
}

/// A note counts with its encoded size, which has grown.
fn measure_notes(link: &mut Link) {
    link.note_bytes.clear();
    for (_, note) in &link.notes {
        *link.note_bytes.entry(note.to).or_default() += codec::encoded_bytes(note);
    }
}
