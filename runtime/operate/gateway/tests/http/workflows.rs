//! A node fires a workflow's timers and cancels its runs. These tests play a client that stores its runs itself.

use serde_json::{Value, json};
use tidings_types::limits::KEY_CANCELLATIONS_MAX;
use tidings_types::workflow::{
    PARENT_HEADER, WORKFLOW_ANSWERS_TYPE, WORKFLOW_ASK_TYPE, WORKFLOW_TIMER_TYPE, padded, token,
};

use crate::common::{Answer, Served, pause};
use crate::leases::{LEASE, publish, wait_for_group};
use crate::roles::Person;
use crate::service::{Leased, Service, stateless};
use crate::{EVENTS, served};

const CANCEL: &str = "/v1/services/mail/cancellations";

/// `claim.v1` and `audit.v1` start workflows, `decide.v1` is a signal, and `a.v1` has an ordinary handler.
fn plan() -> Value {
    let signal = json!({"topic": "users", "type": "decide.v1"});
    json!({"state_version": 1, "handlers": [
        {"topic": "users", "type": "claim.v1", "cancellable": true, "workflow": {"receives": [signal]}},
        signal,
        {"type": WORKFLOW_TIMER_TYPE, "on_max_attempts": "pause_key"},
        {"type": WORKFLOW_ANSWERS_TYPE},
        {"topic": "users", "type": "audit.v1", "workflow": {}},
        {"topic": "users", "type": "a.v1", "cancellable": true},
    ]})
}

fn send(node: &Served, kind: &str, id: &str, parent: Option<&str>) {
    let headers: Vec<_> = parent.iter().map(|&token| [PARENT_HEADER, token]).collect();
    let event = json!({"type": kind, "key": "ann", "id": id, "data": 1, "headers": headers});
    assert_eq!(node.post_lines(EVENTS, &event.to_string()).status, 201);
}

fn run(id: &str, state: &str) -> Value {
    json!({
        "id": id, "workflow": "claim.v1", "topic": "users", "seed": "s", "state": state,
        "input": {"json": "1"}, "started_ms": 1,
    })
}

/// Stores the runs `open`, `done`, and the queued runs `q0`, `q1` and so on, with an ack that has these `fields`.
fn store_runs(node: &Served, mail: &Service<'_>, n_queued: u64, mut fields: Value) {
    let mut runs = json!({token("done"): run("done", "completed")});
    let mut queue = json!({});
    for number in 0..n_queued {
        let id = format!("q{number}");
        runs[token(&id)] = run(&id, "queued");
        queue[padded(number)] = json!({"run": token(&id)});
    }
    fields["maps"] = json!({
        "tidings.run": {"set": {"run": run("open", "open")}},
        "tidings.runs": {"set": runs},
        "tidings.queue": {"set": queue},
    });
    send(node, "claim.v1", "open", None);
    mail.lease().report(fields);
    let is_stored = || node.get("/v1/services/mail/state?key=ann").status == 200;
    assert!((0..6_000).any(|_| is_stored() || pause()));
}

fn cancel(node: &Served, body: &Value) -> Answer {
    node.post(CANCEL, &body.to_string())
}

fn cancel_run(node: &Served, id: &str) -> Value {
    cancel(node, &json!({"key": "ann", "run": id})).json()["outcome"].take()
}

fn timer(id: &str) -> String {
    format!("tidings.cancel:{}", token(id))
}

fn pending(leased: &Leased<'_>) -> Value {
    leased.event["state"]["cancellations"].clone()
}

fn is_interrupted(node: &Served, leased: &Leased<'_>) -> bool {
    let heartbeat = json!({"running": [{"token": leased.event["token"]}]});
    node.post(&leased.report_path, &heartbeat.to_string()).json()["cancelled"].is_array()
}

#[test]
fn a_running_start_is_redelivered_with_its_cancellation_through_any_node() {
    let nodes = Served::start_cluster();
    let node = nodes.iter().find(|it| !it.admin.node().is_leader()).unwrap();
    let mail = Service::start(node, "mail", &plan());
    send(node, "claim.v1", "c1", None);
    let first = mail.lease();
    assert_eq!(pending(&first), Value::Null);
    assert_eq!(
        cancel(node, &json!({"topic": "users", "id": "c1"})).json()["outcome"],
        "cancelling"
    );
    assert!((0..6_000).any(|_| is_interrupted(node, &first) || pause()));
    first.report(json!({"outcome": "release"}));

    let again = mail.lease();
    assert_eq!([&again.event["id"], &again.event["attempt"]], [&json!("c1"), &json!(1)]);
    assert_eq!(pending(&again), json!([timer("c1")]));
    // A repeat neither interrupts the compensation nor voids its ack.
    assert_eq!(cancel_run(node, "c1"), "cancelling");
    again.report(json!({}));
    let fired = mail.lease();
    assert_eq!(fired.event["type"], WORKFLOW_TIMER_TYPE);
    assert_eq!(fired.event["data"]["name"], timer("c1"));
    fired.report(json!({}));
    publish(node, &["ann"]);
    let next = mail.lease();
    assert_eq!(pending(&next), Value::Null);
    next.report(json!({}));
}

#[test]
fn a_lease_brings_its_keys_open_run() {
    let node = served();
    let mail = Service::start(&node, "mail", &plan());
    store_runs(&node, &mail, 0, json!({}));
    publish(&node, &["ann"]);
    let leased = mail.lease();
    assert_eq!(leased.event["state"]["open_run"], run("open", "open"));
    leased.report(json!({"maps": {"tidings.run": {"remove": ["run"]}}}));
    publish(&node, &["ann"]);
    let next = mail.lease();
    assert_eq!(next.event["state"].get("open_run"), None);
    next.report(json!({}));
}

#[test]
fn a_cancellation_ends_its_runs_backoff_or_pause() {
    let node = served();
    let mail = Service::start(&node, "mail", &plan());
    store_runs(&node, &mail, 0, json!({"timers": {"tidings.wake": 0}}));
    mail.lease().report(json!({"outcome": "retry", "delay_ms": 600_000, "error": "down"}));
    wait_for_group(&node, "retrying", &json!(1));
    let web = Person::with(&node, "web", json!({"publish": ["users"]}));
    let asked = web.ask(&node, &format!("POST {CANCEL}"), r#"{"key":"ann","run":"open"}"#);
    assert_eq!(asked.json()["outcome"], "cancelling");

    let retried = mail.lease();
    assert_eq!(pending(&retried), json!([timer("open")]));
    retried.report(json!({"outcome": "unstorable", "error": "a repeated name"}));
    wait_for_group(&node, "paused_events", &json!(1));
    assert_eq!(cancel(&node, &json!({"key": "ann", "run": "open", "force": true})).status, 200);
    let resumed = mail.lease();
    assert_eq!(resumed.event["data"]["name"], "tidings.wake");
    assert_eq!(pending(&resumed)[1], format!("tidings.terminate:{}", token("open")));
    resumed.report(json!({}));
}

#[test]
fn cancelling_a_key_reaches_all_its_runs_and_settles_only_ordinary_events() {
    let node = served();
    let mail = Service::start(&node, "mail", &plan());
    store_runs(&node, &mail, 1, json!({}));
    send(&node, "decide.v1", "signal", None);
    let signal = mail.lease();
    publish(&node, &["ann"]);
    send(&node, "claim.v1", "new", None);
    assert_eq!(cancel_run(&node, "done"), "too_late");
    assert_eq!(cancel(&node, &json!({"key": "ann", "run": "unknown"})).status, 404);
    assert_eq!(
        cancel(&node, &json!({"topic": "users", "id": "signal", "force": true})).status,
        409
    );
    assert_eq!(cancel_run(&node, "q0"), "cancelling");
    assert!(!is_interrupted(&node, &signal));

    assert_eq!(cancel(&node, &json!({"key": "ann"})).json()["cancelled"], 4);
    signal.report(json!({}));
    for id in ["signal", "new"] {
        let leased = mail.lease();
        assert_eq!(leased.event["id"], id);
        assert_eq!(pending(&leased), json!(["q0", "open", "new"].map(timer)));
        leased.report(json!({}));
    }
}

#[test]
fn a_repeated_cancellation_reaches_a_run_until_it_is_raised() {
    let node = served();
    let mail = Service::start(&node, "mail", &plan());
    for (stage, expected) in [("raised", Value::Null), ("requested", json!([timer("open")]))] {
        let mut open = run("open", "open");
        open["cancellation"] = stage.into();
        send(&node, "decide.v1", stage, None);
        mail.lease().report(json!({"maps": {"tidings.run": {"set": {"run": open}}}}));
        wait_for_group(&node, "lag", &json!(0));
        assert_eq!(cancel_run(&node, "open"), "cancelling");
        publish(&node, &["ann"]);
        let next = mail.lease();
        assert_eq!(pending(&next), expected);
        next.report(json!({}));
    }
}

#[test]
fn a_parent_cancels_only_its_own_cancellable_children() {
    let node = served();
    let mail = Service::start(&node, "mail", &plan());
    assert_eq!(node.post("/v1/services/mail/pause", "{}").status, 200);
    send(&node, "a.v1", "request", Some("p1"));
    send(&node, "a.v1", "unrelated", None);
    send(&node, "claim.v1", "c1", Some("p1"));
    send(&node, "claim.v1", "c2", Some("p2"));
    send(&node, "audit.v1", "audit", Some("p2"));
    let web = Person::with(&node, "web", json!({"publish": ["users"]}));
    let ask = |body: Value| web.ask(&node, &format!("POST {CANCEL}"), &body.to_string());
    for (parent, counts) in [("p1", [2, 0]), ("p2", [1, 1]), ("p3", [0, 0])] {
        let result = ask(json!({"key": "ann", "parent": parent})).json();
        assert_eq!(json!([result["cancelled"], result["refused"]]), json!(counts), "{parent}");
    }
    assert_eq!(ask(json!({"key": "ann", "run": "audit"})).code(), "T0329");
    assert_eq!(node.post("/v1/services/mail/resume", "{}").status, 200);
    let next = mail.lease();
    assert_eq!(next.event["id"], "unrelated");
    assert_eq!(pending(&next), json!(["tidings.cancel:p1", timer("c2")]));
    next.report(json!({}));
}

#[test]
fn a_long_queue_is_cancelled_in_batches_or_reports_what_is_left() {
    let node = served();
    let mail = Service::start(&node, "mail", &plan());
    store_runs(&node, &mail, 19, json!({}));
    let stuck = cancel(&node, &json!({"key": "ann"}));
    assert!(stuck.text().contains("4 of the requested runs"), "{}", stuck.text());
    assert_eq!(cancel(&node, &json!({"key": "ann", "run": "q9"})).status, 409);
    let handle = |n_timers: usize| -> Vec<Value> {
        let handle_one = |_| {
            let fired = mail.lease();
            fired.report(json!({"timers": {"tidings.expiry": 600_000}}));
            fired.event["data"]["name"].clone()
        };
        (0..n_timers).map(handle_one).collect()
    };
    let names = handle(KEY_CANCELLATIONS_MAX);
    assert!(names[..8].contains(&timer("q18").into()));
    assert!(names[8..].contains(&timer("open").into()));
}

#[test]
fn a_workflows_ask_has_its_own_answers_type_and_outlasts_a_cancellation() {
    let node = served();
    let mail = Service::start(&node, "mail", &plan());
    let handlers = json!([{"topic": "stock", "type": "a.v1", "cancellable": true}]);
    let stock = Service::start(&node, "stock", &json!({"handlers": handlers}));
    let request =
        json!({"service": "stock", "topic": "stock", "type": "a.v1", "key": "a", "data": 1});
    let ask = json!({"type": WORKFLOW_ASK_TYPE, "timeout_ms": 600_000, "requests": [request]});
    store_runs(&node, &mail, 0, json!({"asks": [ask]}));
    assert_eq!(cancel(&node, &json!({"key": "ann"})).json()["cancelled"], 1);
    mail.lease().report(json!({}));
    stock.lease().report(json!({"reply": 7}));
    let answers = mail.lease();
    assert_eq!(answers.event["type"], WORKFLOW_ANSWERS_TYPE);
    assert_eq!(answers.event["answers"]["items"][0]["reply"], 7);
    answers.report(json!({}));
}

#[test]
fn a_version_without_workflows_leaves_runs_and_their_timers_alone() {
    let node = served();
    let mail = Service::start(&node, "mail", &plan());
    store_runs(&node, &mail, 0, json!({}));
    let handlers = json!([{"topic": "users", "type": "a.v1"}, {"type": "tidings.timer.v1"}]);
    let older = Service::start(&node, "mail", &json!({"state_version": 1, "handlers": handlers}));
    publish(&node, &["ann"]);
    let ordinary = older.lease();
    assert!(
        ordinary.try_report(json!({"timers": {"tidings.wake": 0}})).text().contains("reserved")
    );
    ordinary.report(json!({"delete_state": true}));
    wait_for_group(&node, "lag", &json!(0));
    assert_eq!(cancel_run(&node, "open"), "cancelling");
    wait_for_group(&node, "lag", &json!(1));
    publish(&node, &["bob"]);
    let next = older.lease();
    assert_eq!(next.event["key"], "bob");
    next.report(json!({}));
    let fired = mail.lease();
    assert_eq!(fired.event["data"]["name"], timer("open"));
    fired.report(json!({}));

    let reset = node.post("/v1/services/mail/state/reset", "{}");
    assert!(reset.text().contains("workflows, so it cannot replay"), "{}", reset.text());
}

#[test]
fn a_rejected_plan_names_the_fix() {
    let node = served();
    let rejects = |plan: &Value, fix: &str| {
        let answer = node.post(LEASE, &json!({"plan": plan, "wait_ms": 0}).to_string());
        assert!(answer.status >= 400 && answer.text().contains(fix), "{}", answer.text());
    };
    for (idx, missing) in [(1, "decide.v1"), (3, WORKFLOW_ANSWERS_TYPE)] {
        let mut plan = plan();
        plan["handlers"].as_array_mut().unwrap().remove(idx);
        rejects(&plan, missing);
    }
    Service::start(&node, "mail", &stateless("users"));
    rejects(&plan(), "the workflow in a service with a new name");
}
