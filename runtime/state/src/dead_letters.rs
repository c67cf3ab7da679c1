//! The dead letters of a group, including the dead letters that are being redriven.
//!
//! ```text
//!   event ──DeadLetter──▶ dead ──Redrive──▶ redriven ──ack, transaction──▶ settled
//!                           ▲                  │
//!                           └────DeadLetter────┘
//! ```
//!
//! A dead letter contains the event's payload, so that it can be shown and redriven after the log
//! was purged. Invariant: a redriven event keeps its quota, so that it can always be dead-lettered
//! again. Nothing is dropped unless an operator discards it.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tidings_types::effect::{FailureRecord, RedrivenEvent, Refused};
use tidings_types::event::NewEvent;
use tidings_types::id::TopicId;
use tidings_types::layout::acks::{FailedAttempt, NextAttempt};
use tidings_types::layout::command::DeadReason;
use tidings_types::layout::records::Records;
use tidings_types::limits::GROUP_DEAD_LETTERS_MAX;
use tidings_types::offset::Offset;

use crate::quota::{DEAD_LETTER_OVERHEAD_BYTES, Quota};

/// An event that a group stopped retrying, as shown to operators.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeadLetterView {
    pub topic: TopicId,
    pub offset: Offset,
    pub reason: DeadReason,
    /// The last error text.
    pub message: String,
    /// Number of attempts, including the last attempt.
    pub attempts: u32,
    /// When it became a dead letter, in milliseconds of wall time.
    pub dead_at_ms: u64,
    /// A records section with only this event.
    pub records: Bytes,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DeadLetters {
    /// Shared between clones until one of them changes it.
    dead: Arc<BTreeMap<(TopicId, Offset), Arc<DeadLetterView>>>,
    redriven: BTreeMap<(TopicId, Offset), Redriving>,
    /// Numbers the redriven events in order.
    n_ever_redriven: u64,
    /// The original payloads of edited dead letters.
    originals: Originals,
    /// The quota that dead letters and redriven events hold.
    held_bytes: usize,
}

/// Original events by topic and offset, each as a records section.
type Originals = BTreeMap<(TopicId, Offset), Bytes>;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Redriving {
    order: u64,
    failures: FailureRecord,
    records: Bytes,
}

impl Redriving {
    fn as_effect(&self, (topic, offset): (TopicId, Offset)) -> RedrivenEvent {
        RedrivenEvent {
            topic,
            offset,
            number: self.order,
            failures: self.failures,
            records: self.records.clone(),
        }
    }
}

impl DeadLetters {
    /// The dead letters, by topic and offset.
    pub(crate) fn dead(&self) -> impl Iterator<Item = &DeadLetterView> {
        self.dead.values().map(Arc::as_ref)
    }

    pub(crate) fn get(&self, topic: TopicId, offset: Offset) -> Option<&DeadLetterView> {
        self.dead.get(&(topic, offset)).map(Arc::as_ref)
    }

    /// Number of dead letters, without redriven events.
    pub(crate) fn n_dead(&self) -> usize {
        self.dead.len()
    }

    /// Number of redriven events that are not settled.
    pub(crate) fn n_redriven(&self) -> usize {
        self.redriven.len()
    }

    /// The bytes of the quota that dead letters and redriven events hold.
    pub(crate) const fn held_bytes(&self) -> usize {
        self.held_bytes
    }

    /// Whether the group has as many dead letters and redriven events as it may have.
    pub(crate) fn is_at_count_limit(&self) -> bool {
        GROUP_DEAD_LETTERS_MAX <= self.dead.len() + self.redriven.len()
    }

    pub(crate) fn is_dead(&self, topic: TopicId, offset: Offset) -> bool {
        self.dead.contains_key(&(topic, offset))
    }

    /// The payload of a redriven event that is not settled yet.
    pub(crate) fn redriven_records(&self, topic: TopicId, offset: Offset) -> Option<&Bytes> {
        self.redriven.get(&(topic, offset)).map(|redriving| &redriving.records)
    }

    /// Whether the event was redriven and is not settled yet.
    pub(crate) fn is_redriven(&self, topic: TopicId, offset: Offset) -> bool {
        self.redriven.contains_key(&(topic, offset))
    }

    /// Adds a dead letter. A redriven event reuses its quota and keeps its payload. `false`: the
    /// quota is used up.
    pub(crate) fn add(&mut self, mut dead_letter: DeadLetterView, quota: &mut Quota) -> bool {
        let event_ref = (dead_letter.topic, dead_letter.offset);
        if let Some(redriving) = self.redriven.remove(&event_ref) {
            dead_letter.records = redriving.records;
        } else {
            let n_bytes = self.n_bytes(event_ref, &dead_letter.records);
            if self.is_at_count_limit() || !self.reserve(n_bytes, quota) {
                return false;
            }
        }
        let before = Arc::make_mut(&mut self.dead).insert(event_ref, Arc::new(dead_letter));
        assert!(before.is_none(), "an event is dead-lettered once per redrive");
        true
    }

    /// Starts delivering a dead letter again, with a new attempt count.
    pub(crate) fn redrive(&mut self, topic: TopicId, offset: Offset) -> Option<RedrivenEvent> {
        let event_ref = (topic, offset);
        if !self.dead.contains_key(&event_ref) {
            return None;
        }
        let dead_letter = Arc::make_mut(&mut self.dead).remove(&event_ref)?;
        let order = self.n_ever_redriven;
        self.n_ever_redriven += 1;
        let records = dead_letter.records.clone();
        let redriving = Redriving { order, failures: FailureRecord::default(), records };
        let effect = redriving.as_effect(event_ref);
        self.redriven.insert(event_ref, redriving);
        Some(effect)
    }

    /// The failed attempts on a redriven event.
    pub(crate) fn failures(&self, topic: TopicId, offset: Offset) -> Option<FailureRecord> {
        self.redriven.get(&(topic, offset)).map(|redriving| redriving.failures)
    }

    /// Records a failed attempt on a redriven event and returns all its failures since the redrive.
    pub(crate) fn fail(
        &mut self,
        topic: TopicId,
        failed_attempt: &FailedAttempt,
        now_ms: u64,
    ) -> Option<FailureRecord> {
        let redriving = self.redriven.get_mut(&(topic, failed_attempt.offset))?;
        redriving.failures.add(failed_attempt.is_counted, failed_attempt.next, now_ms);
        Some(redriving.failures)
    }

    /// Retries a redriven event without waiting for its back-off. `false`: it was not waiting.
    pub(crate) fn retry_now(&mut self, topic: TopicId, offset: Offset) -> bool {
        let redriving = self.redriven.get_mut(&(topic, offset));
        let redriving = redriving.filter(|redriving| redriving.failures.next.is_waiting());
        redriving.map(|redriving| redriving.failures.next = NextAttempt::NOW).is_some()
    }

    /// Deletes a dead letter permanently. `false`: it does not exist.
    pub(crate) fn discard(&mut self, topic: TopicId, offset: Offset, quota: &mut Quota) -> bool {
        let event_ref = (topic, offset);
        if !self.dead.contains_key(&event_ref) {
            return false;
        }
        let dead_letter = Arc::make_mut(&mut self.dead).remove(&event_ref).expect("just checked");
        self.release_quota(event_ref, &dead_letter.records, quota);
        true
    }

    /// Replaces the payload of a dead letter and keeps the original.
    ///
    /// # Errors
    /// If the dead letter does not exist, more than the payload differs, or the quota is used up.
    pub(crate) fn edit(
        &mut self,
        (topic, offset): (TopicId, Offset),
        records: Bytes,
        quota: &mut Quota,
    ) -> Result<(), Refused> {
        let event_ref = (topic, offset);
        let before =
            self.dead.get(&event_ref).ok_or(Refused::NoSuchDeadLetter { topic, offset })?;
        if !is_same_event(&before.records, &records) {
            return Err(Refused::NotOnlyPayload);
        }
        let published = self.originals.get(&event_ref).unwrap_or(&before.records).clone();
        let kept = if published == records { 0 } else { published.len() };
        let n_before = self.n_bytes(event_ref, &before.records);
        let n_after = DEAD_LETTER_OVERHEAD_BYTES + records.len() + kept;
        if n_after <= n_before {
            self.release(n_before - n_after, quota);
        } else if !self.reserve(n_after - n_before, quota) {
            return Err(Refused::DeadLettersFull);
        }
        if kept == 0 {
            self.originals.remove(&event_ref);
        } else {
            self.originals.insert(event_ref, published);
        }
        let dead_letter = Arc::make_mut(&mut self.dead).get_mut(&event_ref).expect("just checked");
        Arc::make_mut(dead_letter).records = records;
        Ok(())
    }

    /// The original event, if the dead letter was edited.
    pub(crate) fn original(&self, topic: TopicId, offset: Offset) -> Option<&Bytes> {
        self.originals.get(&(topic, offset))
    }

    /// The quota of a dead letter, including the original payload if it was edited.
    fn n_bytes(&self, event_ref: (TopicId, Offset), records: &Bytes) -> usize {
        let original_bytes = self.originals.get(&event_ref).map_or(0, Bytes::len);
        DEAD_LETTER_OVERHEAD_BYTES + records.len() + original_bytes
    }

    /// `false`: the quota has no room for this group.
    const fn reserve(&mut self, n_bytes: usize, quota: &mut Quota) -> bool {
        let is_reserved = quota.has_dead_letter_room(self.held_bytes, n_bytes)
            && quota.reserve_dead_letters(n_bytes);
        if is_reserved {
            self.held_bytes += n_bytes;
        }
        is_reserved
    }

    fn release(&mut self, n_bytes: usize, quota: &mut Quota) {
        quota.release_dead_letters(n_bytes);
        self.held_bytes -= n_bytes;
    }

    /// Releases the quota of a deleted or settled dead letter.
    fn release_quota(&mut self, event_ref: (TopicId, Offset), records: &Bytes, quota: &mut Quota) {
        self.release(self.n_bytes(event_ref, records), quota);
        self.originals.remove(&event_ref);
    }

    /// Number of dead letters of a topic from this offset on, including redriven dead letters.
    pub(crate) fn n_from(&self, topic: TopicId, from: Offset) -> usize {
        let event_refs = (topic, from)..=(topic, Offset::new(u64::MAX));
        self.dead.range(event_refs.clone()).count() + self.redriven.range(event_refs).count()
    }

    /// Deletes the dead letters from this offset on, including redriven dead letters, because a
    /// seek redelivers their events from the log.
    pub(crate) fn forget_from(&mut self, topic: TopicId, from: Offset, quota: &mut Quota) {
        self.settle(topic, from..Offset::new(u64::MAX), quota);
        let event_refs = (topic, from)..=(topic, Offset::new(u64::MAX));
        let dead: Vec<_> = self.dead.range(event_refs).map(|(&(_, offset), _)| offset).collect();
        for offset in dead {
            self.discard(topic, offset, quota);
        }
    }

    /// Settles the redriven events in this range.
    pub(crate) fn settle(&mut self, topic: TopicId, events: Range<Offset>, quota: &mut Quota) {
        let event_refs = (topic, events.start)..(topic, events.end);
        if self.redriven.is_empty() || event_refs.end <= event_refs.start {
            return;
        }
        while let Some((&event_ref, _)) = self.redriven.range(event_refs.clone()).next() {
            if let Some(redriving) = self.redriven.remove(&event_ref) {
                self.release_quota(event_ref, &redriving.records, quota);
            }
        }
    }

    /// The redriven events that are not settled, oldest first.
    pub(crate) fn redriven(&self) -> Vec<RedrivenEvent> {
        let mut redriven: Vec<_> = self.redriven.iter().collect();
        redriven.sort_by_key(|(_, redriving)| redriving.order);
        redriven.into_iter().map(|(&event_ref, redriving)| redriving.as_effect(event_ref)).collect()
    }

    /// Validates decoded dead letters and reserves their quota.
    pub(crate) fn is_sound(&self, quota: &mut Quota) -> bool {
        let n_dead_letters = self.dead.len() + self.redriven.len();
        let dead = self
            .dead
            .iter()
            .map(|(&event_ref, dead_letter)| self.n_bytes(event_ref, &dead_letter.records));
        let redriven = self.redriven.iter();
        let redriven =
            redriven.map(|(&event_ref, redriving)| self.n_bytes(event_ref, &redriving.records));
        let n_bytes: usize = dead.chain(redriven).sum();
        let is_keyed = self.dead.iter().all(|(&event_ref, l)| event_ref == (l.topic, l.offset));
        let is_one = self.redriven.keys().all(|event_ref| !self.dead.contains_key(event_ref));
        let mut edited = self.originals.keys();
        let is_kept = edited.all(|event_ref| {
            self.dead.contains_key(event_ref) || self.redriven.contains_key(event_ref)
        });
        let has_room = n_bytes == self.held_bytes && quota.reserve_dead_letters(n_bytes);
        n_dead_letters <= GROUP_DEAD_LETTERS_MAX && is_keyed && is_one && is_kept && has_room
    }
}

/// Whether both sections contain one event each that differ only in the payload.
fn is_same_event(before: &Bytes, after: &Bytes) -> bool {
    let only = |bytes: &Bytes| {
        let records = Records::parse(bytes.clone()).ok()?;
        let mut events = records.events();
        let event = events.next()?.ok()?;
        events.next().is_none().then_some((records.topic, event))
    };
    let (Some((topic, before)), Some((other, after))) = (only(before), only(after)) else {
        return false;
    };
    let (before, after) = (before.as_new(), after.as_new());
    topic == other && NewEvent { payload: b"", ..before } == NewEvent { payload: b"", ..after }
}
