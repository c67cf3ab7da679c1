//! Operators see which events of a client run and how far they are, and why the other events wait.

use serde_json::{Value, json};

use crate::common::{Served, pause};
use crate::leases::{LEASE, ONE_EVENT, REPORT, ack, leased, publish, report};

const WORK: &str = "/v1/services/mail/work";

/// Waits until the part of a response at a JSON pointer has a value, and returns the response.
#[track_caller]
fn wait_for(node: &Served, path: &str, pointer: &str, expected: &Value) -> Value {
    for _ in 0..6_000 {
        let found = node.get(path).json();
        if found.pointer(pointer) == Some(expected) {
            return found;
        }
        pause();
    }
    panic!("{pointer} is not {expected}: {}", node.get(path).text());
}

#[test]
fn a_leased_event_runs_and_its_key_waits_for_it() {
    let node = Served::start_in_memory();
    assert_eq!(node.post("/v1/topics", r#"{"name":"users"}"#).status, 201);
    publish(&node, &["ann", "ann"]);
    let (token, _) = leased(&node.post(LEASE, ONE_EVENT));
    let progress = json!({"done": 3, "total": 4, "message": "pages"});
    let running = json!({"token": token, "for_ms": 0, "progress": progress, "step": "zip"});
    assert_eq!(node.post(REPORT, &json!({"running": [running]}).to_string()).status, 200);

    let work = wait_for(&node, WORK, "/items/0/progress", &progress);
    assert_eq!(work["counts"], json!({"running": 1, "waiting": 1, "failed": 0}));
    let first = &work["items"][0];
    assert_eq!([&first["state"], &first["instance"], &first["step"]], ["running", "i1", "zip"]);
    let wait = &work["items"][1]["waits_for"];
    assert_eq!(wait["text"], "users@0, an earlier event of its key, which is running");
    assert_eq!((&wait["topic"], &wait["offset"]), (&json!("users"), &json!(0)));
    let history = node.get("/v1/topics/users/events/0").json();
    let group = &history["services"][0];
    assert_eq!((&group["state"], &group["progress"]), (&json!("running"), &progress));
    assert_eq!(history["note"], "");
    let tree = node.get("/v1/supervisors/mail").json();
    assert_eq!(tree[0]["children"][0]["running"]["offset"], 0, "{tree}");

    let without_progress = json!({"running": [{"token": token, "step": "mail"}]});
    assert_eq!(node.post(REPORT, &without_progress.to_string()).status, 200);
    let work = wait_for(&node, WORK, "/items/0/step", &json!("mail"));
    assert_eq!(work["items"][0]["progress"], progress);

    assert_eq!(node.post(REPORT, &ack(&token)).status, 200);
    let (token, _) = leased(&node.post(LEASE, ONE_EVENT));
    let dead = report(&token, json!({"outcome": "dead_letter", "error": "no address"}));
    assert_eq!(node.post(REPORT, &dead).status, 200);
    wait_for(&node, &format!("{WORK}?state=failed"), "/items/0/error", &json!("no address"));
    let done = wait_for(&node, &format!("{WORK}?state=done"), "/items/0/offset", &json!(0));
    assert_eq!(done["counts"], json!({"running": 0, "waiting": 0, "failed": 1}));
    assert!(done["items"][0]["duration_ms"].is_u64(), "{done}");
    let results = node.get("/v1/topics/users/results?offsets=0,1").json();
    let of_mail = |idx: usize, field: &str| results[idx]["services"][0][field].clone();
    assert_eq!([of_mail(0, "settled_as"), of_mail(1, "state")], ["handled", "dead"]);
    assert_eq!(node.get("/v1/topics/users/results?offsets=x").status, 400);
}

#[test]
fn a_job_shows_the_start_of_its_step_and_keeps_its_attempt_when_it_is_cancelled() {
    let node = Served::start_in_memory();
    assert_eq!(node.post("/v1/topics", r#"{"name":"users"}"#).status, 201);
    publish(&node, &["ann"]);
    let (token, _) = leased(&node.post(LEASE, ONE_EVENT));
    let running = json!({"token": token, "for_ms": 90_000, "step": "zip", "step_started_ms": 7});
    let heartbeat = json!({"running": [running]}).to_string();
    assert_eq!(node.post(REPORT, &heartbeat).status, 200);
    wait_for(&node, "/v1/topics/users/events/0", "/services/0/step_started_ms", &json!(7));

    let event = r#"{"topic":"users","offset":0}"#;
    assert_eq!(node.post("/v1/services/mail/cancellations", event).status, 200);
    let is_told = || !node.post(REPORT, &heartbeat).json()["cancelled"].is_null();
    assert!((0..6_000).any(|_| is_told() || pause()));
    assert_eq!(node.post(REPORT, &report(&token, json!({"outcome": "release"}))).status, 200);
    let work = wait_for(&node, WORK, "/items/0/attempt", &json!(1));
    let item = &work["items"][0];
    assert_eq!([&item["state"], &item["instance"]], ["cancelled", "i1"]);
    assert!(item["duration_ms"].as_u64() >= Some(90_000), "{item}");
}

#[test]
fn a_redriven_event_that_fails_again_shows_its_error() {
    let node = Served::start_in_memory();
    assert_eq!(node.post("/v1/topics", r#"{"name":"users"}"#).status, 201);
    publish(&node, &["ann"]);
    let (token, _) = leased(&node.post(LEASE, ONE_EVENT));
    let dead = report(&token, json!({"outcome": "dead_letter", "error": "no address"}));
    assert_eq!(node.post(REPORT, &dead).status, 200);
    wait_for(&node, WORK, "/items/0/state", &json!("dead"));
    let which = r#"{"events":[{"topic":"users","offset":0}]}"#;
    assert_eq!(node.post("/v1/services/mail/dead/redrive", which).status, 200);

    let (token, _) = leased(&node.post(LEASE, ONE_EVENT));
    let retry =
        report(&token, json!({"outcome": "retry", "error": "no server", "delay_ms": 3_600_000}));
    assert_eq!(node.post(REPORT, &retry).status, 200);
    wait_for(&node, WORK, "/items/0/error", &json!("no server"));
    wait_for(&node, WORK, "/items/0/waits_for/text", &json!("the end of a retry delay"));
    assert_eq!(node.get(WORK).json()["counts"], json!({"running": 0, "waiting": 0, "failed": 1}));
    let group = node.get("/v1/services/mail").json();
    assert_eq!((&group["retrying"], &group["last_error"]), (&json!(1), &json!("no server")));
    let problem = &node.get("/v1/status").json()["problems"][0];
    assert_eq!([&problem["kind"], &problem["error"]], ["retrying", "no server"]);
}
