//! The progress of groups, for routes that wait and for the copies of a broker's topics.

use tidings_state::EventState;
use tidings_types::layout::acks::AckRange;
use tidings_types::name::{GroupName, TopicName};
use tidings_types::offset::Offset;

use crate::error::CallError;
use crate::handle::NodeHandle;
use crate::service_registry::ServiceState;

/// Which events of a topic a group has settled.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// The next offset of the topic.
    pub end: Offset,
    /// In ascending order.
    pub unsettled: Vec<AckRange>,
}

impl Progress {
    /// Whether all events below this offset are settled.
    pub fn has_reached(&self, end: Offset) -> bool {
        self.unsettled.first().is_none_or(|first| end <= first.start)
    }

    pub fn is_settled(&self, offset: Offset) -> bool {
        let idx = self.unsettled.partition_point(|range| range.start <= offset);
        let before = idx.checked_sub(1).and_then(|idx| self.unsettled.get(idx));
        offset < self.end && before.is_none_or(|range| range.start.plus(range.len.into()) <= offset)
    }
}

impl NodeHandle {
    /// Whether the group of a service has settled an event, as far as this node knows. For a broadcast
    /// service, that is the group of this node. `None` if the group does not read the topic.
    ///
    /// # Errors
    /// If the node has stopped or does not answer.
    pub async fn is_settled(
        &self,
        service: GroupName,
        (topic, offset): (TopicName, Offset),
    ) -> Result<Option<bool>, CallError> {
        let own = service.on_node(self.shared.identity.node).ok();
        // A service that replays its topics still has the acks of its previous start.
        let is_starting = self.shared.registry.read(|services| {
            let status = own.as_ref().and_then(|own| services.get(own));
            status.is_some_and(|status| status.state == ServiceState::Starting)
        });
        self.inspect(move |core| {
            let state = core.state();
            let group = own.iter().chain([&service]).find_map(|name| state.group(name))?;
            let topic = state.topic_id(&topic)?;
            group.subscriptions.iter().find(|subscription| subscription.topic == topic)?;
            let event_state = state.event_state(group.id, topic, offset);
            Some(!is_starting && matches!(event_state, EventState::Acked | EventState::Dead))
        })
        .await
    }

    /// The progress of groups on topics, all at one moment; `None` if the group does not read the topic.
    ///
    /// # Errors
    /// If the node has stopped or does not answer.
    pub async fn progress(
        &self,
        subscriptions: Vec<(GroupName, TopicName)>,
    ) -> Result<Vec<Option<Progress>>, CallError> {
        self.inspect(move |core| {
            let state = core.state();
            let find = |(group, topic): &(GroupName, TopicName)| {
                let topic = state.topic_id(topic).and_then(|topic| state.topic(topic))?;
                let unsettled = state.unsettled(state.group(group)?.id, topic.id)?;
                Some(Progress { end: topic.end, unsettled })
            };
            subscriptions.iter().map(find).collect()
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn offsets_between_the_ranges_are_settled() {
        let range = |start, len| AckRange { start: Offset::new(start), len };
        let progress = Progress { end: Offset::new(9), unsettled: vec![range(2, 2), range(6, 1)] };
        let settled = (0..11).filter(|offset| progress.is_settled(Offset::new(*offset)));
        assert_eq!(settled.collect::<Vec<_>>(), [0, 1, 4, 5, 7, 8]);
        assert!(progress.has_reached(Offset::new(2)) && !progress.has_reached(Offset::new(3)));
    }
}
