//! File access of the log, as a trait with a real and an in-memory implementation.
//!
//! Paths are relative to the data directory and use `/`. Contract for implementers: data is
//! crash-safe once [`File::sync`] has returned `Ok`, and a file name once [`Disk::sync_dir`] has
//! synced its directory. After a failed sync nothing is known about earlier writes; the log never
//! retries a sync. Only a call that opens a file or directory may fail for lack of a file
//! descriptor, and the log repeats such calls later.

use std::io::{self, IoSlice};
use std::sync::Arc;

mod observer;

mod memory;

mod real;

#[cfg(test)]
mod suite_test;

#[cfg(test)]
mod fault_test;

#[cfg(feature = "faults")]
pub use memory::{CrashOutcome, Fault, Survivors};
pub use memory::{DiskCall, MemoryDisk};
pub use observer::DiskObserver;
pub use real::RealDisk;

/// Random and time values for the header of a new segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stamp {
    /// An unpredictable number that seeds the crc of the frames.
    pub salt: u32,
    /// Wall time in milliseconds since 1970, only for display.
    pub created_ms: u64,
}

pub trait Disk: Send + Sync {
    /// Creates a file, or truncates an existing one.
    fn create(&self, path: &str) -> io::Result<Arc<dyn File>>;

    /// Opens an existing file.
    fn open(&self, path: &str) -> io::Result<Arc<dyn File>>;

    /// Renames a file within its directory and atomically replaces the target.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;

    /// Removes a file. Open handles stay usable.
    fn remove(&self, path: &str) -> io::Result<()>;

    /// Makes the file names in a directory durable; `""` is the data directory itself. It needs no
    /// new file descriptor for the data directory, nor for a directory that [`Disk::make_dir`] was
    /// called for.
    fn sync_dir(&self, path: &str) -> io::Result<()>;

    /// Creates a directory and its parents durably, if missing.
    fn make_dir(&self, path: &str) -> io::Result<()>;

    /// The sorted names of the files in a directory; empty if the directory does not exist.
    fn list(&self, path: &str) -> io::Result<Vec<String>>;

    /// Free disk space.
    fn free_bytes(&self) -> io::Result<u64>;

    /// Values for the header of a new segment.
    fn stamp(&self) -> Stamp;
}

pub trait File: Send + Sync {
    /// Writes all parts consecutively from `at`. The contents of `parts` are unspecified
    /// afterwards. If it fails, some bytes may have been written.
    fn write_at(&self, parts: &mut [IoSlice<'_>], at: u64) -> io::Result<()>;

    /// Reads from `at` until the buffer is full or the file ends, and returns the number of bytes.
    fn read_at(&self, buffer: &mut [u8], at: u64) -> io::Result<usize>;

    /// Makes all written data durable, including a new length.
    fn sync(&self) -> io::Result<()>;

    /// Length of the file.
    fn len_bytes(&self) -> io::Result<u64>;

    /// Cuts the file, or extends it with zeros.
    fn set_len(&self, n_bytes: u64) -> io::Result<()>;

    /// Extends an empty file with reserved space that reads as zeros, without writing them. `false`: the file
    /// system cannot do that, and the file is unchanged.
    fn allocate(&self, _n_bytes: u64) -> io::Result<bool> {
        Ok(false)
    }

    /// Asks the system to forget its cached pages, so that the next reads come from the device.
    fn drop_cache(&self) {}
}
