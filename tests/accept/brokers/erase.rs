//! An erasure covers all cells. It cannot reach the events at a broker, so it names their places and says what remains.

use serde_json::{Value, json};

use crate::brokers::cells::{assert_has, mark, two_cells};
use crate::brokers::route::{PATIENCE, bridge};
use crate::brokers::server::{Broker, Kind};
use crate::harness::*;

/// The place, and whether events can arrive from it, for each copy that an erasure names.
fn places(erased: &Value) -> Value {
    let copies = erased["at_broker"].as_array().unwrap().iter();
    copies.map(|copy| (copy["remote"].as_str().unwrap(), copy["is_source"].clone())).collect()
}

/// The first cell has the published events of a key, and the second cell has their copies and the state.
#[test]
#[ignore = "broker"]
fn an_erasure_covers_all_cells_and_says_until_when_the_packs_remain() {
    let (broker, [one, two]) = two_cells(Kind::Nats);
    let keys = &broker.keys_of(2)[..2];
    let stored = |cell: &Node| -> Value {
        cell.events("marks").iter().map(|event| event["key"].clone()).collect()
    };
    one.post_events("marks", keys.iter().map(|key| mark(key, 7))).unwrap();
    assert_has(&two, keys, [7]);
    one.wait_until_settled();

    let erase = format!("erase --topic * --key {}", keys[0]);
    one.run(&format!("{erase} --this-cell"));
    assert_eq!(stored(&one), json!([keys[1]]));
    assert_has(&two, keys, [7]);

    let erased = one.command(&erase).exits_with(0);
    assert_has(&two, &keys[1..], [7]);
    assert_eq!(stored(&two), json!([keys[1]]));
    let told = erased.stdout + &erased.stderr;
    for part in
        ["cell.retention", ", until 20", "in the cells 1-2", &format!("marks at {}", broker.url)]
    {
        assert_contains(&told, part);
    }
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
    assert_eq!(named("--topic *").as_object().unwrap().len(), 4);
    let local = node.command("erase --key ann --topic local").exits_with(0);
    assert!(!local.stderr.contains("broker"), "{local:?}");
}
