//! The compact form of the common case: events that pass every gate stay in [healthy batches](HealthyBatch).
//!
//! Such an event costs one entry in a set of busy keys. It becomes a tracked event only if its batch is taken apart.
//!
//! Invariant: a healthy event is the oldest unsettled event of its key. Later events of that key are tracked, and wait
//! until the batch is settled or taken apart.

use std::collections::VecDeque;
use std::mem;
use std::ops::Range;

use bytes::Bytes;
use foldhash::fast::RandomState;
use hashbrown::HashSet;
use tidings_core::worker_batches::{BatchReport, Successes};
use tidings_types::id::TopicId;
use tidings_types::limits::GROUP_IN_FLIGHT_EVENTS_MAX;
use tidings_types::offset::{Offset, TopicOffset};

use super::Scheduler;
use crate::dispatcher::events::healthy_batch::{
    HEALTHY_EVENT_BYTES_MAX, HealthyBatch, HealthyEvent, HealthyId, HealthyStage, Sent,
};
use crate::dispatcher::events::key_table::{AttemptKind, Queue};
use crate::dispatcher::events::log_scan::{LogScan, ScannedEvent};
use crate::dispatcher::events::tracked_events::{BatchPosition, Stage, TrackedId};
use crate::dispatcher::fairness::priority_classes::PriorityClass;
use crate::dispatcher::members::event_types::MemberIdx;
use crate::dispatcher::members::in_flight::{MemberBatch, SentBatch};
use crate::dispatcher::turn::TurnContext;

/// The most healthy batches of one group. They are searched one by one.
const BATCHES_MAX: usize = 256;
/// The healthy batches that may pass a few older tracked events, so that those gather for a batch of their own.
const OVERTAKING_BATCHES_MAX: usize = 8;
/// The fewest scanned events by which the scheduler judges whether most keys repeat.
const SAMPLE_EVENTS_MIN: usize = 8;
/// How long the scan tracks all events after that has happened.
const REPEATING_KEYS_PAUSE_MS: u64 = 100;

/// The healthy batches of one group.
#[derive(Debug, Default)]
pub(super) struct Healthy {
    /// The batches in log order.
    batches: VecDeque<HealthyBatch>,
    /// The hashes of their keys. Nothing iterates over it.
    busy_keys: HashSet<u64, RandomState>,
    last_id: HealthyId,
    /// The average size of the rows that were read last.
    row_bytes: usize,
    /// The batches that were delivered since tracked first attempts were.
    pub(super) n_overtaking: usize,
    /// The cluster time before which no batch is begun.
    paused_until_ms: u64,
}

impl Healthy {
    pub(super) fn is_busy(&self, key_hash: u64) -> bool {
        self.busy_keys.contains(&key_hash)
    }

    pub(super) fn waiting(&self) -> impl Iterator<Item = &HealthyBatch> {
        self.batches.iter().filter(|batch| batch.stage.counted() == Stage::Waiting)
    }

    fn position(&self, id: HealthyId) -> Option<usize> {
        self.batches.iter().position(|batch| batch.id == id)
    }

    fn at(&mut self, idx: usize) -> &mut HealthyBatch {
        self.batches.get_mut(idx).expect("the caller has found it")
    }
}

/// A batch that was taken apart. If it was delivered, its events are in flight now.
#[derive(Debug)]
pub(crate) struct TakenApart {
    pub(crate) stage: HealthyStage,
    /// The events by position, with `None` for those that were settled.
    pub(crate) ids: Vec<Option<TrackedId>>,
    pub(crate) sent: Option<Sent>,
    pub(crate) successes: Successes,
}

/// The parts into which a report has split a batch, besides the returned events.
#[derive(Debug)]
pub(crate) struct ReportedParts {
    pub(crate) succeeded: Option<HealthyId>,
    /// The events that are still at their worker. The caller must take them apart.
    pub(crate) running: Option<HealthyId>,
    /// See [`Reported`](crate::dispatcher::members::in_flight::Reported).
    pub(crate) unused_turn: Option<AttemptKind>,
}

impl Scheduler {
    pub(crate) fn healthy_batch(&self, id: HealthyId) -> Option<&HealthyBatch> {
        self.healthy_batches().find(|batch| batch.id == id)
    }

    pub(crate) fn healthy_batches(&self) -> impl Iterator<Item = &HealthyBatch> {
        self.healthy.batches.iter()
    }

    /// The events of healthy batches that have no outcome yet, each with the place of its batch.
    pub(crate) fn healthy_in_flight(&self) -> impl Iterator<Item = (Sent, TopicOffset)> {
        let in_flight =
            self.healthy_batches().filter(|batch| batch.stage == HealthyStage::InFlight);
        in_flight.flat_map(|batch| batch.addresses().filter_map(|event| Some((batch.sent?, event))))
    }

    /// Whether every gate is open for the first attempt of a key without other events.
    pub(crate) fn are_gates_open(&self) -> bool {
        !self.has_limits()
            && !self.has_claims()
            && !self.types.may_restrict()
            && !self.priorities.are_used()
            && !self.health.is_any_ejected()
            && self.held_keys.is_empty()
            && self.unread.n_events == 0
    }

    /// Lets the scan track all events for a while, because healthy batches would only be taken apart.
    pub(crate) const fn pause_healthy(&mut self, for_ms: u64) {
        self.healthy.paused_until_ms = self.turn.now_ms + for_ms;
    }

    /// Scans at most `size` events into a healthy batch, and tracks those that do not belong there. Returns their number.
    /// The [gates must be open](Self::are_gates_open).
    pub(crate) fn scan_healthy(
        &mut self,
        scan: &mut LogScan,
        size: usize,
        turn: &mut TurnContext<'_>,
    ) -> usize {
        let Some(mut batch) = self.begin_filling(size) else { return 0 };
        let n_before = batch.events.len();
        let n_events_left =
            self.turn.budget.n_events.saturating_sub(self.events().len() + n_before);
        let n_scanned_max = (size - n_before).min(n_events_left);
        let mut n_scanned = 0;
        while n_scanned < n_scanned_max
            && batch.has_capacity(self.healthy.row_bytes)
            && self.events().cached().n_bytes + batch.payloads().n_bytes
                < self.turn.budget.cache_bytes()
        {
            let fetched_bytes = scan.fetched_bytes();
            let scanned = scan.next(turn);
            batch.add_sections(fetched_bytes - scan.fetched_bytes());
            let Some(scanned) = scanned else { break };
            n_scanned += 1;
            if self.is_plain(&scanned) && self.healthy.busy_keys.insert(scanned.event.key_hash) {
                batch.push(scanned.at, self.table.next_read_order(), scanned.event);
            } else {
                self.add_scanned(scanned);
            }
        }
        let id = batch.id;
        let do_keys_repeat =
            n_scanned >= SAMPLE_EVENTS_MIN && 2 * (batch.events.len() - n_before) < n_scanned;
        if !batch.events.is_empty() {
            self.table.events.add_healthy(Stage::Waiting, batch.payloads());
            self.healthy.batches.push_back(batch);
        }
        // Tracked events of one key share a batch, and so need not wait for each other's commits.
        if do_keys_repeat {
            self.take_apart(id);
            self.pause_healthy(REPEATING_KEYS_PAUSE_MS);
        }
        n_scanned
    }

    /// Takes out the last batch if it has capacity, or else begins one.
    fn begin_filling(&mut self, size: usize) -> Option<HealthyBatch> {
        let Healthy { batches, row_bytes, paused_until_ms, .. } = &self.healthy;
        if self.turn.now_ms < *paused_until_ms {
            return None;
        }
        // Topping up a batch that is nearly full would take many rounds.
        if let Some(last) = batches.back()
            && last.stage == HealthyStage::Filling
            && 2 * last.events.len() < size
            && last.has_capacity(*row_bytes)
        {
            return Some(self.remove_healthy(batches.len() - 1));
        }
        if batches.len() >= BATCHES_MAX {
            return None;
        }
        Some(HealthyBatch::new(self.healthy.last_id.advance(), size, self.turn.now_ms))
    }

    /// Whether an event needs nothing but a worker, unless a healthy batch has its key.
    fn is_plain(&self, ScannedEvent { at, event, history }: &ScannedEvent) -> bool {
        history.is_none()
            && event.encoded_bytes() <= HEALTHY_EVENT_BYTES_MAX
            && self.class_of(at.topic, event) == PriorityClass::Normal
            && self.table.find_key(event.key_hash).is_none()
    }

    /// Adds the keys of the batches that need their rows to a read, as far as they fit. Returns each batch with the
    /// number of its keys.
    pub(super) fn request_healthy_rows(
        &mut self,
        keys: &mut Vec<Bytes>,
        n_keys_max: usize,
    ) -> Vec<(HealthyId, usize)> {
        let mut reading = Vec::new();
        for batch in &mut self.healthy.batches {
            if batch.stage == HealthyStage::Filling && keys.len() + batch.events.len() <= n_keys_max
            {
                batch.stage = HealthyStage::Reading;
                keys.extend(batch.events.iter().map(|healthy| healthy.event.key_bytes()));
                reading.push((batch.id, batch.events.len()));
            }
        }
        reading
    }

    /// Gives a batch the rows that were read for it, unless it was taken apart meanwhile.
    pub(super) fn set_healthy_rows(&mut self, id: HealthyId, rows: Vec<Bytes>) {
        let Some(idx) = self.healthy.position(id) else { return };
        let (is_ready, row_bytes) = self.change_healthy(idx, |batch| {
            batch.stage = HealthyStage::Ready;
            (batch.set_rows(rows), batch.mean_row_bytes())
        });
        self.healthy.row_bytes = row_bytes.unwrap_or(self.healthy.row_bytes);
        if !is_ready {
            self.take_apart(id);
        }
    }

    /// The oldest batch that waits only for a worker.
    pub(super) fn ready_healthy(&self) -> Option<&HealthyBatch> {
        self.healthy_batches().find(|batch| batch.stage == self.ready_stage())
    }

    const fn ready_stage(&self) -> HealthyStage {
        if self.has_rows() { HealthyStage::Ready } else { HealthyStage::Filling }
    }

    /// The healthy batch that a member gets ahead of its next tracked first attempt.
    pub(crate) fn next_healthy(
        &self,
        member: MemberIdx,
        tracked: Option<TrackedId>,
    ) -> Option<HealthyId> {
        let batch = self.ready_healthy()?;
        let Some(tracked) = tracked else { return Some(batch.id) };
        let is_older = batch.events.first().map(|first| first.order) < self.get(tracked).order;
        let queues = [Queue::Ready(AttemptKind::First), Queue::ReadyAt(member)];
        let counts =
            queues.map(|queue| self.table.queues().counts_in(queue, PriorityClass::Normal));
        let n_tracked: usize = counts.iter().map(|counts| counts.n_events).sum();
        let may_overtake = n_tracked < batch.events.len() / 2
            && self.healthy.n_overtaking < OVERTAKING_BATCHES_MAX;
        (is_older || may_overtake).then_some(batch.id)
    }

    /// The batch, if the limits of events in flight allow all of it.
    pub(crate) fn deliverable(&self, id: HealthyId) -> Option<&HealthyBatch> {
        let batch = self.healthy_batch(id)?;
        let payloads = batch.payloads();
        let fits = self.events().n_delivered() + payloads.n_events <= GROUP_IN_FLIGHT_EVENTS_MAX
            && self.events().delivered_bytes() + payloads.n_bytes
                <= self.turn.budget.in_flight_bytes();
        fits.then_some(batch)
    }

    /// Marks a healthy batch as in flight.
    pub(crate) fn add_healthy_batch(&mut self, id: HealthyId, sent: SentBatch) {
        let batch = MemberBatch { member: sent.member, batch: sent.id };
        let sent =
            Sent { batch, idx: self.batches.add_healthy(sent, self.turn.now_ms), position: 0 };
        let idx = self.healthy.position(id).expect("the caller has found it");
        let payloads = self.change_healthy(idx, |healthy| {
            healthy.stage = HealthyStage::InFlight;
            healthy.sent = Some(sent);
            healthy.payloads()
        });
        self.healthy.n_overtaking += 1;
        self.note_batch_taken(
            AttemptKind::First,
            PriorityClass::Normal,
            payloads.n_events,
            payloads.n_bytes,
        );
    }

    /// The healthy batch that a report of a member refers to.
    pub(crate) fn find_healthy(&self, batch: MemberBatch) -> Option<HealthyId> {
        let mut in_flight = self.healthy_batches().filter(|it| it.stage == HealthyStage::InFlight);
        Some(in_flight.find(|healthy| healthy.sent.is_some_and(|sent| sent.batch == batch))?.id)
    }

    /// Takes a [plain report](HealthyBatch::is_plain_report). The returned events wait for a worker again.
    pub(crate) fn report_healthy(
        &mut self,
        id: HealthyId,
        report: &BatchReport,
    ) -> Option<ReportedParts> {
        let idx = self.healthy.position(id)?;
        let batch = self.healthy.batches.get(idx)?;
        let sent = batch.sent?;
        if !batch.is_plain_report(report) {
            return None;
        }
        let n_kept = batch.events.len() - report.n_returned as usize;
        let n_succeeded = report.outcomes.len();
        if report.n_returned > 0 {
            let returned_idx = self.split_healthy(idx, n_kept);
            let stage = self.ready_stage();
            self.change_healthy(returned_idx, |returned| {
                returned.stage = stage;
                returned.sent = None;
            });
        }
        let mut running = None;
        if n_succeeded < n_kept {
            let running_idx = self.split_healthy(idx, n_succeeded);
            running = Some(self.healthy.at(running_idx).id);
        }
        if n_succeeded > 0 {
            self.change_healthy(idx, |batch| batch.succeed(report.outcomes.successes()));
            let events = mem::take(&mut self.healthy.at(idx).events);
            self.note_successes(sent.batch.member, &events);
            self.healthy.at(idx).events = events;
        }
        let unused_turn = self.batches.report_healthy(sent.idx, report);
        Some(ReportedParts { succeeded: (n_succeeded > 0).then_some(id), running, unused_turn })
    }

    /// Makes the events from `start` on a batch of their own, and returns its index.
    fn split_healthy(&mut self, idx: usize, start: usize) -> usize {
        if start == 0 {
            return idx;
        }
        let id = self.healthy.last_id.advance();
        let rest = self.change_healthy(idx, |batch| batch.split_off(start, id));
        self.table.events.add_healthy(rest.stage.counted(), rest.payloads());
        self.healthy.batches.insert(idx + 1, rest);
        idx + 1
    }

    /// Settles the healthy events in a range. A batch without outcomes is taken apart, and its events are settled like
    /// any tracked ones.
    pub(super) fn settle_healthy(&mut self, topic: TopicId, offsets: &Range<Offset>) {
        let mut hit = Vec::new();
        for batch in &mut self.healthy.batches {
            if batch.overlaps(topic, offsets) && batch.settle(topic, offsets) {
                hit.push((batch.id, batch.stage.counted(), batch.is_settled()));
            }
        }
        for (id, stage, is_settled) in hit {
            if stage != Stage::Done {
                self.take_apart(id);
            } else if is_settled {
                self.end_healthy(id);
            }
        }
    }

    /// Forgets a batch whose successes are committed.
    fn end_healthy(&mut self, id: HealthyId) {
        let batch =
            self.remove_healthy(self.healthy.position(id).expect("the caller has found it"));
        self.batches.close_healthy(batch.sent.expect("it has succeeded").idx, batch.events.len());
        for healthy in &batch.events {
            self.release_key(healthy);
        }
    }

    fn release_key(&mut self, healthy: &HealthyEvent) {
        self.healthy.busy_keys.remove(&healthy.event.key_hash);
        self.place_hash(healthy.event.key_hash);
    }

    /// Tracks the events of a batch; `None` if it no longer exists. The caller applies its outcomes, if it has any.
    pub(crate) fn take_apart(&mut self, id: HealthyId) -> Option<TakenApart> {
        let HealthyBatch { stage, events, rows, sent, successes, .. } =
            self.remove_healthy(self.healthy.position(id)?);
        let has_succeeded = stage.counted() == Stage::Done;
        // After a success, the log may change a row at any time.
        let mut rows = if has_succeeded { Vec::new() } else { rows }.into_iter();
        let mut ids = Vec::with_capacity(events.len());
        for (position, healthy) in events.iter().enumerate() {
            let position = sent.map(|sent| BatchPosition::new(sent.idx, sent.position + position));
            if has_succeeded && healthy.is_settled {
                self.batches.close(position.expect("it has succeeded"));
                ids.push(None);
            } else {
                let id = self.track_healthy(healthy, rows.next());
                if let Some((sent, position)) = sent.zip(position) {
                    self.assign_key(self.get(id).key, sent.batch.member);
                    self.set_stage(id, Stage::InFlight);
                    self.batches.track(position, id, &mut self.table.events);
                }
                ids.push(Some(id));
            }
            self.release_key(healthy);
        }
        Some(TakenApart { stage, ids, sent, successes })
    }

    fn track_healthy(&mut self, healthy: &HealthyEvent, row: Option<Bytes>) -> TrackedId {
        let HealthyEvent { at, order, event, .. } = healthy;
        let id = self.table.track(*at, event.key_hash, None);
        self.index.insert(*at, id);
        self.table.prepend(id, *order, event);
        if let Some(row) = row {
            self.insert_row(self.get(id).key, Bytes::copy_from_slice(event.key()), row);
        }
        id
    }

    /// Changes a batch, and keeps the counts of events and bytes.
    fn change_healthy<T>(&mut self, idx: usize, change: impl FnOnce(&mut HealthyBatch) -> T) -> T {
        let batch = self.healthy.at(idx);
        self.table.events.remove_healthy(batch.stage.counted(), batch.payloads());
        let result = change(batch);
        self.table.events.add_healthy(batch.stage.counted(), batch.payloads());
        result
    }

    /// Takes a batch out of the list and the counts. Its keys stay busy.
    fn remove_healthy(&mut self, idx: usize) -> HealthyBatch {
        let batch = self.healthy.batches.remove(idx).expect("the caller has found it");
        self.table.events.remove_healthy(batch.stage.counted(), batch.payloads());
        batch
    }
}
