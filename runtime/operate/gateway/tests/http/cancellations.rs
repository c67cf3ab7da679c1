//! A client learns of a cancellation at once, its late ack does not count, and only entitled callers can cancel.

use serde_json::{Value, json};

use crate::common::Served;
use crate::frames::Worker;
use crate::leases::{LEASE, REPORT, ack, heartbeat, publish, wait_for_group};
use crate::roles::Person;
use crate::served;

const CANCEL: &str = "/v1/services/mail/cancellations";
const FIRST: &str = r#"{"topic":"users","offset":0}"#;

fn lease_request(is_cancellable: bool) -> String {
    let handler = json!({"topic": "users", "type": "a.v1", "cancellable": is_cancellable});
    json!({"plan": {"handlers": [handler]}, "wait_ms": 0, "lease_ms": 600_000}).to_string()
}

#[track_caller]
fn post_ok(node: &Served, path: &str, body: &str) -> Value {
    let answer = node.post(path, body);
    assert_eq!(answer.status, 200, "{}", answer.text());
    answer.json()
}

#[test]
fn the_holder_of_a_cancelled_event_gets_a_notice_and_its_key_waits_for_its_report() {
    let node = served();
    post_ok(&node, LEASE, &lease_request(false));
    publish(&node, &["ann", "ann"]);
    let mut worker = Worker::subscribe(&node, "");
    let event = worker.event();
    let token = event["token"].as_str().unwrap();

    let done = json!({"outcome": "cancelled", "cancelled": 1, "was_running": true, "refused": 0});
    assert_eq!(post_ok(&node, CANCEL, FIRST), done);
    let notice = worker.socket.read();
    assert_eq!(notice.head, json!({"notice": "cancel"}));
    assert_eq!(notice.body, json!({"service": "mail", "token": token}));
    assert_eq!(post_ok(&node, REPORT, &heartbeat(token))["cancelled"], json!([token]));
    assert_eq!(post_ok(&node, LEASE, &lease_request(false))["events"], json!([]));

    assert_eq!(post_ok(&node, REPORT, &ack(token))["cancelled"], Value::Null);
    assert_eq!(worker.event()["offset"], 1);
    assert_eq!(post_ok(&node, CANCEL, FIRST)["outcome"], "cancelled");
    assert_eq!(node.post(CANCEL, r#"{"topic":"users","offset":9}"#).status, 404);
    let metrics = node.get("/metrics");
    assert!(metrics.text().contains(r#"tidings_cancelled_events_total{service="mail"} 1"#));
}

#[test]
fn a_publisher_cancels_only_the_events_of_a_cancellable_handler() {
    let node = served();
    post_ok(&node, LEASE, &lease_request(false));
    post_ok(&node, "/v1/services/mail/pause", "{}");
    publish(&node, &["ann", "ann", "bob"]);
    let web = Person::with(&node, "web", json!({"publish": ["users"]}));
    let stranger = Person::with(&node, "stranger", json!({"publish": ["other"]}));
    let cancel = |who: &Person, body: &str| who.ask(&node, &format!("POST {CANCEL}"), body);
    let key = r#"{"key":"ann"}"#;

    // The refusal is the same for an event that does not exist.
    for body in [FIRST, r#"{"topic":"users","offset":9}"#] {
        assert_eq!(cancel(&web, body).code(), "T0329");
        assert_eq!(cancel(&stranger, body).code(), "T0218");
    }
    assert_eq!(cancel(&stranger, key).code(), "T0218");
    let refused =
        json!({"outcome": "too_late", "cancelled": 0, "was_running": false, "refused": 2});
    assert_eq!(cancel(&web, key).json(), refused);

    post_ok(&node, LEASE, &lease_request(true));
    assert_eq!(cancel(&web, r#"{"key":"ann","force":true}"#).status, 403);
    let spare = r#"{"key":"ann","except":{"topic":"users","offset":1}}"#;
    assert_eq!(cancel(&web, spare).json()["cancelled"], 1);
    wait_for_group(&node, "lag", &json!(2));
}
