//! The layers of the store: the write buffer, the frozen buffer and the file.

use std::sync::Arc;

use tidings_types::offset::{EntryId, LogIndex};

use crate::error::StoreError;
use crate::row_file::{Coverage, RowFile};
use crate::write_batch::WriteBatch;

#[derive(Default)]
pub(crate) struct Layers {
    pub(crate) applied: LogIndex,
    pub(crate) buffer: Buffer,
    /// The buffer that is being flushed.
    pub(crate) frozen: Option<Arc<Buffer>>,
    /// The flushed rows; `None` until the first flush, and while the file is lost.
    pub(crate) file: Option<Arc<RowFile>>,
    /// Why the file must be replaced.
    pub(crate) corruption: Option<String>,
    /// The entry up to which a lost file had the writes. The buffers have all later writes.
    pub(crate) lost_through: LogIndex,
    /// A counter that changes whenever writes leave `buffer`.
    pub(crate) generation: u64,
}

#[derive(Clone, Default)]
pub(crate) struct Buffer {
    pub(crate) batch: WriteBatch,
    /// The last entry whose writes are in the batch.
    pub(crate) last: Option<EntryId>,
    /// Whether the batch deletes a whole table.
    pub(crate) has_dropped_table: bool,
}

/// The layers below the write buffer at one moment. They never change.
pub(crate) struct Base {
    pub(crate) applied: LogIndex,
    /// The last entry that has written to the store.
    pub(crate) newest: EntryId,
    pub(crate) frozen: Option<Arc<Buffer>>,
    pub(crate) file: Option<Arc<RowFile>>,
    pub(crate) generation: u64,
}

impl Layers {
    pub(crate) fn coverage(&self) -> Coverage {
        let lost = Coverage { complete: self.lost_through, newest: EntryId::default() };
        self.file.as_ref().map_or(lost, |file| file.coverage)
    }

    /// Whether no flushed row can be read, because the start has found no usable file.
    pub(crate) const fn is_file_lost(&self) -> bool {
        self.file.is_none() && self.corruption.is_some()
    }

    /// Fails if the file must be replaced.
    pub(crate) fn check_corruption(&self) -> Result<(), StoreError> {
        self.corruption.clone().map_or(Ok(()), |why| Err(StoreError::Corrupted { why }))
    }

    /// The entry from which the newest row comes.
    pub(crate) fn newest(&self) -> EntryId {
        let buffered = self.buffer.last.or_else(|| self.frozen.as_ref()?.last);
        self.coverage().newest.max(buffered.unwrap_or_default())
    }

    /// The layers below the write buffer. It fails while the file is lost, or has rows of entries that are not
    /// applied yet.
    pub(crate) fn base(&self) -> Result<Base, StoreError> {
        if self.is_file_lost() {
            self.check_corruption()?;
        }
        let applied = self.applied;
        let newest = self.newest();
        if applied < newest.index {
            return Err(StoreError::CatchingUp { applied, newest: newest.index });
        }
        let frozen = self.frozen.clone();
        let file = self.file.clone();
        Ok(Base { applied, newest, frozen, file, generation: self.generation })
    }

    /// Replaces the file by a newer file, and takes out the buffers that would hide its rows. A buffer that
    /// reaches beyond the file can stay, because it has the last value of each of its keys. Returns the old layers.
    pub(crate) fn install(&mut self, file: Arc<RowFile>) -> Self {
        let complete = file.coverage.complete;
        let is_older = |buffer: &Buffer| buffer.last.is_none_or(|last| last.index <= complete);
        self.generation += 1;
        self.corruption = None;
        Self {
            buffer: if is_older(&self.buffer) {
                std::mem::take(&mut self.buffer)
            } else {
                Buffer::default()
            },
            frozen: self.frozen.take_if(|frozen| is_older(frozen)),
            file: self.file.replace(file),
            ..Self::default()
        }
    }
}
