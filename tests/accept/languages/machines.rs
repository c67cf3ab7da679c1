//! Follows the guide for several machines word by word, with programs in all languages on a further host.

use std::collections::BTreeSet;
use std::env::{join_paths, split_paths, var_os};
use std::fs;
use std::os::unix::fs::symlink;
use std::process::Command;
use std::thread::sleep;

use serde_json::Value;

use super::deployment::{Language, Line, PATIENCE, PERMISSIONS, job, program};
use crate::harness::*;

const TOKEN: &str = "0123456789abcdef";
const LANGUAGES: [Language; 3] = [Language::Rust, Language::Python, Language::TypeScript];

/// The text of the first block of the guide that contains `part`.
fn block_with(part: &str) -> String {
    let guide = text_of(in_repository("docs/operations/cluster.md"));
    let mut blocks = guide.split("```").skip(1).step_by(2);
    let block = blocks.find(|block| block.contains(part)).expect(part);
    block.split_once('\n').unwrap().1.to_owned()
}

/// The first line in the guide's blocks that contains `part`.
fn line_with(part: &str) -> String {
    block_with(part).lines().find(|line| line.contains(part)).unwrap().to_owned()
}

/// A shell on a host, which finds `tidings`.
fn shell(host: &Host, script: &str) -> Command {
    let own = binary().parent().unwrap().to_owned();
    let path = join_paths([own].into_iter().chain(split_paths(&var_os("PATH").unwrap())));
    let mut command = isolated("bash");
    command.args(["-ec", script]).env("PATH", path.unwrap());
    host.run(&command)
}

struct Machines {
    /// The nodes, by their numbers from 1.
    nodes: Vec<(Process, Host)>,
    /// It has the CA's key, and runs the commands and the programs.
    desk: Host,
    network: Network,
}

impl Machines {
    fn start() -> Self {
        let network = Network::new();
        let desk = network.host(9);
        let config = block_with("[cluster]").replace('…', TOKEN);
        fs::write(desk.dir.join("cluster.toml"), config).unwrap();
        fs::write(desk.dir.join("token"), TOKEN).unwrap();
        shell(&desk, &line_with("node certs create")).text();
        let mut machines = Self { nodes: Vec::new(), desk, network };
        for number in 1..=3 {
            let serve = line_with("tidings serve --config cluster.toml --node 1");
            machines.start_node(number, &serve.replace("--node 1", &format!("--node {number}")));
        }
        let status = format!("{}\n{}", machines.client_settings(), line_with("tidings status"));
        eventually(PATIENCE, || match shell(&machines.desk, &status).try_text() {
            Ok(text) if text.contains("no problems") => Ok(()),
            other => Err(other),
        });
        machines
    }

    fn start_node(&mut self, number: u8, serve: &str) {
        let host = self.network.host(number);
        let copy = format!(
            "mkdir {to}/certs && cp -r certs/n{number} {to}/certs && cp cluster.toml {to}",
            to = host.dir.display()
        );
        shell(&self.desk, &copy).text();
        let node = Process::start(shell(&host, &format!("exec env {serve}")), host.dir.join("log"));
        self.nodes.push((node, host));
    }

    /// The guide's settings for commands, with the three newest nodes.
    fn client_settings(&self) -> String {
        let mut settings = line_with("export TIDINGS_CLIENT__SERVER");
        for number in (1..=3).rev() {
            let newer = number + self.nodes.len() - 3;
            settings = settings.replace(&format!("10.0.0.{number}:"), &format!("10.0.0.{newer}:"));
        }
        format!("{settings}\n{}", line_with("export TIDINGS_CLIENT__TOKEN"))
    }

    fn replace(&mut self, old: u8, new: u8) {
        let adapt = |line: String| {
            let line = line.replace("10.0.0.4", &format!("10.0.0.{new}"));
            line.replace("n4", &format!("n{new}")).replace("--node 4", &format!("--node {new}"))
        };
        shell(&self.desk, &adapt(line_with("TIDINGS_CLUSTER__NODES=n4"))).text();
        self.start_node(new, &adapt(line_with("TIDINGS_CLUSTER__ADDRESS")));
        self.wait_for_text("node ls", &format!("n{new} up"));
        let replace = adapt(line_with("tidings node replace")).replace("n3", &format!("n{old}"));
        shell(&self.desk, &format!("{}\n{replace}", self.client_settings())).text();
        self.nodes[usize::from(old) - 1].0.wait(PATIENCE);
        // The machine is gone, so its address does not even refuse connections.
        self.network.set_connected(old, false);
    }

    /// Starts a process that is given the address of only one node.
    fn start_program(&self, language: Language, name: &str, node: u8) -> Process {
        let port = if language == Language::Rust { 7272 } else { 7270 };
        let mut command = program(language, name, &[format!("10.0.0.{node}:{port}")]);
        command.env("TIDINGS_CREDENTIAL_FILE", "secret").env("TIDINGS_PROGRAM_VERSION", name);
        let mut process =
            Process::start(self.desk.run(&command), self.desk.dir.join(format!("{name}.log")));
        let is_ready =
            |instance: &Value| instance["version"] == name && instance["state"] == "ready";
        process.wait_until(PATIENCE, || self.list("service instances").iter().any(is_ready));
        process
    }

    fn create_credential(&self) {
        let created = self.run(&format!("credential create cases {PERMISSIONS}"));
        fs::write(self.desk.dir.join("secret"), created["secret"].as_str().unwrap()).unwrap();
    }

    fn publish(&self, ids: impl IntoIterator<Item = String>) {
        let lines = ids.into_iter().map(|id| format!("{}\n", job(&id, "succeed")));
        fs::write(self.desk.dir.join("jobs"), lines.collect::<String>()).unwrap();
        self.run("publish jobs --file jobs");
    }

    fn journal(&self, prefix: &str) -> Vec<Line> {
        let text = text_of(self.desk.dir.join("handled"));
        let complete = text.split_inclusive('\n').filter(|line| line.ends_with('\n'));
        let lines = complete.map(|line| serde_json::from_str::<Line>(line).unwrap());
        lines.filter(|line| line.id.starts_with(prefix)).collect()
    }
}

impl Cli for Machines {
    fn command(&self, words: &str) -> Command {
        let words = words.replace('*', r"\*");
        shell(&self.desk, &format!("{}\ntidings {words}", self.client_settings()))
    }
}

pub(super) fn the_guide_ends_with_a_service_and_programs_outlast_all_three_nodes() {
    let mut machines = Machines::start();
    let services = machines.network.host(8);
    symlink(example("welcome"), services.dir.join("welcome")).unwrap();
    let create = line_with("tidings credential create");
    let script = format!("{}\n{create}", machines.client_settings());
    shell(&machines.desk, &script).text();
    fs::copy(machines.desk.dir.join("welcome.secret"), services.dir.join("welcome.secret"))
        .unwrap();
    let run = format!("exec env {}", line_with("TIDINGS_CONNECT"));
    let mut processes = vec![Process::start(shell(&services, &run), services.dir.join("log"))];
    machines.wait_for_text("service ls", "welcome running");

    machines.create_credential();
    let names = LANGUAGES.map(|language| format!("{language:?}"));
    for (node, language) in (1..).zip(LANGUAGES) {
        processes.push(machines.start_program(language, &format!("{language:?}"), node));
    }
    for (old, new) in [(1, 4), (2, 5), (3, 6)] {
        machines.replace(old, new);
    }

    let mut n_published = 0;
    becomes(PATIENCE, BTreeSet::from(names), || {
        machines.publish((n_published..n_published + 60).map(|number| format!("late-{number}")));
        n_published += 60;
        machines.journal("late-").into_iter().map(|line| line.process).collect()
    });
    becomes(PATIENCE, n_published, || {
        let ended = machines.journal("late-").into_iter().filter(|line| line.step == "end");
        ended.map(|line| line.id).collect::<BTreeSet<_>>().len()
    });
    machines.wait_for_text("service ls", "welcome running");
    assert!(processes.iter_mut().all(|process| process.ended().is_none()));
}

/// In turn, the silent node is a follower and the leader.
pub(super) fn jobs_stay_at_their_instance_when_its_node_is_cut_off(language: Language) {
    let machines = Machines::start();
    machines.create_credential();
    for role in ["follower", "leader"] {
        let nodes = machines.run("node ls");
        let idx = nodes.as_array().unwrap().iter().position(|node| node["role"] == role).unwrap();
        let node = idx as u8 + 1;
        let mut busy = machines.start_program(language, &format!("busy-{role}"), node);
        let ids = ["a", "b", "c"].map(|name| format!("{role}-{name}"));
        let holds = ids.clone().map(|id| machines.desk.dir.join(format!("hold-{id}")));
        holds.iter().for_each(|hold| fs::write(hold, "").unwrap());
        machines.publish(ids);
        let steps = || machines.journal(role).into_iter().map(|line| line.step).collect::<Vec<_>>();
        wait_until(PATIENCE, || steps().len() == 3);
        let mut idle = machines.start_program(language, &format!("idle-{role}"), node % 3 + 1);
        sleep(secs(2));

        machines.network.set_connected(node, false);
        sleep(secs(8));
        machines.network.set_connected(node, true);
        holds.iter().for_each(|hold| fs::remove_file(hold).unwrap());
        becomes(PATIENCE, Value::from(0), || machines.run("service show jobs")["lag"].take());
        assert_eq!(steps(), ["start 1", "start 1", "start 1", "end", "end", "end"], "{role}");
        assert!(busy.terminate().success() && idle.terminate().success());
    }
}
