//! A cluster whose nodes are added, drained, replaced and removed.

use std::fs;
use std::process::Command;

use serde_json::json;

use crate::harness::*;

fn publish(nodes: &impl Cli, n_events: u64) {
    nodes.publish_all("t", (0..n_events).map(|n| json!({ "type": "a.v1", "data": n }))).unwrap();
}

/// Three nodes that `tidings up` has started over the data of a lone node with five events.
fn grown_cluster() -> Cluster {
    let cluster = Cluster::new(&[RELAXED]);
    let mut lone = Node::new();
    lone.data = cluster.folder.join(".tidings");
    lone.start(cluster.command("serve --quiet"));
    lone.run("topic create t");
    publish(&lone, 5);
    lone.stop();
    cluster.up("-n 3").text();
    cluster
}

#[test]
#[ignore = "acceptance"]
fn a_lone_node_becomes_three_whose_leader_hands_over_when_it_drains() {
    let cluster = grown_cluster();
    assert_eq!((cluster.n_voters(), cluster.events("t").len()), (3, 5));
    let leader = cluster.leader();
    cluster.run(&format!("node safe-to-stop {leader}"));
    cluster.run(&format!("node drain {leader}"));
    assert_ne!(cluster.leader(), leader);

    // Only a restart ends a drain.
    assert_eq!(cluster.list(&format!("chaos revive {leader}"))[0]["done"], "started");
    assert!(cluster.is_ready(&leader));
}

/// Changes the data directory of a follower while it is down. The follower must be refused for one
/// of the reasons, and a new node must be able to replace it.
#[track_caller]
fn assert_refused_and_replaced(cluster: &Cluster, reasons: &[&str], change: impl FnOnce(&str)) {
    let node = cluster.with_role("follower");
    cluster.run(&format!("chaos kill {node}"));
    change(&node);
    // The node may be refused before or after it is ready.
    let _ = cluster.try_run(&format!("chaos revive {node}"));
    let log = || text_of(cluster.file(&node, "log.txt"));
    wait_until(secs(60), || reasons.iter().any(|reason| log().contains(reason)));
    let new = cluster.add_node();
    cluster.run(&format!("chaos revive {new}"));
    cluster.run(&format!("node replace {node} --with {new} --timeout 20s"));
    assert_eq!(cluster.n_voters(), 3);
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn a_node_with_a_foreign_wiped_or_old_directory_is_refused_and_can_be_replaced() {
        let cluster = grown_cluster();
        let data = |node: &str| cluster.file(node, "data");
        let replace_data = |node: &str, with| {
            fs::remove_dir_all(data(node)).unwrap();
            Command::new("cp").arg("-r").arg(with).arg(data(node)).text();
        };
        assert_refused_and_replaced(&cluster, &["belongs to"], |node| {
            let other = Cluster::started(&[RELAXED]);
            other.run("down");
            replace_data(node, other.file(node, "data"));
        });
        let reasons = ["directory was wiped", "is an old copy", "another history"];
        assert_refused_and_replaced(&cluster, &reasons, |node| {
            fs::remove_dir_all(data(node)).unwrap()
        });
        assert_refused_and_replaced(&cluster, &reasons[1..], |node| {
            let old_copy = cluster.folder.join("copy");
            Command::new("cp").arg("-r").arg(data(node)).arg(&old_copy).text();
            cluster.run(&format!("chaos revive {node}"));
            publish(&cluster, 1_000);
            cluster.run(&format!("chaos kill {node}"));
            replace_data(node, old_copy);
        });
        assert_refused_and_replaced(&cluster, &["belongs to"], |node| {
            replace_data(node, data(&cluster.leader()));
        });
    }

    #[test]
    #[ignore = "slow"]
    fn a_cluster_starts_again_after_nodes_were_replaced_and_removed() {
        let cluster = Cluster::started(&[RELAXED]);
        let n_voters_after_restart = || {
            cluster.run("down");
            cluster.run("up");
            cluster.n_voters()
        };
        cluster.run("node add");
        cluster.run("chaos revive n4");
        cluster.run("node replace n3 --with n4");
        assert_eq!(n_voters_after_restart(), 3);

        // Two nodes would be left. The refusal must not leave n2 drained.
        assert!(cluster.try_run("node remove n2").is_err());
        assert!(cluster.members().iter().all(|node| node["drain"] != "drained"));

        cluster.run("up -n 5");
        cluster.run("node remove n1 n2");
        assert_eq!(n_voters_after_restart(), 3);
    }
}
