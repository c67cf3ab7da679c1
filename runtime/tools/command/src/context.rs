//! The context that every command gets: global flags, output and configuration.

use std::path::{Path, PathBuf};

use clap::Args;
use tidings::node::Running;
use tidings_client::NodeClient;
use tidings_config::config::{Config, Secret};
use tidings_config::load;
use tidings_config::load::{Loaded, Options};
use tidings_config::origin::Origin;
use tidings_launcher::cell::cell_dir;
use tidings_launcher::cluster::{Cluster, DEFAULT_DIR, DEMO_DIR};
use tidings_types::id::NodeId;

use crate::error::CliError;
use crate::output::{Format, Output};

/// Settings that say which node a client command talks to.
const SERVER_KEYS: [&str; 4] = ["client.server", "http.address", "http.port", "cluster.nodes"];

/// Flags of all commands.
#[derive(Debug, Args)]
#[command(next_help_heading = "Global options")]
pub struct Global {
    /// Node URL for client commands, as http://host:port; separate several with commas
    #[arg(long, global = true, value_name = "URL")]
    server: Option<String>,
    /// Cell to connect to, in a cluster started by `tidings up --cells`
    #[arg(long, global = true, value_name = "NUMBER")]
    cell: Option<u16>,
    /// File containing the node's token; client commands also accept a credential's secret
    #[arg(long, global = true, value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// Timeout per request
    #[arg(long, global = true, value_name = "DURATION")]
    timeout: Option<String>,
    /// Configuration file
    #[arg(long, global = true, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Output format
    #[arg(short, long, global = true, value_enum, default_value_t)]
    output: Format,
    /// Print only errors to standard error
    #[arg(short, long, global = true)]
    quiet: bool,
}

/// Flags of commands that run a node or show its configuration.
#[derive(Debug, Default, Args)]
pub struct NodeFlags {
    /// This node's entry in cluster.nodes, such as 2 or n2
    #[arg(long, value_name = "NODE")]
    node: Option<String>,
    /// HTTP port
    #[arg(long, value_name = "PORT")]
    pub port: Option<u16>,
    /// The node's data directory
    #[arg(long, value_name = "DIR")]
    pub data: Option<PathBuf>,
    /// Address to listen on; non-loopback addresses require a token
    #[arg(long, value_name = "ADDRESS")]
    address: Option<String>,
    /// Log level, or directives such as info,tidings_node=debug
    #[arg(long, value_name = "LEVEL")]
    log_level: Option<String>,
    /// Log format: text or json
    #[arg(long, value_name = "FORM")]
    log_format: Option<String>,
}

/// Global flags and output of a command.
#[derive(Debug)]
pub struct Context {
    pub output: Output,
    /// Whether --config was given.
    pub has_config_file: bool,
    /// The value of --cell.
    pub cell: Option<u16>,
    options: Options,
}

impl Context {
    pub fn new(global: Global) -> Result<Self, CliError> {
        let mut output = Output::new(global.output, global.quiet);
        let shown = |path: &PathBuf| path.display().to_string();
        for (name, value) in [
            ("--config", global.config.as_ref().map(shown)),
            ("--token-file", global.token_file.as_ref().map(shown)),
            ("--server", global.server.clone()),
            ("--cell", global.cell.map(|number| number.to_string())),
        ] {
            if let Some(value) = value {
                output = output.with_node_flag(name, &value);
            }
        }
        let token = global.token_file.map(read_token).transpose()?;
        let has_config_file = global.config.is_some();
        let options = Options::with_file(global.config)
            .flag("--token-file", "http.token", token)
            .flag("--server", "client.server", global.server)
            .flag("--timeout", "client.timeout", global.timeout);
        Ok(Self { output, has_config_file, cell: global.cell, options })
    }

    /// Configuration of a command that talks to a node.
    pub fn load(&self) -> Result<Loaded, CliError> {
        Ok(load(self.options.clone().for_client())?)
    }

    /// Configuration as this node of its cluster would read it.
    pub fn load_as(&self, node: NodeId) -> Result<Loaded, CliError> {
        let options = self.options.clone().flag("--node", "node.id", Some(node));
        Ok(load(options.for_client())?)
    }

    /// Output of a command that runs a node: the commands that it suggests must reach that node.
    pub fn output_of_node(&self, running: &Running) -> Output {
        let addr = running.addr();
        let mut url = running.url();
        if addr.ip().is_unspecified() {
            url = url.replace(&addr.to_string(), &format!("127.0.0.1:{}", addr.port()));
        }
        self.output_of_servers(&[url])
    }

    /// Output of a command that starts nodes, with their URLs.
    pub fn output_of_servers(&self, urls: &[String]) -> Output {
        let reached = self.client_config(Path::new(DEFAULT_DIR)).map(|config| config.server_urls());
        let is_reached = reached.is_ok_and(|reached| reached.first() == urls.first());
        let output = self.output.clone();
        if is_reached { output } else { output.with_node_flag("--server", &urls.join(",")) }
    }

    /// Options of a command that runs a node.
    pub fn node_options(&self, flags: &NodeFlags) -> Options {
        let data = flags.data.as_ref().map(|data| data.display());
        self.options
            .clone()
            .flag("--node", "node.id", flags.node.as_ref())
            .flag("--port", "http.port", flags.port)
            .flag("--data", "node.data_dir", data)
            .flag("--address", "http.address", flags.address.as_ref())
            .flag("--log-level", "log.level", flags.log_level.as_ref())
            .flag("--log-format", "log.format", flags.log_format.as_ref())
    }

    /// Client for the configured nodes.
    pub fn client(&self) -> Result<NodeClient, CliError> {
        self.client_of(Path::new(DEFAULT_DIR))
    }

    /// The client of a command that any cell answers for all cells. Without --cell, it asks the first cell of `tidings up`.
    pub fn client_of_any_cell(&self) -> Result<NodeClient, CliError> {
        let dir = Path::new(DEFAULT_DIR);
        let find_dir = || self.cell.map_or_else(|| Ok(dir.to_owned()), |_| self.cluster_dir(dir));
        Ok(self.client_with(&self.config_with_nodes_of(find_dir)?))
    }

    /// The client for the cluster of `tidings up` in this directory, if no other node is
    /// configured.
    pub fn client_of(&self, dir: &Path) -> Result<NodeClient, CliError> {
        Ok(self.client_with(&self.client_config(dir)?))
    }

    /// The client of a command that acts for a service. It prefers the credential of the service to the token of
    /// an operator, unless `client.token` is set.
    pub fn client_of_service(&self) -> Result<NodeClient, CliError> {
        let mut config = self.client_config(Path::new(DEFAULT_DIR))?;
        if self.load()?.origin("client.token") == Origin::Default {
            if !config.credential.is_empty() {
                config.client.token = config.credential.clone();
            } else if !config.credential_file.as_os_str().is_empty() {
                config.client.token = Secret::new(read_token(config.credential_file.clone())?);
            }
        }
        Ok(self.client_with(&config))
    }

    fn client_with(&self, config: &Config) -> NodeClient {
        let output = self.output.clone();
        NodeClient::new(config)
            .on_switch(move |error, url| output.hint(&format!("{error}; asked {url} instead")))
    }

    /// Whether the flags or the settings say which nodes to ask. Otherwise commands ask those of `tidings up`.
    pub fn has_server(&self) -> Result<bool, CliError> {
        let loaded = self.load()?;
        Ok(SERVER_KEYS.iter().any(|key| loaded.origin(key) != Origin::Default))
    }

    /// The cluster that `tidings up` started here, if client commands talk to it.
    pub fn own_cluster(&self) -> Option<Cluster> {
        let is_configured = self.has_server().ok()?;
        let dir = self.cluster_dir(Path::new(DEFAULT_DIR)).ok()?;
        if is_configured { None } else { Cluster::open(&dir).ok()? }
    }

    /// The directory itself, or the cell in it that --cell names. Among several cells none is the default, because a
    /// backup would then seem to cover all of them.
    pub fn cluster_dir(&self, dir: &Path) -> Result<PathBuf, CliError> {
        let cells = Cluster::open_cells(dir)?;
        let shown = dir.display();
        let what = match self.cell.map(|number| (number, cell_dir(dir, number))) {
            None if cells.len() <= 1 => return Ok(dir.to_owned()),
            Some((_, own)) if cells.iter().any(|cell| cell.dir() == own) => return Ok(own),
            None => format!("{shown} has cells, and this command is for one of them"),
            Some((number, _)) => format!("there is no cell {number} in {shown}"),
        };
        Err(CliError::Usage {
            what,
            help: "name a cell, as with --cell 1; `tidings ps` lists them",
        })
    }

    /// The configuration of a client. Without a configured node, clients talk to the cluster that `tidings up` started
    /// here.
    fn client_config(&self, dir: &Path) -> Result<Config, CliError> {
        self.config_with_nodes_of(|| self.cluster_dir(dir))
    }

    /// `find_dir` is called only if no node is configured.
    fn config_with_nodes_of(
        &self,
        find_dir: impl FnOnce() -> Result<PathBuf, CliError>,
    ) -> Result<Config, CliError> {
        let loaded = self.load()?;
        let is_configured = SERVER_KEYS.iter().any(|key| loaded.origin(key) != Origin::Default);
        let mut config = loaded.config;
        if is_configured && self.cell.is_some() {
            let what = "--cell and the settings both specify which nodes to connect to".to_owned();
            return Err(CliError::Usage {
                what,
                help: "leave out either --cell, or --server and --config",
            });
        }
        if !is_configured && let Some(nodes) = cluster_nodes(&find_dir()?)? {
            let urls: Vec<_> = nodes.iter().flat_map(Config::server_urls).collect();
            config.client.server = urls.join(",");
            if let (true, Some(node)) = (config.client_token().is_empty(), nodes.first()) {
                config.client.token = node.http.token.clone();
            }
        }
        Ok(config)
    }
}

/// Settings of the nodes of `tidings up`, if there are any. A node whose settings are missing or
/// wrong is left out, because the other nodes can answer. If all nodes are left out, the command
/// must not go to an unrelated node that has the default port.
fn cluster_nodes(dir: &Path) -> Result<Option<Vec<Config>>, CliError> {
    let Some(cluster) = Cluster::open(dir)?.or_else(|| running_demo(dir)) else { return Ok(None) };
    let prepared = cluster.nodes().into_iter().filter(|node| node.settings_file().exists());
    let mut nodes = Vec::new();
    let mut failure = None;
    for node in prepared {
        match node.config() {
            Ok(config) => nodes.push(config),
            Err(error) => failure = Some(error.into()),
        }
    }
    // A node that `tidings chaos partition` has cut off can store nothing, so it is asked last.
    nodes.sort_by_cached_key(|config| cluster.is_in_minority(config.node.id));
    if nodes.is_empty() { failure.map_or(Ok(None), Err) } else { Ok(Some(nodes)) }
}

/// The demo that is running here stands in for a missing default cluster, so commands still work while its first node
/// is down.
pub fn running_demo(missing_dir: &Path) -> Option<Cluster> {
    if missing_dir != Path::new(DEFAULT_DIR) {
        return None;
    }
    let demo = Cluster::open(Path::new(DEMO_DIR)).ok()??;
    demo.nodes().iter().any(|node| node.process().is_some()).then_some(demo)
}

/// Parses a number of nodes. An even number only adds costs.
pub fn parse_n_nodes(text: &str) -> Result<u16, String> {
    match text.parse() {
        Ok(n_nodes @ (1 | 3 | 5 | 7 | 9)) => Ok(n_nodes),
        Ok(2 | 4 | 6 | 8) => {
            let why =
                "an even number of nodes tolerates no more failures than the next lower odd number";
            Err(format!("{why}; use 1, 3, 5, 7 or 9"))
        }
        _ => Err("it must be 1, 3, 5, 7 or 9".to_owned()),
    }
}

fn read_token(path: PathBuf) -> Result<String, CliError> {
    // An error about that file would print its name.
    if path.to_string_lossy().starts_with("tidings:") {
        return Err(CliError::Usage {
            what: "--token-file needs a path, but was given a secret".to_owned(),
            help: "save the secret in a file, or pass it in TIDINGS_CLIENT__TOKEN",
        });
    }
    match Secret::read(&path) {
        Ok(token) => Ok(token.expose().trim_start().to_owned()),
        Err(reason) => Err(CliError::File { path, reason }),
    }
}
