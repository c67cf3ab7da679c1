//! A message that inherited its headers must not pass for the message that tidings wrote.

use tidings_cloudevents::Binding;
use tidings_types::event::NewEvent;
use tidings_types::layout::headers;

use crate::lineage::{CHECKSUM, Lineage, Wire};
use crate::message::{Defaults, Message, Received};

const BINDINGS: [Binding; 3] = [Binding::KAFKA, Binding::NATS, Binding::RABBITMQ];
const ORDER: NewEvent<'static> =
    NewEvent { id: "e1", kind: "order.v1", key: b"ada", time_ms: 5, headers: b"", payload: b"[1]" };

fn wire<'a>(message: &'a Message, address: &'a str) -> Wire<'a> {
    Wire { address, key: message.key.as_bytes(), payload: &message.payload }
}

fn written(event: &NewEvent<'_>, binding: &Binding) -> Message {
    let mut message = Message::of(event, "orders", binding);
    let checksum = message.checksum(wire(&message, "orders"), event.id);
    message.headers.push((CHECKSUM.to_owned(), checksum));
    message
}

fn read(mut message: Message, address: &str, binding: &Binding) -> Received {
    message.position = "position".to_owned();
    message.lineage = Lineage::of(&message.headers, wire(&message, address));
    Received::one(&message, binding, Defaults { kind: "item.v1", source: "bridge.in" })
}

fn identity(received: &Received) -> [&str; 3] {
    [&received.fields.id, &received.fields.kind, &received.fields.key]
}

#[test]
fn only_the_written_message_keeps_its_id() {
    for binding in &BINDINGS {
        for (address, key, payload, expected) in [
            ("orders", "ada", "[1]", ["e1", "order.v1", "ada"]),
            ("copies", "ada", "[1]", ["position", "order.v1", "ada"]),
            ("orders", "ada", "[2]", ["position", "item.v1", "ada"]),
            ("orders", "pen", "[1]", ["position", "item.v1", "pen"]),
            ("items", "", "", ["position", "item.v1", ""]),
        ] {
            let result =
                Message { key: key.into(), payload: payload.into(), ..written(&ORDER, binding) };
            assert_eq!(identity(&read(result, address, binding)), expected, "{binding:?}");
        }
    }
}

#[test]
fn a_result_keeps_what_its_processor_set() {
    let result = Message { key: "pen".into(), ..written(&ORDER, &Binding::KAFKA) };
    for (name, expected) in [
        ("ce_id", ["own", "order.v1", "ada"]),
        ("ce_type", ["position", "own", "pen"]),
        ("ce_partitionkey", ["position", "item.v1", "own"]),
    ] {
        let mut result = result.clone();
        result.headers.push((name.to_owned(), "own".to_owned()));
        assert_eq!(identity(&read(result, "items", &Binding::KAFKA)), expected);
    }
    let copy = Message { id: Some("own".into()), ..written(&ORDER, &Binding::NATS) };
    assert_eq!(read(copy, "copies", &Binding::NATS).fields.id, "own");
}

#[test]
fn a_plain_result_of_an_envelope_keeps_its_payload() {
    let headers =
        &headers::encode([("tidings-form", r#"{"mode":"structured"}"#)].into_iter()).unwrap();
    for binding in &BINDINGS {
        let input = written(&NewEvent { headers, ..ORDER }, binding);
        let result = read(Message { payload: r#"{"id":7}"#.into(), ..input }, "items", binding);
        assert_eq!(identity(&result), ["position", "item.v1", "ada"]);
        assert_eq!(result.fields.payload, r#"{"id":7}"#);
    }
}

/// Deduplication compares this header, which is all that tells such results apart.
#[test]
fn a_result_of_a_foreign_event_keeps_its_broker_key_in_a_header() {
    for binding in &BINDINGS {
        let result = Message { key: "pen".into(), ..Message::of(&ORDER, "orders", binding) };
        let received = read(result, "items", binding);
        let pairs = headers::parse(&received.fields.headers).unwrap();
        assert!(headers::BROKER_KEYS.iter().any(|name| pairs.contains(&(name, "pen"))));
    }
}

#[test]
fn the_checksum_format_is_pinned() {
    let message = written(&ORDER, &Binding::KAFKA);
    assert_eq!(
        message.header(CHECKSUM),
        Some("fa4974fb-761af3e5-3b50eaef-3b50eaef-0ae28e56-952c802f")
    );
}
