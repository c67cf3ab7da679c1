//! Options and result of crash enumeration.

use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};

/// Options of crash enumeration.
#[derive(Clone, Copy, Debug)]
pub struct Args {
    /// Seed for random decisions.
    pub seed: u64,
    /// Tries only every n-th disk call.
    pub every: u64,
}

impl Default for Args {
    fn default() -> Self {
        Self { seed: 1, every: 1 }
    }
}

/// Result of crash enumeration.
#[derive(Clone, Debug, Default)]
pub struct Summary {
    /// Number of disk calls at which a crash or failure was tried.
    pub n_points: u64,
    /// Number of runs, with one crash outcome each.
    pub n_runs: u64,
    /// Number of flipped bits.
    pub n_flips: u64,
    /// Descriptions of all violations. Only the first violations are printed.
    pub violations: Vec<String>,
    /// One summary line per subject.
    pub lines: Vec<String>,
}

impl Summary {
    /// Whether there is no violation.
    pub fn is_clean(&self) -> bool {
        self.violations.is_empty()
    }

    pub(crate) fn note(&mut self, what: String, result: Result<(), String>) {
        if let Err(why) = result {
            self.violations.push(format!("{what}: {why}"));
        }
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for line in &self.lines {
            writeln!(f, "{line}")?;
        }
        for violation in self.violations.iter().take(20) {
            writeln!(f, "VIOLATION {violation}")?;
        }
        write!(
            f,
            "{} crash points, {} runs, {} bits flipped, {} violations",
            self.n_points,
            self.n_runs,
            self.n_flips,
            self.violations.len()
        )
    }
}

/// Runs a closure and turns a panic into a violation.
pub(crate) fn guarded(run: impl FnOnce() -> Result<(), String>) -> Result<(), String> {
    catch_unwind(AssertUnwindSafe(run)).unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().cloned();
        let text = text.or_else(|| panic.downcast_ref::<&str>().map(|&text| text.to_owned()));
        Err(format!("panicked: {}", text.unwrap_or_default()))
    })
}
