//! The project file, which lists the programs of a system and the number of their instances.
//!
//! `docs/reference/project.md` describes its keys.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs;
use std::num::{NonZeroU16, NonZeroU32};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use serde::Deserialize;
use serde::de::IgnoredAny;
use tidings_config::config::Config;
use tidings_config::key::variable;
use tidings_config::load::{Options, load_from, load_tables};
use tidings_config::quantity::{parse_duration, show_duration};
use tidings_config::text_file;
use tidings_types::credential::{Permissions, TopicPattern};
use tidings_types::id::NodeId;
use tidings_types::limits::{CREDENTIAL_INSTANCES_MAX, DRAIN_TIMEOUT_MAX};
use tidings_types::name::{CredentialName, GroupName};

use crate::daemon::StopSignal;
use crate::error::LaunchError;
use crate::hook::Hook;
use crate::process::NodeCommand;
use crate::ready_check::ReadyCheck;
use crate::secrets::insert_secrets;

/// The file that `tidings up` looks for in the current directory.
pub const DEFAULT_FILE: &str = "tidings.project.toml";
/// The launcher decides these settings of an instance, or they are only for nodes.
const RESERVED_KEYS: [&str; 9] = [
    "connect",
    "credential",
    "credential_file",
    "http.port",
    "http.tls_cert",
    "http.tls_key",
    "node.data_dir",
    "cluster.nodes",
    "instances.listen",
];
/// The operator's tokens, which a service must not inherit.
const TOKEN_KEYS: [&str; 2] = ["http.token", "client.token"];
/// The text that stands for the port of an instance in `command`, `env` and `ready`.
const PORT_PLACEHOLDER: &str = "{port}";
/// The text that stands for the data directory of a dependency in `command` and `env`.
const DATA_PLACEHOLDER: &str = "{data_dir}";
/// The tables of the file that are settings of the nodes.
const NODE_TABLES: [&str; 3] = ["bridge", "outbox", "webhook"];

/// A valid project file.
#[derive(Clone, Debug)]
pub struct Project {
    /// The absolute path of the file.
    pub file: PathBuf,
    /// The number of nodes: 1, 3, 5, 7 or 9. `None` leaves it to the command.
    pub nodes: Option<u16>,
    /// The services, ordered by name.
    pub services: Vec<ProjectService>,
    /// The programs that start first and stop last, such as a database. They are ordered by name.
    pub dependencies: Vec<ProjectService>,
    /// The hook that runs before any program starts.
    pub build: Option<Hook>,
    /// The hook that runs when the dependencies are ready, before the nodes and the services start.
    pub setup: Option<Hook>,
    /// The variables of all programs and commands.
    pub env: BTreeMap<String, String>,
    /// Its bridges, outboxes and webhooks. All other settings have their defaults.
    pub node_settings: Config,
    /// The same settings as environment variables.
    pub node_variables: BTreeMap<String, String>,
    /// The content of the file, with its placeholders.
    text: String,
}

/// One program of a project.
#[derive(Clone, Debug)]
pub struct ProjectService {
    /// The name of the service and of its credential. It has no dot, and is not the name of a node.
    pub name: CredentialName,
    /// An absolute path, or a name that is searched for in `PATH`. It may not exist yet.
    pub program: PathBuf,
    pub arguments: Vec<String>,
    /// The directory of the project file, in which the program starts.
    pub work_dir: PathBuf,
    pub protocol: Protocol,
    pub n_instances: u16,
    pub permissions: Permissions,
    /// Further environment variables.
    pub env: BTreeMap<String, String>,
    /// The HTTP port of instance 1; each further instance adds 1. `None` means free ports.
    pub first_port: Option<u16>,
    /// Whether each instance has a data directory that outlives its process.
    pub has_data_dir: bool,
    /// Whether each instance listens on a port. An instance in Rust always does.
    pub has_port: bool,
    pub probe: Option<Probe>,
    /// Whether a restart tries the new version in an additional instance before it stops any other.
    pub has_surge: bool,
    pub stop_signal: StopSignal,
}

/// The value of `ready`.
#[derive(Clone, Debug, Deserialize)]
#[serde(
    untagged,
    expecting = "`ready` must be a path such as \"/healthz\", or a command as a list"
)]
pub enum Probe {
    /// A GET request to the port of the instance must succeed.
    Path(String),
    /// This command must exit with 0.
    Command(Vec<String>),
}

/// How a program talks to the nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Protocol {
    /// It is built on `Node::from_env()`, and runs as a service instance.
    #[default]
    Instance,
    /// It is a client of the HTTP API.
    Http,
    /// It is a dependency, which knows nothing of the nodes.
    #[serde(skip)]
    None,
}

/// The settings of one instance that the project file does not decide.
#[derive(Clone, Copy, Debug)]
pub struct Placement<'a> {
    /// The nodes: `host:port` of their listeners for instances, or their URLs for a client of the HTTP API.
    pub connect: &'a [String],
    /// The absolute path of the file with the secret.
    pub credential_file: &'a Path,
    /// The HTTP port on 127.0.0.1, if the service has ports.
    pub port: Option<u16>,
    /// An absolute path. It is used only if the service has a data directory.
    pub data_dir: &'a Path,
    pub log: &'a Path,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ProjectFile {
    nodes: Option<u16>,
    #[serde(default)]
    services: BTreeMap<CredentialName, ServiceTable>,
    #[serde(default)]
    dependencies: BTreeMap<CredentialName, DependencyTable>,
    build: Option<String>,
    setup: Option<String>,
    #[serde(default)]
    env: BTreeMap<String, String>,
    #[serde(default, rename = "bridge")]
    _bridge: IgnoredAny,
    #[serde(default, rename = "outbox")]
    _outbox: IgnoredAny,
    #[serde(default, rename = "webhook")]
    _webhook: IgnoredAny,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct DependencyTable {
    command: Vec<String>,
    #[serde(default)]
    env: BTreeMap<String, String>,
    port: Option<NonZeroU16>,
    ready: Option<Probe>,
    #[serde(default)]
    stop_signal: StopSignal,
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct ServiceTable {
    command: Vec<String>,
    #[serde(default)]
    protocol: Protocol,
    instances: Option<u16>,
    #[serde(default)]
    consume: BTreeMap<GroupName, BTreeSet<TopicPattern>>,
    #[serde(default)]
    publish: BTreeSet<TopicPattern>,
    #[serde(default)]
    own: BTreeSet<TopicPattern>,
    publish_rate: Option<NonZeroU32>,
    #[serde(default)]
    env: BTreeMap<String, String>,
    port: Option<u16>,
    #[serde(default)]
    data_dir: bool,
    ready: Option<Probe>,
    surge: Option<bool>,
    drain_timeout: Option<String>,
    #[serde(skip)]
    stop_signal: StopSignal,
}

impl From<DependencyTable> for ServiceTable {
    fn from(DependencyTable { command, env, port, ready, stop_signal }: DependencyTable) -> Self {
        let protocol = Protocol::None;
        let port = port.map(NonZeroU16::get);
        Self { command, protocol, env, port, ready, stop_signal, ..Self::default() }
    }
}

impl ProjectFile {
    /// Returns the file and its text, with each `{NAME.port}` replaced. `ports` replace the ports of the dependencies.
    fn parse(text: &str, ports: &[u16]) -> Result<(Self, String), String> {
        // The parser's own text would quote the broken line, which may hold a secret.
        if let Err(error) = toml::from_str::<toml::Table>(text) {
            let before = text.get(..error.span().map_or(0, |span| span.start)).unwrap_or_default();
            return Err(format!("line {}: {}", before.split('\n').count(), error.message()));
        }
        let parse = |text: &str| -> Result<Self, String> {
            let mut file: Self =
                toml::from_str(text).map_err(|error| error.to_string().trim_end().to_owned())?;
            for (dependency, port) in file.dependencies.values_mut().zip(ports) {
                dependency.port = dependency.port.and(NonZeroU16::new(*port));
            }
            Ok(file)
        };
        let mut filled = text.to_owned();
        for (name, dependency) in parse(text)?.dependencies {
            if let Some(port) = dependency.port {
                filled = filled.replace(&format!("{{{name}.port}}"), &port.to_string());
            }
        }
        let lines = filled.lines().filter(|line| !line.trim_start().starts_with('#'));
        let mut left = lines.filter_map(|line| line.split_once(".port}")?.0.rsplit_once('{'));
        if let Some((_, name)) = left.find(|(before, _)| !before.ends_with('$')) {
            return Err(format!("{{{name}.port}} needs [dependencies.{name}] with a `port`"));
        }
        Ok((parse(&filled)?, filled))
    }
}

impl Project {
    /// Reads and checks a project file. It does not look for the programs.
    ///
    /// # Errors
    /// [`LaunchError::Project`] if the file cannot be read, or with its first mistake.
    pub fn load(path: &Path) -> Result<Self, LaunchError> {
        let read = || {
            let file = std::path::absolute(path)?;
            Ok((text_file::read(&file)?, file))
        };
        read()
            .map_err(|error: std::io::Error| error.to_string())
            .and_then(|(text, file)| Self::parse(&text, file, &[]))
            .map_err(|reason| LaunchError::Project { file: path.to_owned(), reason })
    }

    /// The same project with other ports, one for each dependency, and without its [secrets](Self::with_secrets).
    ///
    /// # Errors
    /// [`LaunchError::Project`] if a service has one of these ports.
    pub fn with_ports(&self, ports: &[u16]) -> Result<Self, LaunchError> {
        Self::parse(&self.text, self.file.clone(), ports)
            .map_err(|reason| LaunchError::Project { file: self.file.clone(), reason })
    }

    /// The same project, with `${env:NAME}` and `${file:PATH}` replaced in the settings of the nodes. Only commands
    /// that give these settings to nodes call it, so the other commands need no secret.
    ///
    /// # Errors
    /// [`LaunchError::Project`] if a variable or a file is missing, or its value makes a setting invalid.
    pub fn with_secrets(mut self) -> Result<Self, LaunchError> {
        let file = self.file.clone();
        let dir = file.parent().expect("an absolute path of a file has a parent");
        let wrong = |reason: String| LaunchError::Project { file: file.clone(), reason };
        let mut variables = Vec::new();
        for (name, value) in &mut self.node_variables {
            *value = insert_secrets(value, dir).map_err(wrong)?;
            variables.push((OsString::from(name.as_str()), OsString::from(value.as_str())));
        }
        let loaded = load_from(&Options::default(), &variables);
        self.node_settings = loaded.map_err(|error| wrong(error.to_string()))?.config;
        Ok(self)
    }

    /// The dependencies, and then the services.
    pub fn programs(&self) -> impl Iterator<Item = &ProjectService> {
        self.dependencies.iter().chain(&self.services)
    }

    /// The service or the dependency with this name.
    ///
    /// # Errors
    /// [`LaunchError::NoService`], which lists the services that exist.
    pub fn service(&self, name: &str) -> Result<&ProjectService, LaunchError> {
        self.programs().find(|service| service.name.as_str() == name).ok_or_else(|| {
            let known: Vec<_> = self.services.iter().map(|it| it.name.as_str()).collect();
            let file = self.file.clone();
            let name = name.to_owned();
            LaunchError::NoService { file, name, known: known.join(", ") }
        })
    }

    fn parse(text: &str, file: PathBuf, ports: &[u16]) -> Result<Self, String> {
        let (tables, filled) = ProjectFile::parse(text, ports)?;
        let ProjectFile { nodes, services, dependencies, build, setup, env, .. } = tables;
        if let Some(name) = dependencies.keys().find(|name| services.contains_key(*name)) {
            return Err(format!("{name} is the name of a service and of a dependency"));
        }
        if let Some(n_nodes) = nodes.filter(|n_nodes| !matches!(n_nodes, 1 | 3 | 5 | 7 | 9)) {
            return Err(format!("`nodes` is {n_nodes}, and must be 1, 3, 5, 7 or 9"));
        }
        let dir = file.parent().expect("an absolute path of a file has a parent");
        let program = |kind: &str, name, mut table: ServiceTable| {
            let place = format!("[{kind}.{name}]");
            table.env = env.clone().into_iter().chain(table.env).collect();
            ProjectService::new(name, table, dir).map_err(|reason| format!("{place}: {reason}"))
        };
        let services = services.into_iter().map(|(name, table)| program("services", name, table));
        let dependencies = dependencies
            .into_iter()
            .map(|(name, table)| program("dependencies", name, table.into()));
        let hook = |key, line| Hook { key, line, work_dir: dir.to_owned(), env: env.clone() };
        let (node_settings, node_variables) = settings_of_nodes(&filled, &file)?;
        let project = Self {
            services: services.collect::<Result<_, _>>()?,
            dependencies: dependencies.collect::<Result<_, _>>()?,
            build: build.map(|line| hook("build", line)),
            setup: setup.map(|line| hook("setup", line)),
            text: text.to_owned(),
            file,
            nodes,
            env,
            node_settings,
            node_variables,
        };
        project.check_ports()?;
        Ok(project)
    }

    fn check_ports(&self) -> Result<(), String> {
        let mut users = BTreeMap::new();
        for service in self.programs() {
            for port in (1..=service.n_instances).filter_map(|number| service.port_of(number)) {
                if let Some(other) = users.insert(port, &service.name) {
                    return Err(format!("{other} and {} both need the port {port}", service.name));
                }
            }
        }
        Ok(())
    }
}

impl ProjectService {
    pub fn is_dependency(&self) -> bool {
        self.protocol == Protocol::None
    }

    /// The HTTP port that the file gives to the instance with this number, which counts from 1.
    pub fn port_of(&self, number: u16) -> Option<u16> {
        self.first_port?.checked_add(number.checked_sub(1)?)
    }

    /// Checks that the service can have this many instances. The error is a sentence for the user.
    pub fn check_count(&self, n_instances: u16) -> Result<(), String> {
        if self.is_dependency() && n_instances > 1 {
            return Err(format!("{} is a dependency, which has only one instance", self.name));
        }
        if usize::from(n_instances) > CREDENTIAL_INSTANCES_MAX {
            let limit = CREDENTIAL_INSTANCES_MAX;
            return Err(format!("{n_instances} instances exceed the limit of {limit}"));
        }
        match self.first_port {
            Some(first) if n_instances > 0 && self.port_of(n_instances).is_none() => {
                Err(format!("there are not enough ports above {first} for {n_instances} instances"))
            }
            _ => Ok(()),
        }
    }

    /// Checks that the program exists and is executable. A name in `PATH` is searched for only at the start.
    ///
    /// # Errors
    /// [`LaunchError::NoServiceProgram`].
    pub fn check_program(&self) -> Result<(), LaunchError> {
        let metadata = fs::metadata(&self.program);
        let is_executable =
            metadata.is_ok_and(|it| it.is_file() && it.permissions().mode() & 0o111 != 0);
        if is_executable || self.program.is_relative() {
            return Ok(());
        }
        let service = self.name.clone();
        let program = self.program.clone();
        Err(LaunchError::NoServiceProgram { service, program })
    }

    /// The command line of one instance. A client of the HTTP API also needs [`Self::with_secret`].
    pub fn command(&self, place: Placement<'_>) -> NodeCommand {
        let with_data = |text: String| {
            if self.is_dependency() {
                text.replace(DATA_PLACEHOLDER, &place.data_dir.to_string_lossy())
            } else {
                text
            }
        };
        let arguments = self.arguments.iter().map(|word| with_data(fill(word, place.port)));
        let mut command = NodeCommand::new(&self.program, arguments, place.log);
        command.work_dir = Some(self.work_dir.clone());
        // The caller's file of settings is meant for nodes.
        command.hidden_variables = vec!["TIDINGS_CONFIG".to_owned()];
        command.hidden_variables.extend(RESERVED_KEYS.into_iter().chain(TOKEN_KEYS).map(variable));
        let variables = self.variables(place.port).into_iter();
        command.variables.extend(variables.map(|(name, value)| (name, with_data(value))));
        if self.is_dependency() {
            return command;
        }
        if self.protocol == Protocol::Http {
            return command.setting("client.server", place.connect.join(","));
        }
        let command = command
            .setting("connect", place.connect.join(","))
            .setting("credential_file", place.credential_file.display())
            .setting("http.port", place.port.unwrap_or_default());
        if self.has_data_dir {
            command.setting("node.data_dir", place.data_dir.display())
        } else {
            command
        }
    }

    /// Gives a client of the HTTP API the secret from this file. Other programs read the file themselves.
    ///
    /// # Errors
    /// [`LaunchError::File`].
    pub fn with_secret(
        &self,
        command: NodeCommand,
        file: &Path,
    ) -> Result<NodeCommand, LaunchError> {
        if self.protocol != Protocol::Http {
            return Ok(command);
        }
        let secret = fs::read_to_string(file).map_err(|error| LaunchError::file(file, error))?;
        Ok(command.setting("client.token", secret.trim()))
    }

    /// The conditions under which the instance with this port is ready.
    pub fn ready_checks(&self, port: Option<u16>) -> Vec<ReadyCheck> {
        let reads_topics = self.permissions.consume.values().any(|topics| !topics.is_empty());
        let membership = match (self.protocol, &self.probe) {
            (Protocol::Instance, _) => port.map(|port| ReadyCheck::Readyz { port }),
            (Protocol::Http, Some(Probe::Command(_))) | (Protocol::None, _) => None,
            (Protocol::Http, _) => {
                reads_topics.then(|| ReadyCheck::Joined { credential: self.name.to_string() })
            }
        };
        let probe = match &self.probe {
            Some(Probe::Command(words)) => Some(ReadyCheck::Command {
                words: words.iter().map(|word| fill(word, port)).collect(),
                work_dir: self.work_dir.clone(),
                env: self.variables(port),
            }),
            Some(Probe::Path(path)) => {
                port.map(|port| ReadyCheck::Get { port, path: path.clone() })
            }
            None if self.protocol != Protocol::Instance => {
                port.map(|port| ReadyCheck::Listens { port })
            }
            None => None,
        };
        let checks: Vec<_> = membership.into_iter().chain(probe).collect();
        if checks.is_empty() { vec![ReadyCheck::Runs] } else { checks }
    }

    fn variables(&self, port: Option<u16>) -> BTreeMap<String, String> {
        let in_variable = port.filter(|_| self.protocol != Protocol::Instance);
        let own = self.env.iter().map(|(name, value)| (name.clone(), fill(value, port)));
        own.chain(in_variable.map(|port| ("PORT".to_owned(), port.to_string()))).collect()
    }

    fn new(name: CredentialName, table: ServiceTable, dir: &Path) -> Result<Self, String> {
        let ServiceTable {
            command,
            protocol,
            instances,
            consume,
            publish,
            own,
            publish_rate,
            mut env,
            port,
            data_dir,
            ready,
            surge,
            drain_timeout,
            stop_signal,
        } = table;
        if let Some(text) = drain_timeout {
            let time = parse_duration(&text).map_err(|why| format!("`drain_timeout`: {why}"))?;
            if time > DRAIN_TIMEOUT_MAX {
                return Err(format!(
                    "`drain_timeout` exceeds {}",
                    show_duration(DRAIN_TIMEOUT_MAX)
                ));
            }
            env.insert(variable("node.drain_timeout"), text);
        }
        if name.as_str().contains('.') || name.as_str().parse::<NodeId>().is_ok() {
            return Err("a service name must not contain a dot or look like n1".to_owned());
        }
        let Some((program, arguments)) = command.split_first().filter(|it| !it.0.is_empty()) else {
            return Err("`command` needs a program, as in [\"target/release/billing\"]".to_owned());
        };
        if let Some(name) = RESERVED_KEYS.map(variable).iter().find(|it| env.contains_key(*it)) {
            return Err(format!("`env` must not set {name}, because tidings sets it"));
        }
        if protocol == Protocol::Http && data_dir {
            return Err("`data_dir` does not apply to the protocol \"http\"".to_owned());
        }
        let has_port = protocol == Protocol::Instance || port.is_some();
        ready.as_ref().map_or(Ok(()), |probe| probe.check(has_port))?;
        if !has_port && arguments.iter().chain(env.values()).any(|it| it.contains(PORT_PLACEHOLDER))
        {
            return Err(format!("{PORT_PLACEHOLDER} needs `port`; 0 chooses free ports"));
        }
        let service = Self {
            name,
            protocol,
            program: if program.contains('/') { dir.join(program) } else { program.into() },
            arguments: arguments.to_vec(),
            work_dir: dir.to_owned(),
            n_instances: instances.unwrap_or(1),
            permissions: Permissions {
                consume,
                publish,
                own,
                publish_rate,
                ..Permissions::default()
            },
            env,
            first_port: port.filter(|port| *port != 0),
            has_data_dir: data_dir,
            has_port,
            probe: ready,
            stop_signal,
            has_surge: surge.unwrap_or(protocol == Protocol::Http),
        };
        service.check_count(service.n_instances)?;
        Ok(service)
    }
}

impl Probe {
    fn check(&self, has_port: bool) -> Result<(), &'static str> {
        let needs_port = match self {
            Self::Path(path) if path.starts_with('/') => true,
            Self::Command(words) if !words.is_empty() => {
                words.iter().any(|it| it.contains(PORT_PLACEHOLDER))
            }
            _ => return Err("`ready` must be a path such as \"/healthz\", or a command as a list"),
        };
        if needs_port && !has_port {
            Err("this `ready` needs `port`; 0 chooses free ports")
        } else {
            Ok(())
        }
    }
}

fn settings_of_nodes(
    text: &str,
    file: &Path,
) -> Result<(Config, BTreeMap<String, String>), String> {
    let (settings, variables) =
        load_tables(text, file, &NODE_TABLES).map_err(|error| error.to_string())?;
    // A variable spells both `-` and `_` as `_`, and a node reads that as `-`.
    let headers = settings.webhooks.values().flat_map(|webhook| webhook.headers.keys());
    let tables = settings.bridges.keys().chain(settings.outboxes.keys());
    let mut names = tables.chain(settings.webhooks.keys()).chain(headers);
    if let Some(name) = names.find(|name| name.contains(['_', '.'])) {
        return Err(format!(
            "the name {name} contains a `_` or a dot, so its table must be in the node settings"
        ));
    }
    Ok((settings, variables))
}

fn fill(text: &str, port: Option<u16>) -> String {
    port.map_or_else(|| text.to_owned(), |port| text.replace(PORT_PLACEHOLDER, &port.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<Project, String> {
        Project::parse(text, "/shop/tidings.project.toml".into(), &[])
    }

    #[test]
    fn a_syntax_error_names_its_line_without_quoting_it() {
        let error = parse("[webhook.crm]\nsecret = \"whsec_sesame\n").unwrap_err();
        assert!(error.starts_with("line 2: ") && !error.contains("sesame"), "{error}");
    }

    #[test]
    fn paths_are_relative_to_the_file() {
        let text = "[services.billing]\ncommand = ['bin/billing', '-v']\nport = 8000\n\
                    [services.mail]\ncommand = ['sh']\ninstances = 0";
        let project = parse(text).unwrap();
        let [billing, mail] = ["billing", "mail"].map(|name| project.service(name).unwrap());
        assert_eq!(billing.program, Path::new("/shop/bin/billing"));
        assert_eq!((billing.n_instances, billing.port_of(3)), (1, Some(8002)));
        assert_eq!((mail.n_instances, mail.port_of(1)), (0, None));
        assert!(billing.check_program().is_err() && mail.check_program().is_ok());
        assert!(project.service("bill").unwrap_err().to_string().contains("billing, mail"));
    }

    #[test]
    fn the_time_to_drain_of_a_service_becomes_its_variable() {
        let with = |time: &str| {
            let general = "[env]\nTIDINGS_NODE__DRAIN_TIMEOUT = '1s'";
            parse(&format!(
                "{general}\n[services.mail]\ncommand = ['sh']\ndrain_timeout = '{time}'"
            ))
        };
        let project = with("20m").unwrap();
        assert_eq!(project.service("mail").unwrap().env["TIDINGS_NODE__DRAIN_TIMEOUT"], "20m");
        assert!(with("soon").unwrap_err().contains("`drain_timeout`"));
        assert!(with("25h").unwrap_err().contains("exceeds"));
    }

    /// `tidings verify` must never reach the database of `tidings up`.
    #[test]
    fn another_port_of_a_dependency_reaches_all_its_users() {
        let text = "setup = 'migrate {db.port}'\nenv = { DB = ':{db.port}', LEVEL = 'info' }\n\
                    [dependencies.db]\ncommand = ['db']\nport = 5433\n\
                    [services.a]\ncommand = ['a']\nenv = { LEVEL = 'debug' }\n\
                    [outbox.a]\nurl = 'postgres://host:{db.port}/a'\n[outbox.b]\nurl_file = 'keys/b'";
        let project = parse(text).unwrap();
        assert_eq!(project.env["DB"], ":5433");
        let moved = project.with_ports(&[99]).unwrap();
        assert_eq!(moved.dependencies[0].first_port, Some(99));
        assert!(moved.services[0].env.values().eq([":99", "debug"]));
        assert!(moved.node_variables.values().eq(["postgres://host:99/a", "/shop/keys/b"]));
        assert_eq!(moved.setup.unwrap().line, "migrate 99");
    }

    #[test]
    fn a_bridge_reaches_the_nodes_with_its_options() {
        let text = "[bridge.orders-in]\nurl = 'kafka://host:9092'\nread = 'a'\ntopic = 'a'\n\
                    options = { 'sasl.mechanism' = 'PLAIN' }";
        let variables = parse(text).unwrap().node_variables;
        assert_eq!(variables["TIDINGS_BRIDGE__ORDERS_IN__URL"], "kafka://host:9092");
        assert_eq!(variables["TIDINGS_BRIDGE__ORDERS_IN__OPTIONS__SASL__MECHANISM"], "PLAIN");
    }

    #[test]
    fn each_mistake_is_named() {
        let service = |rest: &str| format!("[services.a]\ncommand = ['a']\n{rest}");
        for (text, expected) in [
            ("node = 3".to_owned(), "unknown field `node`"),
            ("nodes = 2".to_owned(), "must be 1, 3, 5, 7 or 9"),
            ("[services.a]\ncommand = []".to_owned(), "[services.a]: `command` needs a program"),
            ("[services.n1]\ncommand = ['a']".to_owned(), "look like n1"),
            ("[services.'a.b']\ncommand = ['a']".to_owned(), "must not contain a dot"),
            (service("replicas = 2"), "line 3"),
            (service("[dependencies.a]\ncommand = ['a']"), "of a service and of a dependency"),
            (service("env = { A = '{db.port}' }"), "needs [dependencies.db] with a `port`"),
            (service("[outbox.a]\nulr = ''"), "toml:4: outbox.a.ulr is not a setting"),
            (service("publish = ['Orders']"), "line 3"),
            (service("protocol = 'http'\ndata_dir = true"), "does not apply"),
            (service("protocol = 'http'\nready = '/healthz'"), "needs `port`"),
            (service("protocol = 'http'\nenv = { A = '{port}' }"), "needs `port`"),
            (service("ready = 'healthz'"), "must be a path"),
            (service("ready = 1"), "must be a path"),
            (service("instances = 251"), "limit of 250"),
            (service("instances = 2\nport = 65535"), "not enough ports"),
            (service("env = { TIDINGS_HTTP__PORT = '1' }"), "must not set TIDINGS_HTTP__PORT"),
            (
                service("instances = 2\nport = 80\n[services.b]\ncommand = ['b']\nport = 81"),
                "a and b both need the port 81",
            ),
        ] {
            let error = parse(&text).unwrap_err();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }
}
