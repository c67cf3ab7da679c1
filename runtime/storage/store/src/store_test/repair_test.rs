//! Repairs of stores whose files are corrupted or lost, from peers that are corrupted elsewhere.

use super::*;
use crate::{MissingRows, RepairStep, TableKey, UsedTables};

const N_ROWS: u64 = 60;
const CACHE_BYTES: usize = 512 << 10;

fn value(number: u64) -> Vec<u8> {
    format!("row {number:03} ").repeat(110).into_bytes()
}

/// A store with rows in many pages.
fn filled() -> Subject {
    let mut subject = Subject::new();
    subject.apply((0..N_ROWS).map(|number| put(number, value(number))).collect());
    subject.flush().unwrap();
    subject
}

/// A store with the same rows, of which this row has a flipped bit.
fn corrupted_at(number: u64) -> Subject {
    let mut subject = filled();
    subject.disk.flip(STORE_PATH, 8 * subject.position_of(number));
    subject.start_again();
    subject
}

impl Subject {
    fn position_of(&self, number: u64) -> u64 {
        let file = self.disk.bytes(STORE_PATH).unwrap();
        let start = &value(number)[..16];
        file.windows(start.len()).position(|it| it == start).unwrap() as u64
    }

    /// Starts as a replica does whose checkpoint has the first entry.
    fn start_again(&mut self) {
        let needed = LogIndex::new(1);
        self.store = Store::open_for_replica(self.reader.clone(), CACHE_BYTES, needed).unwrap();
        self.replay(0);
    }

    /// Takes steps until one needs a peer. `None` once the file is replaced.
    fn repair_alone(&self) -> Result<Option<MissingRows>, StoreError> {
        loop {
            match self.store.repair(None)? {
                RepairStep::Copied => {}
                RepairStep::Needs(missing) => return Ok(Some(missing)),
                RepairStep::Intact | RepairStep::Replaced => return Ok(None),
            }
        }
    }

    /// Repairs the file with pages of the first peer that has them.
    fn repair_from(&self, peers: &[&Self]) -> Result<(), StoreError> {
        while let Some(MissingRows { start, .. }) = self.repair_alone()? {
            let page = peers.iter().find_map(|peer| peer.store.export(start.clone(), 2_000).ok());
            let step = self.store.repair(Some(page.expect("a peer has the rows")))?;
            assert!(!matches!(step, RepairStep::Needs(_)), "the page is new enough");
        }
        Ok(())
    }

    /// Takes steps as if no peer had a copy. `None` once the file is replaced.
    fn repair_without_copy(&self, tables: &[Table]) -> Option<MissingRows> {
        let used =
            UsedTables { applied: LogIndex::new(self.log.len() as u64), tables: tables.to_vec() };
        loop {
            match self.store.repair_without_copy(&used).unwrap() {
                RepairStep::Copied => {}
                RepairStep::Needs(missing) => return Some(missing),
                RepairStep::Intact | RepairStep::Replaced => return None,
            }
        }
    }

    fn check_healed(&mut self) {
        assert!(!self.store.needs_repair());
        assert_eq!(self.reader.corruption(), [""; 0]);
        self.check_all();
        self.flush().unwrap();
        self.scrub().unwrap();
        self.start_again();
        self.check_all();
    }
}

/// No store can read all rows, wherever the corruption of the second one is. The third one has lost its file.
#[test]
fn lost_file_is_put_together_from_two_corrupted_files() {
    for other in (5..N_ROWS).step_by(3) {
        let mut first = corrupted_at(0);
        let mut second = corrupted_at(other);
        let mut lost = filled();
        lost.disk.lose(STORE_PATH);
        lost.start_again();
        assert!(lost.store.get(TABLE, &[key(7)]).is_err() && lost.reader.is_corrupted());
        assert_eq!(lost.store.get_in_memory(TABLE, &[key(7)]), None);
        lost.repair_from(&[&first, &second]).unwrap();
        assert!(first.scrub().is_err() && second.scrub().is_err());
        first.repair_from(&[&second]).unwrap();
        second.repair_from(&[&first]).unwrap();
        [&mut first, &mut second, &mut lost].into_iter().for_each(Subject::check_healed);
    }
}

/// Rows change and are flushed between the steps. The pages of the peer are from before and after the applied entry.
#[test]
fn repair_converges_while_both_stores_write() {
    for seed in 0..8 {
        let mut rng = SplitMix::new(seed);
        let mut subject = corrupted_at(rng.below(N_ROWS));
        let mut peer = filled();
        subject.scrub().unwrap_err();
        let mut page = None;
        loop {
            match subject.store.repair(page.take()).unwrap() {
                RepairStep::Intact | RepairStep::Replaced => break,
                RepairStep::Copied => {}
                RepairStep::Needs(missing) => page = peer.store.export(missing.start, 900).ok(),
            }
            let number = rng.below(N_ROWS);
            let delete = StoreWrite::Delete { table: TABLE, key: key(rng.below(N_ROWS)) };
            peer.apply(vec![put(number, value(rng.below(99))), delete]);
            if rng.below(3) == 0 {
                peer.log[subject.log.len()..].iter().for_each(|it| subject.apply(it.clone()));
                // It fails if it meets the corruption.
                let _ = subject.flush();
            }
        }
        peer.log[subject.log.len()..].iter().for_each(|it| subject.apply(it.clone()));
        subject.check_healed();
    }
}

/// The buffer no longer has the deletion, so nothing would remove the row again.
#[test]
fn page_from_before_the_last_flush_is_refused_and_a_later_page_makes_reads_wait() {
    let mut subject = filled();
    let mut peer = filled();
    let delete = vec![StoreWrite::Delete { table: TABLE, key: key(31) }];
    subject.apply(delete.clone());
    subject.flush().unwrap();
    let file = subject.disk.bytes(STORE_PATH).unwrap();
    let copies = file.windows(16).zip(0..).filter(|(bytes, _)| *bytes == &value(30)[..16]);
    copies.step_by(110).for_each(|(_, at)| assert!(subject.disk.flip(STORE_PATH, 8 * at)));
    subject.scrub().unwrap_err();
    subject.start_again();
    let missing = subject.repair_alone().unwrap().unwrap();
    let old = peer.store.export(missing.start.clone(), usize::MAX).unwrap();
    assert_eq!(subject.store.repair(Some(old)), Ok(RepairStep::Needs(missing)));

    peer.apply(delete);
    peer.apply(vec![put(30, "later")]);
    subject.repair_from(&[&peer]).unwrap();
    assert!(matches!(subject.store.get(TABLE, &[key(30)]), Err(StoreError::CatchingUp { .. })));
    subject.apply(vec![put(30, "later")]);
    subject.check_healed();
}

#[test]
fn missing_rows_are_named_by_readable_rows_around_them() {
    let subject = corrupted_at(30);
    subject.scrub().unwrap_err();
    let missing = subject.repair_alone().unwrap().unwrap();
    let is_lost = |number: &u64| subject.store.get(TABLE, &[key(*number)]).is_err();
    let lost: Vec<_> = (0..N_ROWS).filter(is_lost).collect();
    assert_eq!(missing.after(), Some(TableKey { table: TABLE, key: key(lost[0] - 1) }));
    let before = missing.before.unwrap();
    assert!(before.table == TABLE && before.key > key(lost[lost.len() - 1]), "{before:?}");
}

/// The table is empty after its deletion, or has new rows. The other table keeps its rows.
#[test]
fn rows_without_a_copy_are_passed_over_only_once_they_are_deleted() {
    for has_new_rows in [false, true] {
        let mut subject = Subject::new();
        let other = |number| StoreWrite::Put {
            table: ENTRIES,
            key: key(number),
            value: vec![7; 900].into(),
        };
        subject.apply((0..N_ROWS).flat_map(|it| [put(it, value(it)), other(it)]).collect());
        subject.flush().unwrap();
        subject.disk.flip(STORE_PATH, 8 * subject.position_of(30));
        subject.start_again();
        subject.scrub().unwrap_err();
        let missing = subject.repair_without_copy(&TABLES).unwrap();
        assert_eq!(missing.after().unwrap().table, TABLE);

        subject.apply(vec![StoreWrite::DeleteRange { table: TABLE, keys: KeyRange::ALL }]);
        subject.flush().unwrap_err();
        let mut used = vec![ENTRIES];
        if has_new_rows {
            subject.apply(vec![put(30, "new")]);
            used.push(TABLE);
        }
        assert_eq!(subject.repair_without_copy(&used), None);
        subject.start_again();
        subject.check_healed();
    }
}

/// Nothing says which table the first rows of the corrupted page belong to.
#[test]
fn page_with_rows_of_two_tables_needs_both_deleted() {
    let mut subject = Subject::new();
    let other = StoreWrite::Put { table: ENTRIES, key: key(0), value: "other".into() };
    subject.apply((0..N_ROWS).map(|it| put(it, value(it))).chain([other]).collect());
    subject.flush().unwrap();
    let file = subject.disk.bytes(STORE_PATH).unwrap();
    let at = file.windows(5).position(|it| it == b"other").unwrap();
    subject.disk.flip(STORE_PATH, 8 * at as u64);
    subject.start_again();
    subject.scrub().unwrap_err();
    for (table, used) in [(TABLE, &[TABLE, ENTRIES][..]), (ENTRIES, &[ENTRIES])] {
        assert_eq!(subject.repair_without_copy(used).unwrap().after().unwrap().table, table);
        subject.apply(vec![StoreWrite::DeleteRange { table, keys: KeyRange::ALL }]);
    }
    assert_eq!(subject.repair_without_copy(&[]), None);
    subject.check_healed();
}

#[test]
fn bad_sector_and_deleted_file_are_repaired() {
    let mut subject = filled();
    let at = subject.position_of(30);
    subject.disk.plan(Fault::on(DiskCall::Read).of(STORE_PATH).within(at..at + 1).for_ever());
    subject.start_again();
    assert!(matches!(subject.store.get(TABLE, &[key(30)]), Err(StoreError::Io { .. })));
    assert!(subject.repair_alone().unwrap().is_some());
    subject.disk.heal();
    subject.repair_from(&[]).unwrap();
    subject.check_healed();

    subject.disk.lose(STORE_PATH);
    subject.store.check_file().unwrap_err();
    subject.repair_from(&[]).unwrap();
    subject.check_healed();
}

/// A wipe must not finish the copy of a repair, which may have rows that were deleted since.
#[test]
fn repair_waits_for_capacity_and_a_wipe_waits_for_the_repair() {
    let mut subject = corrupted_at(50);
    subject.scrub().unwrap_err();
    subject.disk.set_free_bytes(4 << 10);
    assert!(matches!(subject.repair_alone(), Err(StoreError::NoCapacityForCopy { .. })));
    assert_eq!(subject.disk.list("store").unwrap(), ["rows.redb"]);
    subject.disk.set_free_bytes(1 << 30);
    assert_eq!(subject.store.repair(None), Ok(RepairStep::Copied));
    assert!(matches!(subject.store.rewrite(), Err(StoreError::Corrupted { .. })));
    subject.repair_from(&[&filled()]).unwrap();
    subject.check_healed();

    let subject = corrupted_at(50);
    assert!((0..N_ROWS).any(|_| subject.store.rewrite().is_err()) && subject.store.needs_repair());
}

#[test]
fn crash_at_any_change_of_a_repair_loses_no_row() {
    let peer = filled();
    for n_changes in (0..).step_by(13) {
        let mut subject = corrupted_at(30);
        subject.scrub().unwrap_err();
        subject.disk.fail_after_torn(n_changes, n_changes * 97);
        let is_complete = subject.repair_from(&[&peer]).is_ok();
        let outcome =
            CrashOutcome { bytes: Survivors::Torn, names: Survivors::Some, seed: n_changes };
        subject.disk.crash_as(outcome);
        subject.start_again();
        assert_eq!(subject.store.lost_file(), None, "{n_changes}");
        let _ = subject.scrub();
        subject.repair_from(&[&peer]).unwrap();
        subject.check_healed();
        if is_complete {
            return;
        }
    }
}
