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
//! Once a poison event is found, the events that crashed with it are probably harmless. If they are long jobs, the leader
//! takes back their last crash instead of isolating each of them.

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
/// How long an isolation lasts once a poison event is found.
const AFTER_POISON_MS: u64 = 5_000;

impl GroupDispatcher {
    /// Notes an event's new number of crashes.
    pub(crate) const fn note_crash_count(&mut self, n_crashes: u32) {
        self.has_found_poison = n_crashes >= EVENT_CRASHES_MAX;
    }

    /// Ends, begins or continues the isolation of this group.
    pub(crate) fn isolate(&mut self, may_deliver: bool, turn: &mut TurnContext<'_>) {
        let waiting = if may_deliver { self.scheduler.awaiting_isolation() } else { None };
        if self.isolation.is_some_and(|isolation| !self.is_needed(isolation, waiting)) {
            self.isolation = None;
            turn.reserved.release(turn.group);
        }
        if self.isolation.is_none()
            && let Some(id) = waiting
            && let Some(member) = self.member_for_isolation(id, turn)
        {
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
        let limit = if has_started { POISON_EVENT_ALONE_MAX } else { ISOLATION_WAIT_MAX };
        let n_doublings = self.n_doublings(id);
        let is_short = self.has_found_poison && n_doublings < DOUBLINGS_MAX;
        let until_ms =
            turn.now_ms + if is_short { AFTER_POISON_MS } else { millis(limit) << n_doublings };
        let event = self.scheduler.get(id).address();
        self.isolation = Some(Isolation { event, member, has_started, until_ms });
        self.scheduler.extend_turn(id, until_ms);
    }

    fn end_isolation_early(&mut self, id: TrackedId, turn: &mut TurnContext<'_>) {
        self.isolation = None;
        turn.reserved.release(turn.group);
        if self.n_doublings(id) < DOUBLINGS_MAX {
            self.retract_crash(id, EVENT_CRASHES_MAX - 2, turn);
        }
        self.scheduler.change_history(id, |history| history.is_isolation_waived = true);
        if self.has_found_poison {
            for other in self.scheduler.queued_for_isolation() {
                self.retract_crash(other, EVENT_CRASHES_MAX - 2, turn);
            }
            self.scheduler.shorten_turns(turn.now_ms + AFTER_POISON_MS);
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
