//! Messages of a Kafka topic that are read and wait to be stored. No I/O.

use std::collections::BTreeMap;
use std::mem;

use tidings_types::offset::{EventPosition, Offset};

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
    sessions: BTreeMap<u32, Session>,
}

#[derive(Default)]
struct Session {
    id: u64,
    /// Offset and time of the last message. Offsets are reused after log truncation.
    last: Option<(Offset, u64)>,
}

impl Buffer {
    pub(super) fn start_session(&mut self, partition: u32, id: u64) {
        self.sessions.insert(partition, Session { id, last: None });
    }

    /// Ignores a repeat of the partition's last message. The client pauses all partitions for a rebalance,
    /// and may redeliver that message when it resumes.
    pub(super) fn push(&mut self, message: Message) {
        let at @ EventPosition { partition, offset } = message.at;
        let session = self.sessions.entry(partition).or_default();
        let current = (offset, message.time_ms);
        if session.last.replace(current) == Some(current) {
            return;
        }
        self.n_messages += 1;
        self.n_bytes += message.payload.len();
        let session = PartitionSession { partition, session: session.id };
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

    fn is_kept(buffer: &mut Buffer, partition: u32, time_ms: u64) -> bool {
        buffer.push(Message {
            at: EventPosition::new(partition, 7),
            time_ms,
            ..Message::default()
        });
        !buffer.take().is_empty()
    }

    #[test]
    fn only_the_same_message_in_the_same_session_is_ignored() {
        let mut buffer = Buffer::default();
        assert!(is_kept(&mut buffer, 0, 100));
        assert!(is_kept(&mut buffer, 1, 100), "another partition");
        assert!(!is_kept(&mut buffer, 0, 100));
        assert!(is_kept(&mut buffer, 0, 200), "another message with the same offset");
        buffer.start_session(0, 1);
        assert!(is_kept(&mut buffer, 0, 200), "the copy of the old session is not handled");
    }
}
