//! The incidents of a process, and the interface of the code that records them for operators.

use std::fmt::Debug;

/// Is told of the incidents of a process. `()` ignores them.
///
/// The actors call these methods, so the methods must be fast and must not wait.
pub trait IncidentSink: Debug + Send + Sync {
    /// An incident has happened at this wall time, in milliseconds since 1970.
    fn incident(&self, _at_ms: u64, _kind: IncidentKind, _group: Option<&str>, _message: &str) {}

    /// An incident of the kind [`IncidentKind::Crash`], whose message may quote the events of these keys.
    fn crashed(&self, _at_ms: u64, _group: &str, _message: &str, _key_hashes: &[u64]) {}
}

impl IncidentSink for () {}

/// Something that happens in a node, and that an operator may want to know later.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IncidentKind {
    NodeStarted,
    TailCut,
    Crash,
    ServiceStopped,
    ServiceRestarted,
    DeliveryPaused,
    DeliveryResumed,
    LeaderElected,
    NodeUnreachable,
    NodeReachable,
    InstanceLost,
    EventIsolated,
    EventsMissed,
    BackupNotAudited,
}

impl IncidentKind {
    /// The name in the HTTP API.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::NodeStarted => "node_started",
            Self::TailCut => "tail_cut",
            Self::Crash => "crash",
            Self::ServiceStopped => "service_stopped",
            Self::ServiceRestarted => "service_restarted",
            Self::DeliveryPaused => "delivery_paused",
            Self::DeliveryResumed => "delivery_resumed",
            Self::LeaderElected => "leader_elected",
            Self::NodeUnreachable => "node_unreachable",
            Self::NodeReachable => "node_reachable",
            Self::InstanceLost => "instance_lost",
            Self::EventIsolated => "event_isolated",
            Self::EventsMissed => "events_missed",
            Self::BackupNotAudited => "backup_not_audited",
        }
    }
}
