//! Worker batches: which events of its batch a worker runs, and which outcomes it has to report.
//!
//! The batches are kept outside of the worker, so they survive its crash, and its member can take
//! unstarted events away while a handler blocks the worker's thread.
//!
//! ```text
//!   deliver ─▶ events:  finished │ running │ not started
//!                          └ outcomes ─▶ report ◀─ returned ┘
//! ```
//!
//! Invariant: each delivered event gets exactly one outcome, in the order of delivery, unless it is
//! returned together with all events after it.

mod delivery;

pub mod entry_view;

mod failed_keys;

mod key_run;

mod outcomes;

mod successes;

use std::collections::VecDeque;
use std::mem;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tidings_types::id::GroupId;
use tidings_types::layout::command::PoisonEvent;
use tidings_types::layout::entries::EntryWrites;
use tidings_types::limits::{
    BATCH_STACK_TRACE_BYTES_MAX, DELIVERY_EVENTS_MAX, STACK_TRACE_BYTES_MIN,
};
use tidings_types::offset::TopicOffset;

pub use crate::worker_batches::delivery::{
    Delivery, DeliveryResult, FinalError, Outcome, StateChange,
};
pub use crate::worker_batches::failed_keys::FailedKeys;
use crate::worker_batches::key_run::KeyRun;
use crate::worker_batches::outcomes::OutcomesBuilder;
pub use crate::worker_batches::outcomes::{Attempt, Outcomes};
pub use crate::worker_batches::successes::{JoinedSection, RowChange, Success, Successes};

/// Identifies a delivered batch. A member does not get an id again while it remembers the first
/// batch.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct BatchId(u64);

impl BatchId {
    pub const fn new(number: u64) -> Self {
        Self(number)
    }

    pub const fn get(self) -> u64 {
        self.0
    }
}

/// Outcomes of one batch, for the dispatcher.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BatchReport {
    pub batch: BatchId,
    /// Outcomes of the next events, in the order of delivery.
    pub outcomes: Outcomes,
    /// The number of events at the end of the batch that were not started. They leave the batch.
    pub n_returned: u32,
    /// Whether every event that is left in the batch has an outcome now.
    pub is_last: bool,
    /// Time since the batch has started.
    pub duration: Duration,
}

/// A [`BatchReport`] as processes of cluster version 1 send it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedReport {
    batch: BatchId,
    outcomes: Vec<Outcome>,
    n_returned: u32,
    is_last: bool,
    duration: Duration,
}

impl From<BatchReport> for ListedReport {
    fn from(BatchReport { batch, outcomes, n_returned, is_last, duration }: BatchReport) -> Self {
        Self { batch, outcomes: outcomes.into_vec(), n_returned, is_last, duration }
    }
}

impl From<ListedReport> for BatchReport {
    fn from(ListedReport { batch, outcomes, n_returned, is_last, duration }: ListedReport) -> Self {
        Self { batch, outcomes: Outcomes::listed(outcomes), n_returned, is_last, duration }
    }
}

/// When a worker returns the unstarted events of its batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Recall {
    /// The events must not start here.
    Always,
    /// The batch takes too long. If the worker has not started it yet, its handlers are not the reason.
    IfStarted,
}

/// An event whose handler is running.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RunningEvent {
    pub delivery: Delivery,
    pub since: Duration,
    /// What its steps have added to its handler's timeout.
    pub extension: Duration,
}

/// The batches of one worker, which has one at a time.
#[derive(Debug, Default)]
pub struct WorkerBatches {
    batch: Option<BatchId>,
    /// Events that have not started.
    rest: VecDeque<Delivery>,
    /// The events whose handlers are running, oldest first. More than one only if a handler takes several events at
    /// once.
    running: VecDeque<RunningEvent>,
    /// Outcomes that are not reported yet.
    outcomes: OutcomesBuilder,
    failed_keys: FailedKeys,
    run: KeyRun,
    /// The events of the batch that are cancelled.
    cancelled: Vec<TopicOffset>,
    /// When the batch started, if it has.
    started_at: Option<Duration>,
    /// Whether [`WorkerBatches::take_started`] has returned the batch.
    is_taken: bool,
    is_closed: bool,
    /// The size of the stack traces in the outcomes of the batch.
    trace_bytes: usize,
}

impl WorkerBatches {
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets the next batch.
    ///
    /// # Panics
    /// If the last batch has not ended, or this batch is empty or longer than
    /// [`DELIVERY_EVENTS_MAX`]. Only a bug in the member can cause that.
    pub fn deliver(&mut self, batch: BatchId, deliveries: Vec<Delivery>) {
        assert!(self.is_idle(), "a worker gets a batch only after its last report");
        assert!((1..=DELIVERY_EVENTS_MAX).contains(&deliveries.len()), "the member checks batches");
        self.batch = Some(batch);
        self.trace_bytes = 0;
        self.rest = deliveries.into();
    }

    /// Starts the next event. Returns `None` if the worker has nothing to start, or if its process has
    /// no member lease. Then it [reports](Self::take_report), and waits until it is notified.
    ///
    /// Later events of a key that failed in this batch are left out, and return as not started. A
    /// handler that takes several events at once calls this several times before the first
    /// [`finish`](Self::finish).
    pub fn next(&mut self, now: Duration, has_member_lease: bool) -> Option<Delivery> {
        // Outcomes must keep the order of delivery, so no event is left out while another event
        // runs.
        if !has_member_lease
            || self.is_closed
            || (!self.running.is_empty() && self.peek().is_none())
        {
            return None;
        }
        while let Some(mut delivery) = self.rest.pop_front() {
            if !self.failed_keys.contains(delivery.event.key_hash) {
                self.started_at.get_or_insert(now);
                self.run.start(&mut delivery);
                self.running.push_back(RunningEvent {
                    delivery: delivery.clone(),
                    since: now,
                    extension: Duration::ZERO,
                });
                return Some(delivery);
            }
            self.outcomes.push(Outcome::new(&delivery, DeliveryResult::NotStarted, Duration::ZERO));
        }
        None
    }

    /// The event that [`next`](Self::next) would start.
    pub fn peek(&self) -> Option<&Delivery> {
        let can_start =
            |next: &&Delivery| !self.is_closed && !self.failed_keys.contains(next.event.key_hash);
        let Some(running) = self.running.front() else { return self.rest.iter().find(can_start) };
        // An event that was given up is started alone, because it needs another kind of result.
        let is_given_up = |delivery: &Delivery| delivery.given_up.is_some();
        let next = self.rest.front().filter(can_start);
        next.filter(|next| !is_given_up(next) && !is_given_up(&running.delivery))
    }

    /// Returns the events of a batch that has just started, but only once. If the process crashes
    /// before they end, one of them may be the cause.
    pub fn take_started(&mut self, group: GroupId) -> Option<impl Iterator<Item = PoisonEvent>> {
        if self.running.is_empty() || mem::replace(&mut self.is_taken, true) {
            return None;
        }
        let events = self.running.iter().map(|running| &running.delivery).chain(&self.rest);
        Some(events.map(move |&Delivery { topic, offset, n_crashes, .. }| PoisonEvent {
            group,
            topic,
            offset,
            n_crashes,
        }))
    }

    /// The event that has run longest.
    pub fn running(&self) -> Option<&RunningEvent> {
        self.running.front()
    }

    /// All events whose handlers are running, oldest first.
    pub fn all_running(&self) -> impl Iterator<Item = &RunningEvent> {
        self.running.iter()
    }

    /// Whether the batch has events that have not started.
    pub fn has_unstarted(&self) -> bool {
        !self.rest.is_empty()
    }

    /// The events that have not started, in their order.
    pub fn unstarted(&self) -> impl Iterator<Item = &Delivery> {
        self.rest.iter()
    }

    /// The row that the next event sees if it has the key of the last event. `None` in a group without state.
    pub const fn current_row(&self) -> Option<&Bytes> {
        self.run.row()
    }

    /// Sets the row that the running event of a stateful group leaves if it succeeds, and its writes to entries.
    pub fn change_row(&mut self, row: Bytes, entries: EntryWrites) {
        self.run.change_row(row, entries);
    }

    /// Calls [`Delivery::renew_attempts`] for an event that has no outcome yet.
    pub fn renew_attempts(&mut self, event: TopicOffset) {
        if let Some(delivery) = self.unfinished_mut(event) {
            delivery.renew_attempts();
        }
    }

    /// Notes that the handler of an event has opened its [steps](Delivery::has_steps).
    pub fn note_steps(&mut self, event: TopicOffset) {
        if let Some(delivery) = self.unfinished_mut(event) {
            delivery.has_steps = true;
        }
    }

    /// Postpones the timeout of a running event's handler.
    pub fn extend_timeout(&mut self, event: TopicOffset, by: Duration) {
        if let Some(running) = self.running.iter_mut().find(|it| it.delivery.address() == event) {
            running.extension += by;
        }
    }

    fn unfinished_mut(&mut self, event: TopicOffset) -> Option<&mut Delivery> {
        let running = self.running.iter_mut().map(|running| &mut running.delivery);
        running.chain(&mut self.rest).find(|it| it.address() == event)
    }

    /// Reports the finished events and returns the unstarted events, so that the running events are alone in the batch.
    /// `None` if they are alone already.
    pub fn report_others(&mut self, now: Duration) -> Option<BatchReport> {
        let has_others = !self.outcomes.is_empty() || !self.rest.is_empty();
        has_others.then(|| self.report(now)).flatten()
    }

    /// Takes the result of the event that has run longest.
    ///
    /// If an earlier event of its key failed while both were running, it counts as not started,
    /// whatever its result is. Otherwise it would overtake the retry of the earlier event.
    ///
    /// # Panics
    /// If no event is running.
    pub fn finish(&mut self, mut result: DeliveryResult, now: Duration) {
        let RunningEvent { delivery, since, .. } =
            self.running.pop_front().expect("the caller has started an event");
        self.failed_keys.keep_order(delivery.event.key_hash, &mut result);
        let mut outcome = Outcome::new(&delivery, result, now.saturating_sub(since));
        self.fit_trace(&mut outcome.result);
        self.run.finish(&delivery, self.outcomes.last_mut(), &mut outcome);
        self.outcomes.push(outcome);
    }

    /// Cuts a stack trace so that the report fits into a message, and so that each later event can have a short trace.
    fn fit_trace(&mut self, result: &mut DeliveryResult) {
        if let DeliveryResult::DeadLetter { trace: Some(trace), .. }
        | DeliveryResult::GiveUp { trace: Some(trace), .. } = result
        {
            let taken_bytes = self.trace_bytes + self.n_held() * STACK_TRACE_BYTES_MIN;
            trace.shorten(BATCH_STACK_TRACE_BYTES_MAX.saturating_sub(taken_bytes));
            self.trace_bytes += trace.n_bytes();
        }
    }

    /// The last report of the batch, if no event of it is running or can start.
    pub fn take_report(&mut self, now: Duration) -> Option<BatchReport> {
        let has_ended = self.running.is_empty() && (self.rest.is_empty() || self.is_closed);
        has_ended.then(|| self.report(now)).flatten()
    }

    /// Returns the unstarted events of a batch, and reports the finished events. `None` if the
    /// worker keeps the batch as it is, or no longer has it.
    pub fn recall(&mut self, batch: BatchId, when: Recall, now: Duration) -> Option<BatchReport> {
        let is_due = when == Recall::Always || self.started_at.is_some();
        (is_due && self.batch == Some(batch)).then(|| self.report(now)).flatten()
    }

    /// Notes that events of a batch are cancelled, and [recalls](Self::recall) the batch. The leader drops any result
    /// that these events still get.
    pub fn cancel(
        &mut self,
        batch: BatchId,
        events: &[TopicOffset],
        now: Duration,
    ) -> Option<BatchReport> {
        if self.batch == Some(batch) {
            self.cancelled.extend_from_slice(events);
        }
        self.recall(batch, Recall::Always, now)
    }

    /// Treats a running event like a [cancelled](Self::cancel) one, so that its handler is interrupted.
    pub fn give_back(&mut self, event: TopicOffset, now: Duration) -> Option<BatchReport> {
        let batch = self.batch?;
        self.cancel(batch, &[event], now)
    }

    /// Whether a handler runs only for cancelled events. A handler of several events goes on for the sake of the others.
    pub fn must_interrupt(&self) -> bool {
        let is_cancelled = |it: &RunningEvent| self.cancelled.contains(&it.delivery.address());
        !self.running.is_empty() && self.running.iter().all(is_cancelled)
    }

    /// Starts no more events. The unstarted events return with the next report.
    pub fn close(&mut self) {
        self.is_closed = true;
    }

    /// Number of events without an outcome.
    pub fn n_held(&self) -> usize {
        self.rest.len() + self.running.len()
    }

    pub const fn is_idle(&self) -> bool {
        self.batch.is_none()
    }

    /// Ends the batch after a crash of the worker. `blame` gives the result of running events. The
    /// other events are returned.
    pub fn crash(
        &mut self,
        mut blame: impl FnMut(&Delivery) -> DeliveryResult,
        now: Duration,
    ) -> Option<BatchReport> {
        while let Some(running) = self.running.front() {
            let result = blame(&running.delivery);
            self.finish(result, now);
        }
        self.report(now)
    }

    /// Reports the finished events, and returns the unstarted events.
    fn report(&mut self, now: Duration) -> Option<BatchReport> {
        self.report_returning(self.rest.len(), now)
    }

    /// Reports the finished events, and returns the last `n_returned` events. `None` if there is no batch.
    ///
    /// # Panics
    /// If one of these events has started.
    pub fn report_returning(&mut self, n_returned: usize, now: Duration) -> Option<BatchReport> {
        self.rest.truncate(self.rest.len().checked_sub(n_returned).expect("they are unstarted"));
        let report = BatchReport {
            batch: self.batch?,
            outcomes: mem::take(&mut self.outcomes).finish(),
            n_returned: n_returned as u32,
            is_last: self.n_held() == 0,
            duration: now.saturating_sub(self.started_at.unwrap_or(now)),
        };
        if report.is_last {
            self.failed_keys = FailedKeys::default();
            self.run = KeyRun::default();
            self.cancelled.clear();
            self.batch = None;
            self.started_at = None;
            self.is_taken = false;
            self.rest = VecDeque::new();
        }
        Some(report)
    }
}

#[cfg(test)]
mod worker_batches_test;
