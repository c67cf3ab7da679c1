//! Corrupted segments on two and on all nodes: every node must run again, with all events.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::time::Duration;

use serde_json::json;

use crate::harness::*;

const PATIENCE: Duration = secs(60);
const N_EVENTS: usize = 12;

/// Publishes each event in an entry of its own, and waits until all nodes have them.
fn publish_events(cluster: &Cluster) {
    (0..N_EVENTS).for_each(|n| drop(cluster.publish(data(n)).unwrap()));
    assert_all_nodes_have_all_events(cluster);
}

fn data(n: usize) -> String {
    format!("precious-{n:02}")
}

fn stopped_cluster() -> Cluster {
    let cluster = Cluster::started(&[RELAXED]);
    publish_events(&cluster);
    cluster.run("down");
    cluster
}

fn first_segment(cluster: &Cluster, node: &str) -> PathBuf {
    cluster.file(node, "data/log/0000000000000000.seg")
}

/// Flips a bit in the entry of an event.
fn flip_bit(cluster: &Cluster, node: &str, event: usize) {
    let segment =
        File::options().read(true).write(true).open(first_segment(cluster, node)).unwrap();
    let mut bytes = vec![0; 256 << 10];
    segment.read_exact_at(&mut bytes, 0).unwrap();
    let data = data(event);
    let at = bytes.windows(data.len()).position(|it| it == data.as_bytes()).unwrap();
    segment.write_all_at(&[bytes[at] ^ 1], at as u64).and_then(|()| segment.sync_all()).unwrap();
}

#[track_caller]
fn assert_all_nodes_have_all_events(cluster: &Cluster) {
    let all: Vec<_> = (0..N_EVENTS).map(|n| json!(data(n))).collect();
    for node in NODES {
        eventually(PATIENCE, || {
            let events = cluster.at(&[node]).try_events("t")?;
            let found: Vec<_> = events.iter().map(|event| event["data"].clone()).collect();
            if found.starts_with(&all) { Ok(()) } else { Err(format!("{node} has {found:?}")) }
        });
    }
}

/// All nodes run and store new events, and their files are intact.
#[track_caller]
fn assert_healed(cluster: &Cluster) {
    assert_all_nodes_have_all_events(cluster);
    eventually(PATIENCE, || cluster.publish("later"));
    assert_eq!(cluster.n_running(), 3);
    cluster.run("down");
    for node in NODES {
        cluster.command("node check").arg(cluster.file(node, "data")).text();
    }
}

#[test]
#[ignore = "acceptance"]
fn three_nodes_run_after_a_flipped_bit_in_the_logs_of_two() {
    let cluster = stopped_cluster();
    flip_bit(&cluster, "n1", 3);
    flip_bit(&cluster, "n2", 7);
    cluster.run("up");
    assert_healed(&cluster);
}

#[test]
#[ignore = "acceptance"]
fn three_nodes_run_after_a_flipped_bit_in_the_logs_of_all() {
    let cluster = stopped_cluster();
    flip_bit(&cluster, "n1", 3);
    flip_bit(&cluster, "n2", 7);
    flip_bit(&cluster, "n3", 9);
    cluster.run("up");
    assert_healed(&cluster);
}

#[test]
#[ignore = "acceptance"]
fn three_nodes_run_after_the_loss_of_a_segment_and_flipped_bits_on_the_others() {
    let cluster = stopped_cluster();
    fs::remove_file(first_segment(&cluster, "n1")).unwrap();
    flip_bit(&cluster, "n2", 7);
    flip_bit(&cluster, "n3", 9);
    cluster.run("up");
    assert_healed(&cluster);
}

#[test]
#[ignore = "acceptance"]
fn running_nodes_retire_the_segments_in_which_the_scrub_finds_corruption() {
    let cluster = Cluster::started(&[RELAXED, ("TIDINGS_NODE__SCRUB_INTERVAL", "1s")]);
    publish_events(&cluster);
    flip_bit(&cluster, "n1", 3);
    flip_bit(&cluster, "n2", 7);
    flip_bit(&cluster, "n3", 9);
    wait_until(PATIENCE, || NODES.iter().all(|node| !first_segment(&cluster, node).exists()));
    cluster.run("down");
    cluster.run("up");
    assert_healed(&cluster);
}

#[test]
#[ignore = "acceptance"]
fn a_node_says_which_entry_it_lacks_until_the_node_with_the_good_copy_starts() {
    let cluster = Cluster::started(&[RELAXED]);
    publish_events(&cluster);
    let first = cluster.at(&["n1"]);
    cluster.run("down");
    flip_bit(&cluster, "n1", 5);
    flip_bit(&cluster, "n2", 5);
    let start = |node: &str| {
        Process::start(cluster.serve(node), cluster.folder.join(format!("{node}.log")))
    };
    let _waiting = start("n1");
    let mut stopped = start("n2");
    eventually(PATIENCE, || {
        let ended = first.command("status").end();
        let text = ended.stdout + &ended.stderr;
        let is_named = text.contains("the log has lost the entries") && text.contains("Start n3");
        if is_named { Ok(()) } else { Err(text) }
    });
    stopped.wait_until(PATIENCE, || text_of(cluster.folder.join("n2.log")).contains("has lost"));
    assert!(stopped.terminate().success());

    let _good = start("n3");
    becomes(PATIENCE, Some(N_EVENTS), || first.try_events("t").ok().map(|events| events.len()));
}
