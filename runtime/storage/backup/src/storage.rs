//! Where the files of backups are kept: in a local directory, or in object storage.

use std::io::{self, Read, Seek, SeekFrom};

use tidings_log::{Disk, small_file};

/// The files of one backup location. Paths are relative to it, and `""` is the location itself.
pub trait Storage: Send + Sync {
    /// The sorted names of the files in a folder; empty if the folder does not exist.
    fn list(&self, folder: &str) -> io::Result<Vec<String>>;

    /// Reads a whole file; `None` if it does not exist.
    fn read(&self, path: &str) -> io::Result<Option<Vec<u8>>>;

    /// Opens a file, of which only small parts are read.
    fn open(&self, path: &str) -> io::Result<Box<dyn SeekableFile + '_>>;

    /// Whether a file exists, and can hold `n_bytes` of content.
    fn has(&self, path: &str, n_bytes: u64) -> bool;

    /// Writes a file durably. After a crash, the file is either complete or unchanged.
    fn write(&self, folder: &str, name: &str, bytes: &[u8]) -> io::Result<()>;

    /// Removes a file, if it exists. A crash may bring it back until its folder is synced.
    fn remove(&self, path: &str) -> io::Result<()>;

    /// Makes the names in a folder durable.
    fn sync(&self, folder: &str) -> io::Result<()>;
}

/// The result of [`Storage::open`].
pub trait SeekableFile: Read + Seek {}

impl<F: Read + Seek> SeekableFile for F {}

/// The path of a file in a folder.
pub fn path_of(folder: &str, name: &str) -> String {
    if folder.is_empty() { name.to_owned() } else { format!("{folder}/{name}") }
}

impl<D: Disk> Storage for D {
    fn list(&self, folder: &str) -> io::Result<Vec<String>> {
        Disk::list(self, folder)
    }

    fn read(&self, path: &str) -> io::Result<Option<Vec<u8>>> {
        small_file::read(self, path)
    }

    fn open(&self, path: &str) -> io::Result<Box<dyn SeekableFile + '_>> {
        let file = Disk::open(self, path)?;
        let n_bytes = file.len_bytes()?;
        Ok(Box::new(RangeReader::new(n_bytes, move |buffer, at| file.read_at(buffer, at))))
    }

    fn has(&self, path: &str, n_bytes: u64) -> bool {
        let found = Disk::open(self, path).and_then(|file| file.len_bytes());
        found.is_ok_and(|found| found == n_bytes)
    }

    fn write(&self, folder: &str, name: &str, bytes: &[u8]) -> io::Result<()> {
        if !folder.is_empty() {
            self.make_dir(folder)?;
        }
        small_file::replace(self, folder, name, &[bytes])
    }

    fn remove(&self, path: &str) -> io::Result<()> {
        small_file::remove(self, path).map(drop)
    }

    fn sync(&self, folder: &str) -> io::Result<()> {
        self.sync_dir(folder)
    }
}

/// A seekable file on top of a function that reads at a position.
pub(crate) struct RangeReader<F> {
    n_bytes: u64,
    position: u64,
    read_at: F,
}

impl<F: FnMut(&mut [u8], u64) -> io::Result<usize>> RangeReader<F> {
    pub(crate) const fn new(n_bytes: u64, read_at: F) -> Self {
        Self { n_bytes, position: 0, read_at }
    }
}

impl<F: FnMut(&mut [u8], u64) -> io::Result<usize>> Read for RangeReader<F> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if buffer.is_empty() || self.position >= self.n_bytes {
            return Ok(0);
        }
        let n_read = (self.read_at)(buffer, self.position)?;
        self.position += n_read as u64;
        Ok(n_read)
    }
}

impl<F> Seek for RangeReader<F> {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let position = match to {
            SeekFrom::Start(position) => Some(position),
            SeekFrom::End(distance) => self.n_bytes.checked_add_signed(distance),
            SeekFrom::Current(distance) => self.position.checked_add_signed(distance),
        };
        self.position = position.ok_or(io::ErrorKind::InvalidInput)?;
        Ok(self.position)
    }
}
