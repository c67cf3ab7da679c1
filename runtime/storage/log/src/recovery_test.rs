//! Tests of recovery: each state of a data directory, and how a start handles it.

use tidings_types::id::{ClusterId, NodeId};
use tidings_types::layout::frame::FrameHeader;
use tidings_types::limits::SEGMENT_HEADER_BYTES;
use tidings_types::offset::{EntryId, Position};
use tidings_types::version::UnknownVersion;

use crate::check::{Diagnosis, check};
use crate::checkpoint::{self, Checkpoint};
use crate::corruption_marker;
use crate::disk::{Disk, DiskCall, Fault, MemoryDisk};
use crate::error::OpenError;
use crate::identity::Identity;
use crate::open::OpenedLog;
use crate::options::LogOptions;
use crate::segment::path;
use crate::support_test::{
    Model, Resumed, SEGMENT, events, hard_state, identity, index, plain, replayed, start,
    start_with, term, write,
};

/// Size of an entry's body in these tests, for frames of 512 bytes.
const BODY: usize = 512 - 48;
const FRAME: u64 = 512;

/// Writes entries from index 1 in batches of these sizes, and returns the position of each batch.
fn log_of(disk: &MemoryDisk, batches: &[u64]) -> Vec<Position> {
    let OpenedLog { mut log, mut writer, .. } = start(disk).unwrap();
    writer.prepare().unwrap();
    let mut next = 1;
    let mut positions = Vec::new();
    for &n_entries in batches {
        positions.push(writer.durable());
        let entries = (next..next + n_entries).map(|number| plain(number, 1, BODY)).collect();
        next += n_entries;
        write(&mut log, &mut writer, entries, None).unwrap();
    }
    positions
}

fn upto(last: u64) -> Vec<(u64, u64)> {
    (1..=last).map(|number| (number, 1)).collect()
}

fn refused(disk: &MemoryDisk) -> OpenError {
    let before = disk.durable_copy();
    let error = start(disk).err().expect("the start must be refused");
    assert!(!check(disk).diagnosis.is_sound());
    // A refused start must not change the directory.
    for name in disk.list("log").unwrap() {
        let path = format!("log/{name}");
        assert_eq!(disk.bytes(&path), before.bytes(&path), "{path}");
    }
    error
}

fn first_segment() -> String {
    path(0)
}

#[test]
fn empty_directory_starts_a_new_log() {
    let disk = MemoryDisk::new();
    assert_eq!(check(&disk).diagnosis, Diagnosis::Empty);
    let opened = start(&disk).unwrap();
    assert_eq!(opened.identity.incarnation.get(), 1);
    assert_eq!((opened.log.first_index(), opened.log.last_index()), (index(1), index(0)));
    drop(opened);
    let opened = start(&disk).unwrap();
    assert_eq!(opened.identity.incarnation.get(), 2);
    assert_eq!(replayed(opened), []);
}

/// Only a part of the last batch reached the disk. It is cut at every byte, followed by zeros or
/// garbage. The start must keep exactly the complete frames.
#[test]
fn torn_batch_is_truncated_at_the_first_incomplete_frame() {
    let disk = MemoryDisk::new();
    log_of(&disk, &[3]);
    let OpenedLog { mut log, mut writer, replay, .. } = start(&disk).unwrap();
    log.restore(replay.map(Result::unwrap).collect());
    let at = writer.durable().get();
    let frame = 64;
    write(&mut log, &mut writer, vec![plain(4, 1, 16), plain(5, 1, 16)], None).unwrap();
    for n_kept in 0..2 * frame {
        for filler in [0, 0xA5] {
            let torn = disk.durable_copy();
            let rest = vec![filler; (2 * frame - n_kept) as usize];
            torn.put(&first_segment(), at + n_kept, &rest);
            let n_whole = 3 + n_kept / frame;
            if n_kept % frame != 0 || filler != 0 {
                let cut = Position::new(at + n_kept / frame * frame);
                assert_eq!(check(&torn).diagnosis, Diagnosis::Torn { cut });
            }
            assert_eq!(replayed(start(&torn).unwrap()), upto(n_whole), "{n_kept} bytes");
            assert_eq!(check(&torn).diagnosis, Diagnosis::Sound);
        }
    }
}

/// A flipped bit in the last batch looks like a torn write. The cut must stay on record through
/// crashes at any point of the start and through later starts, until the replica has made up for it.
#[test]
fn cut_tail_is_pending_until_it_is_recovered() {
    let disk = MemoryDisk::new();
    log_of(&disk, &[3]);
    let OpenedLog { mut log, mut writer, replay, .. } = start(&disk).unwrap();
    assert_eq!(log.tail_cut(), None);
    log.restore(replay.map(Result::unwrap).collect());
    let at = writer.durable().get();
    write(&mut log, &mut writer, vec![plain(4, 1, 16)], None).unwrap();
    assert!(disk.flip(&first_segment(), 8 * (at + 50)));

    for n_changes in 0..20 {
        let interrupted = disk.durable_copy();
        interrupted.fail_after(n_changes);
        drop(start(&interrupted));
        interrupted.heal();
        interrupted.crash();
        let cut = start(&interrupted).unwrap().log.tail_cut().unwrap();
        assert_eq!((cut.last, cut.is_pending), (index(3), true), "after {n_changes} changes");
    }

    let OpenedLog { mut log, mut writer, .. } = start(&disk).unwrap();
    writer.write(vec![log.tail_recovered()]).unwrap();
    disk.crash();
    let cut = start(&disk).unwrap().log.tail_cut().unwrap();
    assert_eq!((cut.incarnation.get(), cut.last, cut.is_pending), (3, index(3), false));
    assert_eq!(check(&disk).tail_cut, Some(cut));
}

/// Corruption far behind the end of the log must be found once, not at every start.
#[test]
fn corruption_in_unused_space_is_removed() {
    let disk = MemoryDisk::new();
    log_of(&disk, &[3]);
    assert!(disk.flip(&first_segment(), 8 * (SEGMENT - 1)));
    let options = LogOptions { zero_bytes: 4096, ..LogOptions::small(SEGMENT) };
    assert_eq!(replayed(start_with(&disk, options).unwrap()), upto(3));
    assert_eq!(check(&disk).diagnosis, Diagnosis::Sound);
}

/// Later settings can correct the first voters only until the node has voted, and never so that the
/// node would lead alone.
#[test]
fn first_voters_are_stored_with_the_directory() {
    let disk = MemoryDisk::new();
    let start_with_voters = |voters: &[u32]| {
        disk.crash();
        let first_voters = voters.iter().copied().map(NodeId::new).collect();
        let options = LogOptions { first_voters, ..LogOptions::small(SEGMENT) };
        let opened = start_with(&disk, options).unwrap();
        let stored: Vec<_> = opened.log.first_voters().iter().map(|voter| voter.get()).collect();
        (opened, stored)
    };
    assert_eq!(start_with_voters(&[1, 2, 4]).1, [1, 2, 4]);
    assert_eq!(start_with_voters(&[1]).1, [1, 2, 4]);
    let (mut opened, stored) = start_with_voters(&[1, 2, 3]);
    assert_eq!(stored, [1, 2, 3]);
    write(&mut opened.log, &mut opened.writer, Vec::new(), Some(hard_state(2, 0))).unwrap();
    drop(opened);
    for voters in [&[1, 2, 4][..], &[1], &[]] {
        assert_eq!(start_with_voters(voters).1, [1, 2, 3]);
    }
}

/// The disk stored the last frames of an unfinished batch, but not its first. These stale frames
/// are intact and have no mark beyond the gap, so they are removed. They must never reappear, even
/// if the log grows up to them before another power failure.
#[test]
fn stale_frames_after_a_gap_never_reappear() {
    let disk = MemoryDisk::new();
    let at = log_of(&disk, &[3])[0].get() + 3 * FRAME;
    let OpenedLog { mut log, mut writer, .. } = start(&disk).unwrap();
    let entries = (4..20).map(|number| plain(number, 1, BODY)).collect();
    disk.fail_next_sync();
    write(&mut log, &mut writer, entries, None).unwrap_err();
    let gap = at / 4096;
    disk.crash_keeping(|_, page| page != gap);
    assert!(matches!(check(&disk).diagnosis, Diagnosis::Torn { .. }));

    let OpenedLog { mut log, mut writer, replay, .. } = start(&disk).unwrap();
    assert_eq!(replay.count(), 3);
    // An entry that ends exactly where a stale frame started.
    let entry = plain(4, 2, BODY + 512 * 4);
    write(&mut log, &mut writer, vec![entry], None).unwrap();
    disk.crash();
    assert_eq!(replayed(start(&disk).unwrap()), [(1, 1), (2, 1), (3, 1), (4, 2)]);
}

/// Corruption to a durable frame must be refused, because the mark of a later frame proves that it was
/// durable. Covers every frame except the frames of the last batch.
#[test]
fn corruption_before_a_later_durable_mark_is_refused() {
    let disk = MemoryDisk::new();
    let positions = log_of(&disk, &[1, 1, 2, 1]);
    let last = positions[3];
    let bytes = disk.bytes(&first_segment()).unwrap();
    let mut at = SEGMENT_HEADER_BYTES;
    while at < last.get() {
        let corrupted = disk.durable_copy();
        corrupted.put(&first_segment(), at + 20, &[bytes[at as usize + 20] ^ 4]);
        match refused(&corrupted) {
            OpenError::Corrupted { segment: 0, position, .. } => assert_eq!(position.get(), at),
            other => panic!("{other}"),
        }
        let header = FrameHeader::peek(bytes[at as usize..].first_chunk().unwrap()).unwrap();
        at += FrameHeader::frame_bytes(header.body_bytes as usize) as u64;
    }
    assert_eq!(at, last.get());
}

/// Before the idle Mark, corruption to the last batch looks like an unfinished write. After it, the
/// corruption must be detected.
#[test]
fn idle_mark_reveals_corruption_to_the_last_batch() {
    let disk = MemoryDisk::new();
    let at = log_of(&disk, &[3])[0].get() + 2 * FRAME;
    let corruption = |disk: &MemoryDisk| disk.put(&first_segment(), at + 100, &[0xFF]);
    let unmarked = disk.durable_copy();
    corruption(&unmarked);
    assert_eq!(replayed(start(&unmarked).unwrap()), upto(2));

    let OpenedLog { mut writer, .. } = start(&disk).unwrap();
    assert!(writer.wants_mark());
    writer.idle_mark().unwrap();
    assert!(!writer.wants_mark());
    writer.idle_mark().unwrap();
    corruption(&disk);
    assert!(matches!(refused(&disk), OpenError::Corrupted { .. }));
}

/// After a failed fsync, the next process reads frames from the page cache that are not on disk.
/// The start must write them again before they count, because the power may fail directly after it.
#[test]
fn frames_in_the_page_cache_are_written_again() {
    let disk = MemoryDisk::new();
    log_of(&disk, &[3]);
    let OpenedLog { mut log, mut writer, .. } = start(&disk).unwrap();
    disk.fail_next_sync();
    let entries = (4..30).map(|number| plain(number, 1, BODY)).collect();
    write(&mut log, &mut writer, entries, Some(hard_state(5, 0))).unwrap_err();
    let seen = start(&disk).unwrap();
    assert_eq!(seen.hard_state, hard_state(5, 0));
    assert_eq!(replayed(seen), upto(29));
    disk.crash();
    let seen = start(&disk).unwrap();
    assert_eq!(seen.hard_state, hard_state(5, 0));
    assert_eq!(replayed(seen), upto(29));
}

/// The reverse case: zeros in the page cache, and an old frame on disk.
#[test]
fn space_after_the_end_is_zeroed_on_disk() {
    let disk = MemoryDisk::new();
    let at = log_of(&disk, &[3, 1])[1].get();
    let file = disk.open(&first_segment()).unwrap();
    file.write_at(&mut [std::io::IoSlice::new(&[0; FRAME as usize])], at).unwrap();
    disk.fail_next_sync();
    file.sync().unwrap_err();
    assert_eq!(replayed(start(&disk).unwrap()), upto(3));
    disk.crash();
    assert_eq!(replayed(start(&disk).unwrap()), upto(3));
}

/// Fills segments until `last_segment` contains entries.
fn log_over_segments(disk: &MemoryDisk, last_segment: u64) -> u64 {
    let OpenedLog { mut log, mut writer, replay, .. } = start(disk).unwrap();
    log.restore(replay.map(Result::unwrap).collect());
    let mut next = log.last_index().get() + 1;
    while writer.durable().get() < last_segment * SEGMENT + SEGMENT_HEADER_BYTES + 3 * FRAME {
        writer.prepare().unwrap();
        write(&mut log, &mut writer, vec![plain(next, 1, BODY)], Some(hard_state(1, next)))
            .unwrap();
        next += 1;
    }
    next - 1
}

#[test]
fn prepared_segments_are_reused() {
    let disk = MemoryDisk::new();
    let OpenedLog { mut log, mut writer, .. } = start(&disk).unwrap();
    writer.prepare().unwrap();
    write(&mut log, &mut writer, vec![plain(1, 1, BODY)], None).unwrap();
    let names = disk.list("log").unwrap();
    assert_eq!(names.len(), 3);
    let before = disk.bytes(&path(2)).unwrap();

    let OpenedLog { mut writer, .. } = start(&disk).unwrap();
    writer.prepare().unwrap();
    assert_eq!(disk.list("log").unwrap(), names);
    assert_eq!(disk.bytes(&path(2)).unwrap(), before);
    assert_eq!(log_over_segments(&disk, 2), replayed(start(&disk).unwrap()).len() as u64);
}

/// A segment whose preparation was interrupted by a crash must be removed.
#[test]
fn unfinished_segment_is_removed() {
    let disk = MemoryDisk::new();
    log_of(&disk, &[2]);
    disk.put("log/0000000000000003.seg.tmp", 0, &[0; 4096]);
    assert_eq!(replayed(start(&disk).unwrap()), upto(2));
    assert!(disk.bytes("log/0000000000000003.seg.tmp").is_none());
}

/// The first batch in a new segment is torn, including its Head. The log must end in the previous
/// segment.
#[test]
fn torn_head_ends_the_log_in_the_previous_segment() {
    let disk = MemoryDisk::new();
    let last = log_over_segments(&disk, 1);
    let n_before = {
        let bytes = disk.bytes(&path(1)).unwrap();
        let head = bytes[SEGMENT_HEADER_BYTES as usize..].first_chunk().unwrap();
        FrameHeader::peek(head).unwrap().index.get()
    };
    assert!(n_before < last);
    // All frames of the next segment belong to one unfinished batch, so their marks are before it.
    let OpenedLog { mut log, mut writer, .. } = start(&disk).unwrap();
    writer.prepare().unwrap();
    let mut next = last + 1;
    while writer.durable().get() < 2 * SEGMENT - 4 * FRAME {
        write(&mut log, &mut writer, vec![plain(next, 1, BODY)], None).unwrap();
        next += 1;
    }
    let acked = next - 1;
    let entries: Vec<_> = (next..next + 20).map(|number| plain(number, 1, BODY)).collect();
    let at_crash = disk.durable_copy();
    write(&mut log, &mut writer, entries, None).unwrap();
    let written = disk.bytes(&path(2)).unwrap();
    let n_fitting = {
        let head = written[SEGMENT_HEADER_BYTES as usize..].first_chunk().unwrap();
        FrameHeader::peek(head).unwrap().index.get()
    };
    let first_frames = disk.bytes(&path(1)).unwrap();
    at_crash.put(&path(1), 0, &first_frames);
    at_crash.put(&path(2), 0, &written);
    at_crash.put(&path(2), SEGMENT_HEADER_BYTES + 8, &[0xEE; 40]);
    assert!(acked <= n_fitting);
    let opened = start(&at_crash).unwrap();
    assert_eq!(replayed(opened), upto(n_fitting));
    // The log must continue from there.
    assert!(log_over_segments_from(&at_crash, n_fitting + 1) > n_fitting);
}

fn log_over_segments_from(disk: &MemoryDisk, next: u64) -> u64 {
    let OpenedLog { mut log, mut writer, replay, .. } = start(disk).unwrap();
    let entries: Vec<_> = replay.map(Result::unwrap).collect();
    log.restore(entries);
    for number in next..next + 300 {
        writer.prepare().unwrap();
        write(&mut log, &mut writer, vec![plain(number, 1, BODY)], None).unwrap();
    }
    let last = start(disk).unwrap().log.last_index().get();
    assert_eq!(last, next + 299);
    last
}

/// A corrupted Head must be refused if the mark of a later frame proves that it was durable.
#[test]
fn corrupted_head_is_refused() {
    let disk = MemoryDisk::new();
    log_over_segments(&disk, 1);
    disk.put(&path(1), SEGMENT_HEADER_BYTES + 60, &[0xEE]);
    match refused(&disk) {
        OpenError::Corrupted { segment: 1, position, .. } => {
            assert_eq!(position.get(), SEGMENT + SEGMENT_HEADER_BYTES);
        }
        other => panic!("{other}"),
    }
}

#[test]
fn corrupted_head_or_header_of_an_earlier_segment_is_refused() {
    for at in [20, SEGMENT_HEADER_BYTES + 60] {
        let disk = MemoryDisk::new();
        log_over_segments(&disk, 2);
        disk.put(&path(1), at, &[0xEE]);
        assert!(matches!(refused(&disk), OpenError::Corrupted { segment: 1, .. }));
    }
}

/// Corruption in an earlier segment must be detected when it is read, and never be skipped.
#[test]
fn corruption_in_an_earlier_segment_is_never_skipped() {
    let disk = MemoryDisk::new();
    log_over_segments(&disk, 2);
    disk.put(&path(1), SEGMENT_HEADER_BYTES + 5 * FRAME, &[0xEE; 9]);
    assert!(matches!(refused(&disk), OpenError::Corrupted { segment: 1, .. }));
}

/// A process is killed at each step of writing a checkpoint, and the power fails after the next
/// start. A checkpoint that this start found must survive, because the log may be purged up to it.
#[test]
fn checkpoint_that_a_start_found_survives_a_power_failure() {
    let mut n_seen = 0;
    for n_changes in 0..8 {
        let disk = MemoryDisk::new();
        log_of(&disk, &[9]);
        let consensus = b"m".to_vec();
        let state = b"s".to_vec();
        let local = Vec::new();
        let checkpoint = Checkpoint { index: index(5), term: term(1), consensus, state, local };
        disk.fail_after(n_changes);
        let is_whole = checkpoint::write(&disk, &checkpoint).is_ok();
        disk.end_process();
        let seen = start(&disk).unwrap().log.checkpoints().to_vec();
        assert!(!is_whole || seen == [index(5)]);
        n_seen += seen.len();
        disk.crash();
        assert_eq!(start(&disk).unwrap().log.checkpoints(), seen, "killed at change {n_changes}");
    }
    assert!(n_seen >= 2, "seen {n_seen} times");
}

/// Writing a checkpoint must keep the partial snapshot of a newer entry, and remove the partial
/// snapshot of an older entry.
#[test]
fn checkpoint_keeps_the_partial_snapshot_of_a_newer_entry() {
    let disk = MemoryDisk::new();
    log_of(&disk, &[9]);
    let half = |number: u64| format!("ckpt/0/{number:016x}.snap.tmp");
    disk.make_dir("ckpt/0").unwrap();
    for number in [3, 9] {
        disk.put(&half(number), 0, b"half");
    }
    let consensus = b"m".to_vec();
    let state = b"s".to_vec();
    let local = Vec::new();
    let checkpoint = Checkpoint { index: index(5), term: term(2), consensus, state, local };
    checkpoint::write(&disk, &checkpoint).unwrap();
    assert_eq!([3, 9].map(|number| disk.bytes(&half(number)).is_some()), [false, true]);
}

/// An installed snapshot must replace all earlier entries, even entries with a higher index.
#[test]
fn reset_replaces_all_earlier_entries() {
    let disk = MemoryDisk::new();
    log_of(&disk, &[9]);
    let checkpoint = Checkpoint {
        index: index(5),
        term: term(2),
        consensus: b"m".to_vec(),
        state: b"s".to_vec(),
        local: Vec::new(),
    };
    let without = disk.durable_copy();
    checkpoint::write_installed(&disk, &checkpoint).unwrap();
    // After a power failure before the Reset, the snapshot must be ignored.
    let before = disk.durable_copy();
    assert_eq!(replayed(start(&before).unwrap()), upto(9));
    for disk in [&disk, &without] {
        let OpenedLog { mut log, mut writer, .. } = start(disk).unwrap();
        let reset = log.reset(EntryId { index: index(5), term: term(2) }, 77);
        let append = log.append(vec![plain(6, 2, BODY)], Some(hard_state(2, 5)));
        let done = writer.write(vec![reset, append]).unwrap();
        log.persisted(&done);
        assert_eq!((log.first_index(), log.last_index()), (index(6), index(6)));
        assert_eq!(log.term(index(5)), Some(term(2)));
    }
    let opened = start(&disk).unwrap();
    assert_eq!(opened.purged, EntryId { index: index(5), term: term(2) });
    assert_eq!(opened.checkpoint.as_ref().map(|checkpoint| checkpoint.index), Some(index(5)));
    assert_eq!((opened.log.first_index(), opened.log.last_index()), (index(6), index(6)));
    assert_eq!(replayed(opened), [(6, 2)]);
    assert!(matches!(refused(&without), OpenError::MissingCheckpoint { .. }));
}

/// A snapshot may be newer than the end of the log that it replaces. Until the old segments are
/// removed, a start must neither need their index files nor show their events. The crash comes
/// directly after the Reset.
#[test]
fn reset_beyond_the_end_survives_a_crash() {
    let disk = MemoryDisk::new();
    let last = log_over_segments(&disk, 1);
    let OpenedLog { mut log, mut writer, replay, .. } = start(&disk).unwrap();
    log.restore(replay.map(Result::unwrap).collect());
    let open = (last + 1..last + 150).map(|number| plain(number, 1, BODY)).collect();
    writer.prepare().unwrap();
    write(&mut log, &mut writer, open, None).unwrap();
    let index = index(last + 1);
    let state = b"s".to_vec();
    let consensus = Vec::new();
    let local = Vec::new();
    let snapshot = Checkpoint { index, term: term(2), consensus, state, local };
    let digest = checkpoint::write_installed(&disk, &snapshot).unwrap();
    let reset = log.reset(EntryId { index, term: term(2) }, digest);
    writer.write(vec![reset]).unwrap();
    disk.crash();
    let mut opened = start(&disk).unwrap();
    assert_eq!(opened.purged, EntryId { index, term: term(2) });
    assert_eq!(opened.checkpoint, Some(snapshot));
    opened.writer.prepare().unwrap();
    assert_eq!(disk.bytes(&path(1)), None, "segments before the Reset are removed");
    assert_eq!(replayed(start(&disk).unwrap()), []);
}

/// An entry must replace all from its index on, across restarts and segments.
#[test]
fn entry_replaces_all_from_its_index_on() {
    let disk = MemoryDisk::new();
    let last = log_over_segments(&disk, 1);
    let OpenedLog { mut log, mut writer, .. } = start(&disk).unwrap();
    // Nothing is applied, so every entry may still be replaced.
    log.restore(start(&disk).unwrap().replay.map(Result::unwrap).collect());
    write(&mut log, &mut writer, vec![plain(last - 40, 2, BODY)], None).unwrap();
    assert_eq!(log.last_index(), index(last - 40));
    let mut expected = upto(last - 41);
    expected.push((last - 40, 2));
    // The old commit index is beyond the new end of the log; another test covers that case.
    write(&mut log, &mut writer, Vec::new(), Some(hard_state(2, 0))).unwrap();
    let opened = start(&disk).unwrap();
    assert_eq!(opened.log.term(index(last - 40)), Some(term(2)));
    assert_eq!(opened.log.term(index(last - 41)), Some(term(1)));
    assert_eq!(opened.log.term(index(last - 39)), None);
    assert_eq!(replayed(opened), expected);
}

#[test]
fn foreign_segment_is_refused() {
    let disk = MemoryDisk::new();
    let other = MemoryDisk::new();
    log_over_segments(&disk, 1);
    let stranger = Identity { node: NodeId::new(2), ..identity() };
    crate::open::open(std::sync::Arc::new(other.clone()), LogOptions::small(SEGMENT), stranger)
        .map(drop)
        .unwrap();
    disk.put(&path(0), 0, &other.bytes(&path(0)).unwrap());
    assert!(matches!(refused(&disk), OpenError::Foreign { segment: 0, found } if found.get() == 2));
}

#[test]
fn segment_under_the_wrong_name_is_refused() {
    let disk = MemoryDisk::new();
    log_over_segments(&disk, 1);
    disk.put(&path(1), 0, &disk.bytes(&path(0)).unwrap());
    assert!(matches!(refused(&disk), OpenError::Foreign { segment: 1, .. }));
}

#[test]
fn missing_or_short_segment_is_refused() {
    for lost in [0, 1, 2] {
        let disk = MemoryDisk::new();
        log_over_segments(&disk, 2);
        let short = disk.durable_copy();
        disk.lose(&path(lost));
        // Two prepared segments follow, so that losing the last one leaves a gap.
        assert!(matches!(refused(&disk), OpenError::MissingSegment { segment } if segment == lost));
        short.cut(&path(lost), SEGMENT - 8);
        assert!(
            matches!(refused(&short), OpenError::MissingSegment { segment } if segment == lost)
        );
    }
    let disk = MemoryDisk::new();
    log_over_segments(&disk, 1);
    for number in 0..4 {
        disk.lose(&path(number));
    }
    assert!(matches!(refused(&disk), OpenError::MissingSegment { .. }));
}

/// The newest segment is deleted, or zeroed from some frame on, and no later frame reveals it. The
/// watermark in IDENTITY must detect this after the first acknowledgement in the segment, after a
/// start, and after a clean stop.
#[test]
fn lost_end_of_the_log_is_refused() {
    let lose_newest = |disk: &MemoryDisk, newest: u64| {
        let lost = disk.durable_copy();
        for number in newest..newest + 3 {
            lost.lose(&path(number));
        }
        assert!(matches!(refused(&lost), OpenError::EndLost { known_segment, .. }
            if known_segment == newest));
        let zeroed = disk.durable_copy();
        zeroed.put(&path(newest), SEGMENT_HEADER_BYTES, &vec![0; (SEGMENT / 2) as usize]);
        assert!(matches!(refused(&zeroed), OpenError::EndLost { .. }));
    };
    let disk = MemoryDisk::new();
    log_over_segments(&disk, 2);
    disk.crash();
    lose_newest(&disk, 2);

    // A crash may lose unacknowledged entries, even a whole segment of them.
    let OpenedLog { mut log, mut writer, replay, .. } = start(&disk).unwrap();
    log.restore(replay.map(Result::unwrap).collect());
    let next = log.last_index().get() + 1;
    writer.prepare().unwrap();
    let entries = (next..next + 130).map(|number| plain(number, 1, BODY)).collect();
    let known = disk.durable_copy();
    write(&mut log, &mut writer, entries, None).unwrap();
    drop(start(&known).unwrap());

    // After a clean stop the last frame is protected too.
    writer.close().unwrap();
    let end = writer.durable();
    drop((log, writer));
    let newest = end.get() / SEGMENT;
    lose_newest(&disk, newest);
    let cut = disk.durable_copy();
    cut.put(&path(newest), end.get() % SEGMENT - 48, &[0; 48]);
    assert!(matches!(refused(&cut), OpenError::EndLost { known, .. } if known == end));
    drop(start(&disk).unwrap());
}

/// Development builds have counted their own versions, which must pass neither for this version nor for a newer one.
#[test]
fn directory_of_a_development_build_is_refused() {
    let disk = MemoryDisk::new();
    log_over_segments(&disk, 1);
    for (magic, version) in
        [(b"TIDN", 1), (b"TIDN", 16), (b"TDG1", 1), (b"TDG2", 1), (b"TDG3", 1), (b"TDG4", 1)]
    {
        let mut rest = disk.bytes("IDENTITY").unwrap()[8..].to_vec();
        rest[0] = version;
        let old = [&magic[..], &crc32c::crc32c(&rest).to_le_bytes(), &rest].concat();
        disk.put("IDENTITY", 0, &old);
        assert!(matches!(refused(&disk), OpenError::Version(UnknownVersion::Unreleased)));
    }
}

/// A checkpoint or a commit index beyond the end proves that durable entries are missing.
#[test]
fn log_that_ends_before_its_commit_is_refused() {
    let disk = MemoryDisk::new();
    log_of(&disk, &[3]);
    let checkpoint = Checkpoint {
        index: index(4),
        term: term(1),
        consensus: Vec::new(),
        state: Vec::new(),
        local: Vec::new(),
    };
    checkpoint::write(&disk, &checkpoint).unwrap();
    assert!(matches!(refused(&disk), OpenError::LogTooShort { .. }));

    let disk = MemoryDisk::new();
    let OpenedLog { mut log, mut writer, .. } = start(&disk).unwrap();
    write(&mut log, &mut writer, Vec::new(), Some(hard_state(1, 4))).unwrap();
    assert!(matches!(refused(&disk), OpenError::LogTooShort { .. }));
}

#[test]
fn identity_is_checked() {
    let disk = MemoryDisk::new();
    log_of(&disk, &[1]);
    let expect_cluster = Some(ClusterId::new([8; 16]));
    let options = LogOptions { expect_cluster, ..LogOptions::small(SEGMENT) };
    assert!(matches!(start_with(&disk, options), Err(OpenError::OtherCluster { .. })));
    let other = Identity { node: NodeId::new(9), ..identity() };
    let opened =
        crate::open::open(std::sync::Arc::new(disk.clone()), LogOptions::small(SEGMENT), other);
    assert!(matches!(opened, Err(OpenError::OtherNode { .. })));

    let bytes = disk.bytes("IDENTITY").unwrap();
    let mut newer = bytes[8..].to_vec();
    newer[0] = 200;
    disk.put("IDENTITY", 8, &newer);
    disk.put("IDENTITY", 4, &crc32c::crc32c(&newer).to_le_bytes());
    assert!(matches!(refused(&disk), OpenError::Version(UnknownVersion::Newer(200))));

    disk.put("IDENTITY", 0, &bytes);
    disk.put("IDENTITY", 30, &[0xEE]);
    disk.lose("IDENTITY.copy");
    assert!(matches!(refused(&disk), OpenError::IrreparableFile { .. }));
    disk.lose("IDENTITY");
    assert!(matches!(refused(&disk), OpenError::MissingFile { beside: "log", .. }));
}

/// One of the two identity files is lost, overwritten or unreadable. The node must start as the same node, and write
/// both again.
#[test]
fn either_identity_file_is_enough_for_a_start() {
    let intact = MemoryDisk::new();
    log_of(&intact, &[3]);
    let expected = start(&intact.durable_copy()).unwrap().identity;
    let assert_heals = |disk: &MemoryDisk| {
        let opened = start(disk).unwrap();
        assert_eq!(opened.identity, expected);
        assert_eq!(opened.replay.count(), 3);
        assert_eq!(disk.bytes("IDENTITY").unwrap(), disk.bytes("IDENTITY.copy").unwrap());
    };
    for name in ["IDENTITY", "IDENTITY.copy"] {
        let lost = intact.durable_copy();
        lost.lose(name);
        assert_heals(&lost);

        let overwritten = intact.durable_copy();
        overwritten.put(name, 0, &[0xEE; 40]);
        assert_heals(&overwritten);
    }
    let unreadable = intact.durable_copy();
    unreadable.plan(Fault::on(DiskCall::Read).of("IDENTITY"));
    assert_heals(&unreadable);
}

/// The power fails at each step of a start that cuts off a corrupted tail, and then IDENTITY is lost. A node that forgot
/// the cut could vote twice, and one that repeated an incarnation would pass for its earlier process.
#[test]
fn copy_of_the_identity_is_never_older_than_the_file() {
    let corrupted = MemoryDisk::new();
    let last_batch = log_of(&corrupted, &[3, 1])[1];
    assert!(corrupted.flip(&first_segment(), 8 * (last_batch.get() + 50)));
    for n_changes in 0.. {
        let disk = corrupted.durable_copy();
        disk.fail_after(n_changes);
        let is_complete = start(&disk).is_ok();
        disk.heal();
        disk.crash();
        let before = Identity::read(&disk).unwrap().unwrap();
        disk.lose("IDENTITY");
        let opened = start(&disk).unwrap();
        assert!(opened.identity.incarnation.get() > before.incarnation.get(), "{n_changes}");
        assert!(opened.log.tail_cut().unwrap().is_pending, "{n_changes}");
        if is_complete {
            return assert!(n_changes > 10);
        }
    }
}

/// A node that has lost acknowledged entries marks its directory and stops. The remaining log is
/// intact, so without the marker the next start would vote again.
#[test]
fn directory_with_a_corruption_marker_is_refused() {
    let disk = MemoryDisk::new();
    log_of(&disk, &[9]);
    corruption_marker::mark(&disk, "n2 knows entry 12").unwrap();
    disk.crash();
    let said = refused(&disk).to_string();
    assert!(said.contains("n2 knows entry 12") && said.contains("Replace"), "{said}");
}

/// The corruption marker must be written even if the disk is completely full.
#[test]
fn corruption_is_marked_on_a_full_disk_too() {
    let disk = MemoryDisk::new();
    log_of(&disk, &[9]);
    disk.set_free_bytes(0);
    corruption_marker::mark(&disk, "n2 knows entry 12").unwrap();
    disk.crash();
    disk.set_free_bytes(1 << 30);
    let said = refused(&disk).to_string();
    assert!(said.contains("has halted") && said.contains("Replace"), "{said}");
}

/// Without the marker, the node would start from the copy and vote again.
#[test]
fn corruption_is_marked_on_a_full_disk_that_has_lost_its_identity_file() {
    let disk = MemoryDisk::new();
    log_of(&disk, &[9]);
    disk.lose("IDENTITY");
    disk.set_free_bytes(0);
    corruption_marker::mark(&disk, "n2 knows entry 12").unwrap();
    disk.crash();
    disk.set_free_bytes(1 << 30);
    assert!(matches!(refused(&disk), OpenError::MustBeReplaced { .. }));
}

/// The node is killed before the corruption marker is durable. A start that finds the marker must make
/// it durable.
#[test]
fn start_makes_the_corruption_marker_durable() {
    let disk = MemoryDisk::new();
    log_of(&disk, &[9]);
    disk.plan(Fault::on(DiskCall::SyncDir).of("").times(2));
    corruption_marker::mark(&disk, "n2 knows entry 12").unwrap_err();
    disk.end_process();
    refused(&disk);
    disk.crash();
    refused(&disk);
}

/// Only an empty directory is new. A node that started next to the checkpoint of a lost log would
/// acknowledge events and be refused at its next start.
#[test]
fn checkpoint_without_identity_is_refused() {
    let disk = MemoryDisk::new();
    let Resumed { mut model, mut log, mut writer } = Model::resume(&disk);
    write(&mut log, &mut writer, vec![events(1, &[(1, 1)])], None).unwrap();
    model.apply(&mut log, &events(1, &[(1, 1)]));
    model.checkpoint(&disk, &mut log).unwrap();
    for name in disk.list("log").unwrap() {
        disk.lose(&format!("log/{name}"));
    }
    disk.lose("IDENTITY");
    disk.lose("IDENTITY.copy");
    assert!(matches!(refused(&disk), OpenError::MissingFile { beside: "ckpt/0", .. }));
    assert!(disk.bytes("IDENTITY").is_none());
    for name in disk.list("ckpt/0").unwrap() {
        disk.lose(&format!("ckpt/0/{name}"));
    }
    start(&disk).unwrap();
}

#[test]
fn start_is_refused_without_enough_disk_space() {
    let disk = MemoryDisk::new();
    disk.set_free_bytes(1000);
    let error = start_with(&disk, LogOptions::default()).err();
    assert!(matches!(error, Some(OpenError::NotEnoughSpace { free: 1000, .. })));
    assert_eq!(disk.list("").unwrap(), Vec::<String>::new());
}
