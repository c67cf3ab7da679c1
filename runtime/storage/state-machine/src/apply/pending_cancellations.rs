//! Applies the pending cancellations to the rows of an outbox.
//!
//! A cancelled scheduled row is dropped. A row that is cancelled in a group still becomes an event, perhaps later or in
//! another cell. So its relay gives it a [`CancellationMark`], and a batch that lacks a mark is refused. The entry that
//! appends a marked event also settles it, so no dispatcher ever sees it unsettled.

use std::mem;

use bytes::Bytes;
use tidings_types::cell::LogPlace;
use tidings_types::duplicate::Duplicate;
use tidings_types::effect::{Effect, Refused};
use tidings_types::erasure::{Erasure, KeyDigest};
use tidings_types::id::TopicId;
use tidings_types::layout::cancellation::{
    CancelEvents, CancelledEvent, PendingAction, PendingCancellation, RowSelector,
};
use tidings_types::layout::headers::{CancellationMark, SOURCE};
use tidings_types::layout::records::{Event, Records};
use tidings_types::layout::scheduled::ScheduledRef;
use tidings_types::name::{CredentialName, TopicName};
use tidings_types::offset::{LogIndex, Offset, TopicOffset};

use super::cancel::cancel;
use crate::pending_cancellations::{KeptCancellation, OutboxRow};
use crate::recent_ids::runs;
use crate::state::StateMachine;

impl StateMachine {
    /// The marks that a row of the outbox with this source needs, one for each group in which it is cancelled.
    pub fn cancellation_marks(
        &self,
        outbox: &str,
        row: &OutboxRow<'_>,
    ) -> Vec<CancellationMark<'_>> {
        let Some(pending) = self.pending_cancellations.of(outbox) else { return Vec::new() };
        let covering = pending.covering(row).into_iter();
        let mut marks: Vec<_> = covering.filter_map(|it| mark_of(it, self, row)).collect();
        marks.sort_by_key(|mark| mark.group);
        marks.dedup_by_key(|mark| mark.group);
        marks
    }
}

/// A checked section with rows of an outbox.
pub(super) struct OutboxRows<'a> {
    /// The source of the outbox.
    pub(super) outbox: &'a str,
    pub(super) records: &'a Records,
    /// The commit of each row, in milliseconds since 1970 by the clock of the cluster.
    pub(super) commit_times_ms: &'a [u64],
}

impl OutboxRows<'_> {
    /// Checks that each row has the marks of all cancellations that reach it.
    ///
    /// # Errors
    /// If a cancellation has come after the relay has marked the rows.
    pub(super) fn check_marks(&self, state: &StateMachine) -> Result<(), Refused> {
        if state.pending_cancellations.of(self.outbox).is_none() {
            return Ok(());
        }
        for (event, committed_ms) in self.rows() {
            let needed = state.cancellation_marks(self.outbox, &self.row(&event, committed_ms));
            let is_marked = |group: &str| event.cancellation_marks().any(|it| it.group == group);
            if !needed.iter().all(|mark| is_marked(mark.group)) {
                return Err(Refused::RowCancelled);
            }
        }
        Ok(())
    }

    /// The parts of a scheduled section between its cancelled rows. These rows leave no id behind, so a later row can
    /// schedule their ids again.
    pub(super) fn without_cancelled(&self, state: &mut StateMachine) -> Vec<Records> {
        let mut cancelled = Vec::new();
        for (idx, (row, committed_ms)) in (0..).zip(self.rows()) {
            let Some(pending) = state.pending_cancellations.of(self.outbox) else { break };
            let dropping: Vec<PendingCancellation> = pending
                .covering(&self.row(&row, committed_ms))
                .into_iter()
                .filter(|it| drops(it, state, self.records.topic, &row))
                .cloned()
                .collect();
            for cancellation in &dropping {
                state.pending_cancellations.bind_source(self.outbox, cancellation, source_of(&row));
            }
            if !dropping.is_empty() {
                cancelled.push(Duplicate { idx, original: row.time_ms });
            }
        }
        runs(self.records, &cancelled).into_iter().map(|run| run.records).collect()
    }

    fn rows(&self) -> impl Iterator<Item = (Event, u64)> {
        self.records.events().flatten().zip(self.commit_times_ms.iter().copied())
    }

    fn row<'e>(&self, event: &'e Event, committed_ms: u64) -> OutboxRow<'e> {
        let timing = self.records.timing();
        OutboxRow { topic: self.records.topic, timing, event: event.as_new(), committed_ms }
    }
}

/// Settles the marked events of a section that was just appended from the offset `first` on. The section starts at `at`
/// in its entry's data.
pub(super) fn settle_marked(
    state: &mut StateMachine,
    at: u32,
    records: &Records,
    first: Offset,
    duplicates: &[Duplicate],
    effects: &mut Vec<Effect>,
) {
    let place = LogPlace { index: state.applied, at };
    let is_stored = |idx: u32| duplicates.binary_search_by_key(&idx, |it| it.idx).is_err();
    let stored = (0..).zip(records.events().flatten()).filter(|&(idx, _)| is_stored(idx));
    for (n_before, (_, event)) in (0..).zip(stored) {
        let position = TopicOffset::new(records.topic, first.plus(n_before));
        for mark in event.cancellation_marks() {
            let Some(&group) = state.group_ids.get(mark.group) else { continue };
            // The mark takes effect in the cell that handles the event.
            let cell_filter = state.cell_filter_of(group, records.topic);
            if cell_filter.is_some_and(|it| !it.accepts(&event, place)) {
                continue;
            }
            let command = CancelEvents {
                group,
                by: mark.by.and_then(|name| CredentialName::new(name).ok()),
                key_hash: event.key_hash,
                timer_key: Bytes::new(),
                events: vec![CancelledEvent { event: position, is_running: false, timer: None }],
            };
            cancel(state, command, effects).expect("its group exists, and it has no timer");
        }
    }
}

/// Ends the cancellations of an outbox up to the entry `through`, except those that can reach a parked row.
pub(super) fn end(state: &mut StateMachine, outbox: &str, through: LogIndex, parked: &[TopicName]) {
    let mut pending = mem::take(&mut state.pending_cancellations);
    pending.retain(outbox, |it| it.index > through || state.can_reach(&it.cancellation, parked));
    state.pending_cancellations = pending;
}

/// Ends the cancellations of erased keys if the erasure covers all their rows, because no relay publishes these rows.
/// So even an outbox that was removed keeps no digest of these keys.
pub(super) fn erase(state: &mut StateMachine, erasure: &Erasure) {
    let Erasure { scope, cut, .. } = erasure;
    let StateMachine { pending_cancellations: pending, topics, .. } = state;
    let is_erased = |kept: &KeptCancellation| {
        let PendingCancellation { rows, topic, .. } = &kept.cancellation;
        let topic = topic.as_ref().and_then(|name| topics.id(name));
        matches!(rows, RowSelector::Key(key) if scope.keys.contains(key))
            && topic.map_or(scope.topics.is_none(), |topic| scope.has_topic(topic))
            && kept.cancelled_ms <= cut.wall_ms
    };
    let has_erased_key = |outbox: &&String| {
        pending.of(outbox).is_some_and(|list| scope.keys.iter().any(|&key| list.has_key(key)))
    };
    let outboxes: Vec<String> = pending.outboxes().filter(has_erased_key).cloned().collect();
    for outbox in outboxes {
        pending.retain(&outbox, |kept| !is_erased(kept));
    }
}

/// Whether a cancellation drops a scheduled row of this topic. The rules are those for a stored scheduled event.
fn drops(
    cancellation: &PendingCancellation,
    state: &StateMachine,
    topic: TopicId,
    row: &Event,
) -> bool {
    let PendingAction::DropScheduled { source } = cancellation.action else { return false };
    let Some(topic) = state.topic_name(topic) else { return false };
    let is_allowed = cancellation.by.as_ref().is_none_or(|name| {
        state.credential(name).is_some_and(|it| {
            it.permissions.may_publish(topic)
                && ScheduledRef::is_event_sent_by(row, name, &it.permissions)
        })
    });
    is_allowed
        && cancellation.topic.as_ref() == Some(topic)
        && source.is_none_or(|only| only == source_of(row))
}

fn source_of(row: &Event) -> KeyDigest {
    KeyDigest::of(row.header(SOURCE).unwrap_or_default().as_bytes())
}

/// The mark for a row that a cancellation covers, if its caller may cancel it. The rules are those for a stored event.
fn mark_of<'a>(
    cancellation: &'a PendingCancellation,
    state: &'a StateMachine,
    row: &OutboxRow<'_>,
) -> Option<CancellationMark<'a>> {
    let PendingAction::Settle { group, is_operator, is_topic_allowed } = cancellation.action else {
        return None;
    };
    let found = state.groups.get(&group)?;
    let topic = state.topic_name(row.topic)?;
    let may_use_topic = || {
        cancellation.by.as_ref().is_none_or(|name| {
            state.credential(name).is_some_and(|it| {
                it.permissions.may_publish(topic) || it.permissions.may_consume(&found.name, topic)
            })
        })
    };
    let is_cancellable = || {
        let filter = found.filters.find(topic.as_str(), row.event.kind);
        filter.is_some_and(|it| found.cancellations.is_cancellable(it))
    };
    let is_allowed = is_operator || ((is_topic_allowed || may_use_topic()) && is_cancellable());
    let is_reached = cancellation.topic.as_ref().is_none_or(|only| only == topic)
        && found.subscriptions.contains_key(&row.topic);
    let by = cancellation.by.as_ref().map(CredentialName::as_str);
    (is_allowed && is_reached).then_some(CancellationMark { group: found.name.as_str(), by })
}
