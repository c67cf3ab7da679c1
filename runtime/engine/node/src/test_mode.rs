//! The clock of a node in test mode, and the source of events for which it waits.

use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tidings_actors::time::clock::SystemClock;
use tidings_core::Output;
use tidings_types::seam::{Clock, millis};

/// The state of a node whose time a test can advance.
#[derive(Debug)]
pub(crate) struct TestMode {
    /// The source of the node's time.
    pub(crate) clock: Arc<SkippingClock>,
    /// The clock does not jump while events of this source are under way.
    pub(crate) source: OnceLock<Box<dyn TestSource>>,
}

/// The clock of a node in test mode: real time, plus the time that the test has skipped.
#[derive(Debug)]
pub(crate) struct SkippingClock {
    /// Wall time minus monotonic time. It is fixed, so that a change of the system's clock affects no test.
    origin_ms: u64,
    skipped_ms: AtomicU64,
}

impl SkippingClock {
    pub(crate) fn start() -> Self {
        let origin_ms = SystemClock.wall_ms().saturating_sub(millis(SystemClock.now()));
        Self { origin_ms, skipped_ms: AtomicU64::new(0) }
    }

    /// Moves monotonic time and wall time by whole milliseconds.
    pub(crate) fn skip(&self, time: Duration) {
        self.skipped_ms.fetch_add(millis(time), Ordering::Relaxed);
    }

    pub(crate) fn skipped(&self) -> Duration {
        Duration::from_millis(self.skipped_ms.load(Ordering::Relaxed))
    }
}

impl Clock for SkippingClock {
    fn now(&self) -> Duration {
        SystemClock.now() + self.skipped()
    }

    fn wall_ms(&self) -> u64 {
        self.origin_ms + millis(self.now())
    }
}

/// Says why a source is not drained.
pub type SourceCheck<'a> = Pin<Box<dyn Future<Output = Result<(), String>> + Send + 'a>>;

/// A source of events outside the node, such as an outbox, for which the clock of a test waits before it jumps.
pub trait TestSource: std::fmt::Debug + Send + Sync {
    /// The name under which its position is stored.
    fn name(&self) -> &str;

    /// Succeeds if the source has no event after this position.
    fn check_ends_at(&self, position: u64) -> SourceCheck<'_>;
}
