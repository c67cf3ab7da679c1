//! Any cell answers: each test talks to a cell that does not own the key.

use serde_json::{Value, json};
use tidings::api::JSON;

use crate::brokers::cells::{mark, two_cells};
use crate::brokers::route::PATIENCE;
use crate::brokers::server::{Broker, Kind};
use crate::harness::*;
use crate::postgres::Postgres;

impl Broker {
    /// Starts a cell with the services of `test_node/errands.rs`.
    pub(super) fn start_errands(&self, cell: &str) -> Node {
        let mut node = Node::new();
        let mut command = self.cell_command(&node, "errands", cell);
        command.env("TIDINGS_CELL__TOPICS", "errands,memos,helpers");
        node.start(command);
        node
    }
}

pub(super) fn errand(key: &str, action: impl Into<Value>) -> Value {
    json!({ "type": "errand.v1", "key": key, "data": { "key": key, "action": action.into() } })
}

pub(super) fn memo(key: &str, text: &str) -> Value {
    json!({ "type": "memos.v1", "key": key, "data": { "key": key, "text": text } })
}

impl Node {
    #[track_caller]
    pub(super) fn send_errand(&self, key: &str, action: impl Into<Value>) {
        self.post_events("errands", [errand(key, action)]).unwrap();
    }

    /// Waits until this cell reads exactly these lines as the state of a key.
    #[track_caller]
    pub(super) fn assert_lines(&self, key: &str, lines: &[&str]) {
        becomes(PATIENCE, json!(lines), || self.state_of("errands", key));
    }

    /// It is null if the key has no state, or if the read fails.
    pub(super) fn state_of(&self, service: &str, key: &str) -> Value {
        let response = self.get(&format!("/v1/services/{service}/state?key={key}"));
        response.and_then(|it| it.json::<Value>()).map_or(Value::Null, |mut it| it["state"].take())
    }

    /// Lets a key ask a helper, and waits until that helper has the request.
    #[track_caller]
    pub(super) fn open_ask(&self, key: &str, helper: &str) {
        self.send_errand(key, json!({ "ask": helper }));
        wait_until(PATIENCE, || self.state_of("helpers", helper).is_array());
    }

    #[track_caller]
    pub(super) fn release(&self, helper: &str) {
        let release = json!({ "type": "release.v1", "key": helper, "data": { "key": helper } });
        self.post_events("helpers", [release]).unwrap();
    }

    /// Publishes a request, and returns its reply.
    #[track_caller]
    pub(super) fn reply_to(&self, service: &str, request: &Value) -> Value {
        let path = format!("/v1/topics/{service}/events?reply_from={service}&wait_ms=30000");
        let mut answer: Value =
            self.post(&path, JSON, request.to_string()).unwrap().json().unwrap();
        assert_eq!(answer["outcome"], "replied", "{answer}");
        answer["reply"].take()
    }
}

/// Two cells with the services of the errands, and one key of each.
struct Errands {
    cells: [Node; 2],
    keys: [String; 2],
    _broker: Broker,
}

impl Errands {
    fn start(kind: Kind) -> Self {
        let broker = Broker::own(kind, "");
        let cells = ["1/2", "2/2"].map(|cell| broker.start_errands(cell));
        Self { cells, keys: [1, 2].map(|cell| broker.keys_of(cell).remove(0)), _broker: broker }
    }
}

/// The sender is held back, so that it finds the events of both topics at once.
#[test]
#[ignore = "broker"]
fn the_events_of_one_sender_keep_their_order_across_topics() {
    let mut broker = Broker::own(Kind::Nats, "");
    let [one, two] = ["1/2", "2/2"].map(|cell| broker.start_errands(cell));
    let key = &broker.keys_of(2)[0];
    let texts: Vec<_> = (0..30).map(|number| number.to_string()).collect();
    broker.crash();
    for (number, text) in texts.iter().enumerate() {
        if number % 3 == 0 {
            one.post_events("memos", [memo(key, text)]).unwrap();
        } else {
            one.send_errand(key, json!({ "note": text }));
        }
    }
    broker.start();
    two.assert_lines(key, &texts.iter().map(String::as_str).collect::<Vec<_>>());
}

#[test]
#[ignore = "broker"]
fn requests_tickets_asks_and_cancellations_reach_the_owner_and_their_answers_return() {
    assert_any_cell_answers(Kind::chosen_with_log());
}

pub(super) fn assert_any_cell_answers(kind: Kind) {
    let Errands { cells: [one, two], keys: [of_one, of_two], _broker } = &Errands::start(kind);

    // A repeated request gets the same reply, and counts once.
    let mut request = errand(of_two, json!({ "note": "first" }));
    request["id"] = "request-1".into();
    assert_eq!([one, one].map(|cell| cell.reply_to("errands", &request)), [0, 0]);
    assert_eq!(one.state_of("errands", of_two), json!(["first"]));

    // The ticket of one cell is answered in the other, and the caller is in either of them.
    for cell in [one, two] {
        assert_eq!(cell.reply_to("errands", &errand(of_two, json!({ "delegate": of_one }))), 7);
    }

    one.open_ask(of_one, of_two);
    one.release(of_two);
    two.assert_lines(of_one, &["answer Ok(7)"]);

    // The failing event would hold up the next one. It fails after its last step, so only force ends it.
    two.folder.write("blocked", "");
    one.send_errand(of_two, "try");
    two.wait_for_text("service show errands", "blocked in attempt");
    let cancelled = one.run(&format!("event cancel --service errands --key {of_two} --force"));
    assert_eq!(cancelled["cancelled"], 1, "{cancelled}");
    one.send_errand(of_two, json!({ "note": "last" }));
    one.assert_lines(of_two, &["first", "last"]);
    assert_eq!(one.list(&format!("state entries errands {of_two} notes")).len(), 2);
}

/// Cell 1 runs the outbox. Each cell cancels the key of the other cell.
#[test]
#[ignore = "broker"]
fn each_cell_reports_that_a_paused_outbox_is_out_of_reach() {
    let postgres = Postgres::started();
    let broker = Broker::own(Kind::Nats, "");
    let [one, two] = ["1/2", "2/2"].map(|cell| {
        let mut node = Node::new();
        let mut command = broker.cell_command(&node, "errands", cell);
        command.env("TIDINGS_CELL__TOPICS", "errands,memos,helpers");
        command.env("TIDINGS_OUTBOX__SHOP__URL", postgres.url());
        node.start(command);
        node
    });
    let keys = [1, 2].map(|cell| broker.keys_of(cell).remove(0));
    let session = postgres.session();
    let commit_notes = |text: &str| {
        for key in &keys {
            let data = json!({ "key": key, "action": { "note": text } });
            session.run(&format!(
                "insert into tidings.outbox (topic, type, key, data) values ('errands', 'errand.v1', '{key}', '{data}')"
            ));
        }
    };
    commit_notes("first");
    keys.iter().for_each(|key| one.assert_lines(key, &["first"]));
    one.run("bridge pause shop");
    let is_paused = |bridge: &Value| bridge["state"] == "paused";
    wait_until(PATIENCE, || one.json("/v1/bridges").as_array().unwrap().iter().any(is_paused));

    commit_notes("missed");
    for (cell, key) in [&two, &one].into_iter().zip(&keys) {
        let target = json!({ "key": key }).to_string();
        let response = cell.post("/v1/services/errands/cancellations", JSON, target).unwrap();
        let result: Value = response.json().unwrap();
        assert_eq!(result["outcome"], "outbox_behind", "{result}");
    }
    commit_notes("last");
    one.run("bridge resume shop");
    keys.iter().for_each(|key| one.assert_lines(key, &["first", "missed", "last"]));
}

#[test]
#[ignore = "broker"]
fn programs_in_nodes_and_in_instances_ask_and_read_any_key() {
    let broker = Broker::own(Kind::chosen_with_log(), "");
    let _two = broker.start_cell("2/2");
    let mut one = Node::new();
    let address = format!("127.0.0.1:{}", free_port());
    let mut command = broker.cell_command(&one, "marks", "1/2");
    command.env("TIDINGS_INSTANCES__LISTEN", &address);
    one.start(command);

    let secret = one.printed("credential create marks --publish marks --consume marks=marks");
    let mut instance = Node::new();
    let mut command = test_node("marks", one.folder.path());
    command.env("TIDINGS_CONNECT", &address).env("TIDINGS_CREDENTIAL", secret.trim());
    instance.spawn(command);
    wait_until(PATIENCE, || instance.get("/readyz").is_ok_and(|it| it.status == 200));
    for key in [1, 2].map(|cell| broker.keys_of(cell).remove(0)) {
        assert_eq!(one.reply_to("marks", &mark(&key, 0)), 1);
        for (program, n_events) in [(&one, "2"), (&instance, "3")] {
            for route in ["ask", "read"] {
                assert_eq!(program.text(&format!("/{route}/{key}")), n_events);
            }
        }
    }
}

#[test]
#[ignore = "broker"]
fn an_operator_edits_the_state_of_any_key() {
    let (broker, [one, two]) = two_cells(Kind::chosen_with_log());
    let key = &broker.keys_of(2)[0];
    assert_eq!(one.reply_to("marks", &mark(key, 0)), 1);
    one.run(&format!("state set marks {key} [5,6]"));
    assert_eq!(two.state_of("marks", key), json!([5, 6]));
    one.run(&format!("state rm marks {key}"));
    assert_eq!(two.state_of("marks", key), Value::Null);
}
