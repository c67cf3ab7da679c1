//! Isolation: an event that one more crash would make a dead letter runs alone in its process.
//!
//! ```text
//!   the process gets no events ──▶ its handlers end ──▶ it stays idle for a second ──▶ the event runs
//! ```
//!
//! The process gets no events of any group, because the handler of any group could crash it.
//!
//! An isolation must not stop a process for long, so it has time limits. If it ends early, or the handler returns with a
//! failure, the leader takes the event's last crash back. The event then runs beside others again, and the next crash
//! does not make it a dead letter. The limits double with each attempt, so an event that crashes its process late is
//! found in the end.
//!
//! Long jobs cannot be isolated one by one, because the first keeps its process busy. So only the
//! [likeliest cause](super::run_times) is isolated. If that ends early, the leader takes the others' last crash back too.

use tidings_types::layout::command::PoisonEvent;
use tidings_types::limits::{EVENT_CRASHES_MAX, ISOLATION_WAIT_MAX, POISON_EVENT_ALONE_MAX};
use tidings_types::seam::millis;

use crate::dispatcher::events::key_table::AttemptKind;
use crate::dispatcher::events::tracked_events::{Stage, TrackedId};
use crate::dispatcher::failures::reservations::Isolation;
use crate::dispatcher::group::GroupDispatcher;
use crate::dispatcher::members::event_types::MemberIdx;
use crate::dispatcher::turn::TurnContext;
use crate::output::Notice;

/// How often the limits of an isolation double at most. After that, a crash counts even if the isolation has ended
/// early.
const DOUBLINGS_MAX: u32 = 6;
/// The shortest time limit of an isolation, and its limit once a poison event is found.
const SHORT_LIMIT_MS: u64 = 5_000;

impl GroupDispatcher {
    /// Ends, begins or continues the isolation of this group.
    pub(crate) fn isolate(&mut self, may_deliver: bool, turn: &mut TurnContext<'_>) {
        let waiting = if may_deliver { self.scheduler.awaiting_isolation() } else { None };
        if self.isolation.is_some_and(|isolation| {
            !self.is_needed(isolation, waiting) || self.should_move(isolation, turn)
        }) {
            self.isolation = None;
            turn.reserved.release(turn.group);
        }
        if self.isolation.is_none()
            && let Some(id) = waiting
            && let Some(member) = self.member_for_isolation(id, turn)
        {
            // Even if it is the cause, its crash would come after the time limit.
            if self
                .scheduler
                .run_times(id)
                .is_some_and(|it| it.shortest_ms > self.limit_ms(id, true))
            {
                return self.end_isolation_early(id, turn);
            }
            self.begin_isolation(id, member, turn);
        }
        let Some(isolation) = self.isolation else { return };
        let id = self.scheduler.find(isolation.event).expect("it is still needed");
        let process = self.members.get(isolation.member).node;
        if turn.now_ms >= isolation.until_ms {
            self.end_isolation_early(id, turn);
        } else if !isolation.has_started
            && turn.reserved.quiet_at_ms(process).is_some_and(|at_ms| at_ms <= turn.now_ms)
            && self.may_start_batch()
        {
            self.start_isolated(id, isolation.member, turn);
        }
    }

    /// The times at which the isolation continues by itself.
    pub(crate) fn isolation_wakes_ms(&self, turn: &TurnContext<'_>) -> [Option<u64>; 2] {
        let Some(isolation) = self.isolation else { return [None; 2] };
        let process = self.members.get(isolation.member).node;
        [Some(isolation.until_ms), turn.reserved.quiet_at_ms(process)]
    }

    /// Continues the isolation of an event with which a member has resumed in flight.
    pub(crate) fn resume_isolation(
        &mut self,
        id: TrackedId,
        member: MemberIdx,
        turn: &mut TurnContext<'_>,
    ) {
        let process = self.members.get(member).node;
        if !self.scheduler.needs_isolation(id) || self.isolation.is_some_and(|it| it.has_started) {
            return;
        }
        self.isolation = None;
        turn.reserved.release(turn.group);
        if !turn.reserved.contains(process) {
            turn.reserved.reserve(process, turn.group);
            self.set_isolation(id, member, true, turn);
        }
    }

    /// Waives the isolation of an event whose handler has failed, while its process lives. Otherwise each retry would
    /// stop a process again.
    pub(crate) fn note_survived(&mut self, id: TrackedId, turn: &mut TurnContext<'_>) {
        if self.isolation.is_some_and(|it| self.scheduler.find(it.event) == Some(id)) {
            self.retract_crash(id, EVENT_CRASHES_MAX - 2, turn);
            self.scheduler.change_history(id, |history| history.is_isolation_waived = true);
        }
    }

    fn is_needed(&self, isolation: Isolation, waiting: Option<TrackedId>) -> bool {
        let Some(id) = self.scheduler.find(isolation.event) else { return false };
        if isolation.has_started {
            return self.scheduler.get(id).stage() == Stage::InFlight;
        }
        waiting == Some(id) && self.scheduler.suitable_members(id).contains(&isolation.member)
    }

    /// Whether an event that keeps crashing waits for a busy member, although another one is idle.
    fn should_move(&self, isolation: Isolation, turn: &TurnContext<'_>) -> bool {
        let is_idle = |member| self.scheduler.batches().running(member).n_batches == 0;
        !isolation.has_started
            && !is_idle(isolation.member)
            && self.scheduler.find(isolation.event).is_some_and(|id| {
                self.scheduler.keeps_crashing(id)
                    && self.member_for_isolation(id, turn).is_some_and(is_idle)
            })
    }

    /// How long an isolation may wait for its process, or run once it has started.
    fn limit_ms(&self, id: TrackedId, has_started: bool) -> u64 {
        if self.scheduler.has_found_poison() {
            return SHORT_LIMIT_MS;
        }
        let n_doublings = self.n_doublings(id);
        if !has_started {
            return millis(ISOLATION_WAIT_MAX) << n_doublings;
        }
        let needed_ms = self.scheduler.run_times(id).map_or(u64::MAX, |it| 2 * it.longest_ms);
        needed_ms
            .clamp(SHORT_LIMIT_MS << n_doublings, millis(POISON_EVENT_ALONE_MAX) << n_doublings)
    }

    /// The suitable member with the fewest events of this group.
    fn member_for_isolation(&self, id: TrackedId, turn: &TurnContext<'_>) -> Option<MemberIdx> {
        let suitable = self.scheduler.suitable_members(id).into_iter();
        suitable
            .filter(|&member| !turn.reserved.contains(self.members.get(member).node))
            .min_by_key(|&member| self.scheduler.batches().running(member).n_batches)
    }

    fn begin_isolation(&mut self, id: TrackedId, member: MemberIdx, turn: &mut TurnContext<'_>) {
        let process = self.members.get(member).node;
        turn.reserved.reserve(process, turn.group);
        self.set_isolation(id, member, false, turn);
        let tracked = self.scheduler.get(id);
        turn.out.notices.push(Notice::Isolating {
            group: turn.group,
            member: process,
            topic: tracked.topic,
            offset: tracked.offset,
        });
    }

    fn start_isolated(&mut self, id: TrackedId, member: MemberIdx, turn: &mut TurnContext<'_>) {
        let ids = self.scheduler.take_isolated(member, id);
        self.send_batch(member, AttemptKind::Retry, &ids, turn);
        self.set_isolation(id, member, true, turn);
    }

    fn set_isolation(
        &mut self,
        id: TrackedId,
        member: MemberIdx,
        has_started: bool,
        turn: &TurnContext<'_>,
    ) {
        let until_ms = turn.now_ms + self.limit_ms(id, has_started);
        let event = self.scheduler.get(id).address();
        self.isolation = Some(Isolation { event, member, has_started, until_ms });
        self.scheduler.extend_turn(id, until_ms);
    }

    fn end_isolation_early(&mut self, id: TrackedId, turn: &mut TurnContext<'_>) {
        self.isolation = None;
        turn.reserved.release(turn.group);
        let has_found_poison = self.scheduler.has_found_poison();
        if has_found_poison || self.n_doublings(id) < DOUBLINGS_MAX {
            self.retract_crash(id, EVENT_CRASHES_MAX - 2, turn);
        }
        self.scheduler.change_history(id, |history| history.is_isolation_waived = true);
        // Without run times, the same event would be isolated after each crash.
        if has_found_poison || self.scheduler.run_times(id).is_some() {
            for other in self.scheduler.release_suspects(id) {
                self.retract_crash(other, EVENT_CRASHES_MAX - 2, turn);
            }
        }
    }

    /// Takes back the crash that followed an event's first `n_crashes` crashes.
    pub(crate) fn retract_crash(&self, id: TrackedId, n_crashes: u32, turn: &mut TurnContext<'_>) {
        let tracked = self.scheduler.get(id);
        turn.out.retracted_crashes.push(PoisonEvent {
            group: turn.group,
            topic: tracked.topic,
            offset: tracked.offset,
            n_crashes,
        });
    }

    /// How often the limits have doubled for this event. Each crash after the first one has used an attempt.
    fn n_doublings(&self, id: TrackedId) -> u32 {
        let failures = self.scheduler.get(id).history().map(|it| it.failures).unwrap_or_default();
        let n_counted = failures.attempts.saturating_sub(failures.n_uncounted);
        n_counted.saturating_sub(1).min(DOUBLINGS_MAX)
    }
}
