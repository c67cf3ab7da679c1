//! Keeps the subscriptions of groups equal to the [scope](crate::state::patterns::queries) of their patterns.
//!
//! This is part of the command that creates a topic or changes a credential, so no event can slip through in between.
//! It never makes that command fail: a group without capacity goes without the topic until it has capacity.

#[cfg(test)]
mod patterns_test;
pub(crate) mod places;
pub(crate) mod queries;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tidings_types::credential::{Forbidden, Permissions};
use tidings_types::effect::{Effect, Refused};
use tidings_types::id::{GroupId, TopicId};
use tidings_types::layout::command::Command;
use tidings_types::limits::ALL_SUBSCRIPTIONS_MAX;
use tidings_types::name::{CredentialName, GroupName, TopicName, service_of};
use tidings_types::offset::Offset;
use tidings_types::quota::{Quota, Usage};

use crate::state::StateMachine;
use crate::state::groups::table::{Group, group_mut};
use crate::state::patterns::places::{Creator, Places};
use crate::state::patterns::queries::PatternScope;

/// Adds the present topics of new patterns to a [`Command::CreateGroup`], so that they get the checks and the start
/// position of named topics. Other commands stay as they are.
pub(crate) fn expand(
    state: &StateMachine,
    mut command: Command,
    credential: Option<&CredentialName>,
) -> Result<Command, Refused> {
    let Command::CreateGroup { name, topics, types, .. } = &mut command else { return Ok(command) };
    let filters = types.filters();
    if let Some(pattern) = filters.patterns().into_iter().find(|it| it.is_internal()) {
        return Err(Forbidden::InternalPattern { pattern: pattern.clone() }.into());
    }
    // The command will be refused, and is not worth the work.
    if !filters.is_within_limits() {
        return Ok(command);
    }
    let known = state.group_ids.get(name).and_then(|group| state.groups.get(group));
    let mut credentials = known.map(|it| state.patterns().credentials_of(it)).unwrap_or_default();
    if let Some((name, found)) = credential.and_then(|it| state.credentials.get_key_value(it)) {
        known.map_or(Ok(()), |group| check_newcomer(state, group, name, &found.permissions))?;
        credentials.insert(name, &found.permissions);
    }
    let earlier = known.map(|it| it.filters.patterns()).unwrap_or_default();
    let scope = PatternScope::new(name, filters, credentials.into_values());
    // A topic of an earlier pattern that has found no capacity must not keep the service from restarting.
    let added = scope.topics(&state.topics).filter(|(topic, name)| {
        known.is_some_and(|it| it.subscriptions.contains_key(topic))
            || !earlier.iter().any(|it| it.matches(name))
    });
    let named: BTreeSet<_> = topics.iter().collect();
    let added: Vec<TopicId> =
        added.filter(|(_, name)| !named.contains(name)).map(|(topic, _)| topic).collect();
    let declarer = credential.map_or(Creator::Trusted, Creator::Credential);
    let added = with_places(state, known.map(Arc::as_ref), declarer, topics, added);
    topics.extend(added.into_iter().filter_map(|topic| state.topic_name(topic).cloned()));
    Ok(command)
}

/// Leaves out the matched topics of other parties that find no place, because they must not keep a service from
/// starting. The topics of the declarer and of operators stay, so too many of those are refused.
fn with_places<'a>(
    state: &'a StateMachine,
    known: Option<&Group>,
    declarer: Creator<'a>,
    named: &[TopicName],
    mut matched: Vec<TopicId>,
) -> Vec<TopicId> {
    let topics = &state.topics;
    let is_read = |topic: TopicId| known.is_some_and(|it| it.subscriptions.contains_key(&topic));
    let is_foreign = |creator: Creator<'a>| creator != declarer && creator != Creator::Trusted;
    let wanted = Places::of(topics, matched.iter().copied());
    matched.sort_by_key(|&topic| {
        let creator = topics.creator_of(topic);
        is_foreign(creator).then(|| wanted.n_taken_by(creator))
    });
    let mut places = places_after(state, known, declarer, named).unwrap_or_default();
    matched.retain(|&topic| {
        let creator = topics.creator_of(topic);
        is_read(topic) || places.take(creator) || !is_foreign(creator)
    });
    matched
}

/// The places of a group once it also reads these topics, in this order. `None` if one of them finds no place.
/// `declarer` creates the topics that do not exist.
pub(crate) fn places_after<'a>(
    state: &'a StateMachine,
    known: Option<&Group>,
    declarer: Creator<'a>,
    names: &[TopicName],
) -> Option<Places<'a>> {
    let read = known.into_iter().flat_map(|group| group.subscriptions.keys().copied());
    let mut places = Places::of(&state.topics, read);
    let mut seen = BTreeSet::new();
    for name in names.iter().filter(|&name| seen.insert(name)) {
        let creator = match state.topics.id(name) {
            Some(topic) if known.is_some_and(|it| it.subscriptions.contains_key(&topic)) => {
                continue;
            }
            Some(topic) => state.topics.creator_of(topic),
            None => declarer,
        };
        if !places.take(creator) {
            return None;
        }
    }
    Some(places)
}

/// Checks that a further credential does not take topics from the members of a group. It may narrow the patterns only
/// of a group that has neither members nor another credential.
fn check_newcomer(
    state: &StateMachine,
    group: &Group,
    credential: &CredentialName,
    permissions: &Permissions,
) -> Result<(), Forbidden> {
    let credentials = state.patterns().credentials_of(group);
    let may_narrow = credentials.contains_key(credential)
        || (group.members.is_empty() && credentials.is_empty());
    let kept =
        group.subscriptions.keys().filter(|it| !may_narrow || !group.matched_topics.contains(it));
    let mut names = kept.filter_map(|&topic| state.topic_name(topic));
    names.find(|it| !permissions.may_consume(&group.name, it)).map_or(Ok(()), |topic| {
        let group = service_of(group.name.as_str()).0.to_owned();
        Err(Forbidden::Consume { credential: credential.clone(), group, topic: topic.clone() })
    })
}

/// Notes that the service of a group has started, with or without a credential.
pub(crate) fn note_credential(
    state: &mut StateMachine,
    group: GroupId,
    credential: Option<&CredentialName>,
) {
    let valid =
        state.groups.get(&group).map(|it| state.patterns().credentials_of(it)).unwrap_or_default();
    let names = valid.into_keys().chain(credential).cloned().collect();
    group_mut(&mut state.groups, group).expect("it was just declared").credentials = names;
}

/// Updates the groups that a command may have affected, and the groups that match a topic after `last_topic`.
pub(crate) fn follow(
    state: &mut StateMachine,
    last_topic: TopicId,
    is_affected: impl Fn(GroupId) -> bool,
    effects: &mut Vec<Effect>,
) {
    let is_due = |id: GroupId, group: &Group| {
        let patterns = group.filters.patterns();
        if is_affected(id) {
            !patterns.is_empty() || !group.matched_topics.is_empty()
        } else {
            patterns
                .iter()
                .any(|pattern| state.topics.after(last_topic).any(|it| pattern.matches(&it.name)))
        }
    };
    let due: Vec<_> =
        state.groups.iter().filter(|(id, it)| is_due(**id, it)).map(|(&id, _)| id).collect();
    let mut capacity = Capacity::new(state);
    for group in due {
        let found = state.groups.get(&group).expect("it was just listed");
        let change = plan_change(state, found, &mut capacity);
        apply_change(state, group, change, effects);
    }
}

/// The difference between the subscriptions of a group and the scope of its patterns.
#[derive(Default)]
struct Change {
    left: Vec<TopicId>,
    added: Vec<TopicId>,
    /// The new [`Group::matched_topics`].
    matched: BTreeSet<TopicId>,
}

fn plan_change(state: &StateMachine, group: &Group, capacity: &mut Capacity) -> Change {
    let scope = state.patterns().scope_of(group);
    let may_add = scope.is_some();
    let scope = scope.unwrap_or_else(|| PatternScope::new(&group.name, &group.filters, []));
    let named: BTreeSet<_> = group.filters.iter().map(|it| it.topic.as_str()).collect();
    let mut change = Change::default();
    for &topic in group.subscriptions.keys() {
        let Some(name) = state.topic_name(topic).filter(|it| !named.contains(it.as_str())) else {
            continue;
        };
        let was_matched = group.matched_topics.contains(&topic);
        // A redriven event cannot be settled without its subscription.
        let has_redriven = || group.dead_letters.n_redriven_from(topic, Offset::ZERO) > 0;
        if scope.contains(name) || (was_matched && has_redriven()) {
            change.matched.insert(topic);
        } else if was_matched {
            change.left.push(topic);
        }
    }
    if may_add {
        // Both lists are in the order of the ids.
        let kept = group.subscriptions.keys().filter(|it| change.left.binary_search(it).is_err());
        let mut places = Places::of(&state.topics, kept.copied());
        change.added = (scope.topics(&state.topics).map(|(topic, _)| topic))
            .filter(|topic| !group.subscriptions.contains_key(topic))
            .filter(|&topic| places.take(state.topics.creator_of(topic)))
            .take_while(|topic| {
                group.left_topics.contains_key(topic) || capacity.take(state, group)
            })
            .collect();
        change.matched.extend(&change.added);
    }
    change
}

fn apply_change(
    state: &mut StateMachine,
    group: GroupId,
    change: Change,
    effects: &mut Vec<Effect>,
) {
    let Change { left, added, matched } = change;
    let found = group_mut(&mut state.groups, group).expect("it was just listed");
    for &topic in &left {
        found.leave_topic(topic, &mut state.quota);
        state.readers.remove(topic, group);
    }
    for &topic in &added {
        state.readers.insert(topic, group);
        let events = state.topics.get(topic).expect("a pattern has matched it");
        if topic <= found.last_old_topic && !found.left_topics.contains_key(&topic) {
            found.subscribe(topic, events.end);
        } else if let n_events @ 1.. = found.subscribe(topic, events.start) {
            found.missing_mut(topic).n_deleted = n_events;
            effects.push(Effect::Missed { group, topic, n_events });
        }
        found.missing_mut(topic).unprotected_until = events.end;
    }
    found.matched_topics = matched;
    if !left.is_empty() || !added.is_empty() {
        effects.push(Effect::GroupChanged(found.snapshot(group, &state.topics)));
    }
}

/// The subscriptions of the cluster and of credentials. They are counted once for a command, however many groups match.
struct Capacity {
    n_all: usize,
    n_own: BTreeMap<CredentialName, usize>,
}

impl Capacity {
    fn new(state: &StateMachine) -> Self {
        Self { n_all: n_positions(state, |_| true), n_own: BTreeMap::new() }
    }

    /// Takes the capacity for one subscription of a group. Returns whether there was any.
    fn take(&mut self, state: &StateMachine, group: &Group) -> bool {
        let credentials = state.patterns().credentials_of(group);
        let is_within_quotas = credentials.iter().all(|(&name, permissions)| {
            let count = || n_positions(state, |group| permissions.may_join(group));
            let n_own = *self.n_own.entry(name.clone()).or_insert_with(count);
            let usage = Usage { n_own, n_others: self.n_all - n_own };
            Quota::Subscriptions.check(ALL_SUBSCRIPTIONS_MAX, usage, 1).is_ok()
        });
        if !is_within_quotas || self.n_all >= ALL_SUBSCRIPTIONS_MAX {
            return false;
        }
        self.n_all += 1;
        for name in credentials.into_keys() {
            *self.n_own.entry(name.clone()).or_default() += 1;
        }
        true
    }
}

fn n_positions(state: &StateMachine, is_counted: impl Fn(&GroupName) -> bool) -> usize {
    state.groups.values().filter(|it| is_counted(&it.name)).map(|it| it.n_positions()).sum()
}
