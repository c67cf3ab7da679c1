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
    StepsUnreached,
}

impl From<IncidentKind> for tidings_api::IncidentKind {
    fn from(kind: IncidentKind) -> Self {
        match kind {
            IncidentKind::NodeStarted => Self::NodeStarted,
            IncidentKind::TailCut => Self::TailCut,
            IncidentKind::Crash => Self::Crash,
            IncidentKind::ServiceStopped => Self::ServiceStopped,
            IncidentKind::ServiceRestarted => Self::ServiceRestarted,
            IncidentKind::DeliveryPaused => Self::DeliveryPaused,
            IncidentKind::DeliveryResumed => Self::DeliveryResumed,
            IncidentKind::LeaderElected => Self::LeaderElected,
            IncidentKind::NodeUnreachable => Self::NodeUnreachable,
            IncidentKind::NodeReachable => Self::NodeReachable,
            IncidentKind::InstanceLost => Self::InstanceLost,
            IncidentKind::EventIsolated => Self::EventIsolated,
            IncidentKind::EventsMissed => Self::EventsMissed,
            IncidentKind::BackupNotAudited => Self::BackupNotAudited,
            IncidentKind::StepsUnreached => Self::StepsUnreached,
        }
    }
}
