//! Report of a `tidings verify` run, as text and as JSON.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::path::Path;

use serde::Serialize;
use tidings_checker::history::{HistoryEvent, Installed, Line, RunInfo, starvation};
use tidings_checker::program::{FinalCheck, ProgramFailure, ProgramSummary};
use tidings_checker::stats::HistoryStats;
use tidings_checker::verdict::Verdict;
use tidings_command::output::{count, count_noun, shell_quote};

use crate::verify::good_events::GoodEvents;
use crate::verify::outages::Outages;

/// Result of a run: the first word of the last line.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub(super) enum VerifyResult {
    #[serde(rename = "pass")]
    Pass,
    #[serde(rename = "fail")]
    Fail,
    #[serde(rename = "inconclusive")]
    Inconclusive,
}

impl VerifyResult {
    /// The result of a run with these violations, and these reasons to be inconclusive.
    pub(super) const fn of(violations: &[String], doubts: &[String]) -> Self {
        match (violations.is_empty(), doubts.is_empty()) {
            (false, _) => Self::Fail,
            (true, false) => Self::Inconclusive,
            (true, true) => Self::Pass,
        }
    }
}

/// Adds the processes that crashed or timed out. On a starved machine, a timeout is only a doubt.
pub(super) fn add_process_failures(
    lines: &[Line],
    violations: &mut Vec<String>,
    doubts: &mut Vec<String>,
) {
    let starvation = starvation(lines);
    for line in lines {
        match (&line.seen, &starvation) {
            (HistoryEvent::TimedOut { message }, Some(starvation)) => {
                doubts.push(format!("{starvation}: {message}"))
            }
            (HistoryEvent::TimedOut { message } | HistoryEvent::Panicked { message, .. }, _) => {
                violations.push(format!("no process fails by itself: {message}"));
            }
            _ => {}
        }
    }
}

/// Report of a run. Scripts rely on the names: fields are added and never renamed.
#[derive(Debug, Serialize)]
pub(super) struct VerifyReport {
    pub(super) verdict: VerifyResult,
    seed: u64,
    groups: u64,
    #[serde(flatten)]
    tally: HistoryStats,
    /// Number of faults by kind: kills, pauses and so on.
    faults: BTreeMap<String, u64>,
    /// The longest time from a kill to the first acknowledgement after it, in milliseconds.
    slowest_recovery_ms: Option<f64>,
    /// How long publishing and delivery stood still.
    outages: Option<Outages>,
    /// Violated guarantees.
    violations: Vec<String>,
    /// The failures of the user's program or its publish file.
    program_failures: Vec<ProgramFailure>,
    /// Whether the services belong to a user, and so do not fail on purpose.
    #[serde(skip)]
    has_program: bool,
    /// Groups that read their topics again at each start. Their deliveries are not checked.
    replaying_groups: Vec<String>,
    /// Groups whose programs write no journal. Only their lag and their dead letters are checked.
    unobserved_groups: Vec<String>,
    final_check: Option<FinalCheck>,
    /// Why the run is inconclusive.
    inconclusive: Vec<String>,
    /// The programs of the project that were not started, by name, each with the reason.
    programs_left_out: BTreeMap<String, String>,
    /// Everything that a user may expect of this run, and about which its verdict says nothing.
    left_out: Vec<String>,
    /// The invariants for which the history has too little.
    not_checked: Vec<String>,
    history: String,
    /// Command that repeats the run; absent for histories recorded by another program.
    repeat_command: Option<String>,
}

impl VerifyReport {
    pub(super) fn new(lines: &[Line], verdict: &Verdict, history: &Path) -> Self {
        let run = lines.iter().find_map(|line| match &line.seen {
            HistoryEvent::Run(run) => Some(run.clone()),
            _ => None,
        });
        let run = run.unwrap_or_default();
        let program = lines.iter().rev().find_map(|line| match &line.seen {
            HistoryEvent::Program(program) => Some(program),
            _ => None,
        });
        let mut program_failures = program.map(ProgramSummary::failures).unwrap_or_default();
        let replaying = program.iter().flat_map(|it| &it.groups).filter(|(_, group)| group.replays);
        let unobserved =
            program.iter().flat_map(|it| &it.groups).filter(|(_, group)| group.is_unobserved);
        let good =
            run.dependent_group.map(|group| GoodEvents::of(lines, group)).unwrap_or_default();
        let violations: Vec<_> =
            verdict.violations.iter().map(ToString::to_string).chain(good.violation()).collect();
        let doubts = program.into_iter().flat_map(ProgramSummary::doubts).chain(good.doubt());
        let mut inconclusive: Vec<_> = verdict.doubts.iter().cloned().chain(doubts).collect();
        if let Some(starvation) = starvation(lines) {
            for delay in program.map(ProgramSummary::delays).unwrap_or_default() {
                program_failures.retain(|failure| *failure != delay);
                inconclusive.push(format!("{starvation}: {}", delay.what));
            }
        }
        Self {
            verdict: match (violations.len() + program_failures.len(), inconclusive.len()) {
                (0, 0) => VerifyResult::Pass,
                (0, _) => VerifyResult::Inconclusive,
                _ => VerifyResult::Fail,
            },
            seed: run.seed,
            groups: run.groups.len() as u64,
            left_out: left_out(&run)
                .chain(program.into_iter().flat_map(ProgramSummary::not_checked))
                .collect(),
            programs_left_out: run.programs_left_out,
            tally: verdict.stats.clone(),
            faults: faults(lines),
            slowest_recovery_ms: slowest_recovery_us(lines).map(|us| us as f64 / 1e3),
            outages: Outages::of(lines),
            violations,
            program_failures,
            replaying_groups: replaying.map(|(name, _)| name.clone()).collect(),
            unobserved_groups: unobserved
                .filter(|(_, group)| !group.is_webhook)
                .map(|(name, _)| name.clone())
                .collect(),
            final_check: program.and_then(|it| it.check.clone()),
            has_program: program.is_some(),
            inconclusive,
            not_checked: verdict
                .not_checked
                .iter()
                .map(|part| format!("{}: {}", part.invariant, part.why))
                .collect(),
            history: history.display().to_string(),
            repeat_command: None,
        }
    }

    pub(super) fn with_command(mut self, command: String) -> Self {
        self.repeat_command = Some(command);
        self
    }

    /// Makes a passed run inconclusive, for a reason that is not in the history.
    pub(super) fn add_inconclusive(&mut self, why: String) {
        self.inconclusive.push(why);
        if self.verdict == VerifyResult::Pass {
            self.verdict = VerifyResult::Inconclusive;
        }
    }

    /// Why the run did not pass, in one sentence.
    pub(super) fn why(&self) -> String {
        let failure = self.program_failures.first().map(|failure| &failure.what);
        let first = failure.or(self.violations.first()).or(self.inconclusive.first());
        let first = first.and_then(|text| text.lines().next()).unwrap_or("no reason given");
        first.to_owned()
    }

    /// Advice on what to change, if the reason of [`VerifyReport::why`] lies in the user's program.
    pub(super) fn help(&self) -> Option<&str> {
        self.program_failures.first().map(|failure| failure.help.as_str())
    }

    /// The report for people.
    pub(super) fn text(&self) -> String {
        let HistoryStats { unknown_stored, unknown_not_stored, redelivered, .. } = self.tally;
        let mut text = String::new();
        let mut row = |name: &str, number: u64, remark: &str| {
            let line = format!("{name:<16}{:>11}   {remark}", count(number));
            writeln!(text, "{}", line.trim_end()).expect("writing to a string cannot fail");
        };
        let stats = &self.tally;
        row("acknowledged", stats.acknowledged, "");
        let unknown = format!(
            "no definite response: {} were stored, {} were not (both allowed)",
            count(unknown_stored),
            count(unknown_not_stored)
        );
        row("unknown", stats.unknown, &unknown);
        row("refused", stats.refused, "certainly not stored");
        if self.has_program {
            row(
                "from programs",
                stats.from_programs,
                "stored by the load, by handlers and by timers",
            );
        }
        let delivered = format!(
            "to {}, of which redelivered {} (at least once)",
            count_noun(self.groups, "service"),
            count(redelivered)
        );
        row("delivered", stats.delivered, &delivered);
        if self.has_program {
            row(
                "ignored",
                stats.ignored,
                "types without a handler, and cancelled or replaced timers",
            );
            row("failed attempts", stats.failed_attempts, "errors, panics and timeouts");
            let remark = "each must be allowed by the publish file, unless only kills caused it";
            row("dead letters", stats.dead_letters, remark);
        } else {
            row("failed attempts", stats.failed_attempts, "on purpose: errors and panics");
            row("dead letters", stats.dead_letters, "on purpose");
        }
        row("missing", stats.missing, "acknowledged but never settled");
        row("out of order", stats.out_of_order, "per key");
        let bound = format!(
            "repeated although no attempt failed; at most {} were in flight at kills",
            count(stats.duplicates_bound)
        );
        row("duplicates", stats.duplicates, &bound);
        if stats.late_starts > 0 {
            row(
                "late starts",
                stats.late_starts,
                "with an old fencing token, after a suspension or a lost lease",
            );
        }
        row("faults", stats.faults_installed, &self.faults_text());
        self.put_verdict(&mut text);
        text
    }

    fn faults_text(&self) -> String {
        let kinds = self.faults.iter().map(|(what, n)| format!("{what} {n}"));
        let kinds = kinds.collect::<Vec<_>>().join(", ");
        let overlapped = self.tally.faults_overlapped;
        let outages = self.outages.map(|outages| format!("\n{:30}{}", "", outages.text()));
        let outages = outages.unwrap_or_default();
        let activity = self.tally.activity();
        format!("{overlapped} overlapped {activity}\n{:30}{kinds}{outages}", "")
    }

    fn put_verdict(&self, text: &mut String) {
        *text += &passed_check(self.final_check.as_ref());
        for ProgramFailure { what, help } in &self.program_failures {
            *text += &format!("failed    {what}\n          {help}\n");
        }
        let reasons = [&*self.left_out, &self.violations, &self.inconclusive];
        let unobserved =
            self.unobserved_groups.iter().map(|name| format!("the handlers of {name}"));
        let without: Vec<_> = self.programs_left_out.keys().cloned().chain(unobserved).collect();
        *text += &last_lines(
            self.verdict,
            &without,
            reasons,
            &self.history,
            self.repeat_command.as_deref(),
        );
    }
}

/// The line about a final check that has passed.
pub(super) fn passed_check(check: Option<&FinalCheck>) -> String {
    let passed = check.filter(|check| check.failure.is_none());
    passed
        .map(|check| format!("passed    the final check `{}`{}\n", check.command, check.output))
        .unwrap_or_default()
}

/// The programs and the faults that a run does not have.
pub(super) fn left_out(run: &RunInfo) -> impl Iterator<Item = String> {
    let programs = run
        .programs_left_out
        .iter()
        .map(|(name, why)| format!("the program {name}, which was not started: {why}"));
    let faults = run.faults_without_effect.iter();
    programs.chain(faults.map(|fault| format!("the fault {fault}, for which the run is too short")))
}

/// The end of every report: its reasons, and the line with its verdict and the programs that it does not cover.
pub(super) fn last_lines(
    verdict: VerifyResult,
    without: &[String],
    [left_out, violations, inconclusive]: [&[String]; 3],
    history: &str,
    repeat_command: Option<&str>,
) -> String {
    let mut text = String::new();
    for part in left_out {
        text += &format!("not checked  {part}\n");
    }
    for violation in violations {
        text += &format!("violated  {}\n", violation.trim_end());
    }
    for reason in inconclusive {
        text += &format!("inconclusive  {reason}\n");
    }
    let verdict = match verdict {
        VerifyResult::Pass => "PASS",
        VerifyResult::Fail => "FAIL",
        VerifyResult::Inconclusive => "INCONCLUSIVE",
    };
    text += verdict;
    if !without.is_empty() {
        text += &format!(" without {}", without.join(", "));
    }
    text += &format!("   history {}", shell_quote(history));
    if let Some(command) = repeat_command {
        text += &format!("   repeat with: {command}");
    }
    text
}

/// The number of faults of each kind.
pub(super) fn faults(lines: &[Line]) -> BTreeMap<String, u64> {
    let mut faults = BTreeMap::new();
    for line in lines {
        if let HistoryEvent::Fault { what, installed: Installed::Yes, .. } = &line.seen {
            *faults.entry(what.clone()).or_default() += 1;
        }
    }
    faults
}

/// Longest time, in microseconds, from a crash of the node to the first acknowledgement of a publish
/// that started after the restart.
fn slowest_recovery_us(lines: &[Line]) -> Option<u64> {
    let mut slowest = None;
    let mut down_us = None;
    let mut up_us = None;
    let mut begun_us = BTreeMap::new();
    for line in lines {
        match &line.seen {
            HistoryEvent::Down { .. } => {
                down_us.get_or_insert(line.at_us);
                up_us = None;
            }
            HistoryEvent::Up { .. } if down_us.is_some() => up_us = Some(line.at_us),
            HistoryEvent::Publish { op, .. } => {
                begun_us.insert(*op, line.at_us);
            }
            HistoryEvent::Published { op, .. } => {
                let begun_us = begun_us.remove(op);
                if let (Some(down), Some(up), Some(begun)) = (down_us, up_us, begun_us)
                    && up <= begun
                {
                    slowest = slowest.max(Some(line.at_us.saturating_sub(down)));
                    down_us = None;
                    up_us = None;
                }
            }
            HistoryEvent::Refused { op, .. } | HistoryEvent::Unknown { op, .. } => {
                begun_us.remove(op);
            }
            _ => {}
        }
    }
    slowest
}

#[cfg(test)]
mod tests {
    use tidings_checker::history::Impact;
    use tidings_checker::verdict::Judgement;

    use super::*;

    fn lines() -> Vec<Line> {
        let fault = |what: &str| HistoryEvent::Fault {
            what: what.to_owned(),
            impact: (what == "kill").then_some(Impact::Failover),
            node: Some(1),
            installed: Installed::Yes,
        };
        let publish = |op| HistoryEvent::Publish {
            op,
            publisher: 0,
            events: vec![(op, 0)],
            topic: 1,
            place: None,
        };
        let run =
            RunInfo { seed: 8_123, groups: vec![(0, vec![1]), (1, vec![1])], ..RunInfo::default() };
        let seen = [
            HistoryEvent::Run(run),
            HistoryEvent::Up { node: 1 },
            publish(1),
            fault("kill"),
            HistoryEvent::Down { node: 1, in_flight: 3 },
            HistoryEvent::Up { node: 1 },
            // This publish was in flight at the kill, so its response does not show a recovery.
            HistoryEvent::Published { op: 1, first: 0 },
            fault("kill"),
            HistoryEvent::Down { node: 1, in_flight: 3 },
            HistoryEvent::Up { node: 1 },
            publish(2),
            HistoryEvent::Published { op: 2, first: 1 },
            HistoryEvent::End,
        ];
        (1..).zip(seen).map(|(at, seen)| Line { at_us: at * 10_000, seen }).collect()
    }

    fn verdict() -> Verdict {
        let stats = HistoryStats {
            acknowledged: 29_987,
            unknown: 13,
            unknown_stored: 9,
            unknown_not_stored: 4,
            delivered: 60_122,
            redelivered: 118,
            failed_attempts: 100,
            duplicates: 118,
            duplicates_bound: 640,
            faults_installed: 2,
            faults_overlapped: 2,
            ..HistoryStats::default()
        };
        let violations = Vec::new();
        let doubts = Vec::new();
        let not_checked = Vec::new();
        Verdict { judgement: Judgement::Valid, violations, doubts, not_checked, stats }
    }

    /// Users learn to read this layout, so changes to it must be deliberate.
    #[test]
    fn report_has_this_layout() {
        let report =
            VerifyReport::new(&lines(), &verdict(), Path::new(".tidings/verify/8123.jsonl"));
        let report = report.with_command("tidings verify cluster --seed 8123".to_owned());
        let expected = "\
acknowledged         29,987
unknown                  13   no definite response: 9 were stored, 4 were not (both allowed)
refused                   0   certainly not stored
delivered            60,122   to 2 services, of which redelivered 118 (at least once)
failed attempts         100   on purpose: errors and panics
dead letters              0   on purpose
missing                   0   acknowledged but never settled
out of order              0   per key
duplicates              118   repeated although no attempt failed; at most 640 were in flight at kills
faults                    2   2 overlapped an acknowledged publish
                              kill 2
PASS   history .tidings/verify/8123.jsonl   repeat with: tidings verify cluster --seed 8123";
        assert_eq!(report.text(), expected);
    }

    /// An inconclusive reason turns a pass into INCONCLUSIVE.
    #[test]
    fn inconclusive_reasons_prevent_a_pass() {
        let mut report = VerifyReport::new(&lines(), &verdict(), Path::new("h"));
        assert_eq!(report.verdict, VerifyResult::Pass);
        report.add_inconclusive("a line of the journal cannot be read".to_owned());
        assert_eq!(report.verdict, VerifyResult::Inconclusive);
        assert_eq!(report.why(), "a line of the journal cannot be read");
        let text = report.text();
        assert!(text.ends_with("cannot be read\nINCONCLUSIVE   history h"), "{text}");
    }
}
