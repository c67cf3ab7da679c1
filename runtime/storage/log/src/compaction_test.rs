//! Compressed archive files, gaps, and compaction.

use std::collections::BTreeMap;
use std::ops::Range;

use tidings_types::cell::mirror::Stamp;
use tidings_types::effect::OffsetRange;
use tidings_types::erasure::{Erasure, ErasureCut, ErasureScope, KeyDigest};
use tidings_types::event::NewEvent;
use tidings_types::id::{ProducerId, Sequence, TopicId};
use tidings_types::layout::headers::{put_mirrored, put_moved};
use tidings_types::layout::records::{Records, RecordsBuilder};
use tidings_types::offset::Offset;
use tidings_types::seam::{Rng, SplitMix};

use crate::archive_index::{self, DIR};
use crate::disk::{CrashOutcome, Survivors};
use crate::support_test::{index, start};
use crate::{ArchiveFile, Block, Compactor, Disk, MemoryDisk, ReadError, Reader};

pub(crate) const TOPIC: TopicId = TopicId::new(1);

pub(crate) fn open(disk: &MemoryDisk) -> Reader {
    start(disk).unwrap().log.reader()
}

/// Stores a file with blocks of five events. The id of an event is its offset, and the key 0 stands for no key.
pub(crate) fn store(reader: &Reader, offsets: Range<u64>, key_at: impl FnMut(u64) -> u64) {
    store_with_headers(reader, offsets, key_at, &[]);
}

fn store_with_headers(
    reader: &Reader,
    offsets: Range<u64>,
    mut key_at: impl FnMut(u64) -> u64,
    headers: &[u8],
) {
    let blocks = offsets.step_by(5).map(|first| {
        let mut builder = RecordsBuilder::with_capacity(0);
        for offset in first..first + 5 {
            let id = &offset.to_string();
            let key = key_at(offset).to_string();
            let key = key.trim_start_matches('0').as_bytes();
            let payload = &[7; 200];
            builder.push(&NewEvent { id, kind: "t.v1", key, time_ms: 5, headers, payload });
        }
        let records =
            Records::parse(builder.finish(TOPIC, ProducerId::NONE, Sequence::new(0))).unwrap();
        let offset_range = OffsetRange { topic: TOPIC, first: Offset::new(first), n_events: 5 };
        Block { offset_range, index: index(first), at: 9, stored_ms: first, records }
    });
    reader.archive().store(&blocks.collect::<Vec<_>>()).unwrap();
}

fn step(compactor: &mut Compactor, reader: &Reader, horizon: u64) -> Result<bool, ReadError> {
    compactor.step(&reader.archive(), &[(TOPIC, Offset::ZERO..Offset::new(horizon))].into())
}

/// Returns the number of steps.
pub(crate) fn compact(reader: &Reader, horizon: u64) -> Result<u32, ReadError> {
    let mut compactor = Compactor::default();
    let mut n_steps = 0;
    while step(&mut compactor, reader, horizon)? {
        n_steps += 1;
    }
    Ok(n_steps)
}

/// The offsets that have events. Each event must have kept its place in the log.
pub(crate) fn kept(reader: &Reader) -> Vec<u64> {
    let mut kept = Vec::new();
    let mut next = Offset::ZERO;
    while let Some(block) = reader.read(TOPIC, next, 1).unwrap().pop() {
        assert_eq!(block.offset_range.first, next);
        for (offset, event) in block.events() {
            assert_eq!(event.id(), offset.to_string());
            assert_eq!((block.index.get(), block.at), (offset.get() / 5 * 5, 9));
            kept.push(offset.get());
        }
        next = block.end();
    }
    kept
}

/// In a cell, each kind of reader must keep the newest event that it gets.
#[test]
fn moved_and_mirrored_events_replace_only_their_own_kind() {
    let reader = open(&MemoryDisk::new());
    let mut moved = Vec::new();
    put_moved(&[], Stamp::default(), &mut moved);
    let mut mirrored = Vec::new();
    put_mirrored(&[], &mut mirrored);
    store(&reader, 0..5, |_| 1);
    store_with_headers(&reader, 5..10, |_| 1, &mirrored);
    store_with_headers(&reader, 10..15, |_| 1, &moved);
    compact(&reader, 15).unwrap();
    assert_eq!(kept(&reader), [4, 9, 14]);
}

/// Sixty events in three files. Three keys take turns, and the offsets 7 and 37 have no key.
pub(crate) fn three_files(disk: &MemoryDisk) -> Reader {
    let reader = open(disk);
    for first in [0, 20, 40] {
        store(&reader, first..first + 20, |at| if at % 30 == 7 { 0 } else { 1 + at % 3 });
    }
    reader
}

#[test]
fn newest_keyless_and_unsettled_events_stay() {
    let disk = MemoryDisk::new();
    let reader = three_files(&disk);
    compact(&reader, 56).unwrap();
    assert_eq!(kept(&reader), [7, 37, 53, 54, 55, 56, 57, 58, 59]);
    assert_eq!(disk.list(DIR).unwrap().len(), 1, "small files are joined");
    let since = reader.first_stored_since(TOPIC, 20).unwrap().unwrap();
    assert!((8..=37).contains(&since.get()), "{since}");
    disk.crash();
    assert_eq!(compact(&open(&disk), 57).unwrap(), 0, "one event does not pay for a pass");
}

#[test]
fn seek_during_a_pass_keeps_the_events_that_are_left() {
    let reader = three_files(&MemoryDisk::new());
    let mut compactor = Compactor::default();
    while kept(&reader).len() == 60 {
        assert!(step(&mut compactor, &reader, 60).unwrap());
    }
    while step(&mut compactor, &reader, 10).unwrap() {}
    assert!(kept(&reader).into_iter().eq([7].into_iter().chain(20..60)));
}

/// There are more keys than one pass can index.
#[test]
fn hundred_versions_of_each_key_take_little_more_than_the_newest() {
    const N_KEYS: u64 = 20;
    let reader = open(&MemoryDisk::new());
    let mut rng = SplitMix::new(1);
    let mut newest = BTreeMap::new();
    for first in (0..100 * N_KEYS).step_by(50) {
        store(&reader, first..first + 50, |offset| {
            let key = 1 + rng.below(N_KEYS);
            newest.insert(key, offset);
            key
        });
        compact(&reader, first + 50).unwrap();
        let kept = kept(&reader);
        assert!(newest.values().all(|offset| kept.contains(offset)));
        assert!(kept.len() <= 2 * newest.len(), "{kept:?}");
    }
}

#[test]
fn crash_at_every_change_of_a_compaction_leaves_valid_files() {
    const KEPT: [u64; 5] = [7, 37, 57, 58, 59];
    let before = MemoryDisk::new();
    three_files(&before);
    for n_changes in 0.. {
        for names in [Survivors::Nothing, Survivors::Some, Survivors::All] {
            let disk = before.durable_copy();
            let reader = open(&disk);
            disk.fail_after(n_changes);
            let is_complete = compact(&reader, 60).is_ok();
            disk.crash_as(CrashOutcome { bytes: Survivors::Torn, names, seed: n_changes });
            let reader = open(&disk);
            let survivors = kept(&reader);
            if is_complete {
                assert_eq!(survivors, KEPT);
                return assert!(n_changes > 15);
            }
            assert!(KEPT.iter().all(|offset| survivors.contains(offset)));
            compact(&reader, 60).unwrap();
            assert_eq!((kept(&reader), disk.list(DIR).unwrap().len()), (KEPT.to_vec(), 1));
        }
    }
}

/// The receiver may have its other events from a replica that has other gaps.
#[test]
fn export_has_exactly_the_requested_offsets() {
    let reader = three_files(&MemoryDisk::new());
    compact(&reader, 60).unwrap();
    for (first, end, n_events) in [(3, 40, 2), (10, 20, 0), (58, 60, 2)] {
        let file = reader.export(TOPIC, Offset::new(first)..Offset::new(end), usize::MAX).unwrap();
        let name = ArchiveFile::parse(file.bytes().clone()).unwrap().0.name();
        assert_eq!((name.first.get(), name.end.get(), name.n_events), (first, end, n_events));
    }
}

/// The chunk is corrupted after the first read, so only a reader that does not decompress it again gets to its end.
#[test]
fn small_reads_decompress_a_chunk_once() {
    let disk = MemoryDisk::new();
    let reader = open(&disk);
    store(&reader, 0..5, |_| 1);
    compact(&reader, 5).unwrap();
    let [name] = reader.archive().files()[..] else { panic!() };
    assert!(name.n_bytes < name.uncompressed_bytes);
    assert!(reader.read(TOPIC, Offset::ZERO, 1).unwrap()[0].is_gap());
    assert!(disk.flip(&archive_index::path(reader.cluster(), name), 8 * (name.n_bytes - 20)));
    assert!(reader.read(TOPIC, Offset::new(4), 1).is_ok());
    assert!(reader.read(TOPIC, Offset::new(4), 1).is_err());
}

#[test]
fn wrong_uncompressed_size_is_refused() {
    let reader = three_files(&MemoryDisk::new());
    let file = reader.export(TOPIC, Offset::ZERO..Offset::new(5), 1).unwrap();
    for (n_bytes, why) in [(u32::MAX, "exceeds the limit"), (9, "cannot be decompressed")] {
        let mut bytes = file.bytes().to_vec();
        bytes[44..48].copy_from_slice(&n_bytes.to_le_bytes());
        let crc = crc32c::crc32c(&bytes[8..48]);
        bytes[4..8].copy_from_slice(&crc.to_le_bytes());
        assert!(ArchiveFile::parse(bytes.into()).unwrap_err().why.ends_with(why));
    }
}

/// The events of the first file are corrupted, so a wipe that read them would fail.
#[test]
fn wipe_reads_only_the_files_with_an_erased_key() {
    let disk = MemoryDisk::new();
    let log = start(&disk).unwrap().log;
    let reader = log.reader();
    store(&reader, 0..10, |_| 1);
    store(&reader, 10..20, |offset| 1 + offset % 2);
    store(&reader, 20..30, |_| 3);
    let before = reader.archive().files();
    assert!(disk.flip(&archive_index::path(reader.cluster(), before[0]), 800));
    let scope = ErasureScope { keys: [KeyDigest::of(b"2")].into(), topics: None };
    let through = index(98);
    let index = index(99);
    log.erase(
        &Erasure { index, through, cut: ErasureCut::default(), scope, ts_ms: 0, is_urgent: true }
            .into(),
    );
    let mut next = Some(Default::default());
    while let Some(from) = next {
        next = reader.wipe_archive_file(from).unwrap();
    }
    let after = reader.archive().files();
    assert_eq!((after[0], after[1].n_events, after[2]), (before[0], 5, before[2]));
}
