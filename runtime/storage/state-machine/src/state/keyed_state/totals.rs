//! The totals of a stateful group. Its rows are in the store, which the state machine cannot read.

use serde::{Deserialize, Serialize};
use tidings_types::cell::moves::RowTotals;
use tidings_types::layout::entry_change::EntryChange;
use tidings_types::layout::key_transactions::RowWrite;
use tidings_types::layout::row::row_bytes;
use tidings_types::workflow::RunTotals;

/// The size of the keyed state of one group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StateTotals {
    /// Keys with a state, a timer or an entry.
    pub n_keys: u64,
    /// Entries in the maps of these keys.
    pub n_entries: u64,
    /// Bytes of these keys, their uncompressed rows and their entries.
    pub n_bytes: u64,
    /// Timers that are set, including expiries and timers whose handler has not succeeded yet.
    pub n_timers: u64,
    pub runs: RunTotals,
}

impl StateTotals {
    /// Counts the replacement of some rows by others.
    pub(crate) const fn replace(&mut self, old: RowTotals, new: RowTotals) {
        self.n_keys = self.n_keys.saturating_add(new.n_keys).saturating_sub(old.n_keys);
        self.n_entries = self.n_entries.saturating_add(new.n_entries).saturating_sub(old.n_entries);
        self.n_bytes = self.n_bytes.saturating_add(new.n_bytes).saturating_sub(old.n_bytes);
        self.n_timers = self.n_timers.saturating_add(new.n_timers).saturating_sub(old.n_timers);
        self.runs.replace(old.runs, new.runs);
    }

    /// Counts the replacement of a row by a row with `n_timers`.
    pub(crate) fn count(&mut self, key: &[u8], write: &RowWrite, n_timers: usize) {
        let of_row = |n_bytes: usize, n_timers: usize| {
            let n_keys = usize::from(n_bytes > 0);
            [n_keys, n_keys * key.len() + n_bytes, n_timers]
        };
        let old = of_row(write.old_bytes as usize, write.old_timers.len());
        let changes = of_row(row_bytes(&write.row), n_timers).into_iter().zip(old);
        let totals = [&mut self.n_keys, &mut self.n_bytes, &mut self.n_timers];
        for (total, (added, removed)) in totals.into_iter().zip(changes) {
            *total = (*total + added as u64).saturating_sub(removed as u64);
        }
        if let Some(EntryChange { before, after, .. }) = write.entries.as_deref() {
            self.n_entries =
                self.n_entries.saturating_add(after.n_entries).saturating_sub(before.n_entries);
            self.n_bytes =
                self.n_bytes.saturating_add(after.n_bytes).saturating_sub(before.n_bytes);
            self.runs.replace(before.runs, after.runs);
        }
    }
}
