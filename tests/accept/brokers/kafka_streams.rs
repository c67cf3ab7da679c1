//! Kafka Streams copies an input's headers to each result. No result may be lost for that, and repeats are still dropped.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use crate::brokers::kafka::{KafkaCluster, kafka};
use crate::brokers::route::bridge;
use crate::harness::*;

/// Waits until the bridge of this name has read `n_records`, and returns the type and key of each event in its topic.
fn stored(node: &Node, name: &str, n_records: u64) -> Vec<Value> {
    becomes(secs(180), json!(n_records), || {
        node.run(&format!("bridge show {name}"))["copied"].clone()
    });
    node.events(name).iter().map(|event| json!([event["type"], event["key"]])).collect()
}

#[test]
#[ignore = "broker"]
fn every_result_becomes_an_event_and_repeats_do_not() {
    let class_path = kafka("fetch").arg(in_repository("benches/peers/kafka/streams.xml")).text();
    let cluster = KafkaCluster::start("num.partitions=1");
    let reader = |name, place| {
        bridge(name, &cluster.url, "read", place, name)
            + "create = true\ntype = \"item.picked.v1\"\n"
    };
    let settings = [
        bridge("out", &cluster.url, "write", "orders", "orders"),
        reader("echo", "orders"),
        reader("items", "items"),
        reader("copies", "copies"),
        reader("foreign", "foreign-orders"),
        reader("trusting", "foreign-items"),
        reader("derived", "foreign-items") + "derived = true\n",
    ];
    let node = Node::serving(&settings.concat());
    node.bridge_becomes("echo", json!({"state": "running"}));
    node.publish_fields("orders", [json!({"key": "ada"})]);
    let order = json!(["a.v1", "ada"]);
    assert_eq!(stored(&node, "echo", 1).len(), 1);

    let mut java = tool("java", "default-jre-headless");
    java.args(["-XX:TieredStopAtLevel=1", "-cp", class_path.trim()]);
    java.arg(in_repository("tests/accept/clients/Picker.java"));
    java.arg(cluster.bootstrap()).arg(node.folder.join("streams"));
    let _streams = Process::start(java, node.folder.join("streams.log"));

    let items = ["pen", "pen", "ink"].map(|key| json!(["item.picked.v1", key]));
    assert_eq!(stored(&node, "items", 3), items);
    let ids: BTreeSet<_> = node.events("items").iter().map(|it| it["id"].to_string()).collect();
    assert_eq!(ids.len(), 3);
    assert_eq!(stored(&node, "copies", 2), [order.clone(), order.clone()]);
    assert_eq!(stored(&node, "derived", 3), items);
    // Without a checksum or the setting, the second pen is byte for byte a producer's retry.
    assert_eq!(stored(&node, "trusting", 3).len(), 2);

    node.run("service seek bridge.out --topic orders --to start");
    assert_eq!(stored(&node, "echo", 2), [order]);
}
