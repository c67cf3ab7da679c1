//! Applies the changes of cron schedules, and appends their ticks.

#[cfg(test)]
mod cron_test;
pub(crate) mod queries;
pub(crate) mod table;

use tidings_types::attachment::Attachment;
use tidings_types::credential::Forbidden;
use tidings_types::cron::{Advance, Definition, ScheduleRefused};
use tidings_types::effect::{Effect, Refused};
use tidings_types::event::EventTiming;
use tidings_types::filter::EventFilter;
use tidings_types::id::GroupId;
use tidings_types::layout::records::Records;
use tidings_types::limits::{GROUP_SCHEDULES_MAX, SCHEDULES_MAX};
use tidings_types::name::ScheduleName;
use tidings_types::quota::{Quota, Usage};

use crate::state::StateMachine;
use crate::state::cron::table::LastTick;
use crate::state::groups::forget_type;
use crate::state::topics::append::append_records;

pub(crate) fn store(
    state: &mut StateMachine,
    wall_ms: u64,
    schedules: Vec<(ScheduleName, Definition, u64)>,
    effects: &mut Vec<Effect>,
) -> Result<(), Refused> {
    let group = schedules.first().and_then(|(_, definition, _)| definition.group);
    for (name, definition, _) in &schedules {
        if definition.group != group || !definition.timing.is_within_limits() {
            return Err(Refused::Malformed);
        }
        definition.event.check_size()?;
        check_owner(state, name, definition)?;
    }
    let n_new = schedules.iter().filter(|(name, ..)| !state.cron.all().contains_key(name)).count();
    if state.cron.all().len() + n_new > SCHEDULES_MAX {
        return Err(ScheduleRefused::TooMany.into());
    }
    if let Some(group) = group {
        check_capacity_of_group(state, group, n_new, effects)?;
    }
    for (name, definition, first_ms) in schedules {
        state.cron.store(name, definition, wall_ms, first_ms);
    }
    Ok(())
}

/// Checks that the owner of a schedule may use its name and its topic.
fn check_owner(
    state: &StateMachine,
    name: &ScheduleName,
    definition: &Definition,
) -> Result<(), Refused> {
    let topic = definition.topic;
    let topic_name = state.topic_name(topic).ok_or(Refused::NoSuchTopic { topic })?;
    let Some(group) = definition.group else {
        ScheduleName::of(None, name.as_str())?;
        return Ok(Forbidden::check_public(topic_name)?);
    };
    let found = state.groups.get(&group).ok_or(Refused::NoSuchGroup { group })?;
    if found.name.owner().is_some() {
        return Err(ScheduleRefused::Broadcast.into());
    }
    let is_own = ScheduleName::of(Some(&found.name), name.short())? == *name
        && found.name.is_tick_topic(topic_name)
        && found.subscriptions.contains_key(&topic);
    if is_own { Ok(()) } else { Err(Refused::Malformed) }
}

/// Checks the limit of a group, and the quota of each credential that has started its service.
fn check_capacity_of_group(
    state: &StateMachine,
    group: GroupId,
    n_new: usize,
    effects: &mut Vec<Effect>,
) -> Result<(), Refused> {
    let owners = || state.cron.all().values().map(|it| it.definition.group);
    if owners().filter(|&owner| owner == Some(group)).count() + n_new > GROUP_SCHEDULES_MAX {
        return Err(ScheduleRefused::TooMany.into());
    }
    let found = state.groups.get(&group).ok_or(Refused::NoSuchGroup { group })?;
    for (credential, permissions) in state.patterns().credentials_of(found) {
        let is_own =
            |owner| state.groups.get(&owner).is_some_and(|it| permissions.may_join(&it.name));
        let usage = Usage::of(owners().map(|owner| (owner.is_some_and(is_own), 1)));
        if let Err(exceeded) = Quota::Schedules.check(SCHEDULES_MAX, usage, n_new) {
            effects.push(Effect::QuotaExceeded(credential.clone(), exceeded));
            return Err(exceeded.into());
        }
    }
    Ok(())
}

pub(crate) fn remove(
    state: &mut StateMachine,
    name: ScheduleName,
    effects: &mut Vec<Effect>,
) -> Result<(), Refused> {
    let removed = state.cron.remove(&name).ok_or(ScheduleRefused::Missing { name })?;
    if let Definition { group: Some(group), event, .. } = removed.definition {
        // A last tick would wait for its handler for ever. The group may have forgotten the type already.
        let _ =
            forget_type(state, group, &vec![EventFilter::of_ticks(&event.kind)].into(), effects);
    }
    Ok(())
}

/// Appends the section of a tick.
pub(crate) fn tick(
    state: &mut StateMachine,
    name: &ScheduleName,
    advance: Option<Advance>,
    section: Attachment,
    effects: &mut Vec<Effect>,
) -> Result<(), Refused> {
    let schedule = state.cron().schedule(name)?;
    let records = Records::parse(section.body).ok().filter(|it| {
        let is_plain = !it.is_scheduled() && !it.is_reply() && !it.has_duplicate_checks();
        is_plain && it.n_events == 1 && it.check().is_ok()
    });
    let records = records.ok_or(Refused::Malformed)?;
    let due_ms = records.events().flatten().next().ok_or(Refused::Malformed)?.time_ms;
    let topic = schedule.definition.topic;
    if records.topic != topic || advance.is_some_and(|it| it.revision != schedule.revision) {
        return Err(ScheduleRefused::Outdated.into());
    }
    if advance.is_some_and(|it| it.next_ms <= due_ms) {
        return Err(Refused::Malformed);
    }
    state.disk_quotas.check_topic(topic, EventTiming::Immediate)?;
    let (offsets, _) = append_records(state, section.at, &records, None, effects);
    let last = LastTick { due_ms, topic, offset: offsets.first };
    state.cron.note_tick(name, last, advance.map(|it| it.next_ms));
    Ok(())
}
