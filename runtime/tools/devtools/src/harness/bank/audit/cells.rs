//! The verdict on the books of all cells, as one bank.
//!
//! The log of a cell does not tell which postings it has applied, because owners change. So each handler call emits a
//! [`Receipt`], which is committed with the state. The receipts of all cells together give each account its history.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;

use super::{Applied, Audit, Rule};
use crate::harness::bank::account::{Posting, Receipt};
use crate::harness::bank::books::{Books, CellBooks, Move};

/// The longest that a posting may wait while its account moves, if no fault occurs.
const MOVING_WAIT_MS_MAX: u64 = 2_000;
/// A posting that waits longer than this has met a pause.
pub const WAIT_MS_MAX: u64 = 500;
/// How long an account still counts as moving after the command of its move. The new cell owns the partitions then,
/// but it has yet to open their channels and catch up.
const SETTLING_MS: u64 = 1_000;

/// The moves of a run. Scripts rely on the names: fields are added and never renamed.
#[derive(Debug, Default, Serialize)]
pub struct Moves {
    pub done: u64,
    /// The moves during which a fault began.
    pub disturbed: u64,
    /// The moves whose command had to be repeated.
    pub repeated: u64,
    /// Absent if the run has faults.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub longest_waits: Option<Waits>,
}

/// The longest times from the first try of a publish to its handler. Each is 0 if there was no such posting.
#[derive(Debug, Default, PartialEq, Eq, Serialize)]
pub struct Waits {
    /// While the account of the posting was moving.
    pub moving_ms: u64,
    /// While other accounts were moving.
    pub others_ms: u64,
    /// Between two moves.
    pub between_ms: u64,
}

/// The books of one cell.
#[derive(Clone, Copy)]
struct OfCell<'a> {
    books: &'a Books,
    cell: &'a CellBooks,
}

/// A receipt, and the number of the cell that has it.
#[derive(Clone, Copy)]
struct Call {
    cell: u16,
    receipt: Receipt,
}

/// Where a posting was stored first.
#[derive(Clone, Copy)]
struct Origin {
    cell: u16,
    offset: usize,
}

/// Checks the books of all cells against all rules.
pub fn audit_cells(all: &[Books]) -> Audit {
    let cells = all.iter().filter_map(|books| Some(OfCell { books, cell: books.cell.as_ref()? }));
    let cells: Vec<_> = cells.collect();
    let mut calls = Vec::new();
    for OfCell { cell, .. } in &cells {
        let number = cell.place.number;
        calls.extend(cell.receipts.iter().map(|&receipt| Call { cell: number, receipt }));
    }
    calls.sort_by_key(|call| (call.receipt.account, call.receipt.n_before));
    let applied = calls.iter().filter_map(|Call { receipt, .. }| {
        let Receipt { offset, posting, handled_ms, .. } = *receipt;
        Some(Applied { offset, posting: posting?, seen_ms: handled_ms })
    });
    let applied: Vec<_> = applied.collect();

    let mut audit = Audit::of(format!("the {} cells", cells.len()), all, &applied);
    audit.check_total("the bank", audit.total_cents, audit.accounts);
    audit.check_owners(&cells);
    if let Some(posting) = first_stranded(all) {
        audit.violate(Rule::StoredOnce, format!("{posting:?} has not reached its owner"));
    }
    audit.check_order(&calls, &origins(&cells, &calls));
    audit.check_moves(&cells, &calls);
    audit
}

/// A posting that some cell has stored, and that no cell has applied.
pub(in crate::harness::bank) fn first_stranded<'a>(
    all: impl IntoIterator<Item = &'a Books, IntoIter: Clone>,
) -> Option<Posting> {
    let all = all.into_iter();
    let receipts = all.clone().flat_map(|books| &books.cell).flat_map(|cell| &cell.receipts);
    let applied: BTreeSet<_> = receipts.filter_map(|receipt| receipt.posting).collect();
    let mut stored = all.flat_map(|books| &books.log).map(|logged| logged.posting);
    stored.find(|posting| !applied.contains(posting))
}

/// The origin of each posting that was acknowledged or emitted.
fn origins(cells: &[OfCell<'_>], calls: &[Call]) -> BTreeMap<Posting, Origin> {
    let emitters = calls.iter().filter_map(|call| Some((call.receipt.emitted?, call.cell)));
    let emitters: BTreeMap<_, _> = emitters.collect();
    let mut origins = BTreeMap::new();
    for OfCell { books, cell } in cells {
        let cell = cell.place.number;
        for &(offset, posting) in &books.acknowledged {
            origins.insert(posting, Origin { cell, offset });
        }
        // Further copies in the same log have come back through the broker, or with a move.
        for (offset, logged) in books.log.iter().enumerate() {
            if emitters.get(&logged.posting) == Some(&cell) {
                origins.entry(logged.posting).or_insert(Origin { cell, offset });
            }
        }
    }
    origins
}

impl Audit {
    fn check_owners(&mut self, cells: &[OfCell<'_>]) {
        let n_partitions = cells.first().map_or(0, |it| it.cell.place.n_partitions);
        for partition in 0..n_partitions {
            let owners = cells.iter().filter(|it| it.cell.partitions.contains(&partition));
            let owners: Vec<_> = owners.map(|it| it.cell.place.number).collect();
            if owners.len() != 1 {
                let case = format!("partition {partition} belongs to the cells {owners:?}");
                self.violate(Rule::OneOwner, case);
            }
        }
    }

    /// Also counts the postings that have crossed cells. The calls of each account must be in their order.
    fn check_order(&mut self, calls: &[Call], origins: &BTreeMap<Posting, Origin>) {
        let mut last_offsets = BTreeMap::new();
        let mut n_crossed = 0;
        for call in calls {
            let Some(posting) = call.receipt.posting else { continue };
            let Some(&Origin { cell, offset }) = origins.get(&posting) else { continue };
            n_crossed += u64::from(posting.action.is_emitted() && cell != call.cell);
            let last = last_offsets.insert((cell, posting.account), offset);
            if let Some(last) = last.filter(|last| *last > offset) {
                let case = format!("offset {last} of cell {cell} has overtaken {posting:?}");
                self.violate(Rule::SenderOrder, case);
            }
        }
        self.crossed = Some(n_crossed);
    }

    fn check_moves(&mut self, cells: &[OfCell<'_>], calls: &[Call]) {
        let Some(growth) = cells.iter().find_map(|it| it.cell.growth.as_ref()) else { return };
        let count = |is_it: fn(&&Move) -> bool| growth.moves.iter().filter(is_it).count() as u64;
        let waits = (!growth.has_faults).then(|| longest_waits(cells, calls, &growth.moves));
        // On a machine that is too busy, the waits say nothing about the moves. The report doubts such a run.
        if let Some(waits) = waits.as_ref().filter(|waits| waits.between_ms <= WAIT_MS_MAX) {
            if waits.moving_ms > MOVING_WAIT_MS_MAX {
                let case = format!("a posting has waited for {} ms", waits.moving_ms);
                self.violate(Rule::ShortPause, case);
            }
            if waits.others_ms > WAIT_MS_MAX {
                let case = format!("a posting has waited for {} ms", waits.others_ms);
                self.violate(Rule::NoOtherPause, case);
            }
        }
        self.moves = Some(Moves {
            done: growth.moves.len() as u64,
            disturbed: count(|it| it.is_disturbed),
            repeated: count(|it| it.n_tries > 1),
            longest_waits: waits,
        });
    }
}

/// Postings from before the first move do not count, because nodes restart then.
fn longest_waits(cells: &[OfCell<'_>], calls: &[Call], moves: &[Move]) -> Waits {
    let handled = calls.iter().filter_map(|it| Some((it.receipt.posting?, it.receipt.handled_ms)));
    let handled: BTreeMap<_, _> = handled.collect();
    let first_ms = moves.first().map_or(u64::MAX, |first| first.began_ms);
    let mut waits = Waits::default();
    for OfCell { books, cell } in cells {
        for (offset, posting) in &books.acknowledged {
            let sent_ms = cell.sent_ms.get(offset).filter(|sent_ms| **sent_ms >= first_ms);
            let Some((&sent_ms, &handled_ms)) = sent_ms.zip(handled.get(posting)) else { continue };
            let partition = cell.partition_of(posting.account);
            let begun = || moves.iter().filter(|it| it.began_ms <= handled_ms);
            let mut own_moves = begun().filter(|it| it.partitions.contains(&partition));
            let longest = if own_moves.any(|it| sent_ms <= it.ended_ms + SETTLING_MS) {
                &mut waits.moving_ms
            } else if begun().any(|it| sent_ms <= it.ended_ms) {
                &mut waits.others_ms
            } else {
                &mut waits.between_ms
            };
            *longest = handled_ms.saturating_sub(sent_ms).max(*longest);
        }
    }
    waits
}

#[cfg(test)]
mod tests {
    use tidings_types::cell::{Cell, Partitioner};

    use super::*;
    use crate::harness::bank::account::{Account, Action};
    use crate::harness::bank::books::{Growth, Logged};

    /// Cell 1 begins with the account 1, and cell 2 with the account 0.
    const CELL: Cell =
        Cell { number: 1, n_founders: 2, n_partitions: 2, partitioner: Partitioner::Fnv1a };
    const DEBIT: Posting =
        Posting { account: 1, transfer: 1, action: Action::Debit { to: 0, cents: 100 } };
    const NEXT_DEBIT: Posting = Posting { transfer: 2, ..DEBIT };
    const CREDIT: Posting = Posting { account: 0, action: Action::Credit { cents: 100 }, ..DEBIT };
    const NEXT_CREDIT: Posting = Posting { transfer: 2, ..CREDIT };

    /// Two cells. A test can make the mistakes of faulty cells with them.
    struct Bank {
        all: [Books; 2],
        accounts: [Account; 2],
        now_ms: u64,
    }

    impl Bank {
        fn new() -> Self {
            let books = |number: u16| {
                let mut books = Books::of_cell(Cell { number, ..CELL });
                books.cell.as_mut().unwrap().partitions = vec![number - 1];
                books
            };
            Self { all: [1, 2].map(books), accounts: Default::default(), now_ms: 0 }
        }

        fn cell(&mut self, number: usize) -> &mut CellBooks {
            self.all[number - 1].cell.as_mut().unwrap()
        }

        fn store(&mut self, cell: usize, posting: Posting) -> usize {
            self.all[cell - 1].log.push(Logged { posting, seen_ms: self.now_ms });
            self.all[cell - 1].log.len() - 1
        }

        fn publish(&mut self, cell: usize, posting: Posting) {
            let offset = self.store(cell, posting);
            let sent_ms = self.now_ms;
            self.all[cell - 1].acknowledged.push((offset, posting));
            self.cell(cell).sent_ms.insert(offset, sent_ms);
        }

        /// The posting comes out of the broker, and is applied.
        fn handle(&mut self, cell: usize, posting: Posting) {
            let offset = self.store(cell, posting) as u64;
            let account = &mut self.accounts[posting.account as usize];
            let n_before = account.n_events;
            let emitted = account.apply(offset, posting).credit();
            let receipt = Receipt {
                account: posting.account,
                n_before,
                offset,
                posting: Some(posting),
                emitted,
                handled_ms: self.now_ms,
            };
            self.cell(cell).receipts.push(receipt);
            emitted.into_iter().for_each(|credit| _ = self.store(cell, credit));
        }

        fn audit(mut self) -> Audit {
            for books in &mut self.all {
                let own = (0..2).filter(|number| books.owns(*number));
                let own = own.map(|number| self.accounts[number as usize].clone()).collect();
                books.accounts.insert("n1".to_owned(), own);
            }
            audit_cells(&self.all)
        }
    }

    /// The rules that are broken if these cells handle these postings, after cell 2 has acknowledged both debits.
    fn broken(calls: &[(usize, Posting)]) -> Vec<Rule> {
        let mut bank = Bank::new();
        [DEBIT, NEXT_DEBIT].into_iter().for_each(|debit| bank.publish(2, debit));
        calls.iter().for_each(|&(cell, posting)| bank.handle(cell, posting));
        bank.audit().found.into_keys().collect()
    }

    #[test]
    fn postings_that_are_lost_repeated_or_reordered_between_cells_are_found() {
        let [debit, next_debit] = [(1, DEBIT), (1, NEXT_DEBIT)];
        let [credit, next_credit] = [(2, CREDIT), (2, NEXT_CREDIT)];
        assert_eq!(broken(&[debit, next_debit, credit, next_credit]), []);
        assert_eq!(broken(&[debit, credit]), [Rule::StoredOnce]);
        let lost_credit = [Rule::Total, Rule::StoredOnce, Rule::EmittedOnce];
        assert_eq!(broken(&[debit, next_debit, credit]), lost_credit);
        let twice = [debit, next_debit, credit, credit, next_credit];
        assert_eq!(broken(&twice), [Rule::Total, Rule::EmittedOnce]);
        assert_eq!(broken(&[next_debit, debit, next_credit, credit]), [Rule::SenderOrder]);
        assert_eq!(broken(&[debit, next_debit, next_credit, credit]), [Rule::SenderOrder]);
    }

    #[test]
    fn an_account_may_move_but_neither_forget_nor_have_two_owners() {
        let after_move = |mistake: fn(&mut Bank)| {
            let mut bank = Bank::new();
            [DEBIT, NEXT_DEBIT].into_iter().for_each(|debit| bank.publish(2, debit));
            bank.handle(1, DEBIT);
            bank.cell(1).partitions.clear();
            bank.cell(2).partitions.push(0);
            mistake(&mut bank);
            [CREDIT, NEXT_DEBIT, NEXT_CREDIT].into_iter().for_each(|it| bank.handle(2, it));
            let audit = bank.audit();
            (audit.crossed.unwrap(), audit.found.into_keys().collect::<Vec<_>>())
        };
        assert_eq!(after_move(|_| {}), (1, vec![]));
        let forgotten = after_move(|bank| bank.accounts[1] = Account::default());
        assert_eq!(forgotten.1, [Rule::Total, Rule::Fold]);
        assert!(after_move(|bank| bank.cell(1).partitions.push(0)).1.contains(&Rule::OneOwner));
    }

    /// A debit of the partition 0 is published when a move begins.
    #[test]
    fn a_pause_is_judged_by_whether_its_account_moves() {
        let broken = |partition: u16, wait_ms: u64, has_faults: bool| {
            let mut bank = Bank::new();
            let moves = vec![Move { partitions: vec![partition], ended_ms: 1, ..Move::default() }];
            bank.cell(1).growth = Some(Growth { moves, has_faults });
            bank.publish(1, DEBIT);
            bank.now_ms = wait_ms;
            bank.handle(1, DEBIT);
            bank.handle(2, CREDIT);
            bank.audit().found.into_keys().collect::<Vec<_>>()
        };
        assert_eq!(broken(0, 2_000, false), []);
        assert_eq!(broken(0, 2_001, false), [Rule::ShortPause]);
        assert_eq!(broken(1, 500, false), []);
        assert_eq!(broken(1, 501, false), [Rule::NoOtherPause]);
        assert_eq!(broken(1, 9_000, true), []);
    }

    /// A debit of the partition 0 is published after the command of a move, and waits for 600 ms.
    #[test]
    fn an_account_counts_as_moving_until_its_move_has_settled() {
        let waits = |partition: u16, sent_ms: u64| {
            let mut bank = Bank::new();
            let moves = vec![Move { partitions: vec![partition], ..Move::default() }];
            bank.cell(1).growth = Some(Growth { moves, has_faults: false });
            bank.now_ms = sent_ms;
            bank.publish(1, DEBIT);
            bank.now_ms += 600;
            bank.handle(1, DEBIT);
            bank.audit().moves.unwrap().longest_waits.unwrap()
        };
        assert_eq!(waits(0, 1_000), Waits { moving_ms: 600, ..Waits::default() });
        assert_eq!(waits(0, 1_001), Waits { between_ms: 600, ..Waits::default() });
        assert_eq!(waits(1, 1), Waits { between_ms: 600, ..Waits::default() });
    }
}
