//! Corruption that reads of a running node have found.
//!
//! Corruption is a read that fails. The read is remembered and repeated, also after a restart, so the
//! corruption ends when the data is repaired, when retention has deleted it, or when the disk returns the right bytes again.

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::mem;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use tidings_types::id::TopicId;
use tidings_types::offset::{LogIndex, Offset, Position};

use crate::archive_name::ArchiveName;
use crate::disk::Disk;
use crate::error::{ReadError, is_shortage};
use crate::small_file;

/// The file with the failed reads, next to IDENTITY. Each line is a read that has failed, and a crc32c follows.
const FILE: &str = "UNREADABLE";
/// The maximum number of failed reads of one kind, so that lasting corruption of one kind of file cannot hide other corruption.
/// Further reads are remembered when they fail again after a repair has made room.
const READS_MAX: usize = 8;

/// A read of the disk, with everything that is needed to repeat it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Read {
    Events { topic: TopicId, from: Offset, max_bytes: usize },
    StoredSince { topic: TopicId, since_ms: u64 },
    Entries { first: LogIndex, max_bytes: usize },
    Checkpoint { index: LogIndex },
    ArchiveFile { name: ArchiveName },
    Frames { from: Position },
    Retained { topic: TopicId, end: Offset },
    Store { at: u64, n_bytes: usize },
    Inventory,
    StoreFile,
}

impl fmt::Display for Read {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Events { topic, from, max_bytes } => {
                write!(f, "events {} {} {max_bytes}", topic.get(), from.get())
            }
            Self::StoredSince { topic, since_ms } => write!(f, "since {} {since_ms}", topic.get()),
            Self::Entries { first, max_bytes } => write!(f, "entries {} {max_bytes}", first.get()),
            Self::Checkpoint { index } => write!(f, "checkpoint {}", index.get()),
            Self::ArchiveFile { name } => write!(f, "archive {name}"),
            Self::Frames { from } => write!(f, "frames {from}"),
            Self::Retained { topic, end } => write!(f, "retained {} {end}", topic.get()),
            Self::Store { at, n_bytes } => write!(f, "store {at} {n_bytes}"),
            Self::Inventory => write!(f, "inventory"),
            Self::StoreFile => write!(f, "store"),
        }
    }
}

impl Read {
    pub(crate) const fn is_of_store(self) -> bool {
        matches!(self, Self::Store { .. } | Self::StoreFile)
    }

    pub(crate) fn parse(line: &str) -> Option<Self> {
        let index = |text: &str| text.parse().ok().map(LogIndex::new);
        Some(match *line.split(' ').collect::<Vec<_>>() {
            ["events", topic, from, max_bytes] => Self::Events {
                topic: TopicId::new(topic.parse().ok()?),
                from: Offset::new(from.parse().ok()?),
                max_bytes: max_bytes.parse().ok()?,
            },
            ["since", topic, since_ms] => Self::StoredSince {
                topic: TopicId::new(topic.parse().ok()?),
                since_ms: since_ms.parse().ok()?,
            },
            ["entries", first, max_bytes] => {
                Self::Entries { first: index(first)?, max_bytes: max_bytes.parse().ok()? }
            }
            ["checkpoint", at] => Self::Checkpoint { index: index(at)? },
            ["archive", name] => Self::ArchiveFile { name: name.parse().ok()? },
            ["frames", from] => Self::Frames { from: Position::new(from.parse().ok()?) },
            ["retained", topic, end] => Self::Retained {
                topic: TopicId::new(topic.parse().ok()?),
                end: Offset::new(end.parse().ok()?),
            },
            ["store", at, n_bytes] => {
                Self::Store { at: at.parse().ok()?, n_bytes: n_bytes.parse().ok()? }
            }
            ["inventory"] => Self::Inventory,
            ["store"] => Self::StoreFile,
            _ => return None,
        })
    }
}

/// The reads that have failed and have not succeeded since.
#[derive(Default)]
pub(crate) struct FailedReads {
    /// The failed reads, by the text of their error, which names the place of the corruption.
    reads: Mutex<BTreeMap<String, Read>>,
    /// Whether there are any. The replica asks at every heartbeat.
    is_corrupted: AtomicBool,
    /// The contents of the file; `None` until it is loaded. Held during I/O.
    saved: Mutex<Option<String>>,
    /// Why the file of the store must be replaced. Only the store can check that.
    store_file: Mutex<Option<String>>,
    /// Corrupted files that the start has dropped, because it could do without them.
    pub(crate) repaired: OnceLock<Vec<String>>,
}

impl FailedReads {
    pub(crate) fn is_corrupted(&self) -> bool {
        self.is_corrupted.load(Ordering::Relaxed)
    }

    pub(crate) fn errors(&self) -> Vec<String> {
        self.reads.lock().keys().cloned().collect()
    }

    pub(crate) fn reads(&self) -> Vec<Read> {
        self.reads.lock().values().copied().collect()
    }

    pub(crate) fn set_store_file(&self, why: Option<String>) {
        *self.store_file.lock() = why;
    }

    pub(crate) fn store_file(&self) -> Result<(), ReadError> {
        self.store_file.lock().clone().map_or(Ok(()), |why| Err(ReadError::CorruptedStore { why }))
    }

    /// Remembers a failed read and logs it, unless its error is known or is no corruption.
    pub(crate) fn add(&self, read: Read, error: &ReadError) {
        if !is_corruption(error) {
            return;
        }
        let read = match *error {
            ReadError::CorruptedArchive { name, .. } => Read::ArchiveFile { name },
            _ => read,
        };
        let mut reads = self.reads.lock();
        let error = error.to_string();
        let of_kind =
            reads.values().filter(|it| mem::discriminant(*it) == mem::discriminant(&read));
        if of_kind.count() < READS_MAX && !reads.contains_key(&error) {
            tracing::error!(error, "a read has found corruption");
            reads.insert(error, read);
            self.is_corrupted.store(true, Ordering::Relaxed);
        }
    }

    /// Repeats the chosen failed reads, and forgets those that succeed. Returns the error of one that still fails.
    pub(crate) fn repeat_some(
        &self,
        is_chosen: impl Fn(Read) -> bool,
        repeat: impl Fn(Read) -> Result<(), ReadError>,
    ) -> Option<ReadError> {
        let known = self.reads.lock().clone();
        let mut lasting = None;
        for (text, read) in known.into_iter().filter(|(_, read)| is_chosen(*read)) {
            match repeat(read) {
                Ok(()) | Err(ReadError::Purged { .. }) => {
                    let mut reads = self.reads.lock();
                    reads.remove(&text);
                    self.is_corrupted.store(!reads.is_empty(), Ordering::Relaxed);
                }
                Err(error) => lasting = Some(error),
            }
        }
        lasting
    }

    /// Repeats all failed reads, forgets the reads that succeed, and saves the others. The first
    /// call also repeats the reads that an earlier process has saved.
    pub(crate) fn recheck(
        &self,
        disk: &dyn Disk,
        repeat: impl Fn(Read) -> Result<(), ReadError>,
    ) -> io::Result<()> {
        let mut saved = self.saved.lock();
        self.repeat_some(|_| true, &repeat);
        if saved.is_none() {
            let bytes = small_file::read_checked(disk, FILE)?.unwrap_or_default();
            let text = saved.insert(String::from_utf8_lossy(&bytes).into_owned());
            for read in text.lines().filter_map(Read::parse) {
                if let Err(error) = repeat(read) {
                    self.add(read, &error);
                }
            }
        }
        let text: String = self.reads.lock().values().map(|read| format!("{read}\n")).collect();
        if saved.as_ref() != Some(&text) {
            if text.is_empty() {
                small_file::remove(disk, FILE).map(drop)?
            } else {
                small_file::replace_checked(disk, FILE, text.as_bytes())?
            }
            *saved = Some(text);
        }
        Ok(())
    }
}

/// Whether an error shows corruption. A bad sector or a lost file is corruption. A process without file descriptors or memory
/// is not.
pub(crate) fn is_corruption(error: &ReadError) -> bool {
    match error {
        ReadError::Corrupted { .. }
        | ReadError::CorruptedIndex { .. }
        | ReadError::Unreadable { .. }
        | ReadError::CorruptedCheckpoint { .. }
        | ReadError::CorruptedArchive { .. }
        | ReadError::CorruptedStore { .. }
        | ReadError::WrongFile { .. }
        | ReadError::Missing { .. } => true,
        ReadError::Purged { .. } => false,
        ReadError::Io { source, .. } => !is_shortage(source),
    }
}

#[cfg(test)]
mod tests {
    use rustix::io::Errno;

    use super::*;
    use crate::disk::MemoryDisk;

    fn failure(errno: Errno) -> ReadError {
        ReadError::Io { what: "reading".to_owned(), source: errno.into() }
    }

    /// A node that is short of file descriptors must not be declared corrupted, nor a corrupted node
    /// healthy.
    #[test]
    fn a_lack_of_resources_neither_begins_nor_ends_corruption() {
        let failed = FailedReads::default();
        let disk = MemoryDisk::new();
        let read = Read::Checkpoint { index: LogIndex::new(7) };
        failed.add(read, &failure(Errno::MFILE));
        assert!(!failed.is_corrupted());
        failed.add(read, &failure(Errno::IO));
        failed.recheck(&disk, |_| Err(failure(Errno::MFILE))).unwrap();
        assert!(failed.is_corrupted());
        let offset = Offset::new(0);
        let start = Offset::new(9);
        failed.recheck(&disk, |_| Err(ReadError::Purged { offset, start })).unwrap();
        assert!(!failed.is_corrupted());
        assert_eq!(disk.bytes(FILE), None);
    }

    #[test]
    fn every_kind_of_read_can_be_saved() {
        let first = LogIndex::new(7);
        let max_bytes = 9;
        let events = Read::Events { topic: TopicId::new(3), from: Offset::new(5), max_bytes };
        let since = Read::StoredSince { topic: TopicId::new(3), since_ms: 5 };
        let name =
            "0003-000000000005-000000000009-7-4-c8-64-00000000000000ab.events".parse().unwrap();
        let retained = Read::Retained { topic: TopicId::new(3), end: Offset::new(5) };
        for read in [
            events,
            since,
            Read::Entries { first, max_bytes },
            Read::Checkpoint { index: first },
            Read::ArchiveFile { name },
            Read::Frames { from: Position::new(8) },
            retained,
            Read::Store { at: 4096, n_bytes: 8192 },
        ] {
            assert_eq!(Read::parse(&read.to_string()), Some(read));
        }
    }
}
