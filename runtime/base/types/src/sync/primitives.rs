//! Locks: the locks of std, or loom's replacements in models.

#[cfg(not(tidings_loom))]
pub(super) use std::sync::{Mutex, MutexGuard};

#[cfg(tidings_loom)]
pub(super) use loom::sync::{Mutex, MutexGuard};

/// Locks a mutex. No critical section here runs foreign code, so none can panic midway.
pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("no critical section panics")
}
