//! The problems that supervisors report: a service cannot start, keeps restarting, or has stopped.

use tidings_api::{ProblemInfo, ProblemKind, Severity, SupervisorState};

use crate::problems::text::problem;

/// The trouble of a service that reports a reason beside its state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Trouble {
    /// The cluster refuses its group.
    CannotStart,
    /// A child keeps crashing, while some workers handle events.
    Degraded,
    /// A child keeps crashing, and no worker stays up.
    Restarting,
    Stopped,
}

impl Trouble {
    /// The trouble of a service in this state; `None` if the service is being shut down.
    pub(super) fn of(state: &SupervisorState) -> Option<Self> {
        match state {
            SupervisorState::Starting => Some(Self::CannotStart),
            SupervisorState::Running | SupervisorState::Blocked => Some(Self::Degraded),
            SupervisorState::Restarting => Some(Self::Restarting),
            SupervisorState::Stopped => Some(Self::Stopped),
            _ => None,
        }
    }

    /// The problem of a service on `places`, which names nodes or instances.
    pub(super) fn problem(self, service: &str, places: &str, reason: &str) -> ProblemInfo {
        let heals = "It keeps retrying, and recovers automatically once the cause is fixed.";
        let (severity, kind, verb, advice) = match self {
            Self::CannotStart => {
                (Severity::Critical, ProblemKind::CannotStart, "cannot start", heals)
            }
            Self::Degraded => (
                Severity::Error,
                ProblemKind::Restarting,
                "keeps restarting a worker or task",
                heals,
            ),
            Self::Restarting => {
                (Severity::Critical, ProblemKind::Restarting, "keeps restarting", heals)
            }
            Self::Stopped => (
                Severity::Critical,
                ProblemKind::Stopped,
                "has stopped",
                "It stays stopped until you restart it.",
            ),
        };
        ProblemInfo {
            detail: advice.to_owned(),
            error: Some(reason.to_owned()),
            base_service: Some(service.to_owned()),
            command: format!("tidings service tree {service}"),
            ..problem(severity, kind, format!("{service} {verb} on {places}"))
        }
    }
}
