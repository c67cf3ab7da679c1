//! Gives a record its own ID if its producer has used that ID for a different record.
//!
//! A stream processor copies its input's ID to every result, and whoever deduplicates by ID would keep only one of them.
//! So the first record keeps the ID, and each different one gets `ID~HASH`. The hash covers what the topic compares to
//! find duplicates, so identical records still share an ID, and remain repeats.
//!
//! The topic is the durable memory: each connection begins with the IDs of its newest events. Inboxes, projections and
//! webhook receivers remember IDs for much longer, so they also compare the hash in the header [`headers::RECORD`].

use std::collections::HashMap;
use std::mem;

use tidings_actors::error::CommandError;
use tidings_cloudevents::attribute::SOURCE;
use tidings_node::handle::NodeHandle;
use tidings_node::storage::reader::StoredEvent;
use tidings_types::duplicate::DuplicateCheck;
use tidings_types::event::NewEvent;
use tidings_types::id::TopicId;
use tidings_types::layout::headers;
use tidings_types::layout::records::Event;
use tidings_types::limits::ID_BYTES_MAX;
use tidings_types::offset::Offset;
use tracing::warn;
use xxhash_rust::xxh3::{Xxh3, xxh3_64_with_seed};

use crate::message::{IdSource, Received};

/// The fewest IDs that are remembered. It is twice the messages that RabbitMQ delivers again after a crash.
const IDS_MIN: usize = 20_000;
/// About the most bytes of events that a connection reads to recall their IDs.
const RECALLED_BYTES_MAX: u64 = 64 << 20;

/// The IDs of a topic's newest records.
#[derive(Debug, Default)]
pub(crate) struct RecordIds {
    /// By the hash of a source and an ID: the content hash of the record that keeps this ID.
    newer: HashMap<u64, u64>,
    /// What `newer` had when it was last full.
    older: HashMap<u64, u64>,
    has_recalled: bool,
}

impl RecordIds {
    /// Adds a record's content hash, and changes its ID if it differs from an earlier record with that ID. `topic` will
    /// store it.
    ///
    /// In a topic at a broker, pass its `partition`. Partitions move between processes and are then read again, so only
    /// records of the same partition may decide about an ID.
    pub(crate) async fn distinguish(
        &mut self,
        node: &NodeHandle,
        topic: TopicId,
        partition: Option<u32>,
        received: &mut Received,
    ) -> Result<(), CommandError> {
        if received.id_source != IdSource::Producer || received.is_refused() {
            return Ok(());
        }
        // Not earlier: until its first message, a RabbitMQ reader may stand by while another node stores events.
        if !self.has_recalled {
            Box::pin(self.recall(node, topic)).await?;
            self.has_recalled = true;
        }
        self.mark(received, partition);
        Ok(())
    }

    fn mark(&mut self, received: &mut Received, partition: Option<u32>) {
        let event = received.event();
        let Some(content) = compared_content(&event, received.duplicate_check(), partition) else {
            return;
        };
        if let Some(id) = self.new_id(&event, content, partition) {
            received.fields.id = id;
        }
        let n_bytes = received.fields.headers.len();
        headers::put(&mut received.fields.headers, headers::RECORD, &format!("{content:016x}"));
        // The header must not cost a message that only just fits.
        if received.event().check().is_err() {
            received.fields.headers.truncate(n_bytes);
        }
    }

    async fn recall(&mut self, node: &NodeHandle, topic: TopicId) -> Result<(), CommandError> {
        node.catch_up().await?;
        let Some(view) = node.read_state(move |state| state.topic(topic)).await? else {
            return Ok(());
        };
        let event_bytes = view.uncompressed_bytes / view.n_events.max(1);
        let n_events = (RECALLED_BYTES_MAX / event_bytes.max(1)).min(IDS_MIN as u64);
        let first = Offset::new(view.end.get().saturating_sub(n_events)).max(view.start);
        let remember = |stored: StoredEvent| {
            self.remember(&stored.event);
            (stored.offset.next() >= view.end).then_some(())
        };
        // Unreadable old events must not stop new ones.
        if let Err(error) = node.reader().scan(topic, first, remember).await {
            warn!(topic = %view.name, %error, "cannot recall the IDs of recent events");
        }
        Ok(())
    }

    fn remember(&mut self, stored: &Event) {
        let partition = stored.origin().map(|origin| origin.position.partition);
        let event = stored.as_new();
        let Some(content) = compared_content(&event, stored.check, partition) else { return };
        match event.id.strip_suffix(&suffix(content)) {
            // The record that keeps the ID may be too old to be recalled. Any other content stands for it.
            Some(id) => self.first_content(&NewEvent { id, ..event }, partition, !content),
            None => self.first_content(&event, partition, content),
        };
    }

    /// Returns `None` if the record keeps its ID.
    fn new_id(
        &mut self,
        event: &NewEvent<'_>,
        content: u64,
        partition: Option<u32>,
    ) -> Option<String> {
        if self.first_content(event, partition, content) == content {
            return None;
        }
        let suffix = suffix(content);
        let start = event.id.get(..ID_BYTES_MAX - suffix.len()).unwrap_or(event.id);
        Some(format!("{start}{suffix}"))
    }

    /// The content hash of the record that keeps this event's ID. An unknown ID is remembered with `content`.
    fn first_content(&mut self, event: &NewEvent<'_>, partition: Option<u32>, content: u64) -> u64 {
        let source = headers::find(event.headers, SOURCE).unwrap_or_default();
        let seed = xxh3_64_with_seed(source, partition.unwrap_or_default().into());
        let id = xxh3_64_with_seed(event.id.as_bytes(), seed);
        if self.newer.len() >= IDS_MIN {
            self.older = mem::take(&mut self.newer);
        }
        *self.newer.entry(id).or_insert_with(|| self.older.get(&id).copied().unwrap_or(content))
    }
}

fn suffix(content: u64) -> String {
    format!("~{content:016x}")
}

/// The copies of a topic at a broker are stored without their check, so their time never counts.
fn compared_content(
    event: &NewEvent<'_>,
    check: DuplicateCheck,
    partition: Option<u32>,
) -> Option<u64> {
    content_hash(event, if partition.is_some() { DuplicateCheck::Content } else { check })
}

/// A hash of the parts that a duplicate check compares besides the ID and the source, if there are any.
pub(crate) fn content_hash(event: &NewEvent<'_>, check: DuplicateCheck) -> Option<u64> {
    let time_ms = match check {
        DuplicateCheck::Off | DuplicateCheck::Id => return None,
        DuplicateCheck::Content => 0,
        DuplicateCheck::ContentAndTime => event.time_ms,
    };
    let mut hash = Xxh3::new();
    hash.update(&time_ms.to_le_bytes());
    let parts = [event.kind.as_bytes(), event.key, event.payload];
    for part in parts.into_iter().chain(headers::broker_keys(event.headers)) {
        hash.update(&(part.len() as u64).to_le_bytes());
        hash.update(part);
    }
    Some(hash.digest())
}

#[cfg(test)]
mod tests {
    use tidings_cloudevents::Binding;
    use tidings_types::layout::headers::Origin;
    use tidings_types::layout::records::{only_event, single_event};
    use tidings_types::offset::EventPosition;

    use super::*;
    use crate::message::{Defaults, Message};

    const RESULT: NewEvent<'_> =
        NewEvent { id: "e1", kind: "a.v1", key: b"ada", time_ms: 5, headers: b"", payload: b"100" };
    const OTHER: NewEvent<'_> = NewEvent { payload: b"250", ..RESULT };

    fn id_of(ids: &mut RecordIds, event: &NewEvent<'_>, partition: Option<u32>) -> String {
        let content = content_hash(event, DuplicateCheck::Content).unwrap();
        let new = ids.new_id(event, content, partition);
        new.unwrap_or_else(|| event.id.to_owned())
    }

    #[test]
    fn only_identical_records_share_an_id() {
        let mut ids = RecordIds::default();
        let source = &headers::encode([(SOURCE, "/other")].into_iter()).unwrap();
        let records = [
            RESULT,
            NewEvent { time_ms: 6, ..RESULT },
            OTHER,
            OTHER,
            NewEvent { key: b"bob", ..RESULT },
            NewEvent { headers: source, ..OTHER },
        ];
        let [first, repeat, other, other_repeat, of_bob, of_source] =
            records.map(|record| id_of(&mut ids, &record, None));
        assert_eq!([&first, &repeat, &of_source], ["e1"; 3]);
        assert!(other.starts_with("e1~") && of_bob.starts_with("e1~"), "{other} {of_bob}");
        assert_eq!(other, other_repeat);
        assert_ne!(other, of_bob);
    }

    /// Each record meets an empty memory, as it does long after the one before it.
    #[test]
    fn records_whose_id_is_forgotten_differ_in_a_header_that_stays_in_the_cluster() {
        let hash_of = |payload: &'static str| {
            let headers = vec![(headers::RECORD.to_owned(), "inherited".to_owned())];
            let id = Some("e1".to_owned());
            let message = Message { id, headers, payload: payload.into(), ..Message::default() };
            let defaults = Defaults { kind: "a.v1", source: "bridge.in" };
            let mut received = Received::one(&message, &Binding::NATS, defaults);
            RecordIds::default().mark(&mut received, None);
            let event = received.event();
            assert_eq!(event.id, "e1");
            for binding in [Binding::NATS, Binding::KAFKA, Binding::RABBITMQ] {
                let sent = format!("{:?}", Message::of(&event, "results", &binding).headers);
                assert!(!sent.contains(headers::RECORD), "{sent}");
            }
            headers::find(event.headers, headers::RECORD).unwrap().to_vec()
        };
        assert_eq!(hash_of("100"), hash_of("100"));
        assert_ne!(hash_of("100"), hash_of("250"));
    }

    #[test]
    fn a_changed_id_stays_within_the_limit() {
        let mut ids = RecordIds::default();
        let id = &"a".repeat(ID_BYTES_MAX);
        id_of(&mut ids, &NewEvent { id, ..RESULT }, None);
        let changed = id_of(&mut ids, &NewEvent { id, ..OTHER }, None);
        assert!(changed.len() == ID_BYTES_MAX && changed != *id);
    }

    /// The next connection finds only the second result in the topic, and the broker delivers it again.
    #[test]
    fn a_record_that_is_read_again_gets_the_same_id_within_its_partition() {
        let mut ids = RecordIds::default();
        id_of(&mut ids, &RESULT, Some(3));
        let id = &id_of(&mut ids, &OTHER, Some(3));
        let headers =
            &Origin { position: EventPosition::new(3, 1), ..Origin::default() }.before(b"");

        let mut next = RecordIds::default();
        let stored = single_event(TopicId::new(1), &NewEvent { id, headers, ..OTHER });
        next.remember(&only_event(stored).unwrap());
        assert_eq!(id_of(&mut next, &OTHER, Some(3)), *id);
        assert_eq!(id_of(&mut next, &OTHER, Some(4)), "e1");
    }

    #[test]
    fn the_memory_is_bounded_and_keeps_the_newest_ids() {
        let mut ids = RecordIds::default();
        for number in 0..3 * IDS_MIN {
            id_of(&mut ids, &NewEvent { id: &number.to_string(), ..RESULT }, None);
        }
        assert!(ids.newer.len() + ids.older.len() <= 2 * IDS_MIN);
        let id = &(2 * IDS_MIN).to_string();
        assert_ne!(id_of(&mut ids, &NewEvent { id, ..OTHER }, None), *id);
    }
}
