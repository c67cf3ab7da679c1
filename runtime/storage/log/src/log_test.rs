//! Tests of reading events by offset, from memory and disk, across restarts and purges.

use tidings_types::id::TopicId;
use tidings_types::offset::{EntryId, Offset};

use crate::block::{DiskSpace, TailRead};
use crate::disk::{Disk, MemoryDisk};
use crate::entry::LogEntry;
use crate::error::{OpenError, ReadError, WriteError};
use crate::fill_throttle::{FillSpeed, FillThrottle};
use crate::log::Log;
use crate::open::OpenedLog;
use crate::options::LogOptions;
use crate::segment::path;
use crate::support_test::{
    Model, Resumed, SEGMENT, events, hard_state, index, plain, start, start_with, stored_ms_of,
    term, write,
};
use crate::writer::Writer;

/// Writes and applies entries with events of two topics, over several segments.
fn publish(model: &mut Model, log: &mut Log, writer: &mut Writer, n_entries: u64) {
    for number in model.applied.get() + 1..=model.applied.get() + n_entries {
        let topics: &[_] = if number % 3 == 0 { &[(1, 2), (2, 1)] } else { &[(1, 5)] };
        let entry = events(number, topics);
        write(log, writer, vec![entry.clone()], Some(hard_state(1, number))).unwrap();
        model.apply(log, &entry);
        writer.prepare().unwrap();
    }
}

fn files(disk: &MemoryDisk, suffix: &str) -> Vec<String> {
    let names = disk.list("log").unwrap();
    names.into_iter().filter(|name| name.ends_with(suffix)).collect()
}

/// Every event must be readable: from the tail, from disk, after a full replay, and after a restart
/// from a checkpoint, whose local part contains the index of segments without an index file.
#[test]
fn events_are_readable_from_memory_and_disk() {
    let disk = MemoryDisk::new();
    let Resumed { mut model, mut log, mut writer } = Model::resume(&disk);
    publish(&mut model, &mut log, &mut writer, 400);
    assert!(files(&disk, ".idx").len() > 1);
    model.check(&log, false);
    model.check(&log, true);

    let Resumed { model: again, log, .. } = Model::resume(&disk);
    assert_eq!(again.ids, model.ids);
    model.check(&log, false);

    let Resumed { mut model, mut log, mut writer } = Model::resume(&disk);
    model.checkpoint(&disk, &mut log).unwrap();
    publish(&mut model, &mut log, &mut writer, 7);
    let opened = start(&disk).unwrap();
    assert_eq!(opened.replay.count(), 7);
    let Resumed { model: again, log, .. } = Model::resume(&disk);
    assert_eq!(again.ids, model.ids);
    model.check(&log, true);
}

/// The size of the tail is limited, but entries must stay in it until they are persisted and
/// applied.
#[test]
fn tail_is_limited_but_keeps_unapplied_entries() {
    let disk = MemoryDisk::new();
    let options = LogOptions { tail_bytes_max: 4096, ..LogOptions::small(SEGMENT) };
    let OpenedLog { mut log, mut writer, .. } = start_with(&disk, options).unwrap();
    let mut model = Model::default();
    let entries: Vec<LogEntry> = (1..=40).map(|number| events(number, &[(1, 3)])).collect();
    write(&mut log, &mut writer, entries.clone(), None).unwrap();
    assert_eq!(log.entry(index(1)).as_ref(), entries.first());
    for entry in &entries {
        model.apply(&mut log, entry);
    }
    assert_eq!(log.entry(index(1)), None);
    assert_eq!(log.entry(index(40)).as_ref(), entries.last());
    assert_eq!(log.term(index(1)), Some(term(1)));
    let reader = log.reader();
    assert_eq!(reader.read_tail(TopicId::new(1), Offset::new(0), 99), TailRead::Miss);
    assert!(matches!(reader.read_tail(TopicId::new(1), Offset::new(118), 99), TailRead::Hit(_)));
    model.check(&log, false);

    // Unpersisted entries stay in the tail, whatever their size.
    let job = log.append((41..=90).map(|number| plain(number, 1, 1000)).collect(), None);
    assert!(log.entry(index(41)).is_some());
    log.persisted(&writer.write(vec![job]).unwrap());
    assert!(log.entry(index(41)).is_some());
    log.applied(index(90));
    assert_eq!(log.entry(index(41)), None);
}

#[test]
fn the_tail_releases_the_entries_that_everyone_has_passed() {
    let disk = MemoryDisk::new();
    let options = LogOptions { tail_bytes_max: 64 << 10, ..LogOptions::small(SEGMENT) };
    let OpenedLog { mut log, mut writer, .. } = start_with(&disk, options).unwrap();
    let mut model = Model::default();
    let entries: Vec<LogEntry> = (1..=60).map(|number| events(number, &[(1, 3)])).collect();
    write(&mut log, &mut writer, entries.clone(), None).unwrap();
    let oldest = |log: &Log| (1..).find(|&number| log.entry(index(number)).is_some()).unwrap();
    log.release_tail(index(60), |_| false);
    assert_eq!(oldest(&log), 1, "nothing is applied");
    for entry in &entries {
        model.apply(&mut log, entry);
    }

    log.release_tail(index(5), |_| false);
    assert_eq!(oldest(&log), 6, "a follower needs the rest");
    log.release_tail(index(60), |events| events.end() > Offset::new(31));
    assert_eq!(oldest(&log), 11, "a group needs the rest");
    let reader = log.reader();
    assert_eq!(reader.read_tail(TopicId::new(1), Offset::new(29), 99), TailRead::Miss);
    assert!(matches!(reader.read_tail(TopicId::new(1), Offset::new(30), 99), TailRead::Hit(_)));

    log.release_tail(index(60), |_| false);
    assert!((40..58).contains(&oldest(&log)), "the newest entries stay: {}", oldest(&log));
    model.check(&log, false);
}

/// Entries with single small events need more memory for their bookkeeping than for their data.
#[test]
fn the_limit_of_the_tail_covers_the_overhead_of_small_entries() {
    let disk = MemoryDisk::new();
    let mut model = Model::default();
    let options = LogOptions { tail_bytes_max: 8192, ..LogOptions::small(SEGMENT) };
    let OpenedLog { mut log, mut writer, .. } = start_with(&disk, options).unwrap();
    let entries: Vec<LogEntry> = (1..=60).map(|number| events(number, &[(1, 1), (2, 1)])).collect();
    write(&mut log, &mut writer, entries.clone(), None).unwrap();
    for entry in &entries {
        model.apply(&mut log, entry);
    }
    let kept = (1..=60).filter_map(|number| log.entry(index(number)));
    let overhead = size_of::<LogEntry>() + 2 * size_of::<crate::block::Block>();
    let n_bytes: usize = kept.map(|entry| entry.data.len() + overhead).sum();
    assert!((2048..=8192).contains(&n_bytes), "{n_bytes}");
}

/// A read must start with the requested event and stop near the limit, even if the limit is tiny.
#[test]
fn reads_are_limited_and_contain_the_requested_event() {
    let disk = MemoryDisk::new();
    let Resumed { mut model, mut log, mut writer } = Model::resume(&disk);
    publish(&mut model, &mut log, &mut writer, 20);
    let topic = TopicId::new(1);
    let reader = log.reader();
    let blocks = reader.read_disk(topic, Offset::new(7), 1).unwrap();
    assert_eq!(blocks.len(), 1);
    assert_eq!(blocks[0].offset_range.first, Offset::new(5));
    assert_eq!(reader.read_tail(topic, Offset::new(7), 1), TailRead::Hit(blocks));
    assert_eq!(reader.read_disk(topic, Offset::new(0), 1 << 20).unwrap().len(), 20);
    assert_eq!(reader.read_disk(TopicId::new(9), Offset::new(0), 99).unwrap(), []);
    assert_eq!(reader.durable(), writer.durable());
}

/// Groups keep events for as long as their keys are blocked, and count only their size. So an event
/// from disk must keep neither the rest of its entry alive nor the buffer of the read.
#[test]
fn small_event_from_disk_does_not_keep_the_buffer_of_its_read() {
    let disk = MemoryDisk::new();
    let Resumed { mut model, mut log, mut writer } = Model::resume(&disk);
    let entry = events(1, &[(1, 1), (2, 300)]);
    write(&mut log, &mut writer, vec![entry.clone()], None).unwrap();
    model.apply(&mut log, &entry);
    let blocks = log.reader().read_disk(TopicId::new(1), Offset::ZERO, 1 << 20).unwrap();
    let payload = blocks[0].event(Offset::ZERO).unwrap().payload_bytes();
    drop(blocks);
    // The last owner of a buffer takes all of it over, from its own start on.
    let kept_bytes = payload.try_into_mut().unwrap().capacity();
    assert!(kept_bytes < 100, "{kept_bytes} bytes");
}

/// An index file that does not fit to its neighbouring segments must be rebuilt, even if its crcs
/// match. The test shifts its entries.
#[test]
fn index_file_that_contradicts_the_log_is_rebuilt() {
    let disk = MemoryDisk::new();
    let Resumed { mut model, mut log, mut writer } = Model::resume(&disk);
    publish(&mut model, &mut log, &mut writer, 300);
    let idx = files(&disk, ".idx");
    let path = format!("log/{}", idx.last().unwrap());
    let whole = disk.bytes(&path).unwrap();
    for shift in [1_u64, u64::MAX] {
        let mut shifted = whole.clone();
        // First index, highest index, and start of the only run.
        for at in [24, 32, 88] {
            let number = u64::from_le_bytes(whole[at..at + 8].try_into().unwrap());
            let number = number.wrapping_add(shift);
            shifted[at..at + 8].copy_from_slice(&number.to_le_bytes());
        }
        let n_topics = u32::from_le_bytes(whole[72..76].try_into().unwrap()) as usize;
        let crc = crc32c::crc32c(&shifted[8..88 + 16 + n_topics * 24]);
        shifted[4..8].copy_from_slice(&crc.to_le_bytes());
        disk.put(&path, 0, &shifted);
        let Resumed { model: again, log, .. } = Model::resume(&disk);
        assert_eq!(again.ids, model.ids);
        model.check(&log, true);
    }
}

/// A start does not read old segments. It must not make the node forget their corruption, and a purge of
/// the segment ends the corruption.
#[test]
fn corruption_outlasts_a_restart_and_ends_with_its_segment() {
    let disk = MemoryDisk::new();
    let Resumed { mut model, mut log, mut writer } = Model::resume(&disk);
    publish(&mut model, &mut log, &mut writer, 500);
    model.checkpoint(&disk, &mut log).unwrap();
    assert!(disk.flip(&path(0), 8 * SEGMENT / 2));
    let reader = log.reader();
    assert!(reader.read_entries(index(1), usize::MAX).is_err());
    reader.recheck_corruption().unwrap();
    let found = reader.corruption();
    assert!(matches!(&*found, [error] if error.starts_with("segment 0 is corrupted")), "{found:?}");

    drop((log, writer));
    let Resumed { mut log, mut writer, .. } = Model::resume(&disk);
    let reader = log.reader();
    reader.recheck_corruption().unwrap();
    assert_eq!(reader.corruption(), found);
    let purge = log.purge(index(500));
    log.persisted(&writer.write(vec![purge]).unwrap());
    reader.recheck_corruption().unwrap();
    assert!(!reader.is_corrupted());
}

/// A corrupted index file must be rebuilt, from an older checkpoint or by a full replay.
#[test]
fn corrupted_index_file_is_rebuilt() {
    let disk = MemoryDisk::new();
    let Resumed { mut model, mut log, mut writer } = Model::resume(&disk);
    publish(&mut model, &mut log, &mut writer, 200);
    model.checkpoint(&disk, &mut log).unwrap();
    publish(&mut model, &mut log, &mut writer, 300);
    model.checkpoint(&disk, &mut log).unwrap();
    let idx = files(&disk, ".idx");
    let newest = format!("log/{}", idx.last().unwrap());
    let whole = disk.bytes(&newest).unwrap();

    disk.put(&newest, 30, &[0xEE]);
    let opened = start(&disk).unwrap();
    assert_eq!(opened.log.reader().repaired_files(), std::slice::from_ref(&newest));
    assert_eq!(opened.checkpoint.unwrap().index, index(200));
    let Resumed { model: again, log, mut writer } = Model::resume(&disk);
    assert_eq!(again.ids, model.ids);
    model.check(&log, true);
    writer.prepare().unwrap();
    assert_eq!(disk.bytes(&newest).unwrap(), whole);

    // Part b is only read on demand. The reader must report the corruption, and the next start rebuild
    // the file. This byte is among the sections of the first topic.
    assert!(disk.flip(&newest, 8 * 400));
    let Resumed { log, .. } = Model::resume(&disk);
    let reader = log.reader();
    let topic = TopicId::new(1);
    let failed =
        (0..2000).map(|at| reader.read_disk(topic, Offset::new(at), 1)).find_map(|read| read.err());
    assert!(matches!(failed, Some(ReadError::CorruptedIndex { .. })));
    assert!(reader.is_corrupted());
    drop(log);
    let Resumed { log, .. } = Model::resume(&disk);
    model.check(&log, true);

    let first = format!("log/{}", idx.first().unwrap());
    disk.lose(&first);
    let opened = start(&disk).unwrap();
    assert_eq!(opened.checkpoint, None);
    let Resumed { model: again, log, .. } = Model::resume(&disk);
    assert_eq!(again.ids, model.ids);
    model.check(&log, true);
}

/// A corrupted checkpoint must be replaced by an older one, or by a full replay. If the entries for a
/// replay are purged, the start must be refused.
#[test]
fn start_falls_back_from_a_corrupted_checkpoint() {
    let disk = MemoryDisk::new();
    let Resumed { mut model, mut log, mut writer } = Model::resume(&disk);
    for _ in 0..2 {
        publish(&mut model, &mut log, &mut writer, 100);
        model.checkpoint(&disk, &mut log).unwrap();
    }
    let names = disk.list("ckpt/0").unwrap();
    let started_at = |disk: &MemoryDisk| start(disk).unwrap().checkpoint.map(|found| found.index);
    assert_eq!(started_at(&disk), Some(index(200)));
    for (name, left) in [(&names[1], Some(index(100))), (&names[0], None)] {
        assert!(disk.flip(&format!("ckpt/0/{name}"), 777));
        // A purge up to a corrupted checkpoint would make the next start impossible.
        let counted_on: Vec<_> = left.into_iter().collect();
        assert_eq!(start(&disk).unwrap().log.checkpoints(), counted_on);
        assert_eq!(started_at(&disk), left);
        assert_eq!(Model::resume(&disk).model.ids, model.ids);
    }
    let job = log.purge(index(100));
    writer.write(vec![job]).unwrap();
    assert!(matches!(start(&disk), Err(OpenError::MissingCheckpoint { .. })));
}

/// A purge must remove whole segments, oldest first. The Heads of later segments repeat the state
/// that must survive.
#[test]
fn purge_removes_whole_segments_that_are_not_needed() {
    let disk = MemoryDisk::new();
    let Resumed { mut model, mut log, mut writer } = Model::resume(&disk);
    publish(&mut model, &mut log, &mut writer, 300);
    model.checkpoint(&disk, &mut log).unwrap();
    publish(&mut model, &mut log, &mut writer, 5);
    let before = files(&disk, ".seg").len();
    let bytes_before = log.reader().log_bytes();
    let job = log.purge(index(300));
    let done = writer.write(vec![job]).unwrap();
    log.persisted(&done);
    assert_eq!(files(&disk, ".seg").len(), before, "files are removed in the background");
    writer.prepare().unwrap();
    assert!(files(&disk, ".seg").len() < before);
    assert!(files(&disk, ".seg").first().unwrap().as_str() > "0000000000000000.seg");
    assert!(log.reader().log_bytes() < bytes_before);
    assert_eq!(
        (log.first_index(), log.purged()),
        (index(301), EntryId { index: index(300), term: term(1) })
    );
    assert_eq!(log.term(index(299)), None);

    let reader = log.reader();
    match reader.read_disk(TopicId::new(1), Offset::new(0), 99) {
        Err(ReadError::Purged { start, .. }) => assert!(start > Offset::new(0)),
        other => panic!("{other:?}"),
    }
    let opened = start(&disk).unwrap();
    assert_eq!(opened.purged, EntryId { index: index(300), term: term(1) });
    assert_eq!(opened.hard_state, hard_state(1, 305));
    assert_eq!(opened.log.term(index(300)), Some(term(1)));
    assert_eq!(opened.replay.count(), 5);

    let lost = disk.durable_copy();
    for name in lost.list("ckpt/0").unwrap() {
        lost.lose(&format!("ckpt/0/{name}"));
    }
    assert!(matches!(start(&lost), Err(OpenError::MissingCheckpoint { .. })));
    // Segments whose removal a crash prevented are removed at the next start. A lost segment must
    // be detected.
    let first = files(&disk, ".seg").remove(0);
    publish(&mut model, &mut log, &mut writer, 200);
    disk.lose(&format!("log/{first}"));
    assert!(matches!(start(&disk), Err(OpenError::MissingSegment { .. })));
}

/// A full disk must be reported step by step, and only be an error once no prepared segment is
/// left.
#[test]
fn full_disk_is_reported_before_writes_fail() {
    let disk = MemoryDisk::new();
    let OpenedLog { mut log, mut writer, .. } = start(&disk).unwrap();
    writer.prepare().unwrap();
    disk.set_free_bytes(SEGMENT / 2);
    let reader = log.reader();
    assert_eq!(reader.space(), DiskSpace::Available);
    let mut seen = vec![DiskSpace::Available];
    let mut number = 0;
    let error = loop {
        number += 1;
        let entries = vec![plain(number, 1, 4000)];
        if let Err(error) = write(&mut log, &mut writer, entries, None) {
            break error;
        }
        writer.prepare().unwrap();
        if seen.last() != Some(&reader.space()) {
            seen.push(reader.space());
        }
    };
    assert!(matches!(error, WriteError::StorageFull));
    assert_eq!(seen, [DiskSpace::Available, DiskSpace::PublishPaused, DiskSpace::DeliveryPaused]);
    assert!(disk.bytes(&format!("{}.tmp", path(3))).is_none());

    // After space is freed, a restart and its maintenance tasks return to normal.
    disk.set_free_bytes(10 * SEGMENT);
    let OpenedLog { mut writer, log, .. } = start(&disk).unwrap();
    writer.prepare().unwrap();
    assert_eq!(writer.space(), DiskSpace::Available);
    assert_eq!(log.last_index(), index(number - 1));
}

#[test]
fn freed_disk_space_ends_the_shortage() {
    let disk = MemoryDisk::new();
    let OpenedLog { mut writer, .. } = start(&disk).unwrap();
    disk.set_free_bytes(SEGMENT / 2);
    writer.prepare().unwrap();
    assert_eq!(writer.space(), DiskSpace::DeliveryPaused);
    disk.set_free_bytes(10 * SEGMENT);
    writer.prepare().unwrap();
    assert_eq!(writer.space(), DiskSpace::Available);
}

/// A shortage must last until all wanted segments are prepared, and fills must not pause
/// meanwhile. The test frees the disk space step by step.
#[test]
fn shortage_ends_only_with_all_segments_prepared() {
    let disk = MemoryDisk::new();
    let OpenedLog { mut log, mut writer, .. } = start(&disk).unwrap();
    let mut number = 0;
    let mut space_after_try = |writer: &mut Writer| {
        let mut seen = Vec::new();
        writer.try_again();
        for _ in 0..2 {
            number += 1;
            write(&mut log, writer, vec![plain(number, 1, 9)], None).unwrap();
            seen.push(writer.space());
            for task in writer.tasks() {
                let shared = writer.shared().clone();
                let throttle = FillThrottle::background(&shared.gauge);
                let is_urgent = throttle.speed(0, 100).unwrap() == FillSpeed::Behind;
                assert_eq!(is_urgent, writer.space() != DiskSpace::Available);
                writer.done(task.run(&shared, &throttle).unwrap());
            }
            seen.push(writer.space());
        }
        seen
    };
    let delivery_paused = DiskSpace::DeliveryPaused;
    let publish_paused = DiskSpace::PublishPaused;
    let available = DiskSpace::Available;
    disk.set_free_bytes(SEGMENT / 2);
    assert_eq!(
        space_after_try(&mut writer),
        [available, delivery_paused, delivery_paused, delivery_paused]
    );
    assert!(writer.has_to_wait());
    assert_eq!(space_after_try(&mut writer), [delivery_paused; 4]);
    disk.set_free_bytes(SEGMENT + SEGMENT / 2);
    assert_eq!(
        space_after_try(&mut writer),
        [delivery_paused, publish_paused, publish_paused, publish_paused]
    );
    assert_eq!(space_after_try(&mut writer), [publish_paused; 4]);
    disk.set_free_bytes(SEGMENT + SEGMENT / 2);
    assert_eq!(space_after_try(&mut writer), [publish_paused, available, available, available]);
    assert!(!writer.has_to_wait());
}

/// An attempt that must fail must not use up the remaining disk space. All changes fail meanwhile.
#[test]
fn segment_is_not_created_without_enough_disk_space() {
    let disk = MemoryDisk::new();
    let options = LogOptions { free_bytes_kept: 1000, ..LogOptions::small(SEGMENT) };
    let OpenedLog { mut writer, .. } = start_with(&disk, options).unwrap();
    disk.set_free_bytes(2 * SEGMENT - 1);
    disk.fail_after(0);
    writer.prepare().unwrap();
    assert_eq!(writer.space(), DiskSpace::DeliveryPaused);
    assert_eq!(disk.free_bytes().unwrap(), 2 * SEGMENT - 1);
    disk.fail_after(u64::MAX);
    disk.set_free_bytes(2 * SEGMENT);
    writer.prepare().unwrap();
    assert_eq!(writer.space(), DiskSpace::PublishPaused);
    assert_eq!(disk.free_bytes().unwrap(), SEGMENT, "a purge can copy the events of a segment");
}

/// All jobs of a batch must share one fdatasync.
#[test]
fn batch_needs_one_sync() {
    let disk = MemoryDisk::new();
    let OpenedLog { mut log, mut writer, .. } = start(&disk).unwrap();
    writer.prepare().unwrap();
    let before = disk.n_syncs();
    let jobs = (1..=20).map(|number| log.append(vec![plain(number, 1, 100)], None)).collect();
    let done = writer.write(jobs).unwrap();
    assert_eq!((done.job, disk.n_syncs()), (19, before + 1));
    log.persisted(&done);
    writer.idle_mark().unwrap();
    assert_eq!(disk.n_syncs(), before + 1);
}

/// An entry must not get the position of the entry that it replaced before it was persisted.
#[test]
fn late_confirmation_of_a_replaced_entry_is_ignored() {
    let disk = MemoryDisk::new();
    let OpenedLog { mut log, mut writer, .. } = start(&disk).unwrap();
    let old = log.append(vec![events(1, &[(1, 1)])], None);
    let entry = LogEntry { term: term(2), ..events(1, &[(1, 4)]) };
    let new = log.append(vec![entry.clone()], None);
    log.persisted(&writer.write(vec![old]).unwrap());
    log.persisted(&writer.write(vec![new]).unwrap());
    let mut model = Model::default();
    model.apply(&mut log, &entry);
    model.check(&log, true);
    assert_eq!(log.entry(index(1)), Some(entry));
}

#[test]
#[should_panic(expected = "was already applied")]
fn applied_entry_is_never_replaced() {
    let disk = MemoryDisk::new();
    let OpenedLog { mut log, mut writer, .. } = start(&disk).unwrap();
    write(&mut log, &mut writer, vec![plain(1, 1, 9)], None).unwrap();
    log.applied(index(1));
    log.append(vec![plain(1, 2, 9)], None);
}

#[test]
#[should_panic(expected = "leaves a gap")]
fn append_rejects_gaps() {
    let OpenedLog { mut log, .. } = start(&MemoryDisk::new()).unwrap();
    log.append(vec![plain(2, 1, 9)], None);
}

#[test]
fn checkpoint_resets_the_bytes_since_it() {
    let disk = MemoryDisk::new();
    let OpenedLog { mut log, .. } = start_with(&disk, LogOptions::small(SEGMENT)).unwrap();
    log.append((1..=3).map(|number| plain(number, 1, 600 << 10)).collect(), None);
    assert!(log.bytes_since_checkpoint() >= 1800 << 10);
    log.checkpointed(index(2));
    assert_eq!(log.bytes_since_checkpoint(), (600 << 10) + 48);
    log.checkpointed(index(3));
    assert_eq!(log.bytes_since_checkpoint(), 0);
}

/// Term, vote, commit and purge must survive even if every segment with their frames is removed,
/// because each Head repeats them.
#[test]
fn heads_preserve_the_state_of_purged_segments() {
    let disk = MemoryDisk::new();
    let Resumed { mut model, mut log, mut writer } = Model::resume(&disk);
    write(&mut log, &mut writer, vec![events(1, &[(1, 1)])], Some(hard_state(7, 1))).unwrap();
    model.apply(&mut log, &events(1, &[(1, 1)]));
    let fill = |model: &mut Model, log: &mut Log, writer: &mut Writer| {
        for number in model.applied.get() + 1..=model.applied.get() + 400 {
            let entry = events(number, &[(1, 5)]);
            write(log, writer, vec![entry.clone()], None).unwrap();
            model.apply(log, &entry);
            writer.prepare().unwrap();
        }
    };
    fill(&mut model, &mut log, &mut writer);
    model.checkpoint(&disk, &mut log).unwrap();
    let purged = model.applied;
    let job = log.purge(purged);
    log.persisted(&writer.write(vec![job]).unwrap());
    fill(&mut model, &mut log, &mut writer);
    // The segment with the Purge frame is removed too, because its entries are below a second
    // purge.
    model.checkpoint(&disk, &mut log).unwrap();
    let job = log.purge(index(purged.get() + 300));
    log.persisted(&writer.write(vec![job]).unwrap());
    fill(&mut model, &mut log, &mut writer);
    assert!(files(&disk, ".seg").first().unwrap().as_str() > "0000000000000003.seg");
    disk.crash();
    let opened = start(&disk).unwrap();
    assert_eq!(opened.hard_state, hard_state(7, 1));
    assert_eq!(opened.purged, EntryId { index: index(purged.get() + 300), term: term(1) });
}

/// Stored times step back again and again. The search must find the first event at or after each time:
/// in memory, and after a restart in index files and in the checkpoint.
#[test]
fn events_are_found_by_unordered_stored_times() {
    let disk = MemoryDisk::new();
    let Resumed { mut model, mut log, mut writer } = Model::resume(&disk);
    publish(&mut model, &mut log, &mut writer, 400);
    model.checkpoint(&disk, &mut log).unwrap();
    assert!(!files(&disk, ".idx").is_empty());
    let Resumed { log: restarted, .. } = Model::resume(&disk.durable_copy());
    for (&topic, ids) in &model.ids {
        let entry_of = |id: &String| id.split('-').next().unwrap().parse().unwrap();
        let times: Vec<u64> = ids.iter().map(entry_of).map(stored_ms_of).collect();
        for reader in [log.reader(), restarted.reader()] {
            for since_ms in (0..6_000).step_by(10) {
                let first = times.iter().position(|&stored_ms| since_ms <= stored_ms);
                let found = reader.first_stored_since(topic, since_ms).unwrap();
                assert_eq!(found, first.map(|idx| Offset::new(idx as u64)), "{since_ms}");
            }
            assert_eq!(reader.read(topic, Offset::ZERO, 1).unwrap()[0].stored_ms, times[0]);
        }
    }
}
