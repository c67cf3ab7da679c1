//! I20: the run observed enough to prove something.
//!
//! For a user: a pass means that the system worked under faults. A run with hardly any publishes,
//! or whose faults had no effect, is inconclusive.

use crate::facts::Facts;
use crate::findings::Findings;

/// Why the run is inconclusive.
pub(super) fn judge(facts: &Facts<'_>, findings: &mut Findings<'_>) {
    let tally = findings.stats.clone();
    let mut doubt = |why: String| findings.doubts.push(why);
    if facts.end.is_none() {
        doubt("the run did not end by itself: its history has no last line".to_owned());
    }
    if let Some(orphan) = facts.orphans.first() {
        let number = orphan.line + 1;
        let n = facts.orphans.len();
        doubt(format!("line {number} {}; {n} lines fit to nothing", orphan.why));
    }
    let Some(run) = facts.run else {
        return doubt("the plan of the run is unknown: its history has no first line".to_owned());
    };
    if let Some(why) = run.doubt_about_faults() {
        doubt(why);
    }
    let n_stored = if tally.has_only_programs() { tally.from_programs } else { tally.acknowledged };
    if n_stored < run.acknowledged_min {
        let n = n_stored;
        let min = run.acknowledged_min;
        doubt(format!("{n} events were acknowledged, and at least {min} should have been"));
    }
    if tally.faults_overlapped < run.faults_min {
        let n = tally.faults_overlapped;
        let min = run.faults_min;
        let installed = tally.faults_installed;
        let activity = tally.activity();
        doubt(format!(
            "{n} faults of {installed} that took hold overlapped {activity}, and at least {min} should have"
        ));
    }
}
