//! State that all files of a disk in memory share: free space, injected faults and the observer.

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use super::call::InjectedFailure;
use super::faults::Faults;
use crate::disk::observer::DiskObserver;

/// State that all files of a disk share.
pub(super) struct DiskState {
    pub(super) faults: Faults,
    pub(super) n_syncs: AtomicU64,
    /// The number of bytes by which files may still grow.
    pub(super) free_bytes: AtomicU64,
    pub(super) salt: AtomicU64,
    /// Counts process ends. File handles of an earlier generation are invalid.
    pub(super) generation: AtomicU64,
    pub(super) observer: OnceLock<Arc<dyn DiskObserver>>,
}

impl Default for DiskState {
    fn default() -> Self {
        Self {
            faults: Faults::default(),
            n_syncs: AtomicU64::new(0),
            free_bytes: AtomicU64::new(u64::MAX / 2),
            salt: AtomicU64::new(1),
            generation: AtomicU64::new(0),
            observer: OnceLock::new(),
        }
    }
}

impl DiskState {
    pub(super) fn observer(&self) -> Option<&dyn DiskObserver> {
        self.observer.get().map(|observer| &**observer)
    }

    /// Takes the space for a file to grow by this many bytes. If less is free, it takes all free
    /// space, and returns that amount with the error.
    pub(super) fn take_space(&self, n_bytes: u64) -> (u64, Result<(), InjectedFailure>) {
        let free = self.free_bytes.load(Ordering::Relaxed);
        let taken = free.min(n_bytes);
        self.free_bytes.store(free - taken, Ordering::Relaxed);
        let is_capacity = taken == n_bytes;
        (taken, if is_capacity { Ok(()) } else { Err(io::ErrorKind::StorageFull.into()) })
    }
}
