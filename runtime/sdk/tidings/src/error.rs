//! Errors from starting and running a node.

use std::fmt;
use std::io;
use std::path::PathBuf;

use thiserror::Error;
use tidings_actors::instance::handle::InstanceHandle;
use tidings_actors::instance::{BadSecret, Refusal};
use tidings_config::error::ConfigError;
use tidings_types::retry::RetryClass;

use crate::service::PlanError;

pub use tidings_actors::status::failure::ServiceFailure;

/// Result of starting or running a node; the return type of `main`.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Why a node could not start or stop cleanly.
#[derive(Error)]
#[non_exhaustive]
pub enum Error {
    /// The configuration is invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// A service's plan is invalid.
    #[error(transparent)]
    Plan(#[from] PlanError),
    /// The node could not start.
    #[cfg(feature = "server")]
    #[error(transparent)]
    Start(#[from] tidings_node::lifecycle::StartError),
    /// The program is not configured as an instance, and cannot run as a node without the `server` feature.
    #[error(
        "this program contains no node: set TIDINGS_CONNECT and TIDINGS_CREDENTIAL to run it as an \
         instance, as `tidings up` does, or enable the `server` feature of the tidings crate"
    )]
    NoServer,
    /// The instance could not start.
    #[error(transparent)]
    Instance(#[from] tidings_actors::instance::StartError),
    /// The `credential` setting is invalid.
    #[error("TIDINGS_CREDENTIAL: {0}")]
    Credential(#[source] BadSecret),
    /// The cluster no longer accepts this instance: its credential is revoked, it was unreachable for a minute, or the
    /// cluster was restored. Its unfinished events go to other instances.
    #[error(transparent)]
    Refused(Refusal),
    /// A service failed in a way that only a new process can recover from.
    #[error(transparent)]
    Service(ServiceFailure),
    /// The HTTP address cannot be used.
    #[error(transparent)]
    Http(#[from] tidings_http::server::BindError),
    /// The URL of a database is invalid.
    #[cfg(feature = "postgres")]
    #[error(transparent)]
    Postgres(#[from] crate::postgres::Error),
    /// The `log.level` setting is invalid.
    #[error("log.level: {0}")]
    LogLevel(String),
    /// The `OTEL_*` variables ask for spans that cannot be exported. The string gives the reason.
    #[error("cannot export spans with these OTEL_* variables: {0}")]
    Tracing(String),
    /// The `log.handlers` socket cannot be used.
    #[error("cannot connect to log.handlers {}: {source}", socket.display())]
    Handlers {
        /// The socket.
        socket: PathBuf,
        /// The system's error.
        source: io::Error,
    },
    /// A configured bridge, outbox or webhook cannot run in this program.
    #[error("{table}: {reason}")]
    Bridge {
        /// Its table in the configuration, such as `webhook.crm`.
        table: String,
        /// Why it cannot run.
        reason: String,
    },
    /// The broker that stores topics, or that connects the cells, cannot be used.
    #[error("broker: {reason}")]
    Broker {
        /// Why not.
        reason: String,
    },
    /// The process cannot receive signals.
    #[error("cannot listen for signals: {0}")]
    Signals(#[source] io::Error),
}

impl Error {
    /// Waits until the cluster refuses an instance for good, or one of its services fails.
    pub(crate) async fn wait_for_fatal(instance: &InstanceHandle) -> Self {
        tokio::select! {
            refusal = instance.refusal() => Self::Refused(refusal),
            failure = instance.service_failure() => Self::Service(failure),
        }
    }

    /// Whether a node has not started because it contradicts its cluster, so that a restart cannot help.
    pub(crate) fn contradicts_cluster(&self) -> bool {
        #[cfg(feature = "server")]
        if let Self::Start(error) = self {
            return error.contradicts_cluster();
        }
        false
    }

    /// Whether starting again can succeed: only once the reported problem is fixed. No acknowledged event is lost.
    pub const fn retry(&self) -> RetryClass {
        match self {
            Self::Config(_)
            | Self::Plan(_)
            | Self::NoServer
            | Self::Credential(_)
            | Self::LogLevel(_)
            | Self::Tracing(_)
            | Self::Bridge { .. }
            | Self::Broker { .. } => RetryClass::Never,
            _ => RetryClass::AfterRefresh,
        }
    }
}

/// Prints the message like `Display`, because Rust prints `Debug` when `main` returns an error.
impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
