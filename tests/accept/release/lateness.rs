//! Reports how late the handlers of scheduled events and of timers have started.

use std::collections::BTreeSet;

use crate::harness::print_figure;

/// Each line of the journal has a number, and its lateness in milliseconds. It must have the first `n_due` numbers.
#[track_caller]
pub(super) fn assert_all_fired_and_none_early(journal: &str, n_due: u64) {
    let parse = |line: &str| -> (u64, i64) {
        let (number, late_ms) = line.split_once(' ').unwrap();
        (number.parse().unwrap(), late_ms.parse().unwrap())
    };
    let (numbers, mut late_ms): (BTreeSet<_>, Vec<_>) = journal.lines().map(parse).unzip();
    late_ms.sort_unstable();
    let [least, median, p99, most] =
        [0, 50, 99, 100].map(|it| late_ms[(late_ms.len() - 1) * it / 100]);
    println!("late by {least} ms at least, {median} (median), {p99} (p99), and {most} at most");
    assert!(numbers.into_iter().eq(0..n_due));
    assert!(least >= 0);
    print_figure("lateness p99 ms", p99);
}
