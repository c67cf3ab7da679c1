//! The crashes of one child, and the delays of its restarts.
//!
//! The decision is pure: time is passed in. The delays double from [`RESTART_DELAY_MIN`] to
//! [`RESTART_DELAY_MAX`], and begin again once the child works.

use std::time::Duration;

use tidings_types::backoff::Backoff;
use tidings_types::limits::{RESTART_DELAY_MAX, RESTART_DELAY_MIN};

/// The time by which a task must outlive its previous incarnation to count as working.
const PROBATION_MIN: Duration = Duration::from_secs(10);
/// The uptime from which a task counts as working in any case. Linux gives up a TCP handshake after about two minutes.
const PROBATION_MAX: Duration = Duration::from_secs(180);

/// The fruitless incarnations that restart at once, because a few bad messages may have caused them.
const FRUITLESS_FREE: u32 = 5;
/// Callers wait for the restart, so its delay stays short.
const FRUITLESS: Backoff = Backoff::new(RESTART_DELAY_MIN, Duration::from_secs(1));

/// The crashes of one child since it last worked.
#[derive(Clone, Debug)]
pub(super) struct CrashHistory {
    backoff: Backoff,
    first_crash: Option<Duration>,
    /// For how long the child ran before its last crash.
    last_uptime: Duration,
}

impl CrashHistory {
    pub(super) const fn new() -> Self {
        let backoff = Backoff::new(RESTART_DELAY_MIN, RESTART_DELAY_MAX);
        Self { backoff, first_crash: None, last_uptime: Duration::ZERO }
    }

    /// Counts a crash after this uptime, and returns the delay of the restart. The uptime counts towards the
    /// delay, because a child that has waited for a timeout has already backed off.
    pub(super) fn on_crash(&mut self, uptime: Duration, now: Duration) -> Duration {
        self.first_crash.get_or_insert(now);
        self.last_uptime = uptime;
        self.backoff.next_delay().saturating_sub(uptime).max(RESTART_DELAY_MIN)
    }

    /// The time since the first crash.
    pub(super) fn crashing_for(&self, now: Duration) -> Duration {
        self.first_crash.map_or(Duration::ZERO, |first| now.saturating_sub(first))
    }

    pub(super) fn probation(&self) -> Duration {
        (self.last_uptime + PROBATION_MIN).min(PROBATION_MAX)
    }
}

/// The delay before an actor restarts, if this many incarnations in a row have crashed without replying to any call.
pub(super) fn fruitless_delay(n_fruitless: u32) -> Duration {
    n_fruitless.checked_sub(FRUITLESS_FREE + 1).map_or(Duration::ZERO, |n| FRUITLESS.delay_after(n))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_double_up_to_their_limit() {
        let mut history = CrashHistory::new();
        let delays = [(); 9].map(|()| history.on_crash(Duration::ZERO, Duration::ZERO).as_millis());
        assert_eq!(delays, [100, 200, 400, 800, 1_600, 3_200, 6_400, 10_000, 10_000]);
    }

    /// A task whose connection times out must be tried again at once, and must not seem to work meanwhile.
    #[test]
    fn a_slow_failure_is_its_own_delay() {
        let mut history = CrashHistory::new();
        let timeout = Duration::from_secs(30);
        for n_crashes in 1..20 {
            assert_eq!(history.on_crash(timeout, timeout * n_crashes), RESTART_DELAY_MIN);
            assert!(history.probation() > timeout);
        }
    }
}
