//! Status: what a group is doing and why it waits, for operators, tests and other groups.

use std::mem;

use tidings_types::id::NodeId;

use crate::backlog::{Backlog, WaitReason};
use crate::dispatcher::events::tracked_events::Stage;
use crate::dispatcher::failures::breaker::BreakerChange;
use crate::dispatcher::group::GroupDispatcher;
use crate::dispatcher::keyed_state::timers::Timers;
use crate::dispatcher::turn::{Clocks, Sessions, TurnContext};
use crate::output::PauseReason;

impl GroupDispatcher {
    /// See [`Dispatcher::is_group_idle`](crate::dispatcher::Dispatcher::is_group_idle).
    pub(crate) fn is_group_idle(&self) -> bool {
        let events = self.scheduler.events();
        let is_quota_full = self.outcome_queue.is_quota_full();
        let n_stuck = if is_quota_full { events.count(Stage::DeadLettering) } else { 0 };
        events.n_delivered() == n_stuck && self.gaps.is_empty() && self.scan.filtered.is_empty()
    }

    /// For how long the group has nothing to do; `None` if time alone brings no work.
    pub(crate) fn idle_ms(&self, now: Clocks, sessions: &Sessions) -> Option<u64> {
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

    pub(crate) fn backlog(&self, now_ms: u64) -> Backlog {
        Backlog {
            n_unread: self.scan.n_unread(),
            n_running: self.in_flight().filter(|it| it.is_running).count() as u64,
            oldest_queued: self.scheduler.oldest_queued(),
            members: self.members.loads(self.scheduler.batches()),
            unhealthy_members: self.members.unhealthy(&self.scheduler, now_ms),
            ..self.scheduler.backlog(self.outcome_queue.is_quota_full())
        }
    }

    /// Whether a process has events of this group that it has not reported.
    pub(crate) fn has_events_at(&self, process: NodeId) -> bool {
        let member = self.members.find(process);
        member.is_some_and(|member| self.scheduler.batches().running(member).n_batches > 0)
    }

    /// Reports pauses that start or end. The pause for too many events ends at 90 % of the limit, so
    /// that it does not flap.
    pub(super) fn update_pauses(&mut self, turn: &mut TurnContext<'_>) {
        self.outcome_queue.resume_if_quota(turn);
        for change in self.scheduler.take_breaker_changes(turn.wall_ms) {
            let BreakerChange { breaker, is_open, last_error } = change;
            let event_type = self.scheduler.breaker_name(breaker).to_owned();
            let reason = PauseReason::BreakerOpen { event_type, last_error };
            if is_open { turn.report_pause(reason) } else { turn.report_resume(reason) }
        }
        let n_events = self.scheduler.events().len();
        let n_events_max = turn.budget.n_events;
        let n_full = if self.is_reported_full { n_events_max * 9 / 10 } else { n_events_max };
        let is_full = n_events >= n_full && self.scan.has_unread();
        match (mem::replace(&mut self.is_reported_full, is_full), is_full) {
            (false, true) => turn.report_pause(PauseReason::TooManyBlocked),
            (true, false) => turn.report_resume(PauseReason::TooManyBlocked),
            _ => {}
        }
    }
}
