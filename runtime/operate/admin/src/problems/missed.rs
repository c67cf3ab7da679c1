//! The problems of events that a service passed over, and that its new handler has not got.

use std::collections::BTreeMap;
use std::time::Duration;

use tidings_api::{ProblemInfo, ProblemKind, Severity, printable, shell_quote};
use tidings_state_machine::{MissedEvents, StateMachine};
use tidings_types::name::service_of;
use tidings_types::seam::millis;

use crate::problems::group::BEHIND_MS;
use crate::problems::text::{count, problem};

/// How long after its handler's deploy a missed event is a problem. An operator may not want it delivered.
const SHOWN_FOR: Duration = Duration::from_secs(24 * 3_600);
/// The types that a problem names.
const TYPES_MAX: usize = 3;

/// One problem for each service whose catch-up takes long, at this cluster time.
pub(crate) fn slow_catch_ups(state: &StateMachine, now_ms: u64) -> Vec<ProblemInfo> {
    let mut problems = Vec::new();
    for group in state.passed_over().due_groups() {
        let due = state.passed_over().due(group);
        let n_events = due.iter().map(|events| events.n_events).sum();
        let is_late = due.iter().any(|events| events.since_ms + BEHIND_MS < now_ms);
        let Some((name, _)) = state.groups().topics_of(group) else { continue };
        if n_events == 0 || !is_late {
            continue;
        }
        let name = name.as_str();
        let events = count(n_events, "earlier event", "earlier events");
        problems.push(ProblemInfo {
            detail: format!(
                "{name} passed them over before it had their handler. Once an instance with that handler runs, the \
                 leader searches the log for them. Newer events wait during the search, so that each key stays in order."
            ),
            base_service: Some(service_of(name).0.to_owned()),
            service: Some(name.to_owned()),
            command: format!("tidings service show {}", shell_quote(name)),
            ..problem(Severity::Warning, ProblemKind::Behind, format!("{name} waits for {events}"))
        });
    }
    problems
}

/// One problem for each service and topic with missed events, at this cluster time.
pub(crate) fn missed_events(state: &StateMachine, now_ms: u64) -> Vec<ProblemInfo> {
    let mut by_subscription = BTreeMap::<_, Vec<MissedEvents>>::new();
    for missed in state.passed_over().missed() {
        if now_ms.saturating_sub(missed.since_ms) < millis(SHOWN_FOR) {
            by_subscription.entry((missed.group, missed.of.topic)).or_default().push(missed);
        }
    }
    let problems = by_subscription.into_iter().filter_map(|((group, topic), missed)| {
        let (name, _) = state.groups().topics_of(group)?;
        Some(of_subscription(name.as_str(), state.topic_name(topic)?.shown(), &missed))
    });
    problems.collect()
}

fn of_subscription(name: &str, topic: &str, missed: &[MissedEvents]) -> ProblemInfo {
    let events = count(missed.iter().map(|events| events.n_events).sum(), "event", "events");
    let types = missed.iter().filter_map(|events| events.event_type.as_deref());
    let types: Vec<_> = types.take(TYPES_MAX).map(printable).collect();
    let types = if types.is_empty() { "their types".to_owned() } else { types.join(", ") };
    ProblemInfo {
        detail: format!(
            "{name} passed them over before it had a handler for {types}, and a new handler automatically gets only \
             those of the last hour. The command below delivers them, and repeats no handled event. Those whose key \
             has moved on become dead letters. If you don't need them, this problem clears a day after the deploy."
        ),
        base_service: Some(service_of(name).0.to_owned()),
        service: Some(name.to_owned()),
        command: format!(
            "tidings service seek {} --topic {} --to missed",
            shell_quote(name),
            shell_quote(topic)
        ),
        ..problem(
            Severity::Warning,
            ProblemKind::EventsMissed,
            format!("{name} has missed {events} of {topic}"),
        )
    }
}
