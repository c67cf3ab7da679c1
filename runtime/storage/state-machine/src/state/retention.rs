//! Retention: the commands that trim topics and purge the log.

pub(crate) mod archived_sizes;
mod garbage;
pub(crate) mod purge_points;
pub(crate) mod queries;
#[cfg(test)]
mod retention_test;

use std::collections::BTreeMap;
use std::sync::Arc;

use tidings_types::effect::{CommandReply, Effect, Refused};
use tidings_types::id::{GroupId, TopicId};
use tidings_types::offset::{LogIndex, TopicOffset};
use tidings_types::retention::Retention;

use crate::state::StateMachine;
use crate::state::disk::burst_allowance;
use crate::state::groups::quota::Quota;
use crate::state::groups::table::Group;
use crate::state::retention::queries::Expired;

/// Deletes the events that have expired.
pub(crate) fn trim(state: &mut StateMachine, retention: &Retention, effects: &mut Vec<Effect>) {
    let expired = state.retention().expired(retention, state.ts_ms);
    delete(state, &expired, effects);
}

/// Deletes all events of a topic.
pub(crate) fn trim_all(state: &mut StateMachine, topic: TopicId, effects: &mut Vec<Effect>) {
    let Some(found) = state.topics.get(topic).filter(|found| found.start < found.end) else {
        return;
    };
    let n_events = found.end.since(found.start);
    let all = Expired { end: found.end, n_events, n_bytes: found.spans.n_bytes() };
    delete(state, &BTreeMap::from([(topic, all)]), effects);
}

fn delete(
    state: &mut StateMachine,
    expired: &BTreeMap<TopicId, Expired>,
    effects: &mut Vec<Effect>,
) {
    let StateMachine { groups, topics, quota, .. } = state;
    for (&group, found) in groups.iter_mut() {
        for start in found.behind(|topic| Some(expired.get(&topic)?.end)) {
            lose_events(Arc::make_mut(found), group, start, quota, effects);
        }
    }
    expired.iter().for_each(|(&topic, expired)| topics.move_start(topic, expired.end));
    for (&topic, expired) in expired {
        burst_allowance::repay_burst_allowances(state, topic, expired.n_bytes);
    }
    effects.extend((!expired.is_empty()).then_some(Effect::RetentionChanged));
}

/// Lets replicas delete the log up to a Checkpoint entry.
pub(crate) fn purge(
    state: &mut StateMachine,
    index: LogIndex,
    effects: &mut Vec<Effect>,
) -> Result<CommandReply, Refused> {
    state.purge_points.get(index).ok_or(Refused::NotACheckpoint { index })?;
    assert!(index >= state.purged, "no purge point lies before the last purge");
    state.purged = index;
    state.purge_points.drop_before(index);
    effects.push(Effect::Purge { index });
    Ok(CommandReply::Done)
}

/// Settles the events of a group below the new start of their topic.
fn lose_events(
    found: &mut Group,
    group: GroupId,
    TopicOffset { topic, offset: start }: TopicOffset,
    quota: &mut Quota,
    effects: &mut Vec<Effect>,
) {
    let mut n_events = 0;
    for range in found.unsettled(topic, start) {
        n_events += u64::from(range.len);
        found.settle(topic, range.start..range.start.plus(range.len.into()), quota);
        effects.push(Effect::Settled { group, topic, range, dead: false });
    }
    found.missing_mut(topic).n_deleted += n_events;
    effects.push(Effect::Lost { group, topic, n_events });
}
