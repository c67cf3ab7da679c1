//! A cluster that `tidings up` runs in a folder of its own.

use std::path::PathBuf;
use std::process::Command;

use serde_json::Value;
use tidings_client::Connection;

use crate::harness::ports::Ports;
use crate::harness::{
    Cli, Folder, RUNTIME, Run, Servers, eventually, node, number, secs, test_node, through, tidings,
};

pub(crate) const NODES: [&str; 3] = ["n1", "n2", "n3"];

/// Commands run in the cluster's folder, where they find the nodes without further flags.
pub(crate) struct Cluster {
    variables: Vec<(&'static str, &'static str)>,
    ports: Ports,
    pub(crate) folder: Folder,
}

impl Cluster {
    /// A cluster that has no nodes yet. All its commands get these variables.
    pub(crate) fn new(variables: &[(&'static str, &'static str)]) -> Self {
        Self { variables: variables.to_vec(), ports: Ports::for_cluster(), folder: Folder::new() }
    }

    /// Three running nodes with the topic `t`.
    #[track_caller]
    pub(crate) fn started(variables: &[(&'static str, &'static str)]) -> Self {
        let cluster = Self::new(variables);
        cluster.up("-n 3").text();
        cluster.run("topic create t");
        cluster
    }

    /// Three running nodes with services of `test_node/`, whose journals are in the cluster's folder.
    #[track_caller]
    pub(crate) fn of_test_nodes(
        services: &str,
        variables: &[(&'static str, &'static str)],
    ) -> Self {
        let cluster = Self::new(variables);
        through(cluster.up("-n 3 --"), &test_node(services, cluster.folder.path())).text();
        cluster
    }

    /// The command that creates the nodes, on ports that no other test gets.
    pub(crate) fn up(&self, flags: &str) -> Command {
        self.command(&format!("up --port {} {flags}", self.ports.first))
    }

    /// A file in the directory of a node, such as `node.toml`, `log.txt` or `data`.
    pub(crate) fn file(&self, node: &str, name: &str) -> PathBuf {
        self.folder.join(".tidings/cluster").join(node).join(name)
    }

    /// The command that runs a node without `tidings up`.
    pub(crate) fn serve(&self, node: &str) -> Command {
        let mut command = self.command("serve --quiet");
        command.env("TIDINGS_CONFIG", self.file(node, "node.toml"));
        command
    }

    /// Talks only to these nodes, and asks them in this order.
    pub(crate) fn at(&self, nodes: &[&str]) -> Servers {
        Servers(nodes.iter().map(|node| self.url(node)).collect())
    }

    #[track_caller]
    pub(crate) fn pid(&self, node: &str) -> u64 {
        number(&self.process_of(node)["pid"])
    }

    pub(crate) fn url(&self, node: &str) -> String {
        text(&self.process_of(node)["url"])
    }

    pub(crate) fn port(&self, node: &str) -> u16 {
        self.url(node).rsplit(':').next().unwrap().parse().unwrap()
    }

    /// Waits until the metrics of a node have this line. A busy node keeps its old gauges.
    #[track_caller]
    pub(crate) fn wait_for_metric(&self, node: &str, line: &str) {
        let mut connection = Connection::local(self.port(node));
        eventually(secs(30), || {
            let body = RUNTIME.block_on(connection.get("/metrics")).unwrap().body;
            if String::from_utf8_lossy(&body).contains(line) { Ok(()) } else { Err(body) }
        });
    }

    pub(crate) fn is_ready(&self, node: &str) -> bool {
        node::is_ready(self.port(node))
    }

    pub(crate) fn n_running(&self) -> usize {
        self.list("ps").iter().filter(|node| node["pid"].is_number()).count()
    }

    /// The nodes that have no process.
    pub(crate) fn stopped(&self) -> Vec<String> {
        let stopped = self.list("ps").into_iter().filter(|node| node["pid"].is_null());
        stopped.map(|node| text(&node["node"])).collect()
    }

    /// The members of the cluster.
    #[track_caller]
    pub(crate) fn members(&self) -> Vec<Value> {
        self.run("node ls").as_array().unwrap().clone()
    }

    #[track_caller]
    pub(crate) fn n_voters(&self) -> usize {
        let is_voter = |node: &&Value| node["role"] == "leader" || node["role"] == "follower";
        self.members().iter().filter(is_voter).count()
    }

    /// The first node with this role. There is no leader for a moment while leadership moves.
    #[track_caller]
    pub(crate) fn with_role(&self, role: &str) -> String {
        eventually(secs(60), || {
            let members = self.try_run("node ls")?;
            let node = members.as_array().unwrap().iter().find(|node| node["role"] == role);
            node.map(|node| text(&node["name"])).ok_or(format!("no {role} in {members}"))
        })
    }

    pub(crate) fn leader(&self) -> String {
        self.with_role("leader")
    }

    /// Prepares a further node without starting it, and returns its name.
    pub(crate) fn add_node(&self) -> String {
        text(&self.run("node add")["node"])
    }

    fn process_of(&self, node: &str) -> Value {
        self.list("ps").into_iter().find(|process| process["node"] == node).unwrap()
    }
}

impl Cli for Cluster {
    fn command(&self, words: &str) -> Command {
        let mut command = tidings(words);
        command.current_dir(self.folder.path()).envs(self.variables.iter().copied());
        command
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        // After a failure, the last lines of the logs must not be the lines of a shutdown.
        for process in self.try_list("ps").unwrap_or_default() {
            let name = process.get("instance").unwrap_or(&process["node"]);
            let _ = self.try_run(&format!("chaos kill {}", text(name)));
        }
    }
}

fn text(value: &Value) -> String {
    value.as_str().unwrap().to_owned()
}
