//! CloudEvents are published in all three modes, and read as a batch.

use serde_json::{Value, json};

use crate::common::{Answer, Served};
use crate::{EVENTS, end_of, served};

const STRUCTURED: &str = "content-type: application/cloudevents+json; charset=utf-8\r\n";
const BATCH: &str = "content-type: Application/CloudEvents-Batch+JSON\r\n";
const BINARY: &str = "ce-specversion: 1.0\r\nce-source: /shop\r\nce-type: a.v1\r\n";
const TIME: &str = "2026-01-02T03:04:05.678Z";

/// A valid envelope with these further members.
fn envelope(id: &str, members: Value) -> Value {
    let mut envelope =
        json!({ "specversion": "1.0", "id": id, "source": "/shop", "type": "a.v1", "time": TIME });
    envelope.as_object_mut().unwrap().extend(members.as_object().unwrap().clone());
    envelope
}

fn read_batch(served: &Served, path: &str) -> Answer {
    served.ask("GET", path, "accept: application/cloudevents-batch+json\r\n", "")
}

#[test]
fn cloud_events_come_back_as_they_were_published() {
    let served = served();
    let headers = format!(
        "{BINARY}ce-id: order%207\r\nce-time: {TIME}\r\nCE-Subject: \"\\\"50%25\\\" %E2%82%AC\"\r\n\
         ce-partitionkey: u-1\r\ncontent-type: text/plain; a=%20\r\nuser-agent: test\r\n"
    );
    assert_eq!(served.ask("POST", EVENTS, &headers, "123").json()["offset"], 0);
    let binary = json!({
        "subject": "\"50%\" €", "partitionkey": "u-1", "datacontenttype": "text/plain; a=%20", "data": "123",
    });
    let events = [
        envelope("order 7", binary),
        envelope(
            "1",
            json!({ "datacontenttype": "application/json", "data": { "n": 1 }, "count": 5 }),
        ),
        envelope("2", json!({ "time": "2026-01-02T03:04:05.678901Z", "data_base64": "/wA=" })),
        envelope("2", json!({ "source": "/app" })),
    ];
    assert_eq!(served.ask("POST", EVENTS, STRUCTURED, &events[1].to_string()).json()["offset"], 1);
    assert_eq!(
        served.ask("POST", EVENTS, BATCH, &json!(events[2..]).to_string()).json()["count"],
        2
    );
    assert_eq!(served.ask("POST", EVENTS, BATCH, "[]").json()["count"], 0);

    let page = read_batch(&served, EVENTS);
    assert!(page.head.contains("content-type: application/cloudevents-batch+json"), "{page:?}");
    assert!(page.head.contains("tidings-next: 4"), "{page:?}");
    assert_eq!(page.json(), json!(events));
    assert_eq!(read_batch(&served, &format!("{EVENTS}?from=4")).text(), "[]");
    // Consumers get the data as the payload, and the attributes as fields and headers.
    let plain = &served.get(EVENTS).json()["events"];
    assert_eq!((&plain[0]["key"], &plain[1]["data"]), (&json!("u-1"), &json!({ "n": 1 })));
    assert_eq!(plain[1]["headers"][0], json!(["count", "5"]));
    // Source and id identify an event in each form of a request.
    assert_eq!(served.post(EVENTS, &events[1].to_string()).json()["duplicate"], true);
    let lines = served.post_lines(EVENTS, &format!("{}\n{}", events[2], events[3]));
    assert_eq!((lines.status, end_of(&served, "users")), (201, 4));
}

#[test]
fn invalid_cloud_events_are_refused_with_the_reason() {
    let served = served();
    let refuses = |headers: &str, body: &str, code: &str, reason: &str| {
        let answer = served.ask("POST", EVENTS, headers, body);
        assert_eq!(answer.code(), code, "{}", answer.text());
        assert!(answer.json()["detail"].as_str().unwrap().contains(reason), "{}", answer.text());
        answer.json()
    };
    for (members, reason) in [
        (json!({ "source": "" }), "source is required"),
        (json!({ "id": 7 }), "id is required"),
        (json!({ "specversion": "0.3" }), "\"0.3\" is not supported"),
        (json!({ "myName": "a" }), "\"myName\""),
        (json!({ "time": "yesterday" }), "time: "),
        (json!({ "data": 1, "data_base64": "" }), "both"),
        (json!({ "data_base64": "?" }), "not base64"),
        (json!({ "partitionkey": "a\n" }), "control character"),
    ] {
        let good = envelope("1", json!({}));
        let bad = envelope("2", members);
        refuses(STRUCTURED, &bad.to_string(), "T0120", reason);
        let problem = refuses(BATCH, &json!([good, bad]).to_string(), "T0120", "");
        assert_eq!(problem["line"], 2);
    }
    let huge = envelope("1", json!({ "data": "huge" })).to_string().replace("\"huge\"", "1e400");
    refuses(STRUCTURED, &huge, "T0120", "data cannot be decoded");
    refuses(BINARY, "", "T0120", "id is required");
    refuses(&format!("{BINARY}ce-id: %C0%A0\r\n"), "", "T0120", "\"ce-id\" is not percent-encoded");
    refuses(&format!("{BINARY}ce-id: 1\r\nce-my-name: a\r\n"), "", "T0120", "\"my-name\"");
    refuses(STRUCTURED, "", "T0201", "EOF");
    refuses(&format!("{BINARY}ce-id: 1\r\nce-id: 2\r\n"), "", "T0120", "\"ce-id\" was sent twice");
    refuses(STRUCTURED, "[]", "T0203", "expected a map");
    refuses("content-type: application/cloudevents+avro\r\n", "", "T0204", "cloudevents+avro");
    refuses(&format!("{STRUCTURED}content-type: text/plain\r\n"), "{}", "T0204", "twice");
    assert_eq!(end_of(&served, "users"), 0);
}

#[test]
fn batch_without_capacity_for_the_trace_context_is_stored() {
    let served = served();
    let head =
        format!("traceparent: {}\r\ncontent-type: application/x-ndjson\r\n", "0".repeat(500));
    served.ask("POST", EVENTS, &head, &"{\"type\":\"a\",\"data\":1}\n".repeat(3_000));
    assert_eq!(end_of(&served, "users"), 3_000);
}

#[test]
fn events_inherit_the_trace_context_of_their_request_unless_they_have_their_own() {
    let served = served();
    let traced = "traceparent: 00-hop\r\ntracestate: a=1\r\ntracestate: b=2\r\n";
    let lines = format!("{traced}content-type: application/x-ndjson\r\n");
    let own = r#"{"type":"a","data":1,"headers":[["traceparent","00-own"]]}"#;
    served.ask("POST", EVENTS, &lines, &format!("{{\"type\":\"a\",\"data\":1}}\n{own}"));
    served.ask("POST", EVENTS, &format!("{traced}{BINARY}ce-id: 1\r\n"), "");
    served.ask(
        "POST",
        EVENTS,
        &format!("{traced}{BINARY}ce-id: 2\r\nce-traceparent: 00-own\r\n"),
        "",
    );
    let events = read_batch(&served, EVENTS).json();
    let context = |event: &Value| json!([event["traceparent"], event["tracestate"]]);
    let contexts: Vec<_> = events.as_array().unwrap().iter().map(context).collect();
    let inherited = json!(["00-hop", "a=1,b=2"]);
    let own = json!(["00-own", null]);
    assert_eq!(contexts, [inherited.clone(), own.clone(), inherited, own]);
}
