//! Following an event through real processes: its chain in `tidings event show`, and its spans at a collector.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use tidings_client::JSON;

use crate::harness::*;
use crate::project::{FILE, example_project, sign_up};

const TRACE: &str = "4bf92f3577b34da6a3ce929d0e0e4736";
const CALLER: &str = "00f067aa0ba902b7";

/// Sends a request as a client whose own span has these flags.
fn post_traced(node: &Node, path: &str, body: Value, flags: &str) {
    let mut curl = tool("curl", "apt-get install curl");
    curl.args(["--noproxy", "*", "--include", "--data", &body.to_string()]);
    curl.args(["-H", &format!("traceparent: 00-{TRACE}-{CALLER}-{flags}")]);
    curl.args(["-H", "tracestate: shop=1", "-H", &format!("content-type: {JSON}")]);
    let response = curl.arg(node.url() + path).text();
    assert!(response.starts_with("HTTP/1.1 201"), "{response}");
}

fn header<'a>(event: &'a Value, name: &str) -> &'a str {
    let found = event["headers"].as_array().and_then(|all| all.iter().find(|it| it[0] == name));
    found.and_then(|header| header[1].as_str()).unwrap_or_default()
}

#[test]
#[ignore = "acceptance"]
fn one_sign_up_is_one_trace_and_one_chain_through_three_programs() {
    let collector = Collector::start("http");
    let cluster = Cluster::new(&[RELAXED]);
    cluster.folder.write(FILE, example_project().replace("instances = 2", "instances = 1"));
    cluster.up("-n 1").envs(collector.variables.clone()).text();
    let user = sign_up(&cluster, "users.1");

    let signed_up = cluster.events("users").remove(0);
    let trace = header(&signed_up, "traceparent").split('-').nth(1).unwrap();
    let expected = [
        "users: publish users",
        "  analytics: process users 1 done",
        "  notifications: process users 1 done",
        "    notifications: publish mail",
        "      analytics: process mail 1 done",
        "    notifications: send mail",
        "  users: process users 1 done",
    ];
    collector.assert_tree(trace, "", &expected);
    let spans = collector.spans();
    assert_eq!(spans.len(), expected.len(), "{spans:?}");
    let is_attempt = |it: &&Value| it["messaging.consumer.group.name"] == "notifications";
    let attempt = spans.iter().find(is_attempt).unwrap();
    assert_eq!(
        [&attempt["kind"], &attempt["messaging.message.id"]],
        [&json!("SPAN_KIND_CONSUMER"), &signed_up["id"]]
    );

    println!("{}", cluster.command("event show mail@0").text());
    cluster.run("down");
    cluster.run("up -n 1");
    let by_key = format!("event show --key {}", user.trim_start_matches("/users/"));
    for words in
        ["event show mail@0", &format!("event show {}", signed_up["id"].as_str().unwrap()), &by_key]
    {
        let text = cluster.command(words).text();
        assert_contains(&text, "─ notifications: handled\n");
        assert_contains(line_after(&text, "└─ mail @0"), "mail.sent.v1");
        assert!(!text.contains("incomplete"), "{text}");
    }
}

/// The collector has TLS, and gets the spans only because the node exports them when it stops.
#[test]
#[ignore = "acceptance"]
fn a_trace_continues_from_a_client_through_a_consumer_over_http() {
    let collector = Collector::start("https");
    let mut serve = tidings("serve --quiet");
    serve.envs(collector.variables.clone()).env("OTEL_BSP_SCHEDULE_DELAY", "3600000");
    serve.env("OTEL_SERVICE_NAME", "bus");
    let mut node = Node::started(serve);
    node.run("topic create orders");
    post_traced(&node, "/v1/topics/orders/events", json!({"type": "a.v1", "data": 1}), "01");

    let post = |path: &str, body: Value| -> Value {
        node.post(path, JSON, body.to_string()).unwrap().success().unwrap().json().unwrap()
    };
    let invoice = json!({"topic": "invoices", "type": "b.v1", "data": 1});
    let mut seen = Vec::new();
    for mut outcome in [
        json!({"outcome": "retry", "error": "no luck"}),
        json!({"outcome": "ack", "emit": [invoice]}),
    ] {
        let lease = eventually(secs(60), || {
            let lease = post("/v1/services/billing/lease", json!({"topics": ["orders"]}));
            if lease["events"][0].is_object() { Ok(lease) } else { Err(lease) }
        });
        seen.push(header(&lease["events"][0], "traceparent").to_owned());
        outcome["token"] = lease["events"][0]["token"].clone();
        post("/v1/services/billing/report", json!({"outcomes": [outcome]}));
    }
    node.stop();

    let expected = [
        "bus: publish orders",
        "  bus: process orders 1 failed no luck",
        "  bus: process orders 2 done",
        "    bus: publish invoices",
    ];
    collector.assert_tree(TRACE, CALLER, &expected);
    // The consumer's own spans become children of the attempt.
    let mut spans = collector.spans();
    assert!(spans.iter().all(|span| span["state"] == "shop=1"), "{spans:?}");
    spans.retain(|span| span["name"] == "process orders");
    let traceparent = |span: &Value| format!("00-{TRACE}-{}-01", span["id"].as_str().unwrap());
    assert_eq!(seen, spans.iter().map(traceparent).collect::<Vec<_>>());
}

/// The decision of a caller is kept, and neither a bad header nor a full one makes a request fail.
#[test]
#[ignore = "acceptance"]
fn tracing_refuses_no_event_and_obeys_the_caller() {
    let collector = Collector::start("http");
    let mut command = demo();
    command.envs(collector.variables.clone());
    let mut node = Node::started(command);
    post_traced(&node, "/users", json!({"email": "ada@example.org"}), "00");
    let mail = eventually(secs(60), || node.try_events("mail")?.pop().ok_or(String::new()));
    let traceparent = header(&mail, "traceparent");
    assert!(
        traceparent.starts_with(&format!("00-{TRACE}")) && traceparent.ends_with("-00"),
        "{mail}"
    );

    node.run("topic create t");
    for (name, value) in
        [("traceparent", "nonsense".to_owned()), ("full", "x".repeat(16 * 1_024 - 8))]
    {
        node.publish_all("t", [json!({"type": "a.v1", "data": 1, "headers": [[name, value]]})])
            .unwrap();
    }
    let events = node.events("t");
    assert!(header(&events[0], "traceparent").ends_with("-01"), "{}", events[0]);
    assert_eq!(header(&events[1], "traceparent"), "");
    node.stop();
    let names: Vec<_> = collector.spans().iter().map(|span| span["name"].clone()).collect();
    assert_eq!(names, ["publish t", "publish t"]);
}

/// An unsampled event gets no span, so only its header keeps handlers and emitted events from deciding again.
#[test]
#[ignore = "acceptance"]
fn a_trace_is_sampled_completely_or_not_at_all() {
    const N_USERS: usize = 30;
    let collector = Collector::start("http");
    let mut command = demo();
    // The handler's own span has this level.
    command.args(["--log-level", "info"]).envs(collector.variables.clone());
    command
        .env("OTEL_TRACES_SAMPLER", "parentbased_traceidratio")
        .env("OTEL_TRACES_SAMPLER_ARG", "0.5");
    let mut node = Node::started(command);
    for number in 0..N_USERS {
        let user = json!({"email": format!("user{number}@example.org")});
        node.post("/users", JSON, user.to_string()).unwrap().success().unwrap();
    }
    let traces_in = |topic| -> BTreeMap<String, bool> {
        let events = eventually(secs(60), || {
            let events = node.try_events(topic)?;
            if events.len() == N_USERS { Ok(events) } else { Err(format!("{events:?}")) }
        });
        let contexts = events.iter().map(|event| header(event, "traceparent"));
        contexts.map(|context| (context[3..35].to_owned(), context.ends_with("-01"))).collect()
    };
    let mut traces = traces_in("users");
    assert_eq!(traces_in("mail"), traces);
    traces.retain(|_, is_sampled| *is_sampled);
    assert!((1..N_USERS).contains(&traces.len()), "{traces:?}");

    let has_span = |spans: &[Value], name: &str, trace: &str| {
        spans.iter().any(|span| span["name"] == name && span["trace"] == trace)
    };
    for name in ["publish users", "process users", "send mail", "publish mail", "process mail"] {
        wait_until(secs(60), || {
            let spans = collector.spans();
            traces.keys().all(|trace| has_span(&spans, name, trace))
        });
    }
    node.stop();
    for span in collector.spans() {
        assert!(traces.contains_key(span["trace"].as_str().unwrap()), "{span}");
    }
}

#[test]
#[ignore = "acceptance"]
fn wrong_variables_and_a_missing_collector_are_reported() {
    let serve = |protocol| {
        let mut command = tidings("serve --quiet");
        command.env("OTEL_EXPORTER_OTLP_ENDPOINT", format!("http://127.0.0.1:{}", free_port()));
        command.env("OTEL_EXPORTER_OTLP_PROTOCOL", protocol).env("OTEL_BSP_SCHEDULE_DELAY", "100");
        command
    };
    let mut node = Node::new();
    assert_eq!(node.spawn(serve("grpc")).wait(secs(30)).code(), EXIT_REFUSED);
    assert_contains(&node.process().log(), "only http/protobuf is supported");

    node.start(serve("http/protobuf"));
    node.run("topic create t");
    node.publish(1).unwrap();
    wait_until(secs(30), || node.process().log().contains("collector cannot be reached"));
    wait_until(secs(30), || node.status()["problems"][0]["kind"] == "spans_not_exported");
    node.stop();
}
