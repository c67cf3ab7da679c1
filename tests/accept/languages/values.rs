//! The cases about values: each is stored as its author had it, or refused with the name of its field.
//!
//! The service `ledger` pauses a key instead of making a dead letter. The service `mirror` reads rows as they come from
//! Kafka, and emits a copy of each event that has no typed handler.

use serde_json::{Value, json};

use super::deployment::{Deployment, PATIENCE, event, items};
use crate::harness::*;

fn entry(id: &str, key: &str, action: &str) -> Value {
    json!({"type": "entry.v1", "id": id, "key": key, "data": {"key": key, "action": action}})
}

/// Stores the state that another release of the ledger would have left.
fn set_state(it: &Deployment, key: &str, state: &str) {
    it.cluster.command(&format!("state set ledger {key}")).arg(state).text();
}

fn state_of(it: &Deployment, key: &str) -> Value {
    it.get(&format!("/v1/services/ledger/state?key={key}"))["state"].take()
}

/// Waits until the only group of an event has it in this state, and returns its history there.
#[track_caller]
pub(super) fn wait_until_event_is(it: &Deployment, id: &str, state: &str) -> Value {
    eventually(PATIENCE, || {
        let history = it.get(&format!("/v1/events/{id}"))["services"][0].take();
        if history["state"] == state { Ok(history) } else { Err(history.to_string()) }
    })
}

#[track_caller]
pub(super) fn first_error(it: &Deployment, id: &str) -> String {
    eventually(PATIENCE, || {
        let history = it.get(&format!("/v1/events/{id}"));
        let message = history["services"][0]["attempt_history"][0]["message"].as_str();
        message.map(str::to_owned).ok_or_else(|| history.to_string())
    })
}

fn copies(it: &Deployment) -> Vec<Value> {
    items(&it.get("/v1/topics/copies/events?from=0")["events"]).to_vec()
}

/// The ledger has the fields `cents`, `owner.name`, `owner.phone` and `lines[].text`, all with defaults. The phone is
/// optional, and is left out if it has no value.
pub(super) fn a_renamed_field_makes_its_key_wait(it: &Deployment) {
    let states = [
        ("total", r#"{"total":500,"owner":{"name":"","phone":"1"},"lines":[]}"#),
        ("surname", r#"{"cents":5,"owner":{"surname":"Lee","phone":"1"},"lines":[]}"#),
        ("cell", r#"{"cents":5,"owner":{"name":"Ann","cell":"1"},"lines":[]}"#),
        // This field is only new, but it is in a list.
        (
            "note",
            r#"{"cents":5,"owner":{"name":"","phone":"1"},"lines":[{"text":"","fragile_out":null,"note":"x"}]}"#,
        ),
    ];
    for (field, state) in states {
        set_state(it, field, state);
        it.publish("ledger", [entry(&format!("renamed-{field}"), field, "add")]);
    }
    for (field, state) in states {
        let id = format!("renamed-{field}");
        wait_until_event_is(it, &id, "retrying");
        assert_contains(&first_error(it, &id), &format!("{field} would be lost"));
        assert_eq!(state_of(it, field), serde_json::from_str::<Value>(state).unwrap());
    }
    assert!(it.journal("renamed-").is_empty());
}

/// The later release has added `tier` and `owner.id`. Both entries run in one batch or in two.
pub(super) fn a_field_of_a_later_release_survives_a_rollback(it: &Deployment) {
    let owner = json!({"name": "Ann", "phone": "1", "id": u64::MAX});
    let state = json!({"cents": 5, "owner": owner, "lines": [], "tier": ["gold", null]});
    set_state(it, "later", &state.to_string());
    it.publish("ledger", ["later-1", "later-2"].map(|id| entry(id, "later", "add")));
    wait_until_event_is(it, "later-2", "settled");
    let expected = json!({"cents": 7, "owner": owner, "lines": [], "tier": ["gold", null]});
    assert_eq!(state_of(it, "later"), expected);
}

/// No field is absent, so `mobile` cannot be an old name.
pub(super) fn an_unknown_field_is_kept_and_reported(it: &Deployment) {
    let owner = json!({"name": "Ann", "phone": "2", "mobile": "1", "pager": null});
    set_state(it, "sparse", &json!({"cents": 5, "owner": owner, "lines": []}).to_string());
    it.publish("ledger", [entry("sparse", "sparse", "add")]);
    wait_until_event_is(it, "sparse", "settled");
    assert_eq!(state_of(it, "sparse"), json!({"cents": 6, "owner": owner, "lines": []}));
    let warns_of = |field: &str| {
        it.log("blue").lines().any(|line| line.contains(field) && line.contains("does not know"))
    };
    wait_until(PATIENCE, || warns_of("mobile"));
    assert!(!warns_of("pager"), "a field without a value needs no warning");
}

/// In each key, the second of three entries cannot be stored or decoded. The third must not overtake it.
pub(super) fn an_unstorable_result_pauses_the_key_of_a_ledger(it: &Deployment) {
    for (key, action, error) in [
        ("large", json!("grow"), "the limit is 262144"),
        ("fragile", json!("keep_fragile"), "fragile"),
        ("nan", json!("emit_nan"), "ratio"),
        ("wrong", json!(7), "action"),
    ] {
        let ids = [1, 2, 3].map(|number| format!("{key}-{number}"));
        let mut entries = ids.each_ref().map(|id| entry(id, key, "add"));
        entries[1]["data"]["action"] = action;
        it.publish("ledger", entries);
        wait_until_event_is(it, &ids[1], "paused");
        assert_contains(&first_error(it, &ids[1]), error);
        assert_eq!(state_of(it, key)["cents"], 1);
        assert!(it.steps(&ids[2]).is_empty());
    }
}

/// The handler replies with NaN, which JSON cannot carry.
pub(super) fn a_reply_is_encoded_only_if_a_caller_has_asked(it: &Deployment) {
    it.handle("jobs", [event("estimate.v1", "unasked", "unasked")]);
    assert_eq!(it.dead_letter("unasked"), None);

    let request = event("estimate.v1", "asked", "asked");
    it.post("/v1/topics/jobs/events?reply_from=jobs&wait_ms=50", &request);
    wait_until_event_is(it, "asked", "dead");
    assert_contains(it.dead_letter("asked").unwrap()["message"].as_str().unwrap(), "reply");
}

/// The first ack is refused by the node, and the second is too large to be sent to it.
pub(super) fn a_fan_out_above_the_limit_is_a_dead_letter_at_once(it: &Deployment) {
    for (id, n_copies) in [("fan-out", 110), ("flood", 1_000)] {
        let data = json!({"key": id, "n_copies": n_copies});
        it.publish("rows", [json!({"type": "row.v1", "id": id, "key": id, "data": data})]);
        wait_until_event_is(it, id, "dead");
        let dead_letter = it.dead_letter(id).unwrap();
        assert_eq!(dead_letter["reason"], "unstorable");
        assert_contains(dead_letter["message"].as_str().unwrap(), "1048576 bytes");
        assert_eq!(it.steps(id), ["start 1", "end"]);
    }
}

/// The handler of `row.v1` takes no tombstones, and the handler of `watched.v1` does.
pub(super) fn only_handlers_that_ask_for_tombstones_get_them(it: &Deployment) {
    let tombstone = |event_type: &str, id: &str| {
        let headers = [["kafka-tombstone", "true"]];
        json!({"type": event_type, "id": id, "key": "gone", "data_base64": "", "headers": headers})
    };
    let events = [
        tombstone("row.v1", "deleted-row"),
        tombstone("watched.v1", "deleted-watched"),
        event("watched.v1", "present-watched", "gone"),
    ];
    it.publish("rows", events);
    it.wait_until_settled("mirror");
    assert_eq!(wait_until_event_is(it, "deleted-row", "settled")["settled_as"], "skipped");
    assert!(it.steps("deleted-row").is_empty());
    assert_eq!(it.steps("deleted-watched"), ["tombstone"]);
    assert_eq!(it.steps("present-watched"), ["value"]);
}

/// The catch-all emits each payload twice: with its key, and with another key.
pub(super) fn a_copy_keeps_the_bytes_of_its_payload_and_of_its_key(it: &Deployment) {
    let encoding = json!(["kafka-key-encoding", "hex"]);
    let protobuf = json!(["content-type", "application/x-protobuf"]);
    let payloads = [
        // A message of Protobuf whose tag and length are white space, so that it is also a number of JSON.
        ("Cg00MDA2MzgxMzMzOTMx", json!([encoding, protobuf])),
        ("AP8=", json!([encoding])),
        // `{"data":[1.50, "]}\"\u00e9"]}`, which no writer of JSON would repeat.
        ("eyJkYXRhIjpbMS41MCwgIl19XCJcdTAwZTkiXX0=", json!([encoding])),
    ];
    let events = payloads.iter().zip(1..).map(|((payload, headers), number)| {
        let id = format!("bytes-{number}");
        json!({"type": "raw.v1", "id": id, "key": "002a", "data_base64": payload, "headers": headers})
    });
    it.publish("rows", events);
    it.wait_until_settled("mirror");
    assert_eq!(
        ["bytes-1", "bytes-2", "bytes-3"].map(|id| it.steps(id)),
        [["bytes"], ["bytes"], ["json"]]
    );

    let (same, other): (Vec<_>, Vec<_>) =
        copies(it).into_iter().partition(|it| it["key"] == "002a");
    let has_encoding = |copy: &Value| items(&copy["headers"]).contains(&encoding);
    assert_eq!(same.iter().map(has_encoding).collect::<Vec<_>>(), [true; 3]);
    assert_eq!(other.iter().map(has_encoding).collect::<Vec<_>>(), [false; 3]);
    assert_eq!([&same[0]["data_base64"], &same[1]["data_base64"]], [payloads[0].0, payloads[1].0]);
    let printed = it.cluster.printed("event show copies@4");
    assert_contains(&printed, r#"{"data":[1.50, "]}\"\u00e9"]}"#);
}
