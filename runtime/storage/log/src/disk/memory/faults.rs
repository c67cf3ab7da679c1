//! Calls that fail because a test wants it so.

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;

use super::call::{DiskCall, InjectedFailure};

impl DiskCall {
    const fn name(self) -> &'static str {
        match self {
            Self::Create => "create",
            Self::Write => "write",
            Self::Read => "read",
            Self::Sync => "sync",
            Self::Rename => "rename",
            Self::Remove => "remove",
            Self::SyncDir => "folder sync",
            Self::MakeDir => "folder",
        }
    }
}

/// A plan for some calls to fail. A failed sync leaves the pages clean and not durable, as Linux
/// does; the next sync is `Ok`.
///
/// ```
/// use tidings_log::disk::{DiskCall, Fault, MemoryDisk};
/// let disk = MemoryDisk::new();
/// disk.plan(Fault::on(DiskCall::Read).of("log/").within(4096..8192).for_ever());
/// ```
#[derive(Clone, Debug)]
pub struct Fault {
    call: Option<DiskCall>,
    path: String,
    range: Range<u64>,
    skipped: u64,
    times: u64,
    kept: u64,
    kind: io::ErrorKind,
}

impl Fault {
    /// The next call of that kind fails, whatever its path, once.
    pub fn on(call: DiskCall) -> Self {
        Self { call: Some(call), ..Self::on_change() }
    }

    /// The next call of any kind fails, once; reads do not count.
    pub fn on_change() -> Self {
        let path = String::new();
        let range = 0..u64::MAX;
        let kind = io::ErrorKind::Other;
        Self { call: None, path, range, skipped: 0, times: 1, kept: 0, kind }
    }

    /// Only calls whose path contains this text.
    #[must_use]
    pub fn of(mut self, path: &str) -> Self {
        path.clone_into(&mut self.path);
        self
    }

    /// Only reads and writes that touch these bytes of their file.
    #[must_use]
    pub fn within(mut self, range: Range<u64>) -> Self {
        self.range = range;
        self
    }

    /// This many matching calls succeed before the first call fails.
    #[must_use]
    pub fn after(mut self, n_calls: u64) -> Self {
        self.skipped = n_calls;
        self
    }

    /// This many calls fail, one after the other.
    #[must_use]
    pub fn times(mut self, n_calls: u64) -> Self {
        self.times = n_calls;
        self
    }

    /// The calls fail until [`MemoryDisk::heal`](super::MemoryDisk::heal).
    #[must_use]
    pub fn for_ever(self) -> Self {
        self.times(u64::MAX)
    }

    /// A write that fails has written this many bytes before it fails.
    #[must_use]
    pub fn having_written(mut self, n_bytes: u64) -> Self {
        self.kept = n_bytes;
        self
    }

    /// Sets the kind of the error. By default it is a plain error.
    #[must_use]
    pub fn kind(mut self, kind: io::ErrorKind) -> Self {
        self.kind = kind;
        self
    }
}

/// The planned failures of a disk.
pub(super) struct Faults {
    /// Whether any fault is planned, so that a disk without faults skips the checks.
    is_any: AtomicBool,
    plans: Mutex<Vec<Fault>>,
    pub(super) n_changes: AtomicU64,
    pub(super) is_read_only: AtomicBool,
    /// The number of changes that still succeed. After them, every change fails until the next
    /// power failure.
    pub(super) changes_left: AtomicU64,
    /// If the change that fails then is a write, this many of its bytes are written, modulo its
    /// length plus one.
    pub(super) torn: AtomicU64,
}

impl Default for Faults {
    fn default() -> Self {
        Self {
            is_any: AtomicBool::new(false),
            plans: Mutex::default(),
            n_changes: AtomicU64::new(0),
            is_read_only: AtomicBool::new(false),
            changes_left: AtomicU64::new(u64::MAX),
            torn: AtomicU64::new(0),
        }
    }
}

impl Faults {
    pub(super) fn plan(&self, fault: Fault) {
        self.plans.lock().push(fault);
        self.is_any.store(true, Ordering::Relaxed);
    }

    pub(super) fn heal(&self) {
        self.plans.lock().clear();
        self.is_any.store(false, Ordering::Relaxed);
    }

    /// Ends the plan of `fail_after`, which is for one process.
    pub(super) fn end_process(&self) {
        self.changes_left.store(u64::MAX, Ordering::Relaxed);
        self.torn.store(0, Ordering::Relaxed);
    }

    /// Whether the call fails.
    pub(super) fn ask(
        &self,
        call: DiskCall,
        path: impl FnOnce() -> Arc<str>,
        range: Range<u64>,
    ) -> Result<(), InjectedFailure> {
        let is_change = call != DiskCall::Read;
        self.n_changes.fetch_add(u64::from(is_change), Ordering::Relaxed);
        if is_change && self.is_read_only.load(Ordering::Relaxed) {
            return Err(io::ErrorKind::ReadOnlyFilesystem.into());
        }
        let n_bytes = range.end - range.start;
        if self.is_any.load(Ordering::Relaxed) {
            self.ask_plans(call, &path(), &range)?;
        }
        let left = self.changes_left.load(Ordering::Relaxed);
        if !is_change || left == u64::MAX {
            return Ok(());
        }
        let Some(less) = left.checked_sub(1) else {
            // Only the first change is torn: then the power is gone.
            let torn = self.torn.swap(0, Ordering::Relaxed);
            let kept = if call == DiskCall::Write { torn % (n_bytes + 1) } else { 0 };
            return Err(InjectedFailure {
                error: io::Error::other("planned end"),
                kept,
                is_end: true,
            });
        };
        self.changes_left.store(less, Ordering::Relaxed);
        Ok(())
    }

    fn ask_plans(
        &self,
        asked: DiskCall,
        path: &str,
        range: &Range<u64>,
    ) -> Result<(), InjectedFailure> {
        let mut plans = self.plans.lock();
        for plan in plans.iter_mut() {
            let touches =
                plan.range.start < range.end.max(range.start + 1) && range.start < plan.range.end;
            let is_call = plan.call.map_or(asked != DiskCall::Read, |call| call == asked);
            if !is_call || !path.contains(&plan.path) || !touches {
                continue;
            }
            if let Some(left) = plan.skipped.checked_sub(1) {
                plan.skipped = left;
            } else if let Some(left) = plan.times.checked_sub(1) {
                plan.times = if plan.times == u64::MAX { u64::MAX } else { left };
                let message = format!("planned {} error", asked.name());
                let error = io::Error::new(plan.kind, message);
                return Err(InjectedFailure { error, kept: plan.kept, is_end: false });
            }
        }
        Ok(())
    }
}
