//! The verdict and the report of `tidings verify bank`.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use serde::Serialize;
use tidings_checker::history::{HistoryEvent, Line, RunInfo};
use tidings_checker::program::{FinalCheck, ProgramSummary};
use tidings_command::error::CliError;
use tidings_command::output::{count, count_noun};

use crate::harness::bank::audit::{Audit, Moves, WAIT_MS_MAX, audit, audit_cells};
use crate::harness::bank::books::Books;
use crate::verify::outages::Outages;
use crate::verify::report::{
    VerifyResult, add_process_failures, faults, last_lines, left_out, passed_check,
};
use crate::verify::setup::file_failed;

/// Report of a run. Scripts rely on the names: fields are added and never renamed.
#[derive(Debug, Serialize)]
pub(super) struct BankReport {
    pub(super) verdict: VerifyResult,
    seed: u64,
    /// Tries of a publish without a definite response. Each was repeated with the same id.
    unknown: u64,
    /// Number of faults by kind: kills, pauses and so on.
    faults: BTreeMap<String, u64>,
    outages: Option<Outages>,
    /// The cluster under test, and then the restored cluster. All cells have one audit.
    audits: Vec<Audit>,
    /// Events that a deployed version or a canary has handled.
    handled_by_new_version: u64,
    final_check: Option<FinalCheck>,
    violations: Vec<String>,
    /// Why the run is inconclusive.
    inconclusive: Vec<String>,
    /// The faults that were asked for, and that the run does not have.
    left_out: Vec<String>,
    history: String,
    /// Command that repeats the run; absent if a history was checked again.
    pub(super) repeat_command: Option<String>,
}

/// Writes the books of a run beside its history.
pub(super) fn save(history: &Path, books: &[Books]) -> Result<(), CliError> {
    let path = books_path(history);
    let json = serde_json::to_vec(books).expect("it is plain data");
    fs::write(&path, json).map_err(|error| file_failed(&path, &error))
}

/// Reads the books beside a history.
pub(super) fn load(history: &Path) -> Result<Vec<Books>, CliError> {
    let path = books_path(history);
    let json = fs::read(&path).map_err(|error| file_failed(&path, &error))?;
    serde_json::from_slice(&json).map_err(|error| file_failed(&path, &error))
}

fn books_path(history: &Path) -> PathBuf {
    history.with_extension("books.json")
}

impl BankReport {
    /// Audits the books and the history of a run. `doubts` are the reasons for an inconclusive run that are not in its
    /// files.
    pub(super) fn new(
        history: &Path,
        lines: &[Line],
        books: &[Books],
        mut doubts: Vec<String>,
    ) -> Self {
        let audits: Vec<_> = if books.iter().any(Books::is_of_cell) {
            vec![audit_cells(books)]
        } else {
            books.iter().map(audit).collect()
        };
        let mut violations: Vec<_> = audits.iter().flat_map(Audit::violations).collect();
        let mut run = &RunInfo::default();
        let mut unknown = 0;
        let mut program = &ProgramSummary::default();
        for line in lines {
            match &line.seen {
                HistoryEvent::Run(info) => run = info,
                HistoryEvent::Program(summary) => program = summary,
                HistoryEvent::Unknown { .. } => unknown += 1,
                _ => {}
            }
        }
        violations.extend(program.failed_check().map(|failure| failure.what));
        doubts.extend(program.doubts());
        let new_versions = program.groups.values().filter_map(|group| group.new_version);
        add_process_failures(lines, &mut violations, &mut doubts);
        doubts.extend(run.doubt_about_faults());
        if doubts.is_empty() {
            doubts.extend(too_little(run, lines, audits.first()));
        }
        Self {
            verdict: VerifyResult::of(&violations, &doubts),
            seed: run.seed,
            unknown,
            faults: faults(lines),
            outages: Outages::of(lines),
            audits,
            handled_by_new_version: new_versions.map(|it| it.n_succeeded).sum(),
            final_check: program.check.clone(),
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
        let kinds: Vec<_> = self.faults.iter().map(|(what, n)| format!("{what} {n}")).collect();
        let mut text = row("faults", self.faults.values().sum(), &kinds.join(", "));
        text.extend(self.outages.map(|outages| format!("{:30}{}\n", "", outages.text())));
        text += &row("unknown", self.unknown, "no definite response; repeated with the same id");
        if self.handled_by_new_version > 0 {
            text += &row("new version", self.handled_by_new_version, "events handled");
        }
        for audit in &self.audits {
            let nodes = count_noun(audit.nodes, "node");
            let total = audit.total_cents;
            text += &format!("{}\n", audit.cluster);
            text +=
                &row("  accounts", audit.accounts, &format!("on {nodes}, {total} cents in all"));
            text += &row("  acknowledged", audit.acknowledged, "");
            text += &row("  replayed", audit.events, "events, with credits and refunds");
            text += &row("  debits", audit.debits, "");
            text += &row("  declined", audit.declined, "too little money, or no hold to capture");
            text += &row("  holds captured", audit.holds_captured, "their timers were cancelled");
            text += &row("  holds expired", audit.holds_expired, "");
            if let Some(crossed) = audit.crossed {
                text += &row("  crossed cells", crossed, "transfers to an account of another cell");
            }
            text.extend(audit.moves.as_ref().map(moves_text));
        }
        text += &passed_check(self.final_check.as_ref());
        let reasons = [&*self.left_out, &self.violations, &self.inconclusive];
        text + &last_lines(
            self.verdict,
            &[],
            reasons,
            &self.history,
            self.repeat_command.as_deref(),
        )
    }
}

fn moves_text(moves: &Moves) -> String {
    let remark =
        format!("{} overlapped a fault, and {} were repeated", moves.disturbed, moves.repeated);
    let mut text = row("  moves", moves.done, &remark);
    if let Some(waits) = &moves.longest_waits {
        text += &row("  longest wait", waits.moving_ms, "ms for a moving account");
        text += &row("", waits.others_ms, "ms for another account meanwhile");
        text += &row("", waits.between_ms, "ms between the moves");
    }
    text
}

/// One line of a report: a name, a count and a remark.
pub(super) fn row(name: &str, number: u64, remark: &str) -> String {
    format!("{name:<16}{:>11}   {remark}", count(number)).trim_end().to_owned() + "\n"
}

/// Why the run has observed too little to prove something.
fn too_little(run: &RunInfo, lines: &[Line], audit: Option<&Audit>) -> Option<String> {
    let has_ended = lines.iter().any(|line| line.seen == HistoryEvent::End);
    let Some(audit) = audit.filter(|_| has_ended) else {
        return Some("the run was cut short".to_owned());
    };
    let after_load = |line: &&Line| !matches!(line.seen, HistoryEvent::Published { .. });
    let under_load = lines.iter().rev().skip_while(after_load);
    let n_faults =
        under_load.filter(|line| matches!(line.seen, HistoryEvent::Fault { .. })).count();
    let needed = [
        ("publishes were acknowledged", audit.acknowledged, run.acknowledged_min),
        ("faults came before the last acknowledgement", n_faults as u64, run.faults_min),
        ("holds were captured", audit.holds_captured, 1),
        ("holds expired", audit.holds_expired, 1),
        ("transfers crossed cells", audit.crossed.unwrap_or(1), 1),
    ];
    let missing = needed.into_iter().find(|(_, n_seen, n_min)| n_seen < n_min);
    let missing =
        missing.map(|(what, n_seen, n_min)| format!("{n_seen} {what}, and the minimum is {n_min}"));
    audit.moves.as_ref().and_then(doubt_about_moves).or(missing)
}

fn doubt_about_moves(moves: &Moves) -> Option<String> {
    let doubt = match &moves.longest_waits {
        _ if moves.done < 2 => "fewer than two moves were made; use a longer --for",
        None if moves.disturbed == 0 => "no fault overlapped a move; use a longer --for",
        Some(waits) if waits.between_ms > WAIT_MS_MAX => {
            "postings paused even between the moves, so the machine is too busy; lower --rate"
        }
        Some(waits) if waits.moving_ms == 0 || waits.others_ms == 0 => {
            "too few postings overlapped a move; raise --rate"
        }
        _ => return None,
    };
    Some(doubt.to_owned())
}
