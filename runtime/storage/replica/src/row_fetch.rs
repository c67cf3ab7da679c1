//! Row fetch: gets the rows of the leader's store, before a snapshot is installed.
//!
//! The rows are the leader's current rows, and so newer than the snapshot. The store says which page it needs
//! next, so a transfer continues after a crash or with another leader; see [`tidings_store::Store::import`].

use bytes::Bytes;
use tidings_store::ExportedPage;
use tidings_types::offset::LogIndex;

use crate::interface::DiskTask;

/// The rows of one snapshot.
pub(crate) struct RowFetch {
    /// The last entry of the snapshot that has written to the store.
    needed: LogIndex,
    phase: Phase,
    n_received_bytes: u64,
}

enum Phase {
    /// The store gets this page, or at first is only asked how far it is.
    Storing(Option<ExportedPage>),
    Requesting(Bytes),
    Done,
}

/// The next action of a fetch.
pub(crate) enum RowStep {
    Request(Bytes),
    Store(DiskTask),
}

impl RowFetch {
    pub(crate) fn new(needed: LogIndex) -> Self {
        let phase = if needed == LogIndex::ZERO { Phase::Done } else { Phase::Storing(None) };
        Self { needed, phase, n_received_bytes: 0 }
    }

    pub(crate) const fn n_received_bytes(&self) -> u64 {
        self.n_received_bytes
    }

    /// The next action, or `None` if the store has all rows. An earlier task must have ended before the next call.
    pub(crate) fn next_step(&mut self) -> Option<RowStep> {
        match &mut self.phase {
            Phase::Storing(page) => Some(RowStep::Store(DiskTask::ImportRows {
                needed: self.needed,
                page: page.take(),
            })),
            Phase::Requesting(start) => Some(RowStep::Request(start.clone())),
            Phase::Done => None,
        }
    }

    /// Takes a page of the leader. Returns whether the page answers the latest request.
    pub(crate) fn received(&mut self, page: ExportedPage) -> bool {
        let is_wanted = matches!(&self.phase, Phase::Requesting(start) if *start == page.start);
        if is_wanted {
            self.n_received_bytes += page.rows.n_bytes() as u64;
            self.phase = Phase::Storing(Some(page));
        }
        is_wanted
    }

    /// Takes the result of a task, which may belong to an earlier snapshot.
    pub(crate) fn imported(&mut self, needed: LogIndex, next: Option<Bytes>) {
        if needed == self.needed {
            self.phase = next.map_or(Phase::Done, Phase::Requesting);
        }
    }
}
