//! Operators and callers see workflow runs, which these tests store as a library would.

use std::thread;

use serde_json::{Value, json};
use tidings_types::workflow::{
    EXPIRY_MAP, FAILED_MAP, JOURNAL_MAP, OPEN_RUN_MAP, QUEUE_MAP, RUNS_MAP, SIGNALS_MAP,
    WAKE_TIMER, WORKFLOW_ANSWERS_TYPE, WORKFLOW_ASK_TYPE, WORKFLOW_TIMER_TYPE, journal_prefix,
    padded, token,
};

use crate::common::{Served, pause};
use crate::leases::wait_for_group;
use crate::roles::Person;
use crate::service::{Service, column, stateless};
use crate::{EVENTS, served};

const MAIL: &str = "/v1/services/mail";

fn service(node: &Served) -> Service<'_> {
    let signal = json!({"topic": "decisions", "type": "decide.v1"});
    let start = json!({"topic": "users", "type": "a.v1", "workflow": {"receives": [signal]}});
    let handlers =
        json!([start, signal, {"type": WORKFLOW_TIMER_TYPE}, {"type": WORKFLOW_ANSWERS_TYPE}]);
    Service::start(node, "mail", &json!({"state_version": 1, "handlers": handlers}))
}

/// A run's key is the first character of its ID.
fn start_event(id: &str) -> String {
    json!({"type": "a.v1", "key": id[..1], "id": id, "data": "Zoe"}).to_string()
}

fn start(node: &Served, id: &str) {
    assert_eq!(node.post(EVENTS, &start_event(id)).status, 201);
}

fn run(id: &str, state: &str) -> Value {
    json!({
        "id": id, "workflow": "a.v1", "topic": "users", "seed": "", "state": state, "started_ms": 1,
        "input": {"json": "\"Zoe\""},
    })
}

fn waiting(id: &str, kind: &str) -> Value {
    let mut run = run(id, "open");
    run["wait"] = json!({"name": "decision", "kind": kind, "started_ms": 7, "types": ["decide.v1"], "token": id});
    run
}

fn opening(run: &Value) -> Value {
    json!({"maps": {OPEN_RUN_MAP: {"set": {"run": run}}}})
}

fn completion(id: &str) -> Value {
    let mut run = run(id, "completed");
    run["result"] = "Zoe is paid".into();
    let expiry = format!("{}/{}/{}", padded(9), token(id), padded(0));
    json!({"maps": {
        OPEN_RUN_MAP: {"remove": ["run"]}, RUNS_MAP: {"set": {token(id): run}}, EXPIRY_MAP: {"set": {expiry: "run"}},
    }})
}

fn commit(node: &Served, mail: &Service<'_>, id: &str, ack: Value) {
    start(node, id);
    mail.lease().report(ack);
    wait_for_group(node, "lag", &json!(0));
}

fn result_path(id: &str) -> String {
    format!("{MAIL}/run/result?key={}&id={id}", &id[..1])
}

/// Each run's ID and status, over all pages.
fn listed(node: &Served, query: &str) -> String {
    let mut runs = Vec::new();
    let mut cursor = Some(String::new());
    while let Some(from) = cursor {
        let page = node.get(&format!("{MAIL}/runs?cursor={from}&{query}")).json();
        runs.extend(
            page["runs"]
                .as_array()
                .unwrap()
                .iter()
                .map(|it| format!("{} {}", it["id"], it["status"])),
        );
        cursor = page["cursor"].as_str().map(str::to_owned);
    }
    runs.join(", ").replace('"', "")
}

#[track_caller]
fn wait_for_list(node: &Served, query: &str, expected: &str) {
    assert!(
        (0..1_000).any(|_| listed(node, query) == expected || pause()),
        "{}",
        listed(node, query)
    );
}

fn problem(node: &Served, kind: &str) -> Option<Value> {
    node.get("/v1/status").json()["problems"]
        .as_array()
        .unwrap()
        .iter()
        .find(|it| it["kind"] == kind)
        .cloned()
}

#[test]
fn lists_and_counts_cover_stored_runs_and_unhandled_starts() {
    let node = served();
    let mail = service(&node);
    let mut ack = opening(&waiting("a1", "receive"));
    ack["maps"][RUNS_MAP] =
        json!({"set": {token("a2"): run("a2", "queued"), token("a0"): run("a0", "failed")}});
    ack["maps"][QUEUE_MAP] = json!({"set": {padded(0): {"run": token("a2")}}});
    ack["maps"][FAILED_MAP] = json!({"set": {token("a0"): null}});
    commit(&node, &mail, "a1", ack);
    commit(&node, &mail, "c1", completion("c1"));
    start(&node, "b1");
    let _running = mail.lease();
    start(&node, "b2");
    start(&node, "a3");
    let all = "a1 waiting, a2 queued, a3 queued, a0 failed, b1 running, b2 queued, c1 completed";
    for (query, expected) in [
        ("", all),
        ("limit=1", all),
        ("limit=3&workflow=a.v1", all),
        ("workflow=b.v1", ""),
        ("status=failed,running", "a0 failed, b1 running"),
        ("status=open&key=a", "a1 waiting, a2 queued, a3 queued"),
        ("prefix=b", "b1 running, b2 queued"),
    ] {
        assert_eq!(listed(&node, query), expected, "{query}");
    }
    assert_eq!(node.get(&format!("{MAIL}/runs?status=done")).status, 400);
    for (key, id) in [("a", "a1"), ("b", "b1"), ("c", "c1")] {
        let shown = node.get(&format!("{MAIL}/run?key={key}")).json();
        assert_eq!([&shown["run"]["id"], &shown["input"]], [id, "Zoe"]);
    }
    assert_eq!(node.get("/v1/events/a1").json()["services"][0]["run_status"], "waiting");
    let counts = json!({"open": 1, "queued": 1, "failed": 1, "finished": 2});
    assert_eq!(node.get("/v1/status").json()["runs"], counts);
    assert!(node.get("/metrics").text().contains("tidings_service_open_runs{service=\"mail\"} 1"));
    assert_eq!(
        problem(&node, "failed_runs").unwrap()["command"],
        "tidings workflow ls mail --status failed"
    );

    let erased =
        node.post("/v1/erasures", r#"{"keys":["a"],"topics":["*"],"discard_unhandled":true}"#);
    assert!(erased.status < 300, "{}", erased.text());
    wait_for_group(&node, "runs", &json!({"open": 0, "queued": 0, "failed": 0, "finished": 1}));
}

#[test]
fn a_timeline_has_the_journal_and_the_wait_and_hides_values_from_viewers() {
    let node = served();
    let mail = service(&node);
    let step = |name: &str, outcome: &str, value: Value| json!([{"name": name, "kind": "step", "outcome": outcome, "started_ms": 2, "duration_ms": 1, "value": value}]);
    let mut open = waiting("a1", "sleep");
    open["has_journal"] = true.into();
    open["tail"] = step("pay", "failed", json!({"json": "\"Zoe has no account\""}));
    let mut ack = opening(&open);
    let name = |part: &str, number| journal_prefix(&token("a1"), 0) + part + &padded(number);
    let page = step("look up", "succeeded", json!({"chunks": {"hash": "f", "bytes": 5}}));
    ack["maps"][JOURNAL_MAP] =
        json!({"set": {name("p", 0): page, name("vf", 0): "Ilpv", name("vf", 1): "ZSI="}});
    let signal = json!({"topic": "decisions", "offset": 0, "id": "s", "type": "decide.v1", "json": "\"Zoe\"", "arrived_ms": 8});
    ack["maps"][SIGNALS_MAP] = json!({"set": {padded(0): signal}});
    commit(&node, &mail, "a1", ack);
    commit(&node, &mail, "b1", completion("b1"));

    let shown = node.get(&format!("{MAIL}/run?key=a&id=a1")).json();
    assert_eq!(column(&shown["timeline"], "state"), json!(["succeeded", "failed", "waiting"]));
    assert_eq!(column(&shown["timeline"], "value"), json!(["Zoe", null, null]));
    assert_eq!(shown["timeline"][1]["error"], "Zoe has no account");
    assert_eq!(column(&shown["signals"], "data"), json!(["Zoe"]));
    assert_eq!(shown["receives"], json!([{"topic": "decisions", "type": "decide.v1"}]));
    assert_eq!(shown["run"]["since_ms"], 7);

    let viewer = Person::new(&node, "ann", "viewer", None);
    for key in ["a", "b"] {
        let shown = viewer.ask(&node, &format!("GET {MAIL}/run?key={key}"), "");
        assert!(shown.status == 200 && !shown.text().contains("Zoe"), "{}", shown.text());
    }
    let starter = Person::with(&node, "shop", json!({"publish": ["users"]}));
    let signaller = Person::with(&node, "inbox", json!({"publish": ["decisions"]}));
    for (person, status) in [(starter, 200), (signaller, 403), (viewer, 403)] {
        assert_eq!(person.ask(&node, &format!("GET {}", result_path("b1")), "").status, status);
    }
}

/// Ada and Bob may both publish to the topic. Bob tries a handle, and a request that is deduplicated against the start.
#[test]
fn a_run_is_private_to_its_caller_before_and_after_it_is_stored() {
    let node = served();
    let mail = service(&node);
    let [ada, bob] =
        ["ada", "bob"].map(|name| Person::with(&node, name, json!({"publish": ["users"]})));
    let read =
        |person: &Person, id| person.ask(&node, &format!("GET {}", result_path(id)), "").status;
    let request = |person: &Person| {
        person
            .ask(&node, &format!("POST {EVENTS}?reply_from=mail"), &start_event("a1"))
            .text()
            .to_owned()
    };
    assert_eq!(ada.ask(&node, &format!("POST {EVENTS}"), &start_event("a1")).status, 201);
    assert_eq!([read(&ada, "a1"), read(&bob, "a1")], [200, 403]);

    let leased = mail.lease();
    let mut ack = completion("a1");
    ack["maps"][RUNS_MAP]["set"][token("a1")]["caller"] = leased.event["caller"].clone();
    leased.report(ack);
    wait_for_group(&node, "lag", &json!(0));
    assert_eq!([read(&ada, "a1"), read(&bob, "a1")], [200, 403]);
    assert!(request(&ada).contains("Zoe is paid") && !request(&bob).contains("Zoe is paid"));

    start(&node, "b1");
    assert_eq!(read(&ada, "b1"), 403, "an operator's run");
    let named = json!({"type": "a.v1", "key": "c", "id": "c1", "data": 1, "headers": [["workflowcaller", "bob"]]});
    assert_eq!(node.post(EVENTS, &named.to_string()).status, 201);
    assert_eq!([read(&ada, "c1"), read(&bob, "c1")], [403, 200]);
}

#[test]
fn a_run_whose_waking_event_fails_or_is_given_up_does_not_look_healthy() {
    let node = served();
    let mail = service(&node);
    let resume =
        || node.post(&format!("{MAIL}/run/resume"), r#"{"key":"a"}"#).json()["resumed"].take();
    let mut ack = opening(&waiting("a1", "sleep"));
    ack["timers"] = json!({WAKE_TIMER: 0});
    start(&node, "a1");
    mail.lease().report(ack);
    let wake = mail.lease();
    assert_eq!(listed(&node, ""), "a1 running");
    assert_eq!(resume(), false);
    wake.report(json!({"outcome": "retry", "error": "down", "delay_ms": 3_600_000}));
    wait_for_list(&node, "status=retrying", "a1 retrying");
    assert_eq!(node.get(&result_path("a1")).json(), json!({"status": "retrying", "error": "down"}));
    let starter = Person::with(&node, "shop", json!({"publish": ["users"]}));
    let shown = starter.ask(&node, &format!("GET {}", result_path("a1")), "");
    assert_eq!(shown.json(), json!({"status": "retrying"}));
    assert_eq!(resume(), true);

    let pause_and_give_up = || {
        mail.lease().report(json!({"outcome": "unstorable", "error": "repeated name"}));
        wait_for_list(&node, "status=paused", "a1 paused");
        assert_eq!(
            problem(&node, "paused_keys").unwrap()["command"],
            "tidings workflow ls mail --status paused"
        );
        let event =
            json!({"topic": wake.event["topic"], "offset": wake.event["offset"], "reason": "test"});
        assert_eq!(node.post(&format!("{MAIL}/dead-letter"), &event.to_string()).status, 200);
        assert_eq!(listed(&node, "status=paused"), "a1 paused");
    };
    pause_and_give_up();
    assert_eq!(resume(), true);
    assert_eq!(listed(&node, ""), "a1 running");
    pause_and_give_up();
    assert_eq!(node.post(&format!("{MAIL}/dead/discard"), r#"{"all":true}"#).status, 200);
    assert_eq!(listed(&node, "status=paused"), "a1 paused");
    assert_eq!(listed(&node, "status=waiting"), "");
    assert_eq!(resume(), false);
}

#[test]
fn a_published_run_gives_its_result_to_waiters_and_to_a_request_with_its_id() {
    let nodes = Served::start_cluster();
    let node = nodes.iter().find(|it| !it.admin.node().is_leader()).unwrap();
    let mail = service(node);
    let ask = |id, wait_ms: u32| {
        node.post(&format!("{EVENTS}?reply_from=mail&wait_ms={wait_ms}"), &start_event(id)).json()
    };
    let wait = |id| node.get(&format!("{}&wait_ms=30000", result_path(id)));
    assert_eq!(wait("a1").status, 404);
    start(node, "a1");
    thread::scope(|scope| {
        let waiter = scope.spawn(|| wait("a1"));
        let asker = scope.spawn(|| ask("a1", 30_000));
        assert_eq!(ask("a1", 0)["outcome"], "pending");
        mail.lease().report(opening(&waiting("a1", "receive")));
        wait_for_list(node, "", "a1 waiting");
        node.post("/v1/topics/decisions/events", r#"{"type":"decide.v1","key":"a","data":7}"#);
        let woken = node.get(&format!("{MAIL}/run?key=a")).json()["timeline"][0].take();
        assert_eq!(json!([woken["state"], woken["value"]]), json!(["woken", 7]));
        mail.lease().report(completion("a1"));
        assert_eq!(
            waiter.join().unwrap().json(),
            json!({"status": "completed", "result": "Zoe is paid"})
        );
        assert_eq!(asker.join().unwrap()["reply"], "Zoe is paid");
    });
    start(node, "b1");
    mail.lease().report(json!({"outcome": "dead_letter", "error": "the queue is full"}));
    assert_eq!(wait("b1").json()["error"], "its event users@1 is a dead letter: the queue is full");
    assert_eq!(ask("b1", 30_000)["outcome"], "failed");
}

#[test]
fn a_start_is_found_behind_more_events_than_a_list_reads() {
    let node = served();
    let _mail = service(&node);
    for batch in 0..6 {
        let lines: Vec<_> = (0..1_000).map(|n| start_event(&format!("a{batch}-{n}"))).collect();
        assert_eq!(node.post_lines(EVENTS, &lines.join("\n")).status, 201);
        if batch % 2 == 1 {
            assert_eq!(node.get(&result_path(&format!("a{batch}-999"))).json()["status"], "queued");
        }
    }
    assert_eq!(node.get(&result_path("a6-0")).status, 404);
    assert_eq!(node.get(&format!("{MAIL}/runs")).json()["is_partial"], true);
}

#[test]
fn status_names_runs_that_wait_for_each_other() {
    let node = served();
    let mail = service(&node);
    let _silent = Service::start(&node, "stock", &stateless("items"));
    let asking = |run: &Value| {
        let mut ack = opening(run);
        let request = json!({"service": "stock", "topic": "items", "type": "a.v1"});
        ack["asks"] =
            json!([{"type": WORKFLOW_ASK_TYPE, "timeout_ms": 600_000, "requests": [request]}]);
        ack
    };
    let mut child = waiting("b1", "ask");
    child["parent"] = "a1".into();
    commit(&node, &mail, "a1", asking(&waiting("a1", "ask")));
    commit(&node, &mail, "b1", asking(&child));
    assert_eq!(problem(&node, "workflow_deadlock"), None);
    let queued = json!({"run": token("a2"), "parent": "b1"});
    commit(&node, &mail, "a2", json!({"maps": {QUEUE_MAP: {"set": {padded(0): queued}}}}));
    let found = problem(&node, "workflow_deadlock").unwrap();
    let names = r#""b1" (mail, key "b"), "a1" (mail, key "a")"#;
    assert!(found["detail"].as_str().unwrap().contains(names), "{found}");
}
