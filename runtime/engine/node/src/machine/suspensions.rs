//! Notices that this process was suspended, so that it does not take the requests in its sockets for new ones.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tidings_actors::process::ProcessHandle;
use tidings_actors::time::beat;

/// How often a process that runs says so.
const RUNNING_INTERVAL: Duration = Duration::from_secs(1);
/// The silence after which a process counts as suspended, or its threads for HTTP as stuck.
const SUSPENDED_AFTER: Duration = Duration::from_secs(3);
/// The time in which a process reads and authorizes the requests that have waited for it. It may have to find the
/// leader and to catch up for that.
const RECOVERY_TIME: Duration = Duration::from_secs(15);

/// The recent gaps in the life of this process, by the monotonic clock.
#[derive(Debug, Default)]
pub(crate) struct Suspensions {
    inner: Mutex<Inner>,
}

#[derive(Debug, Default)]
struct Inner {
    /// When the process was last known to run.
    running_at: Option<Duration>,
    /// The latest suspension; `None` once the process has recovered.
    latest: Option<Suspension>,
}

#[derive(Clone, Copy, Debug)]
struct Suspension {
    began: Duration,
    recovered: Duration,
}

impl Suspensions {
    /// Notes regularly that the node runs, until it stops. It must run on the threads that serve HTTP.
    pub(crate) async fn watch(self: Arc<Self>, process: ProcessHandle) {
        while process.is_running() {
            self.note_running(process.now());
            beat::wait(process.now(), RUNNING_INTERVAL).await;
        }
    }

    /// Notes that the process runs. Returns the start of the suspension from which it still recovers, if there is one.
    pub(crate) fn note_running(&self, now: Duration) -> Option<Duration> {
        let mut inner = self.inner.lock();
        let before = inner.running_at.unwrap_or(now);
        inner.running_at = Some(now.max(before));
        if now >= before + SUSPENDED_AFTER {
            let began = inner.latest.map_or(before, |earlier| earlier.began);
            inner.latest = Some(Suspension { began, recovered: now + RECOVERY_TIME });
        }
        inner.latest.take_if(|suspension| now >= suspension.recovered);
        inner.latest.map(|suspension| suspension.began)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The second suspension begins before the process has read the requests of the first.
    #[test]
    fn a_suspension_counts_until_the_process_has_recovered() {
        let suspensions = Suspensions::default();
        let note = |second| suspensions.note_running(Duration::from_secs(second));
        assert_eq!([100, 101].map(note), [None, None]);
        for second in [700, 701].into_iter().chain(900..915) {
            assert_eq!(note(second), Some(Duration::from_secs(101)), "{second}");
        }
        assert_eq!(note(915), None);
    }
}
