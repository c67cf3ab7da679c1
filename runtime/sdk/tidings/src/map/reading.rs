//! Converts between the pages of a scan and the reads of a cluster.

use std::mem;

use tidings_actors::cluster::{EntryReading, EntrySelection};
use tidings_core::worker_batches::entry_view::{NameRange, StoredPage};

pub(crate) fn selection_of(page: NameRange) -> EntrySelection {
    let NameRange { from, to, is_reversed, limit } = page;
    EntrySelection::Range { from, to, is_reversed, limit }
}

/// Takes the entries out of a reading, which keeps its state.
pub(crate) fn take_page(reading: &mut EntryReading) -> StoredPage {
    StoredPage {
        entries: mem::take(&mut reading.entries),
        has_more: reading.has_more,
        n_entries: reading.n_entries,
        revision: reading.revision,
    }
}
