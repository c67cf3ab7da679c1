//! The storage backend through which redb uses a file of the node's disk.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::{fmt, io};

use tidings_log::page_file::PageFile;
use tidings_log::{ReadError, Reader};

/// A flush syncs after this many bytes. One large sync would delay the syncs of the log on the same device.
const SYNC_EVERY_BYTES: usize = 1 << 20;

/// One use of a file by redb. Clones share it.
#[derive(Clone)]
pub(crate) struct Backend(Arc<Shared>);

struct Shared {
    pages: PageFile,
    /// Remembers the reads that fail.
    reader: Reader,
    is_writable: AtomicBool,
    unsynced_bytes: AtomicUsize,
    /// Shared by all uses of the file.
    sync_error: Arc<OnceLock<String>>,
}

impl Backend {
    pub(crate) fn new(pages: PageFile, reader: Reader) -> Self {
        Self::with(pages, reader, Arc::default())
    }

    fn with(pages: PageFile, reader: Reader, sync_error: Arc<OnceLock<String>>) -> Self {
        let unsynced_bytes = AtomicUsize::new(0);
        Self(Arc::new(Shared {
            pages,
            reader,
            is_writable: true.into(),
            unsynced_bytes,
            sync_error,
        }))
    }

    /// Another use of the same file.
    pub(crate) fn reopen(&self) -> Self {
        Self::with(self.0.pages.clone(), self.0.reader.clone(), Arc::clone(&self.0.sync_error))
    }

    pub(crate) fn drop_cache(&self) {
        self.0.pages.drop_cache();
    }

    /// From now on, the file stays as it is.
    pub(crate) fn stop_writing(&self) {
        self.0.is_writable.store(false, Relaxed);
    }

    /// Why a sync has failed. Nothing is written after that.
    pub(crate) fn sync_error(&self) -> Option<&String> {
        self.0.sync_error.get()
    }

    fn is_writable(&self) -> bool {
        self.0.is_writable.load(Relaxed)
    }

    fn writable(&self) -> io::Result<&PageFile> {
        match self.is_writable() && self.sync_error().is_none() {
            true => Ok(&self.0.pages),
            false => Err(io::ErrorKind::ReadOnlyFilesystem.into()),
        }
    }
}

impl redb::StorageBackend for Backend {
    fn len(&self) -> io::Result<u64> {
        self.0.pages.len_bytes()
    }

    fn read(&self, at: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.0.reader.read_store(&self.0.pages, buffer, at).map_err(|error| match error {
            ReadError::DamagedStore { why } => io::Error::new(io::ErrorKind::InvalidData, why),
            error => io::Error::other(error),
        })
    }

    fn set_len(&self, n_bytes: u64) -> io::Result<()> {
        self.writable()?.set_len(n_bytes)?;
        // Otherwise a crash could leave any length between the old and the new length.
        self.sync_data()
    }

    fn sync_data(&self) -> io::Result<()> {
        if !self.is_writable() {
            return Ok(());
        }
        self.0.unsynced_bytes.store(0, Relaxed);
        self.writable()?.sync().inspect_err(|error| {
            self.0.sync_error.get_or_init(|| error.to_string());
        })
    }

    fn write(&self, at: u64, bytes: &[u8]) -> io::Result<()> {
        // redb writes its header whenever it opens a file that was not closed, also for reading.
        if at == 0 && !self.is_writable() {
            return Ok(());
        }
        self.writable()?.write_at(bytes, at)?;
        let n_unsynced = self.0.unsynced_bytes.fetch_add(bytes.len(), Relaxed) + bytes.len();
        if SYNC_EVERY_BYTES <= n_unsynced { self.sync_data() } else { Ok(()) }
    }
}

impl fmt::Debug for Backend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Backend").finish_non_exhaustive()
    }
}
