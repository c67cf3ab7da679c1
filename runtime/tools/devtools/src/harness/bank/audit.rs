//! The verdict on the books of a cluster: a pure function that replays the log.

mod cells;

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;

use crate::harness::bank::account::{Account, Action, Effect, Expiry, OPENING_CENTS, Posting};
use crate::harness::bank::books::{Books, Logged};

pub(super) use cells::first_stranded;
pub use cells::{Moves, WAIT_MS_MAX, audit_cells};

/// How far the agreed time of the nodes may be from the clock of their machine.
const CLOCK_ERROR_MS: u64 = 100;

/// A promise that the audit checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Rule {
    Total,
    NoDebt,
    StoredOnce,
    EmittedOnce,
    Fold,
    NoDeadLetter,
    TimerNotEarly,
    TimerNotLost,
    TimerNotCancelled,
    OneOwner,
    SenderOrder,
    ShortPause,
    NoOtherPause,
}

impl Rule {
    const fn text(self) -> &'static str {
        match self {
            Self::Total => "the total is unchanged",
            Self::NoDebt => "no balance is negative",
            Self::StoredOnce => "each acknowledged transfer is stored once",
            Self::EmittedOnce => "each credit and each refund is emitted once",
            Self::Fold => "each account is the fold of its events",
            Self::NoDeadLetter => "no event is given up",
            Self::TimerNotEarly => "no timer is early",
            Self::TimerNotLost => "no timer is lost",
            Self::TimerNotCancelled => "no timer fires after its cancellation",
            Self::OneOwner => "each partition has one owner",
            Self::SenderOrder => "each account gets the postings of each cell in their order",
            Self::ShortPause => "a moving account pauses for at most 2 s",
            Self::NoOtherPause => "an account that stays does not pause",
        }
    }
}

/// The result of an audit. Scripts rely on the names: fields are added and never renamed.
#[derive(Debug, Default, Serialize)]
pub struct Audit {
    pub cluster: String,
    /// The number of nodes whose accounts were read.
    pub nodes: u64,
    pub accounts: u64,
    /// The sum of all accounts on one node, or on one node of each cell.
    pub total_cents: i64,
    pub acknowledged: u64,
    /// Events in the log, with the emitted events.
    pub events: u64,
    pub debits: u64,
    /// Debits and holds without enough money, and captures without a hold.
    pub declined: u64,
    pub holds_captured: u64,
    pub holds_expired: u64,
    /// Transfers whose payer and payee are in different cells; absent without cells.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub crossed: Option<u64>,
    /// Absent unless the run grows.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub moves: Option<Moves>,
    /// The first violation of each rule, and how often the rule is violated.
    #[serde(skip)]
    found: BTreeMap<Rule, (String, u64)>,
}

/// A posting that its account has applied.
#[derive(Clone, Copy)]
struct Applied {
    /// Its offset in the cluster that has applied it.
    offset: u64,
    posting: Posting,
    /// It was stored there no later than this.
    seen_ms: u64,
}

/// Checks the books against all rules.
pub fn audit(books: &Books) -> Audit {
    let applied = (0..).zip(&books.log);
    let applied =
        applied.map(|(offset, &Logged { posting, seen_ms })| Applied { offset, posting, seen_ms });
    Audit::of(books.name.clone(), std::slice::from_ref(books), &applied.collect::<Vec<_>>())
}

impl Audit {
    /// Checks the rules that hold with and without cells. `applied` has the postings of each account in their order.
    fn of(cluster: String, all: &[Books], applied: &[Applied]) -> Self {
        let mut audit = Self { cluster, events: applied.len() as u64, ..Self::default() };
        audit.check_publishes(all, applied);
        let mut surplus = BTreeMap::new();
        let replayed = audit.replay(applied, &mut surplus);
        for books in all {
            audit.nodes += books.accounts.len() as u64;
            audit.acknowledged += books.acknowledged.len() as u64;
            for (node, accounts) in &books.accounts {
                audit.check_accounts(books, node, accounts, &replayed);
            }
            for account in books.accounts.values().take(1).flatten() {
                audit.accounts += 1;
                audit.total_cents += account.total_cents();
            }
            if books.n_dead_letters > 0 {
                let case = format!("{} are dead letters", books.n_dead_letters);
                audit.violate(Rule::NoDeadLetter, case);
            }
        }
        for (posting, n_extra) in surplus.into_iter().filter(|(_, n_extra)| *n_extra != 0) {
            let verb = if n_extra < 0 { "lacks" } else { "has a surplus" };
            audit.violate(Rule::EmittedOnce, format!("the log {verb} {posting:?}"));
        }
        audit
    }

    /// One line for each rule that is violated.
    pub fn violations(&self) -> impl Iterator<Item = String> {
        self.found.iter().map(|(rule, (first, n_cases))| {
            format!("{}, in {}: {first} (case 1 of {n_cases})", rule.text(), self.cluster)
        })
    }

    fn violate(&mut self, rule: Rule, case: String) {
        self.found.entry(rule).or_insert((case, 0)).1 += 1;
    }

    fn check_publishes(&mut self, all: &[Books], applied: &[Applied]) {
        for books in all {
            for (offset, posting) in &books.acknowledged {
                if books.log.get(*offset).is_none_or(|logged| logged.posting != *posting) {
                    self.violate(Rule::StoredOnce, format!("offset {offset} lacks {posting:?}"));
                }
            }
        }
        let mut published = BTreeSet::new();
        for &Applied { offset, posting, .. } in applied {
            if !posting.action.is_emitted() && !published.insert(posting) {
                self.violate(Rule::StoredOnce, format!("offset {offset} repeats {posting:?}"));
            }
        }
    }

    /// Returns the accounts that the log leads to, and counts each emitted event in `surplus`: up where it is
    /// stored for its account, and down where it is emitted.
    fn replay(
        &mut self,
        applied: &[Applied],
        surplus: &mut BTreeMap<Posting, i64>,
    ) -> BTreeMap<u32, Account> {
        let mut replays = BTreeMap::<u32, Replay>::new();
        for &Applied { posting, seen_ms, .. } in applied {
            let replay = replays.entry(posting.account).or_default();
            if let Action::Refund { expiry, .. } = posting.action {
                replay.timers.insert(expiry.n_before, (posting.transfer, expiry));
                self.check_due(posting, expiry, seen_ms);
            }
            if posting.action.is_emitted() {
                *surplus.entry(posting).or_default() += 1;
            }
        }
        let mut emit = |posting: Posting| *surplus.entry(posting).or_default() -= 1;
        for &Applied { offset, posting, seen_ms } in applied {
            let replay = replays.entry(posting.account).or_default();
            // Each timer precedes its own refund, so no timer is left after the last posting.
            while let Some((transfer, expiry)) = replay.timers.remove(&replay.account.n_events) {
                emit(self.expire(replay, posting.account, transfer, expiry));
            }
            if seen_ms + CLOCK_ERROR_MS < replay.last_due_ms {
                let case = format!("a timer has overtaken {posting:?} at offset {offset}");
                self.violate(Rule::Fold, case);
            }
            match replay.account.apply(offset, posting) {
                Effect::Credited | Effect::Held { .. } => {}
                Effect::Declined => self.declined += 1,
                Effect::Debited { credit } => {
                    self.debits += 1;
                    emit(credit);
                }
                Effect::Captured { credit } => {
                    self.holds_captured += 1;
                    emit(credit);
                }
            }
        }
        replays.into_iter().map(|(number, replay)| (number, replay.account)).collect()
    }

    fn check_due(&mut self, refund: Posting, expiry: Expiry, seen_ms: u64) {
        if expiry.handled_ms.min(seen_ms + CLOCK_ERROR_MS) < expiry.due_ms {
            self.violate(Rule::TimerNotEarly, format!("{refund:?} was read at {seen_ms}"));
        }
    }

    /// Applies a timer, and returns its refund.
    fn expire(
        &mut self,
        replay: &mut Replay,
        number: u32,
        transfer: u64,
        expiry: Expiry,
    ) -> Posting {
        match replay.account.holds.get(&transfer) {
            None => {
                let case = format!("account {number} had no hold {transfer} at {expiry:?}");
                self.violate(Rule::TimerNotCancelled, case);
            }
            Some(hold) if expiry.due_ms + CLOCK_ERROR_MS < hold.earliest_ms => {
                let case = format!("{hold:?} of account {number} has ended with {expiry:?}");
                self.violate(Rule::TimerNotEarly, case);
            }
            Some(_) => self.holds_expired += 1,
        }
        replay.last_due_ms = replay.last_due_ms.max(expiry.due_ms);
        replay.account.expire(number, transfer, expiry)
    }

    fn check_total(&mut self, holder: &str, total: i64, n_accounts: u64) {
        let opening = OPENING_CENTS * n_accounts as i64;
        if total != opening {
            self.violate(Rule::Total, format!("{holder} has {total} cents instead of {opening}"));
        }
    }

    fn check_accounts(
        &mut self,
        books: &Books,
        node: &str,
        all: &[Account],
        replayed: &BTreeMap<u32, Account>,
    ) {
        if !books.is_of_cell() {
            self.check_total(node, all.iter().map(Account::total_cents).sum(), all.len() as u64);
        }
        let unused = Account::default();
        // A cell without partitions has no numbers, so the accounts have to end the loop.
        for (account, number) in all.iter().zip((0..).filter(|number| books.owns(*number))) {
            let found = || format!("account {number} on {node} is {account:?}");
            let expected = replayed.get(&number).unwrap_or(&unused);
            if account != expected {
                self.violate(Rule::Fold, format!("{} instead of {expected:?}", found()));
            }
            if account.cents < 0 {
                self.violate(Rule::NoDebt, found());
            }
            if !account.holds.is_empty() {
                self.violate(Rule::TimerNotLost, found());
            }
        }
    }
}

/// An account during the replay.
#[derive(Default)]
struct Replay {
    account: Account,
    /// The transfer and the call of each timer that is still to come, by the number of events before it.
    timers: BTreeMap<u64, (u64, Expiry)>,
    /// The latest time of the timers that are applied.
    last_due_ms: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    const DEBIT: Posting =
        Posting { account: 0, transfer: 1, action: Action::Debit { to: 1, cents: 100 } };
    const HOLD: Posting = Posting {
        account: 0,
        transfer: 2,
        action: Action::Hold { to: 1, cents: 200, sent_ms: 0, for_ms: 1_000 },
    };
    const CAPTURE: Posting = Posting { action: Action::Capture, ..HOLD };

    /// Two accounts and their log. A test can make the mistakes of a faulty cluster with it.
    #[derive(Default)]
    struct Bank {
        books: Books,
        accounts: [Account; 2],
        now_ms: u64,
    }

    impl Bank {
        fn append(&mut self, posting: Posting) -> usize {
            self.books.log.push(Logged { posting, seen_ms: self.now_ms });
            self.books.log.len() - 1
        }

        /// Handles the posting at this offset, and then the credit that it emits.
        fn handle(&mut self, offset: usize) {
            let posting = self.books.log[offset].posting;
            let effect = self.accounts[posting.account as usize].apply(offset as u64, posting);
            if let Some(credit) = effect.credit() {
                self.post(credit);
            }
        }

        fn post(&mut self, posting: Posting) {
            let offset = self.append(posting);
            self.handle(offset);
            if !posting.action.is_emitted() {
                self.books.acknowledged.push((offset, posting));
            }
        }

        /// Runs the timer of [`HOLD`], and returns its refund.
        fn fire(&mut self, due_ms: u64, handled_ms: u64) -> Posting {
            self.now_ms = handled_ms;
            let expiry = Expiry { n_before: self.accounts[0].n_events, due_ms, handled_ms };
            self.accounts[0].expire(0, HOLD.transfer, expiry)
        }

        fn expire(&mut self, due_ms: u64, handled_ms: u64) {
            let refund = self.fire(due_ms, handled_ms);
            self.post(refund);
        }
    }

    fn audit_after(postings: &[Posting], then: impl FnOnce(&mut Bank)) -> Audit {
        let mut bank = Bank::default();
        postings.iter().for_each(|posting| bank.post(*posting));
        then(&mut bank);
        bank.books.accounts.insert("n1".to_owned(), bank.accounts.to_vec());
        audit(&bank.books)
    }

    fn broken(postings: &[Posting], mistake: impl FnOnce(&mut Bank)) -> Vec<Rule> {
        audit_after(postings, mistake).found.into_keys().collect()
    }

    #[test]
    fn true_books_pass() {
        let too_much = Posting { action: Action::Debit { to: 1, cents: OPENING_CENTS }, ..DEBIT };
        let [other_hold, other_capture] = [HOLD, CAPTURE].map(|it| Posting { transfer: 3, ..it });
        let audit = audit_after(&[DEBIT, too_much, HOLD, other_hold, other_capture], |bank| {
            bank.expire(1_000, 1_000);
            bank.post(CAPTURE);
        });
        assert_eq!(audit.violations().next(), None);
        let Audit { debits, declined, holds_captured, holds_expired, .. } = audit;
        assert_eq!([debits, declined, holds_captured, holds_expired], [1, 2, 1, 1]);
        assert_eq!(audit.total_cents, 2 * OPENING_CENTS);
    }

    #[test]
    fn a_transfer_that_runs_twice_is_found_although_the_total_is_unchanged() {
        assert_eq!(broken(&[DEBIT], |bank| bank.handle(0)), [Rule::EmittedOnce, Rule::Fold]);
        assert_eq!(broken(&[DEBIT, DEBIT], |_| {}), [Rule::StoredOnce]);
    }

    #[test]
    fn lost_events_are_found() {
        let never_stored = |bank: &mut Bank| bank.books.acknowledged.push((0, DEBIT));
        assert_eq!(broken(&[], never_stored), [Rule::StoredOnce]);
        let never_handled = |bank: &mut Bank| _ = bank.append(DEBIT);
        assert_eq!(broken(&[], never_handled), [Rule::EmittedOnce, Rule::Fold]);
        let never_credited = |bank: &mut Bank| {
            bank.books.log.pop();
            bank.accounts[1] = Account::default();
        };
        assert_eq!(broken(&[DEBIT], never_credited), [Rule::Total, Rule::EmittedOnce]);
        assert_eq!(broken(&[], |bank| bank.books.n_dead_letters = 1), [Rule::NoDeadLetter]);
    }

    #[test]
    fn another_order_is_found_although_the_balances_are_right() {
        let swapped = |bank: &mut Bank| {
            let offsets = [DEBIT, Posting { transfer: 7, ..DEBIT }].map(|it| bank.append(it));
            offsets.into_iter().rev().for_each(|offset| bank.handle(offset));
        };
        assert_eq!(broken(&[], swapped), [Rule::Fold]);
    }

    #[test]
    fn every_node_is_checked() {
        let in_debt = |bank: &mut Bank| {
            let mut accounts = bank.accounts.to_vec();
            accounts[1].cents = -1;
            bank.books.accounts.insert("n2".to_owned(), accounts);
        };
        assert_eq!(broken(&[DEBIT], in_debt), [Rule::Total, Rule::NoDebt, Rule::Fold]);
    }

    #[test]
    fn wrong_timers_are_found() {
        assert_eq!(broken(&[HOLD], |bank| bank.expire(1_000, 999)), [Rule::TimerNotEarly]);
        assert_eq!(broken(&[HOLD], |bank| bank.expire(500, 500)), [Rule::TimerNotEarly]);
        assert_eq!(broken(&[HOLD], |_| {}), [Rule::TimerNotLost]);
        let on_time = |bank: &mut Bank| bank.expire(1_000, 1_000);
        assert_eq!(broken(&[HOLD, CAPTURE], on_time), [Rule::TimerNotCancelled]);
        let twice = |bank: &mut Bank| (0..2).for_each(|_| on_time(bank));
        assert_eq!(broken(&[HOLD], twice), [Rule::TimerNotCancelled]);
    }

    /// The account agrees with its own story, but the capture was in the log long before the timer was due.
    #[test]
    fn a_timer_that_overtakes_its_cancellation_is_found() {
        let overtaken = |bank: &mut Bank| {
            let capture = bank.append(CAPTURE);
            let refund = bank.fire(1_000, 1_000);
            bank.handle(capture);
            bank.post(refund);
        };
        assert_eq!(broken(&[HOLD], overtaken), [Rule::Fold]);
    }
}
