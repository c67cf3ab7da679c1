//! A writable view of a backup directory that leaves the directory itself unchanged.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Cursor};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;
use tidings_backup::{BackupDirectory, SeekableFile, Storage, path_of};

use crate::error::MigrateError;

/// Writes go to a temporary file, and hide the files with the same paths below.
pub(crate) struct Overlay {
    below: Arc<dyn Storage>,
    spool: File,
    written: Mutex<Written>,
}

#[derive(Default)]
struct Written {
    by_path: BTreeMap<String, Extent>,
    spool_bytes: u64,
}

/// Where a file's bytes are in the spool.
#[derive(Clone, Copy)]
struct Extent {
    start: u64,
    n_bytes: usize,
}

impl Overlay {
    /// A view of `below` whose temporary file is in the directory `scratch`.
    pub(crate) fn over(
        below: &BackupDirectory,
        scratch: &Path,
    ) -> Result<BackupDirectory, MigrateError> {
        let spool = tempfile::tempfile_in(scratch).map_err(MigrateError::Scratch)?;
        let overlay = Self { below: Arc::clone(below.storage()), spool, written: Mutex::default() };
        Ok(BackupDirectory::new(Arc::new(overlay)))
    }

    fn extent(&self, path: &str) -> Option<Extent> {
        self.written.lock().by_path.get(path).copied()
    }

    fn read_extent(&self, extent: Extent) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; extent.n_bytes];
        self.spool.read_exact_at(&mut bytes, extent.start)?;
        Ok(bytes)
    }
}

impl Storage for Overlay {
    fn list(&self, folder: &str) -> io::Result<Vec<String>> {
        let mut names = BTreeSet::from_iter(self.below.list(folder)?);
        for path in self.written.lock().by_path.keys() {
            let (parent, name) = path.rsplit_once('/').unwrap_or(("", path));
            if parent == folder {
                names.insert(name.to_owned());
            }
        }
        Ok(names.into_iter().collect())
    }

    fn read(&self, path: &str) -> io::Result<Option<Vec<u8>>> {
        match self.extent(path) {
            Some(extent) => self.read_extent(extent).map(Some),
            None => self.below.read(path),
        }
    }

    fn open(&self, path: &str) -> io::Result<Box<dyn SeekableFile + '_>> {
        match self.extent(path) {
            Some(extent) => Ok(Box::new(Cursor::new(self.read_extent(extent)?))),
            None => self.below.open(path),
        }
    }

    fn has(&self, path: &str, n_bytes: u64) -> bool {
        match self.extent(path) {
            Some(extent) => extent.n_bytes as u64 == n_bytes,
            None => self.below.has(path, n_bytes),
        }
    }

    fn write(&self, folder: &str, name: &str, bytes: &[u8]) -> io::Result<()> {
        let mut written = self.written.lock();
        let extent = Extent { start: written.spool_bytes, n_bytes: bytes.len() };
        self.spool.write_all_at(bytes, extent.start)?;
        written.spool_bytes += bytes.len() as u64;
        written.by_path.insert(path_of(folder, name), extent);
        Ok(())
    }

    fn remove(&self, _path: &str) -> io::Result<()> {
        Err(io::ErrorKind::ReadOnlyFilesystem.into())
    }

    /// An interrupted migration starts over, so nothing here needs to be durable.
    fn sync(&self, _folder: &str) -> io::Result<()> {
        Ok(())
    }
}
