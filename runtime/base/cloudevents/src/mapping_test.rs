//! Events and messages keep their meaning on the way through the mapping, in both directions.

use bytes::Bytes;
use proptest::collection::{btree_map, vec};
use proptest::prelude::{Just, Strategy, any, prop_assert, prop_assert_eq, prop_oneof, proptest};
use proptest::sample::select;
use serde_json::{Value, json};
use tidings_types::event::NewEvent;
use tidings_types::layout::headers;

use crate::attribute::{ID, SOURCE, TYPE};
use crate::binding::Binding;
use crate::cloud_event::{CloudEvent, Header};
use crate::json;
use crate::stored::Fields;

/// The bindings of the brokers, each with one of its prefixes.
const BROKERS: [(&Binding, &str); 4] = [
    (&Binding::KAFKA, "ce_"),
    (&Binding::NATS, "ce-"),
    (&Binding::RABBITMQ, "cloudEvents_"),
    (&Binding::RABBITMQ, "ce-"),
];
const EVENT: NewEvent<'_> =
    NewEvent { id: "e1", kind: "a.v1", key: b"k", time_ms: 5, headers: b"", payload: b"123" };

fn owned(headers: &[(&str, &str)]) -> Vec<Header> {
    headers.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
}

fn encoded(headers: &[Header]) -> Vec<u8> {
    headers::encode(headers.iter().map(|(name, value)| (&**name, &**value))).unwrap()
}

fn values<'a>(headers: &'a [Header], name: &str) -> Vec<&'a str> {
    headers.iter().filter(|(own, _)| own == name).map(|(_, value)| value.as_str()).collect()
}

fn stored(binding: &Binding, headers: &[Header], body: &[u8]) -> Fields {
    let mut events = binding.read(headers, &Bytes::copy_from_slice(body)).unwrap();
    assert_eq!(events.len(), 1);
    let mut event = events.remove(0);
    for name in [ID, TYPE, SOURCE] {
        event.set_default(name, "default");
    }
    event.into_fields()
}

fn written(binding: &Binding, event: &NewEvent<'_>) -> (Vec<Header>, Bytes) {
    binding.write(CloudEvent::of(event, "orders"))
}

fn passed(binding: &Binding, headers: &[Header], body: &[u8]) -> (Vec<Header>, Bytes) {
    written(binding, &stored(binding, headers, body).as_new(5))
}

/// Mostly names that have a meaning for the mapping.
fn plain_name() -> impl Strategy<Value = String> {
    let names = "id type time data source subject datacontenttype partitionkey correlationid task \
                 traceparent tracestate tidingsheaders tidings-form X-Trace ce_data ce-my-name";
    select(names.split_whitespace().collect::<Vec<_>>()).prop_map(str::to_owned)
}

fn extension_name() -> impl Strategy<Value = String> {
    select(vec!["subject", "correlationid", "traceparent", "task", "tenant"])
        .prop_map(str::to_owned)
}

fn text() -> impl Strategy<Value = String> {
    prop_oneof!["[a %2\"ü\n]{0,6}", any::<String>(), Just("{}".to_owned())]
}

fn time() -> impl Strategy<Value = &'static str> {
    select(vec![
        "2026-01-02T03:04:05.678Z",
        "2026-01-02T03:04:05.678901+02:00",
        "1969-07-20T20:17:00Z",
    ])
}

fn payload() -> impl Strategy<Value = Vec<u8>> {
    prop_oneof![any::<Vec<u8>>(), "\\PC{0,5}".prop_map(Vec::from), Just(br#"{"n": 2.50}"#.to_vec())]
}

/// The members of an envelope that describe and hold its data.
fn data() -> impl Strategy<Value = Value> {
    let types = select(vec!["application/json", "text/plain", "image/png", "a/b+json; c=d", ""]);
    let members = select(vec![
        json!({}),
        json!({ "data": null }),
        json!({ "data": "" }),
        json!({ "data": "123" }),
        json!({ "data": { "n": [1, 2.5] } }),
        json!({ "data_base64": "" }),
        json!({ "data_base64": "MTIz" }),
        json!({ "data_base64": "/wA=" }),
    ]);
    (types, members).prop_map(|(content_type, mut members)| {
        if let Some(members) = members.as_object_mut().filter(|_| !content_type.is_empty()) {
            members.insert("datacontenttype".to_owned(), content_type.into());
        }
        members
    })
}

proptest! {
    /// Each header of a message leaves with its name and its values, whether it is an attribute or not.
    #[test]
    fn a_binary_message_leaves_as_it_came(
        (binding, prefix) in select(BROKERS.to_vec()),
        required in vec("\\PC{1,5}", 4),
        time in time(),
        extensions in btree_map(extension_name(), text(), 0..4),
        plain in vec((plain_name(), "[a%2\"ü;]{0,4}|\\{\\}"), 0..6),
        body in payload(),
    ) {
        let attributes = ["id", "type", "source", "partitionkey"].map(str::to_owned).into_iter();
        let attributes = attributes.zip(required).chain(extensions);
        let attributes = attributes.chain([("time".to_owned(), time.to_owned())]);
        let attributes = attributes.map(|(name, it)| (format!("{prefix}{name}"), binding.encode(&it)));
        let came: Vec<_> = plain.into_iter().chain(attributes).collect();
        let (left, left_body) = passed(binding, &came, &body);
        prop_assert_eq!(left_body, body);
        for (name, _) in &came {
            prop_assert_eq!(values(&left, name), values(&came, name), "{}", name);
        }
    }

    /// An envelope keeps each member and its JSON type, and gets no attributes beside it.
    #[test]
    fn a_structured_message_leaves_as_it_came(
        (binding, _) in select(BROKERS.to_vec()),
        id in "\\PC{1,5}",
        time in time(),
        extensions in btree_map(
            select(vec!["subject", "tenant", "myExtension"]),
            prop_oneof![text().prop_map(Value::from), any::<i32>().prop_map(Value::from), Just(json!(true))],
            0..3,
        ),
        data in data(),
        plain in select(vec![vec![], vec![("tenant", "plain"), ("ce_id", "other")]]),
    ) {
        let mut envelope = json!({ "specversion": "1.0", "id": id, "type": "a", "source": "/", "time": time });
        let members = envelope.as_object_mut().unwrap();
        members.extend(extensions.into_iter().map(|(name, value)| (name.to_owned(), value)));
        members.extend(data.as_object().unwrap().clone());
        let came = owned(&[plain, vec![(binding.content_type, json::ONE)]].concat());
        let (left, body) = passed(binding, &came, envelope.to_string().as_bytes());
        prop_assert_eq!(left, came);
        prop_assert_eq!(serde_json::from_slice::<Value>(&body).unwrap(), envelope);
    }

    /// An event that goes to a broker or into an envelope and comes back has all that it had.
    #[test]
    fn an_event_comes_back_as_it_left(
        way in 0..=BROKERS.len(),
        key in "\\PC{0,5}",
        own in vec((prop_oneof![plain_name(), text(), "ce[-_]id"], text()), 0..6),
        payload in payload(),
    ) {
        // The form describes the other headers, and is not sent.
        let own: Vec<_> = own.into_iter().filter(|(name, _)| name != "tidings-form").collect();
        let headers = encoded(&own);
        let event = NewEvent { key: key.as_bytes(), headers: &headers, payload: &payload, ..EVENT };
        let back = match BROKERS.get(way) {
            Some((binding, _)) => {
                let (headers, body) = written(binding, &event);
                stored(binding, &headers, &body)
            }
            None => {
                let envelope = json::to_string(CloudEvent::of(&event, "orders"));
                json::from_str(&envelope).unwrap().into_fields()
            }
        };
        // White space around JSON is no part of an envelope's data.
        prop_assert!(back.payload == payload || way == BROKERS.len() && back.payload == payload.trim_ascii());
        prop_assert_eq!(NewEvent { headers: &headers, payload: &payload, ..back.as_new(0) }, event);
        let back = headers::parse(&back.headers).unwrap();
        for (name, value) in &own {
            prop_assert!(back.contains(&(name, value)), "{:?} is not in {:?}", name, back);
        }
    }

    #[test]
    fn any_message_gets_a_result(
        headers in vec((prop_oneof![plain_name(), "ce-[a-z]{0,2}"], text()), 0..4),
        content_type in select(vec![json::ONE, json::BATCH, "text/plain"]),
        body in prop_oneof![payload(), "[\\[\\]{}\":,a1]{0,12}".prop_map(Vec::from)],
    ) {
        for binding in [&Binding::HTTP, &Binding::NATS] {
            let headers = [headers.clone(), owned(&[(binding.content_type, content_type)])].concat();
            for event in binding.read(&headers, &body.clone().into()).unwrap_or_default() {
                written(binding, &event.into_fields().as_new(0));
            }
        }
    }
}

/// Headers exchanges, workers of Celery and tracing libraries look for headers by their names.
#[test]
fn the_headers_of_a_published_event_stay_plain_unless_they_are_known_attributes() {
    let own = [("region", "eu"), ("data", "x"), ("subject", ""), ("causationid", "e0")];
    let own = encoded(&owned(&[&own[..], &[("traceparent", "00-1")]].concat()));
    let (headers, _) = written(&Binding::KAFKA, &NewEvent { headers: &own, ..EVENT });
    let expected = [
        ("content-type", "application/json"),
        ("ce_causationid", "e0"),
        ("ce_id", "e1"),
        ("ce_partitionkey", "k"),
        ("ce_source", "orders"),
        ("ce_specversion", "1.0"),
        ("ce_time", "1970-01-01T00:00:00.005Z"),
        ("ce_traceparent", "00-1"),
        ("ce_type", "a.v1"),
        ("region", "eu"),
        ("data", "x"),
        ("subject", ""),
        ("traceparent", "00-1"),
    ];
    assert_eq!(headers, owned(&expected));
}

#[test]
fn the_trace_context_is_stored_under_its_own_names() {
    for names in [&["traceparent"][..], &["ce_traceparent"], &["traceparent", "ce_traceparent"]] {
        let came: Vec<_> = names.iter().map(|name| (*name, "00-1")).collect();
        let event = stored(&Binding::KAFKA, &owned(&came), b"");
        let expected = [("source", "default"), ("traceparent", "00-1")];
        assert_eq!(headers::parse(&event.headers).unwrap(), expected);
    }
}

/// The body looks like JSON, but its sender has said what it is.
#[test]
fn a_plain_content_type_is_neither_encoded_nor_contradicted() {
    let came = owned(&[("Content-Type", "text/plain; charset=utf-8")]);
    let (left, _) = passed(&Binding::NATS, &came, b"123");
    assert_eq!(values(&left, "Content-Type"), ["text/plain; charset=utf-8"]);
    assert_eq!(values(&left, "ce-datacontenttype"), ["text/plain;%20charset=utf-8"]);
    let (left, _) = passed(&Binding::KAFKA, &came, b"123");
    assert_eq!(values(&left, "Content-Type"), ["text/plain; charset=utf-8"]);
    assert_eq!(values(&left, "content-type"), [""; 0]);
}

#[test]
fn an_envelope_in_another_format_gets_no_attributes() {
    let avro = "application/cloudevents+avro";
    for (content_type, body) in [(avro, &b"a"[..]), (json::ONE, b"\x1f\x8b"), (json::ONE, b"")] {
        let came =
            owned(&[("traceparent", "00-1"), ("ce_id", "1"), ("content-type", content_type)]);
        assert_eq!(passed(&Binding::KAFKA, &came, body), (came, Bytes::from(body)));
    }
}

#[test]
fn an_event_whose_data_is_an_envelope_keeps_its_own_attributes() {
    let own = encoded(&owned(&[("datacontenttype", json::ONE)]));
    let event = NewEvent { headers: &own, payload: br#"{"id":"inner"}"#, ..EVENT };
    let (headers, body) = written(&Binding::KAFKA, &event);
    let back = stored(&Binding::KAFKA, &headers, &body);
    assert_eq!((back.id.as_str(), &*back.payload), (event.id, event.payload));
}

#[test]
fn a_batch_cannot_multiply_its_headers_without_limit() {
    let headers = owned(&[("content-type", json::BATCH), ("large", &"a".repeat(10_000))]);
    let read = |n_events| {
        Binding::KAFKA.read(&headers, &json!(vec![json!({}); n_events]).to_string().into())
    };
    assert_eq!(read(100).unwrap().len(), 100);
    assert!(read(110).unwrap_err().to_string().contains("exceeds 1048576 bytes"));
}
