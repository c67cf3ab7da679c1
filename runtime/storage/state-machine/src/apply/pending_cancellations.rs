//! Applies the pending cancellations to the rows of an outbox, in the entry that stores these rows.
//!
//! So no dispatcher ever sees such an event unsettled, whichever of the two commands was proposed first.

use std::mem;

use bytes::Bytes;
use tidings_types::duplicate::Duplicate;
use tidings_types::effect::Effect;
use tidings_types::erasure::KeyDigest;
use tidings_types::id::TopicId;
use tidings_types::layout::cancellation::{
    CancelEvents, CancelledEvent, PendingAction, PendingCancellation,
};
use tidings_types::layout::headers::SOURCE;
use tidings_types::layout::records::{Event, Records};
use tidings_types::layout::scheduled::ScheduledRef;
use tidings_types::name::TopicName;
use tidings_types::offset::{LogIndex, Offset, TopicOffset};

use super::cancel::cancel;
use crate::recent_ids::runs;
use crate::state::StateMachine;

/// A checked section with rows of an outbox.
pub(super) struct OutboxRows<'a> {
    /// The source of the outbox.
    pub(super) outbox: &'a str,
    pub(super) records: &'a Records,
    /// The commit of each row, in milliseconds since 1970 by the clock of the cluster.
    pub(super) commit_times_ms: &'a [u64],
}

impl OutboxRows<'_> {
    /// The parts of a scheduled section between its cancelled rows. These rows leave no id behind, so a later row can
    /// schedule their ids again.
    pub(super) fn without_cancelled(&self, state: &mut StateMachine) -> Vec<Records> {
        let mut cancelled = Vec::new();
        for (idx, (row, committed_ms)) in (0..).zip(self.rows()) {
            let Some(pending) = state.pending_cancellations.of(self.outbox) else { break };
            let dropping: Vec<PendingCancellation> = pending
                .after_commit(&row, committed_ms)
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

    /// Settles the cancelled events of a section that was just appended from the offset `first` on.
    pub(super) fn settle_cancelled(
        &self,
        state: &mut StateMachine,
        first: Offset,
        duplicates: &[Duplicate],
        effects: &mut Vec<Effect>,
    ) {
        let Some(pending) = state.pending_cancellations.of(self.outbox).cloned() else { return };
        let is_stored = |idx: u32| duplicates.binary_search_by_key(&idx, |it| it.idx).is_err();
        let stored = (0..).zip(self.rows()).filter(|&(idx, _)| is_stored(idx));
        for (n_before, (_, (row, committed_ms))) in (0..).zip(stored) {
            let event = TopicOffset::new(self.records.topic, first.plus(n_before));
            for cancellation in pending.after_commit(&row, committed_ms) {
                if let Some(command) = command_for(cancellation, state, event, &row) {
                    cancel(state, command, effects).expect("its group exists, and it has no timer");
                }
            }
        }
    }

    fn rows(&self) -> impl Iterator<Item = (Event, u64)> {
        self.records.events().flatten().zip(self.commit_times_ms.iter().copied())
    }
}

/// Ends the cancellations of an outbox up to the entry `through`, except those that can reach a parked row.
pub(super) fn end(state: &mut StateMachine, outbox: &str, through: LogIndex, parked: &[TopicName]) {
    let mut pending = mem::take(&mut state.pending_cancellations);
    pending.end(outbox, through, |cancellation| state.can_reach(cancellation, parked));
    state.pending_cancellations = pending;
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

/// The command that settles the event of a row, if a cancellation reaches it. The rules are those for a stored event.
fn command_for(
    cancellation: &PendingCancellation,
    state: &StateMachine,
    event: TopicOffset,
    row: &Event,
) -> Option<CancelEvents> {
    let PendingAction::Settle { group, is_operator } = cancellation.action else { return None };
    let found = state.groups.get(&group)?;
    let topic = state.topic_name(event.topic)?;
    let may_use_topic = || {
        cancellation.by.as_ref().is_none_or(|name| {
            state.credential(name).is_some_and(|it| {
                it.permissions.may_publish(topic) || it.permissions.may_consume(&found.name, topic)
            })
        })
    };
    let is_cancellable = || {
        let filter = found.filters.find(topic.as_str(), row.kind());
        filter.is_some_and(|it| found.cancellations.is_cancellable(it))
    };
    // Another cell may handle the event of a shared topic, so a record here would mislead.
    let is_reached = cancellation.topic.as_ref().is_none_or(|only| only == topic)
        && !state.is_shared(event.topic)
        && (is_operator || (may_use_topic() && is_cancellable()));
    is_reached.then(|| CancelEvents {
        group,
        by: cancellation.by.clone(),
        key_hash: row.key_hash,
        timer_key: Bytes::new(),
        events: vec![CancelledEvent { event, is_running: false, timer: None }],
    })
}
