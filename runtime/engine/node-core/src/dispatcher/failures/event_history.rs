//! Event history: the failures of an unsettled event. Most events have none.

use std::sync::Arc;

use tidings_core::worker_batches::FinalError;
use tidings_types::effect::FailureRecord;
use tidings_types::layout::acks::NextAttempt;
use tidings_types::layout::command::DeadReason;
use tidings_types::limits::EVENT_CRASHES_MAX;

use crate::dispatcher::failures::breaker_names::BreakerId;
use crate::dispatcher::failures::held_trace::HeldTrace;
use crate::dispatcher::failures::run_times::RunTimes;
use crate::dispatcher::members::event_types::MemberIdx;

/// The position of a failure or a success in the order in which this leader has seen them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ResultNumber(pub(crate) u64);

impl ResultNumber {
    /// A failure that counts as earlier than every success, so that a circuit breaker does not hold back the retry.
    pub(crate) const FORGIVEN: Self = Self(0);
    /// A failure under an earlier leader.
    pub(crate) const EARLIER_TERM: Self = Self(1);
}

/// The last two members at which an event has failed in this term, the latest member last. Each member is stored as
/// its index plus one, because every key has capacity for this in its place.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct FailedAt([u16; 2]);

impl FailedAt {
    pub(crate) fn add(&mut self, member: MemberIdx) {
        let [_, latest] = self.0;
        let stored = u16::try_from(member + 1).unwrap_or_default();
        if latest != stored {
            self.0 = [latest, stored];
        }
    }

    pub(crate) fn members(self) -> impl Iterator<Item = MemberIdx> {
        self.0.into_iter().filter_map(|stored| MemberIdx::from(stored).checked_sub(1))
    }

    /// How recently the event has failed at a member. The later the event has failed at a member, the higher is this
    /// number. It is 0 for all other members.
    pub(crate) fn recency(self, member: MemberIdx) -> usize {
        self.members().position(|it| it == member).map_or(0, |idx| idx + 1)
    }

    /// Whether the event has failed at two other members.
    pub(crate) fn is_full_without(self, member: MemberIdx) -> bool {
        self.members().filter(|&it| it != member).count() == self.0.len()
    }
}

/// The failures and crashes of an event so far.
#[derive(Clone, Debug, Default)]
pub(crate) struct EventHistory {
    /// The failed attempts that are committed.
    pub(crate) failures: FailureRecord,
    /// The number of processes that crashed while they handled the event. If there are any, the
    /// event is a possible poison event.
    pub(crate) n_crashes: u32,
    pub(crate) run_times: Option<Box<RunTimes>>,
    /// The cluster time at which its last turn as a possible poison event ended, if no worker could take it by then.
    pub(crate) missed_turn_ms: Option<u64>,
    /// Whether its isolation has ended without a crash. It gets no other one until the number of its crashes changes.
    pub(crate) is_isolation_waived: bool,
    /// Number of the redrive, if the event was a dead letter before.
    pub(crate) redrive: Option<u64>,
    /// Text of the last error, once the event is given up.
    pub(crate) last_error: Option<Box<str>>,
    /// The stack trace of the last attempt, until the dead letter is stored.
    pub(crate) trace: Option<Arc<HeldTrace>>,
    /// The circuit breaker of the event. `None` until the event is read.
    pub(crate) breaker: Option<BreakerId>,
    pub(crate) failed_at: FailedAt,
    /// The last failure that a circuit breaker takes into account.
    pub(crate) last_failure: Option<ResultNumber>,
    /// Whether the event gets a batch of its own. In a stateful group: its run could not be committed, so it is not
    /// delivered with other events of its key.
    pub(crate) must_run_alone: bool,
}

impl EventHistory {
    /// The history of an event that has failed under an earlier leader.
    pub(crate) fn of_earlier_term(failures: FailureRecord) -> Self {
        let last_failure = (failures.attempts > 0).then_some(ResultNumber::EARLIER_TERM);
        Self { failures, last_failure, ..Self::default() }
    }

    /// Applies a crash that was counted or taken back at this cluster time.
    pub(crate) fn set_crashes(&mut self, n_crashes: u32, now_ms: u64) {
        if n_crashes == 0 {
            self.run_times = None;
        } else if n_crashes > self.n_crashes
            && let Some(run_times) = &mut self.run_times
        {
            run_times.note_crash(now_ms);
        }
        self.n_crashes = n_crashes;
    }

    /// Its run times, if this leader has measured any.
    pub(crate) fn measured_run_times(&self) -> Option<RunTimes> {
        self.run_times.as_deref().copied().filter(|it| it.n_samples > 0)
    }

    /// Whether an attempt has failed, or a process has crashed.
    pub(crate) const fn has_failed(&self) -> bool {
        self.failures.attempts > 0 || self.n_crashes > 0
    }

    /// Whether one more crash would make the event a dead letter. It then runs in [isolation](crate::dispatcher::failures::isolation).
    pub(crate) const fn needs_isolation(&self) -> bool {
        self.n_crashes == EVENT_CRASHES_MAX - 1
            && !self.is_isolation_waived
            && self.given_up().is_none()
    }

    /// Makes the retry due now, at the request of an operator.
    pub(crate) const fn retry_now(&mut self) {
        self.failures.next = NextAttempt::NOW;
        self.last_failure = Some(ResultNumber::FORGIVEN);
    }

    /// Why the event is given up, if it is.
    pub(crate) const fn given_up(&self) -> Option<DeadReason> {
        if self.n_crashes >= EVENT_CRASHES_MAX && !matches!(self.failures.next, NextAttempt::Paused)
        {
            return Some(DeadReason::ProcessCrashed);
        }
        self.failures.next.given_up()
    }

    /// Why the event is given up, with the last error as far as this leader knows it. The state
    /// machine has the text of the last failed attempt, too.
    pub(crate) fn final_error(&self) -> Option<FinalError> {
        let reason = self.given_up()?;
        let message = match (reason, &self.last_error) {
            (DeadReason::ProcessCrashed, _) => {
                format!("{} {}", self.n_crashes, FinalError::PROCESSES_CRASHED)
            }
            (_, Some(error)) => error.to_string(),
            (_, None) => String::new(),
        };
        Some(FinalError::new(reason, message))
    }
}
