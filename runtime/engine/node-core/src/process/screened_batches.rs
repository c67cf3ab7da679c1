//! Keeps the events that the screening has decompressed until their batch is committed.
//!
//! Otherwise the dispatcher would decompress each batch of an instance again, on the PubSub thread.

use std::collections::VecDeque;

use tidings_types::layout::records::Records;
use tidings_types::limits::PRODUCER_BYTES_IN_FLIGHT;

/// The limits beyond which the oldest batches are dropped. That only costs a second decompression.
const BYTES_MAX: usize = 2 * PRODUCER_BYTES_IN_FLIGHT;
const BATCHES_MAX: usize = 256;

/// Proposed batches, oldest first.
#[derive(Debug, Default)]
pub(super) struct ScreenedBatches {
    batches: VecDeque<Records>,
    n_bytes: usize,
}

impl ScreenedBatches {
    pub(super) fn push(&mut self, batch: Records) {
        self.n_bytes += batch.n_bytes();
        self.batches.push_back(batch);
        while self.n_bytes > BYTES_MAX || self.batches.len() > BATCHES_MAX {
            self.drop_oldest(1);
        }
    }

    /// Gives a committed batch its events. Older batches were refused, because the log keeps the order.
    pub(super) fn committed(&mut self, batch: &Records) {
        let is_same = |it: &Records| it.has_header_of(batch);
        if let Some((idx, screened)) = self.batches.iter().enumerate().find(|(_, it)| is_same(it)) {
            batch.share_events_of(screened);
            self.drop_oldest(idx + 1);
        }
    }

    fn drop_oldest(&mut self, n_batches: usize) {
        self.n_bytes -= self.batches.drain(..n_batches).map(|it| it.n_bytes()).sum::<usize>();
    }
}

#[cfg(test)]
mod tests {
    use tidings_types::event::NewEvent;
    use tidings_types::id::TopicId;
    use tidings_types::layout::records::{Event, RecordsBuilder};

    use super::*;

    fn batch(id: &str) -> Records {
        let mut builder = RecordsBuilder::with_capacity(0);
        let payload = &[7; 8_000];
        builder.push(&NewEvent { id, kind: "a.v1", key: b"", time_ms: 0, headers: b"", payload });
        Records::parse(builder.finish_compressed(TopicId::new(1))).unwrap()
    }

    fn first_event(batch: &Records) -> Event {
        batch.events().next().unwrap().unwrap()
    }

    /// An instance chooses the producer and the sequence, so these must not decide which events are delivered.
    #[test]
    fn only_an_equal_batch_gets_the_screened_events() {
        for (id, is_shared) in [("same", true), ("else", false)] {
            let mut kept = ScreenedBatches::default();
            let screened = batch("same");
            let committed = batch(id);
            let checked = first_event(&screened);
            kept.push(screened);
            kept.committed(&committed);
            let delivered = first_event(&committed);
            assert_eq!(delivered.id(), id);
            assert_eq!(delivered.payload().as_ptr() == checked.payload().as_ptr(), is_shared);
            assert_eq!(kept.n_bytes == 0, is_shared);
        }
    }
}
