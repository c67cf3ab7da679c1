//! A credential gets only its quota of a node, and a revocation ends all that it holds.

use std::io::Write;
use std::net::TcpStream;
use std::sync::mpsc::channel;
use std::thread;

use serde_json::{Value, json};
use tidings_types::layout::command::{Command, DeclaredTypes, GroupStart};
use tidings_types::name::{CredentialName, GroupName, TopicName};

use crate::common::{Answer, Served, pause};
use crate::leases::{LEASE, ONE_EVENT, REPORT, ack, heartbeat, leased, publish, report};
use crate::{EVENTS, served};

const EVENT: &str = r#"{"type":"a.v1","data":1}"#;
const JSON: &str = "content-type: application/json\r\n";
const SCHEMA: &str = "/v1/topics/users/schemas/a.v1";

/// A program with a credential for the group `mail`, and for all topics that begin with `users`.
struct Client {
    name: &'static str,
    headers: String,
}

impl Client {
    fn new(node: &Served, name: &'static str) -> Self {
        let create = json!({"name": name, "consume": {"mail": ["users"]}, "publish": ["users*"]});
        Self::with(name, &node.post("/v1/credentials", &create.to_string()))
    }

    fn with(name: &'static str, issued: &Answer) -> Self {
        let secret = issued.json()["secret"].as_str().unwrap().to_owned();
        Self { name, headers: format!("{JSON}authorization: Bearer {secret}\r\n") }
    }

    fn post(&self, node: &Served, path: &str, body: &str) -> Answer {
        node.ask("POST", path, &self.headers, body)
    }

    /// Sends a publish that declares `n_bytes`, and keeps its connection open.
    fn begin(&self, node: &Served, n_bytes: usize, body: &str) -> TcpStream {
        let mut stream = node.connect();
        let headers = &self.headers;
        let request =
            format!("POST {EVENTS} HTTP/1.1\r\ncontent-length: {n_bytes}\r\n{headers}\r\n{body}");
        stream.write_all(request.as_bytes()).unwrap();
        stream
    }

    fn set_permissions(&self, node: &Served, permissions: &Value) {
        let path = format!("/v1/credentials/{}/permissions", self.name);
        assert_eq!(node.ask("PUT", &path, JSON, &permissions.to_string()).status, 200);
    }

    fn revoke(&self, node: &Served) {
        let path = format!("/v1/credentials/{}", self.name);
        assert_eq!(node.ask("DELETE", &path, "", "").status, 200);
    }
}

fn cluster() -> Vec<Served> {
    let nodes = Served::start_cluster();
    assert_eq!(nodes[0].post("/v1/topics", r#"{"name":"users"}"#).status, 201);
    nodes
}

#[track_caller]
fn wait_for_problem(node: &Served, quota: &str) {
    let title = format!("Credential noise has reached its quota of {quota}");
    assert!((0..4_000).any(|_| node.get("/v1/status").text().contains(&title) || pause()));
}

fn emit(topics: impl Iterator<Item = String>) -> Value {
    topics.map(|topic| json!({"topic": topic, "type": "a.v1", "data": 1})).collect()
}

/// Each lease would last ten minutes, and is ended at another node than its own.
#[test]
fn a_lease_ends_with_its_secret_its_permission_or_a_restart() {
    let nodes = cluster();
    publish(&nodes[0], &["ann"]);
    let lease = |client: &Client| {
        let (token, event) = leased(&client.post(&nodes[1], LEASE, ONE_EVENT));
        assert_eq!(event, (0, 1), "the event keeps its attempts");
        token
    };
    let [revoked, denied, rotated] =
        ["revoked", "denied", "rotated"].map(|it| Client::new(&nodes[0], it));
    lease(&revoked);
    revoked.revoke(&nodes[0]);
    lease(&denied);
    denied.set_permissions(&nodes[0], &json!({"consume": {}, "publish": []}));
    lease(&rotated);
    let issued = nodes[0].post("/v1/credentials/rotated/rotate", r#"{"keep_old_ms":0}"#);
    let client = Client::with("rotated", &issued);
    let ended = lease(&client);
    // The leader restarts the instances that have reported their services.
    let has_reported = || {
        let all = nodes[0].get("/v1/instances").json();
        all.as_array()
            .unwrap()
            .iter()
            .any(|it| it["credential"] == "rotated" && it["state"] == "ready")
    };
    assert!((0..6_000).any(|_| has_reported() || pause()));
    assert_ne!(nodes[0].post("/v1/services/mail/restart", "{}").json()["nodes"], json!([]));
    assert!(
        (0..6_000)
            .any(|_| client.post(&nodes[2], REPORT, &heartbeat(&ended)).status == 410 || pause())
    );
    assert_eq!(client.post(&nodes[2], REPORT, &ack(&lease(&client))).status, 200);
}

/// Together the bodies exceed the memory for all requests.
#[test]
fn stalled_bodies_take_only_a_quota_and_end_with_their_credential() {
    let node = served();
    let [noise, quiet] = ["noise", "quiet"].map(|it| Client::new(&node, it));
    let mut idle = noise.begin(&node, EVENT.len(), EVENT);
    idle.peek(&mut [0]).unwrap();
    let body = " ".repeat(1 << 20);
    let mut stalled = [(); 65].map(|()| noise.begin(&node, body.len() + 1, &body));
    wait_for_problem(&node, "16777216 bytes of request bodies");
    assert_eq!(quiet.post(&node, EVENTS, &(body + EVENT)).status, 201);

    noise.revoke(&node);
    let mut codes: Vec<_> = stalled.iter_mut().map(|it| Answer::read(it).code()).collect();
    codes.sort();
    codes.dedup();
    assert_eq!(codes, ["T0150", "T0212"]);
    assert_eq!(Answer::read(&mut idle).status, 201, "the node closes the idle connection too");
}

#[test]
fn the_schema_of_a_consumer_ends_with_its_credential_and_creates_no_timer_topic() {
    let node = served();
    let noise = Client::new(&node, "noise");
    let lease = r#"{"topics":["users"],"types":["a.v1"],"wait_ms":0}"#;
    assert_eq!(noise.post(&node, LEASE, lease).status, 200);
    let register = |path: String| node.ask("PUT", &path, &noise.headers, "false").status;
    for group in ["mail", "mail.i1"] {
        let topic = format!("/v1/topics/tidings.timers.{group}");
        assert_eq!(register(format!("{topic}/schemas/t.v1?service={group}")), 403);
        assert_eq!(node.get(&topic).status, 404);
    }
    assert_eq!(register(format!("{SCHEMA}?service=mail")), 200);
    assert_eq!(node.post(EVENTS, EVENT).code(), "T0129");
    noise.revoke(&node);
    assert_eq!(node.post(EVENTS, EVENT).status, 201);
}

#[test]
fn an_invalid_report_creates_no_topic_and_a_valid_one_only_a_quota() {
    let node = Served::start_in_memory();
    assert_eq!(node.post("/v1/topics", r#"{"name":"users"}"#).status, 201);
    let noise = Client::new(&node, "noise");
    publish(&node, &["ann"]);
    let (token, _) = leased(&noise.post(&node, LEASE, ONE_EVENT));
    let emitting = |n_topics| {
        let emit = emit((0..n_topics).map(|number| format!("users{number}")));
        json!({"token": token, "outcome": "ack", "emit": emit})
    };
    let send =
        |outcomes: &[Value]| noise.post(&node, REPORT, &json!({"outcomes": outcomes}).to_string());
    for invalid in [
        json!({"token": token, "outcome": "ack", "state": 1}),
        json!({"token": "7", "outcome": "ack"}),
    ] {
        assert_eq!(send(&[emitting(1), invalid]).status, 422);
        assert_eq!(node.get("/v1/topics/users0").status, 404);
    }
    // Three commands create 2,499 topics.
    for group in ["a", "b", "c"] {
        let name = GroupName::new(group).unwrap();
        let topics = (0..833).map(|n| TopicName::new(format!("{group}{n}")).unwrap()).collect();
        let create = Command::CreateGroup {
            name,
            topics,
            start: GroupStart::Now,
            types: DeclaredTypes::default(),
            credential: None,
        };
        let create = create.on_behalf_of(Some(&CredentialName::new("noise").unwrap()));
        node.services_runtime.block_on(node.admin.node().run(create)).unwrap();
    }
    assert_eq!(send(&[emitting(2)]).code(), "T0151");
    wait_for_problem(&node, "2500 topics");
    assert_eq!(node.post("/v1/topics", r#"{"name":"orders"}"#).status, 201);
    assert_eq!(send(&[emitting(1)]).status, 200);
}

/// The emitted events use up the rate for ten minutes.
#[test]
fn a_publish_rate_holds_at_all_nodes_and_throttles_a_group_that_emits() {
    let nodes = cluster();
    let [noise, quiet] = ["noise", "quiet"].map(|it| Client::new(&nodes[0], it));
    let limit = |rate: Option<u32>| {
        let permissions =
            json!({"consume": {"mail": ["users"]}, "publish": ["users*"], "publish_rate": rate});
        noise.set_permissions(&nodes[0], &permissions);
    };
    limit(Some(1));
    assert_eq!(noise.post(&nodes[0], EVENTS, EVENT).status, 201);
    let (token, _) = leased(&noise.post(&nodes[1], LEASE, ONE_EVENT));
    let outcome = json!({"outcome": "ack", "emit": emit((0..600).map(|_| "users2".to_owned()))});
    assert_eq!(noise.post(&nodes[2], REPORT, &report(&token, outcome)).status, 200);
    for node in &nodes {
        for event in [EVENT, r#"{"type":"a.v1","data":1,"deliver_at":"1h"}"#] {
            let refused = noise.post(node, EVENTS, event);
            assert_eq!((refused.status, refused.code()), (429, "T0150".to_owned()));
        }
    }
    wait_for_problem(&nodes[0], "1 published events per second");
    assert_eq!(quiet.post(&nodes[0], EVENTS, EVENT).status, 201);
    let nothing = noise.post(&nodes[1], LEASE, r#"{"topics":["users"],"wait_ms":300}"#);
    assert_eq!(nothing.json()["events"], json!([]));

    limit(None);
    let (token, _) = leased(&noise.post(&nodes[1], LEASE, ONE_EVENT));
    assert_eq!(noise.post(&nodes[1], REPORT, &ack(&token)).status, 200);
}

/// Work that does not end stands for slow checks. Two credentials have more of it than the node has threads.
#[test]
fn costly_work_holds_up_only_its_own_credential() {
    let node = served();
    let [noise, quiet] = ["noise", "quiet"].map(|it| Client::new(&node, it));
    assert_eq!(node.ask("PUT", SCHEMA, JSON, r#"{"pattern":"^a"}"#).status, 200);
    let (started, starts) = channel();
    let block = |name| {
        let (release, released) = channel::<()>();
        let started = started.clone();
        let handle = node.admin.node().clone();
        let name = CredentialName::new(name).unwrap();
        let work = move || started.send(()).is_ok() && released.recv().is_ok();
        node.admin.node().core().spawn(async move { handle.turns().run(Some(&name), work).await });
        release
    };
    let _releases = [["noise"; 4], ["other"; 4]].map(|names| names.map(block));
    assert_eq!(starts.iter().take(2).count(), 2);

    let large = " ".repeat(100_000) + r#"{"type":"#;
    let unknown_type = r#"{"type":"b.v1","data":1}"#;
    let requests = [
        ("POST", EVENTS, EVENT),
        ("POST", EVENTS, unknown_type),
        ("POST", EVENTS, &large),
        ("PUT", SCHEMA, "true"),
    ];
    let send = |client: &Client, (method, path, body)| {
        node.ask(method, path, &client.headers, body).status
    };
    thread::scope(|scope| {
        let noise = &noise;
        let waiting = requests.map(|request| scope.spawn(move || send(noise, request)));
        assert_eq!(requests.map(|request| send(&quiet, request)), [201, 201, 400, 200]);
        assert_eq!(node.get("/livez").status, 200);
        noise.revoke(&node);
        assert_eq!(waiting.map(|it| it.join().unwrap()), [401; 4]);
    });
}
