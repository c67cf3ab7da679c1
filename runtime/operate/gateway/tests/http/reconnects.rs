//! A client keeps its events through gaps, drains and node failures, unless someone else has taken them.

use std::cell::Cell;

use serde_json::{Value, json};
use tidings_node::testkit::TestNetwork;

use crate::clients::wait_for;
use crate::common::{Answer, Served, pause};
use crate::frames::Worker;
use crate::leases::{LEASE, REPORT, heartbeat, publish, report, wait_for_group};
use crate::socket_client::{Socket, native};
use crate::{served, steps};

const CANCEL: &str = "/v1/services/mail/cancellations";
const FIRST: &str = r#"{"topic":"users","offset":0}"#;

/// A client with one worker and keyed state.
struct Client {
    body: Value,
    sequence: Cell<u64>,
}

impl Client {
    fn new(id: &str) -> Self {
        let handlers = json!([{"topic": "users", "type": "a.v1"}]);
        let body = json!({
            "client": {"id": id, "host": "pod-1", "pid": 7},
            "plan": {"handlers": handlers, "workers": 1, "state_version": 1},
            "max_events": 8,
            "wait_ms": 0,
            "lease_ms": 600_000,
        });
        Self { body, sequence: Cell::new(0) }
    }

    fn request(&self, holding: &[&Value]) -> String {
        self.sequence.update(|n| n + 1);
        let mut body = self.body.clone();
        body["sequence"] = self.sequence.get().into();
        body["holding"] = holding.iter().map(|event| token(event)).collect();
        body.to_string()
    }

    #[track_caller]
    fn ask(&self, node: &Served, holding: &[&Value]) -> Value {
        let answer = decided(|| node.post(LEASE, &self.request(holding)));
        assert_eq!(answer.status, 200, "{}", answer.text());
        answer.json()
    }

    /// Waits for events, but not for as long as an unused claim would last.
    #[track_caller]
    fn lease_run(&self, node: &Served) -> Value {
        let mut grants = (0..400).map(|_| self.ask(node, &[])["events"].take());
        grants.find(|events| events[0].is_object()).expect("no event has come")
    }

    #[track_caller]
    fn lease(&self, node: &Served) -> Value {
        self.lease_run(node)[0].take()
    }

    #[track_caller]
    fn reclaim(&self, node: &Served, event: &Value) {
        let grant = self.ask(node, &[event]);
        assert_eq!([&grant["events"], &grant["fenced"]], [&json!([]), &Value::Null]);
    }

    #[track_caller]
    fn expect_fenced(&self, node: &Served, event: &Value) {
        assert_eq!(self.ask(node, &[event])["fenced"], json!([token(event)]));
        assert_eq!(try_ack(node, event, 99).code(), "T0312");
    }

    /// Subscribes, and expects to keep the event.
    fn subscribe(&self, node: &Served, event: &Value) -> Socket {
        let mut socket = Socket::open(node, "");
        let subscribe = |_| {
            socket.send(&native(0, "subscribe", "mail", &self.request(&[event])));
            socket.read()
        };
        let push = (0..60).map(subscribe).find(|it| it.head["push"] == 0).unwrap().body;
        assert_eq!([&push["events"], &push["fenced"]], [&json!([]), &Value::Null]);
        socket
    }

    /// Leases an event and falls silent, until the node has blamed the event for a crash.
    fn lease_and_freeze(&mut self, node: &Served) -> Value {
        self.body["lease_ms"] = 1_000.into();
        let event = self.lease(node);
        self.body["lease_ms"] = 600_000.into();
        assert!((0..6_000).any(|_| n_crash_suspects(node) == 1 || pause()));
        event
    }
}

/// Repeats a request while it gets 503.
#[track_caller]
fn decided(send: impl Fn() -> Answer) -> Answer {
    (0..600).map(|_| send()).find(|it| it.status != 503 || pause()).expect("still undecided")
}

/// The number of unsettled events that are blamed for a crash.
pub(crate) fn n_crash_suspects(node: &Served) -> usize {
    let node = node.admin.node();
    let groups = node.core().block_on(node.read_state(|state| state.groups().snapshots()));
    groups.unwrap().iter().map(|group| group.poison_events.len()).sum()
}

fn token(event: &Value) -> &str {
    event["token"].as_str().unwrap()
}

fn try_ack(node: &Served, event: &Value, state: u64) -> Answer {
    let outcome = report(token(event), json!({"outcome": "ack", "state": state, "duration_us": 1}));
    decided(|| node.post(REPORT, &outcome))
}

/// Acknowledges an event of the key `ann`, and waits until its state is stored.
#[track_caller]
fn ack(node: &Served, event: &Value, state: u64) {
    let answer = try_ack(node, event, state);
    assert_eq!(answer.status, 200, "{}", answer.text());
    wait_for(node, "/v1/services/mail/state?key=ann", |it| it["state"] == state);
}

/// Starts a job of the key `ann`.
fn start_job(node: &Served) -> (Client, Value) {
    node.post("/v1/topics", r#"{"name":"users"}"#);
    publish(node, &["ann"]);
    let client = Client::new("a");
    let event = client.lease(node);
    (client, event)
}

fn record_step(node: &Served, event: &Value) {
    steps::open(node, token(event));
    assert_eq!(decided(|| steps::record(node, token(event), "charge", &json!(1))).status, 200);
}

#[test]
fn a_job_outlives_the_restart_of_a_lone_node() {
    let node = served();
    let (client, job) = start_job(&node);
    publish(&node, &["ann", "bob"]);

    let node = node.restart();
    assert_eq!(node.post(REPORT, &heartbeat(token(&job))).status, 503);
    let other = Client::new("b");
    let event = other.lease(&node);
    assert_eq!(event["key"], "bob", "the key ann waits for its client");
    assert_eq!(try_ack(&node, &event, 1).status, 200);

    client.reclaim(&node, &job);
    ack(&node, &job, 7);
    let next = other.lease(&node);
    assert_eq!([&next["offset"], &next["attempt"], &next["state"]["value"]], [1, 1, 7]);
}

#[test]
fn a_job_of_a_stopping_client_follows_it_from_node_to_node() {
    let nodes = Served::start_cluster();
    let (mut client, job) = start_job(&nodes[0]);
    assert_eq!(nodes[0].post("/v1/clients/a", r#"{"state":"draining"}"#).status, 200);
    publish(&nodes[0], &["bob"]);

    client.body["max_events"] = 0.into();
    for number in 1..=2 {
        assert_eq!(nodes[number - 1].post(&format!("/v1/nodes/n{number}/drain"), "{}").status, 202);
        client.reclaim(&nodes[number], &job);
    }
    ack(&nodes[2], &job, 1);
    assert_eq!(client.ask(&nodes[2], &[])["events"], json!([]));
}

/// The old connections stay open, as behind a broken proxy.
#[test]
fn a_subscription_takes_its_job_from_the_previous_host() {
    let nodes = Served::start_cluster();
    let (client, job) = start_job(&nodes[0]);
    record_step(&nodes[0], &job);
    let mut old = client.subscribe(&nodes[1], &job);
    let _new = client.subscribe(&nodes[0], &job);
    old.expect(0, 200);
    assert_eq!(steps::open(&nodes[2], token(&job))["steps"][0]["name"], "charge");
    ack(&nodes[1], &job, 1);
}

#[test]
#[ignore = "takes seconds"]
fn a_job_outlives_the_crash_of_its_node() {
    let mut nodes = Served::start_cluster();
    let leader = nodes.remove(nodes.iter().position(|it| it.admin.node().is_leader()).unwrap_or(0));
    let (client, job) = start_job(&leader);
    record_step(&leader, &job);
    drop(leader);
    let _socket = client.subscribe(&nodes[0], &job);
    ack(&nodes[1], &job, 1);
}

#[test]
#[ignore = "takes seconds"]
fn a_partitioned_node_sends_its_subscriber_elsewhere() {
    let network = TestNetwork::new(3);
    let nodes = Served::start_nodes(3, Some(&network), &[]);
    let (client, job) = start_job(&nodes[0]);
    let mut old = client.subscribe(&nodes[0], &job);
    network.isolate(nodes[0].admin.node().id());
    old.expect(0, 200);
    assert_eq!(nodes[0].post(LEASE, &client.request(&[&job])).status, 503);
    assert_eq!(nodes[0].post(REPORT, &heartbeat(token(&job))).status, 503);
    let _new = client.subscribe(&nodes[1], &job);
    ack(&nodes[2], &job, 1);
}

/// Three crashes would make a dead letter.
#[test]
#[ignore = "takes seconds"]
fn gaps_do_not_count_as_crashes() {
    let node = served();
    publish(&node, &["ann"]);
    let mut client = Client::new("a");
    let job = client.lease_and_freeze(&node);
    client.body["lease_ms"] = 1_000.into();
    for _ in 0..3 {
        // The subscription ends when the lease expires, before the event is delivered again.
        client.subscribe(&node, &job).expect(0, 200);
    }
    ack(&node, &job, 1);
}

#[test]
fn a_grant_that_was_never_read_is_not_a_crash_once_its_client_returns() {
    let node = served();
    publish(&node, &["ann"]);
    let mut client = Client::new("a");
    let unread = client.lease_and_freeze(&node);
    let release = report(token(&unread), json!({"outcome": "release"}));
    assert_eq!(decided(|| node.post(REPORT, &release)).status, 410);
    let again = client.lease(&node);
    assert_eq!(again["attempt"], 1);
    assert!((0..6_000).any(|_| n_crash_suspects(&node) == 0 || pause()));
    ack(&node, &again, 1);
}

/// A watchdog thread cannot list its client's tokens. It only sends the plan, and then repeats its report.
#[test]
fn an_overdue_job_behind_a_blocked_event_loop_outlives_two_restarts() {
    let mut node = served();
    let (mut client, job) = start_job(&node);
    client.body["max_events"] = 0.into();
    let overdue = report(token(&job), json!({"outcome": "overdue"}));
    for _ in 0..2 {
        node = node.restart();
        assert_eq!(Client::new("b").ask(&node, &[])["events"], json!([]));
        for _ in 0..2 {
            let answer = decided(|| {
                node.post(LEASE, &client.body.to_string());
                node.post(REPORT, &overdue)
            });
            assert_eq!(answer.status, 200, "{}", answer.text());
        }
    }
    ack(&node, &job, 1);
}

#[test]
fn only_the_first_final_outcome_of_a_token_counts_within_one_report() {
    let node = served();
    let (_, job) = start_job(&node);
    let outcomes = json!([
        {"token": token(&job), "outcome": "overdue"},
        {"token": token(&job), "outcome": "ack", "state": 1},
        {"token": token(&job), "outcome": "ack", "state": 2},
    ]);
    assert_eq!(node.post(REPORT, &json!({"outcomes": outcomes}).to_string()).status, 200);
    wait_for(&node, "/v1/services/mail/state?key=ann", |it| it["state"] == 1);
}

#[test]
fn a_stopping_client_reclaims_its_job_with_a_report() {
    let node = served();
    publish(&node, &["ann"]);
    let job = Client::new("a").lease_and_freeze(&node);
    assert_eq!(node.post("/v1/clients/a", r#"{"state":"draining"}"#).status, 200);
    ack(&node, &job, 1);
}

#[test]
fn a_silent_client_is_named_and_is_fenced_once_its_job_has_moved() {
    let node = served();
    publish(&node, &["ann"]);
    let mut client = Client::new("a");
    let job = client.lease_and_freeze(&node);
    let taken = Client::new("b").lease(&node);
    let is_named = |status: &Value| status["problems"].to_string().contains("i1 (pid 7 on pod-1)");
    wait_for(&node, "/v1/status", is_named);

    client.expect_fenced(&node, &job);
    assert_eq!(steps::open(&node, token(&job))["code"], "T0312");
    ack(&node, &taken, 1);
    wait_for(&node, "/v1/status", |status| !is_named(status));
}

/// No instance joins or leaves between the two deliveries.
#[test]
fn the_event_of_an_expired_lease_moves_with_a_higher_fence() {
    for workers in [json!(1), Value::Null] {
        let node = served();
        node.post("/v1/topics", r#"{"name":"users"}"#);
        let lease = |client, wait_ms: u64| {
            let mut body = Client::new(client).body;
            body["plan"]["workers"] = workers.clone();
            body["wait_ms"] = wait_ms.into();
            body["lease_ms"] = 1_000.into();
            node.post(LEASE, &body.to_string()).json()["events"][0].clone()
        };
        lease("other", 0);
        publish(&node, &["ann"]);
        let expired = lease("frozen", 30_000);
        let moved = lease("other", 30_000);
        let [before, after] = [expired, moved].map(|event| event["fence"].as_u64().unwrap());
        assert!(after > before, "the fence has stayed at {before}");
    }
}

#[test]
#[ignore = "takes seconds"]
fn a_subscriber_without_reports_loses_its_workers_until_it_reports_again() {
    let node = served();
    let mut worker = Worker::subscribe(&node, "");
    wait_for(&node, "/v1/services/mail", |service| {
        worker.expect("report", "{}", 200);
        service["workers"] == 1
    });
    wait_for_group(&node, "workers", &json!(0));
    publish(&node, &["ann"]);
    assert_eq!(worker.event()["attempt"], 1);
}

/// The host cannot see that another node has lost its response. The lease would outlast the test.
#[test]
fn a_lost_grant_is_released_by_the_next_request_but_not_by_a_late_one() {
    let nodes = Served::start_cluster();
    let (client, lost) = start_job(&nodes[0]);
    let late = client.request(&[]);
    let again = client.lease(&nodes[1]);
    assert_eq!([&again["offset"], &again["attempt"]], [0, 1]);
    assert_eq!(try_ack(&nodes[2], &lost, 99).code(), "T0312");
    assert_eq!(nodes[2].post(LEASE, &late).json()["events"], json!([]));
    ack(&nodes[2], &again, 1);
}

#[test]
fn a_repeated_report_does_not_count_at_the_next_host() {
    let node = served();
    let (client, job) = start_job(&node);
    let retry = report(token(&job), json!({"outcome": "retry"}));
    assert_eq!(node.post(REPORT, &retry).status, 200);
    assert_eq!(node.post(REPORT, &retry).code(), "T0312");
    wait_for_group(&node, "retrying", &json!(1));
    let node = node.restart();
    client.expect_fenced(&node, &job);
    assert_eq!(client.lease(&node)["attempt"], 2);
}

#[test]
fn a_forged_or_stolen_token_is_fenced_and_holds_no_key() {
    let node = served();
    let (client, job) = start_job(&node);
    let node = node.restart();
    let other = Client::new("b");
    assert_eq!(other.ask(&node, &[&job])["fenced"], json!([token(&job)]));
    // These characters are in the topic, the offset, the key, the epoch and the fingerprint.
    for idx in [33, 40, 52, 65, 75] {
        let mut forged = token(&job).to_owned();
        let replacement = if forged.as_bytes()[idx] == b'x' { "y" } else { "x" };
        forged.replace_range(idx..=idx, replacement);
        client.expect_fenced(&node, &json!({"token": forged}));
    }
    assert_eq!(node.post("/v1/clients/a", r#"{"state":"stopped"}"#).status, 200);
    assert_eq!(other.lease(&node)["attempt"], 1);
}

#[test]
fn a_job_that_an_operator_has_restarted_is_not_reclaimed() {
    let node = served();
    let (client, job) = start_job(&node);
    wait_for(&node, "/v1/instances", |all| all[0]["state"] == "ready");
    assert_ne!(node.post("/v1/services/mail/restart", "{}").json()["nodes"], json!([]));
    assert!(
        (0..6_000).any(|_| node.post(REPORT, &heartbeat(token(&job))).status == 410 || pause())
    );
    client.expect_fenced(&node, &job);
    assert_eq!(client.lease(&node)["attempt"], 1);
}

#[test]
fn an_event_whose_state_has_changed_starts_again() {
    let node = served();
    let (client, job) = start_job(&node);
    let node = node.restart();
    let json = "content-type: application/json\r\n";
    let edited = node.ask("PUT", "/v1/services/mail/state?key=ann", json, r#"{"state":5}"#);
    assert_eq!(edited.status, 200, "{}", edited.text());
    client.expect_fenced(&node, &job);
    let again = client.lease(&node);
    assert_eq!([&again["attempt"], &again["state"]["value"]], [1, 5]);
}

#[test]
fn the_running_event_of_a_run_is_reclaimed_and_the_rest_of_its_key_is_fenced() {
    let node = served();
    let client = Client::new("a");
    // The leader forms runs only for fast handlers.
    for state in 0..12 {
        publish(&node, &["ann"]);
        ack(&node, &client.lease(&node), state);
    }
    publish(&node, &["ann", "ann", "ann"]);
    let run = client.lease_run(&node);
    ack(&node, &run[0], 12);
    let node = node.restart();
    assert_eq!(client.ask(&node, &[&run[1], &run[2]])["fenced"], json!([token(&run[2])]));
    ack(&node, &run[1], 13);
    assert_eq!(client.lease(&node)["state"]["value"], 13);
}

#[test]
fn a_client_that_stops_or_returns_without_its_job_frees_it_at_once() {
    for has_stopped in [true, false] {
        let node = served();
        let (mut client, _) = start_job(&node);
        let node = node.restart();
        if has_stopped {
            assert_eq!(node.post("/v1/clients/a", r#"{"state":"stopped"}"#).status, 200);
        } else {
            client.body["max_events"] = 0.into();
            client.ask(&node, &[]);
        }
        assert_eq!(Client::new("b").lease(&node)["attempt"], 1);
    }
}

#[test]
fn a_client_learns_that_its_kept_event_is_cancelled_and_then_frees_its_key() {
    let node = served();
    let (mut client, job) = start_job(&node);
    publish(&node, &["ann"]);
    let node = node.restart();
    assert_eq!(node.post(CANCEL, FIRST).status, 200);
    let other = Client::new("b");
    assert_eq!(other.ask(&node, &[])["events"], json!([]));

    client.body["max_events"] = 0.into();
    client.expect_fenced(&node, &job);
    assert_eq!(node.post(REPORT, &report(token(&job), json!({"outcome": "release"}))).status, 410);
    assert_eq!(other.lease(&node)["offset"], 1);
}

#[test]
fn a_job_pauses_its_key_if_the_next_release_takes_its_type_from_another_topic() {
    let node = served();
    let (_, job) = start_job(&node);
    record_step(&node, &job);
    assert_eq!(node.post(REPORT, &report(token(&job), json!({"outcome": "retry"}))).status, 200);

    let node = node.restart();
    node.post("/v1/topics", r#"{"name":"other"}"#);
    let mut next = Client::new("b");
    next.body["plan"]["handlers"] =
        json!([{"topic": "users", "type": "b.v1"}, {"topic": "other", "type": "a.v1"}]);
    next.ask(&node, &[]);
    // The node refuses until it knows that no instance handles the old type any more.
    let forget = || node.post("/v1/services/mail/forget", r#"{"topic":"users","type":"a.v1"}"#);
    assert!((0..6_000).any(|_| forget().status == 200 || pause()), "{}", forget().text());
    wait_for(&node, "/v1/services/mail", |service| {
        next.ask(&node, &[]);
        service["paused_events"] == 1
    });
}

#[test]
fn a_job_that_was_cancelled_during_a_restart_still_compensates() {
    let node = served();
    let (client, job) = start_job(&node);
    record_step(&node, &job);

    let node = node.restart();
    assert_eq!(node.post(CANCEL, FIRST).json()["outcome"], "cancelling");
    client.reclaim(&node, &job);
    let is_told =
        || node.post(REPORT, &heartbeat(token(&job))).json()["cancelled"][0] == job["token"];
    assert!((0..6_000).any(|_| is_told() || pause()));
    assert_eq!(try_ack(&node, &job, 7).status, 200);
    assert_eq!(steps::open(&node, token(&client.lease(&node)))["cancelling"], true);
}
