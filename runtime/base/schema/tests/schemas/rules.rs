//! Which schemas decide about an event, and which schemas are refused themselves.

use std::cell::Cell;
use std::time::Duration;

use serde_json::{Value, json};
use tidings_schema::{
    Budget, CheckedEvents, CompiledSchemas, InvalidSchema, Schema, TopicRules, schema_of,
};
use tidings_types::event::NewEvent;
use tidings_types::name::GroupName;
use tidings_types::schema::{RegisteredSchema, SchemaOwner, TopicReader, TopicTypes};

use crate::types;

const BOOKED: &str = "parcel.booked.v1";

/// The owner `shop` is a publisher. Each group has the types that it handles.
fn rules(schemas: &[(&str, Value)], groups: &[(&str, &[&str])]) -> TopicRules {
    let schema = |(owner, json): &(&str, Value)| RegisteredSchema {
        event_type: BOOKED.to_owned(),
        owner: match *owner {
            "shop" => SchemaOwner::Publisher("shop".to_owned()),
            group => SchemaOwner::Consumer(group.to_owned()),
        },
        json: json.to_string().into(),
        credential: None,
    };
    let reader = |(group, types): &(&str, &[&str])| TopicReader {
        group: GroupName::new(*group).unwrap(),
        types: types.iter().map(|&it| it.to_owned()).collect(),
        takes_every_type: types.is_empty(),
        is_stateful: false,
    };
    let types = TopicTypes {
        schemas: schemas.iter().map(schema).collect(),
        readers: groups.iter().map(reader).collect(),
        ..TopicTypes::default()
    };
    TopicRules::new(types, CompiledSchemas::default())
}

fn check(rules: &TopicRules, kind: &str, key: &str, payload: &str) -> CheckedEvents {
    let key = key.as_bytes();
    let payload = payload.as_bytes();
    let event = NewEvent { id: "1", kind, key, time_ms: 0, headers: b"", payload };
    check_all(rules, &[event], || Duration::ZERO).0
}

/// Checks as a node does: briefly, and then in time slices, whose number it also returns.
fn check_all(
    rules: &TopicRules,
    events: &[NewEvent<'_>],
    clock: fn() -> Duration,
) -> (CheckedEvents, usize) {
    let mut checked = CheckedEvents::default();
    let mut budgets = [Budget::Brief].into_iter().chain([Budget::Slice(clock); 100]);
    let n_slices = budgets.position(|it| rules.check(events, usize::MAX, &mut checked, it));
    (checked, n_slices.unwrap())
}

/// Each reading finds that 100 ms have passed.
fn slow_clock() -> Duration {
    thread_local!(static NOW: Cell<Duration> = const { Cell::new(Duration::ZERO) });
    NOW.replace(NOW.get() + Duration::from_millis(100))
}

fn booked(payload: &str) -> NewEvent<'_> {
    NewEvent {
        id: "1",
        kind: BOOKED,
        key: b"",
        time_ms: 0,
        headers: b"",
        payload: payload.as_bytes(),
    }
}

/// The slow clock makes a long list of numbers costly. The validator must stop in the middle of it.
#[test]
fn a_costly_event_is_refused_after_a_second_and_its_neighbours_are_accepted() {
    let rules = rules(&[("shop", json!({"items": {"minimum": 0}}))], &[]);
    let long = json!(vec![1; 200_000]).to_string();
    let began = slow_clock();
    let (checked, _) = check_all(&rules, &["[1]", &long, "[1]"].map(booked), slow_clock);
    let [(1, refusal)] = &*checked.refused else { panic!("{checked:?}") };
    assert!(refusal.to_string().contains("cannot be checked within 1s"), "{refusal}");
    assert!(slow_clock() - began < Duration::from_secs(2));
    assert_eq!(check(&rules, BOOKED, "", &long).refused, []);
}

#[test]
fn only_small_work_is_brief_and_many_events_are_checked_in_slices() {
    let rules = rules(&[("shop", json!({"items": {"minimum": 0}}))], &[]);
    let n_slices = |event| check_all(&rules, &[event], || Duration::ZERO).1;
    let unknown = NewEvent { kind: "parcel.boked.v1", ..booked("[1]") };
    // The first event has to compile the schema.
    assert_eq!([booked("[1]"), booked("[1]"), booked("[-1]"), unknown].map(n_slices), [1, 0, 1, 1]);

    let mut events = vec![booked("[1]"); 9_000];
    events.push(booked("[-1]"));
    let (checked, n_slices) = check_all(&rules, &events, slow_clock);
    assert!(n_slices > 10 && matches!(*checked.refused, [(9_000, _)]), "{n_slices}, {checked:?}");
}

#[test]
fn a_large_pattern_is_not_matched_against_a_long_string() {
    let long = json!("a".repeat(100_000)).to_string();
    let is_accepted = |pattern: &str, payload: &str| {
        let rules = rules(&[("shop", json!({"pattern": pattern}))], &[]);
        check(&rules, BOOKED, "", payload).refused.is_empty()
    };
    assert!(is_accepted("^(a|b)", &long) && is_accepted(r"^(a|\p{L}b)", "\"a\""));
    assert!(!is_accepted(r"^(a|\p{L}b)", &long));
}

/// Which of a number, a string and a boolean are accepted.
fn accepted(rules: &TopicRules) -> [bool; 3] {
    ["1", "\"a\"", "true"].map(|payload| check(rules, BOOKED, "", payload).refused.is_empty())
}

#[test]
fn any_version_of_a_publisher_may_accept_and_consumers_change_nothing() {
    let number = json!({"type": "number"});
    let string = json!({"type": "string"});
    let schemas =
        [("lax", json!(true)), ("strict", json!(false)), ("shop", number), ("shop", string)];
    assert_eq!(
        accepted(&rules(&schemas, &[("lax", &[BOOKED]), ("strict", &[BOOKED])])),
        [true, true, false]
    );
}

#[test]
fn consumers_refuse_only_events_that_no_group_could_decode() {
    let schemas = [("a", json!({"type": "number"})), ("b", json!({"type": "string"}))];
    let a: (_, &[_]) = ("a", &[BOOKED]);
    let b: (_, &[_]) = ("b.n1", &[BOOKED]);
    assert_eq!(accepted(&rules(&schemas, &[a, b])), [true, true, false]);
    assert_eq!(accepted(&rules(&schemas, &[a, ("c", &["other.v1"])])), [true, false, false]);
    assert_eq!(accepted(&rules(&schemas, &[a, ("no-schema", &[BOOKED])])), [true; 3]);
    assert_eq!(accepted(&rules(&schemas, &[a, ("takes-all", &[])])), [true; 3]);
    assert_eq!(accepted(&rules(&schemas, &[])), [true; 3]);
}

#[test]
fn an_invalid_schema_refuses_nothing_and_is_reported() {
    let rules = rules(&[("shop", json!({"type": 7}))], &[]);
    assert_eq!(accepted(&rules), [true; 3]);
    assert_eq!(rules.invalid_schemas().count(), 1);
}

#[test]
fn a_missing_key_is_taken_from_its_field_and_a_contradicting_key_is_refused() {
    let of = |field: Value, key, id: &str| {
        let rules = rules(&[("shop", json!({"x-key": "/id", "properties": {"id": field}}))], &[]);
        let mut checked = check(&rules, BOOKED, key, &format!(r#"{{"id":{id}}}"#));
        let refused = checked.refused.pop().map(|(_, refusal)| refusal.errors[0].pointer.clone());
        refused.or(checked.keys.pop().map(|(_, key)| key)).unwrap_or_default()
    };
    for (key, id, expected) in [
        ("", r#""p\u002d1""#, "p-1"),
        ("", "18446744073709551615", "18446744073709551615"),
        ("p-1", r#""p-1""#, ""),
        ("-7", "-7", ""),
        ("any", "[1]", ""),
        ("p-2", r#""p-1""#, "#/key"),
        ("07", "7", "#/key"),
        ("", r#""a\nb""#, "#/key"),
    ] {
        assert_eq!(of(json!({}), key, id), expected, "{key} {id}");
    }
    let usual = "7d444840-9dc0-11d1-b245-5ffdce74fad2";
    let other = "7D4448409DC011D1B2455FFDCE74FAD2";
    for key in ["", other] {
        assert_eq!(of(json!({"format": "uuid"}), key, &format!("\"{other}\"")), usual);
    }
}

#[test]
fn a_key_of_several_fields_is_joined_as_the_libraries_join_it() {
    let properties = json!({"seller": true, "n": true, "id": {"format": "uuid"}});
    let schema = json!({"x-key": ["/seller", "/n", "/id"], "properties": properties});
    let rules = rules(&[("shop", schema)], &[]);
    let usual = "7d444840-9dc0-11d1-b245-5ffdce74fad2";
    let upper = usual.to_uppercase();
    let payload = json!({"id": upper, "n": 7, "seller": "a/b%"}).to_string();
    let joined = format!("a%2Fb%25/7/{usual}");
    for key in [String::new(), format!("a%2Fb%25/7/{upper}")] {
        assert_eq!(check(&rules, BOOKED, &key, &payload).keys, [(0, joined.clone())]);
    }
    assert_eq!(check(&rules, BOOKED, &joined, &payload).refused, []);
    for key in [format!("a/b%/7/{usual}"), format!("{joined}/8"), "a%2Fb%25/7".to_owned()] {
        assert!(check(&rules, BOOKED, &key, &payload).refused[0].1.is_about_key(), "{key}");
    }
}

#[test]
fn a_missing_key_does_not_depend_on_the_order_of_deploys() {
    let groups: [(_, &[_]); 2] = [("billing", &[BOOKED]), ("crm", &[BOOKED])];
    let key = |schemas: &[_]| {
        let mut checked = check(&rules(schemas, &groups), BOOKED, "", r#"{"a":"1","b":"2"}"#);
        let refused = checked.refused.pop().map(|(_, refusal)| refusal.is_about_key());
        refused.map_or(Ok(checked.keys.pop().map(|(_, key)| key)), Err)
    };
    let by = |pointer| json!({"x-key": pointer});
    let taken = Ok(Some("1".to_owned()));
    assert_eq!(key(&[("crm", json!(true)), ("billing", by("/a"))]), taken);
    assert_eq!(key(&[("crm", by("/a")), ("billing", by("/a")), ("crm", by("/b"))]), taken);
    assert_eq!(key(&[("crm", by("/b")), ("billing", by("/a"))]), Err(true));
}

#[test]
fn owners_agree_on_a_uuid_that_one_of_them_reads_as_text() {
    let groups: [(_, &[_]); 2] = [("a", &[BOOKED]), ("b", &[BOOKED])];
    let usual = "7d444840-9dc0-11d1-b245-5ffdce74fad2";
    let as_text = json!({"x-key": "/id"});
    let as_uuid = json!({
        "x-key": "/id", "properties": {"id": {"format": "uuid"}},
        "$ref": "#/$defs/Base", "$defs": {"Base": {"properties": {"n": true}}},
    });
    for [a, b] in [[&as_text, &as_uuid], [&as_uuid, &as_text]] {
        let rules = rules(&[("a", a.clone()), ("b", b.clone())], &groups);
        let payload = json!({"id": usual.to_uppercase()}).to_string();
        assert_eq!(check(&rules, BOOKED, "", &payload).keys, [(0, usual.to_owned())]);
    }
}

#[test]
fn a_key_is_found_under_an_alias() {
    types! { struct Order { #[serde(alias = "order_id")] id: String } }
    let schema = serde_json::from_str(&schema_of::<Order>(|order| order.id.clone())).unwrap();
    let rules = rules(&[("shop", schema)], &[]);
    let payload = r#"{"order_id":"a"}"#;
    assert_eq!(check(&rules, BOOKED, "", payload).keys, [(0, "a".to_owned())]);
    assert!(check(&rules, BOOKED, "b", payload).refused[0].1.is_about_key());
}

#[test]
fn a_type_without_a_handler_names_the_nearest_known_type() {
    let billing: (_, &[_]) = ("billing", &[BOOKED, "parcel.lost.v1"]);
    let warning = |groups: &[_], kind| check(&rules(&[], groups), kind, "", "1").unhandled.pop();
    let misspelled = warning(&[billing], "parcel.boked.v1").unwrap();
    let expected =
        "no service handles the type parcel.boked.v1; the nearest known type is parcel.booked.v1";
    assert_eq!((misspelled.to_string().as_str(), misspelled.is_likely_mistake), (expected, true));
    assert!(!warning(&[billing], "parcel.delivered.v1").unwrap().is_likely_mistake);
    assert_eq!(warning(&[billing], BOOKED), None);
    assert_eq!(warning(&[billing, ("takes-all", &[])], "parcel.boked.v1"), None);
}

#[test]
fn schemas_beyond_the_limits_are_refused() {
    let patterns: Vec<_> = (0..65).map(|n| json!({"pattern": n.to_string()})).collect();
    let reused = |part| json!({"items": part, "contains": {"$ref": "#/items"}});
    for (schema, expected) in [
        (json!({"$ref": "https://example.org/a.json"}), "#/$ref must name a subschema"),
        (json!({"items": {"$ref": "#/$defs/missing"}}), "#/items/$ref must name a subschema"),
        (json!({"$ref": "#/default", "default": {}}), "#/$ref must name a subschema"),
        (json!({"anyOf": [{"$ref": "#"}]}), "# leads back to itself"),
        (json!({"items": {"$id": "a", "anyOf": [{"$ref": "a"}]}}), "#/items leads back to itself"),
        (json!({"items": {"$id": "a".repeat(600)}}), "#/items gives an address of more than"),
        (json!({"items": {"$dynamicRef": "#a"}}), "#/items/$dynamicRef is not supported"),
        (json!({"not": {"$schema": "http://json-schema.org/draft-06/schema"}}), "#/not/$schema"),
        (reused(json!({"anyOf": vec![true; 12_500]})), "more than 25000 subschemas"),
        (json!({"anyOf": patterns}), "more than 64 patterns"),
        (reused(json!({"pattern": "(a"})), "#/items has the pattern (a, whose brackets"),
        (reused(json!({"type": "text"})), "#/items/type is not valid JSON Schema"),
        (json!({"x-key": "id"}), "x-key must be"),
        (json!({"x-key": ["/a", "b"]}), "x-key must be"),
        (json!({"x-key": vec!["/a"; 9]}), "a list of up to 8"),
        (json!({"x-key": "/idd", "properties": {"id": true}}), "has no such property"),
        (json!({"parcel_id": "p-1", "title": "Books"}), "is it an event itself?"),
    ] {
        let error = Schema::parse(&schema.to_string()).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
    assert!(matches!(Schema::parse("{"), Err(InvalidSchema::NotJson(_))));
}
