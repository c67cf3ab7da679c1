//! In-flight batches: kept until every outcome in them is committed or stale.
//!
//! A member keeps each outcome until the leader confirms it. So a batch stays here until all of its
//! positions are closed, and each closed position is confirmed once.

use std::collections::BTreeMap;
use std::mem;

use slab::Slab;
use tidings_core::session::{BadMessage, Positions};
use tidings_core::worker_batches::{BatchId, BatchReport, FailedKeys};

use crate::dispatcher::events::key_table::AttemptKind;
use crate::dispatcher::events::tracked_events::{BatchPosition, TrackedEvents, TrackedId};
use crate::dispatcher::fairness::priority_classes::PriorityClass;
use crate::dispatcher::fairness::window::Window;
use crate::dispatcher::members::event_types::MemberIdx;

/// Identifies a batch in its group. The id of a batch is unique only at its member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct MemberBatch {
    pub(crate) member: MemberIdx,
    pub(crate) batch: BatchId,
}

/// A batch at a member.
#[derive(Debug)]
pub(crate) struct SentBatch {
    pub(crate) id: BatchId,
    pub(crate) member: MemberIdx,
    pub(crate) kind: AttemptKind,
    /// Whether its kind had the turn; `false` if the member could take no attempt of the other kind.
    pub(crate) had_turn: bool,
    /// The events by position, with `None` for events that this leader does not track, or has in a healthy batch.
    pub(crate) events: Vec<Option<TrackedId>>,
    /// The number of events at the start of the batch that have an outcome.
    pub(crate) n_reported: usize,
    pub(crate) failed_keys: FailedKeys,
}

impl SentBatch {
    fn unused_turn(&self) -> Option<AttemptKind> {
        (self.had_turn && self.events.is_empty()).then_some(self.kind)
    }
}

#[derive(Debug)]
struct InFlightBatch {
    sent: SentBatch,
    /// The cluster time at which it was added.
    since_ms: u64,
    /// Tracked events whose position is not closed.
    n_open: usize,
    /// Closed positions that are not confirmed yet.
    unconfirmed: Positions,
    is_dirty: bool,
    class: PriorityClass,
}

/// A batch with events that have no outcome yet.
#[derive(Debug)]
pub(crate) struct OpenBatch<'a> {
    pub(crate) sent: &'a SentBatch,
    /// The cluster time at which this leader has sent it, or has learned of it.
    pub(crate) since_ms: u64,
    /// The number of older open batches of its member, which get their workers first.
    pub(crate) n_ahead: usize,
}

/// The batches of one member that occupy a worker, or wait for a worker.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Running {
    pub(crate) n_batches: usize,
    pub(crate) n_retries: usize,
}

/// The events of a report.
#[derive(Debug)]
pub(crate) struct Reported {
    /// The event of each outcome, if this leader tracks it.
    pub(crate) ended: Vec<Option<TrackedId>>,
    /// The events that the member has returned without starting them.
    pub(crate) returned: Vec<TrackedId>,
    /// The kind of the batch, if it had the turn and all of its events have returned.
    pub(crate) unused_turn: Option<AttemptKind>,
}

/// The in-flight batches of one group.
#[derive(Debug, Default)]
pub(crate) struct InFlightBatches {
    batches: Slab<InFlightBatch>,
    /// Batches with events that have no outcome yet.
    reporting: BTreeMap<MemberBatch, usize>,
    running: BTreeMap<MemberIdx, Running>,
    /// Batches that changed in this turn.
    dirty: Vec<usize>,
    /// The batches in `reporting`, by their kind and their class.
    n_in_classes: BTreeMap<(AttemptKind, PriorityClass), usize>,
}

impl InFlightBatches {
    /// Adds a batch, and gives each of its events its position.
    pub(crate) fn add(
        &mut self,
        sent: SentBatch,
        class: PriorityClass,
        since_ms: u64,
        events: &mut TrackedEvents,
    ) {
        let idx = self.batches.vacant_key();
        let mut n_open = 0;
        for (position, id) in sent.events.iter().enumerate() {
            if let &Some(id) = id {
                events.get_mut(id).position = Some(BatchPosition::new(idx, position));
                n_open += 1;
            }
        }
        self.insert(sent, class, since_ms, n_open);
    }

    /// Adds a healthy batch, whose events have no ids, and returns its index.
    pub(crate) fn add_healthy(&mut self, sent: SentBatch, since_ms: u64) -> usize {
        let n_open = sent.events.len();
        self.insert(sent, PriorityClass::Normal, since_ms, n_open)
    }

    /// Gives an event of a healthy batch that is being taken apart its position.
    pub(crate) fn track(
        &mut self,
        position: BatchPosition,
        id: TrackedId,
        events: &mut TrackedEvents,
    ) {
        let ids = &mut self.get_mut(position.batch_idx()).sent.events;
        *ids.get_mut(position.position()).expect("each event has its position") = Some(id);
        events.get_mut(id).position = Some(position);
    }

    /// Applies the first report of a healthy batch, which matches its events. Returns its
    /// [unused turn](Reported::unused_turn).
    pub(crate) fn report_healthy(
        &mut self,
        idx: usize,
        report: &BatchReport,
    ) -> Option<AttemptKind> {
        let InFlightBatch { sent, n_open, .. } = self.get_mut(idx);
        *n_open -= report.n_returned as usize;
        sent.events.truncate(*n_open);
        sent.n_reported = report.outcomes.len();
        let unused_turn = sent.unused_turn();
        if report.is_last {
            self.end_reports(idx);
        }
        self.mark_dirty(idx);
        unused_turn
    }

    /// Closes the first positions of a batch, whose events have stayed healthy.
    pub(crate) fn close_healthy(&mut self, idx: usize, n_events: usize) {
        let batch = self.get_mut(idx);
        batch.n_open -= n_events;
        (0..n_events).for_each(|position| batch.unconfirmed.insert(position));
        self.mark_dirty(idx);
    }

    fn insert(
        &mut self,
        sent: SentBatch,
        class: PriorityClass,
        since_ms: u64,
        n_open: usize,
    ) -> usize {
        let idx = self.batches.vacant_key();
        if sent.n_reported < sent.events.len() {
            self.reporting.insert(MemberBatch { member: sent.member, batch: sent.id }, idx);
            let running = self.running.entry(sent.member).or_default();
            running.n_batches += 1;
            running.n_retries += usize::from(sent.kind == AttemptKind::Retry);
            *self.n_in_classes.entry((sent.kind, class)).or_default() += 1;
        }
        let unconfirmed = Positions::default();
        self.batches.insert(InFlightBatch {
            sent,
            since_ms,
            n_open,
            unconfirmed,
            is_dirty: false,
            class,
        })
    }

    pub(crate) fn running(&self, member: MemberIdx) -> Running {
        self.running.get(&member).copied().unwrap_or_default()
    }

    /// The open batches of all members.
    pub(crate) fn open(&self) -> impl Iterator<Item = OpenBatch<'_>> {
        let mut member = None;
        let mut n_ahead = 0;
        self.reporting.values().filter_map(move |&idx| {
            let InFlightBatch { sent, since_ms, .. } = self.batches.get(idx)?;
            n_ahead =
                if member.replace(sent.member) == Some(sent.member) { n_ahead + 1 } else { 0 };
            Some(OpenBatch { sent, since_ms: *since_ms, n_ahead })
        })
    }

    pub(crate) fn ids(&self, member: MemberIdx) -> impl Iterator<Item = BatchId> {
        let sent = self.batches.iter().map(|(_, batch)| &batch.sent);
        sent.filter(move |sent| sent.member == member).map(|sent| sent.id)
    }

    /// The events at a member that have no outcome yet.
    pub(crate) fn unreported(&self, member: MemberIdx) -> impl Iterator<Item = TrackedId> {
        let of_member = self.batches.iter().filter(move |(_, batch)| batch.sent.member == member);
        of_member
            .flat_map(|(_, batch)| batch.sent.events.iter().skip(batch.sent.n_reported))
            .flatten()
            .copied()
    }

    /// The batches in which such an event has no outcome yet.
    pub(crate) fn with_unreported(&self, is_it: impl Fn(TrackedId) -> bool) -> Vec<MemberBatch> {
        let sent = self.batches.iter().map(|(_, batch)| &batch.sent);
        sent.filter(|sent| sent.events.iter().skip(sent.n_reported).flatten().any(|&id| is_it(id)))
            .map(|sent| MemberBatch { member: sent.member, batch: sent.id })
            .collect()
    }

    /// The selected events that have no outcome yet, by their batch.
    pub(crate) fn select(
        &self,
        is_selected: impl Fn(TrackedId) -> bool,
    ) -> BTreeMap<MemberBatch, Vec<TrackedId>> {
        let mut selected: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (_, InFlightBatch { sent, .. }) in &self.batches {
            let batch = MemberBatch { member: sent.member, batch: sent.id };
            let unreported = sent.events.iter().skip(sent.n_reported).flatten().copied();
            for id in unreported.filter(|&id| is_selected(id)) {
                selected.entry(batch).or_default().push(id);
            }
        }
        selected
    }

    /// Batches of all members that occupy a worker, or wait for a worker.
    pub(crate) fn n_running(&self) -> usize {
        self.reporting.len()
    }

    /// The same for one kind of attempt in one class.
    pub(crate) fn n_running_in(&self, kind: AttemptKind, class: PriorityClass) -> usize {
        self.n_in_classes.get(&(kind, class)).copied().unwrap_or_default()
    }

    /// Applies a report to the next events of its batch. Reports on unknown batches are ignored:
    /// their events returned when the member was removed.
    ///
    /// # Errors
    /// If the report does not match the next events of its batch. Then no part of the report is
    /// applied.
    pub(crate) fn report(
        &mut self,
        member: MemberIdx,
        report: &BatchReport,
        events: &TrackedEvents,
    ) -> Result<Option<Reported>, BadMessage> {
        let batch = MemberBatch { member, batch: report.batch };
        let Some(&idx) = self.reporting.get(&batch) else { return Ok(None) };
        let InFlightBatch { sent, unconfirmed, .. } = self.get_mut(idx);
        let first = sent.n_reported;
        let end = sent.n_reported + report.outcomes.len();
        let ended = sent.events.get(first..end).unwrap_or_default().to_vec();
        let mut pairs = ended.iter().zip(report.outcomes.attempts());
        let is_next = pairs
            .all(|(id, attempt)| id.is_none_or(|id| events.get(id).offset == attempt.event.offset));
        let n_kept = sent.events.len().checked_sub(report.n_returned as usize);
        let n_kept = match n_kept {
            Some(n_kept) if is_next && end <= n_kept && report.is_last == (end == n_kept) => n_kept,
            _ => return Err(BadMessage::ReportMismatch { batch: report.batch }),
        };
        sent.n_reported = end;
        let returned = sent.events.drain(n_kept..).flatten().collect();
        let unused_turn = sent.unused_turn();
        let untracked = (first..).zip(&ended).filter(|(_, id)| id.is_none());
        untracked.for_each(|(position, _)| unconfirmed.insert(position));
        if report.is_last {
            self.end_reports(idx);
        }
        self.mark_dirty(idx);
        Ok(Some(Reported { ended, returned, unused_turn }))
    }

    /// Frees the worker of a batch after its last report.
    fn end_reports(&mut self, idx: usize) {
        let InFlightBatch { sent: SentBatch { id: batch, member, kind, .. }, class, .. } =
            *self.get_mut(idx);
        *self.n_in_classes.entry((kind, class)).or_default() -= 1;
        self.reporting.remove(&MemberBatch { member, batch });
        let running = self.running.entry(member).or_default();
        running.n_batches -= 1;
        running.n_retries -= usize::from(kind == AttemptKind::Retry);
    }

    /// Removes all batches of a member without confirming them. Returns the events without an
    /// outcome.
    pub(crate) fn remove_member(
        &mut self,
        member: MemberIdx,
        events: &mut TrackedEvents,
    ) -> Vec<TrackedId> {
        let mut returned = Vec::new();
        self.batches.retain(|idx, InFlightBatch { sent, class, .. }| {
            if sent.member != member {
                return true;
            }
            if sent.n_reported < sent.events.len() {
                *self.n_in_classes.entry((sent.kind, *class)).or_default() -= 1;
            }
            for (position, id) in sent.events.iter().enumerate() {
                if let Some(tracked) = id.and_then(|id| events.find_mut(id)) {
                    tracked.position.take_if(|it| *it == BatchPosition::new(idx, position));
                }
            }
            returned.extend(sent.events.iter().skip(sent.n_reported).flatten());
            false
        });
        self.reporting.retain(|batch, _| batch.member != member);
        self.running.remove(&member);
        returned
    }

    /// The keys that have failed in the batch of an event.
    pub(crate) fn failed_keys(&mut self, position: BatchPosition) -> &mut FailedKeys {
        &mut self.get_mut(position.batch_idx()).sent.failed_keys
    }

    /// Whether the further results of a key are void in the batch with this position.
    pub(crate) fn has_failed_key(&self, position: BatchPosition, key_hash: u64) -> bool {
        let batch = self.batches.get(position.batch_idx());
        batch.is_some_and(|it| it.sent.failed_keys.contains(key_hash))
    }

    /// Closes a position whose outcome is committed or stale.
    pub(crate) fn close(&mut self, position: BatchPosition) {
        let batch = self.get_mut(position.batch_idx());
        batch.n_open -= 1;
        // The member keeps nothing of an event that it has returned.
        if position.position() < batch.sent.events.len() {
            batch.unconfirmed.insert(position.position());
        }
        self.mark_dirty(position.batch_idx());
    }

    /// Takes the positions to confirm, by member. Removes batches that are finished.
    pub(crate) fn take_confirmations(
        &mut self,
        window: &mut Window,
        now_ms: u64,
    ) -> BTreeMap<MemberIdx, Vec<(BatchId, Positions)>> {
        let mut confirmations: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for idx in self.dirty.drain(..) {
            // The list may still contain batches that were removed.
            let Some(batch) = self.batches.get_mut(idx).filter(|batch| batch.is_dirty) else {
                continue;
            };
            batch.is_dirty = false;
            let InFlightBatch { sent, n_open, unconfirmed, since_ms, .. } = batch;
            if !unconfirmed.is_empty() {
                let positions = (sent.id, mem::take(unconfirmed));
                confirmations.entry(sent.member).or_default().push(positions);
            }
            if *n_open == 0 && sent.n_reported == sent.events.len() {
                // A batch whose events have all returned has not been to the log.
                if !sent.events.is_empty() {
                    window.batch_ended(sent.events.len(), *since_ms, now_ms);
                }
                self.batches.remove(idx);
            }
        }
        confirmations
    }

    fn mark_dirty(&mut self, idx: usize) {
        if !mem::replace(&mut self.get_mut(idx).is_dirty, true) {
            self.dirty.push(idx);
        }
    }

    fn get_mut(&mut self, idx: usize) -> &mut InFlightBatch {
        self.batches.get_mut(idx).expect("positions are dropped before their batch is removed")
    }
}
