//! Service instances: processes that run services and have no replica.

use serde::{Deserialize, Serialize};

use crate::open_enum::open_enum;
use crate::supervisors::SupervisorState;

/// An open instance.
///
/// The cluster vouches for `id`, `credential`, `is_revoked`, `address` and `joined_services`. The other fields are the
/// instance's own account, cut in length and without control characters. They are empty until it has reported
/// to the leader.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default)]
pub struct InstanceInfo {
    /// The id of the instance, such as `i7`. A later instance can get the same id.
    pub id: String,
    /// The name of its credential, or `(operator)` for a client over HTTP that has sent no credential.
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
    /// How long it waits for its handlers when it stops, if it has said so.
    #[serde(default)]
    pub drain_timeout_ms: Option<u64>,
    /// Where its connection comes from: `host:port`, or `HTTP via n1` for a client that this node hosts.
    pub address: String,
    pub state: InstanceState,
    /// How long a client has sent nothing, once that exceeds its `lease_ms` although its connection was not closed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub silent_ms: Option<u64>,
    /// When the instance started, RFC 3339.
    pub started_at: Option<String>,
    /// The services that it has joined.
    pub joined_services: Vec<String>,
    /// Its services, including those that have not joined yet.
    pub services: Vec<InstanceServiceInfo>,
    /// Its latest failed attempt, crash of a worker, or refusal by the cluster.
    pub last_error: Option<String>,
    /// When that error occurred, RFC 3339.
    pub last_error_at: Option<String>,
}

open_enum! {
    /// The phase of an instance's life.
    pub enum InstanceState {
        /// Its `/readyz` fails, or it has not reported to this leader yet.
        Starting = "starting",
        Ready = "ready",
        /// It finishes its events, and then exits.
        Draining = "draining",
        /// It has no link to the leader. After a minute in this state it is closed.
        Lost = "lost",
    }
}

open_enum! {
    /// The library with which an instance is written.
    pub enum Language {
        Rust = "rust",
        Python = "python",
        TypeScript = "typescript",
        /// No library of tidings: the program calls the HTTP API itself.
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
