//! Judges a recorded run, prints its report, and turns its verdict into an exit code.

use std::fs::File;
use std::io::BufReader;
use std::path::Path;

use tidings::signals::ShutdownSignal;
use tidings_checker::history::{Line, jsonl};
use tidings_checker::verdict::check;
use tidings_command::error::CliError;
use tidings_command::output::Output;

use crate::harness::jobs::ledger;
use crate::interruption;
use crate::verify::bank::{self, BankReport};
use crate::verify::jobs::JobsReport;
use crate::verify::report::{VerifyReport, VerifyResult};
use crate::verify::setup::file_failed;

/// A run that has ended.
pub(super) struct Recording<'a> {
    pub(super) history: &'a Path,
    /// The reasons for an inconclusive run that are not in its files.
    pub(super) doubts: Vec<String>,
    /// The command that repeats the run, which is unknown if a history is checked again.
    pub(super) repeat_command: Option<String>,
    pub(super) signal: &'a ShutdownSignal,
}

impl Recording<'_> {
    /// Checks the deliveries of the history against the invariants.
    pub(super) fn judge_deliveries(self, output: &Output) -> Result<(), CliError> {
        let lines = read_history(self.history)?;
        let mut report = VerifyReport::new(&lines, &check(&lines), self.history);
        self.doubts().into_iter().for_each(|doubt| report.add_inconclusive(doubt));
        if let Some(command) = &self.repeat_command {
            report = report.with_command(command.clone());
        }
        let printed = output.one(&report, VerifyReport::text);
        let details = "the history has the details; `tidings verify history FILE` checks it again";
        self.conclude(report.verdict, report.why(), report.help().unwrap_or(details)).and(printed)
    }

    /// Audits the books of the bank, which lie beside the history.
    pub(super) fn judge_books(self, output: &Output) -> Result<(), CliError> {
        let history = self.history;
        let mut report =
            BankReport::new(history, &read_history(history)?, &bank::load(history)?, self.doubts());
        report.repeat_command = self.repeat_command.clone();
        let printed = output.one(&report, BankReport::text);
        let details = "the books next to the history file have the details; \
                       `tidings verify history FILE --bank` checks them again";
        self.conclude(report.verdict, report.why(), details).and(printed)
    }

    /// Audits the ledger of the jobs, which lies beside the history.
    pub(super) fn judge_jobs(self, output: &Output) -> Result<(), CliError> {
        let history = self.history;
        let path = ledger::beside(history);
        let entries = ledger::read(&path).map_err(|error| file_failed(&path, &error))?;
        let mut report = JobsReport::new(history, &read_history(history)?, &entries, self.doubts());
        report.repeat_command = self.repeat_command.clone();
        let printed = output.one(&report, JobsReport::text);
        let details = "the ledger next to the history file has the details; \
                       `tidings verify history FILE --jobs` checks it again";
        self.conclude(report.verdict, report.why(), details).and(printed)
    }

    /// The run's doubts, and a signal that has arrived since its end.
    fn doubts(&self) -> Vec<String> {
        let mut doubts = self.doubts.clone();
        if self.signal.is_received() && !doubts.iter().any(|doubt| doubt == interruption::REASON) {
            doubts.push(interruption::REASON.to_owned());
        }
        doubts
    }

    /// The error, and so the exit code, of a verdict. It outranks a closed pipe, which alone exits with 0.
    fn conclude(
        &self,
        verdict: VerifyResult,
        what: String,
        failure_help: &str,
    ) -> Result<(), CliError> {
        let (exit, help) = match verdict {
            VerifyResult::Pass => return Ok(()),
            VerifyResult::Fail => (1, failure_help),
            VerifyResult::Inconclusive if self.signal.is_received() => {
                return Err(interruption::error());
            }
            VerifyResult::Inconclusive => (
                4,
                "the run was inconclusive; repeat it on a quieter machine, or with a longer --for if too little happened",
            ),
        };
        Err(CliError::Node { exit, code: "T0611", what, help: help.to_owned() })
    }
}

fn read_history(history: &Path) -> Result<Vec<Line>, CliError> {
    let file = File::open(history).map_err(|error| file_failed(history, &error))?;
    let loaded = jsonl::load(BufReader::with_capacity(1 << 20, file));
    Ok(loaded.map_err(|error| file_failed(history, &error))?.lines)
}
