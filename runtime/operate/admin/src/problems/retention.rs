//! Problems with retention: a group that holds back expired events, and a group that has missed deleted events.

use tidings_api::{IncidentInfo, ProblemInfo, ProblemKind, ServiceInfo, ServiceState, Severity};
use tidings_config::quantity::show_rounded_size;
use tidings_state_machine::HeldBack;
use tidings_types::limits::SEGMENT_BYTES;

use crate::problems::text::{count, problem};

/// The problem of a group that holds back retention. `topic` is the name of the topic whose events `group` holds back.
pub(crate) fn held_back(held: &HeldBack, topic: &str, group: &ServiceInfo) -> ProblemInfo {
    let name = &group.name;
    let event = format!("{topic}@{}", held.floor);
    let n_events = count(held.n_events, "expired event", "expired events");
    let severity = if held.n_bytes < SEGMENT_BYTES { Severity::Notice } else { Severity::Warning };
    let holding = ProblemInfo {
        detail: format!(
            "{name} has not settled {event}, so {n_events} ({}) cannot be deleted. Other topics are not affected.",
            show_rounded_size(held.n_bytes)
        ),
        base_service: Some(group.base_service.clone()),
        service: Some(name.clone()),
        command: format!("tidings event show {event}"),
        ..problem(
            severity,
            ProblemKind::RetentionHeldBack,
            format!("{name} holds back the retention of {topic}"),
        )
    };
    if group.state != ServiceState::NotRunning {
        return holding;
    }
    // Nothing but an operator ends this, however few the events are.
    ProblemInfo {
        severity: Severity::Warning,
        detail: format!(
            "{} The service is not running, so {topic} grows until its disk quota stops publishers. Start the \
             service, or remove it if it is gone for good.",
            holding.detail
        ),
        command: format!("tidings service rm {name} --dry-run"),
        ..holding
    }
}

/// The incident of a group that has started after deleted events.
pub(crate) fn missed(incident: IncidentInfo, group: &ServiceInfo) -> ProblemInfo {
    ProblemInfo {
        detail: format!(
            "{}. If it builds its state from all events, that state is incomplete: keep the topic with \
             `tidings topic set TOPIC --age forever`, and do not compact it.",
            incident.message
        ),
        since: Some(incident.time),
        base_service: Some(group.base_service.clone()),
        service: Some(group.name.clone()),
        command: "tidings topic ls".to_owned(),
        ..problem(
            Severity::Notice,
            ProblemKind::EventsMissed,
            format!("{} has started after deleted events", group.name),
        )
    }
}
