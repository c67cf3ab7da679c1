//! Schemas and records that are written by hand: rare features, mistakes, and the limits.

use serde_json::{Value, json};
use tidings_registry::{Error, Registry, Settings};

use crate::fixture::json_of;
use crate::server::{Server, decode};

const JSON_BYTES_MAX: usize = 2_000;

/// Decodes a body with the schema of id 1. An error must be about the record.
async fn with_answers(answers: Value, body: &[u8]) -> Result<Value, String> {
    let server = Server::start(&answers);
    let mut settings = Settings::new(&server.url);
    settings.options.json_bytes_max = JSON_BYTES_MAX;
    match decode(&Registry::new(settings).unwrap(), 1, body).await {
        Ok(decoded) => Ok(json_of(&decoded)),
        Err(Error::Undecodable(error)) => Err(error.to_string()),
        Err(Error::Unavailable(error)) => panic!("{error}"),
    }
}

async fn avro(schema: Value, body: &[u8]) -> Result<Value, String> {
    with_answers(json!({ "/schemas/ids/1": { "schema": schema.to_string() } }), body).await
}

/// The body is the first message of the file.
async fn protobuf(text: &str, body: &[u8]) -> Result<Value, String> {
    let answer = json!({ "schemaType": "PROTOBUF", "schema": text });
    with_answers(json!({ "/schemas/ids/1": answer }), &[&[0], body].concat()).await
}

fn record(name: &str, field: &str, of_type: Value) -> Value {
    json!({ "type": "record", "name": name, "fields": [{ "name": field, "type": of_type }] })
}

#[track_caller]
fn assert_refused(result: Result<Value, String>, reason: &str) {
    let error = result.unwrap_err();
    assert!(error.contains(reason), "{error}");
}

/// apache-avro 0.23.0 ignores aliases when it resolves a value, so no reader's schema is involved here.
#[tokio::test]
async fn each_record_is_read_with_the_schema_of_its_writer() {
    let mut renamed = record("Order", "count", json!("string"));
    renamed["fields"][0]["aliases"] = json!(["n"]);
    let server = Server::start(&json!({
        "/schemas/ids/1": { "schema": record("Order", "n", json!("int")).to_string() },
        "/schemas/ids/2": { "schema": renamed.to_string() },
    }));
    let registry = server.registry();
    assert_eq!(decode(&registry, 2, b"\x027").await.unwrap().json, br#"{"count":"7"}"#);
    assert_eq!(decode(&registry, 1, &[14]).await.unwrap().json, br#"{"n":7}"#);
}

#[tokio::test]
async fn an_error_names_the_format_the_schema_and_the_field() {
    let schema = record("Order", "customer", record("Customer", "name", json!("string")));
    assert_eq!(
        avro(schema, b"\x02\xff").await.unwrap_err(),
        "the Avro record with schema 1 cannot be decoded: field customer.name: a string is not UTF-8"
    );
    let answers = json!({ "/schemas/ids/1": { "schemaType": "JSON", "schema": "{}" } });
    let reason = "the JSON record with schema 1 cannot be decoded: it is not JSON";
    assert_refused(with_answers(answers, b"{").await, reason);
    let reason = "the Protobuf record with schema 1 cannot be decoded: its schema is invalid";
    assert_refused(protobuf("message A { B b = 1; }", b"").await, reason);
}

#[tokio::test]
async fn avro_that_does_not_fit_its_schema_is_refused() {
    assert_refused(avro(json!("int"), &[2, 2, 2]).await, "2 bytes follow the end");
    assert_refused(avro(json!("string"), &[4, b'a']).await, "ends too early");
    assert_refused(avro(json!("string"), &[1]).await, "is negative");
    assert_refused(avro(json!("boolean"), &[2]).await, "neither 0 nor 1");
    assert_refused(avro(json!(["null", "int"]), &[4]).await, "exceeds the 2 branches");
    let overlong = [[0xff; 9].as_slice(), &[2]].concat();
    assert_refused(avro(json!("long"), &overlong).await, "exceeds 64 bits");
    assert_refused(avro(json!("Missing"), &[]).await, "the type Missing is unknown");
}

#[tokio::test]
async fn avro_arrays_may_come_in_blocks_with_sizes() {
    let array = json!({ "type": "array", "items": "int" });
    assert_eq!(avro(array, &[3, 4, 2, 4, 2, 6, 0]).await, Ok(json!([1, 2, 3])));
}

#[tokio::test]
async fn a_big_decimal_carries_its_scale() {
    let schema = record("A", "a", json!({ "type": "bytes", "logicalType": "big-decimal" }));
    assert_eq!(avro(schema, &[8, 4, 0x04, 0xd2, 4]).await, Ok(json!({ "a": "12.34" })));
}

#[tokio::test]
async fn an_unnamed_branch_at_the_top_keeps_its_type() {
    let json = avro(json!(["string", "long"]), &[2, 14]).await;
    assert_eq!(json, Ok(json!({ "type": "long", "value": 7 })));
}

/// The schema needs `Left` and `Shared`, in this order, and `Left` needs `Shared` too.
#[tokio::test]
async fn references_are_read_before_the_schemas_that_need_them() {
    let reference = |name, version| json!({ "name": name, "subject": name, "version": version });
    let answers = json!({
        "/schemas/ids/1": {
            "schema": record("Top", "left", json!("Left")).to_string(),
            "references": [reference("Left", -1), reference("Shared", 3)],
        },
        "/subjects/Left/versions/latest": {
            "schema": record("Left", "shared", json!("Shared")).to_string(),
            "references": [reference("Shared", 3)],
        },
        "/subjects/Shared/versions/3": { "schema": record("Shared", "n", json!("int")).to_string() },
    });
    let json = with_answers(answers.clone(), &[14]).await;
    assert_eq!(json, Ok(json!({ "left": { "shared": { "n": 7 } } })));

    let mut incomplete = answers;
    incomplete.as_object_mut().unwrap().remove("/subjects/Shared/versions/3");
    assert_refused(with_answers(incomplete, &[14]).await, "refers to version 3 of Shared");
}

#[tokio::test]
async fn items_that_take_no_bytes_count_towards_the_size() {
    let nulls = json!({ "type": "array", "items": "null" });
    // The block has 1,024 items.
    assert_refused(avro(nulls, &[0x80, 0x10, 0]).await, "its JSON exceeds 2000 bytes");
}

#[tokio::test]
async fn every_format_bounds_the_size() {
    let text = "syntax = 'proto3'; message A { repeated bool a = 1; }";
    assert_refused(protobuf(text, &[8, 0].repeat(500)).await, "its JSON exceeds 2000 bytes");
    assert_refused(protobuf(text, &[8, 0].repeat(1_001)).await, "2002 bytes exceed 2000 bytes");
    let answers = json!({ "/schemas/ids/1": { "schemaType": "JSON", "schema": "{}" } });
    assert_refused(with_answers(answers, &[b'1'; 2_001]).await, "its JSON exceeds 2000 bytes");
}

#[tokio::test]
async fn the_nesting_of_avro_is_bounded() {
    let list = record("Node", "next", json!(["null", "Node"]));
    let of_length = |n_nodes: usize| [vec![2; n_nodes - 1], vec![0]].concat();
    assert!(avro(list.clone(), &of_length(100)).await.is_ok());
    assert_refused(avro(list, &of_length(101)).await, "next…: its nesting exceeds 100 levels");
}

#[tokio::test]
async fn the_nesting_of_protobuf_is_bounded() {
    // Each message adds an object and an array.
    let text = "syntax = 'proto3'; message Node { repeated Node next = 1; }";
    let wrap = |inner: Vec<u8>, _| [vec![10, inner.len() as u8], inner].concat();
    let of_length = |n_nodes| (1..n_nodes).fold(Vec::new(), wrap);
    assert!(protobuf(text, &of_length(50)).await.is_ok());
    assert_refused(protobuf(text, &of_length(51)).await, "its nesting exceeds 100 levels");
}

#[tokio::test]
async fn proto2_has_declared_defaults_and_extensions() {
    let text = "package p;
        message A { optional int32 a = 1 [default = 5]; optional int32 b = 2; extensions 3; }
        extend A { optional int32 c = 3; }";
    let json = protobuf(text, &[3 << 3, 7, 4 << 3, 1]).await;
    assert_eq!(json, Ok(json!({ "a": 5, "b": null, "p.c": 7 })));
}

/// A descriptor that is printed as source text may declare its map in this way.
#[tokio::test]
async fn a_map_with_a_declared_entry_is_a_map() {
    let text = "syntax = 'proto3';
        message A {
          repeated CountsEntry counts = 1;
          message CountsEntry { option map_entry = true; string key = 1; int32 value = 2; }
        }";
    let json = protobuf(text, &[10, 5, 10, 1, b'x', 16, 1]).await;
    assert_eq!(json, Ok(json!({ "counts": { "x": 1 } })));
}

/// None of these options is declared.
#[tokio::test]
async fn custom_options_are_ignored() {
    let text = "syntax = 'proto3';
        option (owner) = 'sales';
        message A {
          option (table) = { name: 'a' };
          int32 n = 1 [(rules).int32.gt = 0, deprecated = true];
          oneof either { option (required) = true; Size size = 2; }
          enum Size { option (closed) = true; S = 0 [(label) = 'small']; }
        }
        service Shop { rpc Get(A) returns (A) { option (http) = { get: '/a' }; } }";
    assert_eq!(protobuf(text, &[8, 7]).await.unwrap()["n"], 7);
}

#[tokio::test]
async fn every_built_in_file_can_be_imported() {
    let lines = include_str!("../../src/protobuf/built_in.txt").lines();
    let names = lines.filter_map(|line| line.strip_prefix("// File: "));
    let imports: Vec<_> = names.map(|name| format!("import '{name}';")).collect();
    assert_eq!(imports.len(), 21);
    let text = format!("syntax = 'proto3'; {} message A {{}}", imports.concat());
    assert_eq!(protobuf(&text, b"").await, Ok(json!({})));
}
