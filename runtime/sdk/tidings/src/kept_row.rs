//! The row and the decoded state that a worker keeps between the events of one key in a batch.
//!
//! It serves only an event that brings the very row which the event before it has left. A failed call takes the decoded
//! state with it and records no writes, so there is nothing to roll back.

use bytes::Bytes;
use parking_lot::Mutex;
use tidings_actors::service::WorkerEvents;
use tidings_actors::service::row_edits::row_of;
use tidings_core::worker_batches::Delivery;
use tidings_core::worker_batches::entry_view::EntryView;
use tidings_types::layout::entries::EntryWrites;
use tidings_types::layout::row::Row;
use tidings_types::limits::COMPRESSED_BYTES_MIN;

use crate::stored::Loaded;

/// The row of a key after its last success.
#[derive(Default)]
pub(crate) struct KeptRow {
    key: Vec<u8>,
    encoded: Bytes,
    /// Whether `encoded` was left uncompressed, because another event of the key was waiting.
    awaits_compression: bool,
    pub(crate) row: Row,
    pub(crate) entries: EntryView,
    /// The [`Loaded`] state of the row, if no handler has touched it.
    pub(crate) state: Option<Loaded>,
}

/// The place of a [`KeptRow`] between two events. The mutex is never locked: it lets futures share the context of a
/// worker, although a state need not be `Sync`.
#[derive(Default)]
pub(crate) struct RowSlot(Mutex<Option<Box<KeptRow>>>);

impl RowSlot {
    /// The row that a started event brings. All events of a batch use the same box.
    pub(crate) fn take_for(&mut self, delivery: &Delivery) -> Box<KeptRow> {
        let mut kept = self.get().take().unwrap_or_default();
        if kept.key != delivery.event.key() || delivery.row.as_deref() != Some(&kept.encoded) {
            kept.reset(delivery);
        }
        kept
    }

    pub(crate) fn put(&mut self, kept: Box<KeptRow>) {
        *self.get() = Some(kept);
    }

    /// Drops the row, unless its batch goes on. A worker that has lost its member lease resumes in the middle of a
    /// batch, and its next event must still see the writes of the earlier events.
    pub(crate) fn clear_after_batch(&mut self, events: &WorkerEvents) {
        self.get().take_if(|_| events.peek().is_none());
    }

    fn get(&mut self) -> &mut Option<Box<KeptRow>> {
        self.0.get_mut()
    }
}

impl KeptRow {
    /// Forgets the last event, and starts from the delivered row.
    fn reset(&mut self, delivery: &Delivery) {
        let Self { key, encoded, awaits_compression, row, entries, state } = self;
        delivery.event.key().clone_into(key);
        *encoded = delivery.row.as_deref().cloned().unwrap_or_default();
        *awaits_compression = false;
        *row = row_of(delivery);
        *entries = EntryView::of_row(row);
        *state = None;
    }

    /// Reports the row and the writes of a success. Only the last row of a run is stored, so only that is compressed.
    pub(crate) fn leave(&mut self, row: Row, writes: EntryWrites, events: &WorkerEvents) {
        let is_changed = row != self.row || !writes.is_empty();
        if !is_changed && !self.awaits_compression {
            return;
        }
        // The leader sends a row only with the first event of each key.
        self.awaits_compression = row.state.len() >= COMPRESSED_BYTES_MIN
            && events.peek().is_some_and(|next| next.row.is_none());
        if !is_changed && self.awaits_compression {
            return;
        }
        self.encoded = if self.awaits_compression { row.encode() } else { row.encode_compressed() };
        self.row = row;
        if !writes.is_empty() {
            self.entries.record(writes.clone());
        }
        events.change_row(self.encoded.clone(), writes);
    }
}
