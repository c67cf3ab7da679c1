//! The ledger of the stand-in bank: one file of JSON lines, to which all processes of a run append.
//!
//! A written line survives the kill of its process. All times are microseconds of the machine's monotonic clock.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

/// The number of steps of each job.
pub const N_STEPS: u32 = 100;

/// One line of the ledger.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "entry", rename_all = "snake_case")]
pub enum LedgerEntry {
    /// The cluster has acknowledged the event of a job.
    Acknowledged { job: u64 },
    /// A step has called the bank with this idempotency key. The time of the call is also its receipt, so that
    /// each call has another result.
    Called { attempt: Attempt, step: u32, key: String, at_us: u64 },
    /// A step has returned a receipt to its handler, from a call or from its record.
    Returned { attempt: Attempt, step: u32, receipt: u64, at_us: u64 },
    /// A fault that may interrupt handlers has lasted from its injection until all processes were ready again.
    Fault { from_us: u64, to_us: u64 },
    /// The run has stopped waiting for its jobs.
    Closed { n_unsettled: u64, n_dead_letters: u64 },
}

/// One call of the handler of a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Attempt {
    pub job: u64,
    pub began_us: u64,
    /// Whether it is of the new version, which has another order of steps.
    pub is_reordered: bool,
}

/// The writing end of a ledger. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Ledger(Arc<File>);

impl Ledger {
    /// Opens a ledger that exists.
    ///
    /// # Errors
    /// If the file cannot be opened.
    pub fn open(path: &Path) -> io::Result<Self> {
        File::options().append(true).open(path).map(|file| Self(Arc::new(file)))
    }

    /// Adds an entry with one write. The line break comes first, because a kill can cut a write short.
    pub(super) fn add(&self, entry: &LedgerEntry) -> io::Result<()> {
        let mut line = vec![b'\n'];
        serde_json::to_writer(&mut line, entry)?;
        self.0.as_ref().write_all(&line)
    }
}

/// The path of the ledger that belongs to a history.
pub fn beside(history: &Path) -> PathBuf {
    history.with_extension("ledger.jsonl")
}

/// Reads a ledger, without the lines that a kill has cut short.
///
/// # Errors
/// If the file cannot be read, or has a line that is not the start of an entry.
pub fn read(path: &Path) -> io::Result<Vec<LedgerEntry>> {
    let mut entries = Vec::new();
    for line in fs::read_to_string(path)?.lines() {
        match serde_json::from_str(line) {
            Ok(entry) => entries.push(entry),
            Err(error) if error.is_eof() => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(entries)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_torn_line_does_not_corrupt_the_next_entry() {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(file.path(), "\n{\"entry\":\"ackno").unwrap();
        let entry = LedgerEntry::Acknowledged { job: 7 };
        Ledger::open(file.path()).unwrap().add(&entry).unwrap();
        assert_eq!(read(file.path()).unwrap(), [entry]);

        fs::write(file.path(), "{\"entry\":\"unknown\"}").unwrap();
        assert!(read(file.path()).is_err());
    }
}
