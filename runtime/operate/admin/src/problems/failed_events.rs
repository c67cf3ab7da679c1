//! The problems that depend on single events: stuck work and cancellations, and the errors of paused and retrying events.

use tidings_actors::status::bridge::bridge_name;
use tidings_api::{ProblemInfo, ProblemKind, ServiceInfo, Severity};
use tidings_state_machine::{RetryingEventView, StateMachine};
use tidings_types::layout::acks::NextAttempt;
use tidings_types::name::{GroupName, service_of};
use tidings_types::offset::TopicOffset;

use crate::problems::text::count;

/// The failed events of a group that are searched for an error. The search holds up the PubSub actor.
const SEARCHED_EVENTS_MAX: usize = 10_000;
/// How long an event may fail, or be cancelling, before it is a problem.
const STUCK_MINUTES: u64 = 3;

/// The groups that may have stuck work, and no problem that already says so. Bridges report their own failures.
pub(crate) fn may_be_stuck(groups: &[ServiceInfo]) -> Vec<ServiceInfo> {
    let is_retrying = |group: &&ServiceInfo| {
        group.retrying > group.paused_events
            && !group.is_failing
            && group.paused_by.is_none()
            && bridge_name(&group.name).is_none()
    };
    groups.iter().filter(is_retrying).cloned().collect()
}

/// The problem of a group whose events keep failing at the cluster time `now_ms`.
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
        title: format!("{name} has events that keep failing"),
        detail: format!(
            "{} been failing for over {STUCK_MINUTES} minutes. Each one blocks its key, and is retried for a day by \
             default. They resume once you fix the cause.{}",
            count(stuck.n_events, "event has", "events have"),
            skip_advice(state, name, stuck.first)
        ),
        // A node that may have missed an erasure shows no error.
        error: last_error.is_some().then_some(stuck.message),
        base_service: Some(base_service.clone()),
        service: Some(name.clone()),
        command: format!("tidings service retrying {name}"),
        ..ProblemInfo::default()
    })
}

/// The sentence with the command that gives up one failed event. It is empty for a topic at a broker, where the position
/// that users know is only in the event itself.
fn skip_advice(state: &StateMachine, group: &str, event: TopicOffset) -> String {
    match state.topic_name(event.topic) {
        Some(topic) if !topic.is_copy() => format!(
            " To give up on the first one and unblock its key, run `tidings service dead-letter {group} {topic}@{} \
             --reason skipped`.",
            event.offset
        ),
        _ => String::new(),
    }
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

/// Gives each of these problems the error of one of its own events, in place of the first error of its group. Paused
/// keys also get the command that skips that event.
pub(crate) fn with_own_errors(
    state: &StateMachine,
    mut problems: Vec<ProblemInfo>,
) -> Vec<ProblemInfo> {
    for problem in &mut problems {
        let is_paused = problem.kind == ProblemKind::PausedKeys;
        if !is_paused && problem.kind != ProblemKind::Retrying {
            continue;
        }
        let Some(group) = &problem.service else { continue };
        let first = first_failed(state, group, is_paused);
        if is_paused && let Some(event) = &first {
            let event = TopicOffset::new(event.topic, event.offset);
            problem.detail += &skip_advice(state, group, event);
        }
        // A node that may have missed an erasure shows no error.
        if problem.error.is_some() {
            problem.error = first.map(|event| event.message);
        }
    }
    problems
}

/// The first paused or retrying event that has an error text.
fn first_failed(state: &StateMachine, group: &str, is_paused: bool) -> Option<RetryingEventView> {
    let group = state.group(&GroupName::new(group).ok()?)?;
    let mut failed = state.subscriptions().failing(group.id).take(SEARCHED_EVENTS_MAX);
    failed
        .find(|event| (event.next == NextAttempt::Paused) == is_paused && !event.message.is_empty())
}
