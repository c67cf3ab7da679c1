//! Consumer groups: the commands that create and remove them, and that change their topics and members.

pub(crate) mod claims;
#[cfg(test)]
mod claims_test;
pub(crate) mod clients;
pub(crate) mod queries;
pub(crate) mod quota;
pub(crate) mod rename;
#[cfg(test)]
mod rename_test;
pub(crate) mod table;
pub(crate) mod workflows;

use std::collections::BTreeSet;
use std::slice;
use std::sync::Arc;

use tidings_types::cell::SENDER_GROUP;
use tidings_types::claim::ClientKey;
use tidings_types::credential::Forbidden;
use tidings_types::effect::{CommandReply, Effect, Refused};
use tidings_types::filter::EventFilters;
use tidings_types::id::{GroupId, Incarnation, NodeId, ProcessId, TopicId};
use tidings_types::layout::command::{DeclaredTypes, GroupStart, ReplayEmits};
use tidings_types::limits::{ALL_SUBSCRIPTIONS_MAX, ALL_TYPES_MAX, GROUPS_MAX, ID_BYTES_MAX};
use tidings_types::name::{CredentialName, GroupName, GroupOwner, TopicName, service_of};
use tidings_types::offset::{GroupEpoch, Offset, TopicOffset};
use tidings_types::schema::SchemaOwner;
use tidings_types::store::{KeyRange, StoreWrite, Table};
use tidings_types::version::ClusterVersion;

use crate::state::groups::quota::Quota;
use crate::state::groups::table::{Group, group_mut};
use crate::state::keyed_state::delete_state;
use crate::state::keyed_state::totals::StateTotals;
use crate::state::patterns::places::Creator;
use crate::state::topics::remove_topic;
use crate::state::{StateMachine, dead_letters, passed_over, patterns};

/// Creates the group and its topics, or adds topics and changes the event types. Repeating it changes nothing.
pub(crate) fn create_group(
    state: &mut StateMachine,
    name: GroupName,
    credential: Option<&CredentialName>,
    topics: Vec<TopicName>,
    start: GroupStart,
    types: &DeclaredTypes,
    effects: &mut Vec<Effect>,
) -> Result<GroupId, Refused> {
    let may_read = |topic: &TopicName| {
        if topic.is_keyed_topic() {
            state.version >= ClusterVersion::SECOND
                && (name.is_own_topic(topic) || name.as_str() == SENDER_GROUP)
        } else {
            name.is_own_topic(topic)
        }
    };
    topics.iter().filter(|topic| !may_read(topic)).try_for_each(Forbidden::check_public)?;
    let known = state.group_ids.get(&name).copied();
    if known.is_none() {
        rename::check_not_former(state, &name)?;
    }
    let is_stateful = topics.iter().any(|topic| name.is_timer_topic(topic));
    match known.and_then(|group| state.groups.get(&group)).map(|found| found.state.is_some()) {
        Some(true) if !is_stateful => return Err(Refused::Stateful),
        Some(false) if is_stateful => return Err(Refused::NotStateful),
        // A replay would apply every event a second time, and a broadcast group ends with its owner.
        _ if is_stateful && (start == GroupStart::Replay || name.owner().is_some()) => {
            return Err(Refused::Stateful);
        }
        _ => check_group(state, known, credential, &topics)?,
    }
    if start == GroupStart::Beginning {
        check_history(state, known, &topics)?;
    }
    if is_stateful {
        state.cells().check_state_stays_whole(&name, &topics)?;
    }
    check_owner(state, &name)?;
    let filters = filters_after(state, known, types)?;
    let group = known.unwrap_or_else(|| {
        let group = GroupId::new(state.last_group.get() + 1);
        state.last_group = group;
        Arc::make_mut(&mut state.group_ids).insert(name.clone(), group);
        let totals = is_stateful.then(StateTotals::default);
        let created = Group {
            state: totals,
            epoch: state.restore().first_epoch(),
            seek_epoch: state.restore().first_epoch(),
            ..Group::new(name, state.ts_ms)
        };
        state.groups.insert(group, Arc::new(created));
        group
    });
    patterns::note_credential(state, group, credential);
    let found = group_mut(&mut state.groups, group).expect("known or just made");
    if start == GroupStart::Now && !filters.patterns().is_subset(&found.filters.patterns()) {
        // An earlier pattern is still owed the history of its later topics.
        let matched = found.filters.patterns().into_iter().flat_map(|it| state.topics.matching(it));
        let later = matched.filter(|&(topic, _)| topic > found.last_old_topic);
        if later.map(|(topic, _)| topic).all(|topic| found.subscriptions.contains_key(&topic)) {
            found.last_old_topic = state.topics.last_id();
        }
    }
    let has_changed = known.is_none() || *found.filters != filters;
    found.filters = Arc::new(filters);
    if known.is_some() && has_changed {
        passed_over::note_declaration(state, group);
    }
    subscribe(state, group, has_changed, topics, start, effects)?;
    Ok(group)
}

pub(crate) fn subscribe_from_now(
    state: &mut StateMachine,
    name: GroupName,
    topics: Vec<TopicName>,
    effects: &mut Vec<Effect>,
) -> Result<GroupId, Refused> {
    create_group(state, name, None, topics, GroupStart::Now, &DeclaredTypes::default(), effects)
}

/// Subscribes a group to one more topic, which is created if it is missing. Repeating it changes nothing.
pub(crate) fn add_topic(
    state: &mut StateMachine,
    group: GroupId,
    name: TopicName,
    start: GroupStart,
    effects: &mut Vec<Effect>,
) -> Result<TopicId, Refused> {
    check_group(state, Some(group), None, slice::from_ref(&name))?;
    subscribe(state, group, false, vec![name.clone()], start, effects)?;
    Ok(state.topics.id(&name).expect("the group has subscribed to it"))
}

/// Creates the missing topics of a group, subscribes to them, and announces all changes of the group.
fn subscribe(
    state: &mut StateMachine,
    group: GroupId,
    mut has_changed: bool,
    topics: Vec<TopicName>,
    start: GroupStart,
    effects: &mut Vec<Effect>,
) -> Result<(), Refused> {
    let mut is_replayed = false;
    let mut missed = Vec::new();
    for name in topics {
        let topic = state.topics.id(&name).unwrap_or_else(|| {
            let topic = state.topics.create(name.clone());
            effects.push(Effect::TopicCreated { topic, name });
            topic
        });
        let found = group_mut(&mut state.groups, group).expect("known or just made");
        let was_left = found.left_topics.contains_key(&topic);
        // A pattern that returns continues at its old position.
        let is_return = start == GroupStart::Now && was_left && found.misses(topic, &state.topics);
        let start = if is_return { GroupStart::Earliest } else { start };
        let floor = state.topics.get(topic).map_or(Offset::ZERO, |topic| match start {
            GroupStart::Earliest | GroupStart::Replay | GroupStart::Beginning => topic.start,
            GroupStart::Now => topic.end,
        });
        let is_new = !found.subscriptions.contains_key(&topic);
        let n_skipped = if is_new { found.subscribe(topic, floor) } else { 0 };
        if was_left {
            found.missing_mut(topic).unprotected_until = state.topics.end(topic);
        }
        state.readers.insert(topic, group);
        has_changed |= is_new;
        let n_events = if start == GroupStart::Replay { floor.get() } else { n_skipped };
        if start != GroupStart::Now && n_events > 0 {
            found.missing_mut(topic).n_deleted = n_events;
            missed.push(Effect::Missed { group, topic, n_events });
        }
        if start == GroupStart::Replay && (was_left || !is_new) {
            found.seek(
                TopicOffset::new(topic, floor),
                ReplayEmits::Again,
                &state.topics,
                &mut state.quota,
            )?;
            // The proposer has not counted the dead letters, so only all of them can be deleted.
            let rows = &mut found.dead_letters;
            effects.extend(dead_letters::forget_topic(group, rows, topic, state.applied));
            is_replayed = true;
        }
    }
    if is_replayed {
        let found = state.groups.get(&group).expect("known or just made");
        effects.push(Effect::SeekApplied(found.snapshot(group, &state.topics)));
    } else if has_changed {
        let found = state.groups.get(&group).expect("known or just made");
        effects.push(Effect::GroupChanged(found.snapshot(group, &state.topics)));
    }
    effects.append(&mut missed);
    Ok(())
}

/// Checks that an instance which owns the group is open. Nothing would delete the group of a closed instance.
fn check_owner(state: &StateMachine, name: &GroupName) -> Result<(), Refused> {
    if let Some(GroupOwner::Process(owner)) = name.owner()
        && owner.is_instance()
        && state.instance(owner).is_none()
    {
        return Err(Refused::InstanceClosed);
    }
    Ok(())
}

/// Checks that no limit forbids the group and its topics.
pub(crate) fn check_group(
    state: &StateMachine,
    known: Option<GroupId>,
    credential: Option<&CredentialName>,
    names: &[TopicName],
) -> Result<(), Refused> {
    if known.is_none() && state.groups.len() >= GROUPS_MAX {
        return Err(Refused::TooManyGroups);
    }
    let topics: BTreeSet<_> = names.iter().collect();
    let is_missing = |name: &&&TopicName| state.topics.id(name).is_none();
    if !state.topics.has_capacity_for(topics.iter().filter(is_missing).count()) {
        return Err(Refused::TooManyTopics);
    }
    let known = known.and_then(|group| state.groups.get(&group)).map(Arc::as_ref);
    let subscriptions = known.map(|group| &group.subscriptions);
    let is_read = |topic: TopicId| subscriptions.is_some_and(|found| found.contains_key(&topic));
    let is_added = |name: &&&TopicName| !state.topics.id(name).is_some_and(is_read);
    let n_added = topics.iter().filter(is_added).count();
    let declarer = credential.map_or(Creator::Trusted, Creator::Credential);
    let n_everywhere: usize = state.groups.values().map(|group| group.n_positions()).sum();
    if patterns::places_after(state, known, declarer, names).is_none()
        || n_everywhere + n_added > ALL_SUBSCRIPTIONS_MAX
    {
        return Err(Refused::TooManySubscriptions);
    }
    Ok(())
}

/// Checks that the topics which the group does not read yet still have their first event.
fn check_history(
    state: &StateMachine,
    known: Option<GroupId>,
    topics: &[TopicName],
) -> Result<(), Refused> {
    let group = known.and_then(|group| state.groups.get(&group));
    for topic in topics.iter().filter_map(|name| state.topic(state.topics.id(name)?)) {
        let is_read = group.is_some_and(|group| group.subscriptions.contains_key(&topic.id));
        if !is_read && topic.start != Offset::ZERO {
            return Err(Refused::HistoryPurged { topic: topic.name, start: topic.start });
        }
    }
    Ok(())
}

/// The filters that a group remembers after a declaration, if no limit forbids them.
fn filters_after(
    state: &StateMachine,
    known: Option<GroupId>,
    declared: &DeclaredTypes,
) -> Result<EventFilters, Refused> {
    let found = known.and_then(|group| state.groups.get(&group));
    let before = found.map(|group| Arc::clone(&group.filters)).unwrap_or_default();
    let kept = before.iter().filter(|filter| {
        matches!(declared, DeclaredTypes::Add(_))
            || known.is_some_and(|group| state.groups().must_keep(group, filter))
    });
    let filters: EventFilters = declared.filters().iter().chain(kept).cloned().collect();
    if filters.iter().any(|filter| filter.kind().len() > ID_BYTES_MAX) {
        return Err(Refused::Malformed);
    }
    let n_everywhere: usize = state.groups.values().map(|group| group.filters.len()).sum();
    if !filters.is_within_limits() || n_everywhere - before.len() + filters.len() > ALL_TYPES_MAX {
        return Err(Refused::TooManyTypes);
    }
    Ok(filters)
}

/// Makes a node or an instance a member of a group. A node's newest incarnation is remembered for all groups, because
/// commands of older incarnations may arrive late. An instance must be open.
pub(crate) fn join(
    state: &mut StateMachine,
    group: GroupId,
    node: NodeId,
    incarnation: Incarnation,
    n_removals: u32,
    effects: &mut Vec<Effect>,
) -> Result<(), Refused> {
    if node.is_instance() && !state.access().is_open(ProcessId { node, incarnation }) {
        return Err(Refused::InstanceClosed);
    }
    let hosted_client = state.instance(node).and_then(|instance| {
        Some(ClientKey::new(instance.credential.as_ref(), instance.host?.client?))
    });
    let found = group_mut(&mut state.groups, group)?;
    if found.former_members.get(&node) == Some(&incarnation) {
        return Err(Refused::NoSuchGroup { group });
    }
    if !node.is_instance() {
        let newest = state.nodes.entry(node).or_insert(incarnation);
        if incarnation < *newest {
            return Err(Refused::StaleIncarnation);
        }
        *newest = incarnation;
    }
    let n_actual = found.n_removals(node, incarnation);
    if n_removals != n_actual {
        return Err(Refused::OutdatedJoin { n_removals: n_actual });
    }
    let client = ClientKey::of_process(ProcessId { node, incarnation });
    found.withdraw_crashes(group, client, GroupEpoch::ZERO, &mut state.quota, effects);
    if found.join(node, incarnation, hosted_client) {
        effects.push(found.members_changed(group));
    }
    Ok(())
}

pub(crate) fn leave(
    state: &mut StateMachine,
    group: GroupId,
    node: NodeId,
    incarnation: Incarnation,
    effects: &mut Vec<Effect>,
) -> Result<(), Refused> {
    let found = group_mut(&mut state.groups, group)?;
    if found.members.get(&node).is_some_and(|&member| incarnation < member) {
        return Err(Refused::StaleIncarnation);
    }
    if found.leave(node, state.ts_ms) {
        effects.push(found.members_changed(group));
    }
    Ok(())
}

pub(crate) fn remove_group(
    state: &mut StateMachine,
    group: GroupId,
    effects: &mut Vec<Effect>,
) -> Result<CommandReply, Refused> {
    let found = group_mut(&mut state.groups, group)?;
    if !found.members.is_empty() {
        return Err(Refused::GroupInUse { group });
    }
    if state.version >= ClusterVersion::SECOND {
        state.added.removed_epoch = state.added.removed_epoch.max(Some(found.epoch));
    }
    found.subscriptions.keys().for_each(|&topic| state.readers.remove(topic, group));
    let owner = SchemaOwner::of_group(&found.name);
    let tick_topic = found.name.tick_topic().ok().and_then(|name| state.topics.id(&name));
    let keyed_topic = found.name.keyed_topic().ok().and_then(|name| state.topics.id(&name));
    let timer_topic = state.groups.remove(&group).and_then(|it| it.timer_topic(&state.topics));
    Arc::make_mut(&mut state.group_ids).retain(|_, id| *id != group);
    Arc::make_mut(&mut state.renamed_ids).retain(|_, id| *id != group);
    if state.group_ids.keys().all(|name| service_of(name.as_str()).0 != owner.name()) {
        state.schemas.remove_all(|_, schema| schema.owner == owner);
    }
    state.quota = Quota::new(state.memory_scale);
    let StateMachine { groups, topics, quota, .. } = state;
    for found in groups.values() {
        assert!(found.is_sound(topics, quota), "the other groups need no more quota than before");
    }
    for table in [Table::DeadLetters(group), Table::Steps(group)] {
        effects.push(Effect::Write(StoreWrite::DeleteRange { table, keys: KeyRange::ALL }));
    }
    effects.push(Effect::GroupRemoved { group });
    if timer_topic.is_some() {
        delete_state(group, effects);
    }
    state.cron.remove_group(group);
    if let Some(topic) = keyed_topic.filter(|&topic| state.cells().is_shared(topic)) {
        state.added.abandoned_copies.insert(topic);
    }
    for topic in [timer_topic, tick_topic, keyed_topic].into_iter().flatten() {
        // The topic stays if another group reads it.
        let _ = remove_topic(state, topic, effects);
    }
    Ok(CommandReply::Done)
}

pub(crate) fn forget_type(
    state: &mut StateMachine,
    group: GroupId,
    forgotten: &EventFilters,
    effects: &mut Vec<Effect>,
) -> Result<CommandReply, Refused> {
    let found = group_mut(&mut state.groups, group)?;
    let kept = found.filters.select(|it| forgotten.position(it).is_none());
    if kept.len() == found.filters.len() {
        return Err(Refused::NoSuchType);
    }
    found.filters = Arc::new(kept);
    effects.push(Effect::GroupChanged(found.snapshot(group, &state.topics)));
    Ok(CommandReply::Done)
}

pub(crate) fn unsubscribe(
    state: &mut StateMachine,
    group: GroupId,
    topic: TopicId,
    effects: &mut Vec<Effect>,
) -> Result<CommandReply, Refused> {
    if state.topic_name(topic).is_some_and(TopicName::is_internal) {
        state.cron().check_no_schedule(topic)?;
    }
    if let Some(pattern) = state.patterns().pattern_for(group, topic) {
        return Err(Refused::MatchesPattern { pattern });
    }
    let found = group_mut(&mut state.groups, group)?;
    let name = state.topics.get(topic).map(|it| it.name.as_str());
    let kept = found.filters.select(|it| Some(it.topic.as_str()) != name);
    if !found.members.is_empty() && kept.is_empty() {
        return Err(Refused::GroupInUse { group });
    }
    if found.timer_topic(&state.topics) == Some(topic) {
        return Err(Refused::Stateful);
    }
    if found.has_dead_letters_of(topic) {
        return Err(Refused::HasDeadLetters);
    }
    let end = TopicOffset::new(topic, state.topics.end(topic));
    found.seek(end, ReplayEmits::Once, &state.topics, &mut state.quota)?;
    found.leave_topic(topic, &mut state.quota);
    state.readers.remove(topic, group);
    if found.state.is_none() {
        found.left_topics.remove(&topic);
    }
    found.filters = Arc::new(kept);
    effects.push(Effect::GroupChanged(found.snapshot(group, &state.topics)));
    Ok(CommandReply::Done)
}
