//! Finds the unhandled events that a command gives up.
//!
//! A command that names single events, such as a discard of dead letters, loses nothing that its caller has not
//! chosen. Nor does the removal of a broadcast service's group, which has served only one process.

pub(crate) mod queries;
pub(crate) mod table;

use tidings_types::cron::ScheduleChange;
use tidings_types::filter::EventFilters;
use tidings_types::id::{GroupId, TopicId};
use tidings_types::layout::command::Command;
use tidings_types::name::ScheduleName;
use tidings_types::offset::{Offset, TopicOffset};
use tidings_types::retention::Retention;

use crate::state::StateMachine;
use crate::state::groups::table::Group;
use crate::state::losses::table::{Loss, LossCause};

/// The losses that a command causes if it is applied next, and is not refused.
pub(crate) fn of_command(state: &StateMachine, command: &Command) -> Vec<Loss> {
    let found = |group: GroupId| state.groups.get(&group);
    let below = |group, place, cause| {
        Vec::from_iter(found(group).and_then(|it| unsettled(state, it, place, cause)))
    };
    let mut losses = match *command {
        Command::Trim { ref retention } => of_trim(state, retention),
        Command::Seek { group, topic, to, .. } => {
            below(group, TopicOffset::new(topic, to), LossCause::Seek)
        }
        Command::Unsubscribe { group, topic } => {
            below(group, TopicOffset::new(topic, state.topics.end(topic)), LossCause::Unsubscribed)
        }
        Command::RemoveGroup { group } => {
            let shared = found(group).filter(|it| it.name.owner().is_none());
            shared.map(|it| of_group(state, it)).unwrap_or_default()
        }
        Command::ForgetType { group, ref filters, n_unsettled } => vec![Loss {
            group: found(group).map(|it| it.name.clone()),
            source: source_of(filters),
            cause: LossCause::TypeForgotten,
            n_events: n_unsettled,
        }],
        Command::RemoveTopic { topic } => {
            let place = TopicOffset::new(topic, state.topics.end(topic));
            let left = state
                .groups
                .values()
                .filter_map(|it| unsettled(state, it, place, LossCause::Unsubscribed));
            left.chain(scheduled(state, topic)).collect()
        }
        Command::ChangeCron(ScheduleChange::Remove { ref name }) => {
            Vec::from_iter(last_tick(state, name))
        }
        Command::GiveUpEvents { topic, ref offsets } => state.losses().within(topic, offsets),
        _ => Vec::new(),
    };
    losses.retain(|loss| loss.n_events > 0);
    losses
}

/// The type that forgotten filters have in common, or else their topic.
fn source_of(filters: &EventFilters) -> String {
    let Some(first) = filters.first() else { return String::new() };
    let is_one_type = filters.iter().all(|it| it.event_type == first.event_type);
    first.event_type.clone().filter(|_| is_one_type).unwrap_or_else(|| first.topic.to_string())
}

fn of_trim(state: &StateMachine, retention: &Retention) -> Vec<Loss> {
    let expired = state.retention().expired(retention, state.ts_ms);
    let mut losses = Vec::new();
    for group in state.groups.values() {
        for start in group.behind(|topic| Some(expired.get(&topic)?.end)) {
            let drops = state.topics.get(start.topic).is_some_and(|it| it.retention.drops);
            let cause = if drops { LossCause::Overrun } else { LossCause::IdleGroup };
            losses.extend(unsettled(state, group, start, cause));
        }
    }
    losses
}

fn of_group(state: &StateMachine, group: &Group) -> Vec<Loss> {
    let of_topic = |&topic: &TopicId| {
        let end = TopicOffset::new(topic, state.topics.end(topic));
        let mut loss = unsettled(state, group, end, LossCause::GroupRemoved)?;
        loss.n_events += group.dead_letters.stored_of(topic).n_rows;
        loss.n_events += group.dead_letters.n_redriven_from(topic, Offset::ZERO) as u64;
        Some(loss)
    };
    group.subscriptions.keys().chain(group.left_topics.keys()).filter_map(of_topic).collect()
}

/// The unsettled events of a group below `end`. `None` for a copy, because the broker still has its events.
pub(crate) fn unsettled(
    state: &StateMachine,
    group: &Group,
    TopicOffset { topic, offset: end }: TopicOffset,
    cause: LossCause,
) -> Option<Loss> {
    let found = state.topics.get(topic).filter(|it| !it.name.is_copy())?;
    // A credential may keep the group from a topic of its patterns for a while.
    let left = group.left_topics.get(&topic).filter(|_| group.misses(topic, &state.topics));
    let end = end.min(found.end);
    let gaps = left.map_or_else(|| group.unsettled(topic, end), |cursor| cursor.gaps(end));
    let n_events = gaps.iter().map(|range| u64::from(range.len)).sum();
    Some(Loss { group: Some(group.name.clone()), source: found.name.to_string(), cause, n_events })
}

/// The tick that still waits when its schedule is removed.
fn last_tick(state: &StateMachine, name: &ScheduleName) -> Option<Loss> {
    let schedule = state.cron.all().get(name).filter(|it| state.cron().awaits_last_tick(it))?;
    let group = Some(state.groups.get(&schedule.definition.group?)?.name.clone());
    Some(Loss { group, source: name.tick_type(), cause: LossCause::TypeForgotten, n_events: 1 })
}

fn scheduled(state: &StateMachine, topic: TopicId) -> Option<Loss> {
    let source = state.topics.get(topic)?.name.to_string();
    let n_events = state.scheduled().topics().get(&topic)?.n_events;
    Some(Loss { group: None, source, cause: LossCause::TopicRemoved, n_events })
}
