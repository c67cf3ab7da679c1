//! Messages that an inbound bridge rejects, and their retries. An outbound bridge makes the messages.

use serde_json::{Value, json};

use crate::brokers::route::*;
use crate::brokers::server::{Broker, Kind, new_place};
use crate::harness::*;

/// The settings of the bridge `out` from the topic `sent`, and of `in` to `orders`. Further lines apply to `in`.
fn there_and_back(broker: &Broker) -> String {
    let place = new_place();
    broker.fill(&place, 0);
    bridge("out", &broker.url, "write", &place, "sent")
        + &bridge("in", &broker.url, "read", &place, "orders")
}

/// The numbers of retried messages, copied events and new rejections.
#[track_caller]
pub(super) fn retry(node: &Node, bridge: &str) -> Value {
    let result = node.run(&format!("bridge retry {bridge}"));
    json!([result["retried"], result["copied"], result["rejected"]])
}

#[test]
#[ignore = "broker"]
fn a_retry_maps_the_whole_originals_with_the_current_settings() {
    assert_retries_work(Kind::chosen());
}

pub(super) fn assert_retries_work(kind: Kind) {
    let broker = Broker::any(kind);
    let bridges = there_and_back(&broker) + "payload_from = '/order'\n";
    let mut node = Node::serving(&(bridges.clone() + "key_from = ['/custmer']\n"));
    let order = |number: usize, customer: &str, n_bytes: usize| {
        let data = json!({"customer": customer, "order": {"n": number}, "note": noise(n_bytes)});
        json!({"id": format!("e{number}"), "type": "a.v1", "key": "k", "data": data})
    };
    // They need several requests.
    for numbers in Vec::from_iter(0..1_200).chunks(400) {
        node.publish_all("sent", numbers.iter().map(|&number| order(number, "ada", 0))).unwrap();
    }
    node.publish_fields("sent", [order(1_200, "ada", 300_000), order(1_201, "eve", 0)]);
    node.bridge_becomes("in", json!({"refused": 1_202}));
    assert_eq!(retry(&node, "in"), json!([1_202, 0, 1_202]));

    node.run("erase --key eve --topic orders");
    node.serve(&(bridges + "key_from = ['/customer']\n"));
    node.status_shows(&["tidings bridge retry in"]);
    let schema = node.folder.write("schema.json", r#"{"properties":{"n":{"minimum":1}}}"#);
    node.run(&format!("schema put orders a.v1 {}", schema.display()));
    assert_eq!(retry(&node, "in"), json!([1_202, 1_200, 1]));
    node.status_shows(&["bridge.in has rejected 1 message"]);

    // The report of a schema violation still has the envelope, and so the key.
    node.run("schema rm orders a.v1");
    assert_eq!(retry(&node, "in"), json!([1, 1, 0]));
    assert_eq!(retry(&node, "in"), json!([0, 0, 0]));
    assert!(!node.status().to_string().contains("has rejected"));
    wait_until(PATIENCE, || !node.status().to_string().contains("earlier reports"));
    let brief = |event: &Value| json!([event["id"], event["key"], event["data"]]);
    let expected = (1..=1_200).chain([0]).map(|n| json!([format!("e{n}"), "ada", {"n": n}]));
    assert!(node.events("orders").iter().map(brief).eq(expected));

    assert_contains(
        &node.command("bridge retry out").exits_with(1).stderr,
        "no such bridge that reads",
    );
}

#[test]
#[ignore = "broker"]
fn a_text_key_never_joins_the_binary_key_that_it_spells() {
    let broker = Broker::any(Kind::Kafka);
    let bridges = there_and_back(&broker) + "derived = true\n";
    let mut node = Node::serving(&bridges);
    let binary = json!({"key": "ff00", "headers": [["kafka-key-encoding", "hex"]]});
    node.publish_fields("sent", [binary]);
    node.bridge_becomes("in", json!({"copied": 1}));

    node.serve(&bridges);
    node.publish_fields("sent", [json!({"key": "ff00"})]);
    node.bridge_becomes("in", json!({"refused": 1}));
    node.serve(&(bridges + "key_format = 'hex'\n"));
    assert_eq!(retry(&node, "in"), json!([1, 1, 0]));
    let keys: Vec<_> = node.events("orders").iter().map(|event| event["key"].clone()).collect();
    assert_eq!(keys, ["ff00", "66663030"]);
}

#[test]
#[ignore = "broker"]
fn a_key_from_a_field_is_never_taken_for_a_binary_key() {
    let broker = Broker::any(Kind::Kafka);
    let bridges = there_and_back(&broker) + "derived = true\n";
    let mut node = Node::serving(&bridges);
    let binary = json!({"key": "ff00", "headers": [["kafka-key-encoding", "hex"]]});
    node.publish_fields("sent", [binary, json!({"key": "ee11", "data": {"customer": "ee11"}})]);
    node.bridge_becomes("in", json!({"copied": 1, "refused": 1}));

    node.serve(&(bridges + "key_from = ['/customer']\n"));
    assert_eq!(retry(&node, "in"), json!([1, 1, 0]));
    let keys: Vec<_> = node.events("orders").iter().map(|event| event["key"].clone()).collect();
    assert_eq!(keys, ["ff00", "ee11"]);
}
