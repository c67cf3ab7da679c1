//! A client over HTTP is an instance: it has routing, runs, keyed state, timers and the protections of a Rust service.

use std::thread;

use serde_json::{Value, json};

use crate::common::{Served, pause};
use crate::leases::{LEASE, REPORT, publish, report, wait_for_group};
use crate::roles::Person;
use crate::{EVENTS, served, steps};

/// A client of the group `mail`, with the body of its requests.
struct Client<'a> {
    node: &'a Served,
    body: Value,
}

impl<'a> Client<'a> {
    /// It handles `a.v1` from `users`, unless the plan has handlers.
    fn new(node: &'a Served, id: &str, mut plan: Value) -> Self {
        if plan["handlers"].is_null() {
            plan["handlers"] = json!([{"topic": "users", "type": "a.v1"}]);
        }
        let client = json!({"id": id, "program": id, "pid": 7});
        let body = json!({"client": client, "plan": plan, "max_events": 256, "wait_ms": 0, "lease_ms": 600_000});
        Self { node, body }
    }

    #[track_caller]
    fn ask(&self) -> Value {
        let answer = self.node.post(LEASE, &self.body.to_string());
        assert_eq!(answer.status, 200, "{}", answer.text());
        answer.json()
    }

    #[track_caller]
    fn lease(&self) -> Value {
        (0..600).map(|_| self.ask()).find(|it| !events(it).is_empty()).expect("no event has come")
    }

    /// Reports the outcomes of the events with these indices.
    #[track_caller]
    fn report(&self, lease: &Value, outcomes: impl IntoIterator<Item = (usize, Value)>) -> Value {
        let complete = |(idx, mut outcome): (usize, Value)| {
            outcome["token"] = lease["events"][idx]["token"].clone();
            outcome["duration_us"] = 1.into();
            outcome
        };
        let body = json!({"outcomes": outcomes.into_iter().map(complete).collect::<Vec<_>>()});
        let answer = self.node.post(REPORT, &body.to_string());
        assert_eq!(answer.status, 200, "{}", answer.text());
        answer.json()
    }

    fn report_all(&self, lease: &Value, outcome: &Value) {
        self.report(lease, (0..events(lease).len()).map(|idx| (idx, outcome.clone())));
    }

    /// Shows the leader that the handler is fast, so that it forms long runs.
    fn warm_up(&self) {
        self.ask();
        for _ in 0..12 {
            publish(self.node, &["warm"]);
            self.report_all(&self.lease(), &ack());
        }
        wait_for_group(self.node, "lag", &json!(0));
    }

    fn say(&self, state: &str) {
        let path = format!("/v1/clients/{}", self.body["client"]["id"].as_str().unwrap());
        assert_eq!(self.node.post(&path, &json!({"state": state}).to_string()).status, 200);
    }
}

fn ack() -> Value {
    json!({"outcome": "ack"})
}

fn events(lease: &Value) -> &[Value] {
    lease["events"].as_array().unwrap()
}

fn column(lease: &Value, field: &str) -> Value {
    events(lease).iter().map(|event| event[field].clone()).collect()
}

#[track_caller]
pub(crate) fn wait_for(node: &Served, path: &str, mut is_there: impl FnMut(&Value) -> bool) {
    let mut is_there = || is_there(&node.get(path).json());
    assert!((0..6_000).any(|_| is_there() || pause()), "{}", node.get(path).text());
}

#[test]
fn a_withdrawn_canary_holds_up_only_the_keys_of_its_type() {
    let node = served();
    let handlers = json!([{"topic": "users", "type": "a.v1"}, {"topic": "users", "type": "b.v1"}]);
    let canary = Client::new(&node, "canary", json!({"handlers": handlers}));
    canary.ask();
    canary.say("stopped");
    for (kind, key) in [("b.v1", "ann"), ("unknown.v1", "bob")] {
        assert_eq!(
            node.post(EVENTS, &json!({"type": kind, "key": key, "data": 1}).to_string()).status,
            201
        );
    }
    publish(&node, &["ann", "bob"]);
    let old = Client {
        node: &node,
        body: json!({"topics": ["users"], "types": ["a.v1"], "max_events": 9, "wait_ms": 0}),
    };
    let lease = old.lease();
    assert_eq!(column(&lease, "offset"), json!([3]));
    old.report_all(&lease, &ack());
    wait_for_group(&node, "lag", &json!(2));
    assert_eq!(column(&canary.lease(), "type"), json!(["b.v1"]));
}

#[test]
fn a_client_behind_a_load_balancer_is_one_instance_until_it_stops() {
    let nodes = Served::start_cluster();
    let client_at = |node| Client::new(node, "mailer", json!({"workers": 2}));
    let instances: Vec<_> = thread::scope(|scope| {
        let asking: Vec<_> =
            nodes.iter().map(|it| scope.spawn(move || client_at(it).ask())).collect();
        asking.into_iter().map(|it| it.join().unwrap()["instance"].take()).collect()
    });
    assert!(instances.iter().all(|it| *it == instances[0]), "{instances:?}");
    publish(&nodes[0], &["ann"]);
    client_at(&nodes[1]).lease();
    let is_only = |all: &Value, state| {
        all[0]["program"] == "mailer" && all[0]["state"] == state && all[1].is_null()
    };
    wait_for(&nodes[2], "/v1/instances", |all| is_only(all, "ready"));

    client_at(&nodes[0]).say("draining");
    publish(&nodes[0], &["bob"]);
    assert_eq!(client_at(&nodes[1]).ask()["events"], json!([]));
    client_at(&nodes[2]).say("stopped");
    wait_for(&nodes[2], "/v1/instances", |all| *all == json!([]));
    let lease = Client::new(&nodes[0], "next", json!({"workers": 1})).lease();
    assert_eq!(
        [&lease["events"][0]["key"], &lease["events"][0]["attempt"]],
        [&json!("ann"), &json!(1)]
    );
}

#[test]
fn a_service_that_its_credential_does_not_allow_is_a_problem() {
    let node = served();
    let web = Person::with(&node, "web", json!({"publish": ["users"]}));
    wait_for(&node, "/v1/status", |_| {
        let refused = web.ask(&node, &format!("POST {LEASE}"), r#"{"topics":["users"]}"#);
        let problem = node.get("/v1/status").json()["problems"][0].take();
        problem["title"] == "mail cannot start with the credential web"
            && problem["error"] == refused.json()["detail"]
    });
}

/// The client reports backwards, repeats a report, and acknowledges an event behind a failure.
#[test]
fn a_run_keeps_the_order_and_the_state_of_a_key_whatever_its_client_reports() {
    let node = served();
    let client = Client::new(&node, "a", json!({"workers": 1, "state_version": 1}));
    client.warm_up();
    publish(&node, &["ann", "ann", "ann"]);
    let lease = client.lease();
    assert_eq!(column(&lease, "state"), json!([{"version": 1}, null, null]));
    let set = |state: u64| json!({"outcome": "ack", "state": state});
    let forbidden = json!({"outcome": "ack", "state": 2, "emit": [{"topic": "a", "data": 1}]});
    client.report(&lease, [(2, set(3))]);
    let answer = client.report(&lease, [(2, set(3)), (1, forbidden), (0, set(1))]);
    assert_eq!(answer["refused"][0]["token"], lease["events"][1]["token"]);
    assert_eq!(answer["fenced"], json!([lease["events"][2]["token"]]));

    for (offset, attempt, seen) in [(13, 2, 1), (14, 1, 2)] {
        let lease = client.lease();
        let event = &lease["events"][0];
        assert_eq!(
            [&event["offset"], &event["attempt"], &event["state"]["value"]],
            [offset, attempt, seen]
        );
        client.report(&lease, [(0, set(seen + 1))]);
    }
    wait_for(&node, "/v1/services/mail/state?key=ann", |it| it["state"] == 3);
}

#[test]
fn released_events_do_not_wait_for_the_slow_event_of_their_run() {
    let node = served();
    let client = Client::new(&node, "a", json!({"workers": 1}));
    client.warm_up();
    publish(&node, &["slow", "bob"]);
    let lease = client.lease();
    assert_eq!(column(&lease, "key"), json!(["slow", "bob"]));
    client.report(&lease, [(1, json!({"outcome": "release"}))]);
    let other = Client::new(&node, "b", json!({"workers": 1})).lease();
    assert_eq!([column(&other, "key"), column(&other, "attempt")], [json!(["bob"]), json!([1])]);
}

#[test]
fn a_timer_comes_unless_an_earlier_event_cancels_it_and_an_expiry_deletes_the_state() {
    let node = served();
    let handlers = json!([{"topic": "users", "type": "a.v1"}, {"type": "tidings.timer.v1"}]);
    let client =
        Client::new(&node, "a", json!({"workers": 1, "state_version": 1, "handlers": handlers}));
    client.warm_up();
    publish(&node, &["ann"]);
    let first = client.lease();
    publish(&node, &["ann"]);
    client.report_all(
        &first,
        &json!({"outcome": "ack", "state": 1, "timers": {"cancelled": 0, "kept": 1}}),
    );
    wait_for(&node, "/v1/topics/tidings.timers.mail/events", |page| page["next"] == 2);
    let lease = client.lease();
    assert_eq!(column(&lease, "type"), json!(["a.v1"]));
    client.report_all(&lease, &json!({"outcome": "ack", "cancel_timers": ["cancelled"]}));
    let lease = client.lease();
    assert_eq!(lease["events"][0]["data"]["name"], "kept");
    assert_eq!(column(&lease, "state"), json!([{"version": 1, "value": 1}]));
    client.report_all(&lease, &json!({"outcome": "ack", "expire_in_ms": 0}));
    wait_for(&node, "/v1/services/mail/state?key=ann", |it| {
        assert_eq!(client.ask()["events"], json!([]));
        it["state"].is_null()
    });
}

/// Unlike a timer, they cannot be cancelled by that event.
#[test]
fn answers_follow_another_event_of_their_key_in_the_same_run() {
    let node = served();
    let handlers = json!([{"topic": "users", "type": "a.v1"}, {"type": "tidings.answers.b.v1"}]);
    let client =
        Client::new(&node, "a", json!({"workers": 1, "state_version": 1, "handlers": handlers}));
    client.warm_up();
    publish(&node, &["ann"]);
    let first = client.lease();
    assert_eq!(node.post("/v1/services/mail/pause", "{}").status, 200);
    publish(&node, &["ann"]);
    let asks = json!([{"type": "b.v1", "timeout_ms": 600_000, "context": 7}]);
    client.report_all(&first, &json!({"outcome": "ack", "asks": asks}));
    wait_for(&node, "/v1/topics/tidings.timers.mail/events", |page| page["next"] == 1);
    assert_eq!(node.post("/v1/services/mail/resume", "{}").status, 200);
    let lease = client.lease();
    assert_eq!(column(&lease, "type"), json!(["a.v1", "tidings.answers.b.v1"]));
    assert_eq!(lease["events"][1]["answers"], json!({"context": 7, "items": [], "next": null}));
}

#[test]
fn the_state_of_a_newer_version_waits_for_that_version() {
    let node = served();
    let [old, new] =
        [1, 2].map(|it| Client::new(&node, &format!("v{it}"), json!({"state_version": it})));
    publish(&node, &["ann", "ann"]);
    new.report_all(&new.lease(), &json!({"outcome": "ack", "state": "new"}));
    assert_eq!(old.ask()["events"], json!([]));
    let lease = new.lease();
    assert_eq!(column(&lease, "state"), json!([{"version": 2, "value": "new"}]));
    assert_eq!(column(&lease, "attempt"), json!([1]));
    new.report_all(&lease, &json!({"outcome": "ack"}));

    let newer = r#"{"state": "newer", "version": 3}"#;
    let set = node.ask(
        "PUT",
        "/v1/services/mail/state?key=bob",
        "content-type: application/json\r\n",
        newer,
    );
    assert_eq!(set.status, 200);
    publish(&node, &["bob"]);
    wait_for(&node, "/v1/services/mail", |group| {
        assert_eq!(old.ask()["events"], json!([]));
        group.to_string().contains("only supports version 1")
    });
}

#[test]
fn a_type_in_several_topics_is_forgotten_only_in_a_named_one() {
    let node = served();
    let handlers = ["users", "orders"].map(|topic| json!({"topic": topic, "type": "a.v1"}));
    Client::new(&node, "a", json!({"handlers": handlers})).ask();
    let ambiguous = node.post("/v1/services/mail/forget", r#"{"type":"a.v1"}"#);
    assert_eq!(ambiguous.code(), "T0145");
    assert!(ambiguous.text().contains("topic orders, and in topic users"), "{}", ambiguous.text());
}

#[test]
fn a_new_state_or_read_model_must_name_its_start_once_events_are_deleted() {
    for mut plan in [json!({"state_version": 1}), json!({"broadcast": true})] {
        let node = Served::start_in_memory();
        assert_eq!(node.post("/v1/topics", r#"{"name":"users"}"#).status, 201);
        publish(&node, &["deleted"]);
        node.services_runtime.block_on(node.core.as_ref().unwrap().trim());
        publish(&node, &["kept"]);
        let rejected = node.post(LEASE, &Client::new(&node, "a", plan.clone()).body.to_string());
        assert_eq!(rejected.status, 409, "{}", rejected.text());
        assert!(rejected.text().contains("naming a start"), "{}", rejected.text());
        plan["from"] = "earliest".into();
        assert_eq!(Client::new(&node, "b", plan).lease()["events"][0]["key"], "kept");
    }
}

/// The timeout after the errors is the first in a row, so it is no last attempt either.
#[test]
fn an_event_outlasts_twenty_attempts_but_not_twenty_timeouts_in_a_row() {
    let node = served();
    let plan = json!({"handlers": [{"topic": "users"}], "retry": {"first_ms": 1, "last_ms": 1}});
    let client = Client::new(&node, "a", plan);
    publish(&node, &["ann"]);
    for attempt in 1..=45 {
        let lease = client.lease();
        assert_eq!(lease["events"][0]["attempt"], attempt);
        assert_eq!(lease["events"][0]["is_last_attempt"] == true, attempt == 45, "{attempt}");
        let outcome = if attempt <= 25 { "retry" } else { "timeout" };
        client.report_all(&lease, &json!({"outcome": outcome, "error": "no answer"}));
    }
    wait_for(&node, "/v1/services/mail/dead/users/0", |dead| dead["attempts"] == 45);
}

#[test]
fn a_plan_chooses_the_start_the_attempts_and_a_reaction_to_dead_letters() {
    let node = served();
    publish(&node, &["early"]);
    let handler =
        json!({"topic": "users", "type": "a.v1", "retry": {"attempts": 2}, "on_dead_letter": true});
    let client = Client::new(&node, "a", json!({"from": "latest", "handlers": [handler]}));
    assert_eq!(client.ask()["events"], json!([]));
    publish(&node, &["ann"]);
    for outcome in ["retry", "timeout"] {
        let lease = client.lease();
        assert_eq!(lease["events"][0]["is_last_attempt"] == true, outcome == "timeout");
        let trace = format!("{outcome}{}end", " at line 7\n".repeat(2_000));
        client
            .report_all(&lease, &json!({"outcome": outcome, "error": "no answer", "trace": trace}));
    }
    let lease = client.lease();
    assert_eq!(lease["events"][0]["given_up"]["error"], "no answer");
    client.report_all(
        &lease,
        &json!({"outcome": "ack", "emit": [{"topic": "alarms", "type": "a", "data": 1}]}),
    );
    wait_for(&node, "/v1/services/mail/dead/users/1", |dead| dead["message"] == "no answer");
    let dead = node.get("/v1/services/mail/dead/users/1").json();
    let trace = dead["trace"].as_str().unwrap();
    assert!(
        trace.starts_with("timeout") && trace.ends_with("end") && trace.contains("is left out")
    );
    assert_eq!(node.get("/v1/topics/alarms/events").json()["next"], 1);
}

#[test]
fn a_client_whose_database_is_down_is_a_problem_and_gets_no_events() {
    let node = served();
    publish(&node, &["ann"]);
    let mut client = Client::new(&node, "a", json!({"workers": 1}));
    client.body["crash"] = json!({"reason": "pool: connection refused", "is_down": true});
    wait_for(&node, "/v1/status", |status| {
        assert_eq!(client.ask()["events"], json!([]));
        status["problems"].to_string().contains("pool: connection refused")
    });
    client.body["crash"].take();
    assert_eq!(column(&client.lease(), "attempt"), json!([1]));
    wait_for(&node, "/v1/instances", |all| all[0]["state"] == "ready");
}

/// With one attempt, any failed attempt would make a dead letter.
#[test]
#[ignore = "takes seconds"]
fn an_event_that_crashes_its_clients_takes_no_other_event_with_it() {
    let node = served();
    let mut client = Client::new(&node, "a", json!({"workers": 1, "retry": {"attempts": 1}}));
    client.warm_up();
    client.body["lease_ms"] = 1_000.into();
    publish(&node, &["ann", "poison", "bob"]);
    wait_for(&node, "/v1/services/mail", |group| {
        let lease = client.ask();
        if !events(&lease).is_empty() && events(&lease).iter().all(|it| it["key"] != "poison") {
            client.report_all(&lease, &ack());
        }
        group["lag"] == 0
    });
    let is_dead =
        |offset| node.get(&format!("/v1/services/mail/dead/users/{offset}")).status == 200;
    assert_eq!([12, 13, 14].map(is_dead), [false, true, false]);
}

mod alone {
    use super::*;

    /// Together, the events are several times as large as the window of the relay.
    #[test]
    #[ignore = "takes seconds"]
    fn large_events_reach_the_clients_of_a_follower() {
        let nodes = Served::start_cluster();
        let follower = nodes.iter().find(|it| !it.admin.node().is_leader()).unwrap();
        let clients =
            ["a", "b", "c"].map(|id| Client::new(follower, id, json!({"broadcast": true})));
        clients.iter().for_each(|client| drop(client.ask()));
        let event = json!({"type": "a.v1", "data": "x".repeat(800_000)}).to_string();
        (0..6).for_each(|_| assert_eq!(follower.post(EVENTS, &event).status, 201));
        thread::scope(|scope| {
            for client in &clients {
                scope.spawn(|| {
                    let mut n_events = 0;
                    while n_events < 6 {
                        let lease = client.lease();
                        client.report_all(&lease, &ack());
                        n_events += events(&lease).len();
                    }
                    client.say("stopped");
                });
            }
        });
        wait_for(follower, "/v1/services", |groups| *groups == json!([]));
    }
}

#[test]
fn the_event_behind_a_cancelled_event_of_its_run_starts_again_without_that_state() {
    let node = served();
    let client = Client::new(&node, "a", json!({"workers": 1, "state_version": 1}));
    client.warm_up();
    publish(&node, &["ann", "ann", "ann"]);
    let lease = client.lease();
    assert_eq!(column(&lease, "offset"), json!([12, 13, 14]));
    let cancelled =
        node.post("/v1/services/mail/cancellations", r#"{"topic":"users","offset":13}"#);
    assert_eq!(cancelled.json()["outcome"], "cancelled");
    let set = |state: u64| json!({"outcome": "ack", "state": state});
    client.report(&lease, [(0, set(1)), (1, set(2)), (2, set(3))]);

    let again = client.lease();
    let event = &again["events"][0];
    assert_eq!([&event["offset"], &event["attempt"], &event["state"]["value"]], [14, 1, 1]);
    client.report(&again, [(0, set(4))]);
    wait_for(&node, "/v1/services/mail/state?key=ann", |it| it["state"] == 4);
}

#[test]
fn the_opening_of_steps_takes_the_later_events_of_the_run_back() {
    let node = served();
    let client = Client::new(&node, "a", json!({"workers": 1}));
    client.warm_up();
    publish(&node, &["ann", "ann", "bob"]);
    let lease = client.lease();
    assert_eq!(column(&lease, "offset"), json!([12, 13, 14]));
    let token = |idx: usize| lease["events"][idx]["token"].as_str().unwrap();
    assert_eq!(steps::open(&node, token(0))["steps"], json!([]));
    assert_eq!(node.post(REPORT, &report(token(1), ack())).status, 410, "this ack must not count");

    let other = Client::new(&node, "b", json!({"workers": 1})).lease();
    assert_eq!([column(&other, "offset"), column(&other, "attempt")], [json!([14]), json!([1])]);
    client.report(&lease, [(0, ack())]);
    let next = client.lease();
    assert_eq!([column(&next, "offset"), column(&next, "attempt")], [json!([13]), json!([1])]);
}
