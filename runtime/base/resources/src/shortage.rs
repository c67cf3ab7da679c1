//! Counts how often this process needed a resource and did not get it.

use std::sync::atomic::{AtomicU64, Ordering};

/// A resource that can run out.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Resource {
    /// File descriptors of the process or of the system.
    FileDescriptors,
    /// Connections of HTTP clients.
    HttpConnections,
    /// Connections at the cluster port that have not shown a certificate yet.
    ClusterConnections,
    /// New threads.
    Threads,
    /// Idle threads in the blocking pool of a runtime.
    BlockingThreads,
    /// Memory within the node's budget.
    Memory,
}

static COUNTS: [AtomicU64; Resource::ALL.len()] =
    [const { AtomicU64::new(0) }; Resource::ALL.len()];

impl Resource {
    /// Every resource.
    pub const ALL: [Self; 6] = [
        Self::FileDescriptors,
        Self::HttpConnections,
        Self::ClusterConnections,
        Self::Threads,
        Self::BlockingThreads,
        Self::Memory,
    ];

    /// Notes that it was missing.
    pub fn note_shortage(self) {
        self.count().fetch_add(1, Ordering::Relaxed);
    }

    /// How often it was missing since the process started.
    pub fn n_shortages(self) -> u64 {
        self.count().load(Ordering::Relaxed)
    }

    fn count(self) -> &'static AtomicU64 {
        COUNTS.get(self as usize).expect("each resource has a count")
    }
}
