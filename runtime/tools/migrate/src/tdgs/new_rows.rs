//! Collects the rows that a conversion adds or replaces, in files that a restore writes after the backup's own.

use std::mem;

use bytes::Bytes;
use tidings_backup::{BackupDirectory, RowsName};
use tidings_store::WriteBatch;
use tidings_types::store::{StoreWrite, Table};

use crate::error::MigrateError;

/// The size from which a file takes no more rows.
const FILE_BYTES: usize = 4 << 20;

pub(super) struct NewRows<'a> {
    target: Option<&'a BackupDirectory>,
    unsaved: WriteBatch,
    files: Vec<RowsName>,
}

impl<'a> NewRows<'a> {
    pub(super) fn to(backups: &'a BackupDirectory) -> Self {
        Self { target: Some(backups), ..Self::discarding() }
    }

    /// For a state whose rows nobody reads.
    pub(super) fn discarding() -> Self {
        Self { target: None, unsaved: WriteBatch::default(), files: Vec::new() }
    }

    pub(super) fn put(
        &mut self,
        table: Table,
        key: Bytes,
        value: Bytes,
    ) -> Result<(), MigrateError> {
        self.write(&StoreWrite::Put { table, key, value })
    }

    pub(super) fn write(&mut self, write: &StoreWrite) -> Result<(), MigrateError> {
        self.unsaved.push(write);
        if self.unsaved.n_bytes() >= FILE_BYTES {
            self.save()?;
        }
        Ok(())
    }

    /// Returns the files, in the order of their writes.
    pub(super) fn finish(mut self) -> Result<Vec<RowsName>, MigrateError> {
        if self.unsaved.n_bytes() > 0 {
            self.save()?;
        }
        Ok(self.files)
    }

    fn save(&mut self) -> Result<(), MigrateError> {
        let batch = mem::take(&mut self.unsaved);
        if let Some(backups) = self.target {
            self.files.push(backups.write_rows(&batch, true).map_err(MigrateError::of_write)?);
        }
        Ok(())
    }
}
