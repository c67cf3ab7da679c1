//! Carries an event from one cell to another without a change of its meaning. No I/O.
//!
//! The message is a CloudEvent, so that other readers understand it. But that mapping interprets some headers, and
//! escapes some ids. The owner of a key does not check an event again, so such an event also carries its original fields.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use tidings_cloudevents::{Binding, Fields};
use tidings_types::event::NewEvent;
use tidings_types::id::TopicId;
use tidings_types::layout::headers::{self, SOURCE};
use tidings_types::layout::records::{only_event, single_event};

use crate::message::{Message, ORIGINAL};

/// The starts of the names of headers that have a meaning to the mapping, or to a broker.
const INTERPRETED: [&str; 6] = ["ce-", "ce_", "content-type", "kafka-", "nats-", "tidings"];

/// The message for an event of a shared topic.
pub(crate) fn message_of(event: &NewEvent<'_>, topic: &str, binding: &Binding) -> Message {
    let is_plain = |&(name, value): &(&str, &str)| {
        let begins_with =
            |start: &&str| name.get(..start.len()).is_some_and(|it| it.eq_ignore_ascii_case(start));
        let names_envelope =
            name == "datacontenttype" && value.to_ascii_lowercase().contains("cloudevents");
        let is_like_default =
            name.eq_ignore_ascii_case(SOURCE) && (name != SOURCE || value == topic);
        !(INTERPRETED.iter().any(begins_with)
            || value.is_empty()
            || names_envelope
            || is_like_default)
    };
    let pairs = headers::parse(event.headers).unwrap_or_default();
    if pairs.iter().all(is_plain) && !event.id.contains('%') && !event.kind.contains('%') {
        return Message::of(event, topic, binding);
    }
    let mut all = Vec::new();
    let mut plain = Vec::new();
    pairs.iter().for_each(|(name, value)| headers::put(&mut all, name, value));
    pairs
        .into_iter()
        .filter(is_plain)
        .for_each(|(name, value)| headers::put(&mut plain, name, value));
    let mut message = Message::of(&NewEvent { headers: &plain, ..*event }, topic, binding);
    let original =
        single_event(TopicId::new(1), &NewEvent { headers: &all, payload: b"", ..*event });
    message.headers.push((ORIGINAL.to_owned(), BASE64_STANDARD.encode(original)));
    message
}

/// Undoes the changes that the mapping has made to the fields of such a message.
pub(crate) fn restore(fields: &mut Fields, message: &Message, topic: &str) {
    let original = message.header(ORIGINAL).and_then(|text| BASE64_STANDARD.decode(text).ok());
    if let Some(event) = original.and_then(|bytes| only_event(bytes.into())) {
        fields.id = event.id().to_owned();
        fields.kind = event.kind().to_owned();
        fields.headers.clear();
        for (name, value) in headers::parse(event.headers()).unwrap_or_default() {
            headers::put(&mut fields.headers, name, value);
        }
    } else if headers::find(&fields.headers, SOURCE) == Some(topic.as_bytes()) {
        // CloudEvents demands a source. With this default, a duplicate would look like a new event.
        fields.headers = headers::replace(&fields.headers, &[(SOURCE.to_owned(), String::new())]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::message::{Defaults, Received};

    #[test]
    fn the_owner_gets_the_event_as_it_was_published() {
        let cases: [(&str, &[(&str, &str)]); 8] = [
            ("1", &[]),
            ("1", &[("causationid", "0"), ("source", "shop"), ("tenant", " a ")]),
            ("100%", &[]),
            ("1", &[("source", "orders")]),
            ("1", &[("source", ""), ("source", "shop")]),
            ("1", &[("ce-subject", "a"), ("ce_subject", "b"), ("Nats-Rollup", "all")]),
            ("1", &[("Content-Type", "application/cloudevents+json")]),
            ("1", &[("tidings-form", r#"{"mode":"opaque"}"#), (ORIGINAL, "a")]),
        ];
        for binding in [Binding::NATS, Binding::KAFKA] {
            for (id, pairs) in cases {
                let headers = &headers::encode(pairs.iter().copied()).unwrap();
                let event =
                    NewEvent { id, kind: "a.v1", key: b"k", time_ms: 7, headers, payload: b"text" };
                let message = message_of(&event, "orders", &binding);
                let mut received = Received::one(
                    &message,
                    &binding,
                    Defaults { kind: "orders.v1", source: "bridge" },
                );
                restore(&mut received.fields, &message, "orders");
                assert_eq!(format!("{:?}", received.event()), format!("{event:?}"), "{pairs:?}");
            }
        }
    }
}
