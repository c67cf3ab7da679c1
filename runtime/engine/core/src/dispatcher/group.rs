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

use std::iter::once;
use std::mem;
use std::ops::Range;
use std::time::Duration;

use tidings_types::effect::{Effect, GroupSnapshot, OutcomeRefused};
use tidings_types::filter::EventFilters;
use tidings_types::id::{Incarnation, NodeId, ProcessId, TopicId, WorkerId};
use tidings_types::layout::acks::{FailureClass, NextAttempt};
use tidings_types::layout::command::DeadReason;
use tidings_types::limits::{BREAKER_PROBE_INTERVAL, EVENT_CRASHES_MAX, POISON_EVENT_RESTART_WAIT};
use tidings_types::offset::{GroupEpoch, Offset, TopicOffset};
use tidings_types::seam::millis;

use crate::backlog::{Backlog, WaitReason};
use crate::dispatcher::breaker::BreakerChange;
use crate::dispatcher::event_history::{EventHistory, FailedAt};
use crate::dispatcher::event_types::MemberIdx;
use crate::dispatcher::gaps::{Gaps, SkipCause};
use crate::dispatcher::group_members::{GroupMembers, MemberChange};
use crate::dispatcher::in_flight::{MemberBatch, Reported, SentBatch};
use crate::dispatcher::key_commits::KeyCommits;
use crate::dispatcher::key_table::AttemptKind;
use crate::dispatcher::log_scan::LogScan;
use crate::dispatcher::outcome_queue::OutcomeQueue;
use crate::dispatcher::pending_proposals::PendingProposal;
use crate::dispatcher::reservations::Isolation;
use crate::dispatcher::scheduler::{BatchSize, Blame, Scheduler};
use crate::dispatcher::step::{Clocks, Sessions, StepContext};
use crate::dispatcher::timers::Timers;
use crate::dispatcher::tracked_events::{Stage, TrackedId};
use crate::output::{Notice, PauseReason};
use crate::session::{BadMessage, ToMember};
use crate::task::{ReadResult, StoreResult};
use crate::worker_batches::{BatchId, BatchReport, DeliveryResult, FailedKeys, Outcome};

/// Events that are scanned at least before the next delivery, so that batches can be full.
const SCAN_STEP_EVENTS: usize = 256;
/// How often a group that can track no more events checks whether other groups have freed memory.
const FULL_CHECK_MS: u64 = 1_000;
/// How often a group whose ready events wait for memory checks the same.
const MEMORY_CHECK_MS: u64 = 20;
/// The number of workers for each of which a member runs one possible poison event at a time. So the possible poison
/// events that a killed process leaves behind take about as long as this many events in a row.
const WORKERS_PER_POISON_EVENT: usize = 8;

/// All events of one group, from reading to settling.
#[derive(Debug, Default)]
pub(super) struct GroupDispatcher {
    pub(super) scan: LogScan,
    pub(super) scheduler: Scheduler,
    pub(super) members: GroupMembers,
    pub(super) outcome_queue: OutcomeQueue,
    gaps: Gaps,
    pub(super) isolation: Option<Isolation>,
    /// The uncommitted outcomes and edits of keys; empty unless the group is stateful.
    pub(super) commits: KeyCommits,
    /// The timers of keys; `None` unless the group is stateful.
    pub(super) timers: Option<Timers>,
    /// The first batch after the last seek of this term. Only the successes of earlier batches still count.
    pub(super) first_batch: Option<BatchId>,
    /// The events that any version of the service has declared.
    filters: EventFilters,
    /// Whether an operator has paused the group.
    is_paused: bool,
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
}

impl GroupDispatcher {
    /// Applies a snapshot. Subscriptions that are already known keep their state.
    pub(super) fn apply_snapshot(&mut self, snapshot: &GroupSnapshot, step: &mut StepContext<'_>) {
        if let Some(topic) = snapshot.timer_topic {
            self.timers.get_or_insert_with(|| Timers::new(topic));
            self.scheduler.require_rows();
            self.members.require_state();
        }
        let known = self.scheduler.types.topics().keys().copied();
        for topic in known.filter(|it| !snapshot.topic_names.contains_key(it)).collect::<Vec<_>>() {
            self.scan.remove_subscription(topic, step);
            self.scheduler.settle(topic, Offset::ZERO..Offset::new(u64::MAX));
            self.members.forget_topic(topic);
        }
        self.scheduler.types.set_topics(&snapshot.topic_names);
        self.scan.cell_filters.clone_from(&snapshot.cell_filters);
        snapshot.subscriptions.iter().for_each(|it| self.scan.add_subscription(it));
        snapshot.redriven.iter().for_each(|dead_letter| self.scheduler.add_redriven(dead_letter));
        self.is_paused = snapshot.is_paused;
        self.filters.clone_from(&snapshot.filters);
        for &(topic, offset, n_crashes) in &snapshot.poison_events {
            self.change_history(TopicOffset { topic, offset }, |history| {
                history.n_crashes = n_crashes
            });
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
                match self.scheduler.find(TopicOffset { topic, offset }) {
                    Some(id) => self.scheduler.set_failures(id, failures),
                    None => self
                        .change_history(TopicOffset { topic, offset }, |it| it.failures = failures),
                }
            }
            &Effect::CrashCounted { topic, offset, n_crashes, failures, .. } => {
                self.change_history(TopicOffset { topic, offset }, |history| {
                    history.n_crashes = n_crashes;
                    history.failures = failures;
                    history.is_isolation_waived = false;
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
                self.change_history(TopicOffset { topic, offset }, EventHistory::retry_now);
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

    /// Takes the result of a read.
    pub(super) fn end_read(
        &mut self,
        from: TopicOffset,
        result: ReadResult,
        step: &mut StepContext<'_>,
    ) {
        if self.scheduler.is_loading(from) {
            self.scheduler.end_load(from, result, &mut self.gaps, step);
        } else {
            self.scan.end_read(from, result, &mut self.gaps, step);
        }
    }

    /// Takes the result of a read of the store.
    pub(super) fn end_store_read(&mut self, result: StoreResult, step: &mut StepContext<'_>) {
        match &mut self.timers {
            Some(timers) if timers.awaits(&result) => {
                timers.end_read(result, &self.scheduler.held_keys, step)
            }
            _ => self.scheduler.end_row_read(result, step),
        }
    }

    /// Takes the reply that a proposal was applied. Its effects came before.
    pub(super) fn proposal_applied(
        &mut self,
        pending: PendingProposal,
        step: &mut StepContext<'_>,
    ) {
        match pending {
            PendingProposal::Outcomes(outcomes) => {
                self.outcome_queue.proposal_applied(outcomes, &mut self.scheduler, step);
            }
            PendingProposal::Keys { epoch, keys } => self.commits.proposal_applied(
                epoch,
                keys,
                &mut self.scheduler,
                &mut self.outcome_queue,
                step,
            ),
            PendingProposal::Gaps(_) => self.gaps.proposal_applied(),
            PendingProposal::Filtered(_) => self.scan.filtered.proposal_applied(),
            PendingProposal::Timers => self.timers.iter_mut().for_each(Timers::proposal_applied),
        }
    }

    /// Takes the reply that a proposal was refused, or may be lost.
    pub(super) fn proposal_lost(&mut self, pending: PendingProposal, step: &StepContext<'_>) {
        let now_ms = step.now_ms;
        match pending {
            PendingProposal::Outcomes(outcomes) => {
                self.outcome_queue.proposal_lost(outcomes, now_ms)
            }
            PendingProposal::Keys { keys, .. } => {
                self.commits.proposal_lost(&keys, &mut self.scheduler, now_ms)
            }
            PendingProposal::Gaps(acks) => self.gaps.proposal_lost(acks, now_ms),
            PendingProposal::Filtered(acks) => self.scan.filtered.proposal_lost(acks, now_ms),
            PendingProposal::Timers => {
                self.timers.iter_mut().for_each(|it| it.proposal_lost(now_ms))
            }
        }
    }

    pub(super) const fn is_stateful(&self) -> bool {
        self.timers.is_some()
    }

    /// Changes the history of an unsettled event, which may not be read yet.
    fn change_history(&mut self, event: TopicOffset, change: impl FnOnce(&mut EventHistory)) {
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
        members: &[ProcessId],
        removals: &[(NodeId, Incarnation, u32)],
        step: &mut StepContext<'_>,
    ) {
        for (member_idx, change) in self.members.update(members, removals, step.now_ms) {
            match change {
                MemberChange::Removed => {
                    self.take_back_events(member_idx);
                    self.members.send_removed(member_idx, step);
                }
                MemberChange::Joined => {
                    if self.members.admit(member_idx, step) {
                        self.scheduler.forget_health(member_idx);
                    }
                }
            }
        }
        self.outcome_queue.set_epoch(epoch);
        self.update_declarations();
    }

    /// Takes back all events at a member. It can claim them when it resumes.
    pub(super) fn take_back_events(&mut self, member_idx: MemberIdx) {
        let claims = &mut self.members.get_mut(member_idx).process.claims;
        claims.extend(self.scheduler.batches().ids(member_idx));
        self.scheduler.return_all_events(member_idx);
    }

    /// Updates the scheduler after members have come or gone, or have declared their services.
    pub(super) fn update_declarations(&mut self) {
        let declarations: Vec<_> = self.members.declarations().collect();
        self.scheduler.declare(&self.filters, &declarations);
    }

    /// See [`Dispatcher::is_group_idle`](crate::dispatcher::Dispatcher::is_group_idle).
    pub(super) fn is_group_idle(&self) -> bool {
        let events = self.scheduler.events();
        let is_quota_full = self.outcome_queue.is_quota_full();
        let n_stuck = if is_quota_full { events.count(Stage::DeadLettering) } else { 0 };
        events.n_delivered() == n_stuck && self.gaps.is_empty() && self.scan.filtered.is_empty()
    }

    /// For how long the group has nothing to do; `None` if time alone brings no work.
    pub(super) fn idle_ms(&self, now: Clocks, sessions: &Sessions) -> Option<u64> {
        let has_due_events = || {
            let reasons = self.scheduler.backlog(self.outcome_queue.is_quota_full()).reasons;
            self.scan.has_unread() || reasons.iter().any(|it| it.reason == WaitReason::FreeWorker)
        };
        let awaits_workers = !self.is_paused && self.members.awaits_workers(sessions);
        if !self.is_group_idle() || awaits_workers && has_due_events() {
            return Some(0);
        }
        let timer_ms = self.timers.as_ref().and_then(Timers::next_ms);
        let until_timer = timer_ms.map(|at_ms| at_ms.saturating_sub(now.wall_ms));
        let until_wait_end = self.wait_end_ms.map(|at_ms| at_ms.saturating_sub(now.cluster_ms));
        until_timer.into_iter().chain(until_wait_end).min()
    }

    pub(super) fn backlog(&self, now_ms: u64) -> Backlog {
        Backlog {
            n_unread: self.scan.n_unread(),
            members: self.members.loads(self.scheduler.batches()),
            unhealthy_members: self.members.unhealthy(&self.scheduler, now_ms),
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
        let may_deliver = is_served && !self.is_paused && !self.is_on_hold && !self.is_throttled;
        self.scheduler.set_workers(self.members.workers().sum());
        self.scheduler.set_candidates(self.members.candidates(step.sessions));
        let poison_wait_ms = self.poison_events_wait_until_ms(step);
        self.scheduler.hold_poison_events(poison_wait_ms.is_some());
        let may_read = self.gaps.is_empty();
        // Reported outcomes can be validated only once their events are read, even if nobody gets more events.
        let must_scan = may_read && !self.commits.is_empty() && self.scheduler.n_unread() > 0;
        while must_scan && self.scan_reported(step) {}
        let rest = self.commits.propose(&mut self.scheduler, &mut self.outcome_queue, step);
        for (id, mut result) in rest.failures {
            self.apply_result(id, &mut result, step);
        }
        // Delivering makes room for new events, and new events give more to deliver.
        loop {
            let has_scanned = is_served && may_read && self.scan_events(may_deliver, step);
            if is_served {
                self.scheduler.open_gates();
            }
            self.give_poison_events_their_turn(may_deliver, step);
            self.isolate(may_deliver, step);
            let has_delivered = may_deliver && self.deliver(step);
            // A key that was found at a closed gate may have given up a turn that another key
            // needs.
            if !(has_scanned || has_delivered || (is_served && self.scheduler.open_gates())) {
                break;
            }
        }
        if (is_served && may_read) || must_scan {
            self.scan.request_reads(step);
        }
        if is_served && may_read {
            self.scheduler.request_loads(step);
        }
        self.scheduler.request_rows(rest.unread, step);
        self.timers.iter_mut().for_each(|timers| timers.advance(step));
        self.outcome_queue.propose(&mut self.scheduler, step);
        self.gaps.propose(SkipCause::Gap, step);
        self.scan.filtered.propose(SkipCause::OtherCell, step);
        self.update_pauses(step);
        // A member that is not connected gets this when it resumes.
        for (member_idx, batches) in self.scheduler.take_confirmations() {
            let message = ToMember::Confirmed { group: step.group, batches };
            self.members.send(member_idx, message, step);
        }
        self.check_invariants();
        self.next_wake_ms(poison_wait_ms, step)
    }

    /// Checks the counts of all parts. It visits no event, so it can run in each step.
    fn check_invariants(&self) {
        self.scheduler.check_invariants();
        self.outcome_queue.check_invariants();
        self.commits.check_invariants();
        assert!(self.is_stateful() || self.commits.is_empty(), "only a stateful group locks keys");
        assert!(
            self.scheduler.events().count(Stage::Reported) == 0 || !self.commits.is_empty(),
            "the key of a reported event is locked"
        );
    }

    /// Gives fetched events to the scheduler, as long as it wants them. Returns whether there were any.
    fn scan_events(&mut self, may_deliver: bool, step: &mut StepContext<'_>) -> bool {
        let mut n_scanned = 0;
        while self.scheduler.wants_event(may_deliver, n_scanned % SCAN_STEP_EVENTS > 0)
            && let Some(scanned) = self.scan.next(step)
        {
            n_scanned += 1;
            self.scheduler.add_scanned(scanned);
        }
        n_scanned > 0
    }

    /// Scans the next event on the way to the events that resuming members have reported. Returns whether there
    /// was one.
    fn scan_reported(&mut self, step: &mut StepContext<'_>) -> bool {
        let is_needed = self.scheduler.n_unread() > 0 && !self.scheduler.is_full();
        let scanned = is_needed.then(|| self.scan.next(step)).flatten();
        scanned.map(|scanned| self.scheduler.add_scanned(scanned)).is_some()
    }

    /// The cluster time until which possible poison events wait, if they do. Possible poison events wait while a node
    /// is absent that may be restarting: such an event may have crashed that node, and the crash of a second node could
    /// cost the cluster its majority.
    fn poison_events_wait_until_ms(&mut self, step: &StepContext<'_>) -> Option<u64> {
        let since_ms = self.members.note_absences(step)?;
        Some(since_ms + millis(POISON_EVENT_RESTART_WAIT))
            .filter(|&until_ms| step.now_ms < until_ms)
    }

    /// Lets possible poison events start if their group has the turn. A process runs the possible poison events of one
    /// group at a time, so that its crash is blamed on few events. A group without workers takes no turn: its service
    /// may wait for a read model that needs the turn.
    fn give_poison_events_their_turn(&mut self, may_deliver: bool, step: &mut StepContext<'_>) {
        let is_its_turn = step.poison_turns.is_free(step.group, self.members.crash_domains());
        let n_workers = self.members.workers().max().unwrap_or_default();
        let may_start = may_deliver && is_its_turn && n_workers > 0;
        self.scheduler.open_poison_event_gate(may_start, n_workers / WORKERS_PER_POISON_EVENT);
        if self.scheduler.runs_poison_events() {
            step.poison_turns.hold(step.group, &self.members.crash_domains().collect::<Vec<_>>());
        } else {
            step.poison_turns.release(step.group);
        }
    }

    fn next_wake_ms(&mut self, poison_wait_ms: Option<u64>, step: &StepContext<'_>) -> Option<u64> {
        let now_ms = step.now_ms;
        let isolation_wakes_ms = self.isolation_wakes_ms(step);
        let waits = self.members.declarations().map(|(_, declaration)| declaration.batching.wait);
        let times = (self.scheduler.end_deliveries(waits))
            .chain(self.scheduler.gate_wakes_ms())
            .chain(poison_wait_ms.filter(|_| self.scheduler.has_waiting_poison_events()))
            .chain(isolation_wakes_ms.into_iter().flatten())
            .chain(self.scheduler.read_wakes_ms())
            .chain(self.scan.wakes_ms())
            .chain(self.scheduler.row_wake_ms())
            .chain(self.commits.wake_ms())
            .chain(self.gaps.wake_ms())
            .chain(self.scan.filtered.wake_ms())
            .chain(self.outcome_queue.wakes_ms().into_iter().flatten())
            .chain(self.scheduler.waits_for_memory().then_some(now_ms + MEMORY_CHECK_MS))
            .chain(self.is_reported_full.then_some(now_ms + FULL_CHECK_MS));
        self.wait_end_ms = times.filter(|&time| time > now_ms).min();
        let timer_ms = self.timers.as_ref().and_then(|timers| timers.wake_ms(step));
        let next_ms = timer_ms.filter(|&it| it > now_ms).into_iter().chain(self.wait_end_ms).min();
        let requested_ms = self.requested_wake_ms.filter(|&requested_ms| requested_ms > now_ms);
        let wake_ms = next_ms
            .filter(|&next_ms| requested_ms.is_none_or(|requested_ms| next_ms < requested_ms));
        self.requested_wake_ms = wake_ms.or(requested_ms);
        wake_ms
    }

    /// Reports pauses that start or end. The pause for too many events ends at 90 % of the limit, so
    /// that it does not flap.
    fn update_pauses(&mut self, step: &mut StepContext<'_>) {
        self.outcome_queue.resume_if_quota(step);
        for change in self.scheduler.take_breaker_changes(step.wall_ms) {
            let BreakerChange { breaker, is_open, last_error } = change;
            let event_type = self.scheduler.breaker_name(breaker).to_owned();
            let reason = PauseReason::BreakerOpen { event_type, last_error };
            if is_open { step.report_pause(reason) } else { step.report_resume(reason) }
        }
        let n_events = self.scheduler.events().len();
        let n_events_max = step.budget.n_events;
        let n_full = if self.is_reported_full { n_events_max * 9 / 10 } else { n_events_max };
        let is_full = n_events >= n_full && self.scan.has_unread();
        match (mem::replace(&mut self.is_reported_full, is_full), is_full) {
            (false, true) => step.report_pause(PauseReason::TooManyBlocked),
            (true, false) => step.report_resume(PauseReason::TooManyBlocked),
            _ => {}
        }
    }

    pub(super) fn may_start_batch(&self) -> bool {
        self.scheduler.may_start_batch() && self.commits.has_room()
    }

    /// Whether a process has events of this group that it has not reported.
    pub(super) fn has_events_at(&self, process: NodeId) -> bool {
        let member = self.members.find(process);
        member.is_some_and(|member| self.scheduler.batches().running(member).n_batches > 0)
    }

    /// Delivers as many events as possible. Returns whether there were any.
    fn deliver(&mut self, step: &mut StepContext<'_>) -> bool {
        // With limits, an event must start when it is delivered.
        let may_prefetch = !self.scheduler.has_limits();
        let mut has_delivered = false;
        let mut without_work = Vec::new();
        while self.may_start_batch() {
            let batches = self.scheduler.batches();
            let Some(member) = self.members.least_busy(batches, may_prefetch, &without_work, step)
            else {
                break;
            };
            let Some((kind, size)) = self.next_batch(member) else {
                without_work.push(member);
                continue;
            };
            let ids = self.scheduler.take_batch(member, kind, size);
            self.send_batch(member, kind, &ids, step);
            self.members.chose(member);
            self.is_turn_of_first = kind == AttemptKind::Retry;
            has_delivered = true;
        }
        has_delivered
    }

    /// The kind of attempts and the size of the next batch for a member. While first attempts are ready, retries
    /// get every second batch and half of the workers at most.
    fn next_batch(&mut self, member_idx: MemberIdx) -> Option<(AttemptKind, BatchSize)> {
        let member = self.members.get(member_idx);
        let n_events = member.speed.batch_size();
        let n_with_last_key = if self.is_stateful() { member.speed.run_size() } else { n_events };
        let adaptive = BatchSize::Adaptive { n_events, n_with_last_key };
        let declaration = member.declaration.as_ref()?;
        let first = self.scheduler.peek(member_idx, AttemptKind::First).map(|id| {
            let is_batched = self.scheduler.is_batched(id, declaration);
            if is_batched { BatchSize::Fixed(declaration.batching) } else { adaptive }
        });
        let first = first.filter(|&size| !self.scheduler.waits_to_fill(member_idx, size));
        let n_retries = self.scheduler.batches().running(member_idx).n_retries;
        let may_retry =
            first.is_none() || (!self.is_turn_of_first && 2 * n_retries < member.n_workers);
        if may_retry && self.scheduler.peek(member_idx, AttemptKind::Retry).is_some() {
            return Some((AttemptKind::Retry, adaptive));
        }
        first.map(|size| (AttemptKind::First, size))
    }

    pub(super) fn send_batch(
        &mut self,
        member: MemberIdx,
        kind: AttemptKind,
        ids: &[TrackedId],
        step: &mut StepContext<'_>,
    ) {
        let Self { scheduler, outcome_queue, members, .. } = self;
        let Some(&first) = ids.first() else { return };
        debug_assert!(
            members.can_deliver(step.sessions),
            "nothing is delivered until every member has resumed"
        );
        // Even the reaction of its service has crashed a process. A possible poison event is alone
        // in its batch.
        if scheduler.get(first).n_crashes() > EVENT_CRASHES_MAX
            && let Some(error) = scheduler.get(first).history().and_then(EventHistory::final_error)
        {
            return outcome_queue.dead_letter(
                first,
                error.reason,
                &error.message,
                Vec::new(),
                scheduler,
                step,
            );
        }
        let deliveries = scheduler.deliveries(ids, outcome_queue.epoch());
        let redrive = |(position, &id)| Some((position, scheduler.get(id).redrive()?));
        let redriven = (0..).zip(ids).filter_map(redrive).collect();
        let session = step.sessions.get(&members.get(member).node).expect("it can take events");
        let group = step.group;
        let batch = session.batch_id(step.batch_ids.next());
        let events = ids.iter().copied().map(Some).collect();
        let n_reported = 0;
        let failed_keys = FailedKeys::default();
        let had_turn = self.is_turn_of_first == (kind == AttemptKind::First);
        let sent = SentBatch { id: batch, member, kind, had_turn, events, n_reported, failed_keys };
        scheduler.add_batch(sent);
        let runs = deliveries.chunk_by(|a, b| a.topic == b.topic).filter_map(<[_]>::first);
        let new_topics = runs
            .filter(|it| members.get_mut(member).named_topics.insert(it.topic))
            .filter_map(|it| Some((it.topic, scheduler.types.topics().get(&it.topic)?.clone())))
            .collect();
        members.send(
            member,
            ToMember::Deliver { group, batch, deliveries, redriven, new_topics },
            step,
        );
    }

    /// Applies a report.
    ///
    /// # Errors
    /// If the report does not continue its batch. Then no part of the report is applied.
    pub(super) fn report(
        &mut self,
        member_idx: MemberIdx,
        worker: WorkerId,
        mut report: BatchReport,
        step: &mut StepContext<'_>,
    ) -> Result<(), BadMessage> {
        let reported = self.scheduler.report(member_idx, &report)?;
        let Some(Reported { ended, returned, unused_turn }) = reported else { return Ok(()) };
        // A batch that never started keeps its turn. After a panic, the next batch meets a worker that has ended.
        if let Some(kind) = unused_turn {
            self.is_turn_of_first = kind == AttemptKind::First;
        }
        let speed = &mut self.members.get_mut(member_idx).speed;
        if report.n_returned > 0 {
            speed.batch_returned(!report.duration.is_zero());
        } else if report.is_last {
            speed.batch_ended(ended.len(), report.duration);
        }
        for (id, outcome) in ended.into_iter().zip(&mut report.outcomes) {
            if let Some(id) = id {
                self.scheduler.keep_order(id, &mut outcome.result);
                if matches!(outcome.result, DeliveryResult::Retry { .. }) {
                    self.note_survived(id, step);
                }
                let batch = MemberBatch { member: member_idx, batch: report.batch };
                self.take_outcome(id, batch, outcome, step);
            }
        }
        returned.into_iter().for_each(|id| self.scheduler.requeue(id));
        self.notify_outcomes(member_idx, worker, report.outcomes, step);
        Ok(())
    }

    /// Emits outcomes for logs, metrics and the delivery history.
    pub(super) fn notify_outcomes(
        &self,
        member_idx: MemberIdx,
        worker: WorkerId,
        outcomes: Vec<Outcome>,
        step: &mut StepContext<'_>,
    ) {
        if !outcomes.is_empty() {
            let group = step.group;
            let member = self.members.get(member_idx).node;
            step.out.notices.push(Notice::Outcomes { group, member, worker, outcomes });
        }
    }

    /// Takes the outcome of an event in flight. In a stateful group a success waits for its validation. So does a
    /// failure behind an unsettled event of its key, because its handler has seen a row that may never be committed.
    pub(super) fn take_outcome(
        &mut self,
        id: TrackedId,
        batch: MemberBatch,
        outcome: &mut Outcome,
        step: &StepContext<'_>,
    ) {
        let must_wait = |result: &DeliveryResult| {
            result.is_success()
                || (*result != DeliveryResult::NotStarted && !self.scheduler.are_next(once(id)))
        };
        if !self.is_stateful() || self.scheduler.get(id).is_settled || !must_wait(&outcome.result) {
            outcome.change = None;
            return self.apply_result(id, &mut outcome.result, step);
        }
        if matches!(outcome.result, DeliveryResult::Done | DeliveryResult::DoneEmitting(_)) {
            self.scheduler.note_success(id, step.wall_ms);
        }
        self.commits.add_outcome(id, batch, outcome, &mut self.scheduler);
    }

    /// Turns the result of an event into an outcome, or lets the event wait again.
    fn apply_result(&mut self, id: TrackedId, result: &mut DeliveryResult, step: &StepContext<'_>) {
        let tracked = self.scheduler.get(id);
        // A failure in the log would undo the decision to give the event up.
        let repeats_reaction =
            matches!(result, DeliveryResult::Retry { class: FailureClass::Unavailable, .. })
                && tracked.is_given_up();
        if tracked.is_settled || repeats_reaction {
            return self.scheduler.requeue(id);
        }
        let is_counted = self.judge(id, result, step.wall_ms);
        let Self { scheduler, outcome_queue, .. } = self;
        match result {
            DeliveryResult::DoneEmitting(emitted) if !emitted.is_empty() => {
                outcome_queue.succeed_emitting(id, emitted.clone(), scheduler, step);
            }
            DeliveryResult::Done
            | DeliveryResult::DoneEmitting(_)
            | DeliveryResult::Skipped { .. }
            | DeliveryResult::Ignored => outcome_queue.succeed(id, scheduler),
            DeliveryResult::Retry { after, class, message } => {
                let next = NextAttempt::after(step.now_ms, millis(*after));
                outcome_queue.fail(id, *class, message, next, is_counted, scheduler);
            }
            DeliveryResult::GiveUp { reason, class, message } => {
                outcome_queue.fail(
                    id,
                    *class,
                    message,
                    NextAttempt::GivenUp(*reason),
                    true,
                    scheduler,
                );
            }
            DeliveryResult::DeadLetter { reason, message } => {
                outcome_queue.dead_letter(id, *reason, message, Vec::new(), scheduler, step);
            }
            DeliveryResult::Reacted(emitted) => {
                match scheduler.get(id).history().and_then(EventHistory::final_error) {
                    Some(error) => {
                        outcome_queue.dead_letter(
                            id,
                            error.reason,
                            &error.message,
                            emitted.clone(),
                            scheduler,
                            step,
                        );
                    }
                    None => scheduler.requeue(id),
                }
            }
            DeliveryResult::NotStarted => scheduler.requeue(id),
        }
    }

    /// Tells the scheduler of a result, and returns whether a failure uses an attempt. If the
    /// worker has taken a failure that does not count for the last attempt, it becomes a retry.
    fn judge(&mut self, id: TrackedId, result: &mut DeliveryResult, wall_ms: u64) -> bool {
        const EXHAUSTED: DeadReason = DeadReason::AttemptsExhausted;
        let (class, message, back_off) = match result {
            DeliveryResult::Done | DeliveryResult::DoneEmitting(_) => {
                self.scheduler.note_success(id, wall_ms);
                return true;
            }
            DeliveryResult::Retry {
                class: FailureClass::RetryIn | FailureClass::UnreadableState,
                ..
            } => {
                // The worker has chosen the time. As a probe, the event would take every turn.
                self.scheduler.change_history(id, |history| {
                    history.last_failure = None;
                    history.failed_at = FailedAt::default();
                });
                return false;
            }
            DeliveryResult::Retry { after, class, message } => {
                (*class, message, Some(*after).filter(|&after| millis(after) < u64::MAX))
            }
            DeliveryResult::GiveUp { reason: EXHAUSTED, class, message } => (*class, message, None),
            DeliveryResult::DeadLetter { reason: EXHAUSTED, message } => {
                (FailureClass::Error, message, None)
            }
            // The other results say something about the event, or are intended. They do not mean that
            // the handler, or a system that it needs, is down.
            _ => return true,
        };
        let after = match self.scheduler.note_failure(id, message, back_off.is_none(), wall_ms) {
            Blame::Event => return class != FailureClass::Unavailable,
            Blame::Unknown => back_off.unwrap_or(BREAKER_PROBE_INTERVAL),
            Blame::Member { has_substitute: true } => Duration::ZERO,
            Blame::Member { .. } => back_off.unwrap_or_default().max(BREAKER_PROBE_INTERVAL),
        };
        *result = DeliveryResult::Retry { after, class, message: mem::take(message) };
        false
    }
}
