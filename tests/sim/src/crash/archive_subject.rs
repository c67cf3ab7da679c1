//! Crash subject: an archive whose files are stored, compacted and rewritten.
//!
//! After a crash, each stored offset must have its event or a gap. A gap needs a reason, and the events that were
//! removed before the crash must stay removed.

use std::collections::BTreeSet;

use tidings_log::{Archive, Block, Compactor, Disk, MemoryDisk, Reader};
use tidings_types::effect::OffsetRange;
use tidings_types::event::NewEvent;
use tidings_types::id::{ProducerId, Sequence, TopicId};
use tidings_types::layout::records::{Records, RecordsBuilder};
use tidings_types::offset::{LogIndex, Offset};

use crate::crash::subject::{CrashSubject, Ending, Starts, Stop};

const TOPIC: TopicId = TopicId::new(1);
/// The keys that the events take in turn.
const KEYS: [&str; 5] = ["a", "", "b", ERASED, "c"];
const ERASED: &str = "erased";
const FILE_EVENTS: u32 = 8;
/// Steps of a complete run.
const STEPS: u64 = 3;

#[derive(Default)]
pub(crate) struct ArchiveSubject {
    starts: Starts,
    /// The end of the acknowledged events.
    end: Offset,
    /// The offsets that were gaps after a complete step.
    gaps: BTreeSet<u64>,
}

impl CrashSubject for ArchiveSubject {
    fn run(&mut self, disk: &MemoryDisk, _: Ending) -> Result<(), Stop> {
        let reader = self.starts.open(disk)?.log.reader();
        (0..STEPS).try_for_each(|_| self.step(disk, &reader))
    }

    fn restart(&mut self, disk: &MemoryDisk) -> Result<(), Stop> {
        let reader = self.starts.open(disk)?.log.reader();
        self.compare(&reader)?;
        self.step(disk, &reader)
    }
}

impl ArchiveSubject {
    fn step(&mut self, disk: &MemoryDisk, reader: &Reader) -> Result<(), Stop> {
        let archive = reader.archive();
        for _ in 0..2 {
            let block = block(self.end);
            let end = block.end();
            archive.store(&[block])?;
            self.end = end;
        }
        let mut compactor = Compactor::default();
        while compactor.step(&archive, &[(TOPIC, Offset::ZERO..self.end)].into())? {}
        erase(&archive)?;
        self.gaps.extend((0..self.end.get()).filter(|&offset| key_at(offset) == ERASED));
        self.gaps = self.compare(reader)?;
        let files = disk.list("archive")?;
        if files.iter().filter(|name| name.ends_with(".events")).count() != archive.files().len() {
            return Err(Stop::wrong(format!("a replaced file is left among {files:?}")));
        }
        Ok(())
    }

    /// Returns the offsets that are gaps.
    fn compare(&self, reader: &Reader) -> Result<BTreeSet<u64>, Stop> {
        let mut gaps = BTreeSet::new();
        for offset in 0..self.end.get() {
            let blocks = reader.read_disk(TOPIC, Offset::new(offset), 1)?;
            let block = blocks.first().ok_or_else(|| Stop::wrong(format!("{offset} is gone")))?;
            let key = key_at(offset);
            let event = block.event(Offset::new(offset));
            let is_replaced = !key.is_empty() && offset + (KEYS.len() as u64) < self.end.get();
            match event {
                Some(event) if event.id() == offset.to_string() && !self.gaps.contains(&offset) => {
                }
                None if is_replaced || key == ERASED => _ = gaps.insert(offset),
                _ => return Err(Stop::wrong(format!("offset {offset} has {event:?}"))),
            }
        }
        Ok(gaps)
    }
}

fn erase(archive: &Archive) -> Result<(), Stop> {
    let edit = |block: Block| block.retain(|_, event| event.key() != ERASED.as_bytes());
    let mut next = Some(Offset::ZERO);
    while let Some(from) = next {
        next = archive.rewrite(TOPIC, from, edit)?;
    }
    Ok(())
}

fn key_at(offset: u64) -> &'static str {
    KEYS.get(offset as usize % KEYS.len()).expect("the index is below the length")
}

fn block(first: Offset) -> Block {
    let mut builder = RecordsBuilder::with_capacity(0);
    for offset in first.get()..first.get() + u64::from(FILE_EVENTS) {
        let id = &offset.to_string();
        let key = key_at(offset).as_bytes();
        builder.push(&NewEvent { id, kind: "t.v1", key, time_ms: 5, headers: b"", payload: b"{}" });
    }
    let section = builder.finish(TOPIC, ProducerId::NONE, Sequence::new(0));
    let records = Records::parse(section).expect("it was just encoded");
    let offset_range = OffsetRange { topic: TOPIC, first, n_events: FILE_EVENTS };
    Block { offset_range, index: LogIndex::new(first.get()), at: 0, stored_ms: 5, records }
}
