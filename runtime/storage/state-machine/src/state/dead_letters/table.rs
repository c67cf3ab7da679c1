//! The dead letters of a group: the totals of its rows in the store, and its redriven events.
//!
//! ```text
//!   event ──AddDeadLetter──▶ row ──Redrive──▶ redriven ──ack, transaction──▶ settled
//!                             ▲                  │
//!                             └──AddDeadLetter───┘
//! ```
//!
//! The state machine cannot read rows. So a command that removes or replaces rows describes them, and
//! names the entry after which its proposer has read them. It is refused if any row of the group was
//! removed or replaced since. Thus each row leaves once, and new dead letters cause no conflict.
//!
//! Invariant: a redriven event keeps its quota, so that it can always be dead-lettered again. Its steps are
//! in the step table meanwhile, and return to the row even if that exceeds the quota.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tidings_types::effect::{FailureRecord, RedrivenEvent, Refused};
use tidings_types::erasure::ErasureScope;
use tidings_types::id::TopicId;
use tidings_types::layout::acks::{FailedAttempt, NextAttempt};
use tidings_types::layout::dead_letter::{
    DeadLetterCount, DeadLetterRow, DeadLetterTotals, DeadReason, quota_bytes,
};
use tidings_types::layout::records::only_event;
use tidings_types::limits::{
    DEAD_LETTER_BYTES_MAX, GROUP_DEAD_LETTER_BYTES_DEFAULT, GROUP_REDRIVEN_BYTES_MAX,
    GROUP_REDRIVEN_EVENTS_MAX,
};
use tidings_types::offset::{LogIndex, Offset, TopicOffset};

use crate::state::groups::quota::Quota;
use crate::state::subscriptions::subscription::FailedAttempts;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DeadLetters {
    /// The rows of each topic that has any.
    stored: BTreeMap<TopicId, StoredRows>,
    /// The last entry that removed or replaced a row.
    removed_at: LogIndex,
    redriven: BTreeMap<TopicOffset, Redriving>,
    /// The number of all redrives so far, which gives the redriven events their order.
    n_ever_redriven: u64,
    /// The quota that the redriven events hold.
    redriven_bytes: u64,
    /// The quota for rows and redriven events together.
    pub(crate) bytes_max: u64,
}

/// The rows of one topic.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct StoredRows {
    totals: DeadLetterTotals,
    /// An offset above the offsets of all rows.
    end: Offset,
    /// The last entry that added a row.
    added_at: LogIndex,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Redriving {
    order: u64,
    /// The failed attempts since the redrive.
    failed: FailedAttempts,
    records: Bytes,
    original: Option<Bytes>,
    /// See [`DeadLetterRow::steps_discarded_ms`].
    steps_discarded_ms: u64,
}

impl Redriving {
    fn as_effect(&self, TopicOffset { topic, offset }: TopicOffset) -> RedrivenEvent {
        RedrivenEvent {
            topic,
            offset,
            number: self.order,
            failures: self.failed.failures,
            records: self.records.clone(),
        }
    }

    fn n_bytes(&self) -> u64 {
        quota_bytes(&self.records, self.original.as_ref())
    }
}

impl DeadLetters {
    pub(crate) const fn new() -> Self {
        Self {
            stored: BTreeMap::new(),
            removed_at: LogIndex::ZERO,
            redriven: BTreeMap::new(),
            n_ever_redriven: 0,
            redriven_bytes: 0,
            bytes_max: GROUP_DEAD_LETTER_BYTES_DEFAULT,
        }
    }

    /// The totals of all rows.
    pub(crate) fn stored(&self) -> DeadLetterTotals {
        self.stored.values().map(|rows| rows.totals).sum()
    }

    /// The totals of the rows of a topic.
    pub(crate) fn stored_of(&self, topic: TopicId) -> DeadLetterTotals {
        self.stored.get(&topic).map(|rows| rows.totals).unwrap_or_default()
    }

    /// The bytes of the quota that rows and redriven events hold.
    pub(crate) fn held_bytes(&self) -> u64 {
        self.stored().n_bytes.saturating_add(self.redriven_bytes)
    }

    /// Whether the quota has capacity for further bytes.
    pub(crate) fn has_capacity(&self, n_bytes: u64) -> bool {
        n_bytes <= self.bytes_max.saturating_sub(self.held_bytes())
    }

    /// Counts a new dead letter, and returns the row to store. A redriven event reuses its quota and
    /// keeps its payload. The row loses its trace if only the trace has no capacity. `None`: the quota is used up.
    pub(crate) fn add(
        &mut self,
        mut row: DeadLetterRow,
        quota: &mut Quota,
    ) -> Option<DeadLetterRow> {
        let trace = row.trace.take();
        if let Some(redriving) = self.end_redrive(TopicOffset::new(row.topic, row.offset), quota) {
            row.records = redriving.records;
            row.original = redriving.original;
            row.steps_discarded_ms = redriving.steps_discarded_ms;
        } else if !self.has_capacity(row.n_bytes()) {
            return None;
        }
        let n_bytes = row.n_bytes();
        row.trace = trace.filter(|trace| {
            let n_bytes = n_bytes + trace.n_bytes() as u64;
            self.has_capacity(n_bytes) && n_bytes <= DEAD_LETTER_BYTES_MAX as u64
        });
        let rows = self.stored.entry(row.topic).or_default();
        rows.totals = rows.totals.plus(DeadLetterTotals::one(row.n_bytes()));
        rows.end = rows.end.max(row.offset.next());
        rows.added_at = row.added_at;
        Some(row)
    }

    /// The last entry that removed or replaced a row.
    pub(crate) const fn removed_at(&self) -> LogIndex {
        self.removed_at
    }

    /// Checks that the rows which the store had after the entry `read_at` are still there, unchanged.
    pub(crate) fn check_read(&self, read_at: LogIndex) -> Result<(), Refused> {
        if read_at >= self.removed_at { Ok(()) } else { Err(Refused::DeadLettersChanged) }
    }

    /// The totals of all rows of a topic from this offset on, if their count is still true. Here, new
    /// rows are a conflict too.
    pub(crate) fn check_count(
        &self,
        from: TopicOffset,
        count: DeadLetterCount,
    ) -> Result<DeadLetterTotals, Refused> {
        match self.stored.get(&from.topic).filter(|rows| from.offset < rows.end) {
            None => Ok(DeadLetterTotals::default()),
            Some(rows) if count.read_at < rows.added_at => Err(Refused::DeadLettersChanged),
            Some(_) => self.check_read(count.read_at).map(|()| count.totals),
        }
    }

    /// Subtracts the rows of a topic that the entry `index` removes.
    pub(crate) fn remove(&mut self, topic: TopicId, removed: DeadLetterTotals, index: LogIndex) {
        let Some(rows) = self.stored.get_mut(&topic) else { return };
        rows.totals = rows.totals.minus(removed);
        if rows.totals.n_rows == 0 {
            self.stored.remove(&topic);
        }
        self.removed_at = index;
    }

    /// Counts this row in place of a row that held `n_bytes_before`, which the entry `index` replaces.
    pub(crate) fn replace(&mut self, n_bytes_before: u64, row: &DeadLetterRow, index: LogIndex) {
        let Some(rows) = self.stored.get_mut(&row.topic) else { return };
        let others = rows.totals.minus(DeadLetterTotals::one(n_bytes_before));
        rows.totals = others.plus(DeadLetterTotals::one(row.n_bytes()));
        self.removed_at = index;
    }

    /// The dead letters that can be redriven before some redriven events are settled.
    pub(crate) fn redrive_capacity(&self, quota: &Quota) -> DeadLetterTotals {
        let n_bytes = (GROUP_REDRIVEN_BYTES_MAX as u64).saturating_sub(self.redriven_bytes);
        DeadLetterTotals {
            n_rows: GROUP_REDRIVEN_EVENTS_MAX.saturating_sub(self.redriven.len()) as u64,
            n_bytes: n_bytes.min(quota.free_redriven_bytes()),
        }
    }

    /// Starts delivering the event of a removed row again, with a new attempt count. It must fit into
    /// [`Self::redrive_capacity`].
    pub(crate) fn redrive(&mut self, row: DeadLetterRow, quota: &mut Quota) -> RedrivenEvent {
        let DeadLetterRow { topic, offset, records, original, steps_discarded_ms, .. } = row;
        let order = self.n_ever_redriven;
        let failed = FailedAttempts { failures: FailureRecord::default(), message: Arc::default() };
        let redriving = Redriving { order, failed, records, original, steps_discarded_ms };
        assert!(quota.reserve_redriven(redriving.n_bytes()), "checked by the caller");
        self.redriven_bytes += redriving.n_bytes();
        self.n_ever_redriven += 1;
        let effect = redriving.as_effect(TopicOffset { topic, offset });
        let earlier = self.redriven.insert(TopicOffset { topic, offset }, redriving);
        assert!(earlier.is_none(), "an event is redriven once at a time");
        assert!(
            self.redriven.len() <= GROUP_REDRIVEN_EVENTS_MAX,
            "redriven events fit into their window"
        );
        effect
    }

    /// Number of redriven events that are not settled.
    pub(crate) fn n_redriven(&self) -> usize {
        self.redriven.len()
    }

    /// Number of redriven events of a topic from this offset on.
    pub(crate) fn n_redriven_from(&self, topic: TopicId, from: Offset) -> usize {
        let last = TopicOffset::new(topic, Offset::new(u64::MAX));
        self.redriven.range(TopicOffset::new(topic, from)..=last).count()
    }

    /// The offsets of the redriven events in this range.
    pub(crate) fn redriven_among(
        &self,
        topic: TopicId,
        events: Range<Offset>,
    ) -> impl Iterator<Item = Offset> {
        self.redriven.range(TopicOffset::range(topic, events)).map(|(event, _)| event.offset)
    }

    /// The payload of a redriven event that is not settled yet.
    pub(crate) fn redriven_records(&self, topic: TopicId, offset: Offset) -> Option<&Bytes> {
        self.redriven.get(&TopicOffset { topic, offset }).map(|redriving| &redriving.records)
    }

    /// The section of a redriven event as it was published, if an operator has edited it.
    pub(crate) fn redriven_original(&self, event: TopicOffset) -> Option<&Bytes> {
        self.redriven.get(&event)?.original.as_ref()
    }

    /// A row without steps, from which another cell can redrive a redriven event again.
    pub(crate) fn row_of_redriven(
        &self,
        event: TopicOffset,
        wall_ms: u64,
    ) -> Option<DeadLetterRow> {
        let redriving = self.redriven.get(&event)?;
        Some(DeadLetterRow {
            topic: event.topic,
            offset: event.offset,
            reason: DeadReason::Operator,
            message: redriving.failed.message.to_string(),
            attempts: redriving.failed.failures.attempts,
            dead_at_ms: wall_ms,
            added_at: LogIndex::ZERO,
            records: redriving.records.clone(),
            original: redriving.original.clone(),
            journal: None,
            steps_discarded_ms: redriving.steps_discarded_ms,
            is_cancelling: false,
            trace: None,
        })
    }

    /// The quota that a redriven event holds; 0 for any other event.
    pub(crate) fn redriven_bytes_of(&self, event: TopicOffset) -> usize {
        self.redriven.get(&event).map_or(0, |redriving| redriving.n_bytes() as usize)
    }

    /// When an operator has last discarded the steps of a redriven event; otherwise 0.
    pub(crate) fn steps_discarded_ms(&self, event: TopicOffset) -> u64 {
        self.redriven.get(&event).map_or(0, |redriving| redriving.steps_discarded_ms)
    }

    /// See [`FailureRecord::renew`].
    pub(crate) fn renew_attempts(&mut self, event: TopicOffset, now_ms: u64) {
        if let Some(redriving) = self.redriven.get_mut(&event) {
            redriving.failed.failures.renew(now_ms);
        }
    }

    /// See [`FailureRecord::withdraw`].
    pub(crate) fn withdraw_failure(&mut self, event: TopicOffset, before: FailureRecord) {
        if let Some(redriving) = self.redriven.get_mut(&event) {
            redriving.failed.failures.withdraw(before);
        }
    }

    /// The redriven events of these keys and topics.
    pub(crate) fn redriven_in(&self, scope: &ErasureScope) -> impl Iterator<Item = TopicOffset> {
        self.redriven.iter().filter_map(move |(&address, redriving)| {
            let event = only_event(redriving.records.clone())?;
            scope.contains(address.topic, &event).then_some(address)
        })
    }

    /// Whether the event was redriven and is not settled yet.
    pub(crate) fn is_redriven(&self, topic: TopicId, offset: Offset) -> bool {
        self.redriven.contains_key(&TopicOffset { topic, offset })
    }

    /// The failed attempts on a redriven event.
    pub(crate) fn failed(&self, topic: TopicId, offset: Offset) -> Option<&FailedAttempts> {
        self.redriven.get(&TopicOffset { topic, offset }).map(|redriving| &redriving.failed)
    }

    /// The redriven events that have failed again, by topic and offset.
    pub(crate) fn failed_events(&self) -> impl Iterator<Item = (TopicOffset, &FailedAttempts)> {
        let all = self.redriven.iter().map(|(&event, redriving)| (event, &redriving.failed));
        all.filter(|(_, failed)| failed.failures.attempts > 0)
    }

    /// The failed attempts on the redriven events of a topic that have failed again.
    pub(crate) fn failed_in(&self, topic: TopicId) -> impl Iterator<Item = &FailedAttempts> {
        let events = TopicOffset::range(topic, Offset::ZERO..Offset::new(u64::MAX));
        let all = self.redriven.range(events).map(|(_, redriving)| &redriving.failed);
        all.filter(|failed| failed.failures.attempts > 0)
    }

    /// Records a failed attempt on a redriven event and returns all its failures since the redrive.
    pub(crate) fn fail(
        &mut self,
        topic: TopicId,
        failed_attempt: &FailedAttempt,
        now_ms: u64,
        quota: &mut Quota,
    ) -> Option<FailureRecord> {
        let redriving = self.redriven.get_mut(&TopicOffset::new(topic, failed_attempt.offset))?;
        let FailedAttempts { failures, message } = &mut redriving.failed;
        failures.add(failed_attempt.is_counted, failed_attempt.next, now_ms);
        quota.release_message(message);
        *message = quota.reserve_message(&failed_attempt.message);
        Some(*failures)
    }

    /// Retries a redriven event without waiting for its back-off. `false`: it was not waiting.
    pub(crate) fn retry_now(&mut self, topic: TopicId, offset: Offset) -> bool {
        let redriving = self.redriven.get_mut(&TopicOffset { topic, offset });
        let redriving = redriving.filter(|redriving| redriving.failed.failures.next.is_waiting());
        redriving.map(|redriving| redriving.failed.failures.next = NextAttempt::NOW).is_some()
    }

    /// Settles the redriven events in this range.
    pub(crate) fn settle(&mut self, topic: TopicId, events: Range<Offset>, quota: &mut Quota) {
        let addresses = TopicOffset::range(topic, events);
        if self.redriven.is_empty() || addresses.is_empty() {
            return;
        }
        while let Some((&address, _)) = self.redriven.range(addresses.clone()).next() {
            self.end_redrive(address, quota);
        }
    }

    fn end_redrive(&mut self, address: TopicOffset, quota: &mut Quota) -> Option<Redriving> {
        let redriving = self.redriven.remove(&address)?;
        quota.release_redriven(redriving.n_bytes());
        quota.release_message(&redriving.failed.message);
        self.redriven_bytes -= redriving.n_bytes();
        if self.redriven.is_empty() {
            assert_eq!(self.redriven_bytes, 0, "only redriven events hold this quota");
        }
        Some(redriving)
    }

    /// The redriven events that are not settled, oldest first.
    pub(crate) fn redriven(&self) -> Vec<RedrivenEvent> {
        let mut redriven: Vec<_> = self.redriven.iter().collect();
        redriven.sort_by_key(|(_, redriving)| redriving.order);
        redriven.into_iter().map(|(&address, redriving)| redriving.as_effect(address)).collect()
    }

    /// Validates decoded dead letters and reserves the memory of the redriven events.
    pub(crate) fn is_sound(&self, quota: &mut Quota) -> bool {
        let n_bytes = self.redriven.values().map(Redriving::n_bytes).sum();
        self.stored.values().all(|rows| rows.totals.n_rows > 0)
            && self.redriven_bytes == n_bytes
            && quota.reserve_redriven(n_bytes)
            && self.redriven.values().all(|redriving| redriving.failed.reserve_message(quota))
    }
}
