//! Breaker names: which events share a circuit breaker, because they depend on the same systems.
//!
//! The events of one type in one topic share a breaker, and so do the timers with one name. A name
//! that only one key uses, such as `remind-17`, could never open a breaker of its own. So these timers
//! share the breaker of their type.

use std::collections::BTreeMap;

use tidings_types::id::TopicId;
use tidings_types::layout::records::Event;
use tidings_types::limits::{GROUP_TYPES_MAX, TIMER_NAME_BYTES_MAX};
use tidings_types::timer::{FiredTimer, is_timer_type};
use tidings_types::workflow::is_run_command;

/// The maximum number of event types with a breaker of their own. A bridge handles every type, so publishers could
/// otherwise add breakers without a limit.
const TYPES_MAX: usize = GROUP_TYPES_MAX + 1_000;
/// The name of the breaker that further types share.
const OTHER_TYPES: &str = "*";
/// Timer names with a breaker, and also the names that are remembered with their only key.
const TIMER_NAMES_MAX: usize = 1_000;

/// The number of a circuit breaker within one group and one term.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct BreakerId(pub(crate) u16);

/// The names of the circuit breakers of one group.
#[derive(Debug, Default)]
pub(crate) struct BreakerNames {
    names: Vec<String>,
    types: BTreeMap<TopicId, BTreeMap<String, BreakerId>>,
    other_types: Option<BreakerId>,
    timers: BTreeMap<String, BreakerId>,
    /// The latest timer names without a breaker, each with the hash of its key.
    timers_of_one_key: BTreeMap<String, u64>,
}

impl BreakerNames {
    /// The breaker of an event, if it has one yet.
    pub(crate) fn find(&self, topic: TopicId, event: &Event) -> Option<BreakerId> {
        let of_timer = timer_name(event).and_then(|name| self.timers.get(&name).copied());
        of_timer.or_else(|| self.of_type(topic, event))
    }

    /// The breaker of an event that has succeeded. A type has none before its first failure.
    pub(crate) fn of_success(&mut self, topic: TopicId, event: &Event) -> Option<BreakerId> {
        self.note_timer(event).or_else(|| self.of_type(topic, event))
    }

    /// The breaker of an event that has failed.
    pub(crate) fn of_failure(&mut self, topic: TopicId, event: &Event) -> BreakerId {
        if let Some(id) = self.of_success(topic, event) {
            return id;
        }
        if self.names.len() - self.timers.len() >= TYPES_MAX {
            let id = self.add(OTHER_TYPES.to_owned());
            return *self.other_types.insert(id);
        }
        let id = self.add(event.kind().to_owned());
        self.types.entry(topic).or_default().insert(event.kind().to_owned(), id);
        id
    }

    /// The name for operators: the type, and after a colon the name of a timer.
    pub(crate) fn name(&self, id: BreakerId) -> &str {
        self.names.get(usize::from(id.0)).expect("every number was issued by this table")
    }

    fn of_type(&self, topic: TopicId, event: &Event) -> Option<BreakerId> {
        let own = self.types.get(&topic).and_then(|types| types.get(event.kind()));
        own.copied().or(self.other_types)
    }

    /// Returns the breaker of a timer's name, which it gets with its second key.
    fn note_timer(&mut self, event: &Event) -> Option<BreakerId> {
        let name = timer_name(event)?;
        if self.timers.contains_key(&name) || self.timers.len() >= TIMER_NAMES_MAX {
            return self.timers.get(&name).copied();
        }
        if self.timers_of_one_key.len() >= TIMER_NAMES_MAX {
            self.timers_of_one_key.clear();
        }
        let earlier = self.timers_of_one_key.insert(name.clone(), event.key_hash);
        earlier.filter(|&key_hash| key_hash != event.key_hash)?;
        let id = self.add(format!("{}:{name}", event.kind()));
        self.timers.insert(name, id);
        Some(id)
    }

    fn add(&mut self, name: String) -> BreakerId {
        let id = u16::try_from(self.names.len()).expect("a group's breakers are bounded");
        self.names.push(name);
        BreakerId(id)
    }
}

fn timer_name(event: &Event) -> Option<String> {
    if !is_timer_type(event.kind()) {
        return None;
    }
    let FiredTimer { name, .. } = serde_json::from_slice(event.payload()).ok()?;
    // Every cancellation has a new name, so they would use up the breakers.
    (name.len() <= TIMER_NAME_BYTES_MAX && !is_run_command(&name)).then_some(name)
}

#[cfg(test)]
mod tests {
    use tidings_types::event::{NewEvent, TIMER_TYPE};
    use tidings_types::layout::records::{Records, single_event};

    use super::*;

    const TOPIC: TopicId = TopicId::new(1);

    fn event(kind: &str, key: &str, name: &str) -> Event {
        let timer = FiredTimer { key: key.to_owned(), name: name.to_owned(), due_ms: 0, token: 0 };
        let key = key.as_bytes();
        let payload = &serde_json::to_vec(&timer).unwrap();
        let event = NewEvent { id: "e", kind, key, time_ms: 0, headers: b"", payload };
        Records::parse(single_event(TOPIC, &event)).unwrap().events().next().unwrap().unwrap()
    }

    #[test]
    fn one_type_has_a_breaker_in_each_topic() {
        let mut names = BreakerNames::default();
        let event = event("a.v1", "ann", "");
        let id = names.of_failure(TOPIC, &event);
        assert_eq!(names.of_success(TOPIC, &event), Some(id));
        assert_eq!(names.of_success(TopicId::new(2), &event), None);
    }

    #[test]
    fn invented_types_and_timer_names_share_breakers_beyond_the_limits() {
        let mut names = BreakerNames::default();
        for name in (0..2 * TYPES_MAX).map(|number| number.to_string()) {
            for (kind, key) in [(TIMER_TYPE, "ann"), (TIMER_TYPE, "ben"), (&name, "ann")] {
                let event = event(kind, key, &name);
                assert_eq!(Some(names.of_failure(TOPIC, &event)), names.find(TOPIC, &event));
            }
        }
        assert_eq!(names.names.len(), TYPES_MAX + 1 + TIMER_NAMES_MAX);
    }
}
