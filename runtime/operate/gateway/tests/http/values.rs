//! Payloads keep their bytes on the way in and out, and data that nobody can decode is refused.

use axum::Router;
use axum::http::StatusCode;
use axum::routing::get;
use tidings_types::duplicate::DuplicateCheck;
use tidings_types::event::NewEvent;
use tidings_types::layout::records::Event;
use tidings_types::name::TopicName;
use tidings_types::offset::Offset;

use crate::common::Served;
use crate::{EVENTS, served};

fn stored(served: &Served, topic: &str) -> Vec<Event> {
    let topic = TopicName::new(topic).unwrap();
    let mut events = Vec::new();
    loop {
        let read = served.admin.events().read(&topic, Offset::new(events.len() as u64), 100);
        match served.services_runtime.block_on(read).unwrap() {
            page if page.is_empty() => return events,
            page => events.extend(page.into_iter().map(|(_, event)| event)),
        }
    }
}

/// Bridges and `publish_raw` store any bytes. Each event is read over HTTP and published as it was
/// read, and the two stored events must be equal.
#[test]
fn events_can_be_published_as_they_were_read() {
    let served = Served::start_in_memory();
    let publisher = served.core.as_ref().unwrap().handle.publisher();
    let topic = TopicName::new("users").unwrap();
    let topic = served.services_runtime.block_on(publisher.topic(&topic)).unwrap();
    let largest = format!("[\n\"{}\"]", "x".repeat((1 << 20) - 64));
    let payloads: [&[u8]; 10] = [
        br#"{"b": 12345678901234567890123, "a": 2.0, "b": "\u00fc"}"#,
        b"{\r\n  \"pretty\": \"a b\"\n}",
        b" {}\n",
        b"null",
        b"null\n",
        b"",
        b"\x00\xff\n",
        b"plain text",
        br#"[1e400, "\ud83d"]"#,
        largest.as_bytes(),
    ];
    for (number, payload) in payloads.into_iter().enumerate() {
        let id = &format!("e{number}");
        let key = "ü".as_bytes();
        let headers = b"\x01\0\x02\0abc";
        let event = NewEvent { id, kind: "a.v1", key, time_ms: 5, headers, payload };
        let publish = publisher.publish(topic, &event, DuplicateCheck::Id);
        served.services_runtime.block_on(publish).unwrap();
    }
    assert_eq!(served.post("/v1/topics", r#"{"name":"copy"}"#).status, 201);
    let page = served.ask("GET", EVENTS, "accept: application/x-ndjson\r\n", "");
    for line in page.text().lines() {
        let answer = served.post_lines("/v1/topics/copy/events", line);
        assert_eq!(answer.status, 201, "{line:.200}: {}", answer.text());
    }
    let events = stored(&served, "users");
    let copies = stored(&served, "copy");
    assert_eq!((events.len(), copies.len()), (payloads.len(), payloads.len()));
    for (event, copy) in events.iter().zip(&copies) {
        let shown = String::from_utf8_lossy(copy.payload());
        assert!(event.as_new() == copy.as_new(), "the copy has the payload {shown:.200?}");
    }
    // One odd payload must not make the page undecodable, and JSON with line breaks stays readable.
    assert_eq!(served.get(EVENTS).json()["events"][1]["data"]["pretty"], "a b");
}

#[test]
fn data_that_no_consumer_can_decode_is_refused() {
    let served = served();
    let publish = |data: &str| served.post(EVENTS, &format!(r#"{{"type":"a","data":{data}}}"#));
    let digits = "9".repeat(400);
    for data in [r#""a\ud83d""#, r#"{"\udc00":1}"#, "1e400", r#"[{"a":-1E+999}]"#, &digits] {
        let answer = publish(data);
        assert_eq!(answer.status, 422, "{data}");
        assert_eq!(answer.code(), "T0120");
    }
    for data in [r#""\ud83d\ude00""#, r#""1e400 \\ud83d""#, "1e-400", &u128::MAX.to_string()] {
        assert_eq!(publish(data).status, 201, "{data}");
    }
}

/// Many clients write `null` for a field that is not set.
#[test]
fn optional_fields_take_null() {
    let served = served();
    let event = r#"{"type":"a","data":1,"id":null,"key":null,"time":null,"deliver_at":null,
        "headers":null}"#;
    assert_eq!(served.post(EVENTS, event).status, 201);
    // The group does not exist, so a body that is understood gets 404.
    for (command, body) in [
        ("dead/redrive", r#"{"all":true,"events":null,"where":null,"dry_run":null}"#),
        (
            "dead/discard",
            r#"{"all":null,"events":[{"topic":"users","partition":null,"offset":0}]}"#,
        ),
        ("retry", r#"{"all":true,"events":null}"#),
        ("seek", r#"{"topic":"users","to":"start","dry_run":null}"#),
    ] {
        assert_eq!(
            served.post(&format!("/v1/services/g/{command}"), body).status,
            404,
            "{command}"
        );
    }
}

/// A service that finds nothing answers as axum does for a path without a route.
#[test]
fn empty_404_of_a_service_is_not_a_missing_route() {
    let routes = Router::new().route("/parcels/{id}", get(|| async { StatusCode::NOT_FOUND }));
    let served = Served::start(routes, None);
    let answer = served.get("/parcels/7");
    assert_eq!((answer.status, &*answer.code()), (404, "T0216"));
    assert_eq!(served.get("/nothing").code(), "T0210");
}
