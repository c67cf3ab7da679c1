//! The events that are [handed over](tidings_types::hand_over), until their clients have them again.

use std::collections::BTreeSet;

use tidings_types::effect::{CommandReply, Effect, Refused};
use tidings_types::hand_over::HandedOverEvent;
use tidings_types::id::GroupId;
use tidings_types::limits::{ALL_HANDED_OVER_MAX, GROUP_HANDED_OVER_MAX};

use crate::state::StateMachine;
use crate::state::groups::table::group_mut;

/// Records the hand-over of those events that are not settled, or are cancelled while their handlers still run. It
/// replaces their earlier hand-overs.
pub(crate) fn hand_over(
    state: &mut StateMachine,
    group: GroupId,
    mut events: Vec<HandedOverEvent>,
    effects: &mut Vec<Effect>,
) -> Result<CommandReply, Refused> {
    let n_everywhere: usize = state.groups.values().map(|it| it.handed_over.len()).sum();
    let found = group_mut(&mut state.groups, group)?;
    let cancelled: BTreeSet<_> = found.cancellations.latest().map(|it| it.event).collect();
    events.retain(|it| {
        cancelled.contains(&it.event)
            || found.check_open(it.event.topic, it.event.offset, &state.topics).is_ok()
    });
    let n_new = events.iter().filter(|it| !found.handed_over.contains_key(&it.event)).count();
    if found.handed_over.len() + n_new > GROUP_HANDED_OVER_MAX
        || n_everywhere + n_new > ALL_HANDED_OVER_MAX
    {
        return Err(Refused::TooManyHandOvers);
    }
    found.handed_over.extend(events.iter().map(|&it| (it.event, it)));
    effects.push(Effect::HandedOver { group, events });
    Ok(CommandReply::Done)
}

/// Ends those hand-overs that no later one has replaced.
pub(crate) fn end_hand_over(
    state: &mut StateMachine,
    group: GroupId,
    events: &[HandedOverEvent],
    effects: &mut Vec<Effect>,
) -> Result<CommandReply, Refused> {
    let handed_over = &mut group_mut(&mut state.groups, group)?.handed_over;
    let mut ended = Vec::new();
    for event in events {
        if handed_over.get(&event.event) == Some(event) {
            handed_over.remove(&event.event);
            ended.push(event.event);
        }
    }
    // No interruption reaches a handler while it is handed over.
    let mut unseen = ended.clone();
    unseen.retain(|&event| state.cancellations().is_unseen(group, event));
    effects.push(Effect::HandOverEnded { group, events: ended });
    if !unseen.is_empty() {
        effects.push(Effect::Cancelling { group, events: unseen });
    }
    Ok(CommandReply::Done)
}

#[cfg(test)]
mod tests {
    use tidings_types::hand_over::ClientKey;
    use tidings_types::layout::command::Command;
    use tidings_types::offset::{Offset, TopicOffset};

    use super::*;
    use crate::support_test::{GROUP, TOPIC, command, with_events};

    fn event(offset: u64, lease: u64) -> HandedOverEvent {
        let event = TopicOffset::new(TOPIC, Offset::new(offset));
        let client = ClientKey::new(None, 7);
        HandedOverEvent { event, key_hash: offset, row_hash: None, client, lease }
    }

    fn hand_over(state: &mut StateMachine, events: &[HandedOverEvent]) -> Result<(), Refused> {
        command(state, Command::HandOver { group: GROUP, events: events.to_vec() }).map(drop)
    }

    fn handed_over(state: &StateMachine) -> Vec<HandedOverEvent> {
        state.groups().handed_over().map(|(_, &event)| event).collect()
    }

    #[test]
    fn a_late_end_spares_the_next_hand_over_of_its_event() {
        let mut state = with_events(2);
        hand_over(&mut state, &[event(0, 1), event(1, 1), event(2, 1)]).unwrap();
        assert_eq!(handed_over(&state), [event(0, 1), event(1, 1)], "the third does not exist");
        hand_over(&mut state, &[event(0, 2)]).unwrap();
        let events = vec![event(0, 1), event(1, 1)];
        command(&mut state, Command::EndHandOver { group: GROUP, events }).unwrap();
        assert_eq!(handed_over(&state), [event(0, 2)]);
    }

    #[test]
    fn a_hand_over_reaches_the_next_leader_but_not_a_restored_cluster() {
        let mut state = with_events(1);
        hand_over(&mut state, &[event(0, 1)]).unwrap();
        let state = StateMachine::decode(&state.encode()).unwrap();
        assert_eq!(state.groups().snapshots().pop().unwrap().handed_over, [event(0, 1)]);
        assert_eq!(handed_over(&state.for_new_cluster("lost", 1, &mut Vec::new())), []);
    }

    #[test]
    fn hand_overs_are_bounded() {
        let n_max = GROUP_HANDED_OVER_MAX as u64;
        let mut state = with_events(n_max as u32 + 1);
        let events: Vec<_> = (0..n_max).map(|offset| event(offset, 1)).collect();
        hand_over(&mut state, &events).unwrap();
        assert_eq!(hand_over(&mut state, &[event(n_max, 1)]), Err(Refused::TooManyHandOvers));
        assert_eq!(hand_over(&mut state, &[event(0, 2)]), Ok(()));
    }
}
