//! An emitted dead letter: an event that a stateful handler acked and buffered earlier, and now gives up.
//!
//! The event's original position is meaningless once its key has moved to another cell, and nodes cannot verify it.
//! So the log appends a copy to the service's timer topic, which no other service reads, and dead-letters that copy
//! with the ack. After a redrive, the copy's type alone selects its handler.
//!
//! The section has [`FLAG_DEAD_LETTER`](super::records::FLAG_DEAD_LETTER) and one event, with the error in a header.

use bytes::Bytes;

use super::acks::cut_message;
use super::headers;
use super::records::{Event, Records, RecordsBuilder, single_event};
use crate::event::{BadEvent, NewEvent};
use crate::id::{ProducerId, Sequence, TopicId};
use crate::name::{INTERNAL_PREFIX, TIMER_TOPIC_PREFIX};

const ERROR_HEADER: &str = "deadlettererror";

/// The content of a valid section.
#[derive(Debug)]
pub struct EmittedDeadLetter {
    pub topic: TopicId,
    pub event: Event,
}

/// Whether a delivered event is a redriven one of these. All other events in timer topics have built-in types.
pub fn is_emitted_dead_letter(topic: &str, kind: &str) -> bool {
    topic.starts_with(TIMER_TOPIC_PREFIX) && !kind.starts_with(INTERNAL_PREFIX)
}

impl EmittedDeadLetter {
    /// Encodes a section. A long error is [truncated](cut_message).
    ///
    /// # Errors
    /// If the event exceeds a limit.
    pub fn section(
        timer_topic: TopicId,
        event: &NewEvent<'_>,
        error: &str,
    ) -> Result<Bytes, BadEvent> {
        let headers = with_error(event.headers, cut_message(error));
        let event = NewEvent { headers: &headers, ..*event };
        event.check()?;
        let mut records = RecordsBuilder::with_capacity(0);
        records.push(&event);
        records.mark_dead_letter();
        Ok(records.finish(timer_topic, ProducerId::NONE, Sequence::new(0)))
    }

    /// Parses a section. A built-in type is invalid, because its redrive would forge a timer or an ask's answers.
    pub fn parse(records: &Records) -> Option<Self> {
        let is_other = records.is_reply()
            || records.is_ask()
            || records.is_scheduled()
            || records.has_requests();
        if !records.is_dead_letter() || is_other || records.n_events != 1 {
            return None;
        }
        records.check().ok()?;
        let event = records.events().next()?.ok()?;
        (!event.kind().starts_with(INTERNAL_PREFIX)).then_some(Self { topic: records.topic, event })
    }

    pub fn error(&self) -> &str {
        cut_message(self.event.header(ERROR_HEADER).unwrap_or_default())
    }

    /// The section for its dead letter row, without the error header.
    pub fn records(&self) -> Bytes {
        let headers = with_error(self.event.headers(), "");
        single_event(self.topic, &NewEvent { headers: &headers, ..self.event.as_new() })
    }
}

fn with_error(encoded: &[u8], error: &str) -> Vec<u8> {
    headers::replace(encoded, &[(ERROR_HEADER.to_owned(), error.to_owned())])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::event::TIMER_TYPE;

    #[test]
    fn section_keeps_its_event_and_cannot_forge_a_timer() {
        let topic = TopicId::new(1);
        let event =
            NewEvent { id: "e", kind: "a.v1", key: b"k", time_ms: 2, headers: &[], payload: b"3" };
        let parse = |event: NewEvent<'_>| {
            let section = EmittedDeadLetter::section(topic, &event, "no").unwrap();
            EmittedDeadLetter::parse(&Records::parse(section).unwrap())
        };
        let dead_letter = parse(event).unwrap();
        assert_eq!(
            (dead_letter.error(), dead_letter.records()),
            ("no", single_event(topic, &event))
        );
        assert!(parse(NewEvent { kind: TIMER_TYPE, ..event }).is_none());
    }
}
