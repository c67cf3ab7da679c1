//! The scope of a group's patterns: the topics that they match within the credentials of the group.
//!
//! A member must be allowed to read every topic of its group. So a pattern reaches only the topics that all credentials
//! of the group allow, and a new topic can neither lock a member out nor leak to it.

use std::collections::{BTreeMap, BTreeSet};

use tidings_types::credential::{Permissions, TopicPattern};
use tidings_types::filter::EventFilters;
use tidings_types::id::{GroupId, TopicId};
use tidings_types::name::{CredentialName, GroupName, TopicName};

use crate::state::StateMachine;
use crate::state::groups::table::Group;
use crate::state::topics::table::Topics;

/// How far the patterns of a group reach.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PatternScopeView {
    /// The valid credentials with which its service has started.
    pub credentials: Vec<CredentialName>,
    /// The parts of the patterns that all of these credentials allow.
    pub allowed: Vec<TopicPattern>,
    /// The allowed topics that the group does not read, because of a limit or a quota of subscriptions.
    pub n_without_capacity: usize,
    /// The matching topics that it does not read, because only some of its credentials or members may read them.
    pub n_disputed: usize,
}

/// Patterns that do not overlap.
#[derive(Default)]
pub(crate) struct PatternScope<'a>(Vec<&'a TopicPattern>);

impl<'a> PatternScope<'a> {
    pub(crate) fn new(
        group: &GroupName,
        filters: &'a EventFilters,
        credentials: impl IntoIterator<Item = &'a Permissions>,
    ) -> Self {
        let allowed = credentials.into_iter().fold(filters.patterns(), |patterns, permissions| {
            patterns.into_iter().flat_map(|it| permissions.allowed_parts(group, it)).collect()
        });
        let is_widest = |pattern: &&TopicPattern| {
            allowed.iter().all(|other| other == pattern || !other.includes(pattern.as_str()))
        };
        Self(allowed.iter().copied().filter(is_widest).collect())
    }

    pub(crate) fn contains(&self, topic: &TopicName) -> bool {
        self.0.iter().any(|pattern| pattern.matches(topic))
    }

    pub(crate) fn topics(
        &self,
        topics: &'a Topics,
    ) -> impl Iterator<Item = (TopicId, &'a TopicName)> {
        self.0.iter().flat_map(move |&pattern| topics.matching(pattern))
    }
}

/// Queries about topic patterns.
#[derive(Clone, Copy, Debug)]
pub struct PatternQueries<'a> {
    state: &'a StateMachine,
}

impl StateMachine {
    pub const fn patterns(&self) -> PatternQueries<'_> {
        PatternQueries { state: self }
    }
}

impl<'a> PatternQueries<'a> {
    /// How far the patterns of a group reach. `None` unless the group has a pattern.
    pub fn scope(self, group: GroupId) -> Option<PatternScopeView> {
        let group = self.state.groups.get(&group).filter(|it| !it.filters.patterns().is_empty())?;
        let unread = |scope: &PatternScope<'_>| -> BTreeSet<TopicId> {
            let topics = scope.topics(&self.state.topics).map(|(topic, _)| topic);
            topics.filter(|topic| !group.subscriptions.contains_key(topic)).collect()
        };
        let credentials = self.credentials_of(group);
        let scope = self.scope_of(group).unwrap_or_default();
        let of_each =
            credentials.values().map(|&it| PatternScope::new(&group.name, &group.filters, [it]));
        // Nodes and the clients of operators need no credential.
        let needs_none =
            |&member: &_| self.state.instance(member).is_none_or(|it| it.credential.is_none());
        let unlimited = group
            .members
            .keys()
            .any(needs_none)
            .then(|| PatternScope::new(&group.name, &group.filters, []));
        let wanted: BTreeSet<_> =
            of_each.chain(unlimited).flat_map(|scope| unread(&scope)).collect();
        let without_capacity = unread(&scope);
        Some(PatternScopeView {
            credentials: credentials.into_keys().cloned().collect(),
            allowed: scope.0.into_iter().cloned().collect(),
            n_without_capacity: without_capacity.len(),
            n_disputed: wanted.difference(&without_capacity).count(),
        })
    }

    /// The pattern through which a group would read a topic again if it unsubscribed from the topic.
    pub fn pattern_for(self, group: GroupId, topic: TopicId) -> Option<TopicPattern> {
        let group = self.state.groups.get(&group)?;
        let name = &self.state.topics.get(topic)?.name;
        self.scope_of(group).filter(|scope| scope.contains(name))?;
        group.filters.patterns().into_iter().find(|it| it.matches(name)).cloned()
    }

    /// The parts of the patterns of a group that its credentials allow. `None` if the group has lost all of its
    /// credentials. Nobody knows then what its next member may read.
    pub(crate) fn scope_of(self, group: &'a Group) -> Option<PatternScope<'a>> {
        let credentials = self.credentials_of(group);
        (group.credentials.is_empty() || !credentials.is_empty())
            .then(|| PatternScope::new(&group.name, &group.filters, credentials.into_values()))
    }

    /// The credentials of a group that still allow it.
    pub(crate) fn credentials_of(
        self,
        group: &'a Group,
    ) -> BTreeMap<&'a CredentialName, &'a Permissions> {
        let existing = group
            .credentials
            .iter()
            .filter_map(|name| Some((name, &self.state.credentials.get(name)?.permissions)));
        existing.filter(|(_, permissions)| permissions.may_join(&group.name)).collect()
    }
}
