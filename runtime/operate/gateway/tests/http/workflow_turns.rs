//! The node runs the workflow engine for a client that only replays: activations, their pages, and turns.

use serde_json::{Value, json};

use crate::common::{Served, pause};
use crate::leases::{LEASE, wait_for_group};
use crate::service::{Leased, Service, column};
use crate::{EVENTS, served};

const ACTIVATION: &str = "/v1/services/mail/activation";

fn plan() -> Value {
    let receives = json!([{"topic": "users", "type": "decide.v1"}]);
    json!({"state_version": 1, "handlers": [
        {"topic": "users", "type": "claim.v1", "cancellable": true, "workflow": {"receives": receives}},
        {"topic": "users", "type": "a.v1"},
    ]})
}

fn send(node: &Served, kind: &str, id: &str, data: &Value) {
    let event = json!({"type": kind, "key": "ann", "id": id, "data": data});
    assert_eq!(node.post_lines(EVENTS, &event.to_string()).status, 201);
}

/// Starts the run `c1`, and leases its first activation.
fn begin<'a>(node: &Served, mail: &Service<'a>) -> Leased<'a> {
    send(node, "claim.v1", "c1", &json!({"cents": 950}));
    mail.lease()
}

fn waiting(records: &Value, wait: &Value) -> Value {
    json!({"turn": {"records": records, "ending": "waiting", "wait": wait}})
}

fn decision(timeout_ms: u64) -> Value {
    json!({"name": "decision", "kind": "receive", "types": ["decide.v1"], "timeout_ms": timeout_ms})
}

fn nap() -> Value {
    json!({"name": "nap", "kind": "sleep", "timeout_ms": 0})
}

/// Waits until a run has this status, and returns its details.
#[track_caller]
fn run_with(node: &Served, id: &str, status: &str) -> Value {
    let read = || node.get(&format!("/v1/services/mail/run?key=ann&id={id}")).json();
    assert!((0..6_000).any(|_| read()["run"]["status"] == status || pause()), "{}", read());
    read()
}

/// All records or signals of an activation, and the number of further pages.
fn read_all(node: &Served, leased: &Leased<'_>, field: &str) -> (Vec<Value>, usize) {
    let activation = &leased.event["activation"];
    let mut items = activation[field].as_array().unwrap().clone();
    let mut next = activation[format!("next_{field}")].clone();
    let mut n_pages = 0;
    while !next.is_null() {
        let request = json!({"token": leased.event["token"], "page": next});
        let mut page = node.post(ACTIVATION, &request.to_string()).json();
        items.extend_from_slice(page[field].as_array().unwrap());
        next = page["next"].take();
        n_pages += 1;
    }
    (items, n_pages)
}

#[test]
fn a_run_steps_sleeps_receives_and_completes_through_a_follower() {
    let nodes = Served::start_cluster();
    let node = nodes.iter().find(|node| !node.admin.node().is_leader()).unwrap();
    let mail = Service::start(node, "mail", &plan());
    let first = begin(node, &mail);
    let activation = &first.event["activation"];
    assert_eq!([&activation["run"], &activation["input"]], [&json!("c1"), &json!({"cents": 950})]);
    let step = json!({"name": "mail", "result": "sent", "started_ms": 1, "duration_ms": 2});
    let record = json!({"token": first.event["token"], "step": step});
    assert_eq!(node.post("/v1/services/mail/steps", &record.to_string()).status, 200);
    first.report(waiting(&json!([{"name": "mail", "kind": "step"}]), &nap()));

    let woken = mail.lease();
    let records = &woken.event["activation"]["records"];
    assert_eq!(column(records, "name"), json!(["mail", "nap"]));
    assert_eq!(records[0]["value"], "sent");
    assert_eq!(woken.event["activation"]["key_prefix"], activation["key_prefix"]);
    woken.report(waiting(&json!([]), &decision(600_000)));

    send(node, "decide.v1", "d1", &json!(true));
    let signalled = mail.lease();
    let signal = &signalled.event["activation"]["signals"][0];
    let records = json!([{"name": "decision", "kind": "receive", "signal": signal["place"]}]);
    signalled.report(
        json!({"turn": {"records": records, "ending": "completed", "value": signal["data"]}}),
    );
    let run = run_with(node, "c1", "completed");
    assert_eq!(run["result"], true);
    assert_eq!(column(&run["timeline"], "name"), json!(["mail", "nap", "decision"]));
}

#[test]
fn a_client_only_decodes_queued_starts_and_never_sees_a_termination() {
    let node = served();
    let mail = Service::start(&node, "mail", &plan());
    begin(&node, &mail).report(waiting(&json!([]), &decision(600_000)));
    send(&node, "claim.v1", "c2", &json!(2));
    let queued = mail.lease();
    assert_eq!(queued.event["activation"], Value::Null);
    queued.report(json!({}));
    run_with(&node, "c2", "queued");

    let force = json!({"key": "ann", "run": "c1", "force": true});
    assert_eq!(node.post("/v1/services/mail/cancellations", &force.to_string()).status, 200);
    let request = json!({"client": {"id": "mail"}, "plan": plan(), "wait_ms": 30_000});
    let next = (0..10)
        .find_map(|_| node.post(LEASE, &request.to_string()).json()["events"].get(0).cloned());
    assert_eq!(next.unwrap()["activation"]["run"], "c2");
    assert_eq!(run_with(&node, "c1", "cancelled")["timeline"][0]["state"], "cancelled");
}

#[test]
fn a_lease_has_one_workflow_event_of_a_key_and_nothing_after_it() {
    let node = served();
    let mut plan = plan();
    plan["workers"] = 1.into();
    let mail = Service::start(&node, "mail", &plan);
    let kinds = ["a.v1", "claim.v1", "a.v1", "decide.v1"];
    let events = kinds.map(|kind| json!({"type": kind, "key": "ann", "data": 1}).to_string());
    assert_eq!(node.post_lines(EVENTS, &events.join("\n")).status, 201);
    for kind in kinds {
        let leased = mail.lease_up_to(4);
        assert_eq!(leased.len(), 1);
        assert_eq!(leased[0].event["type"], kind);
        let has_activation = leased[0].event["activation"].is_object();
        leased[0].report(if has_activation {
            waiting(&json!([]), &decision(600_000))
        } else {
            json!({})
        });
    }
    wait_for_group(&node, "lag", &json!(0));
}

#[test]
fn large_journals_and_buffers_come_in_pages() {
    let node = served();
    let mail = Service::start(&node, "mail", &plan());
    let large = |number: usize| json!(format!("{number} {}", "x".repeat(200_000)));
    for number in 0..8 {
        send(&node, "decide.v1", &format!("d{number}"), &large(number));
        mail.lease().report(json!({}));
    }
    let mut leased = begin(&node, &mail);
    let (signals, n_pages) = read_all(&node, &leased, "signals");
    assert_eq!(column(&json!(signals), "data"), (0..8).map(large).collect::<Value>());
    assert!(n_pages > 1);
    let receive = |(number, signal): (usize, &Value)| json!({"name": number.to_string(), "kind": "receive", "signal": signal["place"]});
    let records: Value = signals.iter().enumerate().map(receive).collect();
    // Their chunks exceed one ack, so the start returns after each checkpoint.
    let mut n_attempts = 0;
    while leased.event["type"] == "claim.v1" {
        n_attempts += 1;
        assert!(n_attempts < 10);
        leased.report(waiting(&records, &nap()));
        leased = mail.lease();
    }
    assert!(n_attempts > 1);
    let (mut records, n_pages) = read_all(&node, &leased, "records");
    assert_eq!(records.pop().unwrap()["name"], "nap");
    assert_eq!(column(&json!(records), "value"), (0..8).map(large).collect::<Value>());
    assert!(n_pages > 1);
    assert_eq!(leased.event["activation"]["signals"], json!([]));
    let request = json!({"token": leased.event["token"], "page": "r1"});
    assert_eq!(node.post(ACTIVATION, &request.to_string()).code(), "T0203");
}

#[test]
fn a_signal_that_fits_no_buffer_does_not_hide_an_earlier_one_for_good() {
    let node = served();
    let mail = Service::start(&node, "mail", &plan());
    begin(&node, &mail).report(waiting(&json!([]), &decision(600_000)));
    send(&node, "decide.v1", "small", &json!("small"));
    mail.lease().report(waiting(&json!([]), &decision(600_000)));
    send(&node, "decide.v1", "large", &json!("x".repeat(300_000)));
    let taken = json!([{"name": "decision", "kind": "receive", "signal": "event"}]);
    let next = json!({"name": "next", "kind": "receive", "types": ["decide.v1"]});
    mail.lease().report(waiting(&taken, &next));
    assert_eq!(column(&mail.lease().event["activation"]["signals"], "data"), json!(["small"]));
}

#[test]
fn a_cancellation_reaches_all_keys_of_a_large_ask_in_slices() {
    let node = served();
    let mail = Service::start(&node, "mail", &plan());
    let handler = json!({"topic": "jobs", "type": "job.v1", "cancellable": true});
    Service::start(&node, "jobs", &json!({"handlers": [handler]}));
    let keys: Vec<_> = (0..130).map(|number| number.to_string()).collect();
    let request =
        |key| json!({"service": "jobs", "topic": "jobs", "type": "job.v1", "key": key, "data": 1});
    let mut ask =
        json!({"name": "all", "kind": "ask", "service": "jobs", "types": ["job.v1"], "keys": keys});
    let mut new = ask.clone();
    new["requests"] = keys.iter().map(request).collect();
    begin(&node, &mail).report(waiting(&json!([]), &new));
    run_with(&node, "c1", "waiting");
    node.post("/v1/services/mail/cancellations", r#"{"key": "ann", "run": "c1"}"#);
    for is_first in [true, false] {
        let leased = mail.lease();
        assert_eq!(leased.event["activation"]["records"], json!([]));
        ask["cancel_requests"] = is_first.into();
        leased.report(waiting(&json!([]), &ask));
    }
    let record = mail.lease().event["activation"]["records"][0].take();
    assert_eq!(record["state"], "cancelled");
    assert_eq!(column(&record["answers"], "outcome"), json!(vec!["cancelled"; 130]));
}

#[test]
fn a_malformed_ack_is_rejected_and_can_be_corrected() {
    let node = served();
    let mail = Service::start(&node, "mail", &plan());
    begin(&node, &mail).report(waiting(&json!([]), &nap()));
    let leased = mail.lease();
    let done = json!({"ending": "completed"});
    for wrong in [
        json!({}),
        json!({"outcome": "skip"}),
        json!({"outcome": "retry", "turn": done}),
        json!({"turn": {"ending": "waiting"}}),
        json!({"turn": done, "cancel_timers": ["tidings.wake"]}),
        json!({"turn": done, "maps": {"tidings.run": {"clear": true}}}),
        waiting(&json!([]), &json!({"name": "b", "kind": "sleep"})),
        waiting(
            &json!([]),
            &json!({"name": "b", "kind": "ask", "service": "other", "keys": ["k"]}),
        ),
        waiting(&json!([{"name": "b", "kind": "sleep"}]), &decision(1)),
    ] {
        assert_eq!(leased.try_report(wrong.clone()).code(), "T0203", "{wrong}");
    }
    leased.report(json!({"turn": done}));
    run_with(&node, "c1", "completed");
}

#[test]
fn a_turn_that_contradicts_its_run_pauses_the_key_with_nothing_stored() {
    let node = served();
    let mail = Service::start(&node, "mail", &plan());
    let once = json!({"name": "a", "kind": "once"});
    begin(&node, &mail).report(waiting(&json!([once]), &decision(600_000)));
    send(&node, "decide.v1", "d1", &json!(1));
    let receive = |fields: Value| {
        let mut record = json!({"name": "decision", "kind": "receive"});
        record.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
        waiting(&json!([record]), &nap())
    };
    for (mut ack, error) in [
        (waiting(&json!([once]), &decision(1)), "used twice"),
        (waiting(&json!([{"name": "b", "kind": "step"}]), &decision(1)), "no recorded outcome"),
        (receive(json!({"timed_out": true})), "has not timed out"),
        (receive(json!({"signal": "7"})), "not available"),
    ] {
        ack["state"] = 1.into();
        mail.lease().report(ack);
        let paused = run_with(&node, "c1", "paused");
        assert!(paused["run"]["error"].as_str().unwrap().contains(error), "{paused}");
        assert_eq!(node.get("/v1/services/mail/state?key=ann").json()["version"], Value::Null);
        let resumed = node.post("/v1/services/mail/run/resume", r#"{"key": "ann"}"#);
        assert_eq!(resumed.json()["resumed"], true);
    }
    // These resume by themselves.
    for (ack, error) in [
        (waiting(&json!([]), &nap()), "without that wait"),
        (json!({"turn": {"ending": "completed"}}), "reached its end"),
        (json!({"outcome": "diverged", "error": "a new step"}), "a new step"),
    ] {
        mail.lease().report(ack);
        let has_error =
            || run_with(&node, "c1", "paused")["run"]["error"].as_str().unwrap().contains(error);
        assert!((0..6_000).any(|_| has_error() || pause()), "{error}");
    }
}

#[test]
fn a_last_step_is_durable_at_the_response_even_if_its_ack_is_refused() {
    let node = served();
    let mail = Service::start(&node, "mail", &plan());
    let with_step = |name: &str, wait: &Value| {
        let mut ack = waiting(&json!([{"name": name, "kind": "step"}]), wait);
        ack["turn"]["last_step"] =
            json!({"name": name, "result": 7, "started_ms": 1, "duration_ms": 2});
        ack
    };
    let timeline = || column(&node.get("/v1/services/mail/run?key=ann").json()["timeline"], "name");
    let first = begin(&node, &mail);
    assert_eq!(first.event["activation"]["steps_opened"], true);
    first.report(with_step("mail", &decision(600_000)));
    assert_eq!(timeline(), json!(["mail", "decision"]));

    send(&node, "decide.v1", "d1", &json!(true));
    mail.lease().report(with_step("pay", &nap()));
    let retried = mail.lease();
    assert_eq!(retried.event["activation"]["steps_opened"], Value::Null);
    let opening = json!({"token": retried.event["token"]}).to_string();
    assert_eq!(node.post("/v1/services/mail/steps/open", &opening).json()["steps"][0]["result"], 7);
}

#[test]
fn a_handler_without_a_credential_cancels_no_more_than_one_with_a_credential() {
    let node = served();
    let mail = Service::start(&node, "mail", &plan());
    for id in ["1", "2"] {
        send(&node, "a.v1", id, &json!(id));
    }
    let first = mail.lease();
    let request = json!({"key": "ann", "except": {"topic": "users", "offset": 0}});
    let cancelled = node.post("/v1/services/mail/cancellations", &request.to_string()).json();
    assert_eq!([&cancelled["cancelled"], &cancelled["refused"]], [0, 1], "{cancelled}");
    first.report(json!({}));
    assert_eq!(mail.lease().event["id"], "2");
}

#[test]
fn a_plan_cannot_take_over_part_of_a_workflow() {
    let node = served();
    for (pointer, value, error) in [
        ("/handlers/1/type", json!("decide.v1"), "cannot have another handler"),
        ("/handlers/0/workflow", json!({"keep_for_ms": 1}), "keep_for_ms is 1"),
        ("/state_version", Value::Null, "needs plan.state_version"),
    ] {
        let mut plan = plan();
        *plan.pointer_mut(pointer).unwrap() = value;
        let answer = node.post(LEASE, &json!({"plan": plan, "wait_ms": 0}).to_string());
        assert!(answer.text().contains(error), "{}", answer.text());
    }
}
