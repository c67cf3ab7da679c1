//! Group dispatcher: moves the events of one group to its members, and their outcomes to the log.
//!
//! ```text
//!   log_scan ──▶ scheduler ──deliver──▶ members ──report──▶ outcome_queue ──propose──▶ log
//!                    ▲                     │                                            │
//!                    └──── not started ────┘             event forgotten ◀── settle ────┘
//! ```
//!
//! Each part in the picture keeps its own rules. This module has the steps that need several of
//! them.
//!
//! A group dispatcher lives for one term of leadership and starts with a [`GroupSnapshot`]. It
//! delivers nothing until every listed member has resumed or was removed: a key that still runs at
//! one member must not start at another.

mod deliver;

use std::collections::BTreeSet;
use std::mem;
use std::ops::Range;

use tidings_types::effect::{Effect, GroupSnapshot, OutcomeRefused};
use tidings_types::id::{Incarnation, NodeId, TopicId};
use tidings_types::limits::POISON_EVENT_RESTART_WAIT;
use tidings_types::offset::{GroupEpoch, Offset};
use tidings_types::seam::millis;

use crate::backlog::Backlog;
use crate::dispatcher::breaker::EventRef;
use crate::dispatcher::event_history::EventHistory;
use crate::dispatcher::group_members::GroupMembers;
use crate::dispatcher::log_scan::LogScan;
use crate::dispatcher::outcome_queue::OutcomeQueue;
use crate::dispatcher::scheduler::Scheduler;
use crate::dispatcher::step::StepContext;
use crate::dispatcher::tracked_events::Stage;
use crate::output::PauseReason;
use crate::session::ToMember;
use crate::task::ReadResult;
use crate::worker_batches::BatchId;

/// Events that are scanned at least before the next delivery, so that batches can be full.
const SCAN_STEP_EVENTS: usize = 256;
/// How often a group that can track no more events checks whether other groups have freed memory.
const FULL_CHECK_MS: u64 = 1_000;
/// How often a group whose ready events wait for memory checks the same.
const MEMORY_CHECK_MS: u64 = 20;
/// A member runs one possible poison event at a time for each of this many workers. So the possible
/// poison events that a killed process leaves behind take about as long as this many events in a
/// row.
const WORKERS_PER_POISON_EVENT: usize = 8;

/// All events of one group, from reading to settling.
#[derive(Debug, Default)]
pub(super) struct GroupDispatcher {
    pub(super) scan: LogScan,
    pub(super) scheduler: Scheduler,
    pub(super) members: GroupMembers,
    pub(super) outcome_queue: OutcomeQueue,
    /// Batches before this one were delivered before the last seek of this term. Only the successes
    /// of these batches still count.
    pub(super) first_batch: BatchId,
    /// The event types that any version of the service has declared.
    types: BTreeSet<String>,
    /// Paused by an operator.
    is_paused: bool,
    /// Delivery is suspended for a seek, until the seek is applied or abandoned.
    pub(super) is_suspended: bool,
    /// The pause for too many tracked events was reported.
    is_reported_full: bool,
    /// The last batch had retries, so first attempts are next.
    has_retried: bool,
    /// The time of the last requested wake-up.
    requested_wake_ms: Option<u64>,
    /// Changed since the last [`advance`](Self::advance).
    is_dirty: bool,
}

impl GroupDispatcher {
    /// Applies a snapshot. Subscriptions that are already known keep their state.
    pub(super) fn apply_snapshot(&mut self, snapshot: &GroupSnapshot, step: &mut StepContext<'_>) {
        snapshot.subscriptions.iter().for_each(|it| self.scan.add_subscription(it));
        snapshot.redriven.iter().for_each(|dead_letter| self.scheduler.add_redriven(dead_letter));
        self.is_paused = snapshot.is_paused;
        self.types.clone_from(&snapshot.types);
        for &(topic, offset, n_crashes) in &snapshot.poison_events {
            self.change_history((topic, offset), |history| history.n_crashes = n_crashes);
        }
        self.change_members(snapshot.epoch, &snapshot.members, &snapshot.removals, step);
    }

    /// Applies an effect of the log on this group.
    pub(super) fn apply_effect(&mut self, effect: &Effect, step: &mut StepContext<'_>) {
        match effect {
            Effect::MembersChanged { epoch, members, removals, .. } => {
                self.change_members(*epoch, members, removals, step);
            }
            &Effect::Settled { topic, range, dead, .. } => {
                self.settle(topic, range.start..range.start.plus(range.len.into()));
                if dead {
                    self.outcome_queue.dead_letter_added();
                }
            }
            &Effect::Failed { topic, offset, failures, .. } => {
                match self.scheduler.find((topic, offset)) {
                    Some(id) => self.scheduler.set_failures(id, failures),
                    None => self.change_history((topic, offset), |it| it.failures = failures),
                }
            }
            &Effect::CrashCounted { topic, offset, n_crashes, failures, .. } => {
                self.change_history((topic, offset), |history| {
                    (history.n_crashes, history.failures) = (n_crashes, failures);
                });
            }
            &Effect::OutcomeRefused { topic, offset, why, .. } => match why {
                // The event was proposed twice, because the result of the first proposal was
                // unknown.
                OutcomeRefused::AlreadySettled | OutcomeRefused::NoSuchEvent => {
                    self.settle(topic, offset..offset.next());
                }
                // The outcome is proposed again with the new epoch.
                OutcomeRefused::StaleEpoch => {}
                OutcomeRefused::DeadLettersFull => self.outcome_queue.dead_letter_refused(step),
            },
            &Effect::RetryNow { topic, offset, .. } => {
                self.change_history((topic, offset), EventHistory::retry_now);
            }
            Effect::Redriven { dead_letter, .. } => self.scheduler.add_redriven(dead_letter),
            Effect::Discarded { .. } => {
                self.outcome_queue.dead_letter_added();
                self.outcome_queue.retry_dead_letters();
            }
            &Effect::Paused { is_paused, .. } => {
                self.is_paused = is_paused;
                if !is_paused {
                    self.scheduler.close_breakers();
                }
            }
            _ => {}
        }
    }

    /// The result of a read.
    pub(super) fn end_read(
        &mut self,
        from: EventRef,
        result: ReadResult,
        step: &mut StepContext<'_>,
    ) {
        if self.scheduler.is_loading(from) {
            self.scheduler.end_load(from, result, step);
        } else {
            self.scan.end_read(from, result, step);
        }
    }

    /// Changes the history of an unsettled event, which may not be read yet.
    fn change_history(&mut self, event: EventRef, change: impl FnOnce(&mut EventHistory)) {
        if let Some(id) = self.scheduler.find(event) {
            self.scheduler.change_history(id, change);
        } else if let Some(history) = self.scan.history_ahead(event) {
            change(history);
        }
    }

    fn settle(&mut self, topic: TopicId, offsets: Range<Offset>) {
        self.scan.settle(topic, offsets.clone());
        if self.scheduler.settle(topic, offsets) {
            // A redriven event may have freed quota for other dead letters.
            self.outcome_queue.retry_dead_letters();
        }
    }

    fn change_members(
        &mut self,
        epoch: GroupEpoch,
        members: &[(NodeId, Incarnation)],
        removals: &[(NodeId, Incarnation, u32)],
        step: &mut StepContext<'_>,
    ) {
        for member_idx in self.members.update(members, removals) {
            self.scheduler.return_all_events(member_idx);
            self.members.send_removed(member_idx, step);
        }
        self.outcome_queue.set_epoch(epoch);
        self.update_declarations();
    }

    /// Members have come or gone, or have declared their services.
    pub(super) fn update_declarations(&mut self) {
        let declarations: Vec<_> = self.members.declarations().collect();
        self.scheduler.declare(&self.types, &declarations);
    }

    /// See [`Dispatcher::is_group_idle`](crate::dispatcher::Dispatcher::is_group_idle).
    pub(super) fn is_group_idle(&self) -> bool {
        let events = self.scheduler.events();
        let is_quota_full = self.outcome_queue.is_quota_full();
        events.n_delivered() == if is_quota_full { events.count(Stage::DeadLettering) } else { 0 }
    }

    pub(super) fn backlog(&self) -> Backlog {
        Backlog {
            n_unread: self.scan.n_unread(),
            members: self.members.loads(self.scheduler.batches()),
            ..self.scheduler.backlog(self.outcome_queue.is_quota_full())
        }
    }

    /// Marks the group as changed. Returns whether it was not marked before.
    pub(super) const fn mark_dirty(&mut self) -> bool {
        !mem::replace(&mut self.is_dirty, true)
    }

    /// Does everything that the last changes have made possible. Returns when to call it again,
    /// unless that was requested before.
    pub(super) fn advance(&mut self, step: &mut StepContext<'_>) -> Option<u64> {
        self.is_dirty = false;
        let is_served = self.members.can_deliver(step.sessions);
        let may_deliver = is_served && !self.is_paused && !self.is_suspended;
        self.scheduler.set_workers(self.members.workers().sum());
        let poison_wait_ms = self.poison_events_wait_until_ms(step);
        // Delivering makes room for new events, and new events give more to deliver.
        loop {
            let has_scanned = is_served && self.scan_events(may_deliver, step);
            if is_served {
                self.scheduler.open_gates();
            }
            self.give_poison_events_their_turn(may_deliver && poison_wait_ms.is_none(), step);
            let has_delivered = may_deliver && self.deliver(step);
            // A key that was found at a closed gate may have given up a turn that another key
            // needs.
            if !(has_scanned || has_delivered || (is_served && self.scheduler.open_gates())) {
                break;
            }
        }
        if is_served {
            self.scan.request_reads(step);
            self.scheduler.request_loads(step);
        }
        self.outcome_queue.propose(&mut self.scheduler, step);
        self.update_pauses(step);
        // A member that is not connected gets this when it resumes.
        for (member_idx, batches) in self.scheduler.take_confirmations() {
            let message = ToMember::Confirmed { group: step.group, batches };
            self.members.send(member_idx, message, step);
        }
        self.next_wake_ms(poison_wait_ms, step)
    }

    /// Gives fetched events to the scheduler, as long as it wants them. Returns whether there were any.
    fn scan_events(&mut self, may_deliver: bool, step: &mut StepContext<'_>) -> bool {
        let mut n_scanned = 0;
        while self.scheduler.wants_event(may_deliver, 0 < n_scanned % SCAN_STEP_EVENTS)
            && let Some(scanned) = self.scan.next(step)
        {
            n_scanned += 1;
            self.scheduler.add_scanned(scanned);
        }
        0 < n_scanned
    }

    /// Possible poison events wait while a node is absent that may be restarting: such an event may
    /// have crashed that node, and the crash of a second node could cost the cluster its majority.
    fn poison_events_wait_until_ms(&mut self, step: &StepContext<'_>) -> Option<u64> {
        let since_ms = self.members.note_absences(step.sessions, step.now_ms)?;
        Some(since_ms + millis(POISON_EVENT_RESTART_WAIT))
            .filter(|&until_ms| step.now_ms < until_ms)
    }

    /// Only one group at a time runs possible poison events, so that a crash of a process is blamed
    /// on few events.
    fn give_poison_events_their_turn(&mut self, may_deliver: bool, step: &mut StepContext<'_>) {
        let is_its_turn = step.poison_turn.is_none_or(|group| group == step.group);
        let n_at_once = self.members.workers().max().unwrap_or_default() / WORKERS_PER_POISON_EVENT;
        self.scheduler.open_poison_event_gate(may_deliver && is_its_turn, n_at_once);
        if is_its_turn {
            *step.poison_turn = self.scheduler.runs_poison_events().then_some(step.group);
        }
    }

    fn next_wake_ms(&mut self, poison_wait_ms: Option<u64>, step: &StepContext<'_>) -> Option<u64> {
        let now_ms = step.now_ms;
        let waits = self.members.declarations().map(|(_, declaration)| declaration.batching.wait);
        let times = (self.scheduler.end_deliveries(waits))
            .chain(self.scheduler.gate_wakes_ms())
            .chain(poison_wait_ms.filter(|_| self.scheduler.has_waiting_poison_events()))
            .chain(self.scheduler.read_wakes_ms())
            .chain(self.scan.wakes_ms())
            .chain(self.outcome_queue.wakes_ms().into_iter().flatten())
            .chain(self.scheduler.waits_for_memory().then_some(now_ms + MEMORY_CHECK_MS))
            .chain(self.is_reported_full.then_some(now_ms + FULL_CHECK_MS));
        let next_ms = times.filter(|&time| now_ms < time).min();
        let requested_ms = self.requested_wake_ms.filter(|&requested_ms| now_ms < requested_ms);
        let wake_ms = next_ms
            .filter(|&next_ms| requested_ms.is_none_or(|requested_ms| next_ms < requested_ms));
        self.requested_wake_ms = wake_ms.or(requested_ms);
        wake_ms
    }

    /// Reports pauses that start or end. The pause for too many events ends at 90 % of the limit, so
    /// that it does not flap.
    fn update_pauses(&mut self, step: &mut StepContext<'_>) {
        self.outcome_queue.resume_if_quota(step);
        for (event_type, is_open, last_error) in self.scheduler.take_breaker_changes(step.wall_ms) {
            let reason = PauseReason::BreakerOpen { event_type, last_error };
            if is_open { step.report_pause(reason) } else { step.report_resume(reason) }
        }
        let (n_events, n_events_max) = (self.scheduler.events().len(), step.budget.n_events);
        let n_full = if self.is_reported_full { n_events_max * 9 / 10 } else { n_events_max };
        let is_full = n_full <= n_events && self.scan.has_unread();
        match (mem::replace(&mut self.is_reported_full, is_full), is_full) {
            (false, true) => step.report_pause(PauseReason::TooManyBlocked),
            (true, false) => step.report_resume(PauseReason::TooManyBlocked),
            _ => {}
        }
    }
}
