//! Repairs of the archive, with a second archive as the peer.

use std::ops::Range;
use std::sync::Arc;

use tidings_types::erasure::{Erasure, ErasureCut, ErasureScope, KeyDigest};
use tidings_types::offset::Offset;

use crate::archive_index::{self, DIR};
use crate::compaction_test::{TOPIC, compact, kept, open, store, three_files};
use crate::support_test::{Model, Resumed, events, index, start, write};
use crate::{ArchiveName, Disk, ErasureFilter, MemoryDisk, Patch, Reader, Repaired, Suspect};

fn offsets(range: Range<u64>) -> Range<Offset> {
    Offset::new(range.start)..Offset::new(range.end)
}

fn path(reader: &Reader, name: ArchiveName) -> String {
    archive_index::path(reader.cluster(), name)
}

/// Flips a bit at this percentage of the size of the first file, and reads all of the file.
fn corrupt_first_file(disk: &MemoryDisk, reader: &Reader, percent: u64) {
    let name = reader.archive().files()[0];
    assert!(disk.flip(&path(reader, name), 8 * (name.n_bytes * percent / 100)));
    assert!(reader.archive().load(name).is_err());
}

/// The patch for the first suspect, with all that these peers have.
fn patch(reader: &Reader, peers: &[&Reader]) -> Patch {
    let archive = reader.archive();
    let mut patch = archive.salvage(archive.suspects()[0]).unwrap().unwrap();
    for peer in peers {
        for mut hole in patch.holes().to_vec() {
            while !patch.is_full()
                && let Some(block) = peer.read_intact(TOPIC, hole.clone(), 1).unwrap().pop()
            {
                hole.start = block.end();
                patch.add(&block);
            }
        }
    }
    patch
}

fn repair(reader: &Reader, patch: Patch) -> Repaired {
    reader.archive().repair(patch, &ErasureFilter::default()).unwrap()
}

#[test]
fn any_flipped_bit_is_repaired_to_the_same_bytes() {
    let peer = three_files(&MemoryDisk::new());
    for percent in 0..100 {
        let disk = MemoryDisk::new();
        let reader = three_files(&disk);
        corrupt_first_file(&disk, &reader, percent);
        assert_eq!(repair(&reader, patch(&reader, &[&peer])), Repaired::Wholly);
        assert!(!reader.is_corrupted() && reader.archive().suspects().is_empty(), "{percent}");
        assert_eq!(reader.archive().files(), peer.archive().files());
        assert_eq!(kept(&open(&disk.durable_copy())), kept(&peer));
    }
}

#[test]
fn file_that_is_corrupted_on_all_nodes_lacks_only_the_chunk_that_none_can_read() {
    let disks = [(); 3].map(|()| MemoryDisk::new());
    let [reader, same, other] = disks.each_ref().map(three_files);
    corrupt_first_file(&disks[0], &reader, 50);
    corrupt_first_file(&disks[1], &same, 50);
    corrupt_first_file(&disks[2], &other, 80);
    let mut lacking = patch(&reader, &[&same]);
    let [lost] = lacking.holes() else { panic!("{lacking:?}") };
    let lost = lost.clone();
    assert_eq!(lost.end.since(lost.start), 5);
    assert!(!lacking.is_worth_writing());
    let before = reader.read(TOPIC, Offset::ZERO, usize::MAX).unwrap();
    assert_eq!(before.last().unwrap().end(), lost.start, "a reader gets as far as the corruption");
    assert_eq!(patch(&reader, &[&same, &other]).holes(), []);

    assert!(!lacking.give_up(&(Offset::ZERO..lost.start)));
    assert!(lacking.give_up(&offsets(0..60)));
    repair(&reader, lacking);
    let expected: Vec<_> = (0..60).filter(|&it| !lost.contains(&Offset::new(it))).collect();
    assert_eq!(kept(&reader), expected);
}

#[test]
fn content_of_another_file_is_neither_served_nor_salvaged() {
    let disk = MemoryDisk::new();
    let reader = three_files(&disk);
    let [first, second, _] = reader.archive().files()[..] else { panic!() };
    disk.put(&path(&reader, second), 0, &disk.bytes(&path(&reader, first)).unwrap());
    let error = reader.read(TOPIC, second.first, 1).unwrap_err();
    assert!(error.to_string().ends_with("it has the content of another file"), "{error}");
    assert_eq!(patch(&reader, &[]).holes(), std::slice::from_ref(&(second.first..second.end)));
}

/// More files are lost than the node remembers as failed reads.
#[test]
fn every_lost_file_becomes_a_suspect_while_running_and_at_a_start() {
    let disk = MemoryDisk::new();
    let reader = open(&disk);
    (0..24).for_each(|number| store(&reader, 5 * number..5 * number + 5, |_| 1));
    for name in reader.archive().files().into_iter().step_by(2) {
        disk.lose(&path(&reader, name));
    }
    assert!(reader.check_inventory().is_err());
    assert_eq!(reader.archive().suspects().len(), 12);

    let archive = open(&disk.durable_copy()).archive();
    archive.suspect_missing_events([(TOPIC, offsets(0..120))].into_iter());
    let ranges: Vec<_> = archive.suspects().iter().map(Suspect::offsets).collect();
    assert_eq!(ranges, Vec::from_iter((0..12).map(|it| offsets(10 * it..10 * it + 5))));
}

/// A reader that is told that the topic ends would skip the events.
#[test]
fn lost_events_at_the_end_of_a_topic_are_an_error_until_they_are_repaired() {
    let peer = open(&MemoryDisk::new());
    store(&peer, 0..10, |_| 1);
    let reader = open(&MemoryDisk::new());
    store(&reader, 0..5, |_| 1);
    reader.archive().suspect_missing_events([(TOPIC, offsets(0..10))].into_iter());
    let n_blocks = |from| reader.read(TOPIC, Offset::new(from), 1).map(|blocks| blocks.len()).ok();
    assert_eq!([4, 5, 9, 10].map(n_blocks), [Some(1), None, None, Some(0)]);
    assert_eq!(repair(&reader, patch(&reader, &[&peer])), Repaired::Wholly);
    assert_eq!([4, 5, 9, 10].map(n_blocks), [Some(1), Some(1), Some(1), Some(0)]);
}

/// The log keeps its old events when a snapshot brings newer ones.
#[test]
fn lost_events_behind_those_of_the_log_become_a_suspect() {
    let Resumed { mut model, mut log, mut writer } = Model::resume(&MemoryDisk::new());
    let entry = events(1, &[(TOPIC.get(), 5)]);
    write(&mut log, &mut writer, vec![entry.clone()], None).unwrap();
    model.apply(&mut log, &entry);
    let archive = log.reader().archive();
    archive.suspect_missing_events([(TOPIC, offsets(0..5))].into_iter());
    assert_eq!(archive.suspects(), []);
    archive.suspect_missing_events([(TOPIC, offsets(0..10))].into_iter());
    assert_eq!(Vec::from_iter(archive.suspects().iter().map(Suspect::offsets)), [offsets(5..10)]);
}

/// Otherwise a seek to their time would settle them.
#[test]
fn a_search_by_time_does_not_jump_over_lost_events() {
    let reader = open(&MemoryDisk::new());
    store(&reader, 0..10, |_| 1);
    store(&reader, 15..25, |_| 1);
    reader.archive().suspect_missing_events([(TOPIC, offsets(0..30))].into_iter());
    let first_since = |ms| reader.first_stored_since(TOPIC, ms).map(|it| it.map(Offset::get)).ok();
    assert_eq!([5, 10, 20, 25].map(first_since), [Some(Some(5)), None, Some(Some(20)), None]);
    assert!(reader.has_stored_since(TOPIC, 25));

    let peer = open(&MemoryDisk::new());
    store(&peer, 0..30, |_| 1);
    assert_eq!([(); 2].map(|()| repair(&reader, patch(&reader, &[&peer]))), [Repaired::Wholly; 2]);
    assert_eq!([10, 25, 30].map(first_since), [Some(Some(10)), Some(Some(25)), Some(None)]);
    assert!(!reader.has_stored_since(TOPIC, 30));
}

/// The copy of the peer has more events than the corrupted file, which would therefore win against it.
#[test]
fn compacted_file_is_repaired_by_a_peer_that_has_not_compacted_whenever_the_power_fails() {
    let peer = three_files(&MemoryDisk::new());
    for n_changes in 0.. {
        let disk = MemoryDisk::new();
        let reader = three_files(&disk);
        compact(&reader, 60).unwrap();
        let compacted = kept(&reader);
        corrupt_first_file(&disk, &reader, 0);
        let first_try = patch(&reader, &[&peer]);
        disk.fail_after(n_changes);
        let is_complete = reader.archive().repair(first_try, &ErasureFilter::default()).is_ok();
        let reader = open(&disk.durable_copy());
        if reader.read(TOPIC, Offset::ZERO, 1).is_err() {
            assert!(!is_complete);
            repair(&reader, patch(&reader, &[&peer]));
        }
        assert!(compacted.iter().all(|offset| kept(&reader).contains(offset)), "{n_changes}");
        if is_complete {
            return assert!(n_changes > 3);
        }
    }
}

#[test]
fn old_versions_that_a_repair_has_fetched_are_compacted_again() {
    let peer = three_files(&MemoryDisk::new());
    let disk = MemoryDisk::new();
    let reader = three_files(&disk);
    compact(&reader, 60).unwrap();
    let compacted = kept(&reader);
    corrupt_first_file(&disk, &reader, 0);
    repair(&reader, patch(&reader, &[&peer]));
    compact(&reader, 60).unwrap();
    assert_eq!(kept(&reader), compacted);
}

#[test]
fn full_disk_leaves_the_corrupted_file_and_its_suspect() {
    let peer = three_files(&MemoryDisk::new());
    let disk = MemoryDisk::new();
    let reader = three_files(&disk);
    corrupt_first_file(&disk, &reader, 50);
    disk.set_free_bytes(0);
    assert!(reader.archive().repair(patch(&reader, &[&peer]), &ErasureFilter::default()).is_err());
    reader.archive().update(None).unwrap();
    assert_eq!(disk.list(DIR).unwrap().len(), 3);
    disk.set_free_bytes(u64::MAX / 2);
    assert_eq!(repair(&reader, patch(&reader, &[&peer])), Repaired::Wholly);
}

#[test]
fn many_missing_events_are_written_in_several_patches() {
    let peer = open(&MemoryDisk::new());
    store(&peer, 0..3_000, |_| 1);
    let reader = open(&MemoryDisk::new());
    reader.archive().suspect_missing_events([(TOPIC, offsets(0..3_000))].into_iter());
    let mut n_patches = 1;
    while repair(&reader, patch(&reader, &[&peer])) == Repaired::Partly {
        n_patches += 1;
    }
    assert_eq!((n_patches, kept(&reader).len()), (3, 3_000));
}

/// The peer has not applied the erasure, which comes while the events are being fetched.
#[test]
fn patch_loses_the_events_of_a_later_erasure_or_is_outdated_by_its_wipe() {
    let peer = open(&MemoryDisk::new());
    store(&peer, 0..10, |offset| 1 + offset % 2);
    let log = start(&MemoryDisk::new()).unwrap().log;
    let reader = log.reader();
    reader.archive().suspect_missing_events([(TOPIC, offsets(0..10))].into_iter());
    let erasure = Arc::new(Erasure {
        index: index(99),
        through: index(98),
        cut: ErasureCut::default(),
        scope: ErasureScope { keys: [KeyDigest::of(b"2")].into(), topics: None },
        ts_ms: 0,
        is_urgent: false,
    });
    let fetched = patch(&reader, &[&peer]);
    log.set_erasures(ErasureFilter::default());
    assert_eq!(repair(&reader, fetched), Repaired::Outdated);

    let fetched = patch(&reader, &[&peer]);
    log.erase(&erasure);
    assert_eq!(repair(&reader, fetched), Repaired::Wholly);
    assert_eq!(reader.archive().files()[0].n_events, 5);
}
