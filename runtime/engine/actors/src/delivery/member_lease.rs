//! The member lease of this process: until when its workers may start events.
//!
//! Without the lease, a process that was suspended would handle events that the leader has given to
//! other processes in the meantime.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The lease that lets the workers of this process start events. The PubSub actor sets it, and the workers check it
/// before each event.
#[derive(Debug, Default)]
pub struct MemberLease {
    /// The end of the lease, by the monotonic clock.
    end_us: AtomicU64,
}

impl MemberLease {
    /// Whether a worker may start an event now.
    pub fn is_valid(&self, now: Duration) -> bool {
        now < self.end()
    }

    pub fn end(&self) -> Duration {
        Duration::from_micros(self.end_us.load(Ordering::SeqCst))
    }

    /// Sets a new end. If the earlier lease has expired by the time this returns, workers may have
    /// found it expired and must be notified.
    pub(crate) fn set_end(&self, end: Duration) {
        let end_us = u64::try_from(end.as_micros()).unwrap_or(u64::MAX);
        self.end_us.store(end_us, Ordering::SeqCst);
    }
}
