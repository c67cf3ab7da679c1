//! Service instances: processes that run services and have no replica.

use std::fmt;

use serde::{Deserialize, Serialize};

/// An open instance.
///
/// The cluster vouches for `id`, `credential`, `is_revoked`, `address` and `groups`. The other fields are the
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
    /// The version of the program.
    pub version: String,
    /// The name of its machine or pod.
    pub host: String,
    pub pid: u32,
    /// Where its connection comes from: `host:port`, or `HTTP via n1` for a client that this node hosts.
    pub address: String,
    pub state: InstanceState,
    /// When the instance started, RFC 3339.
    pub started_at: Option<String>,
    /// The groups of which it is a member.
    pub groups: Vec<String>,
    /// Its services, including services that have not joined their groups.
    pub services: Vec<InstanceServiceInfo>,
    /// Its latest failed attempt, crash of a worker, or refusal by the cluster.
    pub last_error: Option<String>,
    /// When that error occurred, RFC 3339.
    pub last_error_at: Option<String>,
}

/// The phase of an instance's life.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum InstanceState {
    /// Its `/readyz` fails, or it has not reported to this leader yet.
    #[default]
    Starting,
    Ready,
    /// It finishes its events, and then exits.
    Draining,
    /// It has no link to the leader. After a minute in this state it is closed.
    Lost,
    /// A newer version has sent a state that this version does not know.
    #[serde(other)]
    Unknown,
}

/// One service of an instance.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default)]
pub struct InstanceServiceInfo {
    pub group: String,
    /// The state: `starting`, `running`, `blocked`, `restarting`, `draining` or `stopped`.
    pub state: String,
    /// Why it cannot start, keeps restarting a worker or task, or has stopped.
    pub reason: Option<String>,
}

impl InstanceState {
    /// The name in JSON.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Starting => "starting",
            Self::Ready => "ready",
            Self::Draining => "draining",
            Self::Lost => "lost",
            Self::Unknown => "unknown",
        }
    }
}

impl fmt::Display for InstanceState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}
