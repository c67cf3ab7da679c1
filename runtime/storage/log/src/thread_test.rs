//! Tests of the writer thread, on a real directory and on a failing disk.

use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::channel;
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::block::DiskSpace;
use crate::disk::{Disk, MemoryDisk, RealDisk};
use crate::error::{OpenError, WriteError};
use crate::open::{OpenedLog, open};
use crate::options::LogOptions;
use crate::support_test::{SEGMENT, hard_state, identity, index, plain, start, start_with};
use crate::thread::{WriterThread, spawn};

const PATIENCE: Duration = Duration::from_secs(60);

fn options() -> LogOptions {
    LogOptions::small(SEGMENT)
}

/// Jobs must be confirmed in order, each after all earlier jobs are durable, while segments are
/// prepared in the background. A restart must find all entries.
#[test]
fn jobs_are_confirmed_in_order_and_survive_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let disk = Arc::new(RealDisk::open(dir.path()).unwrap());
    let OpenedLog { mut log, writer, .. } = open(disk.clone(), options(), identity()).unwrap();
    let (sender, answers) = channel();
    let handle =
        WriterThread::spawn(writer, Box::new(move |done| sender.send(done).unwrap())).unwrap();
    let n_jobs = 2000;
    for number in 1..=n_jobs {
        handle.submit(log.append(vec![plain(number, 1, 400)], None));
    }
    let mut last = None;
    while last != Some(n_jobs - 1) {
        let done = answers.recv_timeout(PATIENCE).unwrap();
        assert!(last < Some(done.job), "{last:?} was confirmed before {}", done.job);
        last = Some(done.job);
        log.persisted(&done);
        log.applied(index(done.job + 1));
    }
    assert_eq!(log.reader().space(), DiskSpace::Available);
    handle.stop();
    handle.stop();
    drop((log, disk));

    let disk = Arc::new(RealDisk::open(dir.path()).unwrap());
    let opened = open(disk, options(), identity()).unwrap();
    assert_eq!(opened.log.last_index(), index(n_jobs));
    assert_eq!(opened.replay.map(Result::unwrap).count() as u64, n_jobs);
}

/// An idle writer must add a Mark, so that corruption to the last batch can be detected.
#[test]
fn idle_writer_marks_the_last_batch() {
    let disk = MemoryDisk::new();
    let OpenedLog { mut log, writer, .. } = start(&disk).unwrap();
    let (sender, answers) = channel();
    let handle =
        WriterThread::spawn(writer, Box::new(move |done| sender.send(done).unwrap())).unwrap();
    handle.submit(log.append(vec![plain(1, 1, 400)], None));
    let done = answers.recv_timeout(PATIENCE).unwrap();
    handle.stop();
    let mark_at = usize::try_from(done.durable.get()).unwrap();
    let bytes = disk.bytes(&crate::segment::path(0)).unwrap();
    assert_eq!(bytes[mark_at..mark_at + 4], *b"TFRM");
    assert_eq!(bytes[mark_at + 12], 6);
}

/// After a failed fdatasync no job may be confirmed and nothing more be written.
#[test]
fn failed_sync_is_fatal() {
    let disk = MemoryDisk::new();
    let OpenedLog { mut log, mut writer, .. } = start(&disk).unwrap();
    writer.prepare().unwrap();
    let answered = Arc::new(Mutex::new(0));
    let count = answered.clone();
    let (fatal, errors) = channel();
    disk.fail_next_sync();
    let handle = spawn(
        writer,
        Box::new(move |_| *count.lock() += 1),
        Box::new(move |error| fatal.send(error.to_string()).unwrap()),
    );
    let handle = handle.unwrap();
    handle.submit(log.append(vec![plain(1, 1, 400)], None));
    let error = errors.recv_timeout(PATIENCE).unwrap();
    assert_eq!(error, "fdatasync of segment 0 failed: planned sync error");
    let n_syncs = disk.n_syncs();
    handle.submit(log.append(vec![plain(2, 1, 400)], None));
    handle.stop();
    assert_eq!((*answered.lock(), disk.n_syncs()), (0, n_syncs));
}

/// Maintenance must be retried on a full disk even under constant writes, because acks and hard
/// state are still written then. The test always keeps the thread busy after space was freed.
#[test]
#[expect(clippy::disallowed_methods, reason = "the test has a deadline")]
fn freed_disk_space_is_noticed_under_constant_writes() {
    let disk = MemoryDisk::new();
    // Large enough for everything that is written until then.
    let OpenedLog { mut log, mut writer, .. } =
        start_with(&disk, LogOptions::small(16 << 20)).unwrap();
    disk.set_free_bytes(0);
    writer.prepare().unwrap();
    disk.set_free_bytes(u64::MAX / 2);
    let reader = log.reader();
    assert_eq!(reader.space(), DiskSpace::DeliveryPaused);
    let (sender, answers) = channel();
    let handle =
        WriterThread::spawn(writer, Box::new(move |done| sender.send(done).unwrap())).unwrap();
    let deadline = Instant::now() + PATIENCE;
    let mut n_jobs = 0;
    while reader.space() != DiskSpace::Available {
        assert!(Instant::now() < deadline, "not noticed after {n_jobs} jobs");
        n_jobs += 1;
        handle.submit(log.append(Vec::new(), Some(hard_state(n_jobs, 0))));
        log.persisted(&answers.recv_timeout(PATIENCE).unwrap());
    }
    handle.stop();
}

/// Entries that were accepted before the disk was known to be full must wait until there is space.
#[test]
#[expect(clippy::disallowed_methods, reason = "the test has a deadline")]
fn accepted_entries_wait_for_disk_space() {
    let disk = MemoryDisk::new();
    let OpenedLog { mut log, mut writer, .. } = start(&disk).unwrap();
    writer.prepare().unwrap();
    disk.set_free_bytes(0);
    let (sender, answers) = channel();
    let handle =
        WriterThread::spawn(writer, Box::new(move |done| sender.send(done.job).unwrap())).unwrap();
    let n_jobs = 5 * SEGMENT / 4000;
    for number in 1..=n_jobs {
        handle.submit(log.append(vec![plain(number, 1, 4000)], None));
    }
    let deadline = Instant::now() + PATIENCE;
    while log.reader().bytes_left().is_none_or(|n_bytes| n_bytes > 8000) {
        assert!(Instant::now() < deadline, "a full disk was not noticed");
        thread::yield_now();
    }
    disk.set_free_bytes(10 * SEGMENT);
    while answers.recv_timeout(PATIENCE).unwrap() + 1 < n_jobs {}
    handle.stop();
}

/// A job that is larger than all prepared segments must get more of them, although nothing else
/// happens that could wake the thread.
#[test]
fn large_job_gets_the_segments_that_it_needs() {
    let disk = MemoryDisk::new();
    let OpenedLog { mut log, mut writer, .. } = start(&disk).unwrap();
    writer.prepare().unwrap();
    writer.idle_mark().unwrap();
    let (sender, answers) = channel();
    let handle =
        WriterThread::spawn(writer, Box::new(move |done| sender.send(done.job).unwrap())).unwrap();
    let entries = (1..=5 * SEGMENT / 4000).map(|number| plain(number, 1, 4000)).collect();
    handle.submit(log.append(entries, None));
    assert_eq!(answers.recv_timeout(PATIENCE), Ok(0));
    handle.stop();
}

/// A stop must not wait for disk space.
#[test]
fn stop_drops_entries_that_wait_for_disk_space() {
    let disk = MemoryDisk::new();
    let OpenedLog { mut log, writer, .. } = start(&disk).unwrap();
    disk.set_free_bytes(0);
    let (sender, answers) = channel();
    let handle =
        WriterThread::spawn(writer, Box::new(move |done| sender.send(done.job).unwrap())).unwrap();
    for number in 1..=2 * SEGMENT / 4000 {
        handle.submit(log.append(vec![plain(number, 1, 4000)], None));
    }
    handle.stop();
    let n_confirmed = answers.try_iter().last().unwrap() + 1;
    disk.set_free_bytes(10 * SEGMENT);
    assert_eq!(start(&disk).unwrap().log.last_index(), index(n_confirmed));
}

#[test]
fn directory_is_locked_by_one_process() {
    let dir = tempfile::tempdir().unwrap();
    let held = RealDisk::open(dir.path()).unwrap();
    let pid = std::process::id().to_string();
    for second in [RealDisk::open(dir.path()), RealDisk::open_read_only(dir.path())] {
        assert!(matches!(second, Err(OpenError::InUse { pid: found }) if found == pid));
    }
    drop(held);
    let reading = RealDisk::open_read_only(dir.path()).unwrap();
    assert!(reading.create("x").is_err());
    assert!(reading.remove("LOCK").is_err());
}

/// `tidings ps` looks whether a directory is in use, which locks it for a moment.
#[test]
fn brief_lock_does_not_prevent_a_start() {
    let dir = tempfile::tempdir().unwrap();
    drop(RealDisk::open(dir.path()).unwrap());
    let lock = dir.path().join("LOCK");
    let is_over = AtomicBool::new(false);
    thread::scope(|scope| {
        scope.spawn(|| {
            while !is_over.load(Ordering::Relaxed) {
                drop(fs::File::open(&lock).unwrap().try_lock_shared());
            }
        });
        let failed = (0..200).find_map(|_| RealDisk::open(dir.path()).err());
        is_over.store(true, Ordering::Relaxed);
        assert!(failed.is_none(), "{failed:?}");
    });
}

/// A node whose log thread has crashed must not keep running as if its disk were merely slow.
#[test]
fn a_panic_of_the_writer_is_fatal() {
    let OpenedLog { mut log, writer, .. } = start(&MemoryDisk::new()).unwrap();
    let (sender, errors) = channel();
    let on_fatal = Box::new(move |error: &WriteError| sender.send(error.to_string()).unwrap());
    let handle = spawn(writer, Box::new(|_| panic!("meant to happen")), on_fatal).unwrap();
    handle.submit(log.append(vec![plain(1, 1, 400)], None));
    assert_eq!(errors.recv_timeout(PATIENCE).unwrap(), "a log thread panicked");
}
