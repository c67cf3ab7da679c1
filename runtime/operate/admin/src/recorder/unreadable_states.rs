//! The events of a group that wait because its service cannot read the state of their keys.
//!
//! The replicated state has only the error text of a failure, and not its class. So the leader follows the attempts.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tidings_core::worker_batches::{DeliveryResult, Outcome};
use tidings_types::id::TopicId;
use tidings_types::layout::acks::FailureClass;
use tidings_types::offset::Offset;

/// Earlier attempts are normal during a deploy. This one comes about 3 s after the first.
const ATTEMPT_MIN: u32 = 6;
/// Such an event has an attempt every 5 s. After this silence it has ended in another way, for example as a dead letter.
const SILENCE_MAX: Duration = Duration::from_secs(15);
const EVENTS_MAX: usize = 100;

/// The time and the error of the last attempt of each event. A key has one such event at a time.
#[derive(Clone, Debug, Default)]
pub(crate) struct UnreadableStates(BTreeMap<(TopicId, Offset), (Duration, String)>);

/// The first of these events, and their number.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct UnreadableSummary {
    pub(crate) n_events: u64,
    pub(crate) topic: TopicId,
    pub(crate) offset: Offset,
    pub(crate) error: String,
}

impl UnreadableStates {
    pub(crate) fn record(&mut self, outcomes: &[Outcome], now: Duration) {
        self.0.retain(|_, (at, _)| now < *at + SILENCE_MAX);
        for Outcome { topic, offset, attempt, result, .. } in outcomes {
            if matches!(result, DeliveryResult::NotStarted) {
                continue;
            }
            self.0.remove(&(*topic, *offset));
            if let DeliveryResult::Retry { class: FailureClass::UnreadableState, message, .. } =
                result
                && ATTEMPT_MIN <= *attempt
                && self.0.len() < EVENTS_MAX
            {
                self.0.insert((*topic, *offset), (now, message.clone()));
            }
        }
    }

    pub(crate) fn summary(&self, now: Duration) -> Option<UnreadableSummary> {
        let mut waiting = self.0.iter().filter(|(_, (at, _))| now < *at + SILENCE_MAX);
        let (&(topic, offset), (_, error)) = waiting.next()?;
        let n_events = 1 + waiting.count() as u64;
        Some(UnreadableSummary { n_events, topic, offset, error: error.clone() })
    }
}

#[cfg(test)]
mod tests {
    use tidings_types::offset::GroupEpoch;

    use super::*;

    fn failure(offset: u64, attempt: u32, class: FailureClass) -> Outcome {
        Outcome {
            topic: TopicId::new(1),
            offset: Offset::new(offset),
            epoch: GroupEpoch::FIRST,
            attempt,
            result: DeliveryResult::Retry { after: Duration::ZERO, class, message: String::new() },
            duration: Duration::ZERO,
            change: None,
        }
    }

    /// A deploy must raise no alarm, and an alarm must end also if no attempt tells the leader so.
    #[test]
    fn only_events_that_keep_waiting_are_reported() {
        let (mut states, now) = (UnreadableStates::default(), Duration::ZERO);
        let n_events = |states: &UnreadableStates, at| states.summary(at).map(|it| it.n_events);
        let unreadable = |offset, attempt| failure(offset, attempt, FailureClass::UnreadableState);
        states.record(&[unreadable(0, 5), failure(1, 6, FailureClass::RetryIn)], now);
        assert_eq!(n_events(&states, now), None);
        states.record(&(0..200).map(|offset| unreadable(offset, 6)).collect::<Vec<_>>(), now);
        assert_eq!(n_events(&states, now), Some(100));
        states.record(&[failure(0, 7, FailureClass::Error)], now);
        assert_eq!(n_events(&states, now), Some(99));
        assert_eq!(n_events(&states, now + SILENCE_MAX), None);
    }
}
