//! Renames a group.
//!
//! Positions, rows, requests and asks refer to the group's ID, so they need no change. The group keeps its
//! [former names](tidings_types::name::FormerNames), because requests in the log and other services' code still use them.

use std::sync::Arc;

use tidings_types::effect::{Effect, Refused, RenameRefused};
use tidings_types::id::{GroupId, TopicId};
use tidings_types::limits::FORMER_NAMES_MAX;
use tidings_types::name::{BRIDGE_PREFIX, GroupName, ScheduleName, TopicName};
use tidings_types::schema::SchemaOwner;
use tidings_types::version::ClusterVersion;

use crate::state::StateMachine;
use crate::state::groups::table::group_mut;

pub(crate) fn rename_group(
    state: &mut StateMachine,
    group: GroupId,
    name: GroupName,
    effects: &mut Vec<Effect>,
) -> Result<(), Refused> {
    let found = state.groups.get(&group).ok_or(Refused::NoSuchGroup { group })?;
    let old = found.name.clone();
    if old == name {
        return Ok(());
    }
    check_names(state, group, &old, &name)?;
    let mut read = found.subscriptions.keys().filter_map(|&topic| state.topic_name(topic));
    if let Some(copy) = read.find(|topic| topic.is_copy()) {
        return Err(RenameRefused::AtBroker { topic: copy.shown().to_owned() }.into());
    }
    if !found.members.is_empty() {
        return Err(Refused::GroupInUse { group });
    }
    let topics = renamed_topics(state, &old, &name)?;
    let schedules = renamed_schedules(state, group, &name)?;

    for (topic, name) in topics {
        state.topics.rename(topic, name);
    }
    for (before, after) in schedules {
        state.cron.rename(&before, after);
    }
    state.schemas.change_owner(&SchemaOwner::of_group(&old), &SchemaOwner::of_group(&name));
    move_permissions(state, &old, &name);
    if let Some(level) = state.disk_quotas.burst_allowances.remove(&old) {
        state.disk_quotas.burst_allowances.insert(name.clone(), level);
    }
    let group_ids = Arc::make_mut(&mut state.group_ids);
    group_ids.remove(&old);
    group_ids.insert(name.clone(), group);
    Arc::make_mut(&mut state.renamed_ids).insert(old.clone(), group);
    let first_epoch = state.restore().first_epoch();
    let found = group_mut(&mut state.groups, group).expect("it was just found");
    if state.version >= ClusterVersion::SECOND {
        // Either name may have had, or may get, another group. Its fencing tokens must not fall.
        found.epoch = found.epoch.max(first_epoch);
        state.added.removed_epoch = state.added.removed_epoch.max(Some(found.epoch));
    }
    found.name = name;
    found.former_names.add(old);
    for (&node, &(incarnation, _)) in &found.removals {
        // A hosted instance joins under the name in each request, and may serve several clients.
        if state.instances.get(&node).is_none_or(|instance| instance.host.is_none()) {
            found.former_members.insert(node, incarnation);
        }
    }

    effects.push(Effect::GroupRenamed { group });
    effects.push(Effect::GroupChanged(found.snapshot(group, &state.topics)));
    effects.extend(found.is_paused.then_some(Effect::Paused { group, is_paused: true }));
    effects.push(Effect::SchemasChanged);
    Ok(())
}

/// Checks that no group has had this name. An old deployment that starts again must not become a second service, which
/// would handle every retained event again.
pub(super) fn check_not_former(
    state: &StateMachine,
    name: &GroupName,
) -> Result<(), RenameRefused> {
    match state.renamed_ids.get(name).and_then(|group| state.groups.get(group)) {
        Some(renamed) => {
            Err(RenameRefused::Renamed { former: name.clone(), current: renamed.name.clone() })
        }
        None => Ok(()),
    }
}

/// Rebuilds [`StateMachine::renamed_ids`] after decoding.
pub(crate) fn index_former_names(state: &mut StateMachine) {
    let renamed_ids = Arc::make_mut(&mut state.renamed_ids);
    for (&id, group) in &state.groups {
        for name in group.former_names.as_slice() {
            renamed_ids.insert(name.clone(), id);
        }
    }
}

fn check_names(
    state: &StateMachine,
    group: GroupId,
    old: &GroupName,
    new: &GroupName,
) -> Result<(), RenameRefused> {
    if state.cell().is_some() {
        return Err(RenameRefused::InCell);
    }
    for name in [old, new] {
        if name.owner().is_some() || name.as_str().starts_with(BRIDGE_PREFIX) {
            return Err(RenameRefused::NotAService { name: name.clone() });
        }
    }
    // The groups of a broadcast service begin with its name.
    if state.groups().named(new.as_str()).next().is_some() {
        return Err(RenameRefused::NameTaken { name: new.clone() });
    }
    if state.renamed_ids.get(new) != Some(&group) {
        check_not_former(state, new)?;
    }
    if state.renamed_ids.len() >= FORMER_NAMES_MAX && !state.renamed_ids.contains_key(old) {
        return Err(RenameRefused::TooManyRenames);
    }
    Ok(())
}

/// The internal topics of a group, each with its new name.
fn renamed_topics(
    state: &StateMachine,
    old: &GroupName,
    new: &GroupName,
) -> Result<Vec<(TopicId, TopicName)>, RenameRefused> {
    let mut renamed = Vec::new();
    for topic_of in [GroupName::timer_topic, GroupName::tick_topic, GroupName::keyed_topic] {
        let Some(topic) = topic_of(old).ok().and_then(|name| state.topics.id(&name)) else {
            continue;
        };
        let name = topic_of(new).map_err(|_| RenameRefused::NameTooLong { name: new.clone() })?;
        if state.topics.id(&name).is_some() {
            return Err(RenameRefused::NameTaken { name: new.clone() });
        }
        renamed.push((topic, name));
    }
    Ok(renamed)
}

/// The old and the new name of each schedule of a group.
fn renamed_schedules(
    state: &StateMachine,
    group: GroupId,
    new: &GroupName,
) -> Result<Vec<(ScheduleName, ScheduleName)>, RenameRefused> {
    let mut renamed = Vec::new();
    for (before, schedule) in state.cron.all() {
        if schedule.definition.group == Some(group) {
            let after = ScheduleName::of(Some(new), before.short())
                .map_err(|_| RenameRefused::NameTooLong { name: new.clone() })?;
            renamed.push((before.clone(), after));
        }
    }
    Ok(renamed)
}

/// Lets the credentials that could run the group run it under its new name.
fn move_permissions(state: &mut StateMachine, old: &GroupName, new: &GroupName) {
    for credential in Arc::make_mut(&mut state.credentials).values_mut() {
        if credential.permissions.may_join(old) {
            let consume = &mut Arc::make_mut(credential).permissions.consume;
            let patterns = consume.remove(old).unwrap_or_default();
            consume.entry(new.clone()).or_default().extend(patterns);
        }
    }
}
