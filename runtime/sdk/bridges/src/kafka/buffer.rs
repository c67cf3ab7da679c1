//! Messages of a Kafka topic that are read and wait to be stored. No I/O.

use std::collections::BTreeMap;
use std::mem;

use tidings_types::offset::EventPosition;

use super::BATCH_MESSAGES;
use crate::message::Message;
use crate::topics::feed::ReadMessage;
use crate::topics::partitions::PartitionSession;

const BYTES_MAX: usize = 16 << 20;

/// Messages with their offset, by partition and session.
pub(super) type Batch = BTreeMap<PartitionSession, Vec<ReadMessage<EventPosition>>>;

/// Collects the next batch.
#[derive(Default)]
pub(super) struct Buffer {
    batch: Batch,
    n_messages: usize,
    n_bytes: usize,
    /// The current session of each partition.
    sessions: BTreeMap<u32, u64>,
}

impl Buffer {
    pub(super) fn start_session(&mut self, partition: u32, id: u64) {
        self.sessions.insert(partition, id);
    }

    pub(super) fn push(&mut self, message: Message) {
        let at @ EventPosition { partition, offset } = message.at;
        let session = self.sessions.get(&partition).copied().unwrap_or_default();
        self.n_messages += 1;
        self.n_bytes += message.n_bytes();
        let session = PartitionSession { partition, session };
        self.batch.entry(session).or_default().push(ReadMessage { offset, message, receipt: at });
    }

    pub(super) const fn len(&self) -> usize {
        self.n_messages
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.n_messages == 0
    }

    pub(super) const fn is_full(&self) -> bool {
        self.n_messages >= BATCH_MESSAGES || self.n_bytes >= BYTES_MAX
    }

    pub(super) fn take(&mut self) -> Batch {
        self.n_messages = 0;
        self.n_bytes = 0;
        mem::take(&mut self.batch)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_and_headers_fill_the_buffer_like_payloads() {
        let text = "a".repeat(BYTES_MAX);
        let headers = vec![("name".to_owned(), text.clone())];
        for message in [
            Message { payload: text.clone().into(), ..Message::default() },
            Message { key: text, ..Message::default() },
            Message { headers, ..Message::default() },
        ] {
            let mut buffer = Buffer::default();
            buffer.push(message);
            assert!(buffer.is_full());
        }
    }
}
