//! Selects dead letters: all, some by position, or all that match a filter.

use bytes::Bytes;
use tidings_state::{DeadLetterView, StateMachine};
use tidings_types::id::{GroupId, TopicId};
use tidings_types::layout::records::{Event, Records};
use tidings_types::name::TopicName;
use tidings_types::offset::EventPosition;

use crate::broker_topics::shown_position;
use crate::handle::topic_of;

/// Selects dead letters of one group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DeadLetterSelection {
    /// All dead letters of the group.
    All,
    /// The dead letters of these events.
    These(Vec<(TopicName, EventPosition)>),
    /// The dead letters that match a filter.
    Where(DeadLetterFilter),
}

/// Conditions for dead letters, all of which must hold. `None` matches every dead letter.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeadLetterFilter {
    /// Topic of the event.
    pub topic: Option<TopicName>,
    /// Type of the event.
    pub kind: Option<String>,
    /// Reason of the dead letter, such as `fatal`.
    pub reason: Option<String>,
    /// Text that the last error must contain.
    pub error: Option<String>,
    /// Earliest time of dead-lettering, in milliseconds of wall time.
    pub since_ms: Option<u64>,
    /// End of the time range (exclusive), in milliseconds of wall time.
    pub until_ms: Option<u64>,
}

impl DeadLetterFilter {
    /// Whether a dead letter matches. `topic` is the id of [`Self::topic`], if that topic exists.
    pub(super) fn matches(&self, dead_letter: &DeadLetterView, topic: Option<TopicId>) -> bool {
        let is_kind = |kind: &String| {
            let event = only_event(dead_letter.records.clone());
            event.is_some_and(|event: Event| event.kind() == kind)
        };
        (self.topic.is_none() || topic == Some(dead_letter.topic))
            && self.reason.as_ref().is_none_or(|reason| dead_letter.reason.as_str() == reason)
            && self.error.as_ref().is_none_or(|text| dead_letter.message.contains(text))
            && self.since_ms.is_none_or(|since_ms| since_ms <= dead_letter.dead_at_ms)
            && self.until_ms.is_none_or(|until_ms| dead_letter.dead_at_ms < until_ms)
            && self.kind.as_ref().is_none_or(is_kind)
    }

    /// The matching dead letters of a group, by topic and offset.
    pub(super) fn of<'a>(
        &'a self,
        state: &'a StateMachine,
        group: GroupId,
    ) -> impl Iterator<Item = &'a DeadLetterView> {
        let topic = self.topic.as_ref().and_then(|topic| topic_of(state, group, topic));
        state.dead_letters(group).filter(move |dead_letter| self.matches(dead_letter, topic))
    }
}

/// The topic and position by which users identify a dead letter. An event at a broker can be a dead
/// letter twice, if it was read twice; its position then refers to the older dead letter.
pub(super) fn locate(
    state: &StateMachine,
    dead_letter: &DeadLetterView,
) -> (TopicId, EventPosition) {
    let &DeadLetterView { topic, offset, .. } = dead_letter;
    let copy = state.topic(topic).filter(|topic| topic.name.copied().is_some());
    let event = copy.and_then(|_| only_event(dead_letter.records.clone()));
    (topic, shown_position(offset, event.as_ref()))
}

/// Decodes the single event of a dead letter.
pub(super) fn only_event(records: Bytes) -> Option<Event> {
    Records::parse(records).ok()?.events().next()?.ok()
}

#[cfg(test)]
mod tests {
    use tidings_types::layout::command::DeadReason;
    use tidings_types::offset::Offset;

    use super::*;

    /// Each condition alone must exclude a dead letter, and all conditions together must match a
    /// dead letter.
    #[test]
    fn every_condition_must_hold() {
        let dead_letter = DeadLetterView {
            topic: TopicId::new(3),
            offset: Offset::new(7),
            reason: DeadReason::Fatal,
            message: "no such address: x@y".to_owned(),
            attempts: 1,
            dead_at_ms: 500,
            records: Bytes::new(),
        };
        let filter = DeadLetterFilter {
            topic: Some(TopicName::new("users").unwrap()),
            kind: None,
            reason: Some("fatal".to_owned()),
            error: Some("address".to_owned()),
            since_ms: Some(500),
            until_ms: Some(501),
        };
        assert!(filter.matches(&dead_letter, Some(TopicId::new(3))));
        assert!(DeadLetterFilter::default().matches(&dead_letter, None));
        assert!(!filter.matches(&dead_letter, None), "the topic does not exist");
        assert!(!filter.matches(&dead_letter, Some(TopicId::new(4))));
        for other in [
            DeadLetterFilter { kind: Some("a.v1".to_owned()), ..filter.clone() },
            DeadLetterFilter { reason: Some("undecodable".to_owned()), ..filter.clone() },
            DeadLetterFilter { error: Some("inbox".to_owned()), ..filter.clone() },
            DeadLetterFilter { since_ms: Some(501), ..filter.clone() },
            DeadLetterFilter { until_ms: Some(500), ..filter },
        ] {
            assert!(!other.matches(&dead_letter, Some(TopicId::new(3))), "{other:?}");
        }
    }
}
