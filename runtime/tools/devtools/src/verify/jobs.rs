//! The verdict and the report of `tidings verify jobs`.

use std::collections::BTreeMap;
use std::path::Path;

use serde::Serialize;
use tidings_checker::history::{HistoryEvent, Line, RunInfo, starvation};

use crate::harness::jobs::audit::Audit;
use crate::harness::jobs::ledger::{LedgerEntry, N_STEPS};
use crate::verify::bank::row;
use crate::verify::report::{VerifyResult, add_process_failures, faults, last_lines, left_out};

/// Report of a run. Scripts rely on the names: fields are added and never renamed.
#[derive(Debug, Serialize)]
pub(super) struct JobsReport {
    pub(super) verdict: VerifyResult,
    seed: u64,
    /// Number of faults by kind: kills, deploys and so on.
    faults: BTreeMap<String, u64>,
    #[serde(flatten)]
    audit: Audit,
    violations: Vec<String>,
    /// Why the run is inconclusive.
    inconclusive: Vec<String>,
    /// The faults that were asked for, and that the run does not have.
    left_out: Vec<String>,
    history: String,
    /// Command that repeats the run; absent if a history was checked again.
    pub(super) repeat_command: Option<String>,
}

impl JobsReport {
    /// Audits the ledger and the history of a run. `doubts` are the reasons for an inconclusive run that are not in
    /// its files.
    pub(super) fn new(
        history: &Path,
        lines: &[Line],
        ledger: &[LedgerEntry],
        mut doubts: Vec<String>,
    ) -> Self {
        let mut audit = Audit::of(ledger);
        if let Some(starvation) = starvation(lines)
            && let Some(n_jobs) = audit.excuse_backlog(ledger)
        {
            doubts.push(format!("{starvation}: {n_jobs} jobs were still waiting"));
        }
        let mut violations = audit.violations();
        let mut run = &RunInfo::default();
        for line in lines {
            if let HistoryEvent::Run(info) = &line.seen {
                run = info;
            }
        }
        add_process_failures(lines, &mut violations, &mut doubts);
        doubts.extend(run.doubt_about_faults());
        if doubts.is_empty() {
            doubts.extend(too_little(run, lines, &audit));
        }
        Self {
            verdict: VerifyResult::of(&violations, &doubts),
            seed: run.seed,
            faults: faults(lines),
            audit,
            violations,
            inconclusive: doubts,
            left_out: left_out(run).collect(),
            history: history.display().to_string(),
            repeat_command: None,
        }
    }

    /// Why the run did not pass.
    pub(super) fn why(&self) -> String {
        self.violations.first().or(self.inconclusive.first()).cloned().unwrap_or_default()
    }

    /// The report for people.
    pub(super) fn text(&self) -> String {
        let audit = &self.audit;
        let kinds: Vec<_> = self.faults.iter().map(|(what, n)| format!("{what} {n}")).collect();
        let reasons = [&*self.left_out, &self.violations, &self.inconclusive];
        [
            row("faults", self.faults.values().sum(), &kinds.join(", ")),
            row("acknowledged", audit.acknowledged, &format!("jobs of {N_STEPS} steps")),
            row("ended", audit.ended, ""),
            row("resumed", audit.resumed, "jobs resumed with the results of an earlier attempt"),
            row("reordered", audit.reordered, "of them in a version with a different step order"),
            row("calls", audit.calls, "of the bank"),
            row("repeats", audit.repeats, "calls with an idempotency key that the bank had seen"),
            last_lines(self.verdict, &[], reasons, &self.history, self.repeat_command.as_deref()),
        ]
        .concat()
    }
}

/// Why the run has observed too little to prove something.
fn too_little(run: &RunInfo, lines: &[Line], audit: &Audit) -> Option<String> {
    if !lines.iter().any(|line| line.seen == HistoryEvent::End) {
        return Some("the run was cut short".to_owned());
    }
    let after_load = |line: &&Line| !matches!(line.seen, HistoryEvent::Published { .. });
    let under_load = lines.iter().rev().skip_while(after_load);
    let n_faults =
        under_load.filter(|line| matches!(line.seen, HistoryEvent::Fault { .. })).count();
    let needed = [
        ("jobs were acknowledged", audit.acknowledged, run.acknowledged_min),
        ("faults came before the last acknowledgement", n_faults as u64, run.faults_min),
        ("jobs resumed with a different step order", audit.reordered, 1),
    ];
    let (what, n_seen, n_min) = needed.into_iter().find(|(_, n_seen, n_min)| n_seen < n_min)?;
    Some(format!("{n_seen} {what}, and the minimum is {n_min}"))
}
