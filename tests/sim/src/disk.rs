//! A disk that records which events are durable.
//!
//! It searches written data for event payloads. An event is durable once a sync of its file
//! succeeds. The checker compares this with the events that nodes acknowledge, without asking the
//! nodes.

use std::io::{self, IoSlice};
use std::sync::Arc;

use parking_lot::Mutex;
use tidings_log::MemoryDisk;
use tidings_log::disk::{Disk, File, Stamp};

use crate::payload;

/// A memory disk that records durable events. Clones share the disk.
#[derive(Clone)]
pub(crate) struct SimDisk {
    memory: MemoryDisk,
    synced: Arc<Mutex<Vec<u64>>>,
}

struct SimFile {
    memory: Arc<dyn File>,
    /// Whether it is a log file. Other files contain only copies of events.
    is_log: bool,
    unsynced: Mutex<Vec<u64>>,
    synced: Arc<Mutex<Vec<u64>>>,
}

impl SimDisk {
    pub(crate) fn new() -> Self {
        Self { memory: MemoryDisk::new(), synced: Arc::default() }
    }

    /// Copies the durable content to another disk.
    pub(crate) fn copy(&self) -> Self {
        Self { memory: self.memory.durable_copy(), synced: Arc::default() }
    }

    /// The underlying disk, for fault injection.
    pub(crate) const fn memory(&self) -> &MemoryDisk {
        &self.memory
    }

    pub(crate) fn n_free_bytes(&self) -> u64 {
        self.memory.free_bytes().expect("a memory disk always knows its free space")
    }

    /// Events that became durable since the last call.
    pub(crate) fn take_durable(&self) -> Vec<u64> {
        std::mem::take(&mut *self.synced.lock())
    }

    fn observe(&self, path: &str, memory: Arc<dyn File>) -> Arc<dyn File> {
        let is_log = path.starts_with("log/");
        let synced = Arc::clone(&self.synced);
        Arc::new(SimFile { memory, is_log, unsynced: Mutex::default(), synced })
    }
}

impl Disk for SimDisk {
    fn create(&self, path: &str) -> io::Result<Arc<dyn File>> {
        Ok(self.observe(path, self.memory.create(path)?))
    }

    fn open(&self, path: &str) -> io::Result<Arc<dyn File>> {
        Ok(self.observe(path, self.memory.open(path)?))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.memory.rename(from, to)
    }

    fn remove(&self, path: &str) -> io::Result<()> {
        self.memory.remove(path)
    }

    fn sync_dir(&self, path: &str) -> io::Result<()> {
        self.memory.sync_dir(path)
    }

    fn make_dir(&self, path: &str) -> io::Result<()> {
        self.memory.make_dir(path)
    }

    fn list(&self, path: &str) -> io::Result<Vec<String>> {
        self.memory.list(path)
    }

    fn free_bytes(&self) -> io::Result<u64> {
        self.memory.free_bytes()
    }

    fn stamp(&self) -> Stamp {
        self.memory.stamp()
    }
}

impl File for SimFile {
    fn write_at(&self, parts: &mut [IoSlice<'_>], at: u64) -> io::Result<()> {
        let mut events = Vec::new();
        if self.is_log {
            parts.iter().for_each(|part| events.extend(payload::events_in_write(part)));
        }
        self.memory.write_at(parts, at)?;
        self.unsynced.lock().append(&mut events);
        Ok(())
    }

    fn read_at(&self, buffer: &mut [u8], at: u64) -> io::Result<usize> {
        self.memory.read_at(buffer, at)
    }

    fn sync(&self) -> io::Result<()> {
        let mut unsynced = std::mem::take(&mut *self.unsynced.lock());
        // After a failed sync the kernel marks the pages as clean, so a later sync does not cover
        // them.
        self.memory.sync()?;
        self.synced.lock().append(&mut unsynced);
        Ok(())
    }

    fn len_bytes(&self) -> io::Result<u64> {
        self.memory.len_bytes()
    }

    fn set_len(&self, n_bytes: u64) -> io::Result<()> {
        self.memory.set_len(n_bytes)
    }
}

#[cfg(test)]
mod tests {
    use tidings_types::event::NewEvent;
    use tidings_types::id::{NodeId, ShardId, TopicId};
    use tidings_types::layout::entry::{EntryBuilder, SectionKind};
    use tidings_types::layout::frame::{FrameHeader, FrameKind};
    use tidings_types::layout::records::RecordsBuilder;
    use tidings_types::offset::{LogIndex, Position, Term};

    use super::*;

    fn compressed_frame(events: [u64; 3]) -> Vec<u8> {
        let mut records = RecordsBuilder::with_capacity(0);
        let mut entry = EntryBuilder::with_capacity(0);
        for event in events {
            let payload = &payload::encode(event, 1, 500);
            records.push(&NewEvent {
                id: "0",
                kind: "t.v1",
                key: b"k",
                time_ms: 5,
                headers: b"",
                payload,
            });
        }
        entry.push(SectionKind::Records, &records.finish_compressed(TopicId::new(1)));
        let body = entry.finish(NodeId::new(1), 5, 5);
        let header = FrameHeader {
            kind: FrameKind::Entry,
            flags: 0,
            shard: ShardId::new(0),
            term: Term::new(1),
            index: LogIndex::new(1),
            durable: Position::new(0),
            body_bytes: body.len() as u32,
        };
        let mut frame = [&header.encode(7, &body)[..], &body[..]].concat();
        frame.resize(FrameHeader::frame_bytes(body.len()), 0);
        frame
    }

    /// A start writes several frames as one part. Their compressed events must count, but only after the sync.
    #[test]
    fn compressed_events_of_a_rewritten_tail_become_durable() {
        let tail = [[1, 2, 3], [4, 5, 6]].map(compressed_frame).concat();
        assert!(payload::events_in(&tail).count() < 6, "the compression hides events");
        let disk = SimDisk::new();
        disk.make_dir("log").unwrap();
        let file = disk.create("log/0.seg").unwrap();
        file.write_at(&mut [IoSlice::new(&tail)], 0).unwrap();
        assert!(disk.take_durable().is_empty());
        file.sync().unwrap();
        assert_eq!(disk.take_durable(), [1, 2, 3, 4, 5, 6]);
    }
}
