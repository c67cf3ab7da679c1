//! A message that goes in and out again through bridges is the same message to its real reader.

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

/// The broker is the mock cluster of librdkafka, whichever broker `ACCEPT_BROKER` names.
#[test]
#[ignore = "broker"]
fn through_kafka() {
    const MOCK_CLUSTER: &str = "import confluent_kafka, signal
client = confluent_kafka.Producer({'test.mock.num.brokers': 1})
for topic in ('source', 'target'): (broker,) = client.list_topics(topic, 20).brokers.values()
print(f'listening at {broker.host}:{broker.port}', flush=True)
signal.pause()";
    let folder = Folder::new();
    let mut python = python("confluent-kafka");
    python.args(["-c", MOCK_CLUSTER]);
    let cluster = Process::start(python, folder.join("kafka.log"));
    wait_until(PATIENCE, || cluster.log().contains("listening at "));
    let address = line_after(&cluster.log(), "listening at ").to_owned();
    let _node = Node::serving(&bridges(&format!("kafka://{address}"), ""));
    check_with("over_kafka.py", "confluent-kafka", &address);
}
