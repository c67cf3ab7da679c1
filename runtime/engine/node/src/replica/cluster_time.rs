//! Cluster time as the replica last reported it, for readers on other threads.
//!
//! The time is stored as its difference to the monotonic clock, so it advances between two reports.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tidings_types::seam::millis;

/// The current cluster time.
#[derive(Debug, Default)]
pub(crate) struct ClusterTime {
    /// Cluster time minus monotonic time, in milliseconds. Relaxed ordering is enough, because no
    /// other value depends on it.
    ahead_ms: AtomicU64,
}

impl ClusterTime {
    /// Stores the cluster time that the replica reports.
    pub(crate) fn update(&self, cluster_ms: u64, mono: Duration) {
        let ahead_ms = cluster_ms.saturating_sub(millis(mono));
        // Never backwards: an expired timer must stay expired.
        self.ahead_ms.fetch_max(ahead_ms, Ordering::Relaxed);
    }

    /// Cluster time since 1970 at the monotonic time `mono`.
    pub(crate) fn at(&self, mono: Duration) -> Duration {
        Duration::from_millis(self.ahead_ms.load(Ordering::Relaxed)) + mono
    }
}
