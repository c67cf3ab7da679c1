//! Restores a backup that an earlier release wrote in a format that the engine no longer reads.
//!
//! ```text
//!   old backup ──▶ one step per format ──▶ today's backup ──▶ an ordinary restore ──▶ new data directory
//! ```
//!
//! A step writes the files that it changes into an overlay, which hides the originals. So the old backup is only read,
//! unchanged files are never copied twice, and the restore checks the result like any other backup.
//!
//! We convert backups and not logs, because replaying a log needs the state machine that wrote it.

mod error;

mod overlay;

mod tdgs;

use std::path::Path;

use tidings_backup::{BackupDirectory, NewNode, Progress, Restored, restore};

pub use error::{MigrateError, OutboxCancellation};

use crate::overlay::Overlay;

/// The backup to migrate, and how.
pub struct Migration<'a> {
    pub backups: &'a BackupDirectory,
    /// The backup's number in `backups`.
    pub number: u32,
    /// Other directories whose later erasures and revocations apply too.
    pub others: &'a [BackupDirectory],
    /// A directory on a disk, for temporary files. They have no names, so even a crash leaves none behind.
    pub scratch: &'a Path,
    /// Whether to drop the [`OutboxCancellation`]s instead of failing.
    pub drops_outbox_cancellations: bool,
}

/// A finished migration.
#[derive(Debug)]
pub struct Migrated {
    pub restored: Restored,
    /// The release whose format the backup had; `None` if it needed no conversion.
    pub release: Option<&'static str>,
    pub dropped_cancellations: Vec<OutboxCancellation>,
}

impl Migration<'_> {
    /// Converts the backup, and restores it as a new cluster. Memory use depends on the replicated state, but not on
    /// the amount of events and rows.
    ///
    /// # Errors
    /// If the backup is corrupted or holds something that today's format cannot, or if a disk fails. No node starts
    /// from the new directory then.
    pub fn run(&self, new: NewNode, progress: Progress<'_>) -> Result<Migrated, MigrateError> {
        if !tdgs::is_tdgs(self.backups, self.number)? {
            let restored = restore(self.backups, self.number, self.others, new, progress)?;
            return Ok(Migrated { restored, release: None, dropped_cancellations: Vec::new() });
        }

        let backups = Overlay::over(self.backups, self.scratch)?;
        let options = tdgs::Options {
            number: self.number,
            scratch: self.scratch,
            drops_outbox_cancellations: self.drops_outbox_cancellations,
            now_ms: new.wall_ms,
        };
        // The conversion and the restore read about the same bytes, so each counts for half of the progress.
        let converted = tdgs::convert(&backups, options, &mut |n_done, n_bytes| {
            progress(n_done / 2, n_bytes);
        })?;
        tdgs::convert_retractions(&backups, &converted.manifest)?;
        let mut others = Vec::new();
        for other in self.others {
            let other = Overlay::over(other, self.scratch)?;
            tdgs::convert_retractions(&other, &converted.manifest)?;
            others.push(other);
        }

        let restored = restore(&backups, self.number, &others, new, &mut |n_done, n_bytes| {
            progress(n_bytes.midpoint(n_done), n_bytes);
        })?;
        Ok(Migrated {
            restored,
            release: Some(tdgs::RELEASE),
            dropped_cancellations: converted.dropped_cancellations,
        })
    }
}
