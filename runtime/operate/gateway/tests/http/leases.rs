//! Consumers over HTTP get the order, retries and dead letters of a Rust service, within their credentials.

use std::thread;

use axum::Router;
use serde_json::{Value, json};
use tidings_types::id::ProcessId;
use tidings_types::layout::command::Command;
use tidings_types::name::GroupName;

use crate::common::{Answer, Served, pause};
use crate::{EVENTS, served};

pub(crate) const LEASE: &str = "/v1/services/mail/lease";
pub(crate) const REPORT: &str = "/v1/services/mail/report";
const GROUP: &str = "/v1/services/mail";
/// This lease outlasts every test.
pub(crate) const ONE_EVENT: &str = r#"{"topics":["users"],"wait_ms":30000,"lease_ms":600000}"#;

pub(crate) fn publish(node: &Served, keys: &[&str]) {
    let event =
        |key| json!({"type": "a.v1", "key": key, "data": 1, "headers": [["traceparent", "t"]]});
    let lines: Vec<_> = keys.iter().map(|key| event(key).to_string()).collect();
    assert_eq!(node.post_lines(EVENTS, &lines.join("\n")).status, 201);
}

/// The token, offset and attempt of the only event.
#[track_caller]
pub(crate) fn leased(answer: &Answer) -> (String, (u64, u64)) {
    let lease = answer.json();
    assert_eq!(lease["events"].as_array().map(Vec::len), Some(1), "{lease}");
    let number = |field: &str| lease["events"][0][field].as_u64().unwrap();
    (
        lease["events"][0]["token"].as_str().unwrap().to_owned(),
        (number("offset"), number("attempt")),
    )
}

/// A report with one outcome, which has these fields in addition to its token.
pub(crate) fn report(token: &str, mut fields: Value) -> String {
    fields["token"] = token.into();
    json!({"outcomes": [fields]}).to_string()
}

pub(crate) fn ack(token: &str) -> String {
    report(token, json!({"outcome": "ack"}))
}

pub(crate) fn heartbeat(token: &str) -> String {
    json!({"running": [{"token": token}]}).to_string()
}

#[track_caller]
pub(crate) fn wait_for_group(node: &Served, field: &str, expected: &Value) {
    let has_it = || node.get(GROUP).json()[field] == *expected;
    assert!((0..6_000).any(|_| has_it() || pause()), "{field}: {}", node.get(GROUP).text());
}

/// Each step asks another node than the step before, so leases are reported at nodes that have not granted them.
#[test]
fn a_key_waits_for_the_outcome_of_its_earlier_event_at_every_node() {
    let nodes = Served::start_cluster();
    assert_eq!(nodes[0].post("/v1/topics", r#"{"name":"users"}"#).status, 201);
    publish(&nodes[0], &["ann", "ann", "ann"]);
    let (first, event) = leased(&nodes[0].post(LEASE, ONE_EVENT));
    assert_eq!(event, (0, 1));
    // The lease must outlast a change of the leader.
    let successor = nodes.iter().map(|node| node.admin.node()).rfind(|it| !it.is_leader()).unwrap();
    let transfer = || {
        nodes
            .iter()
            .for_each(|node| node.admin.node().control().transfer_leadership(successor.id()));
        pause()
    };
    assert!((0..6_000).any(|_| successor.is_leader() || transfer()));
    wait_for_group(&nodes[1], "members", &json!(["i1"]));
    let nothing = nodes[1].post(LEASE, r#"{"topics":["users"],"wait_ms":200}"#);
    assert_eq!(nothing.json()["events"], json!([]));

    let retry = report(&first, json!({"outcome": "retry", "error": "no mail server"}));
    assert_eq!(nodes[1].post(REPORT, &retry).status, 200);
    assert_eq!(nodes[2].post(REPORT, &ack(&first)).code(), "T0312");
    let (second, event) = leased(&nodes[2].post(LEASE, ONE_EVENT));
    assert_eq!(event, (0, 2));
    let emit = json!([{"topic": "mails", "type": "sent.v1", "key": "ann", "data": {"n": 1}}]);
    assert_eq!(
        nodes[0].post(REPORT, &report(&second, json!({"outcome": "ack", "emit": emit}))).status,
        200
    );

    for (offset, outcome) in [(1, "dead_letter"), (2, "skip")] {
        let (token, event) = leased(&nodes[1].post(LEASE, ONE_EVENT));
        assert_eq!(event, (offset, 1));
        let outcome = report(&token, json!({"outcome": outcome, "error": "no address"}));
        assert_eq!(nodes[2].post(REPORT, &outcome).status, 200);
    }
    wait_for_group(&nodes[0], "lag", &json!(0));
    let dead = nodes[0].get("/v1/services/mail/dead/users/1").json();
    assert_eq!([&dead["reason"], &dead["message"]], ["fatal", "no address"]);
    let cause = nodes[0].get(EVENTS).json()["events"][0]["id"].clone();
    let mails = nodes[1].get("/v1/topics/mails/events").json();
    assert_eq!((&mails["next"], &mails["events"][0]["data"]), (&json!(1), &json!({"n": 1})));
    let headers = json!([["causationid", cause], ["source", "mail"], ["traceparent", "t"]]);
    assert_eq!(mails["events"][0]["headers"], headers);
}

/// A lone node has no failure detector, and must still leave.
#[test]
#[ignore = "takes seconds"]
fn an_expired_lease_costs_an_attempt_and_a_node_without_clients_leaves() {
    let node = Served::start_in_memory();
    assert_eq!(node.post("/v1/topics", r#"{"name":"users"}"#).status, 201);
    publish(&node, &["ann"]);
    let short = r#"{"topics":["users"],"wait_ms":30000,"lease_ms":1000}"#;
    let (expired, _) = leased(&node.post(LEASE, short));
    let (token, event) = leased(&node.post(LEASE, ONE_EVENT));
    assert_eq!(event, (0, 2));
    assert_eq!(node.post(REPORT, &ack(&expired)).code(), "T0312");
    assert_eq!(node.get(GROUP).json()["state"], "running");
    assert_eq!(node.post(REPORT, &ack(&token)).status, 200);

    wait_for_group(&node, "members", &json!([]));
    assert!((0..6_000).any(|_| node.get("/v1/instances").json() == json!([]) || pause()));
    publish(&node, &["bob"]);
    let (token, event) = leased(&node.post(LEASE, ONE_EVENT));
    assert_eq!((event, node.post(REPORT, &ack(&token)).status), ((1, 1), 200));
}

/// The group is deleted while the node is away from it, and the next request creates it again.
#[test]
fn a_node_with_clients_follows_a_group_that_is_created_again() {
    let served = Served::start_in_memory();
    assert_eq!(served.post("/v1/topics", r#"{"name":"users"}"#).status, 201);
    publish(&served, &["ann"]);
    let (token, _) = leased(&served.post(LEASE, ONE_EVENT));
    let node = served.admin.node();
    node.core().block_on(async {
        let membership =
            node.read_state(|state| state.groups().memberships().next()).await.unwrap();
        let (group, ProcessId { node: member, incarnation }) = membership.unwrap();
        // The node joins again soon after each removal.
        let leave = Command::LeaveGroup { group, node: member, incarnation };
        while tokio::join!(node.run(leave.clone()), node.run(Command::RemoveGroup { group }))
            .1
            .is_err()
        {}
    });
    assert_eq!(leased(&served.post(LEASE, ONE_EVENT)).1, (0, 1));
    assert_eq!(served.post(REPORT, &ack(&token)).code(), "T0312");
}

#[test]
fn bad_requests_change_nothing() {
    let service = crate::obedient(tokio::sync::watch::channel(true).1);
    let of_service = format!("/v1/services/{}/lease", service.group);
    let node = Served::start_with(vec![service], Router::new(), None);
    node.post("/v1/topics", r#"{"name":"users"}"#);
    for (path, body, code) in [
        (LEASE, r#"{"topics":[]}"#, "T0203"),
        (LEASE, r#"{"topics":["users"],"types":[""]}"#, "T0203"),
        (LEASE, r#"{"topics":["users"],"max_events":257}"#, "T0203"),
        (LEASE, r#"{"topics":["users"],"wait_ms":30001}"#, "T0203"),
        (LEASE, r#"{"topics":["users"],"lease_ms":999}"#, "T0203"),
        (LEASE, r#"{"topics":["users"],"client":{"id":"a b"}}"#, "T0203"),
        (LEASE, r#"{"topics":["users"],"plan":{"broadcast":true}}"#, "T0203"),
        (LEASE, r#"{"topics":["users"],"plan":{"workers":0}}"#, "T0203"),
        (LEASE, r#"{"topics":["users"],"plan":{"workers":1}}"#, "T0203"),
        (LEASE, r#"{"topics":["users"],"plan":{"retry":{"first_ms":9,"last_ms":1}}}"#, "T0203"),
        (LEASE, r#"{"plan":{"handlers":[{"type":"a.v1"}]}}"#, "T0203"),
        (LEASE, r#"{"topics":["users","nothing"]}"#, "T0122"),
        (&of_service, ONE_EVENT, "T0307"),
        ("/v1/services/mail.n1/lease", ONE_EVENT, "T0307"),
        (REPORT, &ack("nothing"), "T0203"),
        (REPORT, &ack(&"A".repeat(80)), "T0312"),
    ] {
        assert_eq!(node.post(path, body).code(), code, "{path} {body}");
    }
    assert_eq!(node.get(GROUP).status, 404);

    publish(&node, &["ann"]);
    let (token, _) = leased(&node.post(LEASE, ONE_EVENT));
    let good = json!({"token": token, "outcome": "ack"});
    for bad in [
        json!({"outcomes": [good, {"token": "7", "outcome": "ack"}]}).to_string(),
        json!({"outcomes": [good, {"token": "A".repeat(80), "outcome": "ack"}]}).to_string(),
        report(
            &token,
            json!({"outcome": "skip", "emit": [{"topic": "a", "type": "a", "data": 1}]}),
        ),
        report(
            &token,
            json!({"outcome": "ack", "emit": [{"topic": "a", "type": "a b", "data": 1}]}),
        ),
        report(&token, json!({"outcome": "ack", "delay_ms": 5})),
        report(&token, json!({"outcome": "ack", "state": 5})),
    ] {
        assert_eq!(node.post(REPORT, &bad).status, 422, "{bad}");
    }
    assert_eq!(node.post(REPORT, &heartbeat(&token)).status, 200);
    assert_eq!(node.post(REPORT, &ack(&token)).status, 200);
}

/// The gateway is told to end while a lease is open. It must still take the report, or the event would repeat.
#[test]
fn a_draining_node_ends_waiting_requests_and_takes_reports() {
    let mut node = served();
    publish(&node, &["ann"]);
    let (token, _) = leased(&node.post(LEASE, ONE_EVENT));
    thread::scope(|scope| {
        let waiting = scope.spawn(|| node.post(LEASE, ONE_EVENT));
        wait_for_group(&node, "workers", &json!(2));
        assert_eq!(node.post("/v1/nodes/n1/drain", "{}").status, 202);
        assert_eq!(waiting.join().unwrap().code(), "T0126");
    });
    node.end();
    assert_eq!(node.post(REPORT, &heartbeat(&token)).status, 200);
    assert_eq!(node.post(REPORT, &ack(&token)).status, 200);
    let group = GroupName::new("mail").unwrap();
    let lag = || node.services_runtime.block_on(node.admin.groups().get(&group)).unwrap().lag;
    assert!((0..6_000).any(|_| lag() == 0 || pause()));
}

/// The nodes need no token, and the credential is created and revoked at another node than the client's.
#[test]
fn a_credential_allows_only_its_groups_and_topics_until_it_is_revoked() {
    let nodes = Served::start_cluster();
    for topic in ["users", "mails"] {
        assert_eq!(nodes[0].post("/v1/topics", &json!({"name": topic}).to_string()).status, 201);
    }
    publish(&nodes[0], &["ann"]);
    nodes[0].post("/v1/services/audit/lease", r#"{"topics":["mails"],"wait_ms":0}"#);
    let consume = json!({"mail": ["users"], "audit": ["users"]});
    let create = json!({"name": "mail", "consume": consume, "publish": ["mails"]}).to_string();
    let secret =
        nodes[0].post("/v1/credentials", &create).json()["secret"].as_str().unwrap().to_owned();
    let ask_with = |secret: &str, node: usize, (method, path): (&str, &str), body: &str| {
        let headers =
            format!("content-type: application/json\r\nauthorization: Bearer {secret}\r\n");
        nodes[node].ask(method, path, &headers, body)
    };
    let post = |node, path: &str, body: &str| ask_with(&secret, node, ("POST", path), body);

    let (token, _) = leased(&post(1, LEASE, ONE_EVENT));
    let event = r#"{"type":"a.v1","data":1}"#;
    let emit = |topic| {
        report(
            &token,
            json!({"outcome": "ack", "emit": [{"topic": topic, "type": "a", "data": 1}]}),
        )
    };
    for (route, body, reason) in [
        (("POST", EVENTS), event, "may not publish to the topic users"),
        (("POST", REPORT), &emit("users"), "may not publish to the topic users"),
        (("POST", LEASE), r#"{"topics":["mails"]}"#, "may not read the topic mails"),
        (("POST", "/v1/services/audit/lease"), ONE_EVENT, "may not read the topic mails"),
        (("POST", "/v1/services/other/lease"), ONE_EVENT, "may not run the service other"),
        (("POST", "/v1/services/other/report"), "{}", "may not run the service other"),
        (("GET", "/v1/services/other"), "", "a credential with the service other"),
        (("DELETE", GROUP), "", "a team that has the service mail"),
        (("GET", EVENTS), "", "needs the role reader"),
        (("POST", "/v1/credentials"), &create, "needs the role admin"),
        (("GET", "/metrics"), "", "needs the role metrics"),
    ] {
        let refused = ask_with(&secret, 2, route, body);
        assert!(refused.code() == "T0218" && refused.text().contains(reason), "{}", refused.text());
    }
    assert_eq!(post(2, "/v1/topics/mails/events", event).status, 201);
    assert_eq!(post(2, REPORT, &emit("mails")).status, 200);
    assert!((0..3).all(|node| ask_with(&secret, node, ("GET", GROUP), "").status == 200));
    for wrong in [format!("tidings:mail:{}", "0".repeat(64)), "tidings:mail".to_owned()] {
        assert_eq!(ask_with(&wrong, 1, ("GET", GROUP), "").code(), "T0212");
    }

    wait_for_group(&nodes[0], "workers", &json!(0));
    thread::scope(|scope| {
        let waiting = scope.spawn(|| post(1, LEASE, ONE_EVENT));
        wait_for_group(&nodes[0], "workers", &json!(1));
        assert_eq!(nodes[0].ask("DELETE", "/v1/credentials/mail", "", "").status, 200);
        assert_eq!(post(2, "/v1/topics/mails/events", event).code(), "T0212");
        assert_eq!(waiting.join().unwrap().code(), "T0212");
    });
}

/// The leader removes a node that it has not heard from, and gives its events to other clients.
#[test]
fn a_removal_from_the_group_ends_the_leases_of_a_node() {
    let nodes = Served::start_cluster();
    assert_eq!(nodes[0].post("/v1/topics", r#"{"name":"users"}"#).status, 201);
    publish(&nodes[0], &["ann"]);
    let (token, _) = leased(&nodes[0].post(LEASE, ONE_EVENT));
    let too_late = report(&token, json!({"outcome": "retry", "delay_ms": 86_400_001}));
    assert_eq!(nodes[0].post(REPORT, &too_late).status, 422);
    let node = nodes[0].admin.node();
    node.core().block_on(async {
        node.catch_up().await.unwrap();
        let membership =
            node.read_state(|state| state.groups().memberships().next()).await.unwrap();
        let (group, ProcessId { node: member, incarnation }) = membership.unwrap();
        node.run(Command::LeaveGroup { group, node: member, incarnation }).await.unwrap();
    });
    assert!((0..6_000).any(|_| nodes[0].post(REPORT, &heartbeat(&token)).status == 410 || pause()));
    assert_eq!(leased(&nodes[0].post(LEASE, ONE_EVENT)).1, (0, 1), "the event keeps its attempts");
}

/// The client sends its heartbeats to another node, and must learn that it has to stop.
#[test]
#[ignore = "takes seconds"]
fn a_lease_ends_with_its_node() {
    let mut nodes = Served::start_cluster();
    assert_eq!(nodes[0].post("/v1/topics", r#"{"name":"users"}"#).status, 201);
    publish(&nodes[0], &["ann"]);
    let follower = nodes.iter().position(|it| !it.admin.node().is_leader()).unwrap();
    let mut granting = nodes.remove(follower);
    let (token, _) = leased(&granting.post(LEASE, ONE_EVENT));
    assert_eq!(nodes[0].post(REPORT, &heartbeat(&token)).status, 200);
    drop(granting.services_runtime.block_on(granting.core.take().unwrap().crash()));
    let (next, _) = leased(&nodes[1].post(LEASE, ONE_EVENT));
    assert_eq!(nodes[0].post(REPORT, &heartbeat(&token)).code(), "T0312");
    assert_eq!(nodes[0].post(REPORT, &ack(&next)).status, 200);
}
