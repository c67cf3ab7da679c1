//! Operators' mistakes and corrupted disks: no node may serve a history that contradicts its cluster.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::process::Command;
use std::time::Duration;

use rustix::process::Signal;

use crate::harness::*;

const PATIENCE: Duration = secs(60);
const UNAVAILABLE: &str = r#""kind":"unavailable""#;

/// Three nodes that are children of the test, so that the test learns their exit codes.
struct Nodes {
    processes: BTreeMap<&'static str, Process>,
    servers: BTreeMap<&'static str, Servers>,
    cluster: Cluster,
}

impl Nodes {
    /// Starts a cluster with one event. Also returns the names of its nodes, with the leader first.
    fn with_one_event() -> (Self, [&'static str; 3]) {
        let cluster = Cluster::started(&[RELAXED]);
        let servers = NODES.map(|node| (node, cluster.at(&[node]))).into();
        cluster.run("down");
        let mut nodes = Self { processes: BTreeMap::new(), servers, cluster };
        nodes.start(&NODES);
        nodes.wait_until_stored("n1", "first");
        nodes.wait_for_event("n2", "first");
        nodes.wait_for_event("n3", "first");
        let leader = nodes.cluster.leader();
        let mut names = NODES;
        names.sort_by_key(|name| *name != leader);
        (nodes, names)
    }

    fn start(&mut self, nodes: &[&'static str]) {
        for node in nodes {
            let log = self.cluster.folder.join(format!("{node}.log"));
            self.processes.insert(node, Process::start(self.cluster.serve(node), log));
        }
    }

    fn crash(&mut self, nodes: &[&str]) {
        nodes.iter().for_each(|node| signal(self.processes[node].pid(), Signal::KILL));
        self.processes.retain(|node, _| !nodes.contains(node));
    }

    /// Copies the data directory of a running node, like a snapshot of its disk.
    fn copy_data(&self, node: &str) {
        let paths = ["data", "copy"].map(|name| self.cluster.file(node, name));
        signal(self.processes[node].pid(), Signal::STOP);
        Command::new("cp").args(["-a", "--sparse=always"]).args(paths).text();
        signal(self.processes[node].pid(), Signal::CONT);
    }

    /// Replaces the data directory of a stopped node by its copy.
    fn restore_data(&self, node: &str) {
        let data = self.cluster.file(node, "data");
        fs::remove_dir_all(&data).unwrap();
        fs::rename(self.cluster.file(node, "copy"), data).unwrap();
    }

    /// Starts a node that must refuse to run, and returns its log.
    #[track_caller]
    fn start_refused(&mut self, node: &'static str) -> String {
        self.start(&[node]);
        let mut process = self.processes.remove(node).unwrap();
        assert_eq!(process.wait(PATIENCE).code(), EXIT_REFUSED);
        process.log()
    }

    #[track_caller]
    fn wait_until_stored(&self, node: &str, data: &str) {
        eventually(PATIENCE, || self.servers[node].publish(data));
    }

    #[track_caller]
    fn wait_for_event(&self, node: &str, data: &str) {
        let events = || self.servers[node].try_events("t");
        wait_until(PATIENCE, || events().is_ok_and(|all| all.iter().any(|it| it["data"] == data)));
    }

    /// Waits until the node answers with a problem that contains all these texts.
    #[track_caller]
    fn wait_for_problem(&self, node: &str, parts: &[&str]) {
        eventually(PATIENCE, || {
            let problems = self.servers[node].status()["problems"].take();
            let mut texts = problems.as_array().into_iter().flatten().map(ToString::to_string);
            let is_there = texts.any(|text| parts.iter().all(|part| text.contains(part)));
            if is_there { Ok(()) } else { Err(problems.to_string()) }
        });
    }
}

/// Two nodes acknowledge an event. Then one copy is corrupted, and the first node, which has the other
/// copy, is down.
fn only_one_good_copy() -> (Nodes, [&'static str; 3]) {
    let (mut nodes, [first, second, third]) = Nodes::with_one_event();
    nodes.crash(&[third]);
    nodes.servers[first].publish("precious").unwrap();
    nodes.wait_for_event(second, "precious");
    nodes.crash(&[second]);
    // Without a majority the leader steps down. By then it has stored that the event is committed.
    wait_until(PATIENCE, || !nodes.cluster.is_ready(first));
    nodes.crash(&[first]);

    // Leaves the disk as a crash right after the event would, and flips a bit in the event.
    let path = nodes.cluster.file(second, "data/log/0000000000000000.seg");
    let bytes = fs::read(&path).unwrap();
    let segment = File::options().write(true).open(path).unwrap();
    let find = |part: &[u8], from| (from..bytes.len()).find(|at| bytes[*at..].starts_with(part));
    let event = find(b"precious", 0).unwrap();
    if let Some(next_frame) = find(b"TFRM", event) {
        segment.write_all_at(&[0; 8_192], next_frame as u64).unwrap();
    }
    segment.write_all_at(b"P", event as u64).unwrap();

    nodes.start(&[second, third]);
    nodes.wait_for_problem(third, &[&format!("waits for {first} before it votes")]);
    assert_contains(&nodes.processes[second].log(), "cutting off the end of the log");
    (nodes, [first, second, third])
}

#[test]
#[ignore = "acceptance"]
fn a_majority_waits_for_the_only_good_copy_of_an_acknowledged_event() {
    let (mut nodes, [first, second, third]) = only_one_good_copy();
    nodes.wait_for_problem(third, &[UNAVAILABLE, &format!("continue-without {first}")]);
    let error = nodes.servers[third].publish("early").unwrap_err();
    assert_contains(&error, &format!("waits for {first} before it votes"));
    nodes.start(&[first]);
    nodes.wait_for_event(second, "precious");
}

/// The leader remembers what its followers have acknowledged, so both halt when they return from old copies.
#[test]
#[ignore = "acceptance"]
fn the_survivor_of_a_restored_majority_says_why_nothing_is_committed_and_is_recovered() {
    let (mut nodes, [survivor, second, third]) = Nodes::with_one_event();
    [second, third].into_iter().for_each(|node| nodes.copy_data(node));
    nodes.wait_until_stored(survivor, "later");
    [second, third].into_iter().for_each(|node| nodes.wait_for_event(node, "later"));
    nodes.crash(&[second, third]);
    for node in [second, third] {
        nodes.restore_data(node);
        assert_contains(&nodes.start_refused(node), "is an old copy");
    }

    let reason = format!("no majority is left after the halt of {second} and {third}");
    nodes.wait_for_problem(survivor, &[UNAVAILABLE, &reason, "tidings node recover"]);
    let server = &nodes.servers[survivor];
    assert_contains(&server.status()["checks"].to_string(), &reason);
    assert_contains(&server.publish("refused").unwrap_err(), &reason);
    assert_contains(&nodes.processes[survivor].log(), &reason);

    nodes.crash(&[survivor]);
    let mut recovered = Node::new();
    let mut recover = tidings("node recover");
    recover.arg(nodes.cluster.file(survivor, "data")).arg("--data").arg(&recovered.data).text();
    recovered.start(tidings("serve"));
    recovered.publish("recovered").unwrap();
    let events: Vec<_> =
        recovered.events("t").into_iter().map(|mut it| it["data"].take()).collect();
    for data in ["first", "later", "recovered"] {
        assert!(events.contains(&data.into()), "{events:?}");
    }
}

mod slow {
    use super::*;

    /// Before the first checkpoint, a follower starts without its `[cluster]` section, and then with
    /// only itself in `cluster.nodes`.
    #[test]
    #[ignore = "slow"]
    fn a_follower_that_has_lost_its_settings_does_not_run_alone() {
        let (mut nodes, [first, second, third]) = Nodes::with_one_event();
        let file = nodes.cluster.file(second, "node.toml");
        let settings: toml::Table = text_of(&file).parse().unwrap();
        nodes.crash(&[second]);
        let mut changed = settings.clone();
        changed.remove("cluster");
        fs::write(&file, changed.to_string()).unwrap();
        assert_contains(&nodes.start_refused(second), "no [cluster] section");

        nodes.crash(&[first, third]);
        let mut changed = settings.clone();
        let address = settings["cluster"]["address"].as_str().unwrap();
        changed["cluster"]["nodes"] = format!("{second}={address}").into();
        fs::write(&file, changed.to_string()).unwrap();
        nodes.start(&[second]);
        wait_until(PATIENCE, || nodes.servers[second].status()["node"] == second);
        assert!(nodes.servers[second].publish("alone").is_err());
        nodes.crash(&[second]);

        fs::write(&file, settings.to_string()).unwrap();
        nodes.start(&NODES);
        nodes.wait_until_stored(second, "last");
        nodes.wait_for_event(first, "last");
    }

    #[test]
    #[ignore = "slow"]
    fn an_awaited_node_that_was_given_up_halts() {
        let (mut nodes, [first, _, third]) = only_one_good_copy();
        nodes.servers[third].run(&format!("node continue-without {first}"));
        nodes.wait_until_stored(third, "later");
        assert_contains(&nodes.start_refused(first), "another history");
    }

    /// All nodes are restored from copies of different times. The oldest two start first.
    #[test]
    #[ignore = "slow"]
    fn the_newest_of_three_restored_nodes_halts_and_the_others_go_on() {
        let (mut nodes, _) = Nodes::with_one_event();
        for node in NODES {
            (0..3).for_each(|n| nodes.wait_until_stored(node, &format!("before-{node}-{n}")));
            nodes.copy_data(node);
        }
        nodes.crash(&NODES);
        NODES.into_iter().for_each(|node| nodes.restore_data(node));
        nodes.start(&["n1", "n2"]);
        nodes.wait_until_stored("n1", "restored");

        let log = nodes.start_refused("n3");
        let mut reasons = log.lines().filter(|line| line.contains("another history"));
        assert!(reasons.any(|line| line.contains("Keep this data directory")), "{log}");
        nodes.start_refused("n3");
        nodes.wait_for_problem("n1", &[r#""kind":"node_halted""#, "another history"]);
        nodes.wait_until_stored("n2", "last");
    }
}
