//! The results of many events of a topic in each group, for a list of events.
//!
//! It says less than a delivery history, and so needs only a few lookups for each group.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tidings_api::{DeliveryState, EventResultsInfo, ServiceResultInfo, SettledAs};
use tidings_node::storage::reader::StoredEvent;
use tidings_state_machine::{EventState, GroupView, StateMachine};
use tidings_types::id::{GroupId, TopicId};
use tidings_types::name::{TopicName, service_of};
use tidings_types::offset::{EventPosition, Offset};

use crate::dead_letters::rows::Scope;
use crate::error::FindError;
use crate::events::delivery_history::{Deliveries, delivery_state, settled_as};

/// The states of some events in one group, as the log has them.
struct GroupStates {
    group: GroupView,
    states: Vec<(Offset, EventState)>,
    /// Valid for the settled events only.
    outcomes: BTreeMap<Offset, SettledAs>,
    has_workflows: bool,
}

impl Deliveries<'_> {
    /// The result of each of these events in each group that subscribes to the topic, by offset.
    ///
    /// # Errors
    /// If the topic does not exist or is at a broker, the store cannot be read, or the node does not reply.
    pub async fn results(
        self,
        topic: &TopicName,
        offsets: BTreeSet<Offset>,
    ) -> Result<Vec<EventResultsInfo>, FindError> {
        let topic = self.reader.topic(topic).await?.id;
        let events = Arc::new(self.reader.stored_events_at(topic, &offsets).await?);
        let shared = Arc::clone(&events);
        let mut results: BTreeMap<_, _> = offsets.iter().map(|&it| (it, Vec::new())).collect();
        let wanted = offsets.clone();
        let groups =
            self.node.read_state(move |state| group_states(state, topic, &wanted, &shared)).await?;
        for GroupStates { group, states, mut outcomes, has_workflows } in groups {
            let dead = self.dead_among(&group, topic, &offsets).await?;
            let has_unsettled = states.iter().any(|(_, state)| *state != EventState::Settled);
            let running = if has_unsettled {
                self.running_in(group.id, topic).await?
            } else {
                BTreeSet::new()
            };
            for (offset, event_state) in states {
                let state = match event_state {
                    EventState::Settled if dead.contains(&offset) => DeliveryState::Dead,
                    EventState::Settled => DeliveryState::Settled,
                    _ if running.contains(&offset) => DeliveryState::Running,
                    _ => delivery_state(&event_state),
                };
                // An event that is no longer retained has no outcome.
                let how = outcomes.remove(&offset).unwrap_or(SettledAs::Unknown);
                let mut run_status = None;
                if has_workflows
                    && state == DeliveryState::Settled
                    && how == SettledAs::Handled
                    && let Some(event) = events.iter().find(|it| it.offset == offset)
                {
                    run_status = self.admin.runs().started_by(group.id, event).await;
                }
                results.entry(offset).or_default().push(ServiceResultInfo {
                    service: group.name.to_string(),
                    base_service: service_of(group.name.as_str()).0.to_owned(),
                    settled_as: (state == DeliveryState::Settled).then_some(how),
                    run_status,
                    state,
                });
            }
        }
        let results = results.into_iter();
        Ok(results
            .map(|(offset, groups)| EventResultsInfo { offset: offset.get(), services: groups })
            .collect())
    }

    async fn running_in(
        self,
        group: GroupId,
        topic: TopicId,
    ) -> Result<BTreeSet<Offset>, FindError> {
        let in_flight = self.reports.in_flight(group).await?.into_iter();
        let running = in_flight.filter(|it| it.is_running && it.event.topic == topic);
        Ok(running.map(|it| it.event.offset).collect())
    }

    /// The offsets among these whose events are dead letters of a group.
    async fn dead_among(
        self,
        group: &GroupView,
        topic: TopicId,
        offsets: &BTreeSet<Offset>,
    ) -> Result<BTreeSet<Offset>, FindError> {
        let mut dead = BTreeSet::new();
        if group.n_dead == 0 {
            return Ok(dead);
        }
        let positions = offsets.iter().map(|&it| (topic, EventPosition::from(it))).collect();
        let scope = Scope::Positions(Arc::new(positions));
        let mut after = None;
        loop {
            let chunk = self.admin.dead_letters().read_chunk(group.id, &scope, after).await?;
            dead.extend(chunk.rows.iter().map(|row| row.offset));
            after = chunk.next;
            if after.is_none() {
                return Ok(dead);
            }
        }
    }
}

fn group_states(
    state: &StateMachine,
    topic: TopicId,
    offsets: &BTreeSet<Offset>,
    events: &[StoredEvent],
) -> Vec<GroupStates> {
    let of_group = |id| {
        Some(GroupStates {
            group: state.group_by_id(id)?,
            has_workflows: state.groups().has_workflows(id),
            states: offsets
                .iter()
                .map(|&it| (it, state.subscriptions().event_state(id, topic, it)))
                .collect(),
            outcomes: events
                .iter()
                .map(|event| (event.offset, settled_as(state, id, event)))
                .collect(),
        })
    };
    state.topics().readers(topic).filter_map(of_group).collect()
}
