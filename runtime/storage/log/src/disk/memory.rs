//! A directory in memory that loses unsynced data at a crash, and fails as planned.
//!
//! The contents of files are in [`pages`], and the contents of folders in [`dir_entries`]. Both
//! keep a durable form beside the visible form. With the feature `faults`, a `CrashOutcome` says
//! which of the differences survive a crash, and `Fault`s say which calls fail. The arguments
//! decide all of this, so a run can be repeated.

mod call;
#[cfg(feature = "faults")]
mod crash_outcome;
mod dir_entries;
mod disk_state;
#[cfg(feature = "faults")]
mod faults;
mod file;
mod pages;

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use parking_lot::Mutex;

pub use call::DiskCall;
#[cfg(feature = "faults")]
pub use crash_outcome::{CrashOutcome, Survivors};
use dir_entries::DirEntries;
use disk_state::DiskState;
#[cfg(feature = "faults")]
pub use faults::Fault;
use file::{Inode, MemoryFile};
use pages::{CrashPolicy, Durable, Pages};

use super::observer::DiskObserver;
use super::{Disk, File, Stamp};

/// A disk in memory. Clones share the same directory.
#[derive(Clone, Default)]
pub struct MemoryDisk {
    dir_entries: Arc<Mutex<DirEntries<Inode>>>,
    state: Arc<DiskState>,
}

impl MemoryDisk {
    /// An empty directory on a disk of unlimited size.
    pub fn new() -> Self {
        Self::default()
    }

    /// Simulates a power failure: data that was not durable is lost, and earlier handles no longer
    /// work.
    pub fn crash(&self) {
        self.crash_by(&mut Durable);
    }

    fn crash_by(&self, policy: &mut dyn CrashPolicy) {
        self.end_process();
        let len = |dir_entries: &DirEntries<Inode>| -> u64 {
            dir_entries.files().map(|(_, inode)| inode.pages.lock().len()).sum()
        };
        let mut dir_entries = self.dir_entries.lock();
        let len_before = len(&dir_entries);
        dir_entries.crash(policy);
        for (path, inode) in dir_entries.files() {
            inode.set_path(path);
            inode.pages.lock().crash(path, policy);
        }
        let free = self.state.free_bytes.load(Ordering::Relaxed) + len_before;
        self.set_free_bytes(free.saturating_sub(len(&dir_entries)));
        if let Some(observer) = self.state.observer() {
            observer.crashed();
        }
    }

    /// Simulates a crash of the process without a power failure: written data stays readable.
    /// Earlier handles no longer work, and the plan of `fail_after` ends.
    pub fn end_process(&self) {
        self.state.faults.end_process();
        self.state.generation.fetch_add(1, Ordering::Relaxed);
    }

    /// Files may grow by this many bytes from here on.
    pub fn set_free_bytes(&self, n_bytes: u64) {
        self.state.free_bytes.store(n_bytes, Ordering::Relaxed);
    }

    /// Sets the observer of durable writes. Call it at most once, before the disk is used.
    pub fn observer(&self, observer: Arc<dyn DiskObserver>) {
        assert!(self.state.observer.set(observer).is_ok(), "the disk has an observer already");
    }

    /// How many syncs of files there were.
    pub fn n_syncs(&self) -> u64 {
        self.state.n_syncs.load(Ordering::Relaxed)
    }

    /// A file's bytes; `None` if there is no such file.
    pub fn bytes(&self, path: &str) -> Option<Vec<u8>> {
        let inode = self.dir_entries.lock().get(path).ok()?;
        let pages = inode.pages.lock();
        let mut bytes = vec![0; usize::try_from(pages.len()).ok()?];
        pages.read(&mut bytes, 0);
        Some(bytes)
    }

    /// Writes bytes that are durable at once, as bit rot or a person with an editor would.
    pub fn put(&self, path: &str, at: u64, bytes: &[u8]) {
        let inode = {
            let mut dir_entries = self.dir_entries.lock();
            let inode =
                dir_entries.get(path).unwrap_or_else(|_| Inode::new(path, Pages::default()));
            dir_entries.put(path, inode.clone());
            inode
        };
        let mut pages = inode.pages.lock();
        pages.write(bytes, at);
        pages.sync();
    }

    /// Cuts a file at a length, durably.
    pub fn cut(&self, path: &str, len: u64) {
        if let Ok(inode) = self.dir_entries.lock().get(path) {
            inode.pages.lock().cut(len);
        }
    }

    /// Removes a file, durably.
    pub fn lose(&self, path: &str) {
        self.dir_entries.lock().lose(path);
    }

    /// A copy of the directory as it would be after a crash: another disk.
    pub fn durable_copy(&self) -> Self {
        let copy = Self::new();
        let salt = self.state.salt.load(Ordering::Relaxed);
        copy.state.salt.store(salt, Ordering::Relaxed);
        for (path, inode) in self.dir_entries.lock().durable_files() {
            let pages = inode.pages.lock().durable_copy();
            copy.dir_entries.lock().put(path, Inode::new(path, pages));
        }
        copy
    }

    fn ask(&self, call: DiskCall, path: &str) -> io::Result<()> {
        self.state.faults.ask(call, || path.into(), 0..0).map_err(|failure| failure.error)
    }
}

#[cfg(feature = "faults")]
impl MemoryDisk {
    /// Simulates a power failure. `outcome` decides which unsynced data survives.
    pub fn crash_as(&self, outcome: CrashOutcome) {
        self.crash_by(&mut crash_outcome::RandomPolicy::new(outcome));
    }

    /// Simulates a power failure. An unsynced page survives if `keeps` names it by path and page
    /// number: a disk writes pages in any order, and writes some of them before the power fails.
    pub fn crash_keeping(&self, keeps: impl FnMut(&str, u64) -> bool) {
        self.crash_by(&mut crash_outcome::Keeping(keeps));
    }

    /// Adds a plan for calls to fail.
    pub fn plan(&self, fault: Fault) {
        self.state.faults.plan(fault);
    }

    /// Forgets all plans, and lets changes happen again.
    pub fn heal(&self) {
        self.state.faults.heal();
        self.set_read_only(false);
    }

    /// Makes every later change fail, as after a read-only remount, or ends that state.
    pub fn set_read_only(&self, is_read_only: bool) {
        self.state.faults.is_read_only.store(is_read_only, Ordering::Relaxed);
    }

    /// Makes the next sync fail once. The pages that it should have written then count as clean,
    /// but are not durable.
    pub fn fail_next_sync(&self) {
        self.plan(Fault::on(DiskCall::Sync));
    }

    /// The next write fails once and writes nothing.
    pub fn fail_next_write(&self) {
        self.plan(Fault::on(DiskCall::Write));
    }

    /// Lets this many changes succeed, and fails all later changes until a crash. With it, a test
    /// can crash at each change.
    pub fn fail_after(&self, n_changes: u64) {
        self.fail_after_torn(n_changes, 0);
    }

    /// As [`MemoryDisk::fail_after`]. If the change that fails is a write, `torn` of its bytes are
    /// written all the same, modulo its length plus one.
    pub fn fail_after_torn(&self, n_changes: u64, torn: u64) {
        self.state.faults.torn.store(torn, Ordering::Relaxed);
        self.state.faults.changes_left.store(n_changes, Ordering::Relaxed);
    }

    /// The number of changes that were requested. Every call except a read is a change.
    pub fn n_changes(&self) -> u64 {
        self.state.faults.n_changes.load(Ordering::Relaxed)
    }

    /// Flips one bit, durably: `bit` counts from the file's first byte on. Says whether the file is
    /// that long.
    pub fn flip(&self, path: &str, bit: u64) -> bool {
        let at = bit / 8;
        let byte = self.bytes(path).and_then(|bytes| bytes.get(usize::try_from(at).ok()?).copied());
        if let Some(byte) = byte {
            self.put(path, at, &[byte ^ 1 << (bit % 8)]);
        }
        byte.is_some()
    }
}

impl Disk for MemoryDisk {
    fn create(&self, path: &str) -> io::Result<Arc<dyn File>> {
        self.ask(DiskCall::Create, path)?;
        let inode = Inode::new(path, Pages::default());
        self.dir_entries.lock().make(path, inode.clone());
        Ok(Arc::new(MemoryFile::new(inode, self.state.clone())))
    }

    fn open(&self, path: &str) -> io::Result<Arc<dyn File>> {
        let inode = self.dir_entries.lock().get(path)?;
        Ok(Arc::new(MemoryFile::new(inode, self.state.clone())))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.ask(DiskCall::Rename, from)?;
        self.dir_entries.lock().rename(from, to)?.set_path(to);
        Ok(())
    }

    fn remove(&self, path: &str) -> io::Result<()> {
        self.ask(DiskCall::Remove, path)?;
        let inode = self.dir_entries.lock().remove(path)?;
        let len = inode.pages.lock().len();
        self.state.free_bytes.fetch_add(len, Ordering::Relaxed);
        Ok(())
    }

    fn sync_dir(&self, path: &str) -> io::Result<()> {
        self.ask(DiskCall::SyncDir, path)?;
        self.dir_entries.lock().sync(path);
        Ok(())
    }

    fn make_dir(&self, path: &str) -> io::Result<()> {
        if !self.dir_entries.lock().has_dir(path) {
            self.ask(DiskCall::MakeDir, path)?;
            self.dir_entries.lock().make_dir(path);
        }
        Ok(())
    }

    fn list(&self, path: &str) -> io::Result<Vec<String>> {
        Ok(self.dir_entries.lock().list(path))
    }

    fn free_bytes(&self) -> io::Result<u64> {
        Ok(self.state.free_bytes.load(Ordering::Relaxed))
    }

    fn stamp(&self) -> Stamp {
        let number = self.state.salt.fetch_add(1, Ordering::Relaxed);
        Stamp { salt: (number as u32).wrapping_mul(0x9E37_79B1), created_ms: 0 }
    }
}

/// Without the feature every call succeeds.
#[cfg(not(feature = "faults"))]
mod faults {
    use std::ops::Range;
    use std::sync::Arc;

    use super::call::{DiskCall, InjectedFailure};

    #[derive(Default)]
    pub(super) struct Faults {}

    impl Faults {
        pub(super) fn ask(
            &self,
            _: DiskCall,
            _: impl FnOnce() -> Arc<str>,
            _: Range<u64>,
        ) -> Result<(), InjectedFailure> {
            Ok(())
        }

        pub(super) fn end_process(&self) {}
    }
}
