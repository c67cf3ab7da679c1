//! Records of Confluent's serializers and of Debezium's types, with the traps that were seen in their own readers.

use serde::Deserialize;
use serde_json::{Value, json};
use tidings_registry::{Decoded, Error, Framed, MessageIndexes, Registry, Settings};

use crate::connect;
use crate::fixture::{Fixture, json_of};
use crate::server::Server;

const PYTHON: &str = "confluent-kafka 2.16.2 with fastavro 1.14.0";

/// A producer, and a registry with its schemas.
struct Peer {
    fixture: Fixture,
    server: Server,
    counting: MessageIndexes,
}

impl Peer {
    fn new(fixture: Fixture) -> Self {
        let server = Server::start(&fixture.json["answers"]);
        Self { fixture, server, counting: MessageIndexes::Unknown }
    }

    fn python() -> Self {
        Self::new(Fixture::of("python.json", PYTHON))
    }

    fn javascript() -> Self {
        Self::new(Fixture::of("javascript.json", "@confluentinc/schemaregistry 1.10.1"))
    }

    async fn try_decode(&self, record: &str) -> Result<Decoded, Error> {
        let mut settings = Settings::new(&self.server.url);
        settings.options.message_indexes = self.counting;
        let payload = self.fixture.payload(record);
        let header = self.fixture.bytes(record, "header");
        let framed = Framed::parse(&payload, header.as_deref()).unwrap();
        Registry::new(settings).unwrap().decode(framed).await
    }

    async fn json(&self, record: &str) -> Value {
        json_of(&self.try_decode(record).await.unwrap())
    }

    async fn name(&self, record: &str) -> String {
        self.try_decode(record).await.unwrap().name.unwrap().to_string()
    }
}

/// The order that the producers have written in each format.
fn order() -> Value {
    json!({
        "id": 9_007_199_254_740_993_u64,
        "total": "12.34",
        "placed_at": "2026-03-01T12:30:00.250Z",
        "due": "2026-03-31",
        "cutoff": "17:00:00",
        "status": "PAID",
        "signature": "AP8=",
        "weight": 0.1,
        "ratio": "NaN",
        "note": null,
        "is_gift": false,
        "tags": ["a", "b"],
        "counts": { "x": 1 },
        "customer": { "name": "Zoë \"Z\"" },
    })
}

#[tokio::test]
async fn an_order_of_confluent_kafka_2_16_2_is_equal_in_avro_and_protobuf_with_prefix_or_header() {
    let python = Peer::python();
    for record in ["avro-order", "avro-order-header", "protobuf-order", "protobuf-order-header"] {
        assert_eq!(python.json(record).await, order(), "{record}");
        assert_eq!(python.name(record).await, "shop.Order");
    }
}

#[tokio::test]
async fn an_order_of_schemaregistry_js_1_10_1_is_equal_to_that_of_python() {
    let javascript = Peer::javascript();
    for record in ["protobuf-order", "protobuf-order-header"] {
        assert_eq!(javascript.json(record).await, order(), "{record}");
    }
    // This library cannot write a larger `long`.
    let mut with_small_id = order();
    with_small_id["id"] = json!(42);
    for record in ["avro-order", "avro-order-header"] {
        assert_eq!(javascript.json(record).await, with_small_id, "{record}");
    }
}

#[tokio::test]
async fn json_of_both_libraries_loses_its_prefix_and_is_named_by_its_title() {
    let json = Peer::python().json("json-order").await;
    assert_eq!(json, json!({ "id": order()["id"], "total": "12.34" }));
    let javascript = Peer::javascript();
    assert_eq!(javascript.json("json-order").await, json!({ "id": 42, "total": "12.34" }));
    assert_eq!(javascript.name("json-order").await, "shop.Order");
}

#[tokio::test]
async fn short_avro_that_confluent_kafka_2_16_2_refuses_is_decoded() {
    let python = Peer::python();
    assert_eq!(python.fixture.payload("avro-short").len(), 1);
    assert_eq!(python.json("avro-short").await, json!(7));
    assert!(python.fixture.payload("avro-empty").is_empty());
    assert_eq!(python.json("avro-empty").await, json!({}));
}

#[tokio::test]
async fn an_empty_message_that_schemaregistry_js_1_10_1_reads_as_null_is_an_object() {
    for peer in [Peer::javascript(), Peer::python()] {
        assert!(peer.fixture.payload("protobuf-empty").is_empty());
        assert_eq!(peer.json("protobuf-empty").await, json!({}));
        assert_eq!(peer.name("protobuf-empty").await, "shop.Ping");
    }
}

#[tokio::test]
async fn plain_bytes_of_both_libraries_have_no_length() {
    for peer in [Peer::python(), Peer::javascript()] {
        assert_eq!(peer.json("avro-bytes").await, json!("AP8="));
    }
}

/// Python's `Paid` and JavaScript's `Refunded` have the same indexes.
#[tokio::test]
async fn confluent_kafka_2_16_2_counts_map_entries_and_schemaregistry_js_1_10_1_does_not() {
    for (mut peer, counting) in [
        (Peer::python(), MessageIndexes::WithMapEntries),
        (Peer::javascript(), MessageIndexes::WithoutMapEntries),
    ] {
        for record in ["protobuf-paid", "protobuf-refunded"] {
            let error = peer.try_decode(record).await.unwrap_err();
            assert!(matches!(error, Error::Undecodable(_)));
            assert!(error.to_string().contains("set `protobuf_indexes`"), "{error}");
        }
        peer.counting = counting;
        assert_eq!(peer.name("protobuf-paid").await, "shop.Events.Paid");
        assert_eq!(peer.name("protobuf-refunded").await, "shop.Events.Refunded");
    }
    // Without a map, a nested message needs no setting.
    assert_eq!(Peer::python().name("protobuf-entry").await, "shop.Ledger.Entry");
}

/// `Paid` and `Refunded` have the same fields, so only the name tells them apart.
#[tokio::test]
async fn the_branch_that_confluent_kafka_2_16_2_drops_keeps_its_name() {
    #[derive(Debug, PartialEq, Deserialize)]
    #[serde(tag = "type", content = "value")]
    enum Event {
        #[serde(rename = "shop.Refunded")]
        Refunded { order: u32 },
        #[serde(rename = "string")]
        Note(String),
    }

    for peer in [Peer::python(), Peer::javascript()] {
        assert_eq!(peer.name("avro-refunded").await, "shop.Refunded");
        assert_eq!(peer.json("avro-refunded").await, json!({ "order": 7 }));
    }
    let python = Peer::python();
    let events = Vec::<Option<Event>>::deserialize(&python.json("avro-ledger").await["events"]);
    let expected = [Some(Event::Refunded { order: 7 }), Some(Event::Note("note".into())), None];
    assert_eq!(events.unwrap(), expected);

    let refunded = json!({ "event": { "type": "refunded", "value": { "order": 7 } } });
    let entries = json!({ "entries": [refunded, { "event": null }] });
    assert_eq!(python.json("protobuf-ledger").await, entries);
}

#[tokio::test]
async fn the_default_of_a_date_that_fastavro_1_14_0_leaves_raw_is_a_date() {
    assert_eq!(Peer::python().json("avro-default").await["due"], "2026-03-31");
}

fn rare_avro() -> Value {
    json!({
        "hash": "AP8=",
        "debt": "-1234567890123456789012345678901234567890.12345",
        "uuid": "0190a5c0-0000-7000-8000-00000000002a",
        "raw_uuid": "0190a5c0-0000-7000-8000-00000000002a",
        "period": "P1M2DT3.004S",
        "born": "1969-12-31T23:59:59.999",
        "valid_to": "9999-12-31T23:59:59Z",
        "unknown": 5,
        "extremes": [i64::MIN, i64::MAX],
        "floats": ["Infinity", "-Infinity", 1.0],
        "next": { "next": { "next": null } },
    })
}

fn rare_protobuf() -> Value {
    json!({
        "largest": u64::MAX,
        "wait": "-PT90.500S",
        "extra": { "list": [1.5, "a", null, { "is": true }] },
        "zero": 0,
        "absent": null,
        "any": { "type_url": "type.googleapis.com/shop.Ping", "value": "CAc=" },
        "price": { "currency_code": "EUR", "units": 12, "nanos": 0 },
        "days": ["MONDAY", "99"],
        "flags": { "-1": false, "10": true },
        "amount": "-0.005",
    })
}

#[tokio::test]
async fn rare_types_of_confluent_kafka_2_16_2_have_the_json_form() {
    let python = Peer::python();
    assert_eq!(python.json("avro-rare").await, rare_avro());
    assert_eq!(python.json("protobuf-rare").await, rare_protobuf());
}

/// It rewrites Avro schemas, omits their type, and returns Protobuf as descriptors.
#[tokio::test]
async fn the_answers_of_apicurio_registry_3_3_3_give_the_same_json() {
    let apicurio = Peer::new(Fixture::of("apicurio.json", PYTHON));
    assert_eq!(apicurio.json("avro-order").await, order());
    assert_eq!(apicurio.json("avro-rare").await, rare_avro());
    assert_eq!(apicurio.json("protobuf-order").await, order());
    assert_eq!(apicurio.json("protobuf-rare").await, rare_protobuf());
    assert_eq!(apicurio.name("json-order").await, "shop.Order");
}

/// A registry may return source text, whatever the producer has registered.
#[tokio::test]
async fn protobuf_as_source_text_gives_the_same_json() {
    let mut fixture = Fixture::of("python.json", PYTHON);
    for (record, text) in [
        ("protobuf-order", include_str!("../fixtures/schemas/order.proto")),
        ("protobuf-rare", include_str!("../fixtures/schemas/rare.proto")),
        ("protobuf-paid", include_str!("../fixtures/schemas/events.proto")),
    ] {
        let path = format!("/schemas/ids/{}", fixture.payload(record)[4]);
        fixture.json["answers"][path]["schema"] = json!(text);
    }
    let customer = json!(include_str!("../fixtures/schemas/customer.proto"));
    fixture.json["answers"]["/subjects/customer.proto/versions/1"]["schema"] = customer;

    let peer = Peer { counting: MessageIndexes::WithMapEntries, ..Peer::new(fixture) };
    assert_eq!(peer.json("protobuf-order").await, order());
    assert_eq!(peer.json("protobuf-rare").await, rare_protobuf());
    assert_eq!(peer.name("protobuf-paid").await, "shop.Events.Paid");
}

#[tokio::test]
async fn a_row_of_debezium_3_8_0_is_equal_in_avro_and_in_json() {
    let mut row = connect::row();
    // Apicurio's converter 2.6.13 has written the default of this column in place of its null.
    row["note"] = json!("none");
    assert_eq!(Peer::new(connect::debezium()).json("avro-row").await, row);
}

/// Each record is cut at each byte, and each of its bytes is changed. The result must be JSON or an error.
#[tokio::test]
async fn a_corrupted_record_never_becomes_broken_json() {
    let Peer { fixture, server, .. } = Peer::python();
    let registry = server.registry();
    let mut n_refused = 0;
    for record in ["avro-order", "avro-rare", "avro-ledger", "protobuf-order", "protobuf-rare"] {
        let payload = fixture.payload(record);
        for byte_idx in 5..payload.len() {
            let changed = |bits| {
                let mut changed = payload.clone();
                changed[byte_idx] ^= bits;
                changed
            };
            for corrupted in
                [payload[..byte_idx].to_vec(), changed(0x01), changed(0x7e), changed(0x80)]
            {
                match registry.decode(Framed::parse(&corrupted, None).unwrap()).await {
                    Ok(decoded) => assert!(json_of(&decoded).is_object()),
                    Err(Error::Undecodable(_)) => n_refused += 1,
                    Err(Error::Unavailable(error)) => panic!("{error}"),
                }
            }
        }
    }
    assert!(n_refused > 500, "{n_refused}");
}
