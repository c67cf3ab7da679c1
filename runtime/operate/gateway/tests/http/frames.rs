//! Native frames behave like their routes, and a subscription pushes events only while its credential allows them.

use std::collections::VecDeque;

use serde_json::{Value, json};
use tidings_api::error_codes::DISK_SLOW;
use tidings_gateway::limits::REPORT_BYTES_MAX;

use crate::common::{Served, pause};
use crate::leases::{LEASE, ONE_EVENT, REPORT, publish, wait_for_group};
use crate::roles::Person;
use crate::socket_client::{Message, Socket, message, native};
use crate::{EVENTS, end_of, served};

pub(crate) const EVENT: &str = r#"{"type":"a.v1","data":1}"#;
/// Its leases outlast every test.
pub(crate) const SUBSCRIPTION: &str = r#"{"topics":["users"],"client":{"id":"a"},"plan":{"workers":1},"sequence":1,"lease_ms":600000}"#;

/// A client of the service `mail` on a socket. Its subscription has the id 0.
pub(crate) struct Worker {
    pub(crate) socket: Socket,
    last_id: usize,
    events: VecDeque<Value>,
    /// The response that ended the subscription.
    end: Option<Message>,
}

impl Worker {
    fn connect(node: &Served, headers: &str) -> Self {
        Self {
            socket: Socket::open(node, headers),
            last_id: 1_000,
            events: VecDeque::new(),
            end: None,
        }
    }

    #[track_caller]
    pub(crate) fn subscribe(node: &Served, headers: &str) -> Self {
        let mut worker = Self::connect(node, headers);
        worker.socket.send(&native(0, "subscribe", "mail", SUBSCRIPTION));
        worker.events.extend(worker.socket.pushed(0)["events"].as_array().unwrap().clone());
        worker
    }

    /// Sends a frame, and keeps the subscription's messages that arrive before its response.
    fn call(&mut self, mut head: Value, body: &str) -> Message {
        self.last_id += 1;
        head["id"] = self.last_id.into();
        self.socket.send(&message(&head, body));
        loop {
            let message = self.socket.read();
            if message.head["id"] == self.last_id {
                return message;
            }
            match message.body["events"].as_array() {
                Some(events) => self.events.extend(events.clone()),
                None => self.end = Some(message),
            }
        }
    }

    #[track_caller]
    pub(crate) fn expect(&mut self, op: &str, body: &str, status: u16) -> Value {
        let response = self.call(json!({"op": op, "service": "mail", "topic": "users"}), body);
        assert_eq!(response.head["status"], status, "{}", response.body);
        response.body
    }

    /// Sends heartbeats until an event arrives.
    #[track_caller]
    pub(crate) fn event(&mut self) -> Value {
        for _ in 0..3_000 {
            self.expect("report", "{}", 200);
            if let Some(event) = self.events.pop_front() {
                return event;
            }
            assert!(self.end.is_none(), "{:?}", self.end);
            pause();
        }
        panic!("no event was pushed");
    }
}

/// A program that may publish to `users`, and consume it as `mail`.
pub(crate) fn program(node: &Served, name: &'static str) -> Person {
    Person::with(node, name, json!({"publish": ["users"], "consume": {"mail": ["users"]}}))
}

pub(crate) fn ack(event: &Value) -> String {
    json!({"outcomes": [{"token": event["token"], "outcome": "ack"}]}).to_string()
}

/// Leases an event over HTTP, and checks that this is its first attempt.
#[track_caller]
pub(crate) fn expect_first_attempt(node: &Served, offset: u64) -> Value {
    let event = node.post(LEASE, ONE_EVENT).json()["events"][0].take();
    assert_eq!(json!([event["offset"], event["attempt"]]), json!([offset, 1]), "{event}");
    event
}

fn set_permissions(node: &Served, name: &str, permissions: &Value) {
    let path = format!("/v1/credentials/{name}/permissions");
    let answer =
        node.ask("PUT", &path, "content-type: application/json\r\n", &permissions.to_string());
    assert_eq!(answer.status, 200, "{}", answer.text());
}

fn step(event: &Value) -> String {
    let step = json!({"name": "a", "result": 7, "started_ms": 1, "duration_ms": 2});
    json!({"token": event["token"], "step": step}).to_string()
}

#[test]
fn a_token_is_stale_for_another_credential_of_its_service() {
    let node = served();
    let [ann, bob] = ["ann", "bob"].map(|name| program(&node, name));
    assert_eq!(node.ask("POST", EVENTS, &ann.headers, EVENT).status, 201);
    let event = node.ask("POST", LEASE, &ann.headers, ONE_EVENT).json()["events"][0].take();
    assert_eq!(node.ask("POST", REPORT, &bob.headers, &ack(&event)).code(), "T0312");
    assert_eq!(node.ask("POST", REPORT, &ann.headers, &ack(&event)).status, 200);
}

#[test]
fn an_outcome_frees_its_worker_for_the_next_push() {
    let node = served();
    let mut worker = Worker::subscribe(&node, &program(&node, "ann").headers);
    assert_eq!(worker.expect("publish", EVENT, 201)["offset"], 0);
    let first = worker.event();
    assert_eq!(worker.expect("publish", EVENT, 201)["offset"], 1);
    worker.expect("report", "{}", 200);
    assert!(worker.events.is_empty(), "the only worker is busy");

    worker.expect("report", &ack(&first), 200);
    let second = worker.event();
    assert_eq!(json!([first["offset"], second["offset"]]), json!([0, 1]));
    assert_eq!(worker.expect("report", &ack(&first), 410)["code"], "T0312");
    let both = json!({"running": [{"token": first["token"]}, {"token": second["token"]}]});
    assert_eq!(worker.expect("report", &both.to_string(), 200)["fenced"], json!([first["token"]]));
    worker.expect("report", &ack(&second), 200);
    wait_for_group(&node, "lag", &json!(0));

    let metrics = node.get("/metrics");
    for counted in [
        r#"{route="/v1/topics/{topic}/events",code="201"} 2"#,
        r#"{route="/v1/services/{service}/lease",code="200"} 1"#,
        r#"{route="/v1/services/{service}/report",code="410"} 1"#,
    ] {
        assert!(metrics.text().contains(counted), "{counted}");
    }
}

#[test]
fn a_frame_gets_the_same_error_as_its_route() {
    let node = served();
    let ann =
        Person::with(&node, "ann", json!({"publish": ["users*"], "consume": {"mail": ["users"]}}));
    let mut worker = Worker::connect(&node, &ann.headers);
    let malformed = json!({"token": "?"});
    for (op, name, body, status) in [
        ("publish", "orders", EVENT, 403),
        ("publish", "tidings.audit", EVENT, 403),
        ("publish", "users2", EVENT, 404),
        ("publish", "", EVENT, 400),
        ("publish", "users", "{", 400),
        ("publish", "users", r#"{"type":"a.v1","data":1e999}"#, 422),
        ("subscribe", "billing", SUBSCRIPTION, 403),
        ("subscribe", "mail", r#"{"topics":["users"],"sequence":1}"#, 422),
        ("subscribe", "mail", r#"{"topics":["users"],"holding":["?"]}"#, 422),
        ("report", "billing", "{}", 403),
        ("report", "mail", &ack(&malformed), 422),
        ("report", "mail", &" ".repeat(REPORT_BYTES_MAX + 1), 413),
        ("open_steps", "billing", "{}", 403),
        ("open_steps", "mail", &malformed.to_string(), 422),
        ("record_step", "billing", "{}", 403),
        ("record_step", "mail", &step(&malformed), 422),
    ] {
        let request = match op {
            "publish" => format!("POST /v1/topics/{name}/events"),
            "subscribe" => format!("POST /v1/services/{name}/lease"),
            "report" => format!("POST /v1/services/{name}/report"),
            "open_steps" => format!("POST /v1/services/{name}/steps/open"),
            _ => format!("POST /v1/services/{name}/steps"),
        };
        let response = worker.call(json!({"op": op, "topic": name, "service": name}), body);
        assert_eq!(response.head["status"], status, "{request}: {}", response.body);
        assert_eq!(response.body, ann.ask(&node, &request, body).json(), "{request}");
    }
    worker.expect("subscribe", ONE_EVENT, 422);
    assert_eq!(end_of(&node, "users"), 0);
}

#[test]
fn a_publish_frame_takes_batches_trace_context_and_requests() {
    let node = served();
    let mut worker = Worker::subscribe(&node, "");
    let head = json!({"op": "publish", "topic": "users", "batch": true, "traceparent": "t", "tracestate": "s"});
    assert_eq!(worker.call(head, &format!("{EVENT}\n{EVENT}")).body["count"], 2);
    let stored = node.get(EVENTS).json();
    assert_eq!(stored["events"][1]["headers"], json!([["traceparent", "t"], ["tracestate", "s"]]));

    let head = json!({"op": "publish", "topic": "users", "reply_from": "mail", "wait_ms": 0});
    let response = worker.call(head, EVENT);
    assert_eq!(json!([response.head["status"], response.body["outcome"]]), json!([202, "pending"]));
}

#[test]
fn steps_and_reports_reach_the_host_from_the_socket_of_another_node() {
    let nodes = Served::start_cluster();
    assert_eq!(nodes[0].post("/v1/topics", r#"{"name":"users"}"#).status, 201);
    let ann = program(&nodes[0], "ann");
    let mut host = Worker::subscribe(&nodes[0], &ann.headers);
    let mut other = Worker::connect(&nodes[1], &ann.headers);
    other.expect("publish", EVENT, 201);
    let event = host.event();
    let opening = json!({"token": event["token"]}).to_string();
    assert_eq!(other.expect("open_steps", &opening, 200)["steps"], json!([]));
    other.expect("record_step", &step(&event), 200);
    assert_eq!(host.expect("open_steps", &opening, 200)["steps"][0]["result"], 7);

    // The host checks emitted events against the forwarded credential.
    let emit = json!([{"topic": "orders", "type": "a.v1"}]);
    let report = json!({"outcomes": [{"token": event["token"], "outcome": "ack", "emit": emit}]});
    assert_eq!(
        other.expect("report", &report.to_string(), 200)["refused"][0]["token"],
        event["token"]
    );
    other.expect("record_step", &step(&event), 410);
    other.expect("report", &ack(&host.event()), 200);
    wait_for_group(&nodes[2], "lag", &json!(0));
}

#[test]
fn a_lost_permission_or_role_ends_a_subscription_and_rejects_the_next_frame() {
    let node = served();
    let people =
        [("ann", program(&node, "ann")), ("root", Person::new(&node, "root", "admin", None))];
    for (offset, (name, person)) in (0..).zip(people) {
        let mut worker = Worker::subscribe(&node, &person.headers);
        set_permissions(&node, name, &json!({"consume": {}, "publish": [], "role": "viewer"}));
        publish(&node, &["ann"]);
        assert_eq!(worker.socket.expect(0, 403)["code"], "T0218");
        for op in ["publish", "subscribe", "report", "open_steps", "record_step"] {
            worker.expect(op, "{}", 403);
        }
        let event = expect_first_attempt(&node, offset);
        assert_eq!(node.post("/v1/services/mail/report", &ack(&event)).status, 200);
    }
}

#[test]
fn a_demoted_administrator_subscribes_again_under_its_new_permissions() {
    let node = served();
    let root = Person::new(&node, "root", "admin", None);
    let mut worker = Worker::subscribe(&node, &root.headers);
    let permissions = json!({"consume": {"mail": ["users"]}, "publish": [], "role": "viewer"});
    set_permissions(&node, "root", &permissions);
    assert_eq!(worker.socket.expect(0, 503)["code"], "T0305");

    let mut worker = Worker::subscribe(&node, &root.headers);
    publish(&node, &["ann"]);
    let event = worker.event();
    worker.expect("report", &ack(&event), 200);
}

#[test]
fn a_new_publish_rate_applies_to_an_open_socket() {
    let node = served();
    let mut worker = Worker::connect(&node, &program(&node, "ann").headers);
    worker.expect("publish", EVENT, 201);
    set_permissions(&node, "ann", &json!({"consume": {}, "publish": ["users"], "publish_rate": 1}));
    let head = json!({"op": "publish", "topic": "users"});
    assert!((0..600).any(|_| worker.call(head.clone(), EVENT).body["code"] == "T0150"));
}

#[test]
fn a_slow_disk_sends_a_publisher_elsewhere() {
    let node = served();
    let mut worker = Worker::connect(&node, "");
    // The node's own measurement can reset the flag at any time.
    let is_rejected = |_| {
        node.admin.node().condition().set_disk_outlier(true);
        worker.call(json!({"op": "publish", "topic": "users"}), EVENT).body["code"]
            == DISK_SLOW.code
    };
    assert!((0..600).any(is_rejected));
}

#[test]
fn forged_tokens_cannot_settle_another_credentials_event() {
    let node = served();
    let mut owner = Worker::subscribe(&node, &program(&node, "ann").headers);
    publish(&node, &["ann"]);
    let event = owner.event();
    let token = event["token"].as_str().unwrap();
    let mut tokens = vec![token.to_owned()];
    for idx in 0..token.len() {
        tokens.extend(['A', '_'].map(|it| format!("{}{it}{}", &token[..idx], &token[idx + 1..])));
    }
    let mut forger = Worker::subscribe(&node, &program(&node, "bob").headers).socket;
    for (id, token) in (1..).zip(&tokens) {
        forger.send(&native(id, "report", "mail", &ack(&json!({"token": token}))));
    }
    for _ in &tokens {
        let response = forger.read();
        assert!(matches!(response.head["status"].as_u64(), Some(410 | 422 | 503)), "{response:?}");
    }
    owner.expect("report", &ack(&event), 200);
    wait_for_group(&node, "lag", &json!(0));
}

/// Each push exceeds the socket's buffer, which pauses the subscription until it is written.
#[test]
fn a_subscription_resumes_after_a_large_push() {
    let node = served();
    let mut worker = Worker::subscribe(&node, &program(&node, "ann").headers);
    let large = json!({"type": "a.v1", "data": "x".repeat(100_000)}).to_string();
    for offset in 0..3 {
        worker.expect("publish", &large, 201);
        let event = worker.event();
        assert_eq!(json!([event["offset"], event["attempt"]]), json!([offset, 1]));
        worker.expect("report", &ack(&event), 200);
    }
}
