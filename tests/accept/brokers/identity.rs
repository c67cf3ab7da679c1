//! A bridge never lets a guessed key change a state, and gives different records different IDs.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use crate::brokers::nats::request;
use crate::brokers::route::{PATIENCE, bridge};
use crate::brokers::server::{Broker, Kind};
use crate::harness::*;
use crate::languages::deployment::{Deployment, Language};

fn nats_with_orders() -> Broker {
    let broker = Broker::own(Kind::Nats, "");
    create_orders(&broker);
    broker
}

fn create_orders(broker: &Broker) {
    let settings = json!({"name": "orders", "subjects": ["orders.>"]});
    request(broker, "$JS.API.STREAM.CREATE.orders", &[], &settings.to_string());
}

/// The bridge copies some deposits before the service exists, and finds one more afterwards. Then an operator follows
/// the reference: they set `key_from`, and republish the waiting events.
pub(super) fn assert_guessed_keys_change_no_state(language: Language) {
    let broker = nats_with_orders();
    let deposit = |key: &str, amount: i64, headers: &[&str]| {
        let payload = json!({"key": key, "amount": amount}).to_string();
        request(&broker, "orders.created", headers, &payload);
    };
    deposit("ada", 900, &[]);
    deposit("bob", 50, &[]);
    deposit("dan", 3, &["ce-partitionkey: eve"]);
    deposit("cyd", 1, &["ce-partitionkey: cyd"]);
    let folder = Folder::new();
    let settings =
        bridge("in", &broker.url, "read", "orders", "accounts") + "type = \"deposit.v1\"\n";
    let file = folder.write("bridges.toml", &settings);
    let cluster = Cluster::new(&[RELAXED, ("TIDINGS_CONFIG", file.display().to_string().leak())]);
    let deployment = Deployment::in_cluster(cluster, &NODES[..1], language);
    let cluster = &deployment.cluster;
    let stored = || cluster.list("tail accounts --from start --no-follow");
    let balances = || -> Value {
        let states = cluster.list("state ls accounts");
        states.iter().map(|state| json!([state["key"], state["state"]["balance"]])).collect()
    };
    becomes(PATIENCE, json!(4), || cluster.run("bridge show in")["copied"].clone());

    let _program = deployment.start(["a"]);
    wait_until(PATIENCE, || {
        let retrying = cluster.list("service retrying accounts");
        retrying.len() == 2 && retrying.iter().all(|event| event.to_string().contains("key_from"))
    });
    becomes(PATIENCE, json!([["cyd", 1]]), balances);
    wait_until(PATIENCE, || cluster.command("status").end().stdout.contains("`key_from`"));
    deposit("ada", 7, &[]);
    wait_until(PATIENCE, || {
        let shown = cluster.run("bridge show in");
        shown["state"] == "failing" && shown["last_error"].to_string().contains("`key_from`")
    });
    assert_eq!(stored().len(), 4, "the bridge has stopped before the guessed key");

    cluster.run("bridge pause in");
    cluster.printed("down");
    folder.write("bridges.toml", settings + "key_from = [\"/key\"]\n");
    cluster.up("-n 1 --config").arg(&file).text();
    let mut lines = String::new();
    for mut event in stored().into_iter().filter(|event| event["key"] != event["data"]["key"]) {
        event["key"] = event["data"]["key"].clone();
        lines += &format!("{event}\n");
    }
    cluster.run("service seek accounts --topic accounts --to end");
    cluster.command("publish accounts --file").arg(folder.write("waiting.jsonl", lines)).text();
    cluster.run("bridge resume in");
    becomes(PATIENCE, json!([["ada", 907], ["bob", 50], ["cyd", 1], ["dan", 3]]), balances);
}

#[test]
#[ignore = "broker"]
fn guessed_keys_change_no_state_in_rust() {
    assert_guessed_keys_change_no_state(Language::Rust);
}

#[test]
#[ignore = "broker"]
fn guessed_keys_change_no_state_in_typescript() {
    assert_guessed_keys_change_no_state(Language::TypeScript);
}

/// A processor copies its input's attributes to each result. The node is killed between two of them.
pub(super) fn assert_only_identical_records_share_an_id() {
    let broker = nats_with_orders();
    let result = |amount: &str| {
        let headers =
            ["ce-specversion: 1.0", "ce-id: e1", "ce-source: /shop", "ce-partitionkey: ada"];
        request(&broker, "orders.results", &headers, amount);
    };
    let settings = bridge("in", &broker.url, "read", "orders", "results");
    for amount in ["100", "100", "250"] {
        result(amount);
    }
    let mut node = Node::serving(&settings);
    node.bridge_becomes("in", json!({"copied": 3, "repeated": 1}));
    assert_contains(&node.printed("bridge show in"), "1 repeat: ");

    node.serve(&settings);
    for amount in ["250", "300"] {
        result(amount);
    }
    node.bridge_becomes("in", json!({"copied": 2, "repeated": 1}));
    let events = node.events("results");
    let amounts: Vec<_> = events.iter().map(|event| event["data"].clone()).collect();
    assert_eq!(amounts, [100, 250, 300]);
    let ids: BTreeSet<_> = events.iter().map(|event| event["id"].to_string()).collect();
    assert_eq!((&events[0]["id"], ids.len()), (&json!("e1"), 3), "{ids:?}");
}

/// Each order becomes a dead letter, which shows the ID that its handler saw.
#[test]
#[ignore = "broker"]
fn different_records_of_a_topic_at_the_broker_get_different_ids() {
    let broker = Broker::own(Kind::Nats, "");
    let mut node = Node::new();
    node.start_payment(&format!(
        "[broker]\nurl = {:?}\ntopics = [\"orders\"]\npartitions = 1\n",
        broker.url
    ));
    node.bridge_becomes("broker.orders.payment", json!({"state": "running"}));
    for number in [100, 250] {
        let order = json!({"number": number, "harm": "fatal"}).to_string();
        request(&broker, "orders.0.ada", &["ce-id: e1", "ce-type: order.placed.v1"], &order);
    }
    wait_until(PATIENCE, || node.list("dead ls payment").len() == 2);
    let exported = node.printed("dead export payment");
    assert_contains(&exported, "\"e1\"");
    assert_contains(&exported, "\"e1~");
}

#[test]
#[ignore = "broker"]
fn a_recreated_stream_repeats_no_id() {
    let broker = nats_with_orders();
    let settings = bridge("in", &broker.url, "read", "orders", "orders");
    request(&broker, "orders.created", &[], "1");
    let mut node = Node::serving(&settings);
    node.bridge_becomes("in", json!({"copied": 1}));
    node.stop();
    request(&broker, "$JS.API.STREAM.DELETE.orders", &[], "");
    create_orders(&broker);
    request(&broker, "orders.created", &[], "2");
    node.serve(&settings);
    wait_until(PATIENCE, || node.events("orders").len() == 2);
    let events = node.events("orders");
    assert_eq!(events[0]["id"], "nats:orders:1");
    assert_contains(&events[1]["id"].to_string(), "nats:orders:1:");
}
