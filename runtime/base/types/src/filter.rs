//! Event filters: the topics and the type that a handler takes.

use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::ask::is_answers_type;
use crate::credential::TopicPattern;
use crate::event::{
    EXPIRY_TYPE, is_keyed_type, is_timer_type, kind_without_version, original_type,
};
use crate::id::TypeHash;
use crate::limits::{GROUP_PATTERNS_MAX, GROUP_TYPES_MAX, ID_BYTES_MAX};

/// Stands for the type of a catch-all wherever people read or write one.
pub const ANY_TYPE: &str = "*";

/// The events of a handler, such as `order.paid.v1` in `orders.*`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct EventFilter {
    pub topic: TopicPattern,
    /// The event type with its version. `None` is a *catch-all*, which takes every type.
    pub event_type: Option<String>,
}

/// A set of filters. They are sorted by type, with prefixes before names, so that an event needs only binary searches
/// and a look at the few prefixes of its type.
///
/// Topics are given as for [`TopicPattern::includes`].
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(from = "Vec<EventFilter>")]
pub struct EventFilters(Vec<EventFilter>);

/// Whether only tidings makes the events of this type, in the timer topic or the keyed topic of their service.
pub fn is_internal_type(kind: &str) -> bool {
    is_timer_type(kind) || kind == EXPIRY_TYPE || is_answers_type(kind) || is_keyed_type(kind)
}

impl EventFilter {
    /// A filter for a type in the topics of a pattern. [`ANY_TYPE`] makes a catch-all.
    pub fn new(topic: TopicPattern, event_type: &str) -> Self {
        Self { topic, event_type: (event_type != ANY_TYPE).then(|| event_type.to_owned()) }
    }

    /// A type in all topics where it belongs.
    pub fn of_type(event_type: &str) -> Self {
        let topic = if is_keyed_type(event_type) {
            TopicPattern::keyed_copies()
        } else if is_internal_type(event_type) {
            TopicPattern::timers()
        } else {
            TopicPattern::all()
        };
        Self::new(topic, event_type)
    }

    /// The ticks of one schedule of a service, by their type.
    pub fn of_ticks(tick_type: &str) -> Self {
        Self::new(TopicPattern::ticks(), tick_type)
    }

    /// The type, or [`ANY_TYPE`].
    pub fn kind(&self) -> &str {
        self.event_type.as_deref().unwrap_or(ANY_TYPE)
    }

    /// The order in a set of filters: by type, then prefixes before names, and then by topic.
    fn compare(&self, other: &Self) -> Ordering {
        self.event_type
            .cmp(&other.event_type)
            .then_with(|| self.is_for_name().cmp(&other.is_for_name()))
            .then_with(|| self.topic.as_str().cmp(other.topic.as_str()))
    }

    fn is_for_name(&self) -> bool {
        self.topic.prefix().is_none() && !self.topic.is_internal()
    }
}

impl fmt::Display for EventFilter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} in {}", self.event_type.as_deref().unwrap_or("every type"), self.topic)
    }
}

impl EventFilters {
    /// Whether a handler has `key_by`.
    pub fn has_keyed_copies(&self) -> bool {
        self.iter().any(|filter| is_keyed_type(filter.kind()))
    }

    /// Whether a handler with `key_by` takes events of this topic.
    pub fn has_keyed_copies_of(&self, topic: &str) -> bool {
        let mut copied = self.iter().filter(|filter| is_keyed_type(filter.kind()));
        copied.any(|filter| self.find_with(topic, Some(original_type(filter.kind()))).is_some())
    }

    /// The filter that takes an event. A filter with its type comes before a catch-all.
    pub fn find(&self, topic: &str, event_type: &str) -> Option<&EventFilter> {
        self.find_with(topic, Some(event_type)).or_else(|| self.find_with(topic, None))
    }

    /// As [`Self::find`], but it visits every filter.
    pub fn find_by_hash(&self, topic: &str, type_hash: TypeHash) -> Option<&EventFilter> {
        // The catch-alls come first, so the search runs backwards.
        self.iter().rfind(|filter| {
            filter.topic.includes(topic)
                && filter.event_type.as_deref().is_none_or(|kind| TypeHash::of(kind) == type_hash)
        })
    }

    pub fn matches(&self, topic: &str, event_type: &str) -> bool {
        self.find(topic, event_type).is_some()
    }

    /// Whether one of these filters takes all events of `other`.
    pub fn covers(&self, other: &EventFilter) -> bool {
        self.matches(other.topic.as_str(), other.kind())
    }

    /// The filters with this type, in any topic. `None` gives the catch-alls.
    pub fn with_type(&self, event_type: Option<&str>) -> &[EventFilter] {
        let later = self.starting_at(event_type);
        later.split_at(later.partition_point(|it| it.event_type.as_deref() == event_type)).0
    }

    /// A filter with this type or with another version of it, in any topic.
    pub fn find_related(&self, event_type: &str) -> Option<&EventFilter> {
        let base = kind_without_version(event_type);
        let later = self.starting_at(Some(base)).iter();
        let mut similar = later.take_while(|it| it.kind().starts_with(base));
        similar.find(|it| kind_without_version(it.kind()) == base)
    }

    #[must_use]
    pub fn select(&self, is_selected: impl Fn(&EventFilter) -> bool) -> Self {
        Self(self.iter().filter(|it| is_selected(it)).cloned().collect())
    }

    pub fn position(&self, filter: &EventFilter) -> Option<usize> {
        self.0.binary_search_by(|it| it.compare(filter)).ok()
    }

    /// The topics that are prefixes.
    pub fn patterns(&self) -> BTreeSet<&TopicPattern> {
        self.iter().map(|it| &it.topic).filter(|it| it.prefix().is_some()).collect()
    }

    /// Whether a group could remember them.
    pub fn is_within_limits(&self) -> bool {
        self.len() <= GROUP_TYPES_MAX
            && self.patterns().len() <= GROUP_PATTERNS_MAX
            && self.iter().all(|it| it.kind().len() <= ID_BYTES_MAX)
    }

    fn starting_at(&self, event_type: Option<&str>) -> &[EventFilter] {
        self.split_at(self.partition_point(|it| it.event_type.as_deref() < event_type)).1
    }

    fn find_with(&self, topic: &str, event_type: Option<&str>) -> Option<&EventFilter> {
        let filters = self.with_type(event_type);
        let (prefixes, names) = filters.split_at(filters.partition_point(|it| !it.is_for_name()));
        match names.binary_search_by(|it| it.topic.as_str().cmp(topic)) {
            Ok(idx) => names.get(idx),
            Err(_) => prefixes.iter().rfind(|it| it.topic.includes(topic)),
        }
    }
}

impl std::ops::Deref for EventFilters {
    type Target = [EventFilter];

    fn deref(&self) -> &[EventFilter] {
        &self.0
    }
}

impl From<Vec<EventFilter>> for EventFilters {
    fn from(mut filters: Vec<EventFilter>) -> Self {
        filters.sort_by(EventFilter::compare);
        filters.dedup();
        Self(filters)
    }
}

impl FromIterator<EventFilter> for EventFilters {
    fn from_iter<I: IntoIterator<Item = EventFilter>>(filters: I) -> Self {
        Vec::from_iter(filters).into()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::event::TIMER_TYPE;

    #[test]
    fn only_the_filter_of_timers_takes_a_timer_topic() {
        let takes = |filter, topic| {
            EventFilters::from(vec![EventFilter::of_type(filter)]).matches(topic, TIMER_TYPE)
        };
        assert!(takes(TIMER_TYPE, "tidings.timers.billing") && !takes(TIMER_TYPE, "orders"));
        assert!(!takes(ANY_TYPE, "tidings.timers.billing") && takes(ANY_TYPE, "orders"));
    }

    proptest! {
        #[test]
        fn the_search_agrees_with_a_look_at_each_filter(
            filters in prop::collection::vec(("[ab]{1,2}|[ab]{0,2}\\*", "[xy*]"), 0..8),
            topic in "[ab]{1,3}",
        ) {
            let set: EventFilters = filters.iter().map(|it| EventFilter::new(it.0.parse().unwrap(), &it.1)).collect();
            let has = |kind: &&str| set.iter().any(|it| it.kind() == *kind && it.topic.includes(&topic));
            prop_assert_eq!(set.find(&topic, "x").map(EventFilter::kind), ["x", ANY_TYPE].into_iter().find(has));
        }
    }
}
