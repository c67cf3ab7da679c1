//! An id belongs to its topic and its source, and an offset belongs to its cluster.

use serde_json::json;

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
        assert_eq!(cancel(query).json(), json!({"cancelled": 1}), "{query}");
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
