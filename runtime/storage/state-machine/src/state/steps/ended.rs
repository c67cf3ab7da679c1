//! The totals of a group's ended journals, which are rows in the store.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use tidings_types::layout::journal::{EndedJournalRef, RowKind};
use tidings_types::offset::LogIndex;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EndedJournals {
    /// The disk space of each hour's history, and of the journals of dead letters. No value is zero.
    disk_bytes: BTreeMap<RowKind, u64>,
    /// The last entry that removed a row.
    pub(super) removed_at: LogIndex,
}

impl EndedJournals {
    pub(crate) fn is_empty(&self) -> bool {
        self.disk_bytes.is_empty()
    }

    /// Each hour that has history, with its bytes, oldest first.
    pub(super) fn hours(&self) -> impl DoubleEndedIterator<Item = (u32, u64)> {
        self.disk_bytes.iter().filter_map(|(kind, &n_bytes)| match *kind {
            RowKind::History { hour } => Some((hour, n_bytes)),
            RowKind::Result { .. } | RowKind::DeadLetter => None,
        })
    }

    pub(crate) fn dead_letter_bytes(&self) -> u64 {
        self.disk_bytes.get(&RowKind::DeadLetter).copied().unwrap_or_default()
    }

    pub(crate) fn add(&mut self, kind: RowKind, disk_bytes: u64) {
        *self.disk_bytes.entry(kind).or_default() += disk_bytes;
    }

    /// Subtracts a row that the entry `index` removes.
    pub(crate) fn remove(&mut self, row: &EndedJournalRef, index: LogIndex) {
        let before = self.disk_bytes.remove(&row.key.kind).unwrap_or_default();
        if before > row.disk_bytes {
            self.disk_bytes.insert(row.key.kind, before - row.disk_bytes);
        }
        self.removed_at = index;
    }
}
