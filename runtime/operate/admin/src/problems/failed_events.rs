//! The errors in the problems of paused keys and of retrying events, which a group can have at once.

use tidings_api::{ProblemInfo, ProblemKind};
use tidings_state_machine::StateMachine;
use tidings_types::layout::acks::NextAttempt;
use tidings_types::name::GroupName;

/// The failed events of a group that are searched for an error. The search holds up the PubSub actor.
const SEARCHED_EVENTS_MAX: usize = 10_000;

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
