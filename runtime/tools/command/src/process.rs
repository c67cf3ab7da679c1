//! Shared by all commands that run a node: runtime, logging, readiness and shutdown.

use std::future::Future;
use std::time::{Duration, Instant};

use tidings::node::Running;
use tidings::{Error, Node};
use tidings_admin::NodeInternals;
use tidings_config::config::{Config, LogConfig};
use tidings_config::error::{ConfigError, ConfigProblem};
use tidings_config::load::Loaded;
use tidings_link::cluster::LinkError;
use tidings_log::OpenError;
use tidings_node::lifecycle::StartError;
use tidings_types::version::UnknownVersion;

use crate::error::CliError;

/// How long a node may take to become ready.
const READY_TIMEOUT: Duration = Duration::from_secs(30);
const READY_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Runs a command that starts a node; its services run on this runtime's threads.
pub fn run(command: impl Future<Output = Result<(), CliError>>) -> Result<(), CliError> {
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    runtime.block_on(command)
}

/// Sends log lines to standard error, at this level unless the configuration sets one.
pub fn start_logging(loaded: &Loaded, level_else: &str) -> Result<(), CliError> {
    let LogConfig { level, format, .. } = &loaded.config.log;
    let origin = loaded.origin("log.level");
    let is_set = origin != tidings_config::origin::Origin::Default;
    let directives = if is_set { level.as_str() } else { level_else };
    tidings::logging::start(directives, *format).map_err(|reason| {
        let key = "log.level".to_owned();
        CliError::Config(ConfigProblem::BadValue { origin, key, reason }.into())
    })
}

/// Starts a node, waits until it is ready, and reports how long that took.
pub async fn start(node: Node) -> Result<(Running, Duration), CliError> {
    let began = Instant::now();
    let running = node.start().await.map_err(not_started)?;
    if tokio::time::timeout(READY_TIMEOUT, ready(&running)).await.is_err() {
        let checks = running.admin().health().checks();
        let failed = checks.into_iter().find(|check| !check.ok).map(|check| check.detail);
        let detail = failed.unwrap_or_default();
        running.stop().await;
        return Err(CliError::Node {
            exit: 1,
            code: "T0607",
            what: format!("node is not ready after {READY_TIMEOUT:?}: {detail}"),
            help: "see its log; --log-level debug shows more".to_owned(),
        });
    }
    Ok((running, began.elapsed()))
}

/// Waits until the node is ready.
pub async fn ready(running: &Running) {
    while running.admin().health().checks().iter().any(|check| !check.ok) {
        tokio::time::sleep(READY_POLL_INTERVAL).await;
    }
}

/// URL of a node on this machine.
pub fn url(running: &Running) -> String {
    running.url()
}

/// A configuration with which client commands reach this node.
pub fn client_config(config: &Config, running: &Running) -> Config {
    let mut config = config.clone();
    config.client.server = url(running);
    config
}

/// The error, with advice, for a node that could not start.
pub fn not_started(error: Error) -> CliError {
    let what = error.to_string();
    let (exit, code, help) = match error {
        Error::Config(error) => return CliError::Config(error),
        Error::Start(StartError::Open(OpenError::InUse { .. })) => (
            ConfigError::EXIT,
            "T0107",
            "stop that process, or choose another directory with --data",
        ),
        Error::Start(StartError::Open(OpenError::MustBeReplaced { .. })) => (
            ConfigError::EXIT,
            "T0108",
            "`tidings node add`, start the new node, then `tidings node replace NODE --with NEW`",
        ),
        Error::Start(StartError::Open(OpenError::Version(UnknownVersion::MigratableDirectory))) => {
            (ConfigError::EXIT, "T0108", "docs/operations/migrate.md has all steps, also for cells")
        }
        Error::Start(error) if error.is_of_other_version() => {
            (ConfigError::EXIT, "T0108", "keep the directory, and start the release that wrote it")
        }
        Error::Start(StartError::Open(_) | StartError::Replica(_)) => (
            ConfigError::EXIT,
            "T0108",
            "run `tidings node check DIR`, or choose another directory with --data",
        ),
        Error::Start(StartError::NoClusterSettings { .. }) => (
            ConfigError::EXIT,
            "T0115",
            "start it with its cluster's settings: `tidings serve --config FILE`",
        ),
        Error::Start(StartError::Cell(_)) => {
            (ConfigError::EXIT, "T0114", "docs/operations/cells.md explains the settings")
        }
        Error::Start(StartError::StoredHere { .. }) => {
            (ConfigError::EXIT, "T0114", "choose a new directory with --data")
        }
        Error::Start(StartError::Link(LinkError::Certs(_))) => (
            ConfigError::EXIT,
            "T0111",
            "`tidings node certs create` creates certificates, `tidings node certs show` checks them",
        ),
        Error::Start(StartError::Link(LinkError::Listen { .. })) => {
            (1, "T0112", "stop the process that uses the port, or change cluster.nodes everywhere")
        }
        Error::Bridge { .. } | Error::Broker { .. } => (
            ConfigError::EXIT,
            "T0113",
            "docs/recipes/bridges.md, docs/recipes/outbox.md and docs/recipes/webhooks.md explain the settings and the features",
        ),
        Error::Tracing(_) => {
            (ConfigError::EXIT, "T0110", "docs/recipes/tracing.md explains the variables")
        }
        Error::Http(error) if error.is_configuration() => {
            (ConfigError::EXIT, error.code(), "run `tidings config show` to see where it was set")
        }
        Error::Http(error) => {
            (1, error.code(), "choose another port with --port, or stop the process that uses it")
        }
        _ => (1, "T0110", "see its log; --log-level debug shows more"),
    };
    CliError::Node { exit, code, what, help: help.to_owned() }
}
