//! Turns the keys, names and patterns of a request into the scope of an erasure.
//!
//! The scope has only topics. A stateful group is selected if the scope has its timer topic.

use std::collections::BTreeSet;

use tidings_api::EraseRequest;
use tidings_state_machine::{GroupView, StateMachine};
use tidings_types::credential::TopicPattern;
use tidings_types::erasure::{ERASURE_KEYS_MAX, ErasureScope, KeyDigest};
use tidings_types::id::TopicId;
use tidings_types::limits::KEY_BYTES_MAX;
use tidings_types::name::service_of;

use crate::admin::first_and_count;
use crate::erasures::keyed_copies::{self, read_topics};
use crate::error::{EraseError, FindError};

/// The most topics or services that an error offers.
const CANDIDATES_MAX: usize = 20;

/// What happens to a name or a pattern that matches nothing.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum UnknownNames {
    Refused,
    Ignored,
}

/// The keys, topics and groups that a request selects.
///
/// # Errors
/// If the keys are invalid, both lists are missing, a list is empty, or a name or a pattern matches nothing.
pub(super) fn scope_of(
    request: &EraseRequest,
    state: &StateMachine,
    unknown: UnknownNames,
) -> Result<ErasureScope, EraseError> {
    if !(1..=ERASURE_KEYS_MAX).contains(&request.keys.len()) {
        return Err(EraseError::KeyCount { n_keys: request.keys.len() });
    }
    if let Some(key) = request.keys.iter().find(|it| !(1..=KEY_BYTES_MAX).contains(&it.len())) {
        return Err(EraseError::BadKey { n_bytes: key.len() });
    }
    let keys = request.keys.iter().map(|key| KeyDigest::of(key.as_bytes())).collect();
    // A list that a program has computed can be empty by mistake, and must not select everything then.
    for (field, list) in [("topics", &request.topics), ("services", &request.services)] {
        if list.as_ref().is_some_and(Vec::is_empty) {
            return Err(EraseError::EmptyList { field: field.to_owned() });
        }
    }
    if request.topics.is_none() && request.services.is_none() {
        return Err(no_scope(state));
    }
    // A pattern would miss the internal topics, and those that a restore brings back.
    if request.services.is_none() && request.topics.iter().flatten().any(|topic| topic == "*") {
        return Ok(ErasureScope { keys, topics: None });
    }
    let mut topics = topics_of(request, state, unknown)?;
    topics.append(&mut keyed_copies::topics_for(&topics, state)?);
    // A dead letter reaches the broker as an event in another topic.
    let dead_letter_topic =
        |&topic: &TopicId| state.topic_id(&state.topic_name(topic)?.dead_letter_topic()?);
    topics.append(&mut topics.iter().filter_map(dead_letter_topic).collect());
    Ok(ErasureScope { keys, topics: Some(topics) })
}

/// The error that lists the topics and the stateful services.
fn no_scope(state: &StateMachine) -> EraseError {
    let topics = state.topics().all().filter(|topic| !topic.name.is_internal());
    let services = state.groups().all().filter(|group| group.state.is_some());
    EraseError::NoScope {
        topics: candidates(topics.map(|topic| topic.name.shown().to_owned()).collect()),
        services: candidates(services.map(|group| group.name.to_string()).collect()),
    }
}

fn candidates(names: BTreeSet<String>) -> String {
    let (first, n_all) = first_and_count(names.into_iter(), CANDIDATES_MAX);
    match n_all {
        0 => "there is none".to_owned(),
        1..=CANDIDATES_MAX => first.join(", "),
        _ => format!("{} and {} more", first.join(", "), n_all - CANDIDATES_MAX),
    }
}

/// The groups whose state is erased.
pub(super) fn stateful_groups(scope: &ErasureScope, state: &StateMachine) -> Vec<GroupView> {
    let is_selected =
        |group: &GroupView| timer_topic(group, state).is_some_and(|it| scope.has_topic(it));
    state.groups().all().filter(is_selected).collect()
}

/// Whether the request names a group, or the group is known to have read a topic of the scope.
pub(super) fn reaches(
    request: &EraseRequest,
    scope: &ErasureScope,
    group: &GroupView,
    state: &StateMachine,
) -> bool {
    scope.topics.is_none()
        || request.services.iter().flatten().any(|pattern| names_group(pattern, group))
        || read_topics(group, state).any(|topic| scope.has_topic(topic))
}

fn names_group(pattern: &str, group: &GroupView) -> bool {
    matches(pattern, group.name.as_str()) || pattern == service_of(group.name.as_str()).0
}

fn topics_of(
    request: &EraseRequest,
    state: &StateMachine,
    unknown: UnknownNames,
) -> Result<BTreeSet<TopicId>, FindError> {
    let [topic_patterns, group_patterns] =
        [&request.topics, &request.services].map(|list| list.as_deref().unwrap_or_default());
    let topics =
        select("topic", topic_patterns, unknown, state.topics().all(), |pattern, topic| {
            matches(pattern, topic.name.shown())
        })?;
    let mut topics: BTreeSet<_> = topics.iter().map(|topic| topic.id).collect();
    let mut groups = select("service", group_patterns, unknown, state.groups().all(), names_group)?;
    if request.topics.is_none() {
        topics.extend(groups.iter().flat_map(|group| read_topics(group, state)));
    } else if request.services.is_none() {
        let reads = |group: &GroupView| read_topics(group, state).any(|it| topics.contains(&it));
        groups.extend(state.groups().all().filter(reads));
    }
    topics.extend(groups.iter().filter_map(|group| timer_topic(group, state)));
    Ok(topics)
}

/// The items that any pattern matches. A misspelled name must not look like a finished erasure.
fn select<T>(
    kind: &str,
    patterns: &[String],
    unknown: UnknownNames,
    items: impl Iterator<Item = T>,
    is_match: impl Fn(&str, &T) -> bool,
) -> Result<Vec<T>, FindError> {
    let selected: Vec<_> =
        items.filter(|item| patterns.iter().any(|it| is_match(it, item))).collect();
    match patterns.iter().find(|pattern| !selected.iter().any(|item| is_match(pattern, item))) {
        Some(pattern) if unknown == UnknownNames::Refused => {
            Err(FindError::NotFound { what: format!("{kind} {pattern:.200}") })
        }
        _ => Ok(selected),
    }
}

pub(super) fn matches(pattern: &str, name: &str) -> bool {
    pattern == name || TopicPattern::text_includes(pattern, name)
}

fn timer_topic(group: &GroupView, state: &StateMachine) -> Option<TopicId> {
    group.state.and_then(|_| state.topic_id(&group.name.timer_topic().ok()?))
}
