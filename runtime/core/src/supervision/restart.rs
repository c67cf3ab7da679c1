//! Restart budget: whether and when a crashed child is restarted.
//!
//! The decision is pure: time is passed in. Up to [`RESTARTS_MAX`] restarts are allowed within
//! [`RESTART_WINDOW`], each after twice the delay of the previous restart. Then the service stops,
//! because more restarts would not fix the cause. A crash with an event to blame does not count: it
//! is a failed attempt of that event.

use std::collections::VecDeque;
use std::time::Duration;

use tidings_types::backoff::Backoff;
use tidings_types::limits::{RESTART_DELAY_MIN, RESTART_WINDOW, RESTARTS_MAX};

/// The decision about a restart after a crash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RestartDecision {
    /// Restart the child after this delay.
    RestartAfter(Duration),
    /// Stop the service.
    GiveUp,
}

/// The recent crashes of one child.
#[derive(Clone, Debug, Default)]
pub(super) struct RestartBudget {
    /// Time of each crash within the window, oldest first. At most [`RESTARTS_MAX`].
    crashes: VecDeque<Duration>,
}

impl RestartBudget {
    /// Counts a crash at `now`, and decides.
    ///
    /// # Panics
    /// If time goes backwards.
    pub(super) fn on_crash(&mut self, now: Duration) -> RestartDecision {
        assert!(self.crashes.back().is_none_or(|&latest| latest <= now), "time goes backwards");
        self.crashes.retain(|&crash| now - crash < RESTART_WINDOW);

        let n_recent = self.n_recent();
        if n_recent == RESTARTS_MAX {
            return RestartDecision::GiveUp;
        }
        self.crashes.push_back(now);
        let backoff = Backoff::new(RESTART_DELAY_MIN, RESTART_WINDOW);
        RestartDecision::RestartAfter(backoff.delay_after(n_recent))
    }

    /// Number of recent crashes at the time of the last crash. For display only.
    pub(super) fn n_recent(&self) -> u32 {
        u32::try_from(self.crashes.len()).expect("at most RESTARTS_MAX are kept")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A child that always crashes must be restarted after growing delays, and then no more.
    #[test]
    fn crash_loop_backs_off_and_ends() {
        let mut restarts = RestartBudget::default();
        let mut now = Duration::ZERO;
        let mut delays = Vec::new();
        while let RestartDecision::RestartAfter(delay) = restarts.on_crash(now) {
            delays.push(delay.as_millis());
            now += delay;
        }
        assert_eq!(delays, [100, 200, 400, 800, 1_600]);
        assert_eq!(restarts.on_crash(now), RestartDecision::GiveUp);
    }

    /// Rare crashes must not add up, however long the child lives.
    #[test]
    fn rare_crashes_are_forgotten() {
        let mut restarts = RestartBudget::default();
        for n_crashes in 0..100 {
            let decision = restarts.on_crash(RESTART_WINDOW * n_crashes);
            assert_eq!(decision, RestartDecision::RestartAfter(RESTART_DELAY_MIN));
        }
    }

    /// Crashes must leave the window one by one, not all at once.
    #[test]
    fn budget_recovers_as_crashes_expire() {
        let mut restarts = RestartBudget::default();
        let step = RESTART_WINDOW / RESTARTS_MAX;
        for n_crashes in 0..50 {
            let decision = restarts.on_crash(step * n_crashes);
            assert!(matches!(decision, RestartDecision::RestartAfter(_)), "crash {n_crashes}");
        }
        assert_eq!(restarts.n_recent(), RESTARTS_MAX);
        assert_eq!(restarts.on_crash(step * 49), RestartDecision::GiveUp);
    }
}
