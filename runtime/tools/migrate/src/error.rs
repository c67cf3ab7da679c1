//! Why a migration fails.

use std::{fmt, io};

use thiserror::Error;
use tidings_backup::BackupError;
use tidings_types::layout::Malformed;

/// Why a migration has failed. The old backup is unchanged.
#[derive(Debug, Error)]
pub enum MigrateError {
    #[error(transparent)]
    Backup(#[from] BackupError),
    /// The checksums match, so a fault in the old release or in the conversion is more likely than corruption.
    #[error("the backup's {what} cannot be converted: {why}")]
    Unreadable { what: &'static str, why: String },
    #[error(
        "the backup has cancellations that are waiting for outbox rows, which this release cannot keep"
    )]
    OutboxCancellations(Vec<OutboxCancellation>),
    #[error("the backup was taken while partitions were moving between this cell and cell {cell}")]
    MoveRunning { cell: u16 },
    #[error(
        "key {key:?} of service {service} has a timer or map named {name:?}, but this release reserves names that \
         begin with \"tidings.\""
    )]
    ReservedName { service: String, key: String, name: String },
    #[error("writing a temporary file failed: {0}")]
    Scratch(io::Error),
}

impl MigrateError {
    /// The error for a failed write to an overlay, which says nothing about the backup below it.
    pub(crate) fn of_write(error: BackupError) -> Self {
        match error {
            BackupError::Io { source, .. } => Self::Scratch(source),
            error => Self::Backup(error),
        }
    }
}

impl From<Malformed> for MigrateError {
    fn from(Malformed { what, why }: Malformed) -> Self {
        Self::Unreadable { what, why: why.to_owned() }
    }
}

/// A cancellation that had not taken effect when the backup was taken. Without it, the event is handled.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OutboxCancellation {
    /// It waits for rows that are still in the database. The backup has only a digest of their key or ID.
    OfRows { outbox: String, service: Option<String>, topic: Option<String> },
    /// Its row became an event that is scheduled, or has yet to reach another cell.
    OfEvent { topic: String, id: String, service: String },
}

impl fmt::Display for OutboxCancellation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::OfRows { outbox, service, topic } => {
                write!(f, "unpublished rows of {outbox}")?;
                if let Some(topic) = topic {
                    write!(f, " in topic {topic}")?;
                }
                if let Some(service) = service {
                    write!(f, ", for service {service}")?;
                }
                Ok(())
            }
            Self::OfEvent { topic, id, service } => {
                write!(f, "event {id} in topic {topic}, for service {service}")
            }
        }
    }
}
