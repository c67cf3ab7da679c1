//! The gateway as its clients see it, over real sockets, in front of a real node.
#![expect(clippy::unwrap_used, clippy::indexing_slicing, reason = "a test's helper may panic")]

mod asks;
mod audit;
mod cancellations;
mod clients;
mod cloudevents;
mod cluster;
mod common;
mod entries;
mod expiry;
mod frames;
mod history;
mod ids;
mod leases;
mod mixed_workload;
mod nulls;
mod ownership;
mod patterns;
mod quotas;
mod random_frames;
mod reconnects;
mod replies;
mod roles;
mod runs;
mod schedules;
mod service;
mod socket;
mod socket_client;
mod steps;
mod tickets;
mod times;
mod values;
mod versions;
mod work;
mod workflow_acks;
mod workflow_turns;
mod workflows;
mod wrong_events;

use std::io::{Read, Write};
use std::net::TcpStream;
use std::pin::Pin;
use std::sync::mpsc::channel;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::Router;
use axum::routing::get;
use serde_json::{Value, json};
use tidings_actors::service::{Handler, HandlerPolicy, OnMaxAttempts, ServiceSpec, WorkerEvents};
use tidings_core::declaration::Declaration;
use tidings_core::retry::RetryPolicy;
use tidings_core::supervision::Strategy;
use tidings_core::worker_batches::DeliveryResult;
use tidings_types::effect::CommandReply;
use tidings_types::id::{Incarnation, NodeId};
use tidings_types::layout::command::{Command, DeadReason, GroupStart};
use tidings_types::name::{GroupName, TopicName};
use tokio::sync::watch;

use crate::common::{Answer, Served, pause};

const EVENTS: &str = "/v1/topics/users/events";

fn served() -> Served {
    let served = Served::start(Router::new(), None);
    assert_eq!(served.post("/v1/topics", r#"{"name":"users"}"#).status, 201);
    served
}

fn end_of(served: &Served, topic: &str) -> u64 {
    served.get(&format!("/v1/topics/{topic}")).json()["end"].as_u64().unwrap()
}

/// Published events are read back unchanged, page by page, in both formats.
#[test]
fn events_come_back() {
    let served = served();
    assert_eq!(served.post("/v1/topics", r#"{"name":"users"}"#).status, 200, "there is one");

    let one = served.post(
        EVENTS,
        r#"{"id":"e-0","type":"a.v1","key":"k","time":"2026-01-02T03:04:05.678Z","data":{"n": 1.50}}"#,
    );
    assert_eq!(one.status, 201, "{one:?}");
    assert_eq!(one.json(), json!({"id": "e-0", "topic": "users", "offset": 0}));
    let lines: String = (1..=24).map(|n| format!("{{\"type\":\"a.v1\",\"data\":{n}}}\n")).collect();
    let many = served.post_lines(EVENTS, &lines);
    assert_eq!(many.status, 201, "{many:?}");
    assert_eq!(many.json(), json!({"topic": "users", "first_offset": 1, "count": 24}));

    let page = served.get(&format!("{EVENTS}?from=0&limit=2")).json();
    assert_eq!((&page["topic"], &page["next"]), (&json!("users"), &json!(2)));
    let first = &page["events"][0];
    assert_eq!(first["id"], "e-0");
    assert_eq!(first["key"], "k");
    assert_eq!(first["time"], "2026-01-02T03:04:05.678Z");
    assert_eq!(page["events"][1]["id"].as_str().map(str::len), Some(36), "an id was made");

    let mut from = 0;
    let mut data = Vec::new();
    loop {
        let path = format!("{EVENTS}?from={from}&limit=10");
        let page = served.ask("GET", &path, "accept: application/x-ndjson\r\n", "");
        assert!(page.head.contains("content-type: application/x-ndjson"));
        if page.body.is_empty() {
            break;
        }
        for line in page.text().lines() {
            let event: Value = serde_json::from_str(line).unwrap();
            assert_eq!(event["offset"], from);
            data.push(event["data"].clone());
            from += 1;
        }
        assert!(page.head.contains(&format!("tidings-next: {from}")), "{}", page.head);
    }
    assert_eq!(data[0], json!({"n": 1.5}));
    assert_eq!(data[1..], (1..=24).map(Value::from).collect::<Vec<_>>());
    assert_eq!(served.get(&format!("{EVENTS}?from=26")).code(), "T0146");
}

/// Bad input is refused with a code that names it, and nothing of it is stored: we try input that
/// people send by mistake, and input that attackers send on purpose.
#[test]
fn bad_input_stores_nothing() {
    let served = served();
    let event = r#"{"type":"a.v1","data":1}"#;
    let long_key = format!(r#"{{"type":"a.v1","key":"{}","data":1}}"#, "k".repeat(1_025));
    let large = format!(r#"{{"type":"a.v1","data":"{}"}}"#, "x".repeat(1 << 20));
    let json = "content-type: application/json\r\n";
    let cases = [
        ("/v1/topics/nothing/events", json, event, 404, "T0122"),
        ("/v1/topics/Users/events", json, event, 400, "T0209"),
        ("/v1/topics/..%2Fx/events", json, event, 400, "T0209"),
        ("/v1/topics/a%00/events", json, event, 400, "T0209"),
        ("/v1/topics/%ff/events", json, event, 400, "T0209"),
        (EVENTS, "", event, 415, "T0204"),
        (EVENTS, "content-type: text/plain\r\n", event, 415, "T0204"),
        (
            EVENTS,
            "content-type: application/json\r\ncontent-encoding: gzip\r\n",
            event,
            415,
            "T0204",
        ),
        (EVENTS, json, "", 400, "T0201"),
        (EVENTS, json, "{\"type\":", 400, "T0201"),
        (EVENTS, json, r#"{"data":1}"#, 422, "T0203"),
        (EVENTS, json, r#"{"type":"a b","data":1}"#, 422, "T0120"),
        (EVENTS, json, r#"{"type":"a","id":"","data":1}"#, 422, "T0120"),
        (EVENTS, json, r#"{"type":"a","key":"a\nb","data":1}"#, 422, "T0120"),
        (EVENTS, json, &long_key, 422, "T0120"),
        (EVENTS, json, r#"{"type":"a","time":"noon","data":1}"#, 422, "T0120"),
        (EVENTS, json, &large, 413, "T0120"),
    ];
    for (path, headers, body, status, code) in cases {
        let answer = served.ask("POST", path, headers, body);
        let shown = &body[..body.len().min(60)];
        assert_eq!((answer.status, &*answer.code()), (status, code), "{path} {shown}");
    }

    // Line 7 of 10: the batch is refused whole, and the line is named.
    for (bad, status) in [("{\"type\":", 400), (r#"{"type":"a","key":"\u0001","data":1}"#, 422)] {
        let lines: Vec<_> = (1..=10).map(|n| if n == 7 { bad } else { event }).collect();
        let answer = served.post_lines(EVENTS, &lines.join("\n"));
        assert_eq!(answer.status, status);
        assert_eq!(answer.json()["line"], 7);
        assert_eq!(answer.code().len(), 5);
    }
    let half = format!(r#"{{"type":"a","data":"{}"}}"#, "x".repeat(600 << 10));
    let answer = served.post_lines(EVENTS, &format!("{half}\n{half}"));
    assert_eq!((answer.status, &*answer.code()), (413, "T0121"));
    assert_eq!(end_of(&served, "users"), 0, "nothing of all this is stored");

    // The largest event that may be sent can be stored and read.
    let largest = format!(r#"{{"id":"e","type":"a","data":"{}"}}"#, "x".repeat((1 << 20) - 64));
    assert_eq!(served.post(EVENTS, &largest).status, 201);
    assert!(served.get(EVENTS).body.len() > 1 << 20);
}

/// A body that is too large is refused before it is read, and the client gets to see why even if it
/// goes on sending; a body that ends early was never published.
#[test]
fn bodies_are_bounded() {
    let served = served();
    let head = |length: &str| {
        format!(
            "POST {EVENTS} HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json\r\n\
             {length}\r\n\r\n"
        )
    };
    // The length is declared, so the request is answered before any byte of the body is sent.
    let mut stream = served.connect();
    stream.write_all(head("content-length: 1073741824").as_bytes()).unwrap();
    let answer = Answer::read(&mut stream);
    assert_eq!((answer.status, &*answer.code()), (413, "T0205"));
    for limit in ["exceeds 3145728 bytes", "may take 1048576 bytes"] {
        assert!(answer.text().contains(limit), "{}", answer.text());
    }

    // The length is not declared, and the client sends the whole body before it reads the response.
    let mut stream = served.connect();
    stream.write_all(head("transfer-encoding: chunked").as_bytes()).unwrap();
    let chunk = format!("{:x}\r\n{}\r\n", 1 << 20, "x".repeat(1 << 20));
    for _ in 0..4 {
        stream.write_all(chunk.as_bytes()).unwrap();
    }
    let answer = Answer::read(&mut stream);
    assert_eq!((answer.status, &*answer.code()), (413, "T0205"));

    let mut stream = served.connect();
    stream.write_all(head("content-length: 100").as_bytes()).unwrap();
    stream.write_all(br#"{"type":"a","data":1}"#).unwrap();
    drop(stream);
    assert_eq!(served.post(EVENTS, r#"{"type":"a","data":2}"#).status, 201);
    assert_eq!(served.get(EVENTS).json()["events"][0]["data"], 2);

    let long = format!("x: {}\r\n", "x".repeat(64 << 10));
    let mut stream = served.connect();
    let sent = stream.write_all(format!("GET /livez HTTP/1.1\r\n{long}\r\n").as_bytes());
    let mut answer = Vec::new();
    if sent.is_ok() && stream.read_to_end(&mut answer).is_ok() {
        assert!(answer.starts_with(b"HTTP/1.1 431"), "{}", String::from_utf8_lossy(&answer));
    }
}

/// Each route answers, errors are problems everywhere, and each probe reports the state that it is
/// meant for.
#[test]
fn routes_answer() {
    let served = served();
    for path in
        ["/livez", "/readyz", "/metrics", "/v1/status", "/v1/topics", "/v1/services", "/v1/dead"]
    {
        assert_eq!(served.get(path).status, 200, "{path}");
    }
    assert_eq!(served.get("/readyz?verbose").json()["ready"], true);
    assert_eq!(served.get("/v1/topics").json()[0]["name"], "users");
    assert_eq!(served.get("/v1/dead").json(), json!({"dead_letters": [], "more": 0}));
    assert_eq!(served.get("/v1/problems/T0122").json()["status"], 404);
    for (method, path, status) in [
        ("GET", "/v1/topics/nothing", 404),
        ("GET", "/v1/services/nothing", 404),
        ("GET", "/v1/services/nothing/dead", 404),
        ("GET", "/v1/services/g/dead/users/0", 404),
        ("GET", "/v1/services/g/dead/users/x", 400),
        ("GET", "/v1/dead?service=UP", 400),
        ("GET", "/v1/dead?grp=g", 400),
        ("GET", "/v1/dead?since=yesterday", 400),
        ("GET", "/v1/dead?after=users@0", 400),
        ("GET", "/v1/services/g/dead?service=g", 400),
        ("GET", "/v1/services/g/dead?after=users", 400),
        ("PUT", "/v1/services/g/dead/users/0", 415),
        ("GET", "/v1/events/nothing", 404),
        ("GET", "/v1/problems/T9999", 404),
        ("GET", "/v1/nothing", 404),
        ("GET", "/nothing", 404),
        ("DELETE", "/v1/topics", 405),
        ("PUT", "/v1/topics/users/events", 405),
        ("GET", "/v1/topics/users/events?from=x", 400),
        ("GET", "/v1/topics/users/events?form=1", 400),
        ("POST", "/v1/topics", 415),
        ("POST", "/v1/services/g/dead/redrive", 415),
        ("POST", "/v1/services/g/pause", 415),
        ("POST", "/v1/services/g/resume", 415),
        ("POST", "/v1/services/g/seek", 415),
    ] {
        let answer = served.ask(method, path, "", "");
        assert_eq!(answer.status, status, "{method} {path}");
        assert_eq!(answer.code().len(), 5);
    }
    let allowed = served.ask("DELETE", "/v1/topics", "", "");
    assert!(allowed.head.contains("allow: get,head,post"), "{}", allowed.head);
    let answer = served.post("/v1/services/g/dead/redrive", "{}");
    assert_eq!((answer.status, &*answer.code()), (422, "T0203"));
    assert_eq!(served.post("/v1/services/g/pause", "{}").status, 404);
    assert_eq!(served.post("/v1/services/g/pause", r#"{"for":"1h"}"#).status, 422);
    let metrics = served.get("/metrics");
    let line = "tidings_http_requests_total{route=\"/v1/topics/{topic}\",code=\"404\"} 1";
    assert!(metrics.text().contains(line), "{}", metrics.text());
    assert!(metrics.text().ends_with("# EOF\n"));
}

/// A handler that behaves as each event says.
struct Obedient {
    released: watch::Receiver<bool>,
}

impl Handler for Obedient {
    fn run<'a>(
        &'a mut self,
        events: &'a mut WorkerEvents,
    ) -> Pin<Box<dyn Future<Output = ()> + Send + 'a>> {
        Box::pin(async move {
            let mut next = events.next();
            while let Some(delivery) = next {
                let result = match (delivery.event.payload(), delivery.attempt) {
                    (b"\"panic once\"", 1) => panic!("meant to happen"),
                    (b"\"give up\"", _) => DeliveryResult::DeadLetter {
                        reason: DeadReason::Fatal,
                        message: "as told".to_owned(),
                        trace: None,
                    },
                    (b"\"wait\"", _) => {
                        self.released.wait_for(|&released| released).await.unwrap();
                        DeliveryResult::Done
                    }
                    _ => DeliveryResult::Done,
                };
                next = events.finish(result);
            }
        })
    }
}

fn obedient(released: watch::Receiver<bool>) -> ServiceSpec {
    let retry = RetryPolicy { min: Duration::from_millis(1), ..RetryPolicy::default() };
    ServiceSpec {
        tasks: Vec::new(),
        actors: Vec::new(),
        strategy: Strategy::OneForOne,
        escalate_after: None,
        group: GroupName::new("readers").unwrap(),
        topics: vec![TopicName::new("users").unwrap()],
        start: GroupStart::Earliest,
        is_broadcast: false,
        workers: 2,
        new_handler: tidings_actors::service::new_handler(move || Obedient {
            released: released.clone(),
        }),
        bridge: None,
        declaration: Declaration::default(),
        schemas: Vec::new(),
        pausing_topics: Vec::new(),
        source: None,
        policy: Arc::new(move |_, _| HandlerPolicy {
            retry,
            timeout: Duration::from_secs(30),
            wait_limit: Duration::MAX,
            on_max_attempts: Some(OnMaxAttempts::DeadLetter),
            reacts: false,
        }),
    }
}

/// An id must be stored once, alone or anywhere in a batch, and the answer must name its one position.
#[test]
fn an_id_is_stored_once() {
    let served = served();
    let event = |id: Option<&str>| json!({"id": id, "type": "a.v1", "data": id}).to_string();
    let one = |id| served.post(EVENTS, &event(Some(id))).json();
    assert_eq!(one("a"), json!({"id": "a", "topic": "users", "offset": 0}));
    assert_eq!(one("a"), json!({"id": "a", "topic": "users", "offset": 0, "duplicate": true}));

    let lines = [Some("a"), Some("b"), None, Some("b"), Some("c")].map(event).join("\n");
    let new = |n| json!({"offset": n});
    let old = |n| json!({"offset": n, "duplicate": true});
    let events = [old(0), new(1), new(2), old(1), new(3)];
    let expected = json!({"topic": "users", "first_offset": 0, "count": 5, "events": events});
    assert_eq!(served.post_lines(EVENTS, &lines).json(), expected);
    let page = served.get(&format!("{EVENTS}?from=0")).json();
    let stored = page["events"].as_array().unwrap().iter().map(|event| event["data"].as_str());
    assert_eq!(stored.collect::<Vec<_>>(), [Some("a"), Some("b"), None, Some("c")]);

    let later = |when| {
        let event = json!({"id": "d", "type": "a.v1", "data": 7, "deliver_at": when});
        served.post(EVENTS, &event.to_string()).json()
    };
    let mut expected = later("2099-01-02T03:04:05Z");
    expected["duplicate"] = true.into();
    assert_eq!(later("1h"), expected);

    let other_type = json!({"id": "a", "type": "b.v1", "data": 1}).to_string();
    let other_key = json!({"id": "d", "type": "a.v1", "key": "k", "deliver_at": "1h"}).to_string();
    for reused in [&other_type, &other_key] {
        let rejected = served.post(EVENTS, reused);
        assert_eq!((rejected.status, rejected.code().as_str()), (409, "T0147"));
    }
    let lines = [event(None), event(Some("e")), other_type].join("\n");
    let problem = served.post_lines(EVENTS, &lines).json();
    assert_eq!((&problem["code"], &problem["line"]), (&json!("T0147"), &json!(3)));
    assert!(problem["detail"].as_str().unwrap().contains("\"a\""), "{problem}");
    assert_eq!(one("e")["offset"], 4, "the rejected batch has stored nothing");
}

/// An event with `deliver_at` must wait, be listed and be cancelled, and appear at its time. A batch
/// with both kinds of events must be refused as a whole.
#[test]
fn events_can_be_published_later() {
    let served = served();
    let event = |id: &str, when: &str| {
        json!({"id": id, "type": "a.v1", "key": "k", "data": 7, "deliver_at": when}).to_string()
    };
    let later = served.post(EVENTS, &event("e-1", "2099-01-02T03:04:05Z"));
    assert_eq!(later.status, 201, "{later:?}");
    let expected = json!({"id": "e-1", "topic": "users", "deliver_at": "2099-01-02T03:04:05.000Z"});
    assert_eq!(later.json(), expected);
    let lines = [event("e-2", "1h"), event("e-3", "20ms")].join("\n");
    let both = served.post_lines(EVENTS, &lines);
    assert_eq!((both.status, both.json()), (201, json!({"topic": "users", "count": 2})));
    while end_of(&served, "users") == 0 {
        pause();
    }
    let page = served.get(&format!("{EVENTS}?from=0")).json();
    assert_eq!((&page["events"][0]["id"], &page["next"]), (&json!("e-3"), &json!(1)));

    let list = served.get("/v1/scheduled?limit=1").json();
    assert_eq!((&list["events"][0]["id"], &list["more"]), (&json!("e-2"), &json!(1)));
    let cancel = |id: &str| served.ask("DELETE", &format!("/v1/scheduled/{id}"), "", "");
    assert_eq!(cancel("e-2").json(), json!({"outcome": "cancelled", "cancelled": 1}));
    assert_eq!(cancel("e-2").status, 404);
    assert_eq!(served.get("/v1/scheduled?topic=users").json()["events"][0]["id"], "e-1");

    let mixed = format!("{}\n{}", event("e-4", "1h"), r#"{"type":"a.v1","data":1}"#);
    let refused = served.post_lines(EVENTS, &mixed);
    assert_eq!((refused.status, &refused.json()["line"]), (422, &json!(2)));
    for bad in ["tomorrow", "-5m", ""] {
        assert_eq!(served.post(EVENTS, &event("e-5", bad)).status, 422, "{bad}");
    }
}

/// The value of one line of metrics, if there is such a line.
fn find_value(metrics: &str, name: &str) -> Option<f64> {
    let of_name = |line: &str| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok();
    metrics.lines().find_map(of_name)
}

#[track_caller]
fn value(metrics: &str, name: &str) -> f64 {
    find_value(metrics, name).unwrap_or_else(|| panic!("{name} is not in\n{metrics}"))
}

/// Scrapes until a line has this value.
#[track_caller]
fn metrics_when(served: &Served, name: &str, is_there: impl Fn(f64) -> bool) -> String {
    for _ in 0..2_000 {
        let answer = served.get("/metrics");
        if find_value(answer.text(), name).is_some_and(&is_there) {
            return answer.text().to_owned();
        }
        pause();
    }
    panic!("{name} does not get there:\n{}", served.get("/metrics").text());
}

/// Dashboards find each number under its exact name, and a scrape shows the current values: we let
/// events succeed, panic, be given up and wait, and request nothing but the metrics.
#[test]
fn metrics_have_their_names_and_are_current() {
    const LAG: &str = r#"tidings_service_lag_events{service="readers"}"#;
    const OLDEST: &str = r#"tidings_service_oldest_unsettled_seconds{service="readers"}"#;
    let (release, released) = watch::channel(false);
    let served = Served::start_with(vec![obedient(released)], Router::new(), None);
    // Dropped before the node is, so that a failed test ends.
    let release = release;
    for name in ["dead_letters", "lost_events", "child_restarts"] {
        metrics_when(&served, &format!(r#"tidings_{name}_total{{service="readers"}}"#), |n| {
            n == 0.0
        });
    }
    for what in ["go on", "panic once", "give up", "wait"] {
        let event = json!({"type": "a.v1", "key": what, "data": what});
        assert_eq!(served.post(EVENTS, &event.to_string()).status, 201);
    }
    metrics_when(&served, LAG, |lag| lag == 1.0);
    let first = metrics_when(&served, OLDEST, |seconds| seconds > 0.0);
    assert!(value(&first, OLDEST) < 60.0, "{first}");
    release.send(true).unwrap();
    metrics_when(&served, LAG, |lag| lag == 0.0);
    let text = metrics_when(&served, "tidings_log_bytes", |n_bytes| n_bytes > 0.0);

    let version = env!("CARGO_PKG_VERSION");
    for (name, expected) in [
        (OLDEST, 0.0),
        (r#"tidings_events_published_total{topic="users"}"#, 4.0),
        (r#"tidings_attempts_total{service="readers",outcome="done"}"#, 3.0),
        (r#"tidings_attempts_total{service="readers",outcome="failed"}"#, 1.0),
        (r#"tidings_attempts_total{service="readers",outcome="dead"}"#, 1.0),
        (r#"tidings_handler_duration_seconds_count{service="readers",outcome="done"}"#, 3.0),
        (r#"tidings_dead_letters_total{service="readers"}"#, 1.0),
        (r#"tidings_dead_letters_held{service="readers"}"#, 1.0),
        (r#"tidings_retrying_events{service="readers"}"#, 0.0),
        (r#"tidings_service_state{service="readers",state="running"}"#, 1.0),
        (r#"tidings_http_request_duration_seconds_count{route="/v1/topics/{topic}/events"}"#, 4.0),
        (r#"tidings_child_restarts_total{service="readers"}"#, 1.0),
        (r#"tidings_in_flight_bytes{stage="publish"}"#, 0.0),
        (r#"tidings_shard_leader{shard="0"}"#, 1.0),
        ("tidings_elections_won_total", 1.0),
        (r#"tidings_http_requests_total{route="/v1/topics/{topic}/events",code="201"}"#, 4.0),
        (&format!("tidings_build_info{{version=\"{version}\"}}"), 1.0),
    ] {
        assert_eq!(value(&text, name), expected, "{name} in\n{text}");
    }
    assert!(value(&text, r#"tidings_in_flight_bytes{stage="write"}"#) >= 0.0, "{text}");
    for name in ["publish", "commit", "fsync"] {
        let of = |what| value(&text, &format!("tidings_{name}_duration_seconds_{what}"));
        assert!(of("count") >= 1.0, "{text}");
        assert!(of("sum") > 0.0 && of("sum") < 60.0 * of("count"), "{text}");
    }
}

/// A paused group delivers nothing and shows the reason. After a resume it continues where it
/// stopped.
#[test]
fn paused_group_waits() {
    const DONE: &str = r#"tidings_attempts_total{service="readers",outcome="done"}"#;
    let (_release, released) = watch::channel(true);
    let served = Served::start_with(vec![obedient(released)], Router::new(), None);
    let post = |what: &str| {
        let event = json!({"type": "a.v1", "key": what, "data": what});
        assert_eq!(served.post(EVENTS, &event.to_string()).status, 201);
    };
    post("one");
    metrics_when(&served, r#"tidings_service_lag_events{service="readers"}"#, |lag| lag == 0.0);
    for _ in 0..2 {
        let paused = served.post("/v1/services/readers/pause", "{}").json();
        assert_eq!(paused["state"], "paused");
        let why = paused["reason"].as_str().unwrap();
        assert!(why.contains("`tidings service resume readers`"), "{why}");
    }
    (0..5).for_each(|n| post(&format!("later {n}")));
    let shown = served.get("/v1/services/readers").json();
    assert_eq!((&shown["state"], &shown["lag"]), (&json!("paused"), &json!(5)));
    assert_eq!(value(served.get("/metrics").text(), DONE), 1.0);
    for (body, status) in [
        (r#"{"topic":"users","to":7}"#, 404),
        (r#"{"topic":"orders","to":0}"#, 404),
        (r#"{"topic":"users","to":"yesterday"}"#, 422),
        (r#"{"topic":"users"}"#, 422),
    ] {
        assert_eq!(served.post("/v1/services/readers/seek", body).status, status, "{body}");
    }
    for (to, place) in [("0", 0), ("\"start\"", 0), ("\"end\"", 6), ("\"1h\"", 0), ("3", 3)] {
        let body = format!(r#"{{"topic":"users","to":{to},"dry_run":true}}"#);
        let told = served.post("/v1/services/readers/seek", &body).json();
        assert_eq!((&told["from"], &told["to"]), (&json!(1), &json!(place)), "{to}: {told}");
        assert_eq!(told["redelivers"], u64::from(place == 0), "{to}: {told}");
    }
    // A seek goes by the time at which events were stored, whatever their publishers say.
    for millis in [100, 900, 200, 300, 400] {
        let time = format!("2096-10-02T07:06:40.{millis}Z");
        let event = json!({"type": "a.v1", "key": "k", "data": 1, "time": time});
        assert_eq!(served.post(EVENTS, &event.to_string()).status, 201);
    }
    let body = r#"{"topic":"users","to":"2096-10-02T07:06:40.250Z","dry_run":true}"#;
    let told = served.post("/v1/services/readers/seek", body).json();
    assert_eq!((&told["to"], &told["skips"]), (&json!(11), &json!(10)));
    let resumed = served.post("/v1/services/readers/resume", "{}").json();
    assert_eq!(resumed["state"], "running");
    metrics_when(&served, r#"tidings_service_lag_events{service="readers"}"#, |lag| lag == 0.0);
    assert_eq!(value(served.get("/metrics").text(), DONE), 11.0);
}

/// Dead letters can be found, edited and redriven over HTTP, and a dry run changes nothing.
#[test]
fn dead_letters_are_worked_on() {
    let (_release, released) = watch::channel(true);
    let served = Served::start_with(vec![obedient(released)], Router::new(), None);
    for key in ["ann", "bob"] {
        let event = json!({"type": "a.v1", "key": key, "data": "give up"});
        assert_eq!(served.post(EVENTS, &event.to_string()).status, 201);
    }
    metrics_when(&served, r#"tidings_dead_letters_total{service="readers"}"#, |n| n == 2.0);
    let page =
        served.get("/v1/services/readers/dead?limit=1&reason=fatal&since=5m&error=as%20told");
    let page = page.json();
    assert_eq!(
        (&page["dead_letters"][0]["event"]["key"], &page["more"]),
        (&json!("ann"), &json!(1))
    );
    assert_eq!(page["next"], "users@0");
    let next = served.get("/v1/services/readers/dead?after=users@0&type=a.v1").json();
    assert_eq!(
        (&next["dead_letters"][0]["event"]["key"], &next["more"]),
        (&json!("bob"), &json!(0))
    );
    for nobody in ["reason=undecodable", "until=5m", "type=b.v1", "topic=orders", "error=else"] {
        let none = served.get(&format!("/v1/dead?{nobody}")).json();
        assert_eq!(none, json!({"dead_letters": [], "more": 0}), "{nobody}");
    }

    let put = |path: &str, body: &str| {
        served.ask("PUT", path, "content-type: application/json\r\n", body)
    };
    let path = "/v1/services/readers/dead/users/0";
    for (path, body, status) in [
        (path, "{}", 422),
        (path, r#"{"data":1,"data_base64":"AA=="}"#, 422),
        (path, r#"{"data_base64":"?"}"#, 422),
        (path, r#"{"data":"#, 400),
        ("/v1/services/readers/dead/users/5", r#"{"data":1}"#, 404),
    ] {
        assert_eq!(put(path, body).status, status, "{path} {body}");
    }
    let edited = put(path, r#"{"data":"go on"}"#);
    assert_eq!(edited.status, 200, "{}", edited.text());
    assert_eq!(edited.json()["event"]["data"], "go on");
    assert_eq!(edited.json()["original"]["data"], "give up");
    assert_eq!(edited.json()["attempt_history"][0]["outcome"], "dead");

    let which = r#"{"where":{"topic":"users","until":"0s"},"dry_run":true}"#;
    let dry = served.post("/v1/services/readers/dead/redrive", which).json();
    assert_eq!(dry, json!({"redriven": 2, "dry_run": true}));
    let count = |cursor: &Value| {
        let body = json!({"all": true, "dry_run": true, "limit": 1, "cursor": cursor});
        served.post("/v1/services/readers/dead/discard", &body.to_string())
    };
    let first = count(&Value::Null).json();
    assert_eq!(count(&json!("9-8-7")).code(), "T0146", "the cursor of another cluster");
    assert_eq!(count(&first["cursor"]).json(), json!({"discarded": 1, "dry_run": true}), "{first}");
    assert_eq!((&first["discarded"], count(&json!("users@0")).status), (&json!(1), 422));
    let both = r#"{"all":true}"#;
    let done = served.post("/v1/services/readers/dead/redrive", both).json();
    assert_eq!(done, json!({"redriven": 2, "dry_run": false}));
    metrics_when(&served, r#"tidings_dead_letters_total{service="readers"}"#, |n| n == 3.0);
    let is_through = || served.get("/v1/services/readers").json()["redriven"] == 0;
    assert!((0..2_000).any(|_| is_through() || pause()), "one waits for ever");
    let left = served.get("/v1/dead").json();
    assert_eq!(left["dead_letters"][0]["event"]["key"], "bob");
}

/// With a token nothing but the probes is open; without a token, only requests to this machine's
/// names are accepted.
#[test]
fn strangers_get_nothing() {
    const TOKEN: &str = "0123456789abcdef";
    let hello = || Router::new().route("/hello", get(|| async { "hello" }));
    let served = Served::start(hello(), Some(TOKEN));
    for path in ["/hello", "/metrics", "/v1/status", "/v1/topics", EVENTS, "/v1/nothing", "/x"] {
        for headers in ["", "authorization: Bearer 0123456789abcdeg\r\n"] {
            let answer = served.ask("GET", path, headers, "");
            assert_eq!((answer.status, &*answer.code()), (401, "T0212"), "{path}");
            assert!(answer.head.contains("www-authenticate: bearer"));
        }
    }
    let with = format!("authorization: Bearer {TOKEN}\r\n");
    assert_eq!(served.ask("GET", "/hello", &with, "").text(), "hello");
    assert_eq!(served.ask("GET", "/v1/topics", &with, "").status, 200);
    assert_eq!(served.get("/livez").status, 200);

    // The other address serves the routes of services to everybody, and nothing else.
    let routes_addr = served.running.as_ref().unwrap().routes_addr().unwrap();
    for (path, status) in [("/hello", 200), ("/v1/topics", 404), ("/metrics", 404), ("/livez", 404)]
    {
        let mut stream = TcpStream::connect(routes_addr).unwrap();
        let request =
            format!("GET {path} HTTP/1.1\r\nhost: shop.example\r\nconnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).unwrap();
        assert_eq!(Answer::read(&mut stream).status, status, "{path}");
    }
    drop(served);

    let served = Served::start(hello(), None);
    let mut stream = served.connect();
    stream
        .write_all(b"GET /hello HTTP/1.1\r\nhost: evil.example\r\nconnection: close\r\n\r\n")
        .unwrap();
    let answer = Answer::read(&mut stream);
    assert_eq!((answer.status, &*answer.code()), (421, "T0213"));
}

/// Services' threads that are all blocked hold up neither probes nor publishing: we block them and
/// ask. A request that was handed over is finished even if its client has gone.
#[test]
fn blocked_services_block_only_themselves() {
    let (begun, has_begun) = channel();
    let (release, released) = channel::<()>();
    let released = Arc::new(Mutex::new(released));
    let (finished, has_finished) = channel();
    let block = move || {
        let begun = begun.clone();
        let released = Arc::clone(&released);
        let finished = finished.clone();
        async move {
            begun.send(()).unwrap();
            released.lock().unwrap().recv().unwrap();
            finished.send(()).unwrap();
            "released"
        }
    };
    let served = Served::start(Router::new().route("/block", get(block)), None);
    assert_eq!(served.post("/v1/topics", r#"{"name":"users"}"#).status, 201);
    // Dropped before the node is, so that a failed test ends.
    let release = release;
    let n_threads = served.services_runtime.metrics().num_workers();
    let mut streams: Vec<_> = (0..n_threads).map(|_| served.connect()).collect();
    for stream in &mut streams {
        stream
            .write_all(b"GET /block HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n")
            .unwrap();
        has_begun.recv().unwrap();
    }
    // All threads of the services stand still.
    assert_eq!(served.get("/readyz").status, 200);
    assert_eq!(served.post(EVENTS, r#"{"type":"a","data":1}"#).status, 201);

    let gone = streams.pop();
    drop(gone);
    for _ in 0..n_threads {
        release.send(()).unwrap();
    }
    for _ in 0..n_threads {
        has_finished.recv().unwrap();
    }
    for mut stream in streams {
        assert_eq!(Answer::read(&mut stream).text(), "released");
    }
}

/// A shutdown answers running requests, closes idle connections, and accepts no new ones.
#[test]
fn ending_cuts_nothing_off() {
    let (begun, has_begun) = channel();
    let (release, released) = watch::channel(false);
    let wait = move || {
        let begun = begun.clone();
        let mut released = released.clone();
        async move {
            begun.send(()).unwrap();
            released.wait_for(|&released| released).await.unwrap();
            "answered"
        }
    };
    let mut served = Served::start(Router::new().route("/wait", get(wait)), None);
    let mut idle = served.connect();
    idle.write_all(b"GET /livez HTTP/1.1\r\nhost: localhost\r\n\r\n").unwrap();
    let mut first = [0; 12];
    idle.read_exact(&mut first).unwrap();
    assert_eq!(&first, b"HTTP/1.1 200");
    let mut waiting = served.connect();
    waiting.write_all(b"GET /wait HTTP/1.1\r\nhost: localhost\r\n\r\n").unwrap();
    has_begun.recv().unwrap();

    // Dropped before the node is, so that a failed test ends.
    let release = release;
    served.end();
    // The idle connection is closed while the other connection still waits.
    let mut rest = Vec::new();
    idle.read_to_end(&mut rest).unwrap();
    release.send(true).unwrap();
    assert_eq!(Answer::read(&mut waiting).text(), "answered");
    let running = served.running.take().unwrap();
    served.services_runtime.block_on(running.ended());
    assert!(TcpStream::connect(served.addr).is_err(), "nobody listens any more");
}

/// Groups and topics can be removed only if they are not in use. A dry run removes nothing.
#[test]
fn unused_groups_and_topics_are_removed() {
    let served = Served::start_in_memory();
    assert_eq!(served.post("/v1/topics", r#"{"name":"users"}"#).status, 201);
    let event = json!({"type": "a.v1", "key": "k", "data": 1}).to_string();
    assert_eq!(served.post(EVENTS, &event).status, 201);
    let core = served.core.as_ref().unwrap();
    let command = |command| served.services_runtime.block_on(core.command(command)).unwrap();
    let name = GroupName::new("former").unwrap();
    let topics = vec![TopicName::new("users").unwrap()];
    let created = command(Command::CreateGroup {
        name,
        topics,
        start: GroupStart::Earliest,
        types: Default::default(),
        credential: None,
    });
    let CommandReply::Group(group, _) = created else { panic!("{created:?}") };
    let change =
        |body| served.ask("PUT", "/v1/topics/users", "content-type: application/json\r\n", body);
    assert_eq!(change(r#"{"overrun":"drop"}"#).json()["overrun"], "drop");
    assert_eq!(change(r#"{"overrun":"lose"}"#).status, 422);

    let delete = |path: &str| served.ask("DELETE", path, "", "");
    let node = NodeId::new(9);
    let incarnation = Incarnation::new(1);
    command(Command::JoinGroup { group, node, incarnation, n_removals: 0 });
    for path in ["/v1/topics/users", "/v1/services/former"] {
        assert_eq!(delete(path).status, 409, "{path}");
        assert_eq!(delete(&format!("{path}?dry_run=true")).status, 409, "{path}");
    }
    command(Command::LeaveGroup { group, node, incarnation });
    assert_eq!(served.post("/v1/services/former/rename", r#"{"name":"current"}"#).status, 200);
    let missing = served.get("/v1/services/former");
    assert_eq!(missing.status, 404);
    assert_eq!(missing.json()["detail"], "service former (renamed to current) does not exist");
    for path in ["/v1/services/current", "/v1/topics/users"] {
        assert_eq!(delete(&format!("{path}?dry_run=true")).status, 200, "{path}");
        assert_eq!(served.get(path).status, 200, "{path}");
        assert_eq!(delete(path).status, 200, "{path}");
        assert_eq!([served.get(path).status, delete(path).status], [404, 404], "{path}");
    }
    assert_eq!(served.post(EVENTS, &event).status, 404);
    assert_eq!(served.post("/v1/topics", r#"{"name":"users"}"#).status, 201);
    assert_eq!(end_of(&served, "users"), 0);
}

/// A read of purged events must be answered with 410 and the offset to go on from, and must never
/// be skipped in silence; a reader that names no offset gets the remaining events. The log still has
/// the deleted events.
#[test]
fn purged_events_are_gone_and_said_to_be() {
    let served = Served::start_in_memory();
    assert_eq!(served.post("/v1/topics", r#"{"name":"users"}"#).status, 201);
    let publish = |n: u32| {
        let event = json!({"type": "a.v1", "key": "k", "data": n}).to_string();
        assert_eq!(served.post(EVENTS, &event).status, 201);
    };
    (0..3).for_each(publish);
    let core = served.core.as_ref().unwrap();
    assert_eq!(
        served.get(&format!("{EVENTS}?from=0")).json()["events"].as_array().unwrap().len(),
        3
    );
    served.services_runtime.block_on(core.trim());
    (3..5).for_each(publish);

    for from in 0..3 {
        let gone = served.get(&format!("{EVENTS}?from={from}"));
        assert_eq!((gone.status, &*gone.code()), (410, "T0302"));
        assert_eq!(gone.json()["start"], 3);
    }
    for (query, offsets) in
        [("", &[3, 4][..]), ("?from=3", &[3, 4]), ("?from=4", &[4]), ("?from=5", &[])]
    {
        let page = served.get(&format!("{EVENTS}{query}"));
        assert_eq!(page.status, 200, "{query}");
        let events = page.json()["events"].as_array().unwrap().clone();
        let found: Vec<_> = events.iter().map(|event| event["offset"].as_u64().unwrap()).collect();
        assert_eq!(found, offsets, "{query}");
    }
    let topic = served.get("/v1/topics/users").json();
    assert_eq!((&topic["start"], &topic["end"]), (&json!(3), &json!(5)));
}

#[test]
fn a_removal_of_no_nodes_is_refused_for_good() {
    let served = served();
    for body in [r#"{"nodes":[]}"#, r#"{"nodes":[],"dry_run":true}"#] {
        let answer = served.post("/v1/nodes/remove", body);
        assert_eq!((answer.status, answer.json()["retry"].as_str()), (422, Some("never")));
    }
}
