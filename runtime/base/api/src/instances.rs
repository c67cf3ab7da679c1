//! Service instances: processes that run services and have no replica.

use serde::{Deserialize, Serialize};

use crate::open_enum::open_enum;
use crate::supervisors::SupervisorState;

/// An open instance.
///
/// The cluster vouches for `id`, `credential`, `is_revoked`, `address` and `joined_services`. The other fields are
/// self-reported, truncated and stripped of control characters. They are empty until the instance reports to the
/// leader.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default)]
pub struct InstanceInfo {
    /// The instance ID, such as `i7`. A later instance may reuse it.
    pub id: String,
    /// Its credential's name, or `(operator)` for an HTTP client that sent no credential.
    pub credential: String,
    /// Whether its credential was revoked.
    pub is_revoked: bool,
    /// The name of its executable.
    pub program: String,
    pub language: Language,
    /// The version of the program.
    pub version: String,
    /// The name of its machine or pod.
    pub host: String,
    pub pid: u32,
    /// How long it waits for its handlers at shutdown, if reported.
    #[serde(default)]
    pub drain_timeout_ms: Option<u64>,
    /// Where its connection comes from: `host:port`, or `HTTP via n1` for a client that this node hosts.
    pub address: String,
    pub state: InstanceState,
    /// How long a client has been silent, once that exceeds its `lease_ms` while its connection is still open.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub silent_ms: Option<u64>,
    /// The running nodes that a Rust instance cannot reach. It cannot work while one of them is the leader.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unreached_nodes: Vec<String>,
    /// When the instance started, RFC 3339.
    pub started_at: Option<String>,
    /// The services that it has joined.
    pub joined_services: Vec<String>,
    /// Its services, including those that have not joined yet.
    pub services: Vec<InstanceServiceInfo>,
    /// Its latest failed attempt, worker crash, or rejection by the cluster.
    pub last_error: Option<String>,
    /// When that error occurred, RFC 3339.
    pub last_error_at: Option<String>,
}

open_enum! {
    /// An instance's lifecycle phase.
    pub enum InstanceState {
        /// Its `/readyz` fails, or it has not reported to this leader yet.
        Starting = "starting",
        Ready = "ready",
        /// It is finishing its events before it exits.
        Draining = "draining",
        /// It has no link to the leader. After a minute in this state it is closed.
        Lost = "lost",
    }
}

open_enum! {
    /// The library that an instance uses.
    pub enum Language {
        Rust = "rust",
        Python = "python",
        TypeScript = "typescript",
        /// No library: the program calls the HTTP API directly.
        Http = "http",
    }
}

/// One service of an instance.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default)]
pub struct InstanceServiceInfo {
    pub service: String,
    pub state: SupervisorState,
    /// Why it cannot start, keeps restarting a worker or task, or has stopped.
    pub reason: Option<String>,
}
