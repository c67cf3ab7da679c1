//! Starts the servers of one system on empty directories, and its clients.

use std::env::current_exe;
use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use tempfile::TempDir;
use tidings_benches::Result;
use tidings_launcher::process::NodeCommand;
use tidings_launcher::temporary::{self, TemporaryNode};

use crate::client::Load;
use crate::process::{Line, Process};

#[derive(Clone, Copy)]
pub(crate) enum System {
    Tidings,
    /// It acknowledges an event before it syncs, which is its default.
    Nats,
    /// With `sync_interval: always`, it makes the same promise as tidings.
    SyncedNats,
}

impl System {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Tidings => "tidings",
            Self::Nats => "JetStream",
            Self::SyncedNats => "JetStream with sync",
        }
    }
}

pub(crate) struct Servers {
    system: System,
    processes: Vec<Process>,
    /// Where clients connect, with commas.
    addresses: String,
    /// The credential of the clients of tidings.
    secret: String,
    /// Must be dropped after the processes.
    _dir: TempDir,
}

impl Servers {
    pub(crate) fn start(system: System, n_nodes: u16) -> Result<Self> {
        let dir = TempDir::new()?;
        let nodes = temporary::cluster(dir.path(), n_nodes, 0)?;
        let spawn = |node| match system {
            System::Tidings => Process::spawn(tidings_node(node)?),
            System::Nats => Process::spawn(nats_server(node)),
            System::SyncedNats => Process::spawn(synced_nats_server(node, dir.path())?),
        };
        let processes = nodes.iter().map(spawn).collect::<Result<_>>()?;
        let addresses: Vec<_> = nodes.iter().map(|it| it.instances_address().to_string()).collect();
        let addresses = addresses.join(",");
        let mut servers = Self { system, processes, addresses, secret: String::new(), _dir: dir };
        match system {
            System::Tidings => {
                servers.secret = servers.ask("credential")?.0;
            }
            System::Nats | System::SyncedNats => {
                servers.client(&["create", &n_nodes.to_string()])?;
            }
        }
        Ok(servers)
    }

    /// A publisher that waits for the line `go`.
    pub(crate) fn publisher(&self, load: Load) -> Result<Process> {
        self.client(&["publish", &load.to_string()])
    }

    /// A consumer that prints a line when it has received so many events.
    pub(crate) fn consumer(&self, group: usize, n_events: u32) -> Result<Process> {
        self.client(&["consume", &group.to_string(), &n_events.to_string()])
    }

    /// Asks the first node of tidings.
    pub(crate) fn ask(&mut self, question: &str) -> Result<Line> {
        self.processes.first_mut().ok_or("no node")?.ask(question)
    }

    pub(crate) fn take_leader(&mut self) -> Result<Process> {
        let leads = |node: &mut Process| node.ask("leads").is_ok_and(|answer| answer.0 == "true");
        let idx = self.processes.iter_mut().position(leads).ok_or("no node leads")?;
        Ok(self.processes.remove(idx))
    }

    /// Returns when the client is ready.
    pub(crate) fn client(&self, arguments: &[&str]) -> Result<Process> {
        let mut command = Command::new(current_exe()?);
        match self.system {
            System::Tidings => command
                .arg("tidings")
                .env("TIDINGS_CONNECT", &self.addresses)
                .env("TIDINGS_CREDENTIAL", &self.secret),
            System::Nats | System::SyncedNats => command.args(["nats", &self.addresses]),
        };
        command.args(arguments);
        let client = Process::spawn(command)?;
        client.next_line()?;
        Ok(client)
    }
}

fn tidings_node(node: &TemporaryNode) -> Result<Command> {
    let command = NodeCommand::new(current_exe()?, ["node"], node.data.with_extension("log"));
    let command = node.configure(command).setting("instances.listen", node.instances_address());
    let mut command = command.command()?;
    // The log file would be deleted before anybody could read why a node has failed.
    command.stderr(Stdio::inherit());
    Ok(command)
}

fn synced_nats_server(node: &TemporaryNode, dir: &Path) -> Result<Command> {
    let settings = dir.join(format!("{}.conf", node.id));
    fs::write(&settings, "jetstream { sync_interval: always }")?;
    let mut command = nats_server(node);
    command.arg("-c").arg(settings);
    Ok(command)
}

/// A server with the ports and the directory of this node.
fn nats_server(node: &TemporaryNode) -> Command {
    let name = node.id.to_string();
    let port = node.instances_address().port().to_string();
    let mut command = Command::new("nats-server");
    command.args(["-a", "127.0.0.1", "-p", &port, "-n", &name, "-js", "-sd"]).arg(&node.data);
    if node.cluster.nodes.len() > 1 {
        let url = |address| format!("nats://{address}");
        let routes: Vec<_> = node.cluster.nodes.values().map(url).collect();
        command.args(["--cluster_name", "bench", "--cluster", &url(&node.cluster.address)]);
        command.args(["--routes", &routes.join(",")]);
    }
    command.stderr(Stdio::null());
    command
}
