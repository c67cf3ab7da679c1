//! A subscription: a group's durable position on one topic, and the failed attempts above it.
//!
//! Invariant: an event with failed attempts is not settled.

use std::ops::Range;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tidings_types::effect::{FailedEvent, FailureRecord, SubscriptionSnapshot};
use tidings_types::id::{TopicId, TypeHash};
use tidings_types::layout::acks::{Exception, FailedAttempt, NextAttempt};
use tidings_types::layout::records::Records;
use tidings_types::layout::transfer::ReplayMark;
use tidings_types::offset::Offset;

use crate::collections::chunked_map::ChunkedMap;
use crate::state::groups::quota::Quota;
use crate::state::replays::marks::ReplayMarks;
use crate::state::subscriptions::cursor::Cursor;
use crate::state::subscriptions::exceptions::Exceptions;

/// A group's cursor on one topic, with its failed attempts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Subscription {
    cursor: Cursor,
    failed: ChunkedMap<FailedAttempts>,
    /// Number of failed events that wait for an operator.
    n_paused: usize,
    pub(crate) missing: MissingEvents,
    pub(crate) marks: ReplayMarks,
    pub(crate) exceptions: Exceptions,
}

/// The events of a topic that were removed before a group reached them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MissingEvents {
    /// The events that retention has deleted.
    pub(crate) n_deleted: u64,
    /// The events that were compacted or erased.
    pub(crate) n_gaps: u64,
    /// Events below this offset waited while the group could not read the topic, so nothing held back their compaction.
    pub(crate) unprotected_until: Offset,
}

/// The failed attempts on one event.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FailedAttempts {
    pub(crate) failures: FailureRecord,
    /// The last error text; empty if the quota was used up.
    pub(crate) message: Arc<str>,
}

impl FailedAttempts {
    pub(crate) const fn is_paused(&self) -> bool {
        matches!(self.failures.next, NextAttempt::Paused)
    }

    /// Reserves quota for a decoded error text. `false`: not enough is left.
    pub(crate) fn reserve_message(&self, quota: &mut Quota) -> bool {
        quota.reserve_message(&self.message).len() == self.message.len()
    }
}

impl Subscription {
    /// A subscription without failed attempts.
    pub(crate) fn new(cursor: Cursor) -> Self {
        Self {
            marks: ReplayMarks::new(cursor.clone()),
            exceptions: Exceptions::default(),
            cursor,
            failed: ChunkedMap::new(),
            n_paused: 0,
            missing: MissingEvents::default(),
        }
    }

    pub(crate) const fn cursor(&self) -> &Cursor {
        &self.cursor
    }

    /// The failed attempts on an event, if any.
    pub(crate) fn failed(&self, offset: Offset) -> Option<&FailedAttempts> {
        self.failed.get(offset)
    }

    /// Number of events with failed attempts.
    pub(crate) const fn n_failed(&self) -> usize {
        self.failed.len()
    }

    /// Settles events and deletes their failed attempts.
    pub(crate) fn settle(&mut self, events: Range<Offset>, quota: &mut Quota) {
        self.cursor.ack(events.clone());
        while let Some((_, failed)) = self.failed.pop_first_in(events.clone()) {
            self.release(&failed, quota);
        }
        assert!(self.n_paused <= self.failed.len(), "only failed events wait for an operator");
    }

    /// Lets a settled event be delivered again. Its topic must still have it.
    pub(crate) fn unsettle(&mut self, offset: Offset) {
        self.cursor.remove(offset..offset.next());
    }

    /// Notes the events of timers that have just been appended from `first` on.
    pub(crate) fn note_fired(&mut self, records: &Records, first: Offset) {
        self.marks.note_fired(records, first, &self.cursor);
    }

    /// Notes that an event is about to be acked without a handler. A repeated ack says nothing.
    pub(crate) fn note_ignored(&mut self, offset: Offset, type_hash: TypeHash) {
        if self.cursor.is_acked(offset) {
            return;
        }
        self.marks.note_ignored(offset, type_hash, &self.cursor);
        if !self.marks.tracks(type_hash) || self.exceptions.get(offset).is_some() {
            self.exceptions.set(offset, Exception::Ignored);
        }
    }

    /// Notes that a handler acked an open event, which has one of these types.
    pub(crate) fn note_success(&mut self, offset: Offset, types: &[TypeHash]) {
        for &type_hash in types {
            self.marks.note_success(offset, type_hash);
        }
        if self.exceptions.get(offset).is_some() {
            self.exceptions.clear(offset..offset.next());
        }
    }

    /// How a settled event ended; `None` if it was handled.
    pub(crate) fn exception_of(&self, offset: Offset, type_hash: TypeHash) -> Option<Exception> {
        if let Some(exception) = self.exceptions.get(offset) {
            return Some(exception);
        }
        match self.marks.mark_of(offset, type_hash, &self.cursor)? {
            ReplayMark::Unhandled | ReplayMark::InDoubt => Some(Exception::NeverDelivered),
            ReplayMark::Ignored => Some(Exception::Ignored),
            ReplayMark::Forgotten => Some(Exception::Unknown),
            ReplayMark::Cancelled => Some(Exception::Cancelled),
            ReplayMark::Silent => None,
        }
    }

    /// Notes that an event is about to be settled, at this wall time, by an outcome that can emit.
    pub(crate) fn note_emit(&mut self, offset: Offset, wall_ms: u64) {
        if self.marks.may_repeat(offset) && !self.cursor.is_acked(offset) {
            self.marks.note_emit(offset, wall_ms);
        }
    }

    /// Takes the mark of an event that has just come from another cell.
    pub(crate) fn adopt_mark(&mut self, offset: Offset, type_hash: TypeHash, mark: ReplayMark) {
        self.marks.adopt(offset, type_hash, mark, &self.cursor);
    }

    /// Accounts for failed attempts that were removed.
    fn release(&mut self, failed: &FailedAttempts, quota: &mut Quota) {
        self.n_paused -= usize::from(failed.is_paused());
        quota.release_message(&failed.message);
    }

    /// Moves the position: earlier events are settled, later events are not. Deletes all failed
    /// attempts.
    pub(crate) fn seek(&mut self, to: Offset, quota: &mut Quota) {
        for (offset, failed) in self.failed.iter() {
            quota.release_message(&failed.message);
            // It was delivered, even if a later seek passes it. Settling it replaces this outcome.
            self.exceptions.set(offset, Exception::Skipped);
        }
        self.cursor = Cursor::new(to);
        self.failed = ChunkedMap::new();
        self.n_paused = 0;
    }

    /// Records a failed attempt on an unsettled event and returns all its failures.
    pub(crate) fn fail(
        &mut self,
        failed_attempt: &FailedAttempt,
        now_ms: u64,
        quota: &mut Quota,
    ) -> FailureRecord {
        let &FailedAttempt { offset, is_counted, next, .. } = failed_attempt;
        assert!(!self.cursor.is_acked(offset), "a settled event cannot fail");
        let mut failures = FailureRecord::default();
        if let Some(before) = self.failed.remove(offset) {
            self.release(&before, quota);
            failures = before.failures;
        }
        failures.add(is_counted, next, now_ms);
        let message = quota.reserve_message(&failed_attempt.message);
        let failed = FailedAttempts { failures, message };
        self.n_paused += usize::from(failed.is_paused());
        self.failed.insert(offset, failed);
        failures
    }

    /// Records the attempts on an unsettled event that has none yet, such as one that has failed in another cell.
    pub(crate) fn adopt_failures(
        &mut self,
        offset: Offset,
        failures: FailureRecord,
        message: &str,
        quota: &mut Quota,
    ) {
        let failed = FailedAttempts { failures, message: quota.reserve_message(message) };
        self.n_paused += usize::from(failed.is_paused());
        self.failed.insert(offset, failed);
    }

    /// Retries a failed event without waiting for its back-off. `false`: it was not waiting.
    pub(crate) fn retry_now(&mut self, offset: Offset) -> bool {
        let failed = self.failed.get(offset);
        let waiting = failed.filter(|failed| failed.failures.next.is_waiting());
        let Some(mut failed) = waiting.cloned() else { return false };
        self.n_paused -= usize::from(failed.is_paused());
        failed.failures.next = NextAttempt::NOW;
        self.failed.insert(offset, failed);
        true
    }

    /// See [`FailureRecord::withdraw`].
    pub(crate) fn withdraw_failure(&mut self, offset: Offset, before: FailureRecord) {
        if let Some(failed) = self.failed.get_mut(offset) {
            failed.failures.withdraw(before);
        }
    }

    /// See [`FailureRecord::renew`].
    pub(crate) fn renew_attempts(&mut self, offset: Offset, now_ms: u64) {
        if let Some(failed) = self.failed.get_mut(offset) {
            failed.failures.renew(now_ms);
        }
    }

    /// Number of events that wait for an operator.
    pub(crate) const fn n_paused(&self) -> usize {
        self.n_paused
    }

    /// The events with failed attempts.
    pub(crate) fn failed_events(&self) -> impl Iterator<Item = (Offset, &FailedAttempts)> {
        self.failed.iter()
    }

    /// The position as the dispatcher needs it; `end` is the topic's next offset.
    pub(crate) fn snapshot(&self, topic: TopicId, end: Offset) -> SubscriptionSnapshot {
        let failed = self
            .failed
            .iter()
            .map(|(offset, failed)| FailedEvent { offset, failures: failed.failures });
        SubscriptionSnapshot {
            topic,
            floor: self.cursor.floor(),
            acked: self.cursor.ranges(),
            failed: failed.collect(),
            end,
        }
    }

    /// Validates a decoded subscription on a topic with these events, and reserves quota for its
    /// error texts.
    pub(crate) fn is_sound(&self, events: Range<Offset>, quota: &mut Quota) -> bool {
        let is_sound = |(offset, failed): (Offset, &FailedAttempts)| {
            failed.reserve_message(quota) && offset < events.end && !self.cursor.is_acked(offset)
        };
        self.cursor.floor() >= events.start
            && self.cursor.is_sound(events.end)
            && self.marks.is_sound(events.end)
            && self.exceptions.end() <= events.end
            && self.failed.iter().all(is_sound)
            && self.failed.iter().filter(|(_, failed)| failed.is_paused()).count() == self.n_paused
    }
}
