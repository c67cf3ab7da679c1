//! An open file in memory.

use std::io::{self, IoSlice};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use parking_lot::Mutex;

use super::call::DiskCall;
use super::disk_state::DiskState;
use super::pages::Pages;
use crate::disk::File;

/// A file, independent of its name.
pub(super) struct Inode {
    pub(super) pages: Mutex<Pages>,
    /// The name that the file has now, or had last.
    path: Mutex<Arc<str>>,
}

impl Inode {
    pub(super) fn new(path: &str, pages: Pages) -> Arc<Self> {
        Arc::new(Self { pages: Mutex::new(pages), path: Mutex::new(path.into()) })
    }

    pub(super) fn path(&self) -> Arc<str> {
        self.path.lock().clone()
    }

    pub(super) fn set_path(&self, path: &str) {
        *self.path.lock() = path.into();
    }
}

/// A file handle, which no longer works after a crash.
pub(super) struct MemoryFile {
    inode: Arc<Inode>,
    state: Arc<DiskState>,
    generation: u64,
}

impl MemoryFile {
    pub(super) fn new(inode: Arc<Inode>, state: Arc<DiskState>) -> Self {
        let generation = state.generation.load(Ordering::Relaxed);
        Self { inode, state, generation }
    }

    fn check_generation(&self) -> io::Result<()> {
        if self.generation == self.state.generation.load(Ordering::Relaxed) {
            return Ok(());
        }
        Err(io::Error::other("the power went since the file was opened"))
    }
}

fn write_all(pages: &mut Pages, parts: &[IoSlice<'_>], mut at: u64, mut n_bytes: u64) {
    for part in parts {
        let n_taken = usize::try_from(n_bytes).unwrap_or(usize::MAX).min(part.len());
        pages.write(part.split_at(n_taken).0, at);
        at += n_taken as u64;
        n_bytes -= n_taken as u64;
    }
}

impl File for MemoryFile {
    fn write_at(&self, parts: &mut [IoSlice<'_>], at: u64) -> io::Result<()> {
        self.check_generation()?;
        let n_bytes = parts.iter().map(|part| part.len() as u64).sum::<u64>();
        let asked = self.state.faults.ask(DiskCall::Write, || self.inode.path(), at..at + n_bytes);
        let mut pages = self.inode.pages.lock();
        let (capacity, result) = match asked {
            Ok(()) => self.state.take_space((at + n_bytes).saturating_sub(pages.len())),
            Err(failure) => (0, Err(failure)),
        };
        let n_written = match &result {
            Ok(()) => n_bytes,
            Err(failure) if failure.kept > 0 => failure.kept.min(n_bytes),
            // If the write does not fit, the part that fits is written.
            Err(_) if capacity > 0 => (pages.len() + capacity).saturating_sub(at).min(n_bytes),
            Err(_) => 0,
        };
        write_all(&mut pages, parts, at, n_written);
        if let Some(watch) = self.state.observer()
            && result.is_ok()
        {
            let path = self.inode.path();
            let mut at = at;
            for part in &*parts {
                watch.wrote(&path, at, part);
                at += part.len() as u64;
            }
        }
        result.map_err(|failure| failure.error)
    }

    fn read_at(&self, buffer: &mut [u8], at: u64) -> io::Result<usize> {
        self.check_generation()?;
        let asked = self.state.faults.ask(
            DiskCall::Read,
            || self.inode.path(),
            at..at + buffer.len() as u64,
        );
        asked.map_err(|failure| failure.error)?;
        Ok(self.inode.pages.lock().read(buffer, at))
    }

    fn sync(&self) -> io::Result<()> {
        self.check_generation()?;
        let asked = self.state.faults.ask(DiskCall::Sync, || self.inode.path(), 0..u64::MAX);
        let mut pages = self.inode.pages.lock();
        let watch = self.state.observer();
        if let Err(failure) = asked {
            if !failure.is_end {
                pages.fail_sync();
                watch.inspect(|watch| watch.sync_failed(&self.inode.path()));
            }
            return Err(failure.error);
        }
        self.state.n_syncs.fetch_add(1, Ordering::Relaxed);
        pages.sync();
        watch.inspect(|watch| watch.synced(&self.inode.path()));
        Ok(())
    }

    fn len_bytes(&self) -> io::Result<u64> {
        Ok(self.inode.pages.lock().len())
    }

    fn set_len(&self, n_bytes: u64) -> io::Result<()> {
        self.check_generation()?;
        let asked = self.state.faults.ask(DiskCall::Write, || self.inode.path(), n_bytes..n_bytes);
        asked.map_err(|failure| failure.error)?;
        let mut pages = self.inode.pages.lock();
        let (taken, result) = self.state.take_space(n_bytes.saturating_sub(pages.len()));
        let freed = if result.is_ok() { pages.len().saturating_sub(n_bytes) } else { taken };
        let add = |free: u64| Some(free.saturating_add(freed));
        let _ = self.state.free_bytes.fetch_update(Ordering::Relaxed, Ordering::Relaxed, add);
        result.map(|()| pages.set_len(n_bytes)).map_err(|failure| failure.error)
    }
}
