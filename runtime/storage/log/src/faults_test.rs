//! Tests of disk faults: failing calls, full disks and lost files.

use std::io::ErrorKind;

use tidings_types::id::TopicId;
use tidings_types::offset::Offset;

use crate::block::DiskSpace;
use crate::disk::{CrashOutcome, Disk, DiskCall, Fault, MemoryDisk, Survivors};
use crate::entry::LogEntry;
use crate::error::{OpenError, ReadError, WriteError};
use crate::open::OpenedLog;
use crate::segment::path;
use crate::support_test::{Model, Resumed, SEGMENT, events, index, plain, replayed, start, write};

/// Opens the log, restores all replayed entries, and returns the next index.
fn reopen(disk: &MemoryDisk) -> (OpenedLog, u64) {
    let mut opened = start(disk).unwrap();
    let entries: Vec<LogEntry> = opened.replay.by_ref().map(Result::unwrap).collect();
    opened.log.restore(entries);
    let next = opened.log.last_index().get() + 1;
    (opened, next)
}

/// `fdatasync` fails once or always. No batch in it or after it may be acknowledged, and a restart
/// must find everything that was acknowledged before. Covers each sync of a run.
#[test]
fn no_batch_is_acknowledged_after_a_failed_sync() {
    for times in [1, u64::MAX] {
        for at in 0..12 {
            let disk = MemoryDisk::new();
            let (mut opened, _) = reopen(&disk);
            opened.writer.prepare().unwrap();
            disk.plan(Fault::on(DiskCall::Sync).of(".seg").after(at).times(times));
            let mut acked = 0;
            let error = loop {
                let entry = plain(acked + 1, 1, 9_000);
                let OpenedLog { log, writer, .. } = &mut opened;
                match write(log, writer, vec![entry], None) {
                    Ok(()) => acked += 1,
                    Err(error) => break error,
                }
            };
            assert!(matches!(error, WriteError::Io { .. }), "{error}");
            drop(opened);
            disk.heal();
            disk.end_process();
            // The page cache still contains the batch. Every entry that the start finds must
            // survive.
            let found = replayed(start(&disk).unwrap()).len() as u64;
            assert!((acked..=acked + 1).contains(&found), "{found} of {acked}");
            disk.crash();
            assert_eq!(replayed(start(&disk).unwrap()).len() as u64, found, "sync {at}");
        }
    }
}

/// A write fails after none, some or nearly all of its bytes. It must not be acknowledged, and its
/// remains must be removed.
#[test]
fn failed_write_is_not_acknowledged() {
    for kept in [0, 1, 47, 48, 500, 1000, 1047] {
        let disk = MemoryDisk::new();
        let (OpenedLog { mut log, mut writer, .. }, _) = reopen(&disk);
        write(&mut log, &mut writer, vec![plain(1, 1, 1000)], None).unwrap();
        disk.plan(Fault::on(DiskCall::Write).having_written(kept));
        let failed = write(&mut log, &mut writer, vec![plain(2, 1, 1000)], None);
        assert!(matches!(failed, Err(WriteError::Io { .. })));
        disk.crash_as(CrashOutcome::ALL);
        assert_eq!(replayed(start(&disk).unwrap()), [(1, 1)], "{kept} bytes");
    }
}

/// A node starts with a full disk. It must know that before it accepts the first entry.
#[test]
fn full_disk_is_known_at_the_start() {
    let disk = MemoryDisk::new();
    drop(reopen(&disk));
    assert_eq!(reopen(&disk).0.writer.space(), DiskSpace::Available);
    disk.set_free_bytes(SEGMENT / 2);
    let (OpenedLog { mut writer, .. }, _) = reopen(&disk);
    assert_eq!(writer.space(), DiskSpace::DeliveryPaused);
    disk.set_free_bytes(10 * SEGMENT);
    writer.prepare().unwrap();
    assert_eq!(writer.space(), DiskSpace::Available);
}

/// The disk is completely full. Writing must continue in the prepared segments and then return a
/// typed error. After space is freed, the log must work again.
#[test]
fn full_disk_allows_writes_to_prepared_segments() {
    let disk = MemoryDisk::new();
    let (OpenedLog { mut log, mut writer, .. }, mut next) = reopen(&disk);
    writer.prepare().unwrap();
    disk.set_free_bytes(0);
    let error = loop {
        match write(&mut log, &mut writer, vec![plain(next, 1, 4_000)], None) {
            Ok(()) => next += 1,
            Err(error) => break error,
        }
        writer.prepare().unwrap();
    };
    assert!(matches!(error, WriteError::StorageFull), "{error}");
    assert_eq!(writer.space(), DiskSpace::DeliveryPaused);
    assert!(writer.durable().get() > 2 * SEGMENT, "both prepared segments are used");
    drop((log, writer));
    disk.crash();
    disk.set_free_bytes(10 * SEGMENT);
    let (OpenedLog { mut log, mut writer, .. }, found) = reopen(&disk);
    assert_eq!(found, next);
    writer.prepare().unwrap();
    assert_eq!(writer.space(), DiskSpace::Available);
    write(&mut log, &mut writer, vec![plain(next, 1, 4_000)], None).unwrap();
}

/// Index files and checkpoints that find no space must fail without harm.
#[test]
fn index_files_and_checkpoints_wait_for_disk_space() {
    let disk = MemoryDisk::new();
    let Resumed { mut model, mut log, mut writer } = Model::resume(&disk);
    let full = || ErrorKind::StorageFull;
    disk.plan(Fault::on(DiskCall::Write).of(".idx").kind(full()).for_ever());
    disk.plan(Fault::on(DiskCall::Write).of("ckpt").kind(full()).for_ever());
    for number in 1..=300 {
        let entry = events(number, &[(1, 4)]);
        write(&mut log, &mut writer, vec![entry.clone()], None).unwrap();
        model.apply(&mut log, &entry);
        writer.prepare().unwrap();
    }
    assert_eq!(model.checkpoint(&disk, &mut log).unwrap_err().kind(), full());
    let n_idx = |disk: &MemoryDisk| {
        disk.list("log").unwrap().iter().filter(|name| name.ends_with(".idx")).count()
    };
    assert_eq!(n_idx(&disk), 0);
    model.check(&log, true);
    disk.heal();
    writer.prepare().unwrap();
    model.checkpoint(&disk, &mut log).unwrap();
    assert!(n_idx(&disk) > 0);
    model.check(&log, true);
}

/// File names whose directory was not synced are lost, while all file contents survive. No
/// acknowledged entry may depend on such a name.
#[test]
fn losing_unsynced_file_names_is_harmless() {
    for seed in 0..40 {
        let disk = MemoryDisk::new();
        let Resumed { mut model, mut log, mut writer } = Model::resume(&disk);
        for number in 1..=120 + seed * 7 {
            let entry = events(number, &[(1, 4)]);
            write(&mut log, &mut writer, vec![entry.clone()], None).unwrap();
            model.apply(&mut log, &entry);
            writer.prepare().unwrap();
            if number % 100 == 0 {
                model.checkpoint(&disk, &mut log).unwrap();
                let job = log.purge(index(number - 60));
                log.persisted(&writer.write(vec![job]).unwrap());
            }
        }
        let names = if seed % 2 == 0 { Survivors::Nothing } else { Survivors::Some };
        disk.crash_as(CrashOutcome { bytes: Survivors::All, names, seed });
        let Resumed { model: again, .. } = Model::resume(&disk);
        assert_eq!(again.ids, model.ids, "seed {seed}");
    }
}

/// An old segment cannot be read. Reads must return an error, skip nothing, and return the same
/// events once the segment is readable. Other segments are not affected.
#[test]
fn unreadable_segment_is_a_typed_error_and_nothing_is_skipped() {
    let disk = MemoryDisk::new();
    let Resumed { mut model, mut log, mut writer } = Model::resume(&disk);
    for number in 1..=600 {
        let entry = events(number, &[(1, 4)]);
        write(&mut log, &mut writer, vec![entry.clone()], None).unwrap();
        model.apply(&mut log, &entry);
        writer.prepare().unwrap();
    }
    assert!(writer.durable().get() > 2 * SEGMENT);
    let reader = log.reader();
    let topic = TopicId::new(1);
    disk.plan(Fault::on(DiskCall::Read).of(&path(1)).within(8_192..20_000).for_ever());
    let mut n_read = 0;
    let mut n_failed = 0;
    for offset in 0..2400 {
        match reader.read_disk(topic, Offset::new(offset), 1) {
            Ok(blocks) => {
                n_read += 1;
                assert!(blocks[0].offset_range.first <= Offset::new(offset));
                assert!(Offset::new(offset) < blocks[0].offset_range.first.plus(4));
            }
            Err(error) => {
                n_failed += 1;
                assert!(matches!(error, ReadError::Unreadable { .. }), "{error}");
            }
        }
    }
    assert!(n_failed > 10 && n_read > 1000, "{n_failed} failed, {n_read} read");
    let of_peer = (1..=600).map(|number| reader.read_entries(index(number), 1));
    let n_failed = of_peer.filter(|read| matches!(read, Err(ReadError::Unreadable { .. }))).count();
    assert!(n_failed > 0);
    // A start that needs the segment must fail, and succeed once it is readable.
    assert!(matches!(start(&disk), Err(OpenError::Io { .. })));
    disk.heal();
    let mut opened = start(&disk).unwrap();
    disk.plan(Fault::on(DiskCall::Read).of(&path(1)).for_ever());
    assert!(matches!(opened.replay.find_map(Result::err), Some(ReadError::Io { .. })));
    assert!(opened.replay.next().is_none(), "the replay must stop at the error");
    disk.heal();
    model.check(&log, true);
    assert_eq!(Model::resume(&disk).model.ids, model.ids);
}

/// The last segment or IDENTITY cannot be read at the start. The start must fail without changing anything, so that
/// the next start can succeed. A checkpoint that cannot be read is only corrupted.
#[test]
fn start_fails_if_a_file_is_unreadable() {
    let disk = MemoryDisk::new();
    let Resumed { mut model, mut log, mut writer } = Model::resume(&disk);
    write(&mut log, &mut writer, vec![events(1, &[(1, 4)])], None).unwrap();
    model.apply(&mut log, &events(1, &[(1, 4)]));
    model.checkpoint(&disk, &mut log).unwrap();
    for path in ["IDENTITY", ".seg"] {
        disk.plan(Fault::on(DiskCall::Read).of(path).for_ever());
        let n_changes = disk.n_changes();
        let error = start(&disk).map(drop).unwrap_err();
        assert!(matches!(error, OpenError::Io { .. }), "{error}");
        assert_eq!(disk.n_changes(), n_changes);
        disk.heal();
    }
    disk.plan(Fault::on(DiskCall::Read).of("ckpt").for_ever());
    assert_eq!(Model::resume(&disk).model.ids, model.ids);
}

/// The file system becomes read-only. Writes must fail and reads continue. A start must fail, and
/// find everything once the file system is writable.
#[test]
fn read_only_file_system_stops_writes_without_loss() {
    let disk = MemoryDisk::new();
    let Resumed { mut model, mut log, mut writer } = Model::resume(&disk);
    for number in 1..=9 {
        let entry = events(number, &[(1, 4)]);
        write(&mut log, &mut writer, vec![entry.clone()], None).unwrap();
        model.apply(&mut log, &entry);
    }
    disk.set_read_only(true);
    let error = write(&mut log, &mut writer, vec![events(10, &[(1, 4)])], None).unwrap_err();
    assert!(error.to_string().contains("writing to segment 0"), "{error}");
    assert!(model.checkpoint(&disk, &mut log).is_err());
    model.check(&log, true);
    assert!(matches!(start(&disk), Err(OpenError::Io { .. })));
    disk.heal();
    assert_eq!(Model::resume(&disk).model.ids, model.ids);
}
