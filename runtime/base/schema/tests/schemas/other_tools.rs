//! Schemas in the forms that pydantic, zod, TypeBox and bundlers write. `tests/accept/schemas` has the real tools.

use serde_json::{Value, json};
use tidings_schema::can_read;
use tidings_types::schema::SchemaOwner;

use crate::{parsed, pointers};

const DRAFT_7: &str = "http://json-schema.org/draft-07/schema#";

#[track_caller]
fn accepts(schema: &Value, payload: impl Into<Value>) -> bool {
    pointers(schema, &payload.into()).is_empty()
}

fn consumer() -> SchemaOwner {
    SchemaOwner::Consumer("billing".to_owned())
}

#[test]
fn a_reference_finds_its_target_by_any_name() {
    let text = json!({"type": "string"});
    let text_with = |keyword: &str, value: &str| json!({"type": "string", keyword: value});
    for (from, reference) in [
        (text_with("$schema", DRAFT_7.trim_end_matches('#')), "#/properties/from"),
        (text_with("$id", "Address"), "Address"),
        (text_with("$id", "Line item"), "Line item"),
        (text_with("$id", "parts/a.json"), "https://example.org/parts/a.json#"),
        (text_with("$id", "#name"), "#name"),
        (text_with("$anchor", "name"), "#name"),
        (json!({"anyOf": [text]}), "order.json#/properties/from/anyOf/0"),
        (json!({"$id": "A", "$ref": "#/$defs/a%20b~1c", "$defs": {"a b/c": text}}), "A"),
        (json!({"$id": "A", "$ref": "#/definitions/Größe"}), "A"),
    ] {
        let schema = json!({
            "$schema": DRAFT_7, "$id": "https://example.org/order.json",
            "properties": {"from": from, "to": {"$ref": reference}},
            "definitions": {"Größe": text, "unused": {"$ref": "elsewhere.json"}},
        });
        assert_eq!(pointers(&schema, &json!({"from": "a", "to": 1})), ["#/data/to"], "{from}");
        assert_eq!(pointers(&schema, &json!({"from": 1, "to": "a"})), ["#/data/from"], "{from}");
    }
}

#[test]
fn recursive_parts_and_tuples_of_typebox_are_checked() {
    let tree = json!({"$id": "T0", "type": "array", "items": {"$ref": "T0"}});
    assert_eq!(pointers(&tree, &json!([[], [1]])), ["#/data/1/0"]);
    let pair = json!({"items": [tree, tree], "additionalItems": false});
    assert_eq!(pointers(&pair, &json!([[[]], [[1]]])), ["#/data/1/0/0"]);
    assert!(accepts(&pair, json!([[], []])) && !accepts(&pair, json!([[], [], []])));
}

#[test]
fn a_costly_pattern_is_left_unchecked_with_a_warning() {
    for (pattern, reason) in [
        ("^(?=a)a$", "lookaround"),
        ("(?<!b)a", "lookaround"),
        (r"^(a)\1$", "a backreference"),
        (r"^(?<x>a)\k<x>$", "a backreference"),
        (r"^\p{L}{2,20} \p{L}+$", "it needs more than 256 KiB"),
        ("^[[:alpha:]]$", "its syntax"),
        (r"^\<a", "its syntax"),
    ] {
        let schema = json!({"properties": {"a": {"pattern": pattern, "maxLength": 1}, "b": {"pattern": "^b"}}});
        let [warning] = &*parsed(&schema).warnings(&consumer()) else { panic!("{pattern}") };
        let expected =
            format!("#/properties/a has a pattern that is not checked, because {reason}");
        assert!(warning.starts_with(&expected), "{warning}");
        assert_eq!(pointers(&schema, &json!({"a": "1", "b": "1"})), ["#/data/b"]);
        assert_eq!(pointers(&schema, &json!({"a": "11", "b": "b"})), ["#/data/a"]);
    }
}

/// Each payload is valid, and would be refused if only the pattern were removed.
#[test]
fn an_unchecked_pattern_refuses_no_valid_event() {
    let a = json!({"$ref": "#/$defs/a"});
    let for_names = json!({"patternProperties": {"^(?=a)": true}});
    for (mut schema, payload) in [
        (json!({"not": {"items": a}}), json!(["b"])),
        (json!({"oneOf": [a, {"const": "b"}]}), json!("b")),
        (json!({"if": a, "then": false}), json!("b")),
        (json!({"contains": a, "maxContains": 1}), json!(["a", "b"])),
        (
            json!({"patternProperties": {"^(?=a)": true}, "additionalProperties": false}),
            json!({"a": 1}),
        ),
        (json!({"allOf": [for_names], "unevaluatedProperties": false}), json!({"a": 1})),
    ] {
        schema["$defs"] = json!({"a": {"pattern": "^(?=a)"}});
        assert!(accepts(&schema, payload), "{schema}");
    }
    assert!(!accepts(&json!({"pattern": "^(?=a)", "not": {"const": "ab"}}), "ab"));
}

#[test]
fn a_repeated_pattern_counts_once() {
    let schema = json!({"prefixItems": vec![json!({"pattern": "^a+$"}); 100]});
    assert_eq!(pointers(&schema, &json!(["a", "b"])), ["#/data/1"]);
}

#[test]
fn a_word_has_letters_of_all_scripts_unless_the_schema_names_a_draft() {
    for pattern in [r"^\w+$", r"^\w{1,255}$", r"^[\w.-]+$", r"^[-\w]+$", r"^[^\W\d]+$"] {
        let schema = json!({"pattern": pattern});
        assert!(["Zoe_", "Zoë", "東京"].iter().all(|name| accepts(&schema, *name)), "{pattern}");
        let errors = parsed(&schema).errors("\"Zoë!\"".as_bytes());
        assert_eq!(errors[0].detail, format!("does not match \"{pattern}\""));
        assert!(!accepts(&json!({"$schema": DRAFT_7, "pattern": pattern}), "Zoë"), "{pattern}");
    }
    assert!(accepts(&json!({"pattern": r"^\\w[^\w]$"}), r"\w€"));
}

#[test]
fn the_encoding_of_a_string_is_only_a_note() {
    assert!(accepts(&json!({"$schema": DRAFT_7, "contentEncoding": "base64url"}), "YWI"));
}

#[test]
fn a_time_begins_with_a_date_and_needs_no_offset() {
    let is_time = |text| accepts(&json!({"format": "date-time"}), text);
    assert_eq!(["2026-01-02T03:04:05", "2026-01-02 03:04-05:00"].map(is_time), [true; 2]);
    assert_eq!(["1.2.3", "10:11:12", "2026/01/02", "2026-13-02"].map(is_time), [false; 4]);
}

#[test]
fn only_a_consumer_is_warned_of_forbidding_unknown_fields() {
    let schema = parsed(&json!({"items": {"additionalProperties": false}}));
    assert!(schema.warnings(&consumer())[0].starts_with("#/items/additionalProperties forbids"));
    assert!(schema.warnings(&SchemaOwner::Publisher("shop".to_owned())).is_empty());
    assert!(parsed(&json!({"additionalProperties": {}})).warnings(&consumer()).is_empty());
}

/// A model with this field, as pydantic writes it. `Node` is a tree.
fn model_with(field: &Value) -> Value {
    let id = json!({"type": "string"});
    let kids = json!({"type": "array", "items": {"$ref": "#/$defs/Node"}});
    json!({
        "type": "object", "properties": {"id": id, "field": field},
        "$defs": {"Node": {"type": "object", "properties": {"id": id, "kids": kids}}},
    })
}

fn verdict(reader: &Value, writer: &Value) -> String {
    can_read(&parsed(reader), &parsed(writer)).to_string()
}

#[test]
fn an_added_field_is_judged_beside_any_unchanged_field() {
    let optional = |it: Value| json!({"anyOf": [it, {"type": "null"}], "default": null});
    for field in [
        json!({"$ref": "#/$defs/Node"}),
        optional(json!({"$ref": "#/$defs/Node"})),
        optional(json!({"$ref": "#"})),
        json!({"$ref": "#/properties/id"}),
        json!({"type": "string", "pattern": "^(?=a)a+$"}),
    ] {
        let old = model_with(&field);
        let mut new = model_with(&field);
        new["properties"]["note"] = optional(json!({"type": "string"}));
        assert_eq!([verdict(&new, &old), verdict(&old, &new)], ["compatible"; 2], "{field}");
        new["required"] = json!(["note"]);
        assert!(verdict(&new, &old).starts_with("BREAKING"), "{field}");
    }
}

#[test]
fn a_change_within_a_recursive_field_is_judged() {
    let old = model_with(&json!({"$ref": "#/$defs/Node"}));
    let mut new = old.clone();
    new["$defs"]["Node"]["properties"]["id"]["maxLength"] = json!(3);
    assert_eq!(verdict(&old, &new), "compatible");
    assert_ne!(verdict(&new, &old), "compatible");
}
