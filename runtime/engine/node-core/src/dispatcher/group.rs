//! Group dispatcher: moves the events of one group to its members, and their outcomes to the log.
//!
//! ```text
//!   log_scan ──▶ scheduler ──deliver──▶ members ──report──▶ outcome_queue ──propose──▶ log
//!                    ▲                     │                                            │
//!                    └──── not started ────┘             event forgotten ◀── settle ────┘
//! ```
//!
//! Each part in the picture keeps its own rules. This file has the method that runs them in order,
//! [`GroupDispatcher::advance`]. The modules below it have the other work that needs several parts.
//!
//! A group dispatcher lives for one term of leadership and starts with a snapshot of its group. It
//! delivers nothing until every listed member has resumed or was removed: a key that still runs at
//! one member must not start at another.

mod claims;
mod delivery;
mod effects;
mod healthy;
mod reports;
mod status;
mod work;

use std::mem;

use tidings_core::session::ToMember;
use tidings_core::worker_batches::BatchId;
use tidings_types::filter::EventFilters;
use tidings_types::layout::catch_up::TopicType;
use tidings_types::offset::TopicOffset;

use crate::dispatcher::events::log_scan::LogScan;
use crate::dispatcher::events::tracked_events::Stage;
use crate::dispatcher::failures::reservations::Isolation;
use crate::dispatcher::keyed_state::key_commits::{KeyCommits, Rest};
use crate::dispatcher::keyed_state::timers::Timers;
use crate::dispatcher::members::group_members::GroupMembers;
use crate::dispatcher::outcomes::gaps::{Gaps, SkipCause};
use crate::dispatcher::outcomes::outcome_queue::OutcomeQueue;
use crate::dispatcher::scheduler::Scheduler;
use crate::dispatcher::turn::TurnContext;
use crate::task::{ReadResult, StoreResult};

/// Events that are scanned at least before the next delivery, so that batches can be full.
const SCAN_CHUNK_EVENTS: usize = 256;
/// How often a group that can track no more events checks whether other groups have freed memory.
const FULL_CHECK_MS: u64 = 1_000;
/// How often a group whose ready events wait for memory checks the same.
const MEMORY_CHECK_MS: u64 = 20;

/// All events of one group, from reading to settling.
#[derive(Debug, Default)]
pub(super) struct GroupDispatcher {
    pub(super) scan: LogScan,
    pub(super) scheduler: Scheduler,
    pub(super) members: GroupMembers,
    pub(super) outcome_queue: OutcomeQueue,
    gaps: Gaps,
    pub(super) isolation: Option<Isolation>,
    /// The uncommitted transactions of healthy batches, and in a stateful group the outcomes and edits of keys.
    pub(super) commits: KeyCommits,
    gathering: healthy::Gathering,
    /// The reports of healthy batches in a row that had exceptions.
    n_exceptional_reports: usize,
    /// The timers of keys; `None` unless the group is stateful.
    pub(super) timers: Option<Timers>,
    /// The first batch after the last seek of this term. Only the successes of earlier batches still count.
    pub(super) first_batch: Option<BatchId>,
    /// The events that any version of the service has declared.
    filters: EventFilters,
    /// See [`GroupSnapshot::due_types`](tidings_types::effect::GroupSnapshot::due_types).
    due_types: Box<[TopicType]>,
    /// Whether delivery is on hold until those types have caught up. The hold begins with a member that handles one of
    /// them, so a version that never starts stops nothing.
    pub(super) is_catching_up: bool,
    /// Whether an operator has paused the group.
    is_paused: bool,
    /// See [`GroupSnapshot::awaits_cell`](tidings_types::effect::GroupSnapshot::awaits_cell).
    awaits_cell: bool,
    /// Whether delivery is on hold for a seek, until the seek is applied or abandoned.
    pub(super) is_on_hold: bool,
    /// Whether its emitted events have used up the publish rate of their credential.
    pub(super) is_throttled: bool,
    /// Whether the pause for too many tracked events was reported.
    is_reported_full: bool,
    /// Whether first attempts are next, if retries are ready too.
    is_turn_of_first: bool,
    /// The cluster time at which the next wait ends, apart from the wait for a timer.
    wait_end_ms: Option<u64>,
    /// The time of the last requested wake-up.
    requested_wake_ms: Option<u64>,
    /// Whether the group has changed since the last [`advance`](Self::advance).
    is_dirty: bool,
    /// Whether it waits for the [overdraft](crate::dispatcher::fairness::overdraft), as of its last advance.
    pub(super) wants_permit: bool,
    /// Its part of the bytes that all scans have fetched, as of its last turn.
    pub(super) fetched_bytes: usize,
}

impl GroupDispatcher {
    /// Takes the result of a read.
    pub(super) fn end_read(
        &mut self,
        from: TopicOffset,
        result: ReadResult,
        turn: &mut TurnContext<'_>,
    ) {
        if self.scheduler.is_loading(from) {
            self.scheduler.end_load(from, result, &mut self.gaps, turn);
        } else {
            self.scan.end_read(from, result, &mut self.gaps, turn);
        }
    }

    /// Takes the result of a read of the store.
    pub(super) fn end_store_read(&mut self, result: StoreResult, turn: &mut TurnContext<'_>) {
        match &mut self.timers {
            Some(timers) if timers.awaits(&result) => {
                timers.end_read(result, &self.scheduler.held_keys, turn)
            }
            _ => {
                if let Some(entry_sizes) = self.scheduler.end_row_read(result, turn) {
                    self.commits.end_measuring(entry_sizes);
                }
            }
        }
    }

    pub(super) const fn is_stateful(&self) -> bool {
        self.timers.is_some()
    }

    /// Marks the group as changed. Returns whether it was not marked before.
    pub(super) const fn mark_dirty(&mut self) -> bool {
        !mem::replace(&mut self.is_dirty, true)
    }

    /// Does everything that the last changes have made possible. Returns when to call it again,
    /// unless that was requested before.
    pub(super) fn advance(&mut self, turn: &mut TurnContext<'_>) -> Option<u64> {
        self.is_dirty = false;
        self.expire_claims(turn);
        self.scheduler.set_workers(self.members.workers().sum());
        self.scheduler.set_candidates(self.members.candidates(turn.sessions));
        let n_at_workers = self.members.n_events_at_workers(self.scheduler.batches());
        self.scheduler.set_least_window(turn.limits.window_events_min, n_at_workers);
        let is_served = self.members.can_deliver(turn.sessions) && !self.awaits_cell;
        self.review_healthy(is_served && self.may_deliver(), turn);
        let poison_wait_ms = self.poison_events_wait_until_ms(turn);
        self.scheduler.hold_poison_events(poison_wait_ms.is_some());

        // Reported outcomes can be validated only once their events are read, even if nobody gets more events.
        let must_scan =
            self.may_read() && !self.commits.is_empty() && self.scheduler.n_unread() > 0;
        if must_scan {
            self.scan_reported(turn);
        }
        let gather_until_ms = self.gathers_until_ms(turn);
        let rest = match gather_until_ms {
            Some(_) => Rest::default(),
            None => self.end_gathering(turn),
        };
        if !rest.interrupted.is_empty() {
            let is_selected = |id| {
                rest.interrupted.contains(&self.scheduler.key_hash(id))
                    && self.commits.has_interrupted(id, &self.scheduler)
            };
            self.interrupt(is_selected, turn);
        }
        for (id, mut result) in rest.results {
            self.apply_result(id, &mut result, turn);
        }

        if is_served {
            self.serve_members(turn);
        } else {
            // Nothing starts, but other groups may be waiting for the processes that this group holds.
            self.give_poison_events_their_turn(false, turn);
            self.isolate(false, turn);
            if must_scan {
                self.scan.request_reads(turn);
            }
        }

        let is_unneeded = !is_served && !must_scan && turn.is_read_ahead_full;
        if is_unneeded || self.must_drop_read_ahead(turn) {
            self.scan.drop_fetched();
        }
        self.scheduler.return_unused_permit(self.scan.is_reading());
        self.wants_permit = is_served
            && (self.may_deliver() || self.scheduler.has_claims())
            && self.scheduler.wants_permit();

        if self.scheduler.can_read_rows(turn) {
            let entries = self.commits.start_measuring();
            self.scheduler.request_rows(rest.unread, entries, turn);
        }
        if !self.awaits_cell
            && let Some(timers) = &mut self.timers
        {
            timers.advance(turn);
        }

        if gather_until_ms.is_none() {
            self.outcome_queue.propose(&mut self.scheduler, turn);
        }
        self.gaps.propose(SkipCause::Gap, turn);
        self.scan.filtered.propose(SkipCause::OtherCell, turn);
        self.update_pauses(turn);
        // A member that is not connected gets this when it resumes.
        for (member_idx, batches) in self.scheduler.take_confirmations() {
            let message = ToMember::Confirmed { group: turn.group, batches };
            self.members.send(member_idx, message, turn);
        }
        self.check_invariants();
        self.next_wake_ms(poison_wait_ms, gather_until_ms, turn)
    }

    /// Scans and delivers until neither makes progress, and then requests the next events.
    fn serve_members(&mut self, turn: &mut TurnContext<'_>) {
        let may_deliver = self.may_deliver();
        // Delivering makes room for new events, and new events give more to deliver.
        self.scan_events(may_deliver, turn);
        loop {
            self.resume_claims(self.may_read(), turn);
            self.scheduler.open_gates();
            self.give_poison_events_their_turn(may_deliver, turn);
            self.isolate(may_deliver, turn);
            let has_delivered = may_deliver && self.deliver(turn);
            // A key that was found at a closed gate may have given up memory or a place that another key needs.
            let has_scanned = self.scan_events(may_deliver, turn);
            if !has_scanned && !has_delivered && !self.scheduler.open_gates() {
                break;
            }
        }
        if self.may_read() {
            if !self.must_drop_read_ahead(turn) {
                self.scan.request_reads(turn);
            }
            self.scheduler.request_loads(turn);
        }
    }

    fn must_drop_read_ahead(&self, turn: &TurnContext<'_>) -> bool {
        turn.is_read_ahead_full
            && self.scheduler.n_unread() == 0
            && !self.scheduler.has_claims()
            && !self.scheduler.wants_event(self.may_deliver(), false, self.seeks_due())
    }

    /// Whether a timer or a tick is not read yet.
    fn seeks_due(&self) -> bool {
        self.scheduler.types.own_topics().iter().any(|&topic| self.scan.has_unread_in(topic))
    }

    const fn may_deliver(&self) -> bool {
        !self.is_paused && !self.is_on_hold && !self.is_throttled && !self.is_catching_up
    }

    /// Reading waits until the gaps that earlier reads have found are acked.
    fn may_read(&self) -> bool {
        self.gaps.is_empty()
    }

    /// Checks the counts of all parts. It visits no event, so it can run in each turn.
    fn check_invariants(&self) {
        self.scheduler.check_invariants();
        self.outcome_queue.check_invariants();
        self.commits.check_invariants();
        assert!(
            self.scheduler.events().count(Stage::Reported) == 0 || !self.commits.is_empty(),
            "the key of a reported event is locked"
        );
    }

    /// Gives fetched events to the scheduler, as long as it wants them. Returns whether there were any.
    fn scan_events(&mut self, may_deliver: bool, turn: &mut TurnContext<'_>) -> bool {
        if !self.may_read() {
            return false;
        }
        let mut n_scanned = 0;
        let seeks_due = self.seeks_due();
        if !self.scheduler.types.own_topics().is_empty() {
            self.scheduler.weigh_due_scan(may_deliver, self.scan.n_unread());
        }
        let mut healthy_size = self.healthy_size(may_deliver, turn);
        let mut is_filling = false;
        while self.scheduler.wants_event(may_deliver, is_filling, seeks_due) {
            if let Some(size) = healthy_size
                && self.scan.n_unread() >= turn.limits.healthy_events_min as u64
                && let n_more @ 1.. = self.scheduler.scan_healthy(&mut self.scan, size, turn)
            {
                n_scanned += n_more;
                continue;
            }
            healthy_size = None;
            let Some(scanned) = self.scan.next(turn) else { break };
            n_scanned += 1;
            is_filling = n_scanned % SCAN_CHUNK_EVENTS > 0;
            self.scheduler.add_scanned(scanned);
        }
        n_scanned > 0
    }

    /// Scans up to the events that resuming members have reported.
    fn scan_reported(&mut self, turn: &mut TurnContext<'_>) {
        while self.scheduler.n_unread() > 0 && !self.scheduler.is_full() {
            let Some(event) = self.scan.next(turn) else { return };
            self.scheduler.add_scanned(event);
        }
    }

    fn next_wake_ms(
        &mut self,
        poison_wait_ms: Option<u64>,
        gather_until_ms: Option<u64>,
        turn: &TurnContext<'_>,
    ) -> Option<u64> {
        let now_ms = turn.now_ms;
        let isolation_wakes_ms = self.isolation_wakes_ms(turn);
        let waits = self.members.declarations().map(|(_, declaration)| declaration.batching.wait);
        let times = (self.scheduler.end_deliveries(waits))
            .chain(self.scheduler.gate_wakes_ms())
            .chain(if self.scheduler.has_waiting_poison_events() { poison_wait_ms } else { None })
            .chain(isolation_wakes_ms.into_iter().flatten())
            .chain(self.scheduler.read_wakes_ms())
            .chain(self.scan.wakes_ms())
            .chain(self.scheduler.row_wake_ms())
            .chain(self.scheduler.claim_wake_ms())
            .chain(self.commits.wake_ms())
            .chain(self.healthy_wake_ms())
            .chain(gather_until_ms)
            .chain(self.gaps.wake_ms())
            .chain(self.scan.filtered.wake_ms())
            .chain(self.outcome_queue.wakes_ms().into_iter().flatten())
            .chain(self.scheduler.waits_for_memory().then_some(now_ms + MEMORY_CHECK_MS))
            .chain(self.is_reported_full.then_some(now_ms + FULL_CHECK_MS));
        self.wait_end_ms = times.filter(|&time| time > now_ms).min();
        let timer_ms = self.timers.as_ref().and_then(|timers| timers.wake_ms(turn));
        let next_ms = timer_ms.filter(|&it| it > now_ms).into_iter().chain(self.wait_end_ms).min();
        if let Some(requested_ms) = self.requested_wake_ms
            && requested_ms > now_ms
            && next_ms.is_none_or(|next_ms| requested_ms <= next_ms)
        {
            return None;
        }
        self.requested_wake_ms = next_ms;
        next_ms
    }
}
