//! The storage backend through which redb uses a file of the node's disk.
//!
//! redb hands over its pages one by one, in the order of a hash table. They wait here for the next sync, so that
//! neighbours share a write, and each page of checksums is written once.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::{fmt, io};

use parking_lot::{Mutex, RwLock};
use tidings_log::page_file::{NewPage, PAGE_BYTES, PageFile};
use tidings_log::{ReadError, Reader};
use tidings_types::id::ClusterId;

/// The number of pages after which a flush syncs. One large sync would delay the syncs of the log on the same device.
const SYNC_EVERY_PAGES: usize = (1 << 20) / PAGE_BYTES as usize;
/// The most pages of rows that one transaction of a flush changes, however large the cache is. At its commit, all of
/// them wait here.
pub(crate) const TRANSACTION_BYTES_MAX: usize = if cfg!(test) { 4 << 20 } else { 64 << 20 };
/// The capacity for the other pages of a transaction, such as branches.
const UNWRITTEN_SPARE_BYTES: usize = 4 << 20;

/// One use of a file by redb. Clones share it.
#[derive(Clone)]
pub(crate) struct Backend(Arc<Shared>);

struct Shared {
    pages: PageFile,
    /// The reader of the log, which remembers the reads that fail.
    reader: Reader,
    /// The memory that redb may use for the pages of this file.
    cache_bytes: usize,
    is_writable: AtomicBool,
    is_readable: AtomicBool,
    defers_header: AtomicBool,
    deferred_header: Mutex<Option<Vec<u8>>>,
    /// The pages that wait for their write, by position. A page leaves only once the file has it.
    unwritten: RwLock<BTreeMap<u64, NewPage>>,
    /// The lock that is held while pages are added or written, because redb can also hand over pages on the thread of a
    /// reader.
    writing: Mutex<()>,
    n_unsynced_pages: AtomicUsize,
    /// The error of a failed sync, shared by all uses of the file.
    sync_error: Arc<OnceLock<String>>,
}

impl Backend {
    pub(crate) fn new(pages: PageFile, reader: Reader, cache_bytes: usize) -> Self {
        Self::with(pages, reader, cache_bytes, Arc::default())
    }

    fn with(
        pages: PageFile,
        reader: Reader,
        cache_bytes: usize,
        sync_error: Arc<OnceLock<String>>,
    ) -> Self {
        Self(Arc::new(Shared {
            pages,
            reader,
            cache_bytes,
            is_writable: true.into(),
            is_readable: true.into(),
            defers_header: false.into(),
            deferred_header: Mutex::default(),
            unwritten: RwLock::default(),
            writing: Mutex::default(),
            n_unsynced_pages: AtomicUsize::new(0),
            sync_error,
        }))
    }

    /// Another use of the same file.
    pub(crate) fn reopen(&self) -> Self {
        let Shared { pages, reader, cache_bytes, sync_error, .. } = &*self.0;
        Self::with(pages.clone(), reader.clone(), *cache_bytes, Arc::clone(sync_error))
    }

    pub(crate) fn cache_bytes(&self) -> usize {
        self.0.cache_bytes
    }

    pub(crate) fn cluster(&self) -> ClusterId {
        self.0.reader.cluster()
    }

    pub(crate) fn drop_cache(&self) {
        self.0.pages.drop_cache();
    }

    /// Ends the writes of this use. From now on, the file stays as it is.
    pub(crate) fn stop_writing(&self) {
        self.0.is_writable.store(false, Relaxed);
    }

    /// Ends the writes and the reads of this use, because another use moves the pages.
    pub(crate) fn stop_using(&self) {
        self.stop_writing();
        self.0.is_readable.store(false, Relaxed);
    }

    /// Why a sync has failed. Nothing is written after that.
    pub(crate) fn sync_error(&self) -> Option<&String> {
        self.0.sync_error.get()
    }

    /// Sets whether the header is deferred. While this is set, a header is written only after the pages of its commit
    /// are durable. A compaction commits in one phase. After a crash, redb would read its unfinished pages, which look
    /// like corruption.
    pub(crate) fn defer_header(&self, defers_header: bool) {
        self.0.defers_header.store(defers_header, Relaxed);
    }

    /// Whether redb has handed over pages before its commit, because they exceed its cache.
    pub(crate) fn has_unwritten_pages(&self) -> bool {
        !self.0.unwritten.read().is_empty()
    }

    /// The maximum number of pages that wait: a little more than the pages of one transaction of a flush.
    fn unwritten_pages_max(&self) -> usize {
        let transaction_bytes = TRANSACTION_BYTES_MAX.min(self.0.cache_bytes / 2);
        (transaction_bytes + UNWRITTEN_SPARE_BYTES) / PAGE_BYTES as usize
    }

    /// Queues the pages of a write, and returns the number of pages that wait.
    fn add_unwritten(&self, bytes: &[u8], at: u64) -> usize {
        let _writing = self.0.writing.lock();
        let mut pages = self.0.unwritten.write();
        pages.extend(NewPage::split(bytes, at));
        pages.len()
    }

    /// Writes the pages that wait. Reads of other pages go on meanwhile. After a failure the pages still wait, so no
    /// sync succeeds without them.
    fn write_unwritten(&self) -> io::Result<()> {
        let _writing = self.0.writing.lock();
        if self.has_unwritten_pages() {
            self.write_sorted(&self.0.unwritten.read().values().collect::<Vec<_>>())?;
            self.0.unwritten.write().clear();
        }
        Ok(())
    }

    fn write_sorted(&self, pages: &[&NewPage]) -> io::Result<()> {
        for pages in pages.chunks(SYNC_EVERY_PAGES) {
            self.writable()?.write_pages(pages)?;
            let n_unsynced = self.0.n_unsynced_pages.fetch_add(pages.len(), Relaxed) + pages.len();
            if n_unsynced >= SYNC_EVERY_PAGES {
                self.sync_pages()?;
            }
        }
        self.writable()?.write_checksums(pages)
    }

    fn sync_pages(&self) -> io::Result<()> {
        if !self.is_writable() {
            return Ok(());
        }
        self.0.n_unsynced_pages.store(0, Relaxed);
        self.writable()?.sync().inspect_err(|error| {
            self.0.sync_error.get_or_init(|| error.to_string());
        })
    }

    fn is_writable(&self) -> bool {
        self.0.is_writable.load(Relaxed)
    }

    fn writable(&self) -> io::Result<&PageFile> {
        if self.is_writable() && self.sync_error().is_none() {
            Ok(&self.0.pages)
        } else {
            Err(io::ErrorKind::ReadOnlyFilesystem.into())
        }
    }
}

impl redb::StorageBackend for Backend {
    fn len(&self) -> io::Result<u64> {
        self.0.pages.len_bytes()
    }

    fn read(&self, at: u64, buffer: &mut [u8]) -> io::Result<()> {
        if !self.0.is_readable.load(Relaxed) {
            return Err(io::Error::other("its compaction has failed"));
        }
        let is_unwritten =
            self.0.unwritten.read().range(at..at + buffer.len() as u64).next().is_some();
        if is_unwritten {
            self.write_unwritten()?;
        }
        self.0.reader.read_store(&self.0.pages, buffer, at).map_err(|error| match error {
            ReadError::CorruptedStore { why } => io::Error::new(io::ErrorKind::InvalidData, why),
            error => io::Error::other(error),
        })
    }

    fn set_len(&self, n_bytes: u64) -> io::Result<()> {
        self.write_unwritten()?;
        self.writable()?.set_len(n_bytes)?;
        // Otherwise a crash could leave any length between the old and the new length.
        self.sync_pages()
    }

    fn sync_data(&self) -> io::Result<()> {
        self.write_unwritten()?;
        self.sync_pages()?;
        let Some(header) = self.0.deferred_header.lock().take() else { return Ok(()) };
        self.writable()?.write_header(&header)?;
        self.sync_pages()
    }

    fn write(&self, at: u64, bytes: &[u8]) -> io::Result<()> {
        // redb writes its header whenever it opens a file that was not closed, also for reading.
        if at == 0 && !self.is_writable() {
            return Ok(());
        }
        if at == 0 && self.0.defers_header.load(Relaxed) {
            *self.0.deferred_header.lock() = Some(bytes.to_vec());
            return Ok(());
        }
        let file = self.writable()?;
        if at == 0 {
            return file.write_header(bytes);
        }
        let is_full = self.add_unwritten(bytes, at) >= self.unwritten_pages_max();
        if is_full { self.write_unwritten() } else { Ok(()) }
    }
}

impl fmt::Debug for Backend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Backend").finish_non_exhaustive()
    }
}
