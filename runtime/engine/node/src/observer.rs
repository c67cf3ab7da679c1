//! The way in which code outside the node learns of its activity, to keep records for operators.

use std::fmt::Debug;
use std::time::Duration;

use tidings_core::Note;
use tidings_types::event::NewEvent;
use tidings_types::id::GroupId;
use tidings_types::seam::Clock;

/// Is told of the activity of a node, from its first step on. `()` ignores everything.
///
/// The actors call these methods, so the methods must be fast and must not wait.
pub trait Observer: Debug + Send + Sync {
    /// The process has changed its role, applied log entries, or learned how deliveries have ended.
    /// `group_text` gives the name of a group.
    fn note(&self, _note: &Note, _clock: &dyn Clock, _group_text: &dyn Fn(GroupId) -> String) {}

    /// An event is stored that a handler of this group has emitted through an outbox. The time is monotonic.
    fn relayed(&self, _group: GroupId, _event: &NewEvent<'_>, _now: Duration) {}

    /// An incident has happened at this wall time, in milliseconds since 1970.
    fn incident(&self, _at_ms: u64, _kind: IncidentKind, _group: Option<&str>, _message: &str) {}

    /// An incident of the kind [`IncidentKind::Crash`], whose message may quote the events of these keys.
    fn crashed(&self, _at_ms: u64, _group: &str, _message: &str, _key_hashes: &[u64]) {}

    /// Keys were erased. The function gets the hash of a key.
    fn erased(&self, _is_erased: &dyn Fn(u64) -> bool) {}

    /// One write of the log and its sync have taken this long.
    fn synced(&self, _duration: Duration) {}
}

impl Observer for () {}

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
