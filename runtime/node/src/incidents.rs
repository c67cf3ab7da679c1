//! The newest incidents that this process has noticed.

use std::collections::VecDeque;
use std::sync::{Mutex, PoisonError};

use tidings_types::layout::acks::cut_message;

use tidings_api::{IncidentInfo, time_text};

const INCIDENTS_MAX: usize = 200;
/// An incident that repeats within this time is noted once: a handler can panic thousands of times a
/// second.
const REPEAT_AFTER_MS: u64 = 10_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum IncidentKind {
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
}

impl IncidentKind {
    const fn as_str(self) -> &'static str {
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
        }
    }
}

/// A ring in memory, which is lost on restart. All of them are also logged.
#[derive(Debug, Default)]
pub(crate) struct Incidents {
    ring: Mutex<VecDeque<Incident>>,
}

#[derive(Debug)]
struct Incident {
    at_ms: u64,
    kind: IncidentKind,
    group: Option<String>,
    message: String,
}

impl Incidents {
    pub(crate) fn add(&self, at_ms: u64, kind: IncidentKind, group: Option<&str>, message: String) {
        // A panic cannot leave the ring half-changed, so a poisoned lock is safe to use.
        let mut ring = self.ring.lock().unwrap_or_else(PoisonError::into_inner);
        let mut newest = ring.iter().rev().take_while(|it| at_ms < it.at_ms + REPEAT_AFTER_MS);
        let is_repeated = |it: &Incident| (it.kind, it.group.as_deref()) == (kind, group);
        if kind == IncidentKind::Crash && newest.any(is_repeated) {
            return;
        }
        if ring.len() == INCIDENTS_MAX {
            ring.pop_front();
        }
        // A panic can quote a whole payload.
        let (group, message) = (group.map(str::to_owned), cut_message(&message).to_owned());
        ring.push_back(Incident { at_ms, kind, group, message });
    }

    /// The incidents of this node, the newest one first.
    pub(crate) fn list(&self, node: &str) -> Vec<IncidentInfo> {
        let ring = self.ring.lock().unwrap_or_else(PoisonError::into_inner);
        let info = |incident: &Incident| IncidentInfo {
            time: time_text(incident.at_ms),
            kind: incident.kind.as_str().to_owned(),
            node: node.to_owned(),
            group: incident.group.clone(),
            message: incident.message.clone(),
        };
        ring.iter().rev().map(info).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_crashes_do_not_push_out_other_incidents() {
        let incidents = Incidents::default();
        incidents.add(0, IncidentKind::LeaderElected, None, "n1 leads".to_owned());
        for n in 0..1_000 {
            incidents.add(n, IncidentKind::Crash, Some("mail"), format!("crash {n}"));
        }
        incidents.add(1_000, IncidentKind::Crash, Some("users"), "another group".to_owned());
        let messages = || {
            let list = incidents.list("n1").into_iter();
            list.map(|incident| incident.message).collect::<Vec<_>>()
        };
        assert_eq!(messages(), ["another group", "crash 0", "n1 leads"]);
        incidents.add(20_000, IncidentKind::Crash, Some("mail"), "later".to_owned());
        assert_eq!(messages(), ["later", "another group", "crash 0", "n1 leads"]);
    }
}
