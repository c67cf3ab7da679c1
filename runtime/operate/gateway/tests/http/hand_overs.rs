//! A client keeps its running events while the node of their lease drains or restarts.

use serde_json::{Value, json};

use crate::common::{Answer, Served, pause};
use crate::leases::{LEASE, publish, wait_for_group};
use crate::served;

const HANDED_OVER: &str = "T0319";

/// The request of a client with one worker and keyed state.
fn request(client: &str) -> Value {
    let handlers = json!([{"topic": "users", "type": "a.v1"}]);
    json!({
        "client": {"id": client, "drain_timeout_ms": 300_000},
        "plan": {"handlers": handlers, "workers": 1, "state_version": 1},
        "wait_ms": 0,
        "lease_ms": 600_000,
    })
}

#[track_caller]
fn lease(node: &Served, request: &Value) -> Value {
    let ask = |_| node.post(LEASE, &request.to_string()).json();
    (0..600).map(ask).find(|it| it["events"][0].is_object()).expect("no event has come")
}

/// The offset and the attempt of the only event, and whether it is resumed.
#[track_caller]
fn event(lease: &Value) -> Value {
    assert!(lease["events"][1].is_null(), "{lease}");
    let event = &lease["events"][0];
    json!([event["offset"], event["attempt"], event["is_resumed"] == true])
}

fn report(node: &Served, lease: &Value, body: &Value) -> Answer {
    node.post(&format!("/v1/leases/{}", lease["lease"].as_str().unwrap()), &body.to_string())
}

#[track_caller]
fn ack(node: &Served, lease: &Value, state: u64) {
    let offset = &lease["events"][0]["offset"];
    let outcome = json!({"topic": "users", "offset": offset, "outcome": "ack", "state": state});
    assert_eq!(report(node, lease, &json!({"outcomes": [outcome]})).json()["open"], 0);
}

/// Drains the node with this index, and sends heartbeats until it has handed the lease over.
#[track_caller]
fn hand_over(nodes: &[Served], idx: usize, lease: &Value) {
    let node = &nodes[idx];
    assert_eq!(node.post(&format!("/v1/nodes/n{}/drain", idx + 1), "{}").status, 202);
    let mut is_announced = false;
    let refusal = (0..6_000).find_map(|_| {
        let answer = report(node, lease, &json!({}));
        is_announced |= answer.json()["is_draining"] == true;
        (answer.status != 200 || pause()).then_some(answer)
    });
    assert_eq!(refusal.unwrap().code(), HANDED_OVER);
    assert!(is_announced);
}

#[test]
fn a_job_outlives_the_restart_of_a_lone_node() {
    let node = served();
    publish(&node, &["ann"]);
    let first = lease(&node, &request("a"));
    publish(&node, &["ann", "bob"]);

    let node = node.restart();
    assert_eq!(report(&node, &first, &json!({})).code(), HANDED_OVER);
    let other = lease(&node, &request("b"));
    assert_eq!(event(&other), json!([2, 1, false]), "the key ann waits for its client");
    ack(&node, &other, 1);

    // A grant that is given back stays handed over.
    let lost = lease(&node, &request("a"));
    assert_eq!(report(&node, &lost, &json!({"give_back": true})).status, 200);
    let resumed = lease(&node, &request("a"));
    assert_eq!(event(&resumed), json!([0, 1, true]));
    ack(&node, &resumed, 7);
    let next = lease(&node, &request("b"));
    assert_eq!(event(&next), json!([1, 1, false]));
    assert_eq!(next["events"][0]["state"]["value"], 7);
    ack(&node, &next, 8);
    wait_for_group(&node, "lag", &json!(0));
}

#[test]
fn a_job_of_a_stopping_client_follows_it_from_node_to_node() {
    let nodes = Served::start_cluster();
    let mut request = request("a");
    assert_eq!(nodes[0].post(LEASE, &request.to_string()).status, 200);
    publish(&nodes[0], &["ann"]);
    let mut current = lease(&nodes[0], &request);
    assert_eq!(nodes[0].post("/v1/clients/a", r#"{"state":"draining"}"#).status, 200);
    publish(&nodes[0], &["bob"]);

    request["only_resumed"] = true.into();
    for idx in 0..2 {
        hand_over(&nodes, idx, &current);
        assert_eq!(report(&nodes[2], &current, &json!({})).code(), HANDED_OVER);
        current = lease(&nodes[idx + 1], &request);
        assert_eq!(event(&current), json!([0, 1, true]));
    }
    ack(&nodes[2], &current, 1);
    wait_for_group(&nodes[2], "lag", &json!(1));
    assert_eq!(nodes[2].post(LEASE, &request.to_string()).json()["events"], json!([]));
}

#[test]
fn an_event_whose_state_has_changed_starts_again() {
    let node = served();
    publish(&node, &["ann"]);
    lease(&node, &request("a"));
    let node = node.restart();
    let json = "content-type: application/json\r\n";
    let edited = node.ask("PUT", "/v1/services/mail/state?key=ann", json, r#"{"state":5}"#);
    assert_eq!(edited.status, 200, "{}", edited.text());
    let restarted = lease(&node, &request("a"));
    assert_eq!(event(&restarted), json!([0, 1, false]));
    ack(&node, &restarted, 1);
}

#[test]
fn the_stop_of_a_client_frees_its_events_at_once() {
    let node = served();
    publish(&node, &["ann"]);
    lease(&node, &request("a"));
    let node = node.restart();
    assert_eq!(node.post("/v1/clients/a", r#"{"state":"stopped"}"#).status, 200);
    let mut other = request("b");
    other["wait_ms"] = 30_000.into();
    let taken = node.post(LEASE, &other.to_string()).json();
    assert_eq!(event(&taken), json!([0, 1, false]));
    ack(&node, &taken, 1);
}

#[test]
fn a_client_learns_that_a_held_event_is_cancelled_and_then_frees_its_key() {
    let node = served();
    publish(&node, &["ann"]);
    lease(&node, &request("a"));
    publish(&node, &["ann"]);
    let node = node.restart();
    let place = json!({"topic": "users", "offset": 0});
    assert_eq!(node.post("/v1/services/mail/cancellations", &place.to_string()).status, 200);
    let ask = |client: &str, field: &str| {
        let mut request = request(client);
        request[field] = json!([place]);
        request["only_resumed"] = true.into();
        node.post(LEASE, &request.to_string()).json()
    };
    assert_eq!(ask("b", "held")["cancelled"], Value::Null);
    assert_eq!(ask("a", "held")["cancelled"], json!([place]));
    ask("b", "released");
    assert_eq!(node.post(LEASE, &request("c").to_string()).json()["events"], json!([]));

    ask("a", "released");
    let mut other = request("c");
    other["wait_ms"] = 30_000.into();
    assert_eq!(event(&node.post(LEASE, &other.to_string()).json()), json!([1, 1, false]));
}

#[test]
fn a_job_pauses_its_key_if_the_next_release_takes_its_type_from_another_topic() {
    let node = served();
    publish(&node, &["ann"]);
    let first = lease(&node, &request("a"));
    let steps = format!("/v1/leases/{}/steps", first["lease"].as_str().unwrap());
    node.post(&format!("{steps}/open"), r#"{"topic":"users","offset":0}"#);
    let step = json!({"name": "charge", "result": 1, "started_ms": 1, "duration_ms": 1});
    let record = json!({"topic": "users", "offset": 0, "step": step});
    assert_eq!(node.post(&steps, &record.to_string()).status, 200);
    let retry = json!({"topic": "users", "offset": 0, "outcome": "retry"});
    assert_eq!(report(&node, &first, &json!({"outcomes": [retry]})).status, 200);

    let node = node.restart();
    node.post("/v1/topics", r#"{"name":"other"}"#);
    let mut next = request("b");
    next["plan"]["handlers"] =
        json!([{"topic": "users", "type": "b.v1"}, {"topic": "other", "type": "a.v1"}]);
    assert_eq!(node.post(LEASE, &next.to_string()).status, 200);
    // The node refuses until it knows that no instance handles the old type any more.
    let forget = || node.post("/v1/services/mail/forget", r#"{"topic":"users","type":"a.v1"}"#);
    assert!((0..6_000).any(|_| forget().status == 200 || pause()), "{}", forget().text());
    let is_paused = || {
        node.post(LEASE, &next.to_string());
        node.get("/v1/services/mail").json()["paused_events"] == 1
    };
    assert!((0..600).any(|_| is_paused() || pause()));
}

#[test]
fn a_held_job_that_starts_cancelling_is_interrupted_when_it_resumes() {
    let node = served();
    publish(&node, &["ann"]);
    let place = json!({"topic": "users", "offset": 0});
    let steps_of = |lease: &Value| format!("/v1/leases/{}/steps", lease["lease"].as_str().unwrap());
    let open = |node: &Served, lease: &Value| {
        node.post(&format!("{}/open", steps_of(lease)), &place.to_string()).json()
    };
    let first = lease(&node, &request("a"));
    open(&node, &first);
    let mut record = place.clone();
    record["step"] = json!({"name": "charge", "result": 1, "started_ms": 1, "duration_ms": 1});
    assert_eq!(node.post(&steps_of(&first), &record.to_string()).status, 200);

    let node = node.restart();
    let cancelled = node.post("/v1/services/mail/cancellations", &place.to_string());
    assert_eq!(cancelled.json()["outcome"], "cancelling");
    let resumed = lease(&node, &request("a"));
    assert_eq!(event(&resumed), json!([0, 1, true]));
    let is_told = || report(&node, &resumed, &json!({})).json()["cancelled"] == json!([place]);
    assert!((0..6_000).any(|_| is_told() || pause()));
    ack(&node, &resumed, 7);
    assert_eq!(open(&node, &lease(&node, &request("a")))["cancelling"], true);
}
