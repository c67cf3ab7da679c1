//! Selects dead letters: by name, by condition, or all.

use tidings_api::DeadLetterReason;
use tidings_types::layout::dead_letter::DeadLetterRow;
use tidings_types::layout::records::{Event, only_event};
use tidings_types::name::TopicName;
use tidings_types::offset::EventPosition;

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
    pub reason: Option<DeadLetterReason>,
    /// Text that the last error must contain.
    pub error: Option<String>,
    /// Earliest time of dead-lettering, in milliseconds of wall time.
    pub since_ms: Option<u64>,
    /// End of the time range (exclusive), in milliseconds of wall time.
    pub until_ms: Option<u64>,
}

impl DeadLetterFilter {
    /// Whether a dead letter meets the conditions besides the topic, which limits the rows that are read.
    pub(super) fn matches(&self, dead_letter: &DeadLetterRow) -> bool {
        let is_kind = |kind: &String| {
            let event = only_event(dead_letter.records.clone());
            event.is_some_and(|event: Event| event.kind() == kind)
        };
        self.reason.as_ref().is_none_or(|reason| *reason == dead_letter.reason.into())
            && self.error.as_ref().is_none_or(|text| dead_letter.message.contains(text))
            && self.since_ms.is_none_or(|since_ms| dead_letter.dead_at_ms >= since_ms)
            && self.until_ms.is_none_or(|until_ms| dead_letter.dead_at_ms < until_ms)
            && self.kind.as_ref().is_none_or(is_kind)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use tidings_types::id::TopicId;
    use tidings_types::layout::command::DeadReason;
    use tidings_types::offset::{LogIndex, Offset};

    use super::*;

    /// Each condition alone must exclude a dead letter, and all conditions together must match a
    /// dead letter.
    #[test]
    fn every_condition_must_hold() {
        let dead_letter = DeadLetterRow {
            topic: TopicId::new(3),
            offset: Offset::new(7),
            reason: DeadReason::Fatal,
            message: "no such address: x@y".to_owned(),
            attempts: 1,
            dead_at_ms: 500,
            added_at: LogIndex::ZERO,
            records: Bytes::new(),
            original: None,
            journal: None,
            steps_discarded_ms: 0,
            is_cancelling: false,
            trace: None,
        };
        let filter = DeadLetterFilter {
            topic: None,
            kind: None,
            reason: Some(DeadLetterReason::Fatal),
            error: Some("address".to_owned()),
            since_ms: Some(500),
            until_ms: Some(501),
        };
        assert!(filter.matches(&dead_letter));
        assert!(DeadLetterFilter::default().matches(&dead_letter));
        for other in [
            DeadLetterFilter { kind: Some("a.v1".to_owned()), ..filter.clone() },
            DeadLetterFilter { reason: Some(DeadLetterReason::Undecodable), ..filter.clone() },
            DeadLetterFilter { error: Some("inbox".to_owned()), ..filter.clone() },
            DeadLetterFilter { since_ms: Some(501), ..filter.clone() },
            DeadLetterFilter { until_ms: Some(500), ..filter },
        ] {
            assert!(!other.matches(&dead_letter), "{other:?}");
        }
    }
}
