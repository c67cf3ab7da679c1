//! Replays: the seek command, and the limits on [replay marks](marks) and exceptions.

pub(crate) mod marks;
pub(crate) mod queries;
#[cfg(test)]
mod replay_model_test;
#[cfg(test)]
mod replay_test;

use std::sync::Arc;

use tidings_types::effect::{Effect, Refused};
use tidings_types::id::GroupId;
use tidings_types::layout::command::ReplayEmits;
use tidings_types::layout::dead_letter::DeadLetterCount;
use tidings_types::limits::{ALL_EXCEPTION_RANGES_MAX, ALL_REPLAY_MARKS_MAX};
use tidings_types::offset::TopicOffset;

use crate::state::groups::table::group_mut;
use crate::state::subscriptions::subscription::Subscription;
use crate::state::{StateMachine, dead_letters};

pub(crate) fn seek(
    state: &mut StateMachine,
    group: GroupId,
    to: TopicOffset,
    count: DeadLetterCount,
    emits: ReplayEmits,
    effects: &mut Vec<Effect>,
) -> Result<(), Refused> {
    state.replays().n_silent_after_seek(group, to, emits).map_err(|_| Refused::AppliesTwice)?;
    let StateMachine { groups, topics, quota, applied, ts_ms, .. } = state;
    let found = group_mut(groups, group)?;
    let totals = found.dead_letters.check_count(to, count)?;
    found.seek(to, emits, topics, quota)?;
    found.idle_since_ms = *ts_ms;
    let rows = &mut found.dead_letters;
    effects.extend(dead_letters::forget_from(group, rows, to, totals, *applied));
    effects.push(Effect::SeekApplied(found.snapshot(group, topics)));
    Ok(())
}

/// If all subscriptions together have too many marks, cuts the largest of them to an equal quota. The events whose marks
/// are forgotten emit again.
pub(crate) fn limit_replay_marks(state: &mut StateMachine) {
    limit_subscriptions(
        state,
        ALL_REPLAY_MARKS_MAX,
        |subscription| subscription.marks.n_marks(),
        |subscription, quota| subscription.marks.shrink_to(quota),
    );
}

/// The same for exceptions. Forgotten outcomes read as unknown.
pub(crate) fn limit_exceptions(state: &mut StateMachine) {
    limit_subscriptions(
        state,
        ALL_EXCEPTION_RANGES_MAX,
        |subscription| subscription.exceptions.n_ranges(),
        |subscription, quota| subscription.exceptions.shrink_to(quota),
    );
}

fn limit_subscriptions(
    state: &mut StateMachine,
    total_max: usize,
    size_of: fn(&Subscription) -> usize,
    shrink: fn(&mut Subscription, usize),
) {
    let subscriptions = state.groups.values().flat_map(|group| group.subscriptions.values());
    let sizes = subscriptions.map(size_of).filter(|&size| size > 0);
    let Some(quota) = largest_quota(sizes.collect(), total_max) else { return };
    for group in state.groups.values_mut() {
        if group.subscriptions.values().any(|subscription| size_of(subscription) > quota) {
            for subscription in Arc::make_mut(group).subscriptions.values_mut() {
                shrink(subscription, quota);
            }
        }
    }
}

/// The largest size to which the larger ones of these sizes can be cut so that all fit; `None` if they fit uncut.
fn largest_quota(mut sizes: Vec<usize>, mut capacity: usize) -> Option<usize> {
    sizes.sort_unstable();
    for (n_smaller, &size) in sizes.iter().enumerate() {
        let quota = capacity / (sizes.len() - n_smaller);
        if size > quota {
            return Some(quota);
        }
        capacity -= size;
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_subscriptions_leave_their_capacity_to_the_large_ones() {
        assert_eq!(largest_quota(vec![90, 1, 90, 1], 100), Some(49));
        assert_eq!(largest_quota(vec![97, 1, 1, 1], 100), None);
    }
}
