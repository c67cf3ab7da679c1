//! Nodes of this release beside nodes of the trial release, which pauses groups with a new command.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;

use rustix::process::Signal;
use serde_json::json;
use tidings_types::version::ClusterVersion;

use super::{fixtures, next_binary};
use crate::harness::*;

pub(crate) const OWN: u16 = ClusterVersion::NEWEST.get();
pub(crate) const NEXT: u16 = OWN + 1;

/// The same command with the trial release.
fn of_next(command: &Command) -> Command {
    let mut next = isolated(next_binary());
    next.args(command.get_args())
        .envs(command.get_envs().filter_map(|(name, it)| Some((name, it?))));
    next.current_dir(command.get_current_dir().unwrap_or(Path::new(".")));
    next
}

/// Names and checksums of all files but the lock, which has the id of the last process.
fn checksums(folder: &Path) -> String {
    let line = "find . -type f ! -name LOCK -exec cksum {} + | sort";
    Command::new("sh").args(["-c", line]).current_dir(folder).text()
}

/// Three nodes, each of which can run either release.
pub(crate) struct Mixed {
    processes: BTreeMap<String, Process>,
    pub(crate) cluster: Cluster,
}

impl Mixed {
    pub(crate) const fn of(cluster: Cluster) -> Self {
        Self { processes: BTreeMap::new(), cluster }
    }

    /// The nodes have the group `g`, which has handled one event.
    fn start() -> Self {
        let cluster = Cluster::started(&[RELAXED]);
        cluster.publish(0).unwrap();
        cluster.printed("consume g --topic t --number 1 -- true");
        Self::of(cluster)
    }

    /// Sends SIGTERM, and waits until the node has ended.
    pub(crate) fn stop(&mut self, node: &str) {
        if let Some(process) = self.processes.get_mut(node) {
            assert!(process.terminate().success());
        } else {
            signal(self.cluster.pid(node), Signal::TERM);
            wait_until(secs(60), || self.cluster.stopped().contains(&node.to_owned()));
        }
    }

    fn kill(&mut self, node: &str) {
        if self.processes.remove(node).is_none()
            && !self.cluster.stopped().contains(&node.to_owned())
        {
            self.cluster.run(&format!("chaos kill {node}"));
        }
    }

    fn spawn(&mut self, node: &str, command: Command) -> &mut Process {
        self.kill(node);
        let process = Process::start(command, self.cluster.file(node, "log.txt"));
        self.processes.entry(node.to_owned()).or_insert(process)
    }

    fn restart(&mut self, node: &str, command: Command) {
        self.spawn(node, command);
        wait_until(secs(60), || self.cluster.is_ready(node));
    }

    pub(crate) fn roll_back(&mut self, node: &str) {
        self.restart(node, self.cluster.serve(node));
    }

    pub(crate) fn upgrade(&mut self, node: &str) {
        self.restart(node, of_next(&self.cluster.serve(node)));
    }

    /// Upgrades a node, but holds it at the version of this release.
    pub(crate) fn hold(&mut self, node: &str) {
        let mut held = of_next(&self.cluster.serve(node));
        held.env("TIDINGS_CLUSTER__VERSION_MAX", OWN.to_string());
        self.restart(node, held);
    }

    #[track_caller]
    pub(crate) fn wait_for_version(&self, version: u16) {
        for node in NODES {
            becomes(secs(60), json!(version), || {
                self.cluster.at(&[node]).status()["cluster_version"].clone()
            });
        }
    }
}

#[test]
#[ignore = "acceptance"]
fn the_new_command_waits_for_the_last_node_also_if_that_node_is_down_or_held() {
    let mut mixed = Mixed::start();
    let n1 = mixed.cluster.at(&["n1"]);
    let waits = format!("cluster version {NEXT} waits for n3.");
    let assert_unfinished = || {
        n1.wait_for_text("status", &waits);
        n1.wait_for_text("service pause g", &format!("needs cluster version {NEXT}"));
    };
    mixed.upgrade("n1");
    mixed.upgrade("n2");
    mixed.kill("n3");
    assert_unfinished();

    mixed.hold("n3");
    assert_unfinished();
    // A wipe makes the newer nodes write checkpoints and archive files, which the older release must read.
    n1.run("topic create erased");
    n1.run("publish erased 1 --type a.v1 --key k");
    n1.run("erase --key k --topic erased --wait --yes");
    of_next(&mixed.cluster.command("backup backups")).text();
    mixed.cluster.run("backup restore backups --data restored");
    mixed.roll_back("n3");
    mixed.wait_for_version(OWN);
    assert_eq!(mixed.cluster.at(&["n3"]).events("t").len(), 1);

    mixed.upgrade("n3");
    mixed.wait_for_version(NEXT);
    assert_eq!(n1.run("service pause g")["state"], "paused");
}

#[test]
#[ignore = "acceptance"]
fn after_the_last_node_the_older_release_refuses_data_and_backups_unchanged_and_cannot_join() {
    let mut mixed = Mixed::start();
    NODES.into_iter().for_each(|node| mixed.upgrade(node));
    mixed.wait_for_version(NEXT);
    let refusal = format!("the data has cluster version {NEXT}");

    assert_contains(&mixed.cluster.command("backup backups").error(), &refusal);
    of_next(&mixed.cluster.command("backup backups")).text();
    let backups = checksums(&mixed.cluster.folder.join("backups"));
    for words in ["backup restore backups --data restored", "backup backups --keep 1"] {
        assert_contains(&mixed.cluster.command(words).error(), &refusal);
    }
    assert_eq!(checksums(&mixed.cluster.folder.join("backups")), backups);
    assert_contains(&mixed.cluster.command("backup ls backups").error(), "keep that backup");
    of_next(&mixed.cluster.command("backup restore backups --data newer")).text();
    let restored = checksums(&mixed.cluster.folder.join("newer"));
    assert_contains(&mixed.cluster.command("serve --port 0 --data newer").error(), &refusal);
    assert_eq!(checksums(&mixed.cluster.folder.join("newer")), restored);

    mixed.kill("n3");
    let data = checksums(&mixed.cluster.file("n3", "data"));
    assert_contains(&mixed.cluster.serve("n3").exits_with(78).stderr, &refusal);
    assert_eq!(checksums(&mixed.cluster.file("n3", "data")), data);
    // A hold that comes too late has no effect, so the status below does not name n3.
    mixed.hold("n3");

    let new = mixed.cluster.add_node();
    mixed.spawn(&new, mixed.cluster.serve(&new));
    mixed.cluster.at(&NODES).wait_for_text("status", &format!("is too new for {new}"));
    mixed.upgrade(&new);
    becomes(secs(60), Ok(1), || mixed.cluster.at(&[&new]).try_events("t").map(|it| it.len()));
}

#[test]
#[ignore = "acceptance"]
fn the_next_release_reads_all_fixtures() {
    fixtures::check_all(|words| of_next(&tidings(words)));
}
