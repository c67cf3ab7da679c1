//! An id belongs to its topic and its source, and an offset belongs to its cluster.

use serde_json::{Value, json};
use tidings_types::rounds::{ROUNDS, n_rounds};

use crate::common::Served;

fn with_topics(names: &[&str]) -> Served {
    let node = Served::start_in_memory();
    for name in names {
        assert_eq!(node.post("/v1/topics", &json!({"name": name}).to_string()).status, 201);
    }
    node
}

#[test]
fn a_cancellation_takes_only_the_event_that_it_names() {
    let node = with_topics(&["jobs", "mails"]);
    for (topic, source) in [("jobs", "a"), ("mails", "a"), ("mails", "b")] {
        let headers = [["source", source]];
        let event = json!({"id": "order-7", "type": "a.v1", "data": 1, "deliver_at": "1d", "headers": headers});
        assert_eq!(
            node.post(&format!("/v1/topics/{topic}/events"), &event.to_string()).status,
            201
        );
    }
    let cancel = |query| node.ask("DELETE", &format!("/v1/scheduled/order-7{query}"), "", "");
    for ambiguous in ["", "?source=a", "?topic=mails"] {
        assert_eq!(cancel(ambiguous).code(), "T0145", "{ambiguous}");
    }
    assert_eq!((cancel("?topik=jobs").status, cancel("?topic=job").status), (400, 404));
    for query in ["?topic=jobs", "?topic=mails&source=b", "?source=a"] {
        assert_eq!(
            cancel(query).json(),
            json!({"outcome": "cancelled", "cancelled": 1}),
            "{query}"
        );
        assert_eq!(cancel(query).status, 404, "{query}");
    }
}

/// A discard that ignores `?dry_run=true` destroys data.
#[test]
fn no_route_ignores_an_unknown_parameter() {
    let node = with_topics(&[]);
    let document = node.get("/v1/openapi.json").json();
    for (pattern, item) in document["paths"].as_object().unwrap() {
        let path = pattern.replace("{offset}", "0").replace(['{', '}'], "") + "?unknown=1";
        for method in item.as_object().unwrap().keys().filter(|key| *key != "parameters") {
            let answer = node.ask(&method.to_uppercase(), &path, "", "");
            assert_eq!(answer.code(), "T0208", "{method} {path}");
        }
    }
}

/// Leases the next event of `jobs`, and emits an event to `topic` with its ack. Returns the leased event.
fn relay(node: &Served, topic: &str) -> Value {
    let mut lease =
        node.post("/v1/services/relay/lease", r#"{"topics":["jobs"],"wait_ms":30000}"#).json();
    let event = lease["events"][0].take();
    let emit = json!([{"topic": topic, "type": "a.v1", "data": 1}]);
    let report = json!({"outcomes": [{"token": event["token"], "outcome": "ack", "emit": emit}]});
    assert_eq!(node.post("/v1/services/relay/report", &report.to_string()).status, 200);
    event
}

fn publish_order(node: &Served, topic: &str) {
    let event = r#"{"id":"order-7","type":"a.v1","data":1}"#;
    assert_eq!(node.post(&format!("/v1/topics/{topic}/events"), event).status, 201);
}

#[test]
fn consumers_of_two_histories_emit_the_same_ids() {
    let [first, second] = [&["jobs"][..], &["mails", "jobs"]].map(|topics| {
        let node = with_topics(topics);
        publish_order(&node, "jobs");
        [(); 3].map(|()| relay(&node, "jobs")["id"].take())
    });
    assert_eq!(first, second);
    assert_ne!(first[1], first[2]);
}

#[test]
fn an_id_of_two_topics_is_found_in_the_right_one() {
    let node = with_topics(&["mails", "jobs"]);
    for topic in ["mails", "jobs"] {
        publish_order(&node, topic);
        assert_eq!(node.get(&format!("/v1/events/order-7?topic={topic}")).json()["topic"], topic);
    }
    relay(&node, "jobs");
    relay(&node, "mails");
    assert_eq!(node.get("/v1/topics/jobs/events/1").json()["caused_by"]["topic"], "jobs");
}

#[test]
fn the_rounds_of_a_consumer_are_counted() {
    let node = with_topics(&["jobs"]);
    publish_order(&node, "jobs");
    let [.., last] = [(); 5].map(|()| relay(&node, "jobs"));
    assert_eq!(last["headers"][2][0], ROUNDS);
    assert_eq!(n_rounds(last["headers"][2][1].as_str().unwrap()), 3);
}

#[test]
fn a_request_for_another_cluster_is_refused() {
    let node = with_topics(&["jobs"]);
    publish_order(&node, "jobs");
    let page = node.get("/v1/topics/jobs/events");
    let own = page.json()["cluster"].as_str().unwrap().to_owned();
    assert!(page.head.contains(&format!("tidings-cluster: {own}")), "{}", page.head);
    assert_eq!(node.get("/v1/services/g/state?key=k&after=jobs@0&cluster=lost").code(), "T0146");
    for (cluster, status) in [("lost", 409), (&own, 200)] {
        assert_eq!(
            node.get(&format!("/v1/topics/jobs/events?from=1&cluster={cluster}")).status,
            status
        );
        let header = format!("tidings-cluster: {cluster}\r\n");
        assert_eq!(node.ask("DELETE", "/v1/topics/jobs", &header, "").status, status);
    }
}

#[test]
fn a_credential_cannot_publish_in_the_name_of_another_group() {
    let node = with_topics(&["jobs"]);
    publish_order(&node, "jobs");
    relay(&node, "jobs");
    let created = node.post("/v1/credentials", r#"{"name":"noise","publish":["jobs"]}"#).json();
    let secret = created["secret"].as_str().unwrap();
    let head = format!("authorization: Bearer {secret}\r\ncontent-type: application/json\r\n");
    for (source, status) in [("relay", 403), ("shop", 201)] {
        let event = json!({"type": "a.v1", "data": 1, "headers": [["causationid", "order-7"], ["source", source]]});
        assert_eq!(
            node.ask("POST", "/v1/topics/jobs/events", &head, &event.to_string()).status,
            status
        );
    }
}

/// A credential cannot take another name, and programs cannot make the list of publishers grow without end.
#[test]
fn publishers_are_known_by_their_credential_or_else_by_their_program() {
    let node = with_topics(&["jobs"]);
    let publisher_of = |head: &str| {
        let head = format!("{head}\r\ncontent-type: application/json\r\n");
        let stored = node.ask("POST", "/v1/topics/jobs/events", &head, r#"{"type":"a","data":1}"#);
        let shown = node.get(&format!("/v1/topics/jobs/events/{}", stored.json()["offset"])).json();
        assert!(shown["event"]["headers"].is_null());
        shown["published_by"].clone()
    };
    let agent = |program: &str| format!("user-agent: {program} tidings-python/0.1.0");
    let created = node.post("/v1/credentials", r#"{"name":"shop","publish":["jobs"]}"#).json();
    let bearer = format!("authorization: Bearer {}", created["secret"].as_str().unwrap());
    assert_eq!(publisher_of(&format!("{bearer}\r\n{}", agent("other"))), "shop");
    assert_eq!(publisher_of(&agent("nightly")), "nightly");
    for unnamed in ["user-agent: curl/8.5.0", &agent("<b>"), &agent(&"x".repeat(300))] {
        assert!(publisher_of(unnamed).is_null(), "{unnamed}");
    }
    for program in (0..40).map(|number| format!("task-{number}")) {
        assert_eq!(publisher_of(&agent(&program)), program);
    }
    let topic = node.get("/v1/topics/jobs").json();
    let publishers = topic["publishers"].as_array().unwrap();
    assert_eq!(publishers[..3], ["http", "nightly", "shop"]);
    assert_eq!(publishers.len(), 32);
}
