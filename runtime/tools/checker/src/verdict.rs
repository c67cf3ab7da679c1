//! The verdict on a history: valid, invalid, or unknown because too little was observed.

use std::fmt;

use crate::facts::build;
use crate::findings::Findings;
use crate::history::Line;
use crate::invariant;
use crate::stats::HistoryStats;
use crate::violation::{Invariant, NotChecked, Violation};

/// The result of a check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Judgement {
    /// Everything that could be checked holds, and enough was observed.
    Valid,
    /// At least one invariant is violated.
    Invalid,
    /// No violation, but too little was observed. Counts as a failure.
    Unknown,
}

/// The verdict on one history, with its reasons.
#[derive(Clone, Debug)]
pub struct Verdict {
    pub judgement: Judgement,
    /// The violations: at most one per invariant, in their order.
    pub violations: Vec<Violation>,
    /// Why the history is inconclusive. Possible beside violations.
    pub doubts: Vec<String>,
    /// Invariants that could not be checked, completely or in part, because lines are missing.
    pub not_checked: Vec<NotChecked>,
    pub stats: HistoryStats,
}

impl Verdict {
    /// The exit code for this verdict: 0 if valid, 1 if invalid, 2 if unknown.
    pub fn exit_code(&self) -> u8 {
        match self.judgement {
            Judgement::Valid => 0,
            Judgement::Invalid => 1,
            Judgement::Unknown => 2,
        }
    }

    pub fn is_valid(&self) -> bool {
        self.judgement == Judgement::Valid
    }

    /// The violation of an invariant, if any.
    pub fn violation(&self, invariant: Invariant) -> Option<&Violation> {
        self.violations.iter().find(|violation| violation.invariant == invariant)
    }
}

impl fmt::Display for Judgement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Valid => "valid",
            Self::Invalid => "invalid",
            Self::Unknown => "unknown",
        })
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for violation in &self.violations {
            writeln!(f, "{violation}")?;
        }
        for NotChecked { invariant, why } in &self.not_checked {
            writeln!(f, "not checked  {invariant}: {why}")?;
        }
        for doubt in &self.doubts {
            writeln!(f, "too little   {doubt}")?;
        }
        write!(f, "{}", self.judgement)
    }
}

/// Checks a history. Never panics, whatever its lines are.
pub fn check(lines: &[Line]) -> Verdict {
    let facts = build::facts(lines);
    let mut findings = Findings::new(&facts);
    invariant::judge(&facts, &mut findings);
    let mut stats = findings.stats.clone();
    stats.missing = findings.n_missing;
    stats.out_of_order = findings.n_out_of_order;
    (stats.duplicates, stats.duplicates_bound) = findings.repeats;
    let Findings { violations, not_checked, doubts, .. } = findings;
    let judgement = match (violations.is_empty(), doubts.is_empty()) {
        (false, _) => Judgement::Invalid,
        (true, false) => Judgement::Unknown,
        (true, true) => Judgement::Valid,
    };
    Verdict { judgement, violations, doubts, not_checked, stats }
}
