//! The events of a group that wait without a limit, because their state is unreadable or full, or a system is unavailable.
//!
//! The replicated state has only the error text of a failure, and not its class. So the leader follows the attempts.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tidings_core::worker_batches::{Attempt, DeliveryResult, Outcomes};
use tidings_types::erasure::ERASED_TEXT;
use tidings_types::id::TopicId;
use tidings_types::layout::acks::FailureClass;
use tidings_types::offset::{Offset, TopicOffset};

/// The most events that are followed for each cause.
const EVENTS_MAX: usize = 100;

/// When the events that wait for one cause are reported.
struct Rule {
    class: FailureClass,
    attempt_min: u32,
    /// The silence after which an event has ended in another way, for example as a dead letter.
    silence_max: Duration,
}

/// The rule for events whose state is unreadable. Earlier attempts are normal during a deploy. The sixth comes about 3
/// s after the first, and later ones every 5 s.
const UNREADABLE: Rule = Rule {
    class: FailureClass::UnreadableState,
    attempt_min: 6,
    silence_max: Duration::from_secs(15),
};
/// The rule for events that wait for an unavailable system. A first attempt may only have met a stale connection. An
/// attempt can take long to find that a system is down.
const UNAVAILABLE: Rule =
    Rule { class: FailureClass::Unavailable, attempt_min: 2, silence_max: Duration::from_secs(60) };
/// The rule for events whose asks don't fit into the service's state.
const STATE_FULL: Rule = Rule { class: FailureClass::StateFull, ..UNAVAILABLE };

#[derive(Clone, Debug, Default)]
pub(crate) struct WaitingEvents {
    pub(crate) unreadable: LastAttempts,
    pub(crate) unavailable: LastAttempts,
    pub(crate) state_full: LastAttempts,
}

/// For each event, the time until which its last attempt counts, and its error. A key has one such event at a time.
#[derive(Clone, Debug, Default)]
pub(crate) struct LastAttempts(BTreeMap<TopicOffset, (Duration, String)>);

/// The first of these events, and their number.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WaitingSummary {
    pub(crate) n_events: u64,
    pub(crate) topic: TopicId,
    pub(crate) offset: Offset,
    pub(crate) error: String,
}

impl WaitingEvents {
    pub(crate) fn record(&mut self, outcomes: &Outcomes, now: Duration) {
        self.unreadable.record(&UNREADABLE, outcomes, now);
        self.unavailable.record(&UNAVAILABLE, outcomes, now);
        self.state_full.record(&STATE_FULL, outcomes, now);
    }

    /// Replaces all error texts, which may quote erased keys. The next attempt of an event brings its text back.
    pub(crate) fn forget_error_texts(&mut self) {
        for (_, error) in self.unreadable.0.values_mut().chain(self.unavailable.0.values_mut()) {
            *error = ERASED_TEXT.to_owned();
        }
    }
}

impl LastAttempts {
    fn record(&mut self, rule: &Rule, outcomes: &Outcomes, now: Duration) {
        self.0.retain(|_, (until, _)| now < *until);
        if self.0.is_empty() && outcomes.exceptions().len() == 0 {
            return;
        }
        for Attempt { event, number, result, .. } in outcomes.attempts() {
            if matches!(result, DeliveryResult::NotStarted | DeliveryResult::Checkpoint) {
                continue;
            }
            self.0.remove(&event);
            if let DeliveryResult::Retry { class, message, .. } = result
                && *class == rule.class
                && number >= rule.attempt_min
                && self.0.len() < EVENTS_MAX
            {
                self.0.insert(event, (now + rule.silence_max, message.clone()));
            }
        }
    }

    pub(crate) fn summary(&self, now: Duration) -> Option<WaitingSummary> {
        let mut waiting = self.0.iter().filter(|(_, (until, _))| now < *until);
        let (&TopicOffset { topic, offset }, (_, error)) = waiting.next()?;
        let n_events = 1 + waiting.count() as u64;
        Some(WaitingSummary { n_events, topic, offset, error: error.clone() })
    }
}

#[cfg(test)]
mod tests {
    use tidings_core::worker_batches::Outcome;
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
        let mut states = WaitingEvents::default();
        let now = Duration::ZERO;
        let n_events =
            |states: &WaitingEvents, at| states.unreadable.summary(at).map(|it| it.n_events);
        let unreadable = |offset, attempt| failure(offset, attempt, FailureClass::UnreadableState);
        states.record(
            &Outcomes::listed(vec![unreadable(0, 5), failure(1, 6, FailureClass::RetryIn)]),
            now,
        );
        assert_eq!(n_events(&states, now), None);
        states.record(&(0..200).map(|offset| unreadable(offset, 6)).collect(), now);
        assert_eq!(n_events(&states, now), Some(100));
        states.record(&Outcomes::listed(vec![failure(0, 7, FailureClass::Error)]), now);
        assert_eq!(n_events(&states, now), Some(99));
        assert_eq!(n_events(&states, now + UNREADABLE.silence_max), None);
    }
}
