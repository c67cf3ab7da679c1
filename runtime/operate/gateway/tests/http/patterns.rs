//! A team creates topics under its prefix, and a pattern follows them within its credential.

use serde_json::{Value, json};

use crate::common::{Answer, Served, pause};
use crate::leases::{LEASE, REPORT, wait_for_group};
use crate::served;

/// A program with a credential that may publish to one pattern, and read it in the group `mail`.
struct Team<'a> {
    node: &'a Served,
    headers: String,
}

impl<'a> Team<'a> {
    fn new(node: &'a Served, name: &str, pattern: &str) -> Self {
        let create = json!({"name": name, "consume": {"mail": [pattern]}, "publish": [pattern]});
        let issued = node.post("/v1/credentials", &create.to_string()).json();
        let secret = issued["secret"].as_str().unwrap();
        Self {
            node,
            headers: format!(
                "content-type: application/json\r\nauthorization: Bearer {secret}\r\n"
            ),
        }
    }

    fn post(&self, path: &str, body: &Value) -> Answer {
        self.node.ask("POST", path, &self.headers, &body.to_string())
    }

    fn create(&self, topic: &str) -> Answer {
        self.post("/v1/topics", &json!({"name": topic}))
    }

    #[track_caller]
    fn publish(&self, topic: &str, kind: &str, key: &str) {
        self.create(topic);
        let event = json!({"type": kind, "key": key, "data": 1});
        assert_eq!(self.post(&format!("/v1/topics/{topic}/events"), &event).status, 201);
    }

    /// Acknowledges the next event. Returns its topic, its key and its attempt.
    #[track_caller]
    fn handle(&self, request: &Value) -> Value {
        let mut leases = (0..600).map(|_| self.post(LEASE, request).json());
        let lease =
            leases.find(|it| it["events"] != json!([]) || pause()).expect("no event has come");
        let event = &lease["events"][0];
        let outcome = json!({"token": event["token"], "outcome": "ack"});
        assert_eq!(self.post(REPORT, &json!({"outcomes": [outcome]})).status, 200);
        json!([event["topic"], event["key"], event["attempt"]])
    }
}

fn request(topic: &str) -> Value {
    json!({"topics": [topic], "wait_ms": 0})
}

#[track_caller]
fn wait_for_problem(node: &Served, text: &str) {
    let is_there = || node.get("/v1/status").text().contains(text);
    assert!(
        (0..1_500).any(|_| is_there() || pause()),
        "{}",
        node.get("/v1/status").json()["problems"]
    );
}

#[test]
fn a_team_creates_topics_only_under_its_prefix() {
    let node = served();
    let team = Team::new(&node, "team", "orders.*");
    let statuses = ["orders.eu", "orders.eu", "users", "missing", "tidings.x"]
        .map(|it| team.create(it).status);
    assert_eq!(statuses, [201, 200, 403, 403, 403]);
    assert_eq!(node.post("/v1/services/secret/lease", &request("*").to_string()).status, 200);
    assert_eq!(team.create("orders.eu").json()["services"], json!([]));
}

#[test]
fn a_pattern_gets_the_later_topics_of_its_credential_at_every_node() {
    let nodes = Served::start_cluster();
    let team = Team::new(&nodes[0], "team", "orders.*");
    let other = Team::new(&nodes[0], "other", "*");
    let refusal = team.post(LEASE, &request("users.*"));
    assert!(
        refusal.status == 403 && refusal.text().contains("'mail=users.*'"),
        "{}",
        refusal.text()
    );
    let mut request = request("*");
    request["client"] = json!({"id": "audit"});
    assert_eq!(team.post(LEASE, &request).status, 200);
    for (idx, node) in nodes.iter().enumerate() {
        let topic = format!("orders.{idx}");
        other.publish(&format!("users.{idx}"), "a.v1", "ann");
        other.publish(&topic, "a.v1", "ann");
        let team = Team { node, headers: team.headers.clone() };
        assert_eq!(team.handle(&request), json!([topic, "ann", 1]));
    }
    let group = nodes[0].get("/v1/services/mail").json();
    assert_eq!(
        json!([group["patterns"], group["pattern_scope"]["allowed"]]),
        json!([["*"], ["orders.*"]])
    );

    assert_eq!(other.post(LEASE, &request).status, 200);
    wait_for_problem(&nodes[0], "Only some of its credentials (other, team) allow 3 topics");
    assert_eq!(team.post(LEASE, &request).status, 200);
}

/// The request with which an operator gives up the handler of a canary.
struct Remedy {
    method: &'static str,
    path: &'static str,
    body: &'static str,
}

/// A canary with one more `handler` leaves an event of `topic` behind. The remedy must work while the old client runs.
fn withdraw_canary(handler: &Value, topic: &str, kind: &str, remedy: &Remedy) {
    let Remedy { method, path, body } = *remedy;
    let node = served();
    let team = Team::new(&node, "team", "*");
    let own = json!({"topic": "users", "type": "a.v1"});
    let version =
        |id, handlers| json!({"client": {"id": id}, "plan": {"handlers": handlers}, "wait_ms": 0});
    let old = version("old", json!([own]));
    let canary = version("canary", json!([own, handler]));
    let remedy = || node.ask(method, path, "content-type: application/json\r\n", body).status;
    assert_eq!(team.post(LEASE, &canary).status, 200);
    assert_eq!(remedy(), 409, "the canary runs");
    assert_eq!(team.post("/v1/clients/canary", &json!({"state": "stopped"})).status, 200);

    team.publish(topic, kind, "ann");
    ["ann", "bob"].into_iter().for_each(|key| team.publish("users", "a.v1", key));
    assert_eq!(team.handle(&old), json!(["users", "bob", 1]));
    wait_for_problem(&node, "so 2 events wait in 1 key");
    assert!((0..1_500).any(|_| remedy() == 200 || pause()));
    assert_eq!(team.handle(&old), json!(["users", "ann", 1]));
    wait_for_group(&node, "lag", &json!(0));
    assert_eq!(node.get("/v1/services/mail").json()["dead_letters"], 0);
}

#[test]
fn the_topic_of_a_withdrawn_canary_waits_until_it_is_given_up() {
    let remedy = Remedy { method: "DELETE", path: "/v1/services/mail/topics/orders", body: "" };
    withdraw_canary(&json!({"topic": "orders", "type": "a.v1"}), "orders", "a.v1", &remedy);
}

#[test]
fn the_pattern_of_a_withdrawn_canary_waits_until_it_is_given_up() {
    let remedy = Remedy { method: "DELETE", path: "/v1/services/mail/topics/orders.%2A", body: "" };
    withdraw_canary(&json!({"topic": "orders.*"}), "orders.eu", "a.v1", &remedy);
}

#[test]
fn the_catch_all_of_a_withdrawn_canary_waits_until_it_is_given_up() {
    let remedy = Remedy {
        method: "POST",
        path: "/v1/services/mail/forget",
        body: r#"{"topic":"users","type":"*"}"#,
    };
    withdraw_canary(&json!({"topic": "users"}), "users", "b.v1", &remedy);
}
