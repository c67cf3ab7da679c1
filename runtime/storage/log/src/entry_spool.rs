//! Holds the entries that a repair has fetched, in a file if they are too many for the memory.
//!
//! The file loses its name at once, so its space is free again with its last entry, or after a crash.

use std::io::{self, IoSlice};
use std::sync::Arc;

use tidings_types::offset::EntryId;

use crate::disk::{Disk, File};
use crate::entry::LogEntry;
use crate::error::OpenError;
use crate::segment;
use crate::survey::Survey;

/// A start removes this file if a crash has left it, like any unknown file beside the segments.
const PATH: &str = "log/fetched";

/// An entry for a gap of the log.
#[derive(Clone)]
pub struct FetchedEntry(Place);

#[derive(Clone)]
enum Place {
    Memory(LogEntry),
    File { file: Arc<dyn File>, at: u64, n_bytes: usize, crc: u32, id: EntryId, kind: u8 },
}

/// A temporary file for entries, which is created with its first entry.
pub struct EntrySpool {
    disk: Arc<dyn Disk>,
    file: Option<Arc<dyn File>>,
    end: u64,
}

impl From<LogEntry> for FetchedEntry {
    fn from(entry: LogEntry) -> Self {
        Self(Place::Memory(entry))
    }
}

impl FetchedEntry {
    /// The memory that it takes, in bytes.
    pub fn memory_bytes(&self) -> usize {
        match &self.0 {
            Place::Memory(entry) => size_of::<Self>() + entry.data.len(),
            Place::File { .. } => size_of::<Self>(),
        }
    }

    /// Returns the entry, blocking on the disk.
    ///
    /// # Errors
    /// If the disk does not return the bytes that were written.
    pub fn read(&self) -> Result<LogEntry, OpenError> {
        match self.0 {
            Place::Memory(ref entry) => Ok(entry.clone()),
            Place::File { ref file, at, n_bytes, crc, id, kind } => {
                let mut data = vec![0; n_bytes];
                file.read_at(&mut data, at).map_err(failed)?;
                if crc32c::crc32c(&data) != crc {
                    return Err(failed(io::Error::other("the disk has changed an entry")));
                }
                Ok(LogEntry { index: id.index, term: id.term, kind, data: data.into() })
            }
        }
    }
}

impl Survey {
    /// An empty spool on the disk of this log.
    pub fn spool(&self) -> EntrySpool {
        EntrySpool { disk: Arc::clone(&self.disk), file: None, end: 0 }
    }
}

impl EntrySpool {
    /// Writes the data of an entry to the file, blocking on the disk.
    ///
    /// # Errors
    /// If the disk fails or is full.
    pub fn put(&mut self, entry: &LogEntry) -> Result<FetchedEntry, OpenError> {
        let file = match &self.file {
            Some(file) => Arc::clone(file),
            None => self.create().map_err(failed)?,
        };
        let at = self.end;
        file.write_at(&mut [IoSlice::new(&entry.data)], at).map_err(failed)?;
        let n_bytes = entry.data.len();
        self.end += n_bytes as u64;
        let crc = crc32c::crc32c(&entry.data);
        Ok(FetchedEntry(Place::File { file, at, n_bytes, crc, id: entry.id(), kind: entry.kind }))
    }

    fn create(&mut self) -> io::Result<Arc<dyn File>> {
        self.disk.make_dir(segment::DIR)?;
        let file = self.disk.create(PATH)?;
        self.disk.remove(PATH)?;
        self.file = Some(Arc::clone(&file));
        Ok(file)
    }
}

fn failed(source: io::Error) -> OpenError {
    OpenError::Io { what: "holding the entries of peers in a file".to_owned(), source }
}
