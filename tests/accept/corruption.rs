//! Corrupted archive files on all nodes: repairs, and the command of `docs/operations/corruption.md` for lost events.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use serde_json::{Value, json};

use crate::harness::*;

const PATIENCE: Duration = secs(120);
/// In the order of their ids, which is also the order of their files.
const TOPICS: [&str; 3] = ["a", "b", "c"];
const N_EVENTS: usize = 100;

/// Three stopped nodes, each with one archive file for each topic. The logs have none of these events.
fn stopped_cluster() -> Cluster {
    let cluster = Cluster::started(&[RELAXED]);
    for topic in TOPICS {
        cluster.run(&format!("topic create {topic}"));
        let event = |n| json!({"id": format!("{topic}{n}"), "type": "a.v1", "data": n});
        cluster.publish_all(topic, (0..N_EVENTS).map(event)).unwrap();
    }
    // The wipe of an erasure moves all events to the archive.
    cluster.run("erase --topic * --key nobody --wait");
    cluster.run("down");
    cluster
}

/// The file of one of [`TOPICS`].
fn archive_file(cluster: &Cluster, node: &str, topic_idx: usize) -> PathBuf {
    let files = fs::read_dir(cluster.file(node, "data/archive")).unwrap();
    let of_topic = format!("-000000000000-{N_EVENTS:012x}-");
    let paths = files.map(|file| file.unwrap().path());
    let paths: BTreeSet<_> = paths.filter(|it| it.to_string_lossy().contains(&of_topic)).collect();
    assert_eq!(paths.len(), TOPICS.len(), "{paths:?}");
    paths.into_iter().nth(topic_idx).unwrap()
}

/// Flips a bit among the events of a file.
fn flip_bit(cluster: &Cluster, node: &str, topic_idx: usize) {
    let path = archive_file(cluster, node, topic_idx);
    let mut bytes = fs::read(&path).unwrap();
    bytes[100] ^= 1;
    fs::write(path, bytes).unwrap();
}

/// Starts a service that reads all topics, and appends their events to the file `handled`.
fn start_service(cluster: &Cluster) -> Process {
    let mut consume =
        cluster.at(&NODES).command("consume all --topic a --topic b --topic c -- sh -c");
    consume.arg("cat >>handled").current_dir(cluster.folder.path());
    Process::start(consume, cluster.folder.join("service.log"))
}

fn n_handled(cluster: &Cluster) -> usize {
    text_of(cluster.folder.join("handled")).lines().filter_map(id_of).collect::<BTreeSet<_>>().len()
}

fn id_of(line: &str) -> Option<String> {
    Some(serde_json::from_str::<Value>(line).ok()?["id"].to_string())
}

fn problems(cluster: &Cluster, kind: &str) -> Vec<Value> {
    let all = cluster.status()["problems"].take();
    all.as_array().into_iter().flatten().filter(|it| it["kind"] == kind).cloned().collect()
}

#[test]
#[ignore = "acceptance"]
fn a_service_gets_all_events_although_each_node_has_a_corrupted_file() {
    let cluster = stopped_cluster();
    flip_bit(&cluster, "n1", 0);
    flip_bit(&cluster, "n2", 1);
    flip_bit(&cluster, "n3", 2);
    cluster.run("up");
    let _service = start_service(&cluster);
    becomes(PATIENCE, 3 * N_EVENTS, || n_handled(&cluster));
    for (node, topic) in NODES.into_iter().zip(TOPICS) {
        assert_eq!(cluster.at(&[node]).events(topic).len(), N_EVENTS);
        cluster.wait_for_metric(node, "tidings_repairs_total 1\n");
    }
    becomes(PATIENCE, [0, 3], || {
        ["corrupted", "repaired"].map(|kind| problems(&cluster, kind).len())
    });
}

#[test]
#[ignore = "acceptance"]
fn a_backup_and_a_new_node_get_all_events_although_each_node_has_a_corrupted_or_lost_file() {
    let cluster = stopped_cluster();
    flip_bit(&cluster, "n1", 0);
    flip_bit(&cluster, "n2", 1);
    flip_bit(&cluster, "n3", 2);
    fs::remove_file(archive_file(&cluster, "n1", 1)).unwrap();
    cluster.run("up");
    let new = cluster.add_node();
    cluster.run(&format!("chaos revive {new}"));
    let backup = cluster.run("backup saved");
    assert!(number(&backup["content"]["events"]) >= 3 * N_EVENTS as u64, "{backup}");
    cluster.run("backup check saved");
    for topic in TOPICS {
        let read = format!("tail {topic} --from start --no-follow");
        assert_eq!(eventually(PATIENCE, || cluster.at(&[&new]).try_list(&read)).len(), N_EVENTS);
    }
}

#[test]
#[ignore = "acceptance"]
fn events_without_a_good_copy_are_named_and_given_up() {
    const GIVE_UP: &str = "topic give-up b 0-99";
    let cluster = stopped_cluster();
    NODES.into_iter().for_each(|node| flip_bit(&cluster, node, 1));
    cluster.run("up");
    let _service = start_service(&cluster);
    let advice = json!(format!("tidings {GIVE_UP} --dry-run"));
    wait_until(PATIENCE, || {
        problems(&cluster, "no_good_copy").iter().any(|it| it["command"] == advice)
    });
    assert_contains(&cluster.command("topic give-up a 7").error(), "can read a@7");
    assert_eq!(cluster.run(&format!("{GIVE_UP} --dry-run"))["unhandled"], json!({"all": N_EVENTS}));

    cluster.run("chaos kill n3");
    cluster.wait_for_text(GIVE_UP, "no answer from n3");
    let forced = eventually(PATIENCE, || cluster.try_run(&format!("{GIVE_UP} --force")));
    assert_eq!(forced["silent_nodes"], json!(["n3"]));
    cluster.run("chaos revive n3");

    becomes(PATIENCE, json!(0), || cluster.run("service show all")["lag"].take());
    assert_eq!(n_handled(&cluster), 2 * N_EVENTS);
    for node in NODES {
        let read = || cluster.at(&[node]).try_events("b");
        assert_eq!(eventually(PATIENCE, read), [Value::Null; 0]);
    }
    becomes(PATIENCE, [0, 1], || {
        ["no_good_copy", "events_lost"].map(|it| problems(&cluster, it).len())
    });
    assert_contains(&cluster.printed("credential audit"), "give up events");
    cluster.run("backup saved");
}
