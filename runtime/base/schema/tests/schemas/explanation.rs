//! The wrong fields of an event are named, however much of it is right.

use serde_json::{Map, Value, json};

use crate::{parsed, pointers};

#[test]
fn a_wrong_field_is_named_beside_many_recursive_values() {
    let any = json!({"$ref": "#/$defs/any"});
    let branches =
        json!([{"type": "array", "items": any}, {"type": "object", "additionalProperties": any}]);
    let schema = json!({
        "properties": {"n": {"type": "integer"}, "meta": any, "kids": {"items": {"$ref": "#"}}},
        "$defs": {"any": {"anyOf": branches}},
    });
    let many = vec![json!({}); 1_000];
    assert_eq!(pointers(&schema, &json!({"n": "x", "meta": many, "kids": many})), ["#/data/n"]);
    assert_eq!(pointers(&schema, &json!({"kids": [{}, {"n": "x"}]})), ["#/data/kids/1/n"]);
}

#[test]
fn a_wrong_field_is_named_in_a_large_event_of_a_large_schema() {
    let fields =
        |value: Value| (0..1_000).map(|n| (format!("f{n}"), value.clone())).collect::<Map<_, _>>();
    let schema = json!({"properties": fields(json!({"type": "integer"}))});
    let mut payload = fields(json!(1));
    payload["f700"] = json!("yes");
    assert_eq!(pointers(&schema, &payload.into()), ["#/data/f700"]);
}

/// After a stop, the validator sees the right field `z` as missing. That must not be reported.
#[test]
fn only_the_first_of_very_many_errors_is_named() {
    let list = json!({"type": "array", "items": {"required": ["a", "b", "c", "d"]}});
    let named = |list: &Value, n_items| {
        let schema = json!({"allOf": [{"properties": {"list": list}}, {"required": ["z"]}]});
        pointers(&schema, &json!({"list": vec![json!({}); n_items], "z": 1}))
    };
    assert_eq!(named(&list, 10_000), ["#/data/list/0/a"]);
    assert_eq!(named(&json!({"anyOf": [list, {"type": "null"}]}), 10_000), ["#/data/list"]);
    assert_eq!(named(&list, 100).len(), 32);
}

#[test]
fn a_wrong_name_and_a_further_item_have_pointers() {
    let schema = parsed(&json!({
        "$schema": "http://json-schema.org/draft-07/schema#",
        "propertyNames": {"pattern": "^a"}, "items": [true], "additionalItems": false,
    }));
    let said = |payload: &str| schema.errors(payload.as_bytes())[0].to_string();
    assert_eq!(said(r#"{"b":1}"#), r#"#/data/b has a name that does not match "^a""#);
    assert_eq!(said("[1,2]"), "#/data/1 is not a known item");
}
