//! The pauses of a bridge that cannot reach its other side, and the clock of its reports.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use tidings_types::backoff;
use tidings_types::seam::millis;
use tokio::time::sleep;

const RETRY_DELAY_MIN: Duration = Duration::from_millis(100);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(5);
/// How long an attempt must last to count as stable, so that the next delay is short again.
const STABLE_AFTER: Duration = Duration::from_secs(30);

/// Waits between attempts to reach a server, and backs off unless the last attempt was stable.
#[derive(Debug)]
pub(crate) struct Backoff {
    delays: backoff::Backoff,
    retried_at: Option<Instant>,
}

impl Backoff {
    pub(crate) const fn new() -> Self {
        Self { delays: backoff::Backoff::new(RETRY_DELAY_MIN, RETRY_DELAY_MAX), retried_at: None }
    }

    /// Whether the last attempt failed.
    pub(crate) const fn has_failed(&self) -> bool {
        !self.delays.is_reset()
    }

    pub(crate) async fn wait(&mut self) {
        sleep(self.next_delay(Instant::now())).await;
    }

    fn next_delay(&mut self, now: Instant) -> Duration {
        if self.retried_at.is_some_and(|at| now >= at + STABLE_AFTER) {
            self.delays.reset();
        }
        let delay = self.delays.next_delay();
        self.retried_at = Some(now + delay);
        delay
    }
}

/// The time of this machine in milliseconds since 1970.
pub(crate) fn wall_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, millis)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn back_off_starts_over_after_a_stable_connection() {
        let mut backoff = Backoff::new();
        let began = Instant::now();
        let delay_at = |secs| backoff.next_delay(began + Duration::from_secs(secs)).as_millis();
        assert_eq!([0, 1, 2, 60, 61].map(delay_at), [100, 200, 400, 100, 200]);
    }
}
