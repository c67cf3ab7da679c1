//! A stateful consumer asks other keys, and gets their answers as one event.

use serde_json::{Value, json};
use tidings_types::limits::{ASK_CONTEXT_BYTES_MAX, STORE_PAGE_ITEMS_MAX};

use crate::common::{Served, pause};
use crate::leases::{LEASE, publish, wait_for_group};
use crate::roles::Person;
use crate::service::{Leased, Service, column, stateful, stateless};
use crate::{EVENTS, end_of, served};

const ANSWERS: &str = "tidings.answers.a.v1";

/// A request to the group `stock`.
fn request(key: &str) -> Value {
    json!({"service": "stock", "topic": "stock", "type": "a.v1", "key": key, "data": {"sku": key}})
}

/// The fields of an ack with one ask, which outlasts every test.
fn asking(requests: &[Value]) -> Value {
    json!({"asks": [{"timeout_ms": 600_000, "requests": requests}]})
}

fn answers_path(answers: &Leased<'_>) -> String {
    format!("/v1/services/mail/asks/{}/answers", answers.event["data"]["ask"])
}

#[test]
fn all_outcomes_return_as_one_event_and_only_their_group_reads_them() {
    let nodes = Served::start_cluster();
    let follower = nodes.iter().find(|it| !it.admin.node().is_leader()).unwrap();
    let mail = Service::start(follower, "mail", &stateful());
    let stock = Service::start(&nodes[0], "stock", &stateless("stock"));
    publish(&nodes[0], &["ann"]);
    let plain = |data: u32| json!({"topic": "stock", "type": "a.v1", "key": "a", "data": data});
    let requests = ["a"; 4].map(request);
    let ask =
        json!({"timeout_ms": 600_000, "context": [7], "n_emitted_before": 1, "requests": requests});
    mail.lease().report(json!({"emit": [plain(1), plain(2)], "asks": [ask]}));
    for (wants_reply, fields) in [
        (false, json!({})),
        (true, json!({"reply_is_null": true})),
        (true, json!({})),
        (true, json!({"outcome": "dead_letter", "error": "sold out"})),
        (true, json!({"reply_failure": {"outcome": "failed", "error": "declined"}})),
        (false, json!({})),
    ] {
        let leased = stock.lease();
        assert_eq!(leased.event["wants_reply"] == true, wants_reply, "{}", leased.event);
        leased.report(fields);
    }

    let answers = mail.lease();
    assert_eq!([&answers.event["type"], &answers.event["key"]], [ANSWERS, "ann"]);
    let item = |index: u32, outcome: &str| json!({"index": index, "service": "stock", "type": "a.v1", "key": "a", "data": {"sku": "a"}, "outcome": outcome});
    let mut items =
        [item(0, "replied"), item(1, "no_reply"), item(2, "dead_letter"), item(3, "failed")];
    items[0]["reply"] = Value::Null;
    items[2]["error"] = "sold out".into();
    items[3]["error"] = "declined".into();
    let expected = json!({"context": [7], "items": items, "next": null});
    let path = answers_path(&answers);
    for node in &nodes {
        assert_eq!(node.get(&path).json(), expected);
    }
    for (name, role, own, status) in [
        ("program", "service", Some(("mail", "users")), 200),
        ("reader", "reader", None, 200),
        ("asked", "service", Some(("stock", "stock")), 403),
        ("viewer", "viewer", None, 403),
    ] {
        let person = Person::new(follower, name, role, own);
        assert_eq!(person.ask(follower, &format!("GET {path}"), "").status, status, "{name}");
    }

    answers.report(json!({}));
    assert!((0..3_000).any(|_| follower.get(&path).status != 200 || pause()));
    assert_eq!(follower.get(&path).code(), "T0318");
}

#[test]
fn an_answer_after_the_timeout_comes_as_a_late_one() {
    let node = served();
    let mail = Service::start(&node, "mail", &stateful());
    let stock = Service::start(&node, "stock", &stateless("stock"));
    publish(&node, &["ann"]);
    mail.lease().report(json!({"asks": [{"timeout_ms": 1, "requests": [request("a")]}]}));
    let timed_out = mail.lease();
    assert_eq!(timed_out.event["data"]["timed_out"], true);
    assert_eq!(column(&timed_out.event["answers"]["items"], "outcome"), json!(["timeout"]));

    stock.lease().report(json!({"reply": "reserved"}));
    timed_out.report(json!({}));
    let late = mail.lease();
    assert_eq!(late.event["data"]["late"], json!({"start": 0, "end": 1}));
    assert_eq!(column(&late.event["answers"]["items"], "reply"), json!(["reserved"]));
    let path = answers_path(&late);
    assert_eq!(node.get(&format!("{path}?late_from=0&late_to=1")).json(), late.event["answers"]);
    assert_eq!(node.get(&format!("{path}?late_from=0")).code(), "T0208");
    assert_eq!(node.get("/v1/services/mail/asks/first/answers").code(), "T0209");
}

/// Most of these requests are queued, and their answers need two pages.
#[test]
fn a_large_ask_leaves_in_chunks_and_returns_in_pages() {
    let node = served();
    let mail = Service::start(&node, "mail", &stateful());
    let stock = Service::start(&node, "stock", &stateless("stock"));
    let keys: Vec<_> =
        (0..STORE_PAGE_ITEMS_MAX * 3 / 2).map(|number| format!("k{number}")).collect();
    let requests: Vec<_> = keys.iter().map(|key| request(key)).collect();
    publish(&node, &["ann"]);
    mail.lease().report(asking(&requests));
    let mut n_handled = 0;
    while n_handled < keys.len() {
        let events = stock.lease_up_to(256);
        let reply = |it: &Leased<'_>| it.outcome(json!({"reply": it.event["data"]["sku"]}));
        let report = json!({"outcomes": events.iter().map(reply).collect::<Vec<_>>()});
        assert_eq!(node.post(&events[0].report_path, &report.to_string()).status, 200);
        n_handled += events.len();
    }

    let answers = mail.lease();
    let mut page = answers.event["answers"].clone();
    let mut items = page["items"].as_array().unwrap().clone();
    assert!(items.len() <= STORE_PAGE_ITEMS_MAX);
    while let Some(next) = page["next"].as_u64() {
        page = node.get(&format!("{}?from={next}", answers_path(&answers))).json();
        items.extend_from_slice(page["items"].as_array().unwrap());
    }
    let items = Value::from(items);
    assert_eq!(column(&items, "key"), json!(keys));
    assert_eq!(column(&items, "reply"), json!(keys));
    assert_eq!(end_of(&node, "stock"), keys.len() as u64);
}

#[test]
fn a_wrong_ask_is_refused_and_sends_no_request() {
    let node = served();
    let mail = Service::start(&node, "mail", &stateful());
    let stock = Service::start(&node, "stock", &stateless("stock"));
    assert_eq!(
        node.ask(
            "PUT",
            "/v1/topics/stock/schemas/a.v1",
            "content-type: application/json\r\n",
            r#"{"type":"object"}"#
        )
        .status,
        200
    );
    publish(&node, &["ann"]);
    let leased = mail.lease();
    let second_with = |field: &str, value: Value| {
        let mut wrong = request("b");
        wrong[field] = value;
        asking(&[request("a"), wrong])
    };
    let ask_with = |field: &str, value: Value| {
        let mut fields = asking(&[request("a")]);
        fields["asks"][0][field] = value;
        fields
    };
    for (fields, code, detail) in [
        (second_with("id", json!("mine")), "T0322", "custom ID"),
        (second_with("deliver_at", json!("1m")), "T0322", "scheduled for later"),
        (second_with("data", json!(1)), "T0129", "ask 1 of users@0: request 2"),
        (second_with("service", Value::Null), "T0203", "request 2"),
        (second_with("grop", json!("stock")), "T0203", "grop"),
        (second_with("headers", json!([["source", "me"]])), "T0120", "set by tidings"),
        (ask_with("type", json!("b.v1")), "T0322", "no handler for the type tidings.answers.b.v1"),
        (ask_with("context", json!("a".repeat(ASK_CONTEXT_BYTES_MAX))), "T0322", "context of"),
        (ask_with("n_emitted_before", json!(1)), "T0322", "n_emitted_before"),
        (asking(&[]), "T0322", "needs a type"),
    ] {
        let refused = leased.try_report(fields);
        assert_eq!(refused.code(), code, "{}", refused.text());
        assert!(refused.text().contains(detail), "{}", refused.text());
    }
    let program = Person::new(&node, "program", "service", Some(("mail", "users")));
    publish(&node, &["bob"]);
    let body = json!({"plan": stateful(), "wait_ms": 30_000, "lease_ms": 600_000}).to_string();
    let grant = program.ask(&node, "POST /v1/services/mail/lease", &body).json();
    let mut outcome = leased.outcome(asking(&[request("a")]));
    outcome["token"] = grant["events"][0]["token"].clone();
    let report = json!({"outcomes": [outcome]}).to_string();
    assert_eq!(
        program.ask(&node, &format!("POST {}", leased.report_path), &report).code(),
        "T0218"
    );

    leased.report(asking(&[request("only")]));
    let asked = stock.lease();
    assert_eq!(asked.event["key"], "only");
    let refused = asked.try_report(asking(&[request("a")]));
    assert!(refused.text().contains("only a stateful service can ask"), "{}", refused.text());
    assert_eq!(end_of(&node, "stock"), 1);
}

#[test]
fn no_publisher_can_forge_answers() {
    let node = served();
    for (handler, state_version) in
        [(json!({"topic": "users", "type": ANSWERS}), Some(1)), (json!({"type": ANSWERS}), None)]
    {
        let plan =
            json!({"state_version": state_version, "handlers": [{"topic": "users"}, handler]});
        assert_eq!(node.post(LEASE, &json!({"plan": plan}).to_string()).code(), "T0203");
    }
    let plan = json!({"state_version": 1, "handlers": [{"topic": "users"}, {"type": ANSWERS}]});
    let mail = Service::start(&node, "mail", &plan);
    let data = json!({"key": "ann", "ask": 1, "requests": 1, "timed_out": false});
    let forged = json!({"type": ANSWERS, "key": "ann", "data": data});
    assert_eq!(node.post(EVENTS, &forged.to_string()).status, 201);
    publish(&node, &["ann"]);
    let leased = mail.lease();
    assert_eq!(leased.event["type"], "a.v1");
    leased.report(json!({}));
    wait_for_group(&node, "lag", &json!(0));
}
