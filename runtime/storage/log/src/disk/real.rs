//! A data directory on a real file system, locked for one process.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, OpenOptions, TryLockError};
use std::hash::{BuildHasher, RandomState};
use std::io::{self, IoSlice, Read, Write};
use std::os::unix::fs::{DirBuilderExt, FileExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, UNIX_EPOCH};

use parking_lot::{Mutex, MutexGuard};
use tidings_resources::descriptors::{LOG, Refill};
use tidings_resources::private_dir::hide_from_git;

use super::{Disk, File, Stamp};
use crate::error::OpenError;

const LOCK: &str = "LOCK";
const LOCK_RETRIES: u32 = 50;
const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(5);
/// The kernel's limit of parts per call.
const PARTS_MAX: usize = 1024;

/// A locked data directory.
#[derive(Debug)]
pub struct RealDisk {
    root: PathBuf,
    is_read_only: bool,
    /// Directories that stay open, so that the sync after a rename or removal is always possible.
    dirs: Mutex<BTreeMap<String, Arc<RealFile>>>,
    /// The lock file, which is locked as long as it is open.
    _lock: Option<fs::File>,
}

/// Creates a directory only accessible to its owner, because events are stored unencrypted.
fn make_private_dir(path: &Path) -> io::Result<()> {
    DirBuilder::new().mode(0o700).create(path)
}

/// Syncs a directory. On macOS, `fsync` leaves the data in the drive's cache. The syncs of the standard library use
/// `F_FULLFSYNC` there, so all syncs of this file go through them.
fn fsync_dir(path: &Path) -> io::Result<()> {
    RealFile::open(OpenOptions::new().read(true), path)?.sync_as_dir()
}

/// Creates directories below `base` and syncs each parent. Existing directories are synced too,
/// because the process that created them may have been killed before its sync.
fn make_dirs(
    base: &Path,
    path: &Path,
    mut make: impl FnMut(&Path) -> io::Result<()>,
    mut sync: impl FnMut(&Path) -> io::Result<()>,
) -> io::Result<()> {
    let mut at = base.to_path_buf();
    for part in path.components() {
        let above = at.clone();
        at.push(part);
        match make(&at) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            _ => sync(&above)?,
        }
    }
    Ok(())
}

/// Creates the data directory and its parents durably.
fn make_root(root: &Path) -> io::Result<()> {
    let root = std::path::absolute(root)?;
    let is_there = root.try_exists()?;
    let above = root.ancestors().skip(1).find(|above| above.is_dir());
    let Some(base) = above else { return Ok(()) };
    let path = root.strip_prefix(base).expect("`base` is an ancestor");
    match make_dirs(base, path, make_private_dir, fsync_dir) {
        // An existing parent may belong to another user, who then also created the directory.
        Err(error) if is_there => {
            tracing::debug!(root = %root.display(), %error, "cannot sync the parent directory");
            Ok(())
        }
        made => made,
    }
}

fn failed(what: &str, path: &Path) -> impl FnOnce(io::Error) -> OpenError {
    let what = format!("{what} {}", path.display());
    move |source| OpenError::Io { what, source }
}

impl RealDisk {
    /// Creates the directory if missing, and locks it.
    ///
    /// # Errors
    /// If another process uses the directory, or a file operation fails.
    pub fn open(root: impl Into<PathBuf>) -> Result<Self, OpenError> {
        let root = root.into();
        make_root(&root).and_then(|()| hide_from_git(&root)).map_err(failed("creating", &root))?;
        let path = root.join(LOCK);
        let lock =
            OpenOptions::new().read(true).write(true).create(true).truncate(false).open(&path);
        let mut lock = lock.map_err(failed("opening", &path))?;
        take_lock(&mut lock, &path)?;
        // Only for the error message of another process.
        let written = lock.set_len(0).and_then(|()| write!(lock, "{}", std::process::id()));
        written.map_err(failed("writing", &path))?;
        let disk = Self { root, is_read_only: false, dirs: Mutex::default(), _lock: Some(lock) };
        disk.keep_open("").map_err(failed("opening", &disk.root))?;
        Ok(disk)
    }

    /// Opens the directory read-only and without its lock, so another process may change it at any time.
    pub fn open_unlocked(root: impl Into<PathBuf>) -> Self {
        Self { root: root.into(), is_read_only: true, dirs: Mutex::default(), _lock: None }
    }

    /// Opens the directory read-only: every change fails. Locks it if it has a lock file.
    ///
    /// # Errors
    /// If another process uses the directory, or it cannot be read.
    pub fn open_read_only(root: impl Into<PathBuf>) -> Result<Self, OpenError> {
        let root = root.into();
        fs::read_dir(&root).map_err(failed("reading", &root))?;
        let path = root.join(LOCK);
        let lock = match fs::File::open(&path) {
            Ok(mut lock) => {
                take_lock(&mut lock, &path)?;
                Some(lock)
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => return Err(failed("opening", &path)(error)),
        };
        Ok(Self { root, is_read_only: true, dirs: Mutex::default(), _lock: lock })
    }

    fn keep_open(&self, path: &str) -> io::Result<()> {
        let dir = RealFile::open(OpenOptions::new().read(true), &self.root.join(path))?;
        self.dirs().insert(path.to_owned(), Arc::new(dir));
        Ok(())
    }

    fn dirs(&self) -> MutexGuard<'_, BTreeMap<String, Arc<RealFile>>> {
        // Every change is a single operation, so the map is consistent after a panic.
        self.dirs.lock()
    }

    fn writable_path(&self, path: &str) -> io::Result<PathBuf> {
        if self.is_read_only {
            return Err(io::ErrorKind::ReadOnlyFilesystem.into());
        }
        Ok(self.root.join(path))
    }
}

/// Locks the directory for this process. `tidings ps` takes the lock for a moment to see whether the
/// directory is in use, and a process that is exiting may still hold it. So this tries again.
fn take_lock(lock: &mut fs::File, path: &Path) -> Result<(), OpenError> {
    let mut result = lock.try_lock();
    for _ in 0..LOCK_RETRIES {
        if !matches!(result, Err(TryLockError::WouldBlock)) {
            break;
        }
        thread::park_timeout(LOCK_RETRY_INTERVAL);
        result = lock.try_lock();
    }
    match result {
        Ok(()) => Ok(()),
        Err(TryLockError::WouldBlock) => {
            let mut pid = String::new();
            let is_read = lock.read_to_string(&mut pid).is_ok() && !pid.is_empty();
            Err(OpenError::InUse { pid: if is_read { pid } else { "unknown".to_owned() } })
        }
        Err(TryLockError::Error(error)) => Err(failed("locking", path)(error)),
    }
}

impl Disk for RealDisk {
    fn create(&self, path: &str) -> io::Result<Arc<dyn File>> {
        let path = self.writable_path(path)?;
        let mut options = OpenOptions::new();
        options.read(true).write(true).create(true).truncate(true);
        Ok(Arc::new(RealFile::open(&options, &path)?))
    }

    fn open(&self, path: &str) -> io::Result<Arc<dyn File>> {
        let path = self.root.join(path);
        Ok(Arc::new(RealFile::open(
            OpenOptions::new().read(true).write(!self.is_read_only),
            &path,
        )?))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        fs::rename(self.writable_path(from)?, self.writable_path(to)?)
    }

    fn remove(&self, path: &str) -> io::Result<()> {
        fs::remove_file(self.writable_path(path)?)
    }

    fn sync_dir(&self, path: &str) -> io::Result<()> {
        let dir = self.dirs().get(path).cloned();
        match dir {
            Some(dir) => dir.sync_as_dir(),
            None => {
                fsync_dir(&self.writable_path(path)?)?;
                // A start syncs each directory, so later syncs need no new descriptor.
                self.keep_open(path)
            }
        }
    }

    fn make_dir(&self, path: &str) -> io::Result<()> {
        make_dirs(&self.writable_path("")?, Path::new(path), make_private_dir, fsync_dir)?;
        self.keep_open(path)
    }

    fn list(&self, path: &str) -> io::Result<Vec<String>> {
        let _refill = LOG.refill_on_drop();
        let entries = match LOG.open(|| fs::read_dir(self.root.join(path))) {
            Ok(entries) => entries,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            Err(error) => return Err(error),
        };
        let mut names = Vec::new();
        for entry in entries {
            let entry = entry?;
            if entry.file_type()?.is_file() {
                names.extend(entry.file_name().into_string());
            }
        }
        names.sort();
        Ok(names)
    }

    fn free_bytes(&self) -> io::Result<u64> {
        let stat = rustix::fs::statvfs(&self.root)?;
        Ok(stat.f_bavail.saturating_mul(stat.f_frsize))
    }

    #[expect(clippy::disallowed_methods, reason = "the real disk provides the wall time")]
    fn stamp(&self) -> Stamp {
        let now = std::time::SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let created_ms = u64::try_from(now.as_millis()).unwrap_or(u64::MAX);
        // The hasher's keys are random numbers from the kernel.
        let random = RandomState::new().hash_one(now.as_nanos());
        Stamp { salt: (random >> 32) as u32, created_ms }
    }
}

#[derive(Debug)]
struct RealFile {
    file: fs::File,
    /// The guard that refills the spare file descriptors. It is dropped after the file.
    _refill: Refill,
}

impl RealFile {
    fn open(options: &OpenOptions, path: &Path) -> io::Result<Self> {
        Ok(Self { file: LOG.open(|| options.open(path))?, _refill: LOG.refill_on_drop() })
    }

    fn sync_as_dir(&self) -> io::Result<()> {
        self.file.sync_all()
    }
}

/// Writes all parts although each call may write fewer bytes than requested. A short write is not
/// an error; the next call continues after it.
fn write_all(
    parts: &mut [IoSlice<'_>],
    mut at: u64,
    mut call: impl FnMut(&[IoSlice<'_>], u64) -> rustix::io::Result<usize>,
) -> io::Result<()> {
    let mut left = parts;
    IoSlice::advance_slices(&mut left, 0);
    while !left.is_empty() {
        let some = left.get(..PARTS_MAX).unwrap_or(left);
        match call(some, at) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(n_bytes) => {
                IoSlice::advance_slices(&mut left, n_bytes);
                at += n_bytes as u64;
            }
            Err(rustix::io::Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

/// Reads until the buffer is full or the file ends.
fn read_all(
    mut buffer: &mut [u8],
    mut at: u64,
    mut call: impl FnMut(&mut [u8], u64) -> io::Result<usize>,
) -> io::Result<usize> {
    let wanted = buffer.len();
    while !buffer.is_empty() {
        match call(buffer, at) {
            Ok(0) => break,
            Ok(n_bytes) => {
                buffer = buffer.get_mut(n_bytes..).unwrap_or_default();
                at += n_bytes as u64;
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(wanted - buffer.len())
}

impl File for RealFile {
    fn write_at(&self, parts: &mut [IoSlice<'_>], at: u64) -> io::Result<()> {
        write_all(parts, at, |some, at| rustix::io::pwritev(&self.file, some, at))
    }

    fn read_at(&self, buffer: &mut [u8], at: u64) -> io::Result<usize> {
        read_all(buffer, at, |buffer, at| self.file.read_at(buffer, at))
    }

    fn sync(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    fn len_bytes(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    fn set_len(&self, n_bytes: u64) -> io::Result<()> {
        self.file.set_len(n_bytes)
    }

    fn allocate(&self, n_bytes: u64) -> io::Result<bool> {
        use rustix::fs::{FallocateFlags, fallocate};
        use rustix::io::{Errno, retry_on_intr};

        match retry_on_intr(|| fallocate(&self.file, FallocateFlags::empty(), 0, n_bytes)) {
            Ok(()) => Ok(true),
            Err(Errno::OPNOTSUPP | Errno::NOSYS | Errno::INVAL) => Ok(false),
            #[cfg(target_os = "macos")]
            Err(Errno::NOTSUP) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    #[cfg(target_os = "linux")]
    fn drop_cache(&self) {
        // It is only advice. Without it, a read may check the cache instead of the device.
        let _ = rustix::fs::fadvise(&self.file, 0, None, rustix::fs::Advice::DontNeed);
    }
}

#[cfg(test)]
mod tests {
    use rustix::io::Errno;

    use super::*;

    /// If a process was killed between creating a directory and syncing its parent, the next
    /// process must sync it. Otherwise a power failure removes the directory with its contents.
    #[test]
    fn existing_directories_are_made_durable() {
        for is_there in [false, true] {
            let mut synced = Vec::new();
            let make =
                |_: &Path| if is_there { Err(io::ErrorKind::AlreadyExists.into()) } else { Ok(()) };
            let sync = |path: &Path| {
                synced.push(path.to_owned());
                Ok(())
            };
            make_dirs(Path::new("/data"), Path::new("ckpt/0"), make, sync).unwrap();
            assert_eq!(synced, [Path::new("/data"), Path::new("/data/ckpt")]);
        }
        let refused = |_: &Path| Err(io::ErrorKind::PermissionDenied.into());
        let made = make_dirs(Path::new("/"), Path::new("a"), refused, |_| Ok(()));
        assert_eq!(made.unwrap_err().kind(), io::ErrorKind::PermissionDenied);
    }

    /// Short or interrupted writes must not change the written bytes or their position. Covers
    /// several write sizes from one byte up.
    #[test]
    fn short_writes_are_continued() {
        let parts: Vec<Vec<u8>> = (0..2100_u32).map(|n| vec![n as u8; (n % 5) as usize]).collect();
        let whole = parts.concat();
        for taken in [1, 2, 3, 7, 100, 4096, usize::MAX] {
            let mut slices: Vec<_> = parts.iter().map(|part| IoSlice::new(part)).collect();
            let mut file = vec![0; 9];
            let mut n_calls = 0;
            let written = write_all(&mut slices, 9, |some, at| {
                assert!(some.len() <= PARTS_MAX);
                assert_eq!(at, file.len() as u64);
                n_calls += 1;
                if n_calls % 3 == 0 {
                    return Err(Errno::INTR);
                }
                let given: Vec<u8> = some.iter().flat_map(|part| part.iter().copied()).collect();
                let n_bytes = given.len().min(taken);
                file.extend(&given[..n_bytes]);
                Ok(n_bytes)
            });
            written.unwrap();
            assert_eq!(file[9..], whole, "{taken} bytes at a time");
        }
    }

    /// An error after a short write must fail the whole write.
    #[test]
    fn error_after_a_short_write_is_returned() {
        for (end, kind) in [
            (Err(Errno::IO), io::Error::from(Errno::IO).kind()),
            (Err(Errno::NOSPC), io::ErrorKind::StorageFull),
            (Ok(0), io::ErrorKind::WriteZero),
        ] {
            let mut answers = vec![end, Ok(5)];
            let error = write_all(&mut [IoSlice::new(b"0123456789")], 0, |_, _| {
                answers.pop().expect("no call after an error")
            });
            assert_eq!(error.unwrap_err().kind(), kind);
        }
    }

    /// Short reads must be continued, and read errors returned.
    #[test]
    fn short_reads_are_continued() {
        let file: Vec<u8> = (0..=255).collect();
        for taken in [1, 3, 64, 999] {
            let mut buffer = [0; 200];
            let mut n_calls = 0;
            let n_read = read_all(&mut buffer, 100, |buffer, at| {
                n_calls += 1;
                if n_calls % 2 == 0 {
                    return Err(io::ErrorKind::Interrupted.into());
                }
                let left = &file[at as usize..];
                let n_bytes = left.len().min(taken).min(buffer.len());
                buffer[..n_bytes].copy_from_slice(&left[..n_bytes]);
                Ok(n_bytes)
            });
            assert_eq!(n_read.unwrap(), 156);
            assert_eq!(buffer[..156], file[100..]);
        }
        let failed = read_all(&mut [0; 9], 0, |_, _| Err(Errno::IO.into()));
        assert_eq!(failed.unwrap_err().raw_os_error(), Some(Errno::IO.raw_os_error()));
    }
}
