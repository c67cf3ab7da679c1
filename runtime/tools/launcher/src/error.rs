//! Why nodes or instances could not be started, signalled or stopped.

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::Duration;

use rustix::process::Pid;
use thiserror::Error;
use tidings_client::ClientError;
use tidings_config::error::ConfigError;
use tidings_link::cluster::certs::CertsError;
use tidings_types::id::NodeId;
use tidings_types::name::CredentialName;

use crate::name::{InstanceName, ProcessName};

/// A failure of the launcher. `dir` is the directory of the cluster.
#[derive(Debug, Error)]
pub enum LaunchError {
    #[error("{}: {reason}", path.display())]
    File { path: PathBuf, reason: String },
    /// The settings of a node are invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error(transparent)]
    Certificates(#[from] CertsError),
    /// A node did not report its status.
    #[error(transparent)]
    Client(#[from] ClientError),
    #[error("there is no program `{program}`")]
    NoProgram { program: String },
    #[error("process {pid} runs a node with the data in {}", data_dir.display())]
    DataInUse { pid: Pid, data_dir: PathBuf },
    #[error("{} belongs to a cluster of release c044f262", data_dir.display())]
    NeedsMigration { data_dir: PathBuf },
    #[error("not enough ports above {first} for {n_nodes} nodes")]
    TooFewPorts { first: u16, n_nodes: u16 },
    #[error("port {port} cannot be used: {cause}")]
    PortInUse { port: u16, cause: io::Error },
    #[error("found too few free ports in {searched:?}")]
    NoFreePorts { searched: Range<u16> },
    #[error("cannot signal {name} (process {pid}): {cause}")]
    NotSignalled { name: ProcessName, pid: Pid, cause: io::Error },
    #[error("{name} is still running {waited:?} after SIGKILL, as process {pid}")]
    NotKilled { name: ProcessName, pid: Pid, waited: Duration },
    #[error("{name} exited, but a process that it started still has {} open", log.display())]
    ChildLeft { name: ProcessName, log: PathBuf },
    /// `log` has the last lines of the node's log, each after a line break.
    #[error("{node} did not start: `{program}` ended with {status}{log}")]
    NotStarted { dir: PathBuf, node: NodeId, program: String, status: ExitStatus, log: String },
    #[error("{node} is not ready after {waited:?}: {reason}")]
    NotReady { dir: PathBuf, node: NodeId, waited: Duration, reason: String },
    #[error("the new nodes have not received the whole log after {waited:?}")]
    NotVoting { waited: Duration },
    /// The project file cannot be read, or has a mistake.
    #[error("{}: {reason}", file.display())]
    Project { file: PathBuf, reason: String },
    #[error("{} has no service {name}; its services are: {known}", file.display())]
    NoService { file: PathBuf, name: String, known: String },
    #[error("the service {service} has no executable program `{}`", program.display())]
    NoServiceProgram { service: CredentialName, program: PathBuf },
    #[error("the {key} command `{line}` {reason}")]
    HookFailed { key: &'static str, line: String, reason: String },
    #[error("{instance} cannot use port {port}: {cause}")]
    InstancePortInUse { instance: InstanceName, port: u16, cause: io::Error },
    /// `status` is `None` if another command has started the process.
    #[error(
        "{instance} ended{} before it was ready{log}",
        status.map(|status| format!(" with {status}")).unwrap_or_default()
    )]
    InstanceEnded { dir: PathBuf, instance: InstanceName, status: Option<ExitStatus>, log: String },
    /// The cluster has refused one of its groups.
    #[error("{instance} was rejected and has been stopped: {reason}")]
    InstanceRefused { dir: PathBuf, instance: InstanceName, reason: String },
    #[error("{instance} is not ready {reason}{log}")]
    InstanceNotReady { dir: PathBuf, instance: InstanceName, reason: String, log: String },
    #[error("the new version failed, and the old instances keep running: {cause}")]
    SurgeFailed { log: PathBuf, cause: Box<Self> },
}

impl LaunchError {
    pub(crate) fn file(path: &Path, error: impl ToString) -> Self {
        Self::File { path: path.to_owned(), reason: error.to_string() }
    }
}
