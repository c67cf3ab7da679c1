//! The rules that every library computes locally, checked against the vectors that all languages share.
#![expect(clippy::indexing_slicing, clippy::unwrap_used, reason = "a test's helper may panic")]

use serde_json::{Value, json};
use tidings_types::key::{join_key, split_key};
use tidings_types::step::{input_hash, step_key};
use tidings_types::{limits, workflow};

fn vectors(name: &str) -> Value {
    serde_json::from_str::<Value>(include_str!("../../../vectors.json")).unwrap()[name].take()
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap()
}

#[test]
fn hashes_and_keys_match_the_shared_vectors() {
    for case in vectors("input_hashes").as_array().unwrap() {
        let hash = input_hash(text(&case["json"]).as_bytes());
        assert_eq!(format!("{hash:016x}"), case["hash"], "{case}");
    }
    for case in vectors("step_keys").as_array().unwrap() {
        assert_eq!(step_key(text(&case["prefix"]), text(&case["name"])), case["key"]);
    }
    for case in vectors("run_tokens").as_array().unwrap() {
        assert_eq!(workflow::token(text(&case["id"])), case["token"]);
    }
    for case in vectors("composite_keys").as_array().unwrap() {
        assert_eq!(join_key(case["fields"].as_array().unwrap().iter().map(text)), case["key"]);
        assert_eq!(split_key(text(&case["key"])).collect::<Value>(), case["fields"]);
    }
}

#[test]
fn limits_match_the_shared_vectors() {
    let limits = json!({
        "EVENT_BYTES_MAX": limits::EVENT_BYTES_MAX,
        "HEADERS_BYTES_MAX": limits::HEADERS_BYTES_MAX,
        "KEY_BYTES_MAX": limits::KEY_BYTES_MAX,
        "NAME_BYTES_MAX": limits::NAME_BYTES_MAX,
        "REPLY_BYTES_MAX": limits::REPLY_BYTES_MAX,
        "STATE_BYTES_MAX": limits::STATE_BYTES_MAX,
        "MAP_NAME_BYTES_MAX": limits::MAP_NAME_BYTES_MAX,
        "ENTRY_NAME_BYTES_MAX": limits::ENTRY_NAME_BYTES_MAX,
        "TIMER_NAME_BYTES_MAX": limits::TIMER_NAME_BYTES_MAX,
        "TICKET_GROUPS_MAX": limits::TICKET_GROUPS_MAX,
        "STEP_NAME_BYTES_MAX": limits::STEP_NAME_BYTES_MAX,
        "STEP_RESULT_BYTES_MAX": limits::STEP_RESULT_BYTES_MAX,
        "EVENT_STEPS_MAX": limits::EVENT_STEPS_MAX,
    });
    assert_eq!(limits, vectors("limits"));
}
