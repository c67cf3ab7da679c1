//! A message that goes in and out again through bridges is the same message to its real reader.

use crate::brokers::kafka::KafkaCluster;
use crate::brokers::route::*;
use crate::brokers::server::{Broker, Kind};
use crate::clients::check_with;
use crate::harness::*;

/// The bridges from `source` to the topic `orders`, and from there to `target`.
fn bridges(url: &str, further_lines: &str) -> String {
    let inbound = bridge("in", url, "read", "source", "orders") + further_lines;
    inbound + &bridge("out", url, "write", "target", "orders") + further_lines
}

#[test]
#[ignore = "broker"]
fn through_nats() {
    let broker = Broker::own(Kind::Nats, "");
    let node = Node::serving(&bridges(&broker.url, "create = true\n"));
    node.bridge_becomes("in", serde_json::json!({ "state": "running" }));
    check_with("over_nats.py", "nats-py", &broker.url);
}

#[test]
#[ignore = "broker"]
fn through_rabbitmq() {
    let broker = Broker::own(Kind::RabbitMq, "");
    let _node = Node::serving(&bridges(&broker.url, ""));
    check_with("over_rabbitmq.py", "pika celery", &broker.url);
}

#[test]
#[ignore = "broker"]
fn through_kafka() {
    let kafka = KafkaCluster::start("");
    for topic in ["source", "target"] {
        kafka.tool(&format!("topics --create --topic {topic} --partitions 4")).text();
    }
    let _node = Node::serving(&bridges(&kafka.url, ""));
    check_with("over_kafka.py", "confluent-kafka", kafka.bootstrap());
}
