//! The pretended database of a test service. A file beside the journal of a process tells that process its state.

use std::path::{Path, PathBuf};
use std::{fs, io};

/// The state of the database, as one process sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Health {
    Up,
    /// Calls succeed after a delay.
    Slow,
    /// Each call fails at once, as with a wrong password.
    Refusing,
    /// Calls fail, and so do new connections.
    Down,
}

/// The database of one process.
#[derive(Clone, Debug)]
pub struct Database {
    file: PathBuf,
}

impl Database {
    /// The database of a process, as a file beside its journal. `journal` is the socket in the setting `log.handlers`
    /// of the process.
    pub fn beside(journal: &Path) -> Self {
        Self { file: journal.with_extension("database") }
    }

    pub(super) fn health(&self) -> Health {
        match fs::read(&self.file).as_deref() {
            Ok(b"slow") => Health::Slow,
            Ok(b"refusing") => Health::Refusing,
            Ok(b"down") => Health::Down,
            _ => Health::Up,
        }
    }

    pub(super) fn set_health(&self, health: Health) -> io::Result<()> {
        match health {
            Health::Up => fs::remove_file(&self.file),
            Health::Slow => fs::write(&self.file, "slow"),
            Health::Refusing => fs::write(&self.file, "refusing"),
            Health::Down => fs::write(&self.file, "down"),
        }
    }
}
