//! The source of a backup: the requests that a running cluster answers.

use std::ops::{Range, RangeInclusive};

use bytes::Bytes;
use tidings_types::id::{ClusterId, TopicId};
use tidings_types::layout::entry::CommitMark;
use tidings_types::offset::{LogIndex, Offset};

use crate::error::BackupError;

/// The running cluster.
pub trait Source {
    type Error: From<BackupError>;

    /// An encoded [`StateExport`](tidings_replica::StateExport) that has every entry that was committed before this call. `since` is the mark of
    /// an earlier export.
    fn state(&mut self, since: Option<CommitMark>) -> Result<Bytes, Self::Error>;

    /// The first of these events.
    fn events(
        &mut self,
        cluster: ClusterId,
        topic: TopicId,
        events: Range<Offset>,
    ) -> Result<Exported, Self::Error>;

    /// The encoded [`ExportedPage`](tidings_store::ExportedPage) at `start`. It has the writes of every entry that
    /// was committed before this call.
    fn rows(&mut self, cluster: ClusterId, start: &[u8]) -> Result<Bytes, Self::Error>;

    /// An encoded [`EntriesExport`](tidings_replica::EntriesExport) with the first of these committed entries.
    fn entries(
        &mut self,
        cluster: ClusterId,
        indexes: RangeInclusive<LogIndex>,
    ) -> Result<Bytes, Self::Error>;
}

/// The answer to a request for events.
pub enum Exported {
    /// An archive file that contains the first event.
    File(Bytes),
    /// The node has no events before this offset.
    Deleted { start: Offset },
}
