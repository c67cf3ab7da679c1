//! Starts the servers of one system on empty directories, and its clients.

use std::env::current_exe;
use std::net::TcpListener;
use std::path::Path;
use std::process::{Command, Stdio};

use tempfile::TempDir;
use tidings_link::certs::{create_authority, issue};
use tidings_types::id::NodeId;

use crate::client::Load;
use crate::process::{Line, Process, Result};

#[derive(Clone, Copy)]
pub(crate) enum System {
    Tidings,
    Nats,
}

pub(crate) struct Servers {
    system: System,
    processes: Vec<Process>,
    /// Where clients connect, with commas.
    addresses: String,
    /// The credential of the clients of tidings.
    secret: String,
    /// Must be dropped after the processes.
    dir: TempDir,
}

impl Servers {
    pub(crate) fn start(system: System, n_nodes: usize) -> Result<Self> {
        let addresses = free_addresses(2 * n_nodes)?;
        let (for_clients, for_peers) = addresses.split_at(n_nodes);
        let (processes, secret, dir) = (Vec::new(), String::new(), TempDir::new()?);
        let mut servers = Self { system, processes, addresses: for_clients.join(","), secret, dir };
        for (id, addresses) in (1..).map(NodeId::new).zip(for_clients.iter().zip(for_peers)) {
            let mut command = match system {
                System::Tidings => tidings_node(servers.dir.path(), id, addresses.0, for_peers)?,
                System::Nats => nats_server(servers.dir.path(), id, addresses, for_peers),
            };
            servers.processes.push(Process::spawn(&mut command)?);
        }
        match system {
            System::Tidings => {
                servers.secret = servers.ask("credential")?.0;
            }
            System::Nats => {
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
            System::Nats => command.args(["nats", &self.addresses]),
        };
        let client = Process::spawn(command.args(arguments))?;
        client.next_line()?;
        Ok(client)
    }
}

fn free_addresses(n_addresses: usize) -> Result<Vec<String>> {
    let listeners = (0..n_addresses)
        .map(|_| TcpListener::bind("127.0.0.1:0"))
        .collect::<Result<Vec<_>, _>>()?;
    listeners.iter().map(|listener| Ok(listener.local_addr()?.to_string())).collect()
}

fn tidings_node(dir: &Path, id: NodeId, for_clients: &str, peers: &[String]) -> Result<Command> {
    let mut command = Command::new(current_exe()?);
    command
        .arg("node")
        .env("TIDINGS_HTTP__PORT", "0")
        .env("TIDINGS_INSTANCES__LISTEN", for_clients);
    command
        .env("TIDINGS_NODE__ID", id.get().to_string())
        .env("TIDINGS_NODE__DATA_DIR", dir.join(id.to_string()));
    if 1 < peers.len() {
        let (authority, certs) = (dir.join("authority"), dir.join(format!("certs-{id}")));
        if !authority.exists() {
            create_authority(&authority, None)?;
        }
        issue(&authority, id, &certs)?;
        let nodes: Vec<_> =
            (1..).zip(peers).map(|(id, address)| format!("n{id}={address}")).collect();
        command.env("TIDINGS_CLUSTER__NODES", nodes.join(",")).env("TIDINGS_CLUSTER__CERTS", certs);
    }
    Ok(command)
}

/// JetStream keeps its default, which does not sync before it acknowledges.
fn nats_server(
    dir: &Path,
    id: NodeId,
    (for_clients, for_peers): (&String, &String),
    peers: &[String],
) -> Command {
    let (mut command, (host, port)) =
        (Command::new("nats-server"), for_clients.split_once(':').unwrap_or_default());
    command
        .args(["-a", host, "-p", port, "-n", &id.to_string(), "-js", "-sd"])
        .arg(dir.join(id.to_string()));
    if 1 < peers.len() {
        let routes: Vec<_> = peers.iter().map(|address| format!("nats://{address}")).collect();
        command.args([
            "--cluster_name",
            "bench",
            "--cluster",
            &format!("nats://{for_peers}"),
            "--routes",
            &routes.join(","),
        ]);
    }
    command.stderr(Stdio::null());
    command
}
