//! A cluster of nodes on this machine: its directory, and how its nodes are started.

use std::collections::{BTreeMap, BTreeSet};
use std::env;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use tidings_api::shell_quote;
use tidings_client::NodeClient;
use tidings_config::config::{ClientConfig, Config, Secret};
use tidings_config::file::file_of;
use tidings_config::key::variable;
use tidings_link::cluster::certs::{AUTHORITY, AUTHORITY_KEY};
use tidings_link::cluster::partition::partitioned_nodes;
use tidings_resources::private_dir::show_to_git;
use tidings_types::cell::CELLS_MAX;
use tidings_types::id::NodeId;

use crate::cell::{CellFlags, CellSetting, cell_dir};
use crate::daemon::{DATA, Daemon, Draining, OWN_NAME, Stopped};
use crate::error::LaunchError;
use crate::files::{absolute, make_private_dir, removed, write_private_file};
use crate::instance::{self, INSTANCES, Instance};
use crate::lone_node::LoneNode;
use crate::node::{self, ClusterNode, StartedNode};
use crate::process::NodeCommand;
use crate::project::Project;
use crate::{certificates, ports};

/// The default directory of a cluster. It is not `.tidings` itself, which is the data directory of a lone node.
pub const DEFAULT_DIR: &str = ".tidings/cluster";
/// The default directory of the cluster that `tidings demo` runs.
pub const DEMO_DIR: &str = ".tidings/demo-cluster";
const FILE: &str = "cluster.toml";
const FILE_HEAD: &str =
    "# Written by `tidings up`. `tidings down --wipe` removes the cluster with its data.\n";
const SETTINGS_HEAD: &str =
    "# Written by `tidings up`, which keeps changes except to ids, paths and ports.\n";
/// The file in the directory of a node that records the settings that the project and the cell gave to its last start.
const VARIABLES: &str = "project.env";
/// The file that lists the nodes on one side of a network partition.
const PARTITION: &str = "partition";
const CREDENTIALS: &str = "credentials";
/// Settings that variables must not set: they differ between the nodes, commands read them from the files of the nodes,
/// or they are meant for instances.
const OWN_KEYS: [&str; 13] = [
    "node.id",
    "node.data_dir",
    "cluster.nodes",
    "cluster.address",
    "cluster.certs",
    "cluster.partition_file",
    "http.port",
    "http.token",
    "instances.listen",
    "client.server",
    "connect",
    "credential",
    "credential_file",
];

/// The nodes and the program that they run.
#[derive(Debug)]
pub struct Cluster {
    dir: PathBuf,
    file: ClusterFile,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct ClusterFile {
    /// Command line of every node.
    program: Vec<String>,
    /// Directory in which the program starts.
    work_dir: PathBuf,
    /// The project file that `tidings up` has used last.
    project: Option<PathBuf>,
    /// The settings that this project gives to the nodes, as environment variables.
    variables: BTreeMap<String, String>,
    /// HTTP port of each node. The next two ports are for the other nodes and for instances.
    ports: BTreeMap<String, u16>,
    /// The nodes that join the other nodes if they have no data. The rest create the cluster
    /// together.
    joined: BTreeSet<String>,
    /// The largest id that was ever given to a node.
    newest: u32,
    cell: Option<CellFlags>,
}

impl Cluster {
    /// Opens the cluster in this directory, if there is one.
    pub fn open(dir: &Path) -> Result<Option<Self>, LaunchError> {
        let path = dir.join(FILE);
        let text = match fs::read_to_string(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(LaunchError::file(&path, error)),
        };
        let file: ClusterFile =
            toml::from_str(&text).map_err(|error| LaunchError::file(&path, error))?;
        if file.program.is_empty() || file.ports.keys().any(|name| name.parse::<NodeId>().is_err())
        {
            return Err(LaunchError::file(
                &path,
                "it needs a program, and ports of nodes such as n1",
            ));
        }
        Ok(Some(Self { dir: dir.to_owned(), file }))
    }

    /// Creates a cluster with one node for each HTTP port, and its certificate authority. The nodes
    /// run `tidings serve`. `lone` is the first node, if it has data already.
    pub fn create(
        dir: &Path,
        http_ports: &[u16],
        lone: Option<&LoneNode>,
    ) -> Result<Self, LaunchError> {
        make_private_dir(dir)?;
        certificates::create_authority(dir, lone.map(|lone| lone.cluster))?;
        if let Some(lone) = lone {
            let data_dir = dir.join(lone.id.to_string()).join(DATA);
            make_private_dir(&data_dir)?;
            lone.move_to(&data_dir)?;
        }
        let first = lone.map_or(1, |lone| lone.id.get());
        let ports = (first..).map(|id| NodeId::new(id).to_string()).zip(http_ports.iter().copied());
        let program = [OWN_NAME, "serve", "--quiet"].map(str::to_owned).to_vec();
        let file = ClusterFile {
            program,
            work_dir: work_dir()?,
            project: None,
            variables: BTreeMap::new(),
            ports: ports.collect(),
            joined: BTreeSet::new(),
            newest: 0,
            cell: None,
        };
        let cluster = Self { dir: dir.to_owned(), file };
        cluster.write_file()?;
        Ok(cluster)
    }

    /// Opens the cells in this directory, in the order of their numbers. A plain cluster is no cell.
    pub fn open_cells(dir: &Path) -> Result<Vec<Self>, LaunchError> {
        let found = (1..=CELLS_MAX).filter_map(|it| Self::open(&cell_dir(dir, it)).transpose());
        let mut cells = found.collect::<Result<Vec<_>, _>>()?;
        cells.retain(|cluster| cluster.cell().is_some());
        Ok(cells)
    }

    pub fn cell(&self) -> Option<&CellFlags> {
        self.file.cell.as_ref()
    }

    /// Makes nodes start as this cell from now on, or as a plain cluster.
    pub fn set_cell(&mut self, cell: Option<CellFlags>) -> Result<(), LaunchError> {
        self.file.cell = cell;
        self.write_file()
    }

    /// Records that the cell with this number must not start again.
    pub fn retire_cell(&mut self, number: u16) -> Result<(), LaunchError> {
        if let Some(cell) = &mut self.file.cell {
            cell.retired.insert(number);
        }
        self.write_file()
    }

    /// The part of a project that runs here. Only the first cell has the dependencies, the setup and the fixed ports.
    pub fn part_of(&self, mut project: Project) -> Project {
        if self.cell().is_some_and(|cell| cell.number > 1) {
            project.dependencies = Vec::new();
            project.setup = None;
            project.services.iter_mut().for_each(|service| service.first_port = None);
        }
        project
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    pub fn nodes(&self) -> Vec<ClusterNode> {
        let ids = self.file.ports.keys().filter_map(|name| name.parse().ok());
        ids.map(|id| ClusterNode { id, dir: self.dir.join(id.to_string()) }).collect()
    }

    /// The lowest HTTP port of its nodes.
    pub fn first_port(&self) -> Option<u16> {
        self.file.ports.values().copied().min()
    }

    /// The instances of its project, ordered by name. Some of them may not run.
    pub fn instances(&self) -> Result<Vec<Instance>, LaunchError> {
        Instance::all(&self.dir)
    }

    /// The nodes, and then the instances.
    pub fn daemons(&self) -> Result<Vec<Daemon>, LaunchError> {
        let nodes = self.nodes();
        let instances = self.instances()?;
        Ok(nodes
            .iter()
            .map(ClusterNode::daemon)
            .chain(instances.iter().map(Instance::daemon))
            .collect())
    }

    /// Where the nodes listen for instances: `host:port`.
    pub fn instances_addresses(&self) -> Vec<String> {
        self.file.ports.values().map(|port| ports::instances_address(*port).to_string()).collect()
    }

    /// The URLs of the nodes, with commas.
    pub fn servers(&self) -> String {
        servers_of(&self.nodes())
    }

    /// A client of these nodes, whichever server the user has configured.
    pub(crate) fn client(&self) -> Result<NodeClient, LaunchError> {
        let mut config = self.settings_for_new_node()?;
        let mut nodes = self.nodes();
        // A node that is cut off from the majority is asked last.
        nodes.sort_by_key(|node| self.is_in_minority(node.id));
        config.client.server = servers_of(&nodes);
        Ok(NodeClient::new(&config))
    }

    /// The directory that has one file for each service of the project, with its secret.
    pub(crate) fn credentials_dir(&self) -> PathBuf {
        self.dir.join(CREDENTIALS)
    }

    /// The absolute path of the project file that `tidings up` has used last.
    pub fn project_file(&self) -> Option<&Path> {
        self.file.project.as_deref()
    }

    /// Makes nodes start with the settings of this project from now on.
    pub fn set_project(&mut self, project: &Project) -> Result<(), LaunchError> {
        self.file.project = Some(project.file.clone());
        self.file.variables.clone_from(&project.node_variables);
        self.write_file()
    }

    /// Whether the project or the cell has changed its settings for the nodes since the last start of this node.
    pub fn is_outdated(&self, node: &ClusterNode) -> bool {
        fs::read_to_string(node.dir.join(VARIABLES)).unwrap_or_default() != self.variables_text()
    }

    fn variables_text(&self) -> String {
        self.variables().iter().map(|(name, value)| format!("{name}={value}\n")).collect()
    }

    /// The settings that the project and the cell give to the nodes.
    fn variables(&self) -> BTreeMap<String, String> {
        let mut variables = self.file.variables.clone();
        for CellSetting { key, value, .. } in self.cell().into_iter().flat_map(CellFlags::settings)
        {
            variables.extend(value.map(|value| (variable(key), value)));
        }
        variables
    }

    /// Adds a node that will join the other nodes, with this id or a larger one.
    pub fn add_node(&mut self, id: Option<NodeId>) -> Result<ClusterNode, LaunchError> {
        let known = self.nodes().into_iter().map(|node| node.id.get()).max().unwrap_or_default();
        let next = known.max(self.file.newest) + 1;
        let id = NodeId::new(id.map_or(next, |id| next.max(id.get())));
        let last_port = self.file.ports.values().copied().max().unwrap_or_default();
        let port = ports::choose_after(last_port)?;
        self.file.newest = id.get();
        self.file.ports.insert(id.to_string(), port);
        self.file.joined.insert(id.to_string());
        self.write_file()?;
        Ok(ClusterNode { id, dir: self.dir.join(id.to_string()) })
    }

    /// Forgets nodes that were removed from the cluster. Their directories stay until it is wiped.
    pub fn forget(&mut self, nodes: &[NodeId]) -> Result<(), LaunchError> {
        for node in nodes {
            self.file.newest = self.file.newest.max(node.get());
            self.file.ports.remove(&node.to_string());
        }
        // The cluster exists, and its remaining first nodes must not create another cluster.
        self.file.joined = self.file.ports.keys().cloned().collect();
        self.write_file()
    }

    /// The settings of the other nodes, as the basis for a new node.
    pub fn settings_for_new_node(&self) -> Result<Config, LaunchError> {
        let others = self.nodes().into_iter().find(|node| node.settings_file().exists());
        others.map_or_else(|| Ok(Config::default()), |node| node.config())
    }

    pub fn program(&self) -> &[String] {
        &self.file.program
    }

    /// Makes nodes start this program from now on, which must be built on `Node::from_env()`.
    pub fn set_program(&mut self, program: Vec<String>) -> Result<(), LaunchError> {
        // A name without a folder is searched for when a node starts.
        if program.first().is_none_or(|name| name.contains('/') && !Path::new(name).is_file()) {
            return Err(LaunchError::NoProgram { program: program.join(" ") });
        }
        self.file.work_dir = work_dir()?;
        self.file.program = program;
        self.write_file()
    }

    /// Moves all nodes, which must not run, to these HTTP ports.
    pub fn set_ports(&mut self, http_ports: &[u16]) -> Result<(), LaunchError> {
        for (port, new) in self.file.ports.values_mut().zip(http_ports) {
            *port = *new;
        }
        self.write_file()
    }

    /// Writes the settings of a node, and makes its certificate if it has none. Settings that
    /// differ between the nodes are not taken from `settings`.
    pub fn prepare(&self, node: &ClusterNode, settings: &Config) -> Result<(), LaunchError> {
        node.check_release()?;
        make_private_dir(&node.dir)?;
        certificates::issue(&self.dir, node.id, &node.dir)?;
        let mut config = settings.clone();
        config.node.id = node.id;
        config.node.data_dir = absolute(&node.data_dir())?;
        config.cluster.certs = absolute(&node.dir)?;
        config.cluster.partition_file = absolute(&self.dir.join(PARTITION))?;
        let addresses = self
            .file
            .ports
            .iter()
            .filter_map(|(name, port)| Some((name.parse().ok()?, ports::link_address(*port))));
        let addresses: BTreeMap<NodeId, String> = addresses.collect();
        let is_joined = |id: &NodeId| self.file.joined.contains(&id.to_string());
        config.cluster.address = addresses.get(&node.id).cloned().unwrap_or_default();
        // If there was one first node, and it has lost its data, it must not create another cluster.
        let is_only_first = addresses.keys().all(|id| is_joined(id) != (*id == node.id));
        let is_wiped = is_only_first && addresses.len() > 1 && !node.has_data();
        let is_joining = is_joined(&node.id) || is_wiped;
        config.cluster.nodes =
            ports::known_addresses(&addresses, node.id, is_joining, |id| !is_joined(id));
        let port = self.file.ports.get(&node.id.to_string());
        config.http.port = *port.expect("the node is one of this cluster's");
        config.instances.listen = Some(ports::instances_address(config.http.port));
        config.client = ClientConfig::default();
        // The user's shell may have the settings for an instance.
        config.connect = String::new();
        config.credential = Secret::default();
        config.credential_file = PathBuf::new();
        write_private_file(&node.settings_file(), &(SETTINGS_HEAD.to_owned() + &file_of(&config)))
    }

    /// Starts a node with these settings. It survives this process and its terminal. This process
    /// must be `tidings`, whose command `detached` starts the program.
    pub fn start(&self, node: ClusterNode, settings: &Config) -> Result<StartedNode, LaunchError> {
        let command = self.prepare_command(&node, settings)?;
        Ok(StartedNode { launch: node.daemon().start(command)?, node })
    }

    /// As [`Self::start`], for a node that must die with the calling thread, even after SIGKILL. The cluster's program
    /// must be `tidings`.
    pub fn start_attached(
        &self,
        node: ClusterNode,
        settings: &Config,
    ) -> Result<StartedNode, LaunchError> {
        let own =
            env::current_exe().map_err(|error| LaunchError::file(OWN_NAME.as_ref(), error))?;
        let mut command = self.prepare_command(&node, settings)?.attached(&own);
        command.replace_program(OWN_NAME.as_ref(), &own);
        Ok(StartedNode { launch: node.daemon().start(command)?, node })
    }

    fn prepare_command(
        &self,
        node: &ClusterNode,
        settings: &Config,
    ) -> Result<NodeCommand, LaunchError> {
        self.prepare(node, settings)?;
        let (name, arguments) =
            self.file.program.split_first().expect("checked when the file was read");
        let mut command = NodeCommand::new(name, arguments, node.daemon().log_file());
        command.hidden_variables = OWN_KEYS.map(variable).into();
        let file = absolute(&node.settings_file())?.display().to_string();
        command.variables.push(("TIDINGS_CONFIG".to_owned(), file));
        command.variables.extend(self.variables());
        write_private_file(&node.dir.join(VARIABLES), &self.variables_text())?;
        command.work_dir = Some(self.file.work_dir.clone());
        Ok(command)
    }

    /// The nodes that [`Self::partition`] has cut off from the others.
    pub fn partitioned(&self) -> BTreeSet<NodeId> {
        partitioned_nodes(&self.dir.join(PARTITION))
    }

    /// Whether a partition leaves this node without a majority.
    pub fn is_in_minority(&self, node: NodeId) -> bool {
        let side = self.partitioned();
        let n_nodes = self.file.ports.len();
        let n_reachable =
            if side.contains(&node) { side.len() } else { n_nodes.saturating_sub(side.len()) };
        n_reachable * 2 <= n_nodes
    }

    /// Cuts the links between these nodes and the others, replacing any earlier partition. An empty set heals the
    /// network. Nodes notice within a second.
    pub fn partition(&self, side: &BTreeSet<NodeId>) -> Result<(), LaunchError> {
        let file = self.dir.join(PARTITION);
        if side.is_empty() {
            return removed(&file, fs::remove_file(&file));
        }
        let names: Vec<_> = side.iter().map(NodeId::to_string).collect();
        write_private_file(&file, &names.join(" "))
    }

    /// Stops the instances, which need the nodes to confirm their last outcomes, then the nodes, and then the dependencies.
    /// It also heals a partition.
    pub async fn stop(&self, on_draining: impl Fn(Draining)) -> Result<Vec<Stopped>, LaunchError> {
        let (dependencies, instances): (Vec<_>, Vec<_>) =
            self.instances()?.into_iter().partition(Instance::is_dependency);
        let client = self.client().ok();
        let mut stopped = instance::stop(&instances, client.as_ref(), &on_draining).await?;
        stopped.extend(node::stop(&self.nodes(), &on_draining).await?);
        stopped.extend(instance::stop(&dependencies, None, &on_draining).await?);
        self.partition(&BTreeSet::new())?;
        Ok(stopped)
    }

    /// Removes the cluster with its data. Other files in its directory stay.
    pub fn wipe(self) -> Result<(), LaunchError> {
        let ids = 1..=self.file.newest.max(self.nodes().len() as u32);
        let former = ids.map(|id| self.dir.join(NodeId::new(id).to_string()));
        let of_project = [INSTANCES, CREDENTIALS].map(|name| self.dir.join(name));
        for dir in self.nodes().into_iter().map(|node| node.dir).chain(former).chain(of_project) {
            removed(&dir, fs::remove_dir_all(&dir))?;
        }
        // The file by which the cluster is found is removed last, so that a failed wipe can be
        // repeated.
        for name in [AUTHORITY, AUTHORITY_KEY, PARTITION, FILE] {
            let path = self.dir.join(name);
            removed(&path, fs::remove_file(&path))?;
        }
        removed(&self.dir, show_to_git(&self.dir))?;
        // The removal fails if there are other files.
        let _ = fs::remove_dir(&self.dir);
        Ok(())
    }

    /// A command line for this cluster.
    pub fn command(&self, command: &str) -> String {
        command_for(&self.dir, command)
    }

    fn write_file(&self) -> Result<(), LaunchError> {
        let text =
            toml::to_string(&self.file).map_err(|error| LaunchError::file(&self.dir, error))?;
        write_private_file(&self.dir.join(FILE), &(FILE_HEAD.to_owned() + &text))
    }
}

fn servers_of(nodes: &[ClusterNode]) -> String {
    let configs: Vec<_> = nodes.iter().filter_map(|node| node.config().ok()).collect();
    configs.iter().flat_map(Config::server_urls).collect::<Vec<_>>().join(",")
}

/// A command line for the cluster or the one cell in this directory.
pub fn command_for(dir: &Path, command: &str) -> String {
    let cell = Cluster::open(dir).ok().flatten().and_then(|cluster| cluster.file.cell);
    let Some(CellFlags { number, .. }) = cell else { return command_for_all(dir, command) };
    let of_all = dir.parent().filter(|_| number > 1).unwrap_or(dir);
    command_for_all(of_all, &format!("{command} --cell {number}"))
}

/// A command line for the cluster in this directory, or for all its cells.
pub fn command_for_all(dir: &Path, command: &str) -> String {
    if dir == Path::new(DEFAULT_DIR) {
        return command.to_owned();
    }
    format!("{command} --dir {}", shell_quote(&dir.to_string_lossy()))
}

fn work_dir() -> Result<PathBuf, LaunchError> {
    env::current_dir().map_err(|error| LaunchError::file(Path::new("."), error))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Its running nodes and instances hold the paths of their files, so nothing may move.
    #[test]
    fn a_plain_cluster_becomes_the_first_cell_in_its_place() {
        let dir = tempfile::tempdir().unwrap();
        let mut cluster = Cluster::create(dir.path(), &[7270], None).unwrap();
        let node = cluster.nodes().remove(0);
        assert!(Cluster::open_cells(dir.path()).unwrap().is_empty());
        assert!(!cluster.is_outdated(&node));

        let cell = CellFlags {
            number: 1,
            n_cells: 1,
            n_founders: 1,
            broker: None,
            topics: None,
            retired: BTreeSet::new(),
        };
        cluster.set_cell(Some(cell)).unwrap();
        assert_eq!(Cluster::open_cells(dir.path()).unwrap()[0].dir(), dir.path());
        assert!(cluster.is_outdated(&node));
    }

    /// After the replacement of a first node, two first nodes are left, which could not create a
    /// cluster.
    #[test]
    fn a_changed_cluster_can_start_again() {
        let dir = tempfile::tempdir().unwrap();
        let mut cluster = Cluster::create(dir.path(), &[7270, 7280, 7290], None).unwrap();
        let settings = |cluster: &Cluster| {
            let prepared = cluster.nodes().into_iter().map(|node| {
                cluster.prepare(&node, &Config::default())?;
                node.config()
            });
            prepared.collect::<Result<Vec<_>, _>>()
        };
        assert!(settings(&cluster).is_ok());
        cluster.add_node(None).unwrap();
        cluster.forget(&[NodeId::new(3)]).unwrap();
        let settings = settings(&cluster).unwrap();
        let known = settings.iter().map(|config| config.cluster.nodes.len());
        assert_eq!(known.collect::<Vec<_>>(), [2, 2, 2]);
    }
}
