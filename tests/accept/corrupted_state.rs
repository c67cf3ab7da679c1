//! Corrupted and lost stores, checkpoints and small files on all nodes, which heal without an operator.

use std::fs;
use std::time::Duration;

use serde_json::{Value, json};
use tidings_types::limits::SEGMENT_HEADER_BYTES;

use crate::harness::*;

const PATIENCE: Duration = secs(60);
const STORE: &str = "data/store/rows.redb";
const N_EVENTS: usize = 300;
const LIST: &str = "event scheduled --limit 1000";

fn marker(number: usize) -> String {
    format!("row-{number:04}-")
}

/// Three stopped nodes whose logs are purged, so that only their stores have the scheduled events. Returns these too.
fn stopped_cluster() -> (Cluster, Vec<Value>) {
    let cluster = Cluster::started(&[RELAXED]);
    let event =
        |number| json!({"id": format!("e{number}"), "type": "a.v1", "data": marker(number)});
    let scheduled = (0..N_EVENTS).map(|number| {
        let mut event = event(number);
        event["deliver_at"] = json!(format!("{}h", 24 + number));
        event
    });
    cluster.publish_all("t", scheduled).unwrap();
    // The wipe of an erasure leaves one checkpoint, and a store without free pages.
    cluster.run("erase --topic * --key nobody --wait");
    cluster.publish_all("t", (N_EVENTS..2 * N_EVENTS).map(event)).unwrap();
    let scheduled = eventually(PATIENCE, || cluster.try_list(LIST));
    assert_eq!(scheduled.len(), N_EVENTS);
    cluster.run("down");
    (cluster, scheduled)
}

/// Flips a bit at the first place at which a file has this text.
fn flip_bit(cluster: &Cluster, node: &str, file: &str, text: &str) {
    let path = cluster.file(node, file);
    let mut bytes = fs::read(&path).unwrap();
    let at = bytes.windows(text.len()).position(|it| it == text.as_bytes());
    bytes[at.unwrap_or_else(|| panic!("{file} of {node} lacks {text}"))] ^= 1;
    fs::write(path, bytes).unwrap();
}

/// Checks that each node has all data by itself, and that no file of it is corrupted.
fn assert_healed(cluster: &Cluster, scheduled: &[Value]) {
    for node in NODES {
        let read = |words| eventually(PATIENCE, || cluster.at(&[node]).try_list(words));
        assert_eq!(read(LIST), scheduled, "{node}");
        assert_eq!(read("tail t --from start --no-follow").len(), N_EVENTS, "{node}");
    }
    cluster.run("backup saved");
    becomes(PATIENCE, vec![json!("repaired"); NODES.len()], || problem_kinds(cluster));
}

fn problem_kinds(cluster: &Cluster) -> Vec<Value> {
    let problems = cluster.status()["problems"].take();
    problems.as_array().into_iter().flatten().map(|it| it["kind"].clone()).collect()
}

#[test]
#[ignore = "acceptance"]
fn two_corrupted_stores_and_a_lost_one_heal_each_other() {
    let (cluster, scheduled) = stopped_cluster();
    flip_bit(&cluster, "n1", STORE, &marker(3));
    flip_bit(&cluster, "n2", STORE, &marker(N_EVENTS - 3));
    fs::remove_file(cluster.file("n3", STORE)).unwrap();
    cluster.run("up");
    assert_healed(&cluster, &scheduled);
}

#[test]
#[ignore = "acceptance"]
fn rows_without_a_good_copy_block_no_others_once_their_topic_is_removed() {
    let (cluster, _) = stopped_cluster();
    NODES.iter().for_each(|node| flip_bit(&cluster, node, STORE, &marker(N_EVENTS / 2)));
    cluster.run("up");
    let kept = json!({"id": "kept", "type": "a.v1", "data": 1, "deliver_at": "24h"});
    eventually(PATIENCE, || cluster.try_run("topic create u"));
    eventually(PATIENCE, || cluster.publish_all("u", [&kept]));
    cluster.wait_for_text(LIST, "corrupted");
    cluster.wait_for_text("status", "of the scheduled events of t");
    eventually(PATIENCE, || cluster.try_run("topic rm t"));
    let expected = ["repaired", "repaired", "repaired", "events_lost"].map(|kind| json!(kind));
    becomes(PATIENCE, expected.to_vec(), || problem_kinds(&cluster));
    assert_eq!(eventually(PATIENCE, || cluster.try_list(LIST)).len(), 1);
    cluster.run("backup saved");
}

#[test]
#[ignore = "acceptance"]
fn lost_checkpoints_a_lost_store_and_a_bad_segment_heal_despite_corrupted_small_files() {
    let (cluster, scheduled) = stopped_cluster();
    fs::remove_dir_all(cluster.file("n1", "data/ckpt")).unwrap();
    fs::remove_dir_all(cluster.file("n2", "data/store")).unwrap();
    let segments = fs::read_dir(cluster.file("n3", "data/log")).unwrap();
    let first = segments.map(|it| it.unwrap().path()).min().unwrap();
    let mut bytes = fs::read(&first).unwrap();
    let n_used = bytes.iter().rposition(|&byte| byte != 0).unwrap();
    bytes[n_used.midpoint(SEGMENT_HEADER_BYTES as usize)] ^= 1;
    fs::write(first, bytes).unwrap();
    for node in NODES {
        flip_bit(&cluster, node, "data/IDENTITY", "G8");
        for hint in ["WIPED", "COMPACTED", "SCRUBBED", "UNREADABLE", "running", "BALLAST"] {
            fs::write(cluster.file(node, "data").join(hint), "not what it was").unwrap();
        }
    }
    cluster.run("up");
    assert_healed(&cluster, &scheduled);
}
