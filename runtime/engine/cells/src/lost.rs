//! The events that a restored cell has sent after its backup, and must not send again. No I/O.

use std::collections::HashMap;

use tidings_types::duplicate::DuplicateCheck;
use tidings_types::layout::headers::{CAUSE, SOURCE};
use tidings_types::layout::records::Event;
use tidings_types::ticket::without_positions;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// The most events that are remembered, which take about 300 MiB.
pub(crate) const LOST_EVENTS_MAX: usize = 14_000_000;

/// How an event relates to the lost events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Likeness {
    New,
    Same,
    /// A handler has emitted the same id with other content.
    Changed,
}

/// The hash of the content of each lost event, by its [name](name_of).
#[derive(Debug, Default)]
pub(crate) struct LostEvents(HashMap<u64, u64>);

impl LostEvents {
    /// Returns `false` if there is no capacity for the event.
    pub(crate) fn insert(&mut self, topic: &str, event: &Event) -> bool {
        let has_capacity = self.0.len() < LOST_EVENTS_MAX;
        if has_capacity {
            self.0.insert(name_of(topic, event), content_of(event));
        }
        has_capacity
    }

    pub(crate) fn compare(&self, topic: &str, event: &Event) -> Likeness {
        match self.0.get(&name_of(topic, event)) {
            Some(&content) if content == content_of(event) => Likeness::Same,
            // A publisher may use an id again, but the id of an emitted event names its cause.
            Some(_) if is_emitted(event) => Likeness::Changed,
            _ => Likeness::New,
        }
    }
}

fn is_emitted(event: &Event) -> bool {
    event.header(CAUSE).is_some()
}

/// A hash that is equal for an event and its repeats. Events with another type or key may share a chosen ID.
pub(crate) fn name_of(topic: &str, event: &Event) -> u64 {
    let id = [topic, event.id(), event.header(SOURCE).unwrap_or_default()].map(str::as_bytes);
    if event.check == DuplicateCheck::Id {
        hash(&id) ^ event.type_and_key_hash()
    } else {
        hash(&id)
    }
}

/// The hash by which the events that a handler emits name the event with this id as their cause.
pub(crate) fn cause_hash(id: &str) -> u64 {
    hash(&[id.as_bytes()])
}

fn content_of(event: &Event) -> u64 {
    hash(&[event.kind().as_bytes(), event.key(), &without_positions(event.payload())])
}

fn hash(fields: &[&[u8]]) -> u64 {
    fields.iter().fold(0, |seed, field| xxh3_64_with_seed(field, seed))
}

#[cfg(test)]
mod tests {
    use tidings_types::event::NewEvent;
    use tidings_types::id::{ProducerId, Sequence, TopicId};
    use tidings_types::layout::headers;
    use tidings_types::layout::records::{RecordsBuilder, only_event};

    use super::*;

    #[test]
    fn a_chosen_id_does_not_leave_out_an_event_with_another_type_or_key() {
        let emitted = |kind, key, payload| {
            let headers = &headers::encode([(CAUSE, "cause")].into_iter()).unwrap();
            let mut records = RecordsBuilder::with_capacity(0);
            let event = NewEvent { id: "7", kind, key, time_ms: 0, headers, payload };
            records.push_with(&event, DuplicateCheck::Id);
            only_event(records.finish(TopicId::new(1), ProducerId::NONE, Sequence::new(0))).unwrap()
        };
        let mut lost = LostEvents::default();
        lost.insert("orders", &emitted("placed.v1", b"ada", b"1"));
        for (event, expected) in [
            (emitted("placed.v1", b"ada", b"1"), Likeness::Same),
            (emitted("placed.v1", b"ada", b"2"), Likeness::Changed),
            (emitted("placed.v1", b"bob", b"1"), Likeness::New),
            (emitted("paid.v1", b"ada", b"1"), Likeness::New),
        ] {
            assert_eq!(lost.compare("orders", &event), expected, "{event:?}");
        }
    }
}
