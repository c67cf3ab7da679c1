//! The store against a map in memory, with crashes, failing disks and corruption.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use tidings_log::disk::{CrashOutcome, DiskCall, Fault, Survivors};
use tidings_log::page_file::STORE_PATH;
use tidings_log::{Disk, Identity, LogOptions, MemoryDisk, Reader};
use tidings_types::id::{ClusterId, GroupId, Incarnation, NodeId};
use tidings_types::offset::{EntryId, LogIndex, Term};
use tidings_types::seam::{Rng, SplitMix};
use tidings_types::store::{KeyRange, StoreWrite, Table};

use crate::{Direction, ExportedPage, Page, Store, StoreError, WithRow};

mod repair_test;

const GROUP: GroupId = GroupId::new(255);
const TABLE: Table = Table::State(GROUP);
const ENTRIES: Table = Table::Entries(GROUP);
const TABLES: [Table; 3] = [TABLE, Table::State(GroupId::new(256)), ENTRIES];

fn reader(disk: Arc<dyn Disk>, cluster: u8) -> Reader {
    let cluster = ClusterId::new([cluster; 16]);
    let node = NodeId::new(1);
    let identity = Identity { cluster, node, incarnation: Incarnation::default() };
    let options = LogOptions { free_bytes_kept: 1, ..LogOptions::small(64 << 10) };
    tidings_log::open(disk, options, identity).unwrap().log.reader()
}

fn key(number: u64) -> Bytes {
    Bytes::copy_from_slice(&number.to_be_bytes())
}

fn put(number: u64, value: impl Into<Bytes>) -> StoreWrite {
    StoreWrite::Put { table: TABLE, key: key(number), value: value.into() }
}

fn random_range(rng: &mut SplitMix, n_keys: u64) -> KeyRange {
    let start = rng.below(n_keys);
    match rng.below(8) {
        0 => KeyRange::ALL,
        1 => KeyRange { start: key(start), end: None },
        2 => KeyRange { start: key(start), end: Some(key(rng.below(n_keys))) },
        _ => KeyRange { start: key(start), end: Some(key(start + rng.below(5))) },
    }
}

/// A store, the log of its writes, and the rows that it must have.
struct Subject {
    disk: MemoryDisk,
    reader: Reader,
    store: Store,
    log: Vec<Vec<StoreWrite>>,
    rows: BTreeMap<(Table, Bytes), Bytes>,
}

impl Subject {
    fn new() -> Self {
        let disk = MemoryDisk::new();
        let reader = reader(Arc::new(disk.clone()), 1);
        let store = Store::open(reader.clone()).unwrap();
        Self { disk, reader, store, log: Vec::new(), rows: BTreeMap::new() }
    }

    fn apply(&mut self, writes: Vec<StoreWrite>) {
        for write in writes.clone() {
            match write {
                StoreWrite::Put { table, key, value } => {
                    drop(self.rows.insert((table, key), value))
                }
                StoreWrite::Delete { table, key } => drop(self.rows.remove(&(table, key))),
                StoreWrite::DeleteRange { table, keys } => {
                    self.rows.retain(|(of, key), _| *of != table || !keys.contains(key));
                }
            }
        }
        self.log.push(writes);
        self.replay(self.log.len() - 1);
    }

    fn apply_random(&mut self, rng: &mut SplitMix, n_keys: u64) {
        let table = TABLES[rng.below(3) as usize];
        let first = rng.below(n_keys);
        let keys = (first..n_keys.min(first + rng.below(n_keys / 2))).map(key);
        let value = Bytes::from(vec![rng.below(256) as u8; rng.below(40) as usize]);
        self.apply(match rng.below(8) {
            0 => vec![StoreWrite::DeleteRange { table, keys: random_range(rng, n_keys) }],
            1..4 => keys.map(|key| StoreWrite::Delete { table, key }).collect(),
            _ => keys.map(|key| StoreWrite::Put { table, key, value: value.clone() }).collect(),
        });
    }

    /// Gives the store the entries after the first `n_skipped` entries.
    fn replay(&self, n_skipped: usize) {
        for (writes, index) in self.log.iter().zip(1..).skip(n_skipped) {
            self.store.apply(EntryId { index: LogIndex::new(index), term: Term::new(1) }, writes);
        }
    }

    fn flush(&self) -> Result<(), StoreError> {
        self.store.freeze();
        self.store.flush()
    }

    fn restart(&mut self, outcome: CrashOutcome) {
        self.disk.crash_as(outcome);
        let n_changes = self.disk.n_changes();
        let flushed = Store::open_read_only(self.reader.clone()).unwrap().flushed();
        assert_eq!(self.disk.n_changes(), n_changes);
        self.store = Store::open(self.reader.clone()).unwrap();
        assert_eq!(self.store.flushed(), flushed);
    }

    /// Imports from a leader that goes on writing, until an import fails. Returns the number of pages.
    fn import(
        &self,
        leader: &mut Self,
        needed: LogIndex,
        rng: &mut SplitMix,
    ) -> Result<u64, StoreError> {
        let mut next = self.store.import(needed, None)?;
        let mut n_pages = 0;
        while let Some(start) = next {
            leader.apply_random(rng, 20);
            let page = leader.store.export(start, 100).unwrap();
            let page = ExportedPage::decode(page.encode().into()).unwrap();
            next = self.store.import(needed, Some(&page))?;
            n_pages += 1;
        }
        Ok(n_pages)
    }

    fn scrub(&self) -> Result<(), StoreError> {
        let mut next = Some(Bytes::new());
        while let Some(start) = next {
            next = self.store.scrub(start, 5_000)?;
        }
        Ok(())
    }

    fn page(
        &self,
        table: Table,
        keys: &KeyRange,
        direction: Direction,
        n_rows_max: usize,
        bytes_max: usize,
    ) -> Page {
        let mut expected = Page::default();
        let mut n_bytes = 0;
        let rows = self.rows.iter().filter(|((of, key), _)| *of == table && keys.contains(key));
        for ((_, key), value) in direction.order(rows) {
            expected.has_more = expected.rows.len() == n_rows_max || n_bytes > bytes_max;
            if expected.has_more {
                break;
            }
            n_bytes += key.len() + value.len();
            expected.rows.push((key.clone(), value.clone()));
        }
        expected
    }

    /// Checks a scan of entries, and the row with this number that comes with it.
    fn check_entries(
        &self,
        number: u64,
        keys: &KeyRange,
        direction: Direction,
        n_rows_max: usize,
        bytes_max: usize,
    ) {
        let entries = self.page(ENTRIES, keys, direction, n_rows_max, bytes_max);
        let row = self.rows.get(&(TABLE, key(number))).cloned().unwrap_or_default();
        let read =
            self.store.scan_with_row(GROUP, &key(number), keys, direction, n_rows_max, bytes_max);
        assert_eq!(read.unwrap().value, WithRow { row, entries });
    }

    fn check_scan(&self, table: Table, keys: &KeyRange, n_rows_max: usize, bytes_max: usize) {
        let expected = self.page(table, keys, Direction::Forward, n_rows_max, bytes_max);
        let read = self.store.scan(table, keys, n_rows_max, bytes_max).unwrap();
        assert_eq!((read.applied.get(), read.value), (self.log.len() as u64, expected));
    }

    fn check_all(&self) {
        TABLES.iter().for_each(|&it| self.check_scan(it, &KeyRange::ALL, usize::MAX, usize::MAX));
    }
}

/// Each read must show the writes so far, whichever layers they are in, and whatever earlier scans have joined.
#[test]
fn reads_equal_a_map_across_flushes_and_crashes() {
    const N_KEYS: u64 = 500;
    let n_seeds = if cfg!(debug_assertions) { 1 } else { 4 };
    for seed in 0..n_seeds {
        let mut subject = Subject::new();
        let mut rng = SplitMix::new(seed);
        for _ in 0..120 {
            subject.apply_random(&mut rng, N_KEYS);
            match rng.below(24) {
                0..2 => subject.store.freeze(),
                2..4 => subject.store.flush().unwrap(),
                4 => {
                    subject.restart(CrashOutcome::NOTHING);
                    subject.replay(0);
                }
                _ => {}
            }
            let table = TABLES[rng.below(3) as usize];
            let n_rows_max = rng.below(20) as usize;
            let bytes_max = rng.below(600) as usize;
            subject.check_scan(table, &random_range(&mut rng, N_KEYS), n_rows_max, bytes_max);
            subject.check_scan(table, &KeyRange::ALL, n_rows_max, bytes_max);
            let keys: Vec<_> = (0..20).map(|_| key(rng.below(N_KEYS))).collect();
            let rows = keys.iter().map(|key| subject.rows.get(&(table, key.clone())).cloned());
            assert_eq!(subject.store.get(table, &keys).unwrap().value, rows.collect::<Vec<_>>());
            let number = rng.below(N_KEYS);
            for direction in [Direction::Backward, Direction::Forward] {
                for range in [random_range(&mut rng, N_KEYS), KeyRange::ALL] {
                    subject.check_entries(number, &range, direction, n_rows_max, bytes_max);
                }
            }
            let row = subject.rows.get(&(TABLE, key(number))).cloned().unwrap_or_default();
            let entries = subject.store.get(ENTRIES, &keys).unwrap().value;
            let read = subject.store.get_with_row(GROUP, &key(number), &keys).unwrap();
            assert_eq!(read.value, WithRow { row, entries });
        }
        subject.check_all();
    }
}

/// The flush has more rows than one transaction takes, and more pages than the smallest cache.
#[test]
fn large_cache_keeps_the_pages_of_a_flush() {
    let mut subject = Subject::new();
    subject.store =
        Store::open_for_replica(subject.reader.clone(), 64 << 20, LogIndex::ZERO).unwrap();
    subject.apply((0..3_000).map(|number| put(number, vec![7; 400])).collect());
    subject.flush().unwrap();
    assert_eq!(subject.store.flushed(), LogIndex::new(1));
    subject.check_all();
    subject.disk.plan(Fault::on(DiskCall::Read));
    subject.check_all();
}

#[test]
fn a_memory_only_store_fails_instead_of_reading_the_file() {
    let mut subject = Subject::new();
    let store = subject.store.memory_only();
    let scan = || store.scan(TABLE, &KeyRange::with_prefix(Bytes::new()), 10, usize::MAX);
    subject.apply(vec![put(1, "old"), put(2, "old")]);
    assert_eq!(scan().unwrap().value.rows.len(), 2);
    subject.flush().unwrap();
    subject.apply(vec![put(1, "new")]);
    assert_eq!(store.get(TABLE, &[key(1)]).unwrap().value, [Some("new".into())]);
    assert_eq!(store.get(TABLE, &[key(1), key(2)]), Err(StoreError::WouldBlock));
    assert_eq!(scan(), Err(StoreError::WouldBlock));
    assert!(!subject.store.needs_repair());
    subject.check_all();
}

#[test]
fn only_reads_that_need_no_file_are_answered_from_memory() {
    let mut subject = Subject::new();
    let get = |subject: &Subject, numbers: &[u64]| {
        let keys: Vec<_> = numbers.iter().copied().map(key).collect();
        subject.store.get_in_memory(TABLE, &keys)
    };
    let row = |text: &'static str| Some(Bytes::from(text));
    subject.apply(vec![put(1, "old"), put(2, "old"), put(3, "old")]);
    assert_eq!(get(&subject, &[1, 9]), Some(vec![row("old"), None]));
    subject.flush().unwrap();
    subject.apply(vec![put(1, "frozen"), put(2, "frozen")]);
    subject.store.freeze();
    subject.apply(vec![put(2, "new"), StoreWrite::Delete { table: TABLE, key: key(4) }]);
    assert_eq!(get(&subject, &[1, 2, 4]), Some(vec![row("frozen"), row("new"), None]));
    assert_eq!(get(&subject, &[1, 3]), None);
    assert_eq!(get(&subject, &[9]), None);
    subject.restart(CrashOutcome::NOTHING);
    assert_eq!(get(&subject, &[]), None, "the file is ahead of the replay");
}

#[test]
fn store_without_writes_has_no_file() {
    let mut subject = Subject::new();
    subject.apply(Vec::new());
    subject.flush().unwrap();
    assert_eq!(subject.disk.list("store").unwrap(), Vec::<String>::new());
}

#[test]
fn buffer_keeps_one_copy_of_the_last_row_of_a_key() {
    let mut subject = Subject::new();
    let entry = Bytes::from(vec![7; 1 << 20]);
    subject.apply(vec![put(1, entry.slice(..100))]);
    let n_bytes = subject.store.buffer_bytes();
    subject.apply(vec![put(1, entry.slice(100..200))]);
    assert_eq!(subject.store.buffer_bytes(), n_bytes);
    (subject.log, subject.rows) = Default::default();
    assert!(entry.is_unique());
}

/// The buffer has no entry for a tombstone that a scan has passed, so the next scan cannot pass it again.
#[test]
fn scan_joins_the_tombstones_at_the_front_of_a_queue() {
    let mut subject = Subject::new();
    subject.apply((0..2_000).map(|number| put(number, "due")).collect());
    subject.flush().unwrap();
    subject.apply((1..1_900).map(|it| StoreWrite::Delete { table: TABLE, key: key(it) }).collect());
    subject.check_scan(TABLE, &KeyRange::ALL, 10, usize::MAX);
    assert!(subject.store.buffer_bytes() < 1_000);
    subject.apply(vec![put(5, "again")]);
    subject.flush().unwrap();
    subject.check_all();
}

/// A scan that begins at the deleted end of a map joins the tombstones too, however few each change adds.
#[test]
fn map_that_is_emptied_from_either_end_keeps_few_tombstones() {
    for direction in [Direction::Forward, Direction::Backward] {
        let mut subject = Subject::new();
        let entry =
            |number| StoreWrite::Put { table: ENTRIES, key: key(number), value: "open".into() };
        subject.apply((0..300).map(entry).chain([put(7, "row")]).collect());
        subject.flush().unwrap();
        for number in direction.order(0..300) {
            subject.apply(vec![StoreWrite::Delete { table: ENTRIES, key: key(number) }]);
            subject.check_entries(7, &KeyRange::ALL, direction, 2, usize::MAX);
            assert!(subject.store.buffer_bytes() < 6_000, "{direction:?}, {number}");
        }
    }
}

/// The buffer has more deleted ranges than a scan first copies.
#[test]
fn scan_passes_many_deleted_ranges_in_both_directions() {
    let mut subject = Subject::new();
    let entry = |number| StoreWrite::Put { table: ENTRIES, key: key(number), value: "open".into() };
    subject.apply((0..400).map(|it| entry(2 * it)).collect());
    subject.flush().unwrap();
    let deletion = |number: u64| {
        let keys = KeyRange { start: key(2 * number), end: Some(key(2 * number + 1)) };
        StoreWrite::DeleteRange { table: ENTRIES, keys }
    };
    subject.apply((1..399).map(deletion).collect());
    for direction in [Direction::Forward, Direction::Backward] {
        subject.check_entries(7, &KeyRange::ALL, direction, 2, usize::MAX);
    }
}

#[test]
fn store_that_is_ahead_of_the_replay_refuses_reads() {
    let mut subject = Subject::new();
    subject.apply(vec![put(1, "old")]);
    subject.apply(vec![put(1, "new")]);
    subject.flush().unwrap();
    subject.restart(CrashOutcome::NOTHING);
    let applied = LogIndex::new(1);
    let newest = LogIndex::new(2);
    subject.store.apply(EntryId { index: applied, term: Term::new(1) }, &subject.log[0]);
    assert_eq!(
        subject.store.get(TABLE, &[key(1)]),
        Err(StoreError::CatchingUp { applied, newest })
    );
    subject.replay(1);
    assert_eq!(subject.store.buffer_bytes(), 0);
    subject.check_all();
}

/// The power fails at each change of two flushes, of which the first creates the file and the second extends it.
/// A flush that has returned must survive.
#[test]
fn crash_at_any_change_leaves_a_whole_flush() {
    for n_changes in 0.. {
        let mut subject = Subject::new();
        subject.disk.fail_after_torn(n_changes, n_changes * 97);
        let mut flushed = 0;
        for (index, n_bytes) in [(1, 10), (2, 12_000)] {
            subject.apply((0..5).map(|it| put(it + index, vec![index as u8; n_bytes])).collect());
            flushed = if subject.flush().is_ok() { index } else { flushed };
        }
        let bytes = Survivors::Torn;
        let names = Survivors::Some;
        subject.restart(CrashOutcome { bytes, names, seed: n_changes });
        assert!(flushed <= subject.store.flushed().get());
        subject.replay(0);
        subject.check_all();
        if flushed == 2 {
            return;
        }
    }
}

/// The power fails during a flush that changes more pages than the cache holds.
#[test]
fn crash_between_the_transactions_of_a_flush_shows_no_half_entry() {
    let mut n_partial = 0;
    for n_changes in 0.. {
        let mut subject = Subject::new();
        subject.apply(vec![put(0, "old"), put(9, "deleted")]);
        subject.flush().unwrap();
        let deletion = StoreWrite::DeleteRange { table: TABLE, keys: KeyRange::ALL };
        let rows = (0..7).map(|it| put(it, vec![it as u8; 40_000]));
        subject.apply([deletion].into_iter().chain(rows).collect());
        subject.disk.fail_after_torn(n_changes, n_changes * 97);
        let is_complete = subject.flush().is_ok();
        let bytes = Survivors::Torn;
        let names = Survivors::Some;
        subject.restart(CrashOutcome { bytes, names, seed: n_changes });
        n_partial += u32::from(subject.store.flushed() < subject.store.newest().index);
        subject
            .store
            .apply(EntryId { index: LogIndex::new(1), term: Term::new(1) }, &subject.log[0]);
        match subject.store.get(TABLE, &[key(0)]) {
            Ok(read) => assert_eq!(read.value, [Some("old".into())]),
            Err(error) => assert!(matches!(error, StoreError::CatchingUp { .. }), "{error}"),
        }
        subject.replay(1);
        subject.check_all();
        subject.scrub().unwrap();
        if is_complete {
            assert_eq!(subject.store.buffer_bytes(), 0);
            break;
        }
    }
    assert!(n_partial > 0);
}

/// The rows fill 400 pages, which would take 800 single writes. The disk fails at the first call beyond the budget.
#[test]
fn flush_writes_runs_of_pages_and_reads_few_of_them_back() {
    let mut subject = Subject::new();
    subject.apply((0..400).map(|it| put(it, vec![1; 3_000])).collect());
    subject.disk.plan(Fault::on(DiskCall::Write).after(200));
    subject.disk.plan(Fault::on(DiskCall::Read).after(100));
    subject.flush().unwrap();
}

#[test]
fn large_row_takes_few_writes_and_one_read() {
    let mut subject = Subject::new();
    let row = Bytes::from(vec![1; 100 << 10]);
    subject.apply(vec![put(0, row.clone())]);
    subject.flush().unwrap();
    subject.apply(vec![put(1, row.clone())]);
    subject.disk.plan(Fault::on(DiskCall::Write).after(12));
    subject.flush().unwrap();
    subject.disk.heal();
    subject.restart(CrashOutcome::NOTHING);
    subject.replay(0);
    subject.disk.plan(Fault::on(DiskCall::Read).after(1));
    assert_eq!(subject.store.get(TABLE, &[key(1)]).unwrap().value, [Some(row)]);
}

#[test]
fn flush_is_repeated_after_a_full_disk_but_not_after_a_failed_sync() {
    let mut subject = Subject::new();
    subject.apply(vec![put(1, "first")]);
    subject.flush().unwrap();
    subject.disk.set_free_bytes(0);
    subject.apply(vec![put(2, vec![2; 2 << 20])]);
    assert!(matches!(subject.flush(), Err(StoreError::Io { .. })));
    subject.check_all();
    subject.disk.set_free_bytes(1 << 30);
    subject.flush().unwrap();
    subject.apply(vec![put(3, "third")]);
    subject.disk.fail_next_sync();
    for _ in 0..2 {
        assert!(matches!(subject.flush(), Err(StoreError::SyncFailed { .. })));
    }
    subject.restart(CrashOutcome::ALL);
    subject.replay(0);
    subject.check_all();
}

/// One bit of a key is flipped. The B-tree alone would say that the key has no row.
#[test]
fn corrupted_key_is_an_error_and_no_missing_row() {
    const KEY: u64 = 0x0123_4567_89AB_CDEF;
    let mut subject = Subject::new();
    subject.apply((0..30).map(|it| put(KEY - 15 + it, vec![1; 900])).collect());
    subject.flush().unwrap();
    let file = subject.disk.bytes(STORE_PATH).unwrap();
    let last = key(KEY + 14);
    let bit = 8 * file.windows(8).position(|it| it == last).unwrap() as u64;
    subject.disk.flip(STORE_PATH, bit);
    subject.restart(CrashOutcome::NOTHING);
    subject.replay(0);
    assert!(matches!(subject.store.get(TABLE, &[last]), Err(StoreError::Corrupted { .. })));
    assert!(subject.store.get(TABLE, &[key(KEY - 15)]).unwrap().value[0].is_some());
    subject.reader.recheck_corruption().unwrap();
    assert!(subject.reader.corruption()[0].contains(STORE_PATH));
    subject.disk.flip(STORE_PATH, bit);
    subject.reader.recheck_corruption().unwrap();
    assert!(!subject.reader.is_corrupted());
    subject.check_all();
}

#[test]
fn read_succeeds_again_after_a_passing_failure() {
    let mut subject = Subject::new();
    subject.apply((0..30).map(|it| put(it, vec![1; 900])).collect());
    subject.flush().unwrap();
    subject.restart(CrashOutcome::NOTHING);
    subject.replay(0);
    subject.disk.plan(Fault::on(DiskCall::Read));
    assert!(matches!(subject.store.get(TABLE, &[key(7)]), Err(StoreError::Io { .. })));
    subject.check_all();
}

/// A follower with old rows in its file and its buffer imports from a leader that goes on writing. The power
/// fails at each change. The follower must have its old rows or the new ones, and must not start the import again.
#[test]
fn import_continues_after_a_crash_at_any_change_and_converges() {
    let mut n_pages_seen = Vec::new();
    for n_changes in (0..).step_by(3) {
        let mut leader = Subject::new();
        let mut follower = Subject::new();
        let rng = &mut SplitMix::new(5);
        for number in 0..3 {
            leader.apply((number..12).map(|it| put(it, vec![number as u8; 30])).collect());
        }
        follower.apply(leader.log[0].clone());
        follower.flush().unwrap();
        follower.apply(leader.log[1].clone());
        let needed = leader.store.newest().index;
        follower.disk.fail_after_torn(n_changes, n_changes * 97);
        let is_complete = follower.import(&mut leader, needed, rng).is_ok();
        if !is_complete {
            let bytes = Survivors::Torn;
            let names = Survivors::Some;
            follower.restart(CrashOutcome { bytes, names, seed: n_changes });
            follower.replay(0);
            if follower.store.flushed() < needed {
                follower.check_all();
            }
            n_pages_seen.push(follower.import(&mut leader, needed, rng).unwrap());
        }
        let refused = follower.store.get(TABLE, &[]);
        assert!(matches!(refused, Err(StoreError::CatchingUp { .. })), "{n_changes}");
        follower.log = leader.log;
        follower.rows = leader.rows;
        follower.replay(3);
        follower.check_all();
        assert_eq!(follower.disk.list("store").unwrap(), ["rows.redb"]);
        if is_complete {
            break;
        }
    }
    assert!(2 * n_pages_seen.last().unwrap() < n_pages_seen[0], "{n_pages_seen:?}");
}

/// The pages of an earlier import lack writes that the log no longer has.
#[test]
fn import_for_a_later_snapshot_starts_again_and_an_overtaken_import_is_removed() {
    let mut leader = Subject::new();
    let mut follower = Subject::new();
    leader.apply((0..12).map(|it| put(it, vec![1; 30])).collect());
    let page = leader.store.export(Bytes::new(), 100).unwrap();
    let import = |needed| follower.store.import(LogIndex::new(needed), Some(&page)).unwrap();
    assert_eq!((import(1), import(1)), (page.next(), page.next()));
    assert_eq!(import(2), Some(Bytes::new()));
    follower.restart(CrashOutcome::NOTHING);
    follower.apply(leader.log[0].clone());
    follower.flush().unwrap();
    assert_eq!(follower.disk.list("store").unwrap(), ["rows.redb"]);
}

#[test]
fn page_with_a_changed_row_is_refused() {
    let mut subject = Subject::new();
    subject.apply(vec![put(1, "value")]);
    let mut bytes = subject.store.export(Bytes::new(), 100).unwrap().encode();
    *bytes.last_mut().unwrap() ^= 1;
    assert!(ExportedPage::decode(bytes.into()).is_err());
}

/// Reads are answered from the cache, and would not notice the corruption before the next start.
#[test]
fn scrubbing_finds_corruption_behind_the_cache() {
    let mut subject = Subject::new();
    subject.apply((0..30).map(|it| put(it, vec![it as u8; 900])).collect());
    subject.flush().unwrap();
    subject.check_all();
    subject.scrub().unwrap();
    let file = subject.disk.bytes(STORE_PATH).unwrap();
    subject.disk.flip(STORE_PATH, 8 * file.windows(9).position(|it| it == [29; 9]).unwrap() as u64);
    assert!(matches!(subject.scrub(), Err(StoreError::Corrupted { .. })));
    assert!(subject.reader.is_corrupted());
}

/// A store with 120 kB of rows that are deleted in its buffer, and with a row behind them, on a disk that is low.
fn with_deleted_rows() -> Subject {
    let mut subject = Subject::new();
    for rows in [0..10, 10..11] {
        subject.apply(rows.map(|it| put(it, vec![it as u8; 12_000])).collect());
        subject.flush().unwrap();
    }
    subject.disk.set_free_bytes(400 << 10);
    subject.apply(vec![put(0, vec![2; 1 << 20])]);
    assert!(subject.flush().is_err());
    let keys = KeyRange { start: key(0), end: Some(key(10)) };
    subject.apply(vec![StoreWrite::DeleteRange { table: TABLE, keys }]);
    subject
}

#[test]
fn deletion_after_a_failed_flush_gives_the_space_back() {
    let subject = with_deleted_rows();
    let file_bytes = || subject.disk.bytes(STORE_PATH).unwrap().len();
    let n_before = file_bytes();
    subject.flush().unwrap();
    subject.check_all();
    assert!(file_bytes() + 120_000 < n_before, "{} of {n_before}", file_bytes());
    assert!(!subject.store.needs_compaction());
}

#[test]
fn new_rows_leave_the_last_bytes_to_deletions_which_make_room_for_them() {
    let mut subject = with_deleted_rows();
    subject.apply(vec![put(20, "small")]);
    subject.disk.set_free_bytes(31 << 10);
    assert_eq!(subject.flush(), Err(StoreError::Io { why: "the disk is full".to_owned() }));
    subject.flush().unwrap();
    subject.check_all();
}

/// The power fails during a compaction, or during a flush in several transactions.
#[test]
fn crash_on_a_low_disk_loses_no_row() {
    for n_changes in (0..).step_by(11) {
        let mut subject = with_deleted_rows();
        subject.apply((20..150).map(|it| put(it, "small")).collect());
        subject.disk.fail_after_torn(n_changes, n_changes * 97);
        let is_complete = subject.flush().is_ok();
        subject.restart(CrashOutcome {
            bytes: Survivors::Torn,
            names: Survivors::Some,
            seed: n_changes,
        });
        subject.replay(0);
        subject.flush().unwrap();
        subject.check_all();
        assert!(!subject.reader.is_corrupted(), "{n_changes}");
        if is_complete {
            return;
        }
    }
}

#[test]
fn file_that_is_deleted_or_replaced_while_it_is_open_is_corruption() {
    let mut subject = Subject::new();
    let copies = [1, 2].map(|number| {
        subject.apply(vec![put(number, "value")]);
        subject.flush().unwrap();
        subject.disk.bytes(STORE_PATH).unwrap()
    });
    subject.disk.lose(STORE_PATH);
    assert!(subject.scrub().is_err());
    subject.reader.recheck_corruption().unwrap();
    assert_eq!(subject.reader.corruption(), ["store/rows.redb is corrupted: it is missing"]);
    subject.check_all();
    for (copy, is_corrupted) in copies.iter().zip([true, false]) {
        subject.disk.put(STORE_PATH, 0, copy);
        assert_eq!(subject.store.check_file().is_err(), is_corrupted);
        subject.reader.recheck_corruption().unwrap();
        assert_eq!(subject.reader.is_corrupted(), is_corrupted);
        subject.disk.lose(STORE_PATH);
    }
}

#[test]
fn file_of_another_cluster_is_refused() {
    let mut subject = Subject::new();
    let disk = MemoryDisk::new();
    subject.apply(vec![put(1, "value")]);
    subject.flush().unwrap();
    let other = reader(Arc::new(disk.clone()), 2);
    disk.put(STORE_PATH, 0, &subject.disk.bytes(STORE_PATH).unwrap());
    for opened in [Store::open_read_only(other.clone()), Store::open(other)] {
        assert!(opened.err().unwrap().to_string().contains("it belongs to cluster"));
    }
}

/// Rows change and are flushed between the steps, on both sides of the last copied key.
#[test]
fn rewritten_file_has_all_rows_and_no_deleted_bytes() {
    const SECRET: &[u8] = b"the address of a customer";
    let has_secret = |disk: &MemoryDisk| {
        let names = disk.list("store").unwrap();
        let mut files = names.iter().map(|name| disk.bytes(&format!("store/{name}")).unwrap());
        files.any(|bytes| String::from_utf8_lossy(&bytes).contains("address of a customer"))
    };
    let mut subject = Subject::new();
    let mut rng = SplitMix::new(1);
    subject.apply((0..100).map(|number| put(number, "other")).chain([put(50, SECRET)]).collect());
    subject.flush().unwrap();
    subject.apply(vec![StoreWrite::Delete { table: TABLE, key: key(50) }]);
    subject.flush().unwrap();
    assert!(has_secret(&subject.disk), "a free page has the row");

    subject.disk.set_free_bytes(4 << 10);
    assert!(matches!(subject.store.rewrite(), Err(StoreError::NoCapacityForCopy { .. })));
    subject.disk.set_free_bytes(1 << 30);
    let mut n_steps = 0;
    while !subject.store.rewrite().unwrap() {
        n_steps += 1;
        subject.apply(vec![put(n_steps, "new"), put(99 - n_steps, "new")]);
        subject.apply_random(&mut rng, 40);
        subject.flush().unwrap();
    }
    subject.check_all();
    subject.restart(CrashOutcome::NOTHING);
    subject.replay(0);
    subject.check_all();
    assert!(n_steps > 2 && !has_secret(&subject.disk));
}

/// A store whose file has 100 small rows, and 4 MB of rows in another table.
fn store_with_a_large_table() -> Subject {
    let mut subject = Subject::new();
    let large =
        |number| StoreWrite::Put { table: ENTRIES, key: key(number), value: vec![7; 1_000].into() };
    subject
        .apply((0..100).map(|number| put(number, "small")).chain((0..4_000).map(large)).collect());
    subject.flush().unwrap();
    subject
}

#[test]
fn mostly_empty_file_gives_its_space_back() {
    let mut subject = store_with_a_large_table();
    let file_bytes = |subject: &Subject| subject.disk.bytes(STORE_PATH).unwrap().len();
    let full_bytes = file_bytes(&subject);
    assert!(!subject.store.may_shrink());
    subject.apply(vec![StoreWrite::DeleteRange { table: ENTRIES, keys: KeyRange::ALL }]);
    for number in 0..100 {
        if subject.store.may_shrink() {
            subject.apply(vec![put(number, "written during the copy")]);
            subject.flush().unwrap();
        }
    }
    assert!(!subject.store.may_shrink());
    assert!(
        file_bytes(&subject) < full_bytes / 4,
        "{} of {full_bytes} bytes",
        file_bytes(&subject)
    );
    subject.restart(CrashOutcome::NOTHING);
    subject.replay(0);
    subject.check_all();
}

/// The free pages of such a copy have the rows that were deleted after it began.
#[test]
fn wipe_does_not_continue_the_copy_of_a_shrinking_file() {
    let mut subject = store_with_a_large_table();
    let drop_table = StoreWrite::DeleteRange { table: ENTRIES, keys: KeyRange::ALL };
    subject.apply(vec![put(0, "the address of a customer"), drop_table]);
    subject.flush().unwrap();
    subject.apply(vec![StoreWrite::Delete { table: TABLE, key: key(0) }]);
    subject.flush().unwrap();
    let has_address = |path: &str| {
        String::from_utf8_lossy(&subject.disk.bytes(path).unwrap())
            .contains("address of a customer")
    };
    assert!(subject.store.may_shrink());
    let copied_through = subject.store.files().copy.as_ref().map(|copy| copy.end.clone());
    subject.store.rewrite().unwrap();
    assert!(subject.store.files().copy.as_ref().map(|copy| copy.end.clone()) < copied_through);
    while !subject.store.rewrite().unwrap() {}
    assert!(!has_address(STORE_PATH));
}
