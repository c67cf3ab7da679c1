//! The disk work of a wipe, in steps that are short enough for flushes and purges to run between them.

use thiserror::Error;
use tidings_log::{DiskSpace, ReadError, Reader, Rolled};
use tidings_store::{Store, StoreError};
use tidings_types::offset::{LogIndex, TopicOffset};

/// One step of a wipe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WipeTask {
    /// Find out whether the disk has capacity for another segment, after the log could not be rolled.
    CheckSpace,
    /// Call [`Reader::wipe_archive_file`].
    RewriteArchive { from: TopicOffset },
    /// Call [`Store::rewrite`].
    RewriteStore,
    /// Call [`Reader::finish_wipe`].
    Finish { through: LogIndex, rolled: Rolled },
}

/// Why a step of a wipe has failed. It is repeated.
#[derive(Debug, Error)]
pub enum WipeError {
    #[error("the disk is full, so the log cannot leave its open segment")]
    DiskFull,
    #[error(transparent)]
    Log(#[from] ReadError),
    #[error(transparent)]
    Store(#[from] StoreError),
}

impl WipeTask {
    /// Runs the task, and returns the task that continues this task, if work remains.
    pub(crate) fn run(self, reader: &Reader, store: &Store) -> Result<Option<Self>, WipeError> {
        Ok(match self {
            Self::CheckSpace => {
                reader.measure_space();
                if reader.space() != DiskSpace::Available {
                    return Err(WipeError::DiskFull);
                }
                None
            }
            Self::RewriteArchive { from } => {
                reader.wipe_archive_file(from)?.map(|from| Self::RewriteArchive { from })
            }
            Self::RewriteStore => (!store.rewrite()?).then_some(self),
            Self::Finish { through, rolled } => {
                (!reader.finish_wipe(through, rolled)?).then_some(self)
            }
        })
    }
}
