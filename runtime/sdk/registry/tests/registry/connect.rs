//! The envelopes of Kafka Connect, which need no registry.

use serde_json::{Value, json};
use tidings_registry::{Options, connect};

use crate::fixture::{Fixture, json_of};

pub(crate) fn debezium() -> Fixture {
    let jars = "connect-json-4.4.0.jar debezium-api-3.8.0.Final.jar \
        apicurio-registry-utils-converter-2.6.13.Final.jar";
    Fixture::of("connect.json", jars)
}

/// The row of `Write.java`.
pub(crate) fn row() -> Value {
    json!({
        "id": 9_007_199_254_740_993_u64,
        "small": -7,
        "total": "12.34",
        "tiny": "-0.000000120",
        "rate": "-0.005",
        "other_rate": "-0.005",
        "due": "2026-03-31",
        "cutoff": "17:00:00.000001",
        "local": "2026-03-01T12:30:00.250",
        "local_millis": "2026-03-01T12:30:00.250",
        "local_nanos": "2026-03-01T12:30:00.250000001",
        "zoned": "2026-03-01T12:30:00.250000Z",
        "wait": "PT90.500S",
        "instant": "2026-03-01T12:30:00.250Z",
        "signature": "AP8=",
        "weight": 0.1,
        "ratio": "NaN",
        "note": null,
        "days": ["1970-01-01"],
        "counts": { "x": 1 },
        "names": [{ "key": 1, "value": "x" }],
    })
}

fn decode(envelope: &Value) -> Result<Option<Value>, String> {
    let decoded = connect::decode(envelope.to_string().as_bytes(), &Options::default());
    Ok(decoded.map_err(|error| error.to_string())?.as_ref().map(json_of))
}

#[test]
fn types_of_debezium_3_8_0_have_the_json_form_with_both_formats_of_decimals() {
    for record in ["json-row", "json-row-numeric"] {
        let envelope = debezium().payload(record);
        let decoded = connect::decode(&envelope, &Options::default()).unwrap().unwrap();
        assert_eq!(json_of(&decoded), row(), "{record}");
        assert_eq!(decoded.name.as_deref(), Some("shop.orders.Value"));
    }
}

#[test]
fn other_json_is_no_envelope() {
    let more = json!({ "schema": null, "payload": 1, "id": 2 });
    for other in [json!({ "payload": 1 }), more, json!([null, 1]), json!(7)] {
        assert_eq!(decode(&other), Ok(None), "{other}");
    }
    assert_eq!(decode(&json!({ "schema": null, "payload": [1] })), Ok(Some(json!([1]))));
    assert_eq!(decode(&json!({ "schema": null, "payload": null })), Ok(Some(Value::Null)));
}

#[test]
fn a_missing_field_has_its_default_in_the_json_form() {
    let due =
        json!({ "field": "due", "type": "int32", "name": "io.debezium.time.Date", "default": 1 });
    let envelope = json!({ "schema": { "type": "struct", "fields": [due] }, "payload": {} });
    assert_eq!(decode(&envelope), Ok(Some(json!({ "due": "1970-01-02" }))));
}

#[test]
fn a_wrong_value_is_named_by_its_field_and_not_quoted() {
    let schema = json!({ "type": "struct", "fields": [{ "field": "pin", "type": "int32" }] });
    assert_eq!(
        decode(&json!({ "schema": schema, "payload": { "pin": "sesame" } })).unwrap_err(),
        "the Kafka Connect record cannot be decoded: field pin: the value is not an integer"
    );
}

#[test]
fn the_size_of_the_result_is_bounded() {
    let options = Options { json_bytes_max: 100, ..Options::default() };
    let error = connect::decode(&debezium().payload("json-row"), &options).unwrap_err();
    assert!(error.reason.ends_with("its JSON exceeds 100 bytes"), "{error}");
}
