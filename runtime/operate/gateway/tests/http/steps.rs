//! The steps of a consumer over HTTP outlive its attempts and its dead letter.

use serde_json::{Value, json};
use tidings_types::limits::STEP_RESULT_BYTES_MAX;

use crate::common::{Answer, Served, pause};
use crate::leases::{LEASE, ONE_EVENT, REPORT, ack, leased, publish, report, wait_for_group};

const DEAD_LETTER: &str = "/v1/services/mail/dead/users/0";

pub(crate) fn open(node: &Served, token: &str) -> Value {
    node.post("/v1/services/mail/steps/open", &json!({"token": token}).to_string()).json()
}

pub(crate) fn record(node: &Served, token: &str, name: &str, result: &Value) -> Answer {
    let step = json!({"name": name, "result": result, "started_ms": 1, "duration_ms": 2});
    let request = json!({"token": token, "step": step});
    node.post("/v1/services/mail/steps", &request.to_string())
}

/// Makes the leased event a dead letter, edits it with this choice about its steps, and leases it again.
fn edit_and_redrive(node: &Served, token: &str, steps: &str) -> String {
    assert_eq!(node.post(REPORT, &report(token, json!({"outcome": "dead_letter"}))).status, 200);
    wait_for_group(node, "dead_letters", &json!(1));
    assert_eq!(node.get(DEAD_LETTER).json()["steps"][0]["result"], 7);
    let edit = |body: Value| {
        let headers = "content-type: application/json\r\n";
        node.ask("PUT", DEAD_LETTER, headers, &body.to_string()).status
    };
    assert_eq!(edit(json!({"data": 2})), 409);
    assert_eq!(edit(json!({"data": 2, "steps": steps})), 200);
    assert_eq!(
        node.post("/v1/services/mail/dead/redrive", r#"{"all":true}"#).json()["redriven"],
        1
    );
    leased(&node.post(LEASE, ONE_EVENT)).0
}

#[test]
fn a_step_stays_with_its_key_until_an_operator_discards_it() {
    let node = Served::start_in_memory();
    assert_eq!(node.post("/v1/topics", r#"{"name":"users"}"#).status, 201);
    publish(&node, &["ann"]);
    let (first, _) = leased(&node.post(LEASE, ONE_EVENT));
    let opened = open(&node, &first);
    assert_eq!(opened["steps"], json!([]));
    assert_eq!(record(&node, &first, "charge", &json!(7)).json(), json!({}));
    assert_eq!(record(&node, &first, "charge", &json!(8)).json()["step"]["result"], 7);
    let large = json!("x".repeat(STEP_RESULT_BYTES_MAX));
    assert_eq!(record(&node, &first, "print", &large).status, 413);
    assert_eq!(node.post(REPORT, &report(&first, json!({"outcome": "retry"}))).status, 200);
    assert_eq!(record(&node, &first, "print", &json!(1)).status, 410);

    let grant = node.post(LEASE, ONE_EVENT);
    assert_eq!(grant.json()["events"][0]["has_steps"], true);
    let kept = edit_and_redrive(&node, &leased(&grant).0, "keep");
    let again = open(&node, &kept);
    assert_eq!(again["steps"][0]["name"], "charge");
    assert_eq!(again["key_prefix"], opened["key_prefix"]);

    let discarded = edit_and_redrive(&node, &kept, "discard");
    let anew = open(&node, &discarded);
    assert_eq!(anew["steps"], json!([]));
    assert_ne!(anew["key_prefix"], opened["key_prefix"]);
    assert_eq!(node.post(REPORT, &ack(&discarded)).status, 200);
}

#[test]
fn an_attempt_keeps_its_steps_and_records_more_under_a_new_leader() {
    let nodes = Served::start_cluster();
    let node = &nodes[0];
    assert_eq!(node.post("/v1/topics", r#"{"name":"users"}"#).status, 201);
    publish(node, &["ann"]);
    let (token, _) = leased(&node.post(LEASE, ONE_EVENT));
    let recorded = |name: &str, result: u64| {
        let mut answers = (0..30).map(|_| record(node, &token, name, &json!(result)));
        answers.find(|it| it.status != 503).unwrap().json()
    };
    let opened = open(node, &token);
    assert_eq!(recorded("charge", 7), json!({}));

    let successor = nodes.iter().map(|it| it.admin.node()).rfind(|it| !it.is_leader()).unwrap();
    let transfer = || {
        nodes.iter().for_each(|it| it.admin.node().control().transfer_leadership(successor.id()));
        pause()
    };
    assert!((0..6_000).any(|_| successor.is_leader() || transfer()));
    assert_eq!(recorded("charge", 8)["step"]["result"], 7);
    assert_eq!(recorded("print", 1), json!({}));

    assert_eq!(node.post(REPORT, &report(&token, json!({"outcome": "retry"}))).status, 200);
    let again = open(node, &leased(&node.post(LEASE, ONE_EVENT)).0);
    assert_eq!([&again["steps"][0]["name"], &again["steps"][1]["name"]], ["charge", "print"]);
    assert_eq!(again["key_prefix"], opened["key_prefix"]);
}
