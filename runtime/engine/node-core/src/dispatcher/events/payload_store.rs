//! Payload store: the copies of the events that one group has in memory.
//!
//! An event that was read shares the memory of a whole log entry, so a waiting event must be a copy.
//! One allocation for each copy would cost as much as a short handler. Therefore small events are
//! copied into chunks, which are freed when the last of their events is gone.

use bytes::BytesMut;
use tidings_types::layout::records::Event;
use tidings_types::limits::READ_AHEAD_EVENTS;

use crate::dispatcher::events::slots::{SlotId, Slots};

const CHUNK_BYTES: usize = 4 << 10;
/// The size of the largest event that is copied into a chunk. A larger event gets an allocation of its own.
const SMALL_EVENT_BYTES: usize = CHUNK_BYTES / 4;
/// The number of events below which the store uses chunks. So even if each of them is the last event of its chunk, they
/// keep no more than 32 MiB.
const CHUNKED_EVENTS_MAX: usize = 2 * READ_AHEAD_EVENTS;

/// Identifies an event in the [`PayloadStore`] until it is removed.
#[derive(Debug)]
pub(crate) struct PayloadId(SlotId);

/// The payloads of one group.
#[derive(Debug, Default)]
pub(crate) struct PayloadStore {
    events: Slots<Event>,
    /// The free space of the newest chunk.
    chunk: BytesMut,
}

impl PayloadStore {
    /// Adds a copy of an event.
    pub(crate) fn insert_copy(&mut self, event: &Event) -> PayloadId {
        let n_bytes = event.encoded_bytes();
        if n_bytes > SMALL_EVENT_BYTES || self.events.len() >= CHUNKED_EVENTS_MAX {
            return self.insert(event.detached());
        }
        if self.chunk.capacity() < n_bytes {
            self.chunk = BytesMut::with_capacity(CHUNK_BYTES);
        }
        let copy = event.copied_into(&mut self.chunk);
        self.insert(copy)
    }

    /// Adds an event whose memory is kept anyway.
    pub(crate) fn insert(&mut self, event: Event) -> PayloadId {
        PayloadId(SlotId::of(self.events.insert(event)))
    }

    pub(crate) fn get(&self, id: &PayloadId) -> &Event {
        self.events.get(id.0.idx()).expect("removing an event consumes its id")
    }

    #[expect(clippy::needless_pass_by_value, reason = "the id must not be used again")]
    pub(crate) fn remove(&mut self, id: PayloadId) {
        self.events.remove(id.0.idx());
    }
}

#[cfg(test)]
mod tests {
    use tidings_types::event::NewEvent;
    use tidings_types::id::TopicId;
    use tidings_types::layout::records::{Records, single_event};

    use super::*;

    fn event(payload: &[u8]) -> Event {
        let new = NewEvent { id: "1", kind: "a.v1", key: b"", time_ms: 0, headers: b"", payload };
        let records = Records::parse(single_event(TopicId::new(1), &new)).unwrap();
        records.events().next().unwrap().unwrap()
    }

    /// Whether the store takes space of its chunk for a copy of the event.
    fn is_chunked(store: &mut PayloadStore, event: &Event) -> bool {
        let free_bytes = store.chunk.capacity();
        let id = store.insert_copy(event);
        assert_eq!(store.get(&id), event);
        store.chunk.capacity() != free_bytes
    }

    #[test]
    fn only_a_bounded_number_of_small_events_shares_chunks() {
        let mut store = PayloadStore::default();
        let small = event(b"small");
        assert!(!is_chunked(&mut store, &event(&[7; SMALL_EVENT_BYTES])));
        let n_chunked = (0..2 * CHUNKED_EVENTS_MAX).filter(|_| is_chunked(&mut store, &small));
        assert_eq!(n_chunked.count(), CHUNKED_EVENTS_MAX - 1);
    }
}
