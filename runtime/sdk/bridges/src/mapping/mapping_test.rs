//! Messages as other programs write them, and the events that they must become.

use bytes::Bytes;
use tidings_api::payload::TOMBSTONE;
use tidings_cloudevents::Binding;
use tidings_config::config::BridgeConfig;
use tidings_config::mapping::{Location, MessageFormat};
use tidings_types::duplicate::DuplicateCheck;
use tidings_types::layout::headers;

use crate::mapping::Mapping;
use crate::mapping::content::{Body, Content, advice_to_decode};
use crate::message::{Message, Received};

const POSITION: &str = "kafka:shop:0:7";
const POSTGRES: &str =
    r#"{"connector":"postgresql","ts_ms":1700000000123,"table":"items","lsn":24023128}"#;
const MYSQL: &str = r#"{"connector":"mysql","ts_ms":1700000000000,"table":"items","file":"bin.3","pos":154,"row":0}"#;
const MONGODB: &str =
    r#"{"connector":"mongodb","ts_ms":1700000000000,"collection":"items","ord":1}"#;

fn config(format: MessageFormat) -> BridgeConfig {
    let read = "shop.public.items".to_owned();
    BridgeConfig { read, topic: "shop".to_owned(), format, ..BridgeConfig::default() }
}

fn at(location: &str) -> Location {
    location.parse().unwrap()
}

fn message(key: &str, value: &str, headers: &[(&str, &str)]) -> Message {
    let headers = headers.iter().map(|&(name, value)| (name.to_owned(), value.to_owned()));
    Message {
        position: POSITION.to_owned(),
        key: key.to_owned(),
        headers: headers.collect(),
        payload: Bytes::copy_from_slice(value.as_bytes()),
        ..Message::default()
    }
}

fn tombstone(key: &str) -> Message {
    message(key, "", &[(TOMBSTONE, "true")])
}

fn change(key: &str, op: &str, before: &str, after: &str, source: &str) -> Message {
    let value =
        format!(r#"{{"before":{before},"after":{after},"source":{source},"op":"{op}","ts_ms":1}}"#);
    message(key, &value, &[])
}

fn undecoded(message: &Message) -> Content<'_> {
    let key = Body::raw(message.key.clone().into());
    Content { message, key, value: Body::raw(message.payload.clone()) }
}

fn mapping(config: &BridgeConfig) -> Mapping<'_> {
    Mapping::new(config, Binding::KAFKA, "bridge.in".to_owned())
}

fn events(config: &BridgeConfig, messages: &[Message]) -> Vec<Received> {
    let mut mapping = mapping(config);
    messages.iter().flat_map(|message| mapping.events(&undecoded(message))).collect()
}

fn only(config: &BridgeConfig, message: Message) -> Received {
    let [event] = events(config, &[message]).try_into().unwrap();
    event
}

/// The type, the key and the payload of an event that is not refused.
#[track_caller]
fn shown(received: &Received) -> [&str; 3] {
    assert_eq!(received.check(), Ok(()));
    let fields = &received.fields;
    [&fields.kind, &fields.key, str::from_utf8(&fields.payload).unwrap()]
}

fn header_names(received: &Received) -> Vec<&str> {
    headers::parse(&received.fields.headers).unwrap().into_iter().map(|(name, _)| name).collect()
}

#[test]
fn without_settings_a_message_keeps_its_bytes() {
    let came = message("{\"id\":1}", "\0\0\0\0\x07x", &[("__value_schema_id", "a")]);
    let event = only(&config(MessageFormat::Plain), came);
    assert_eq!(shown(&event), ["shop.v1", "{\"id\":1}", "\0\0\0\0\x07x"]);
    assert_eq!(header_names(&event), ["source", "__value_schema_id"]);
}

#[test]
fn settings_overrule_attributes_and_unwrap_the_payload() {
    let config = BridgeConfig {
        type_from: Some(at("header:eventType")),
        id_from: Some(at("/meta/id")),
        key_from: vec![at("payload:/seller"), at("key:/order")],
        payload_from: Some(at("/data")),
        ..config(MessageFormat::Plain)
    };
    let headers = [
        ("eventtype", "\"OrderPlaced\""),
        ("ce_type", "other.v1"),
        ("ce_id", "other"),
        ("ce_partitionkey", "other"),
        ("content-type", "application/vnd.envelope"),
    ];
    let value =
        r#"{"meta":{"id":18446744073709551616},"data":"{\"seller\":\"AC/DC\",\"price\":0.10}"}"#;
    let event = only(&config, message(r#"{"order":7}"#, value, &headers));
    assert_eq!(
        shown(&event),
        ["OrderPlaced.v1", "AC%2FDC/7", r#"{"seller":"AC/DC","price":0.10}"#]
    );
    assert_eq!(event.fields.id, "18446744073709551616");
    assert_eq!(event.duplicate_check(), DuplicateCheck::Content);
    assert_eq!(header_names(&event), ["source", "eventtype"]);
}

#[test]
fn a_subject_can_be_the_type_and_keeps_its_version() {
    let config = BridgeConfig { type_from: Some(at("key")), ..config(MessageFormat::Plain) };
    assert_eq!(only(&config, message("order.paid.v2", "1", &[])).fields.kind, "order.paid.v2");
}

/// An erasure finds a report by the key of the event, and the report may be the only copy of the message.
#[test]
fn a_refused_message_has_its_original_bytes_and_the_key_of_its_event() {
    let config = BridgeConfig {
        type_from: Some(at("/type")),
        key_from: vec![at("/data/user")],
        payload_from: Some(at("/data")),
        ..config(MessageFormat::Plain)
    };
    let too_long = format!(r#"{{"type":"{}","data":{{"user":"ada"}}}}"#, "x".repeat(300));
    for (value, key, reason) in [
        (r#"{"data":{"user":"ada"}}"#, "ada", "type_from is /type, where the message has no value"),
        (r#"{"type":[],"data":{"user":"ada"}}"#, "ada", "neither a string nor a number"),
        (&too_long, "ada", "type"),
        (r#"{"type":"a","data":{"user":null}}"#, "", "key_from is /data/user"),
        ("<a/>", "", "the value is not JSON"),
        ("\0\0\0\0\x09{}", "", "the value is JSON with schema 9"),
    ] {
        let event = only(&config, message("7", value, &[]));
        assert!(event.check().unwrap_err().contains(reason), "{event:?}");
        assert_eq!((&*event.fields.key, &*event.fields.payload), (key, value.as_bytes()));
        assert!(header_names(&event).contains(&"kafka-key"));
    }
}

/// A report under any other key than that of its event would escape an erasure in silence.
#[test]
fn a_record_that_cannot_be_decoded_has_the_key_of_its_event_or_none() {
    let attributes = [("ce_specversion", "1.0"), ("ce_partitionkey", "ada")];
    for (format, headers, is_key_decoded, expected) in [
        (MessageFormat::Plain, &[][..], false, "k"),
        (MessageFormat::Plain, &attributes[..], false, "ada"),
        (MessageFormat::Debezium, &[][..], true, "k"),
        (MessageFormat::Debezium, &[][..], false, ""),
        (MessageFormat::DebeziumOutbox, &[("id", "e1")][..], true, "k"),
        (MessageFormat::DebeziumOutbox, &[][..], true, ""),
    ] {
        let message = message("k", "broken", headers);
        let mut content = undecoded(&message);
        if !is_key_decoded {
            content.key = Body::default();
        }
        let refused = mapping(&config(format)).refused(&content, String::new());
        assert_eq!(refused.fields.key, expected, "{format:?} with {headers:?}");
    }
}

#[test]
fn a_tombstone_needs_no_place_in_its_value() {
    let config = BridgeConfig {
        type_from: Some(at("/type")),
        key_from: vec![at("key")],
        payload_from: Some(at("/data")),
        ..config(MessageFormat::Plain)
    };
    let event = only(&config, tombstone(r#"{"id":7}"#));
    assert_eq!(shown(&event), ["shop.v1", "7", ""]);
    assert!(header_names(&event).contains(&TOMBSTONE));
}

/// A reader behind an outbound bridge would take JSON for Avro, and the key for hexadecimal bytes.
#[test]
fn a_decoded_record_leaves_as_plain_json() {
    let config = BridgeConfig {
        type_from: Some(at("schema")),
        key_from: vec![at("key")],
        ..config(MessageFormat::Plain)
    };
    let headers = [
        ("__key_schema_id", "AQ=="),
        ("__value_schema_id", "AQ=="),
        ("kafka-header-types", r#"{"__key_schema_id":["base64"],"__value_schema_id":["base64"]}"#),
        ("kafka-key-encoding", "hex"),
        ("content-type", "application/avro"),
        ("ce_dataschema", "https://registry/7"),
        ("tenant", "eu"),
    ];
    let decoded = |json: &'static str| Body {
        bytes: json.into(),
        is_decoded: true,
        name: Some("shop.Paid".into()),
    };
    let came = message("0e", "\x02", &headers);
    let content = Content { message: &came, key: decoded("7"), value: decoded(r#"{"n":1}"#) };
    let [event] = mapping(&config).events(&content).try_into().unwrap();
    assert_eq!(shown(&event), ["shop.Paid.v1", "7", r#"{"n":1}"#]);
    assert_eq!(header_names(&event), ["source", "tenant"]);
    let sent = Message::of(&event.event(), "shop", &Binding::KAFKA);
    assert_eq!((&*sent.key, sent.header("content-type")), ("7", Some("application/json")));
}

#[test]
fn the_advice_names_format_schema_and_setting() {
    let avro = advice_to_decode(&[], b"\0\0\0\x01\x00\x02a").unwrap();
    assert!(avro.contains("Avro or Protobuf with schema 256") && avro.contains("registry.url"));
    assert!(advice_to_decode(&[], br#"{"schema":{},"payload":1}"#).unwrap().contains("format"));
    assert_eq!(advice_to_decode(&[], b"{}"), None);
}

#[test]
fn each_change_has_its_type_its_row_and_a_short_key() {
    let key = r#"{"seller":"AC/DC","id":7}"#;
    let messages = [
        change(key, "r", "null", r#"{"n":0}"#, POSTGRES),
        change(key, "c", "null", r#"{"n":1}"#, POSTGRES),
        change(key, "u", r#"{"n":1}"#, r#"{"n":2}"#, POSTGRES),
        change(key, "d", r#"{"n":2}"#, "null", POSTGRES),
        tombstone(key),
        change("", "t", "null", "null", POSTGRES),
    ];
    let events = events(&config(MessageFormat::Debezium), &messages);
    assert_eq!(
        events.iter().map(shown).collect::<Vec<_>>(),
        [
            ["items.read.v1", "AC%2FDC/7", r#"{"n":0}"#],
            ["items.created.v1", "AC%2FDC/7", r#"{"n":1}"#],
            ["items.updated.v1", "AC%2FDC/7", r#"{"n":2}"#],
            ["items.deleted.v1", "AC%2FDC/7", r#"{"n":2}"#],
            ["items.deleted.v1", "AC%2FDC/7", ""],
            ["items.truncated.v1", "", "{}"],
        ]
    );
    assert!(events.iter().all(|it| it.fields.time_ms == Some(1_700_000_000_123)));
}

#[test]
fn a_tombstone_that_compaction_has_left_still_deletes_its_row() {
    let messages = [change(r#"{"id":1}"#, "d", "{}", "null", POSTGRES), tombstone(r#"{"id":2}"#)];
    let events = events(&config(MessageFormat::Debezium), &messages);
    assert_eq!(shown(&events[1]), ["items.deleted.v1", "2", ""]);
}

/// A topic forgets its oldest ids first. If it dropped only the newer repeats, a row would end with an old change.
#[test]
fn a_repeated_change_is_never_a_duplicate() {
    let key = r#"{"id":1}"#;
    let messages = [
        change(key, "c", "null", "{}", POSTGRES),
        change(key, "u", "{}", "{}", POSTGRES),
        change(key, "d", "{}", "null", POSTGRES),
        tombstone(key),
    ];
    let events = events(&config(MessageFormat::Debezium), &messages);
    let ids: Vec<_> = events.iter().map(|event| event.fields.id.as_str()).collect();
    assert_eq!(ids, [POSITION; 4]);
}

#[test]
fn the_whole_envelope_can_be_the_payload() {
    let config =
        BridgeConfig { payload_from: Some(at("value")), ..config(MessageFormat::Debezium) };
    let came = change(r#"{"id":1}"#, "u", r#"{"n":1}"#, r#"{"n":2}"#, POSTGRES);
    assert_eq!(only(&config, came.clone()).fields.payload, came.payload);
}

#[test]
fn a_value_that_is_no_change_is_refused_with_the_key_of_its_row() {
    let event = only(&config(MessageFormat::Debezium), message(r#"{"id":1}"#, r#"{"id":1}"#, &[]));
    assert!(event.check().unwrap_err().contains("not a row change"));
    assert_eq!(event.fields.key, "1");
}

#[test]
fn documents_of_mongodb_become_plain_json() {
    let key = r#"{"id":"{\"$oid\": \"65a1\"}"}"#;
    let document = r#"{"_id": {"$oid": "65a1"},"n": [{"$numberLong": "9007199254740993"}],
        "price": {"$numberDecimal": "12.30"},"at": {"$date": -310435199877},"x": {"$minKey": 1}}"#;
    let after = serde_json::to_string(document).unwrap();
    let messages = [
        change(key, "c", "null", &after, MONGODB),
        change(key, "d", "null", "null", MONGODB),
        tombstone(key),
    ];
    let events = events(&config(MessageFormat::Debezium), &messages);
    let plain = r#"{"_id":"65a1","n":[9007199254740993],"price":"12.30","at":"1960-03-01T00:00:00.123Z","x":{"$minKey":1}}"#;
    assert_eq!(shown(&events[0]), ["items.created.v1", "65a1", plain]);
    assert_eq!(shown(&events[1]), ["items.deleted.v1", "65a1", r#"{"_id":"65a1"}"#]);
    assert_eq!(shown(&events[2]), ["items.deleted.v1", "65a1", ""]);
}

#[test]
fn each_form_of_an_outbox_row_is_the_same_event() {
    let routed = [("id", "e1"), ("eventType", "OrderPlaced")];
    let row = r#"{"id":"e1","aggregateid":"7","type":"OrderPlaced","payload":"{\"n\":1}"}"#;
    let renamed = r#"{"aggregate_id":7,"event_type":"OrderPlaced","payload":"{\"n\":1}"}"#;
    let document = r#"{"_id": {"$oid": "e1"},"aggregateId": {"$numberLong": "7"},"type": "OrderPlaced",
        "payload": {"n": {"$numberLong": "1"}}}"#;
    for message in [
        message("7", r#"{"n":1}"#, &routed),
        message("\"7\"", r#""{\"n\":1}""#, &routed),
        change(r#"{"id":"e1"}"#, "c", "null", row, POSTGRES),
        change(r#"{"uuid":"e1"}"#, "r", "null", renamed, MYSQL),
        change("", "c", "null", &serde_json::to_string(document).unwrap(), MONGODB),
    ] {
        let event = only(&config(MessageFormat::DebeziumOutbox), message);
        assert_eq!(shown(&event), ["OrderPlaced.v1", "7", r#"{"n":1}"#]);
        assert_eq!((&*event.fields.id, event.duplicate_check()), ("e1", DuplicateCheck::Content));
    }
}

#[test]
fn the_clean_up_of_an_outbox_makes_no_event() {
    let key = r#"{"id":"e1"}"#;
    let messages = [
        change(key, "u", "null", "{}", POSTGRES),
        change(key, "d", "{}", "null", POSTGRES),
        tombstone(key),
    ];
    assert!(events(&config(MessageFormat::DebeziumOutbox), &messages).is_empty());
}

#[test]
fn settings_name_the_columns_that_an_outbox_lacks() {
    let came =
        change(r#"{"id":1}"#, "c", "null", r#"{"id":1,"user":"ada","body":"[1]"}"#, POSTGRES);
    let mut config = config(MessageFormat::DebeziumOutbox);
    assert!(only(&config, came.clone()).check().unwrap_err().contains("key_from"));
    config.key_from = vec![at("/after/user")];
    assert!(only(&config, came.clone()).check().unwrap_err().contains("payload_from"));
    config.payload_from = Some(at("/after/body"));
    assert_eq!(shown(&only(&config, came)), ["shop.v1", "ada", "[1]"]);
}

#[test]
fn a_derived_message_ignores_the_attributes_of_a_foreign_input() {
    let config =
        BridgeConfig { derived: true, r#type: "item.v1".to_owned(), ..BridgeConfig::default() };
    let inherited = [("ce_id", "e1"), ("ce_type", "order.v1"), ("ce_partitionkey", "ada")];
    let event = only(&config, message("pen", "1", &inherited));
    assert_eq!(shown(&event), ["item.v1", "pen", "1"]);
    assert_eq!(event.fields.id, event.position);
    assert_eq!(header_names(&event), ["causationid", "source"]);
}

#[test]
fn a_bridge_with_a_type_gives_a_version_to_the_types_of_other_programs() {
    let copying = config(MessageFormat::Plain);
    let typed = BridgeConfig { r#type: "other".to_owned(), ..copying.clone() };
    let of_property = Message { kind: Some("order.placed".to_owned()), ..message("k", "1", &[]) };
    for (message, copied, converted) in [
        (of_property, "order.placed", "order.placed.v1"),
        (message("k", "1", &[("ce_type", "shop.Invoice")]), "shop.Invoice", "shop.Invoice.v1"),
        (message("k", "1", &[("ce-type", "order.paid.v2")]), "order.paid.v2", "order.paid.v2"),
        (message("k", "1", &[]), "shop.v1", "other"),
    ] {
        let kinds = [&copying, &typed].map(|config| only(config, message.clone()).fields.kind);
        assert_eq!(kinds, [copied, converted]);
    }
}
