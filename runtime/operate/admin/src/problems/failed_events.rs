//! The problems that depend on single events: stuck work and cancellations, and the errors of paused and retrying events.

use tidings_api::{ProblemInfo, ProblemKind, ServiceInfo, Severity};
use tidings_state_machine::StateMachine;
use tidings_types::layout::acks::NextAttempt;
use tidings_types::name::{GroupName, service_of};

use crate::problems::text::count;

/// The failed events of a group that are searched for an error. The search holds up the PubSub actor.
const SEARCHED_EVENTS_MAX: usize = 10_000;
/// How long work in progress may fail before it is a problem. Other events are dead letters by about then.
const STUCK_MINUTES: u64 = 3;

/// The groups that may have stuck work, and no problem that already says so.
pub(crate) fn may_be_stuck(groups: &[ServiceInfo]) -> Vec<ServiceInfo> {
    let is_retrying = |it: &&ServiceInfo| {
        it.retrying > it.paused_events && !it.is_failing && it.paused_by.is_none()
    };
    groups.iter().filter(is_retrying).cloned().collect()
}

/// The problem of a group whose work in progress keeps failing at the cluster time `now_ms`.
pub(crate) fn stuck_work(
    state: &StateMachine,
    group: &ServiceInfo,
    now_ms: u64,
) -> Option<ProblemInfo> {
    let ServiceInfo { name, base_service, last_error, .. } = group;
    let id = state.group(&GroupName::new(name).ok()?)?.id;
    let since_ms = now_ms.checked_sub(STUCK_MINUTES * 60_000)?;
    let stuck = state.subscriptions().stuck_work(id, since_ms, SEARCHED_EVENTS_MAX)?;
    Some(ProblemInfo {
        severity: Severity::Warning,
        kind: ProblemKind::StuckWork,
        title: format!("{name} cannot finish work in progress"),
        detail: format!(
            "{} been failing for over {STUCK_MINUTES} minutes. Timers, answers and events with steps are retried \
             for a day by default, and block their keys meanwhile. They resume once you fix the cause.",
            count(stuck.n_events, "event has", "events have")
        ),
        // A node that may have missed an erasure shows no error.
        error: last_error.is_some().then_some(stuck.message),
        base_service: Some(base_service.clone()),
        service: Some(name.clone()),
        command: format!("tidings service retrying {name}"),
        ..ProblemInfo::default()
    })
}

/// The problems of the groups whose cancelled events are still unsettled at the wall time `now_ms`.
pub(crate) fn stuck_cancellations(state: &StateMachine, now_ms: u64) -> Vec<ProblemInfo> {
    let since_ms = now_ms.saturating_sub(STUCK_MINUTES * 60_000);
    let mut problems = Vec::new();
    for (name, events) in state.cancellations().cancelling_since(since_ms) {
        let Some(first) = events.first() else { continue };
        let Some(topic) = state.topic_name(first.topic) else { continue };
        let event = format!("{topic}@{}", first.offset);
        problems.push(ProblemInfo {
            severity: Severity::Warning,
            kind: ProblemKind::StuckCancellation,
            title: format!("{name} has not finished a cancellation"),
            detail: format!(
                "{} been cancelling for over {STUCK_MINUTES} minutes. The handler may still be compensating, may keep \
                 failing, or may have caught a step failure and continued. The first is {event}. To stop it without \
                 compensating, see `--force` in `tidings event cancel --help`.",
                count(events.len() as u64, "event has", "events have")
            ),
            base_service: Some(service_of(name.as_str()).0.to_owned()),
            service: Some(name.to_string()),
            command: format!("tidings service work {name}"),
            ..ProblemInfo::default()
        });
    }
    problems
}

/// Gives each of these problems the error of one of its own events, in place of the first error of its group.
pub(crate) fn with_own_errors(
    state: &StateMachine,
    mut problems: Vec<ProblemInfo>,
) -> Vec<ProblemInfo> {
    for problem in &mut problems {
        let is_paused = problem.kind == ProblemKind::PausedKeys;
        // A node that may have missed an erasure shows no error.
        if (is_paused || problem.kind == ProblemKind::Retrying) && problem.error.is_some() {
            let group = problem.service.as_deref();
            problem.error = group.and_then(|group| first_error(state, group, is_paused));
        }
    }
    problems
}

fn first_error(state: &StateMachine, group: &str, is_paused: bool) -> Option<String> {
    let group = state.group(&GroupName::new(group).ok()?)?;
    state
        .subscriptions()
        .failing(group.id)
        .take(SEARCHED_EVENTS_MAX)
        .filter(|event| (event.next == NextAttempt::Paused) == is_paused)
        .map(|event| event.message)
        .find(|message| !message.is_empty())
}
