//! An erasure cannot reach the events at a broker, so it names their places and says what to do.

use serde_json::{Value, json};

use crate::brokers::nats::request;
use crate::brokers::route::{PATIENCE, bridge};
use crate::brokers::server::{Broker, Kind};
use crate::harness::*;

/// The place, and whether events can arrive from it, for each copy that an erasure names.
fn places(erased: &Value) -> Value {
    let copies = erased["at_broker"].as_array().unwrap().iter();
    copies.map(|copy| (copy["remote"].as_str().unwrap(), copy["is_source"].clone())).collect()
}

/// An event has left the first cell, and its owner has not read it yet. So neither cell finds it unhandled.
#[test]
#[ignore = "broker"]
fn each_cell_warns_of_an_event_that_waits_at_the_broker_and_its_advice_works() {
    let broker = Broker::own(Kind::Nats, "");
    let [one, two] = ["1/2", "2/2"].map(|cell| broker.start_cell(cell));
    let keys = broker.keys_of(2);
    let mark =
        |key: &str| json!({ "type": "marks.v1", "key": key, "data": { "key": key, "number": 7 } });
    two.bridge_becomes("cell.marks", json!({ "state": "running" }));
    two.run("bridge pause cell.marks");
    two.bridge_becomes("cell.marks", json!({ "state": "paused" }));
    one.post_events("marks", [mark(&keys[1]), mark(&keys[0])]).unwrap();
    one.bridge_becomes("broker.marks", json!({ "copied": 2, "lag": 0 }));

    let erase = format!("erase --key {}", keys[0]);
    for cell in [&one, &two] {
        let warning = cell.command(&erase).exits_with(0).stderr;
        let place = format!("marks at {} (topic marks); events that wait there can", broker.url);
        assert_contains(&warning, &place);
        assert_contains(&warning, "Delete the keys there");
        assert_contains(&warning, "repeat this command");
    }

    let filter = json!({ "filter": format!("marks.*.{}", keys[0]) }).to_string();
    assert_eq!(request(&broker, "$JS.API.STREAM.PURGE.marks", &[], &filter)["purged"], 1);
    two.run("bridge resume cell.marks");
    two.bridge_becomes("cell.marks", json!({ "copied": 1, "lag": 0 }));
    let stored: Vec<_> = two.events("marks").iter().map(|event| event["key"].clone()).collect();
    assert_eq!(stored, [json!(keys[1])]);
}

#[test]
#[ignore = "broker"]
fn bridges_and_topics_at_the_broker_are_named_for_the_selected_topics() {
    let broker = Broker::own(Kind::Nats, "");
    let settings = [
        format!("[broker]\nurl = {:?}\ntopics = [\"orders\"]\npartitions = 2\n", broker.url),
        bridge("in", &broker.url, "read", "source", "copied") + "create = true\n",
        bridge("out", &broker.url, "write", "target", "copied"),
    ];
    let mut node = Node::new();
    node.start_payment(&settings.concat());
    node.bridge_becomes("in", json!({ "state": "running" }));
    node.bridge_becomes("broker.orders.payment", json!({ "state": "running" }));
    node.run("topic create local");
    let named = |flags: &str| places(&node.run(&format!("erase --key ann {flags}")));

    assert_eq!(named("--topic copied"), json!({ "source": true, "target": false }));
    let stored = json!({ "orders": true, "orders-payment-dead": false });
    becomes(PATIENCE, stored, || named("--service payment --dry-run"));
    assert_eq!(named("").as_object().unwrap().len(), 4);
    let local = node.command("erase --key ann --topic local").exits_with(0);
    assert!(!local.stderr.contains("broker"), "{local:?}");
}
