//! A node stays within its memory budget, says when it is close to it, and gives disk space back.

#![cfg(target_os = "linux")]

use serde_json::json;

use crate::harness::*;

/// The value of a metric without labels.
fn metric(node: &Node, name: &str) -> u64 {
    let text = node.text("/metrics");
    let start = format!("tidings_{name} ");
    text.lines().find_map(|line| line.strip_prefix(&start)).unwrap().parse().unwrap()
}

fn has_problem(node: &Node, kind: &str) -> bool {
    let status = node.json("/v1/status");
    status["problems"].as_array().unwrap().iter().any(|it| it["kind"] == kind)
}

/// A service in the node's process holds the memory.
#[test]
#[ignore = "acceptance"]
fn a_node_near_its_budget_says_so_and_keeps_taking_events() {
    let mut node = Node::new();
    let mut command = relaxed(test_node("ballast", node.folder.path()));
    command.env("TIDINGS_NODE__MEMORY", "320MiB");
    node.start(command);
    assert_eq!(metric(&node, "memory_budget_bytes"), 320 << 20);
    assert!(!has_problem(&node, "low_memory"));
    let hold = |n_mib: u64| json!({ "type": "ballast.held.v1", "data": { "n_mib": n_mib } });

    node.post_events("ballast", [hold(280)]).unwrap();
    wait_until(secs(60), || has_problem(&node, "low_memory"));
    assert!(metric(&node, "memory_resident_bytes") > 280 << 20);
    node.post_events("ballast", [hold(0)]).unwrap();
    wait_until(secs(60), || !has_problem(&node, "low_memory"));
}

#[test]
#[ignore = "acceptance"]
fn the_store_shrinks_after_a_service_is_removed() {
    let mut node = Node::new();
    node.start(relaxed(test_node("attic", node.folder.path())));
    let file = node.data.join("store/rows.redb");
    let file_bytes = || file.metadata().map_or(0, |it| it.len());
    let text = noise(200_000);
    for key in (0..120).map(|number| number.to_string()) {
        let stored =
            json!({ "type": "attic.stored.v1", "key": key, "data": { "key": key, "text": text } });
        node.post_events("attic", [stored]).unwrap();
    }
    wait_until(secs(120), || node.json("/v1/services/attic")["lag"] == 0);
    // A wipe flushes the store.
    node.run("erase --topic * --key nobody --wait --yes");
    assert!(file_bytes() > 16 << 20, "{}", file_bytes());

    node.stop();
    node.start(relaxed(test_node("ballast", node.folder.path())));
    // After a start, the leader waits a while for the service's earlier instances.
    eventually(secs(60), || node.try_run("service rm attic --delete-state"));
    wait_until(secs(60), || file_bytes() < 4 << 20);
}
