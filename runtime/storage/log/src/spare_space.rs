//! Spare space: the free space of the disk, without the reserve that a node needs to free space again.
//!
//! The reserve is for the next segments, the copies of a purge, a flush of the store and a checkpoint. A disk
//! without spare space counts as full. Other programs do not respect the reserve, so a ballast file holds a part
//! of it.

use std::io::{self, IoSlice};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

use tidings_types::limits::BALLAST_BYTES;
use tidings_types::seam::noise;

use crate::disk::{Disk, File};
use crate::small_file;

/// The ballast file, which holds a part of the reserve, next to IDENTITY.
const BALLAST_FILE: &str = "BALLAST";

/// The free space of the disk, and the reserves in it. Each number is in bytes, and is independent of the others.
#[derive(Default)]
pub(crate) struct SpareSpace {
    /// Whether the free space is watched; `false` for a log that keeps no reserve.
    is_watched: bool,
    free: AtomicU64,
    for_log: AtomicU64,
    for_flush: AtomicU64,
    for_checkpoint: AtomicU64,
    /// For the copies of a purge, beyond those that `for_log` has capacity for.
    for_purge: AtomicU64,
    has_ballast: AtomicBool,
}

impl SpareSpace {
    pub(crate) fn new(is_watched: bool) -> Self {
        Self { is_watched, ..Self::default() }
    }

    /// The free bytes beyond the reserves, as of the last [`SpareSpace::measure`].
    pub(crate) fn n_bytes(&self) -> u64 {
        let reserved = self.for_log.load(Relaxed) + self.reserved_beside_log();
        if self.is_watched { self.free.load(Relaxed).saturating_sub(reserved) } else { u64::MAX }
    }

    /// The bytes that a new segment must not take.
    pub(crate) fn reserved_beside_log(&self) -> u64 {
        let n_bytes = self.for_flush.load(Relaxed)
            + self.for_checkpoint.load(Relaxed)
            + self.for_purge.load(Relaxed);
        if self.is_watched { n_bytes } else { 0 }
    }

    pub(crate) fn reserve_for_log(&self, n_bytes: u64) {
        self.for_log.store(n_bytes, Relaxed);
    }

    pub(crate) fn reserve_for_flush(&self, n_bytes: u64) {
        self.for_flush.store(n_bytes, Relaxed);
    }

    pub(crate) fn reserve_for_checkpoint(&self, n_bytes: u64) {
        self.for_checkpoint.store(n_bytes, Relaxed);
    }

    pub(crate) fn raise_reserve_for_checkpoint(&self, n_bytes: u64) {
        self.for_checkpoint.fetch_max(n_bytes, Relaxed);
    }

    pub(crate) fn reserve_for_purge(&self, n_bytes: u64) {
        self.for_purge.store(n_bytes, Relaxed);
    }

    /// Reads the free space. If that fails, the last result stays.
    pub(crate) fn measure(&self, disk: &dyn Disk) {
        if self.is_watched
            && let Ok(free) = disk.free_bytes()
        {
            self.free.store(free, Relaxed);
        }
    }

    /// Deletes the ballast if its space is needed, and creates it if there is space for it.
    pub(crate) fn adjust_ballast(&self, disk: &dyn Disk) {
        if !self.is_watched {
            return;
        }
        if drop_ballast_if_needed(disk, self.free.load(Relaxed)) {
            self.has_ballast.store(false, Relaxed);
        } else if self.n_bytes() > 2 * BALLAST_BYTES && !self.has_ballast.load(Relaxed) {
            let created = disk.create(BALLAST_FILE).and_then(|file| fill_ballast(&*file));
            self.has_ballast.store(created.is_ok(), Relaxed);
        }
    }
}

fn fill_ballast(file: &dyn File) -> io::Result<()> {
    if file.allocate(BALLAST_BYTES)? {
        return Ok(());
    }
    // A file system that compresses would store zeros in no space.
    let bytes = noise(BALLAST_BYTES as usize);
    file.write_at(&mut [IoSlice::new(bytes.as_bytes())], 0)
}

/// Deletes the ballast if the disk is almost full, and returns whether it was deleted.
pub(crate) fn drop_ballast_if_needed(disk: &dyn Disk, free_bytes: u64) -> bool {
    free_bytes < BALLAST_BYTES / 2 && small_file::remove(disk, BALLAST_FILE).unwrap_or(false)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::disk::RealDisk;

    /// A file on a file system without `fallocate`.
    struct Unallocated(Arc<dyn File>);

    impl File for Unallocated {
        fn write_at(&self, parts: &mut [IoSlice<'_>], at: u64) -> io::Result<()> {
            self.0.write_at(parts, at)
        }

        fn read_at(&self, buffer: &mut [u8], at: u64) -> io::Result<usize> {
            self.0.read_at(buffer, at)
        }

        fn sync(&self) -> io::Result<()> {
            self.0.sync()
        }

        fn len_bytes(&self) -> io::Result<u64> {
            self.0.len_bytes()
        }

        fn set_len(&self, n_bytes: u64) -> io::Result<()> {
            self.0.set_len(n_bytes)
        }
    }

    #[test]
    fn the_ballast_takes_its_space_also_without_fallocate() {
        let dir = tempfile::tempdir().unwrap();
        let file = Unallocated(RealDisk::open(dir.path()).unwrap().create(BALLAST_FILE).unwrap());
        fill_ballast(&file).unwrap();
        assert_eq!(file.len_bytes().unwrap(), BALLAST_BYTES);
    }
}
