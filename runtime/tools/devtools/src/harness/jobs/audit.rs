//! Checks a ledger against the rules of steps.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use serde::Serialize;

use crate::harness::jobs::ledger::{Attempt, LedgerEntry, N_STEPS};

/// How long a fault can still end attempts after all processes are ready again, as through a late election.
const AFTERMATH_US: u64 = 2_000_000;

const ENDS: &str = "every job ends";
const ONE_KEY: &str = "each step has one idempotency key of its own";
const FIRST_RESULT: &str = "each result is the one that was recorded first";
const NO_CALL_AFTER_RECORD: &str = "a later attempt does not call a recorded step";
const REPEAT_AT_FAULT: &str = "a step is repeated only if it was running at a fault";

/// The findings in a ledger. Scripts rely on the names: fields are added and never renamed.
#[derive(Debug, Default, Serialize)]
pub struct Audit {
    /// The jobs whose events were acknowledged.
    pub acknowledged: u64,
    /// The jobs of which one attempt has got the results of all steps.
    pub ended: u64,
    /// The acknowledged jobs that did not end.
    pub unfinished: u64,
    /// The jobs of which an attempt has got a result of another attempt.
    pub resumed: u64,
    /// The jobs of which an attempt has got a result of the other version.
    pub reordered: u64,
    /// The calls that the bank has got.
    pub calls: u64,
    /// The calls whose idempotency key the bank had seen before.
    pub repeats: u64,
    #[serde(skip)]
    breaches: BTreeMap<&'static str, Breaches>,
}

/// The breaches of one rule.
#[derive(Debug)]
struct Breaches {
    first: String,
    count: u64,
}

/// A step of a job.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct StepId {
    job: u64,
    step: u32,
}

/// All that has happened to one step.
#[derive(Default)]
struct StepHistory<'a> {
    calls: Vec<Call<'a>>,
    returns: Vec<Return>,
}

struct Call<'a> {
    attempt: Attempt,
    key: &'a str,
    at_us: u64,
}

struct Return {
    attempt: Attempt,
    receipt: u64,
    at_us: u64,
}

impl Audit {
    /// Checks the entries of a ledger, in any order. Whether all jobs end is judged only if the ledger was closed.
    pub fn of(entries: &[LedgerEntry]) -> Self {
        let mut audit = Self::default();
        let mut steps = BTreeMap::<StepId, StepHistory<'_>>::new();
        let mut n_results = BTreeMap::<Attempt, u32>::new();
        let mut acknowledged = BTreeSet::new();
        let mut faults = Vec::new();
        let mut is_closed = false;
        for entry in entries {
            match *entry {
                LedgerEntry::Acknowledged { job } => {
                    acknowledged.insert(job);
                }
                LedgerEntry::Called { attempt, step, ref key, at_us } => {
                    let history = steps.entry(StepId { job: attempt.job, step }).or_default();
                    history.calls.push(Call { attempt, key, at_us });
                }
                LedgerEntry::Returned { attempt, step, receipt, at_us } => {
                    let history = steps.entry(StepId { job: attempt.job, step }).or_default();
                    history.returns.push(Return { attempt, receipt, at_us });
                    *n_results.entry(attempt).or_default() += 1;
                }
                LedgerEntry::Fault { from_us, to_us } => {
                    faults.push(from_us..=to_us + AFTERMATH_US)
                }
                LedgerEntry::Closed { n_unsettled, n_dead_letters } => {
                    is_closed = true;
                    if n_unsettled > 0 || n_dead_letters > 0 {
                        let left = format!("{n_unsettled} unsettled, {n_dead_letters} dead");
                        audit.breach(ENDS, left);
                    }
                }
            }
        }

        n_results.retain(|_, n_results| *n_results == N_STEPS);
        let ended: BTreeSet<_> = n_results.keys().map(|attempt| attempt.job).collect();
        audit.acknowledged = acknowledged.len() as u64;
        audit.ended = ended.len() as u64;
        audit.unfinished = acknowledged.difference(&ended).count() as u64;
        if is_closed {
            for job in acknowledged.difference(&ended) {
                audit.breach(ENDS, format!("no attempt of job {job} received all results"));
            }
        }
        for history in steps.values_mut() {
            history.calls.sort_by_key(|call| call.at_us);
            history.returns.sort_by_key(|it| it.at_us);
        }
        audit.check_keys(&steps);
        audit.check_results(&steps);
        for (&id, history) in &steps {
            audit.check_repeats(id, history, &faults);
        }
        audit
    }

    /// Stops counting unfinished jobs as a breach if the backlog can hold them all, and then returns its size.
    pub fn excuse_backlog(&mut self, entries: &[LedgerEntry]) -> Option<u64> {
        let n_waiting = entries.iter().find_map(|entry| match *entry {
            LedgerEntry::Closed { n_unsettled: n_waiting @ 1.., n_dead_letters: 0 } => {
                Some(n_waiting)
            }
            _ => None,
        })?;
        if self.unfinished > n_waiting {
            return None;
        }
        self.breaches.remove(ENDS);
        Some(n_waiting)
    }

    /// One line for each broken rule, with its first breach.
    pub fn violations(&self) -> Vec<String> {
        let line = |(rule, Breaches { first, count }): (&&str, &Breaches)| {
            format!("{rule}: {first} ({count} in all)")
        };
        self.breaches.iter().map(line).collect()
    }

    fn check_keys(&mut self, steps: &BTreeMap<StepId, StepHistory<'_>>) {
        let mut keys = BTreeSet::new();
        for (&id, history) in steps {
            let own: BTreeSet<_> = history.calls.iter().map(|call| call.key).collect();
            if own.len() > 1 {
                self.breach_at(id, ONE_KEY, &format!("has the keys {own:?}"));
            }
            for key in own {
                if !keys.insert(key) {
                    self.breach_at(id, ONE_KEY, &format!("shares the key {key}"));
                }
            }
            self.calls += history.calls.len() as u64;
        }
        self.repeats = self.calls - keys.len() as u64;
    }

    fn check_results(&mut self, steps: &BTreeMap<StepId, StepHistory<'_>>) {
        let mut resumed = BTreeSet::new();
        let mut reordered = BTreeSet::new();
        for (&id, StepHistory { calls, returns }) in steps {
            let Some(&Return { receipt: first, .. }) = returns.first() else { continue };
            let Some(recorded) = calls.iter().find(|call| call.at_us == first) else {
                self.breach_at(id, FIRST_RESULT, &format!("has returned {first}, of no call"));
                continue;
            };
            for Return { attempt, receipt, .. } in returns {
                if *receipt != first {
                    let what = format!("has returned {first}, and then {receipt}");
                    self.breach_at(id, FIRST_RESULT, &what);
                }
                if *attempt != recorded.attempt {
                    resumed.insert(id.job);
                }
                if attempt.is_reordered != recorded.attempt.is_reordered {
                    reordered.insert(id.job);
                }
            }
        }
        self.resumed = resumed.len() as u64;
        self.reordered = reordered.len() as u64;
    }

    /// Checks each pair of successive calls of a step.
    ///
    /// An attempt that was cut off can make one late call, after its successor has recorded that step. So only an
    /// attempt that began after the record must know it.
    fn check_repeats(
        &mut self,
        id: StepId,
        StepHistory { calls, returns }: &StepHistory<'_>,
        faults: &[RangeInclusive<u64>],
    ) {
        for (call, repeat) in calls.iter().zip(calls.iter().skip(1)) {
            let what = format!("was called at {} and at {}", call.at_us, repeat.at_us);
            if returns.first().is_some_and(|first| first.at_us < repeat.attempt.began_us) {
                self.breach_at(id, NO_CALL_AFTER_RECORD, &what);
                continue;
            }
            let own_return = returns.iter().find(|it| it.attempt == call.attempt);
            let end_us = own_return.map_or(repeat.at_us, |it| it.at_us.min(repeat.at_us));
            let was_running_at_fault =
                faults.iter().any(|fault| *fault.start() <= end_us && call.at_us <= *fault.end());
            if !was_running_at_fault || call.attempt == repeat.attempt {
                self.breach_at(id, REPEAT_AT_FAULT, &what);
            }
        }
    }

    fn breach_at(&mut self, StepId { job, step }: StepId, rule: &'static str, what: &str) {
        self.breach(rule, format!("step {step} of job {job} {what}"));
    }

    fn breach(&mut self, rule: &'static str, first: String) {
        self.breaches.entry(rule).or_insert(Breaches { first, count: 0 }).count += 1;
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::*;

    const SECOND: u64 = 1_000_000;
    const OLD: Attempt = Attempt { job: 1, began_us: 0, is_reordered: false };
    const NEW: Attempt = Attempt { job: 1, began_us: 100 * SECOND, is_reordered: true };
    const CLOSED: LedgerEntry = LedgerEntry::Closed { n_unsettled: 0, n_dead_letters: 0 };

    /// Each step of an attempt takes a second.
    fn time_of(attempt: Attempt, step: u32) -> u64 {
        attempt.began_us + u64::from(step) * SECOND
    }

    fn called(attempt: Attempt, step: u32) -> LedgerEntry {
        LedgerEntry::Called {
            attempt,
            step,
            key: format!("key-{step}"),
            at_us: time_of(attempt, step),
        }
    }

    /// `attempt` gets the result of the call that `caller` has made.
    fn returned(attempt: Attempt, step: u32, caller: Attempt) -> LedgerEntry {
        let at_us = time_of(attempt, step) + SECOND / 2;
        LedgerEntry::Returned { attempt, step, receipt: time_of(caller, step), at_us }
    }

    fn ran(attempt: Attempt, steps: Range<u32>) -> impl Iterator<Item = LedgerEntry> {
        steps.flat_map(move |step| [called(attempt, step), returned(attempt, step, attempt)])
    }

    fn fault(from_secs: u64, to_secs: u64) -> LedgerEntry {
        LedgerEntry::Fault { from_us: from_secs * SECOND, to_us: to_secs * SECOND }
    }

    /// A job that a deploy interrupts in step 40, and that the new version ends.
    fn good() -> Vec<LedgerEntry> {
        let mut entries = vec![LedgerEntry::Acknowledged { job: 1 }, fault(41, 42), CLOSED];
        entries.extend(ran(OLD, 0..40));
        entries.push(called(OLD, 40));
        entries.extend((0..40).map(|step| returned(NEW, step, OLD)));
        entries.extend(ran(NEW, 40..N_STEPS));
        entries
    }

    /// The rules that the good ledger breaks without some entries, and with some others.
    fn broken(removed: &[LedgerEntry], added: &[LedgerEntry]) -> Vec<&'static str> {
        let mut entries = good();
        assert!(removed.iter().all(|entry| entries.contains(entry)));
        entries.retain(|entry| !removed.contains(entry));
        entries.extend_from_slice(added);
        let audit = Audit::of(&entries);
        assert_eq!(audit.violations().len(), audit.breaches.len());
        audit.breaches.into_keys().collect()
    }

    #[test]
    fn the_step_that_was_running_at_a_fault_may_be_repeated() {
        let audit = Audit::of(&good());
        assert!(audit.violations().is_empty(), "{audit:?}");
        assert_eq!([audit.acknowledged, audit.ended, audit.resumed, audit.reordered], [1; 4]);
        assert_eq!([audit.calls, audit.repeats], [101, 1]);
    }

    #[test]
    fn a_job_that_does_not_end_is_found() {
        assert_eq!(broken(&[returned(NEW, 99, NEW)], &[]), [ENDS]);
        assert_eq!(broken(&[], &[LedgerEntry::Acknowledged { job: 2 }]), [ENDS]);
        for (n_unsettled, n_dead_letters) in [(1, 0), (0, 1)] {
            assert_eq!(
                broken(&[CLOSED], &[LedgerEntry::Closed { n_unsettled, n_dead_letters }]),
                [ENDS]
            );
        }
    }

    #[test]
    fn a_run_that_was_cut_short_may_have_open_jobs() {
        assert!(broken(&[CLOSED, returned(NEW, 99, NEW)], &[]).is_empty());
    }

    #[test]
    fn a_changed_or_shared_key_is_found() {
        for (step, key) in [(40, "another"), (41, "key-42")] {
            let at_us = time_of(NEW, step);
            let call = LedgerEntry::Called { attempt: NEW, step, key: key.to_owned(), at_us };
            assert_eq!(broken(&[called(NEW, step)], &[call]), [ONE_KEY]);
        }
    }

    #[test]
    fn a_result_that_changes_or_is_of_no_call_is_found() {
        assert_eq!(broken(&[returned(NEW, 7, OLD)], &[returned(NEW, 7, NEW)]), [FIRST_RESULT]);
        assert_eq!(broken(&[returned(NEW, 50, NEW)], &[returned(NEW, 50, OLD)]), [FIRST_RESULT]);
    }

    #[test]
    fn no_fault_excuses_the_call_of_a_recorded_step() {
        assert_eq!(broken(&[], &[fault(0, 200), called(NEW, 7)]), [NO_CALL_AFTER_RECORD]);
    }

    #[test]
    fn a_repeat_needs_a_fault_while_its_step_was_running() {
        for others in [vec![], vec![fault(30, 37)], vec![fault(141, 150)]] {
            assert_eq!(broken(&[fault(41, 42)], &others), [REPEAT_AT_FAULT]);
        }
        assert_eq!(broken(&[], &[fault(0, 200), called(NEW, 50)]), [REPEAT_AT_FAULT]);
    }

    #[test]
    fn a_late_call_is_excused_only_by_a_fault_that_spans_the_first_call() {
        let key = "key-41".to_owned();
        let late = LedgerEntry::Called { attempt: OLD, step: 41, key, at_us: 150 * SECOND };
        assert_eq!(broken(&[], &[fault(145, 150), late.clone()]), [REPEAT_AT_FAULT]);
        assert!(broken(&[], &[fault(41, 150), late]).is_empty());
    }
}
