//! A publish with `reply_from` gets the answer of a consumer, at any node, and only for its own credential.

use std::thread;

use serde_json::{Value, json};
use tidings_gateway::limits::WAITING_REQUESTS_MAX;
use tidings_types::limits::REPLY_BYTES_MAX;
use tidings_types::name::CredentialName;
use tidings_types::quota::Quota;

use crate::EVENTS;
use crate::common::{Answer, Served};
use crate::leases::{LEASE, ONE_EVENT, REPORT, leased, report, wait_for_group};

const OPERATOR: &str = "content-type: application/json\r\n";

fn create_group(node: &Served) {
    assert_eq!(node.post("/v1/topics", r#"{"name":"users"}"#).status, 201);
    assert_eq!(node.post(LEASE, r#"{"topics":["users"],"wait_ms":0}"#).status, 200);
    wait_for_group(node, "lag", &json!(0));
}

/// The headers of a new credential that may only publish.
fn publisher(node: &Served, name: &str) -> String {
    let create = json!({"name": name, "publish": ["users"]}).to_string();
    let issued = node.post("/v1/credentials", &create).json();
    format!("{OPERATOR}authorization: Bearer {}\r\n", issued["secret"].as_str().unwrap())
}

fn ask(node: &Served, headers: &str, id: Option<&str>, wait_ms: u64) -> Answer {
    let event = json!({"id": id, "type": "a.v1", "data": 1}).to_string();
    node.ask("POST", &format!("{EVENTS}?reply_from=mail&wait_ms={wait_ms}"), headers, &event)
}

fn handle(node: &Served, outcome: Value) -> Answer {
    let lease = node.post(LEASE, ONE_EVENT);
    let (token, _) = leased(&lease);
    assert_eq!(lease.json()["events"][0]["wants_reply"], true);
    node.post(REPORT, &report(&token, outcome))
}

#[test]
fn each_outcome_reaches_the_callers_at_every_node() {
    let nodes = Served::start_cluster();
    create_group(&nodes[0]);
    for (id, outcome, expected) in [
        ("a", json!({"outcome": "ack", "reply": [7]}), r#""outcome":"replied","reply":[7]}"#),
        (
            "b",
            json!({"outcome": "ack", "reply_is_null": true}),
            r#""outcome":"replied","reply":null}"#,
        ),
        ("c", json!({"outcome": "ack"}), r#""outcome":"no_reply"}"#),
        ("d", json!({"outcome": "dead_letter", "error": "no"}), r#""dead_letter","error":"no"}"#),
    ] {
        thread::scope(|scope| {
            for node in &nodes {
                scope.spawn(move || {
                    let answer = ask(node, OPERATOR, Some(id), 30_000);
                    assert!(
                        answer.status == 200 && answer.text().ends_with(expected),
                        "{}",
                        answer.text()
                    );
                });
            }
            assert_eq!(handle(&nodes[0], outcome).status, 200);
        });
    }
}

/// The node has generated the id, and the other callers know it.
#[test]
fn a_pending_request_is_answered_only_to_its_credential() {
    let node = Served::start_in_memory();
    create_group(&node);
    let web = publisher(&node, "web");
    let other = publisher(&node, "other");
    let first = ask(&node, &web, None, 0);
    let pending = first.json();
    assert_eq!((first.status, &pending["outcome"]), (202, &json!("pending")));
    handle(&node, json!({"outcome": "ack", "reply": "secret"}));
    assert_eq!(ask(&node, &web, pending["id"].as_str(), 30_000).json()["reply"], "secret");
    for stranger in [other.as_str(), OPERATOR] {
        let answer = ask(&node, stranger, pending["id"].as_str(), 30_000).json();
        assert_eq!((&answer["outcome"], answer.get("reply")), (&json!("unavailable"), None));
    }
}

#[test]
fn a_request_with_the_id_of_another_key_does_not_get_its_reply() {
    let node = Served::start_in_memory();
    create_group(&node);
    let ask = |key: &str, wait_ms: u64| {
        let event = json!({"id": "invoice-1", "type": "a.v1", "key": key, "data": 1}).to_string();
        node.post(&format!("{EVENTS}?reply_from=mail&wait_ms={wait_ms}"), &event)
    };
    assert_eq!(ask("ada", 0).status, 202);
    assert_eq!(ask("bob", 0).code(), "T0147");
    handle(&node, json!({"outcome": "ack", "reply": "for Ada"}));
    assert_eq!(ask("ada", 30_000).json()["reply"], "for Ada");
    assert_eq!(ask("bob", 30_000).code(), "T0147");
}

#[test]
fn a_refused_request_stores_nothing() {
    let node = Served::start_in_memory();
    create_group(&node);
    let event = r#"{"type":"a.v1","data":1}"#;
    let later = r#"{"type":"a.v1","data":1,"deliver_at":"1m"}"#;
    for (query, body, code) in [
        ("reply_from=nobody", event, "T0301"),
        ("reply_from=mail&wait_ms=30001", event, "T0208"),
        ("wait_ms=1", event, "T0208"),
        ("reply_from=mail", later, "T0208"),
    ] {
        assert_eq!(node.post(&format!("{EVENTS}?{query}"), body).code(), code, "{query}");
    }
    assert_eq!(node.post_lines(&format!("{EVENTS}?reply_from=mail"), event).code(), "T0208");
    assert_eq!(node.post("/v1/topics", r#"{"name":"unread"}"#).status, 201);
    assert_eq!(node.post("/v1/topics/unread/events?reply_from=mail", event).code(), "T0301");

    let quotas = node.admin.node().quotas();
    let greedy = CredentialName::new("greedy").unwrap();
    let mut waiting = quotas.reservation(&greedy, Quota::WaitingRequests, WAITING_REQUESTS_MAX);
    waiting.grow(WAITING_REQUESTS_MAX / 4).unwrap();
    assert_eq!(ask(&node, &publisher(&node, "greedy"), None, 0).code(), "T0150");
    assert_eq!(ask(&node, &publisher(&node, "web"), None, 0).json()["offset"], 0);

    let refused = handle(&node, json!({"outcome": "ack", "reply": "a".repeat(REPLY_BYTES_MAX)}));
    assert!(refused.text().contains("reply of 65538 bytes exceeds 65536"), "{}", refused.text());
}

/// The caller follows `location` to other nodes. A wrong caller, id or offset must not get its reply.
#[test]
fn a_pending_request_is_awaited_by_its_position() {
    let nodes = Served::start_cluster();
    create_group(&nodes[0]);
    let web = publisher(&nodes[0], "web");
    let other = publisher(&nodes[0], "other");
    let pending = ask(&nodes[0], &web, Some("a&b"), 0);
    let location = "/v1/topics/users/events/0/reply?reply_from=mail&id=a%26b";
    assert_eq!(pending.status, 202);
    assert!(
        pending.head.lines().any(|line| line == format!("location: {location}")),
        "{pending:?}"
    );
    assert_eq!(nodes[1].ask("GET", &format!("{location}&wait_ms=0"), &web, "").status, 202);

    let answer = thread::scope(|scope| {
        let waiting =
            scope.spawn(|| nodes[2].ask("GET", &format!("{location}&wait_ms=30000"), &web, ""));
        handle(&nodes[0], json!({"outcome": "ack", "reply": 7}));
        waiting.join().unwrap()
    });
    let expected =
        json!({"id": "a&b", "topic": "users", "offset": 0, "outcome": "replied", "reply": 7});
    assert_eq!((answer.status, answer.json()), (200, expected));
    for (headers, path) in [
        (&other, location.to_owned()),
        (&web, location.replace("a%26b", "another")),
        (&web, location.replace("/0/", "/1/")),
    ] {
        assert_eq!(
            nodes[1].ask("GET", &path, headers, "").json()["outcome"],
            "unavailable",
            "{path}"
        );
    }
    assert_eq!(nodes[0].get("/v1/topics/users").json()["end"], 1);
}

/// The client has waited out an outage, and the ids of its first attempt may have expired.
#[test]
fn a_retry_that_is_older_than_the_memory_of_ids_stores_nothing() {
    let node = Served::start_in_memory();
    create_group(&node);
    let retry = |query: &str, age_ms: &str| {
        let headers = format!("{OPERATOR}tidings-retry-age-ms: {age_ms}\r\n");
        node.ask(
            "POST",
            &format!("{EVENTS}{query}"),
            &headers,
            r#"{"id":"a","type":"a.v1","data":1}"#,
        )
    };
    for query in ["", "?reply_from=mail"] {
        let refused = retry(query, "600000");
        assert_eq!(
            (refused.code().as_str(), &refused.json()["retry"]),
            ("T0139", &json!("unknown"))
        );
    }
    assert_eq!(retry("", "soon").code(), "T0208");
    assert_eq!(retry("", "3000").json(), json!({"id": "a", "topic": "users", "offset": 0}));
    assert_eq!(retry("", "4000").json()["duplicate"], true);
}
