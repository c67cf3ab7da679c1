//! Applies administrative commands, each with a reply.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use tidings_types::ask::is_answers_type;
use tidings_types::cell::{LogPlace, SENDER_GROUP};
use tidings_types::credential::Forbidden;
use tidings_types::cron::ScheduleChange;
use tidings_types::effect::{CommandReply, Effect, Refused};
use tidings_types::erasure::Erasure;
use tidings_types::filter::EventFilters;
use tidings_types::id::{GroupId, Incarnation, NodeId, ProcessId, TopicId};
use tidings_types::layout::command::{
    Command, DeclaredTypes, GroupStart, PoisonEvent, ReplayEmits, TopicCreator,
};
use tidings_types::layout::dead_letter::DeadLetterCount;
use tidings_types::layout::records::only_event;
use tidings_types::limits::{ALL_SUBSCRIPTIONS_MAX, ALL_TYPES_MAX, GROUPS_MAX, ID_BYTES_MAX};
use tidings_types::name::{CredentialName, GroupName, GroupOwner, TopicName};
use tidings_types::offset::{Offset, TopicOffset};
use tidings_types::schema::RegisteredSchema;
use tidings_types::timer::TIMER_TYPE;

use super::{
    apply_dead_letter, ask_commands, audit, cancel, cells, cron, dead_letters, emit_reaction,
    erase, keyed_state, losses, moves, patterns, purge, scheduled, sources,
};
use crate::group::{Group, group_mut};
use crate::places::Creator;
use crate::sources::Source;
use crate::state::StateMachine;
use crate::totals::StateTotals;

/// Applies a command section that starts at `at` in the data of an entry with the wall time `stored_ms`. A refused
/// command changes nothing.
pub(super) fn apply(
    state: &mut StateMachine,
    at: u32,
    body: &Bytes,
    stored_ms: u64,
    effects: &mut Vec<Effect>,
) -> Result<CommandReply, Refused> {
    let command = parse(state, at, body)?;
    let losses = losses::of_command(state, &command);
    let last_topic = state.topics.last_id();
    let n_groups = state.groups.len();
    let changes_scope_or_room = matches!(
        command,
        Command::ChangeCredential { .. }
            | Command::ForgetType { .. }
            | Command::Unsubscribe { .. }
            | Command::RemoveTopic { .. }
            | Command::ResetState { .. }
    );
    let credential = command.credential().cloned();
    let command = patterns::expand(state, command, credential.as_ref())?;
    moves::check_command(state, &command)?;
    if let Some(credential) = &credential {
        check_shares(state, credential, &command, effects)?;
    }
    let reply = execute(state, command, at, effects);
    if let Some(credential) = &credential {
        state.topics.set_creator_after(last_topic, credential);
    }
    let reply = reply?;
    if changes_scope_or_room || state.groups.len() < n_groups {
        patterns::follow(state, last_topic, |_| true, effects);
    } else if state.topics.last_id() > last_topic || matches!(reply, CommandReply::Group(_)) {
        patterns::follow(state, last_topic, |group| reply == CommandReply::Group(group), effects);
    }
    losses.into_iter().for_each(|loss| state.losses.add(loss, state.ts_ms, stored_ms));
    Ok(reply)
}

/// Decodes a command section that starts at `at`, and refuses it if an older replica of this cluster may be unable to
/// decode it.
pub(super) fn parse(state: &StateMachine, at: u32, body: &Bytes) -> Result<Command, Refused> {
    let command = Command::parse_at(at, body).map_err(|_| Refused::Malformed)?;
    let needed = command.since();
    if needed <= state.version { Ok(command) } else { Err(Refused::NeedsUpgrade { needed }) }
}

fn execute(
    state: &mut StateMachine,
    command: Command,
    at: u32,
    effects: &mut Vec<Effect>,
) -> Result<CommandReply, Refused> {
    match command {
        // Without its positions, the events of a cell would no longer reach the other cells.
        Command::RemoveGroup { group }
        | Command::Unsubscribe { group, .. }
        | Command::Seek { group, .. }
            if state.group_ids.get(SENDER_GROUP) == Some(&group) =>
        {
            Err(Refused::GroupInUse { group })
        }
        Command::CreateTopic { name, creator: Some(TopicCreator::Outbox(outbox)) } => {
            create_topic_for_outbox(state, outbox, name, effects)
        }
        Command::CreateTopic { name, .. } => create_topic(state, name, effects),
        Command::SetRetention { topic, retention } => {
            audit::check_changeable(state, topic)?;
            if retention.drops && state.is_timer_topic(topic) {
                return Err(Refused::DropsTimers);
            }
            if !state.topics.set_retention(topic, retention) {
                return Err(Refused::NoSuchTopic { topic });
            }
            effects.push(Effect::RetentionChanged);
            Ok(CommandReply::Done)
        }
        Command::RemoveTopic { topic } => {
            audit::check_changeable(state, topic)?;
            purge::remove_topic(state, topic, effects)
        }
        Command::RegisterSchema { topic, schema } => register_schema(state, topic, schema, effects),
        Command::RemoveSchemas { topic, event_type, owner, keeps_newest } => {
            let is_selected = |schema: &RegisteredSchema| {
                schema.event_type == event_type
                    && owner.as_ref().is_none_or(|name| name == schema.owner.name())
            };
            effects.push(Effect::SchemasChanged);
            Ok(CommandReply::Discarded(state.schemas.remove(topic, is_selected, keeps_newest)))
        }
        Command::CreateGroup { name, topics, start, types, credential } => {
            create_group(state, name, credential.as_ref(), topics, start, &types, effects)
                .map(CommandReply::Group)
        }
        Command::ForgetType { group, filters, .. } => {
            purge::forget_type(state, group, &filters, effects)
        }
        Command::Unsubscribe { group, topic } => purge::unsubscribe(state, group, topic, effects),
        Command::SetPaused { group, is_paused } => {
            let found = group_mut(&mut state.groups, group)?;
            found.is_paused = is_paused;
            found.idle_since_ms = state.ts_ms;
            effects.push(Effect::Paused { group, is_paused });
            Ok(CommandReply::Done)
        }
        Command::Seek { group, topic, to, dead_letters, keeps_state, emits } => {
            let to = TopicOffset::new(topic, to);
            if !keeps_state {
                keyed_state::check_seek(state, group, to)?;
            }
            seek(state, group, to, dead_letters, emits, effects).map(|()| CommandReply::Done)
        }
        Command::RemoveGroup { group } => purge::remove_group(state, group, effects),
        Command::JoinGroup { group, node, incarnation, n_removals } => {
            join(state, group, node, incarnation, n_removals, effects).map(|()| CommandReply::Done)
        }
        Command::LeaveGroup { group, node, incarnation } => {
            leave(state, group, node, incarnation, effects).map(|()| CommandReply::Done)
        }
        Command::RetryNow { group, events } => {
            retry_now(state, group, &events, effects).map(CommandReply::Retried)
        }
        Command::ReportCrash { events } => Ok(count_crashes(state, &events, false, effects)),
        Command::RetractCrash { events } => Ok(count_crashes(state, &events, true, effects)),
        Command::HandOver { group, events } => state.hand_over(group, events, effects),
        Command::EndHandOver { group, events } => state.end_hand_over(group, &events, effects),
        Command::AddDeadLetter { dead_letter, wall_ms, is_forced, emitted } => {
            let group = dead_letter.group;
            let event = TopicOffset::new(dead_letter.topic, dead_letter.offset);
            let failed = only_event(Bytes::copy_from_slice(&dead_letter.records));
            let is_silent =
                state.groups.get(&group).zip(failed).is_some_and(|(found, failed)| {
                    found.is_reaction_silent(event, failed.type_hash())
                });
            let n_before = effects.len();
            let reply = apply_dead_letter(state, dead_letter, wall_ms, is_forced, effects)?;
            if !is_silent
                && matches!(effects.get(n_before), Some(Effect::Settled { dead: true, .. }))
            {
                emit_reaction(state, group, event, emitted, effects);
            }
            Ok(reply)
        }
        Command::EditDeadLetter { group, read_at, n_bytes_before, edited } => {
            dead_letters::edit(state, group, read_at, n_bytes_before, &edited, effects)
        }
        Command::Redrive { group, read_at, dead_letters } => {
            dead_letters::redrive(state, group, read_at, dead_letters, effects)
        }
        Command::DiscardDeadLetters { group, read_at, dead_letters } => {
            dead_letters::discard(state, group, read_at, &dead_letters, effects)
        }
        Command::SetDeadLetterQuota { group, n_bytes } => {
            group_mut(&mut state.groups, group)?.dead_letters.bytes_max = n_bytes;
            effects.push(Effect::Discarded { group });
            Ok(CommandReply::Done)
        }
        Command::RecordStep(record) => state.record_step(record, effects),
        Command::FireTimers { group, index_keys, records } => {
            keyed_state::fire_timers(state, group, index_keys, records, effects)
        }
        Command::SetStateLimit { group, n_bytes } => {
            let found = group_mut(&mut state.groups, group)?;
            found.state.ok_or(Refused::NotStateful)?;
            found.state_bytes_max = n_bytes;
            Ok(CommandReply::Done)
        }
        Command::ResetState { group, emits } => {
            keyed_state::reset_state(state, group, emits, effects)
        }
        Command::Schedule { records } => scheduled::add(state, records.body, effects),
        Command::RemoveScheduled { read_at, events, released } => {
            scheduled::remove(state, read_at, &events, released, effects)
        }
        Command::ChangeCron(ScheduleChange::Store { wall_ms, schedules }) => {
            cron::store(state, wall_ms, schedules, effects).map(|()| CommandReply::Done)
        }
        Command::ChangeCron(ScheduleChange::Remove { name }) => {
            cron::remove(state, name, effects).map(|()| CommandReply::Done)
        }
        Command::ChangeCron(ScheduleChange::Tick { name, advance, records }) => {
            cron::tick(state, &name, advance, records, effects).map(|()| CommandReply::Done)
        }
        Command::AppendFromSource { source, after, through, bookmarks, sections } => {
            let new = Source { position: through, bookmarks };
            sources::append(state, source, after, new, sections, effects)
        }
        Command::Cell(command) => {
            let place = LogPlace { index: state.applied, at };
            cells::apply(state, command, place, subscribe_from_now, effects)
        }
        Command::ChangeCredential { name, change } => {
            let owned = |state: &StateMachine| {
                state.credential(&name).map(|it| it.permissions.own.clone()).unwrap_or_default()
            };
            let owned_before = owned(state);
            let reply = state.change_credential(name.clone(), change)?;
            state.remove_forbidden_schemas(&name, effects);
            // The owners of a topic decide which of its schemas are enforced.
            effects.extend((owned(state) != owned_before).then_some(Effect::SchemasChanged));
            Ok(reply)
        }
        Command::OpenInstance { credential, nonce, host } => {
            state.open_instance(credential, nonce, host)
        }
        Command::CloseInstance { instance, incarnation } => {
            state.close_instance(ProcessId { node: instance, incarnation }, effects);
            Ok(CommandReply::Done)
        }
        Command::CreateAuditTopic => audit::create_topic(state, effects),
        Command::AppendAudit { records } => audit::append(state, records, effects),
        Command::Cancel(events) => cancel::cancel(state, events, effects),
        Command::DeclareCancellable { group, handled, cancellable } => {
            cancel::declare(state, group, &handled, &cancellable)
        }
        Command::SkipEvents { events } => Ok(erase::skip(state, &events, effects)),
        Command::Erase { scope, through, cut, is_urgent } => {
            let index = state.applied;
            let ts_ms = state.ts_ms;
            erase::erase(state, Erasure { index, through, cut, scope, ts_ms, is_urgent }, effects)
        }
        Command::ReportWipes { wiped } => {
            state.erasures.report(wiped, state.ts_ms);
            Ok(CommandReply::Done)
        }
        Command::Trim { retention } => {
            purge::trim(state, &retention, effects);
            Ok(CommandReply::Done)
        }
        Command::ShrinkTopics(sizes) => {
            sizes.iter().for_each(|size| state.shrink_topic(size));
            Ok(CommandReply::Done)
        }
        Command::SetDiskShares(shares) => {
            state.set_disk_shares(shares);
            Ok(CommandReply::Done)
        }
        Command::ExpireTickets { wall_ms } => {
            state.expire_tickets(wall_ms, effects);
            Ok(CommandReply::Done)
        }
        Command::DeliverAnswers { group, answers, records } => {
            ask_commands::deliver_answers(state, group, &answers, records, effects)
        }
        Command::SendRequests { ask, end, sections } => {
            ask_commands::send_requests(state, Offset::new(ask), end, sections, effects)
        }
        Command::DiscardAsks { group, read_at, discards } => {
            state.discard_asks(group, read_at, discards, effects)
        }
        Command::GiveUpEvents { topic, offsets } => {
            state.topics.get(topic).ok_or(Refused::NoSuchTopic { topic })?;
            state.losses.give_up(topic, offsets);
            Ok(CommandReply::Done)
        }
        Command::Checkpoint => {
            effects.push(Effect::Checkpoint);
            Ok(CommandReply::Done)
        }
        Command::Purge { index } => purge::purge(state, index, effects),
        Command::RaiseVersion(version) => {
            state.check_version_may_rise()?;
            state.version = state.version.max(version);
            Ok(CommandReply::Done)
        }
    }
}

/// Checks that a command stays within the shares of its credential.
fn check_shares(
    state: &StateMachine,
    credential: &CredentialName,
    command: &Command,
    effects: &mut Vec<Effect>,
) -> Result<(), Refused> {
    state.check_shares(credential, command).inspect_err(|refused| {
        if let &Refused::ShareExceeded(exceeded) = refused {
            effects.push(Effect::ShareExceeded(credential.clone(), exceeded));
        }
    })
}

fn register_schema(
    state: &mut StateMachine,
    topic: TopicName,
    schema: RegisteredSchema,
    effects: &mut Vec<Effect>,
) -> Result<CommandReply, Refused> {
    state.schemas.check(state.topics.id(&topic), &schema)?;
    if let CommandReply::Topic { topic, .. } = create_topic(state, topic, effects)?
        && state.schemas.add(topic, schema)
    {
        effects.push(Effect::SchemasChanged);
    }
    Ok(CommandReply::Done)
}

fn create_topic(
    state: &mut StateMachine,
    name: TopicName,
    effects: &mut Vec<Effect>,
) -> Result<CommandReply, Refused> {
    Forbidden::check_public(&name)?;
    if let Some(topic) = state.topics.id(&name) {
        return Ok(CommandReply::Topic { topic, is_new: false });
    }
    if !state.topics.has_room_for(1) {
        return Err(Refused::TooManyTopics);
    }
    let topic = state.topics.create(name.clone());
    effects.push(Effect::TopicCreated { topic, name });
    Ok(CommandReply::Topic { topic, is_new: true })
}

fn create_topic_for_outbox(
    state: &mut StateMachine,
    outbox: GroupName,
    name: TopicName,
    effects: &mut Vec<Effect>,
) -> Result<CommandReply, Refused> {
    let n_new = usize::from(state.topics.id(&name).is_none());
    state.check_topic_share(Creator::Outbox(&outbox), n_new)?;
    let reply = create_topic(state, name, effects)?;
    if let CommandReply::Topic { topic, is_new: true } = reply {
        state.topics.get_mut(topic).expect("just created").outbox = Some(outbox);
    }
    Ok(reply)
}

/// Creates the group and its topics, or adds topics and changes the event types. Repeating it changes nothing.
fn create_group(
    state: &mut StateMachine,
    name: GroupName,
    credential: Option<&CredentialName>,
    topics: Vec<TopicName>,
    start: GroupStart,
    types: &DeclaredTypes,
    effects: &mut Vec<Effect>,
) -> Result<GroupId, Refused> {
    topics.iter().filter(|it| !name.is_own_topic(it)).try_for_each(Forbidden::check_public)?;
    let known = state.group_ids.get(&name).copied();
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
    check_owner(state, &name)?;
    let filters = filters_after(state, known, types)?;
    let group = known.unwrap_or_else(|| {
        let group = GroupId::new(state.last_group.get() + 1);
        state.last_group = group;
        Arc::make_mut(&mut state.group_ids).insert(name.clone(), group);
        let totals = is_stateful.then(StateTotals::default);
        let created =
            Group { state: totals, epoch: state.first_epoch(), ..Group::new(name, state.ts_ms) };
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
    subscribe(state, group, has_changed, topics, start, effects)?;
    Ok(group)
}

fn subscribe_from_now(
    state: &mut StateMachine,
    name: GroupName,
    topics: Vec<TopicName>,
    effects: &mut Vec<Effect>,
) -> Result<GroupId, Refused> {
    create_group(state, name, None, topics, GroupStart::Now, &DeclaredTypes::default(), effects)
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
fn check_group(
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
    if !state.topics.has_room_for(topics.iter().filter(is_missing).count()) {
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
    let has_asks = known.is_some_and(|group| state.n_kept_asks(group) > 0);
    let known = known.and_then(|group| state.groups.get(&group));
    let before = known.map(|group| Arc::clone(&group.filters)).unwrap_or_default();
    let has_timers = known.and_then(|group| group.state).is_some_and(|it| it.n_timers > 0);
    // After a rollback, fired timers and answers wait for their handler instead of being skipped.
    let kept = before.iter().filter(|filter| {
        matches!(declared, DeclaredTypes::Add(_))
            || (has_timers && filter.kind() == TIMER_TYPE)
            || (has_asks && is_answers_type(filter.kind()))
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
fn join(
    state: &mut StateMachine,
    group: GroupId,
    node: NodeId,
    incarnation: Incarnation,
    n_removals: u32,
    effects: &mut Vec<Effect>,
) -> Result<(), Refused> {
    if node.is_instance() && !state.is_open(ProcessId { node, incarnation }) {
        return Err(Refused::InstanceClosed);
    }
    let found = group_mut(&mut state.groups, group)?;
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
    if found.join(node, incarnation) {
        effects.push(found.members_changed(group));
    }
    Ok(())
}

fn leave(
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

fn count_crashes(
    state: &mut StateMachine,
    events: &[PoisonEvent],
    is_retracted: bool,
    effects: &mut Vec<Effect>,
) -> CommandReply {
    let StateMachine { groups, topics, quota, ts_ms, .. } = state;
    for poison_event in events {
        let &PoisonEvent { group, topic, offset, .. } = poison_event;
        let Ok(found) = group_mut(groups, group) else { continue };
        let counted = if is_retracted {
            found.retract_crash(poison_event, quota)
        } else {
            found.count_crash(poison_event, *ts_ms, topics, quota)
        };
        if let Some((n_crashes, failures)) = counted {
            effects.push(Effect::CrashCounted { group, topic, offset, n_crashes, failures });
        }
    }
    CommandReply::Done
}

fn retry_now(
    state: &mut StateMachine,
    group: GroupId,
    events: &[TopicOffset],
    effects: &mut Vec<Effect>,
) -> Result<u32, Refused> {
    let found = group_mut(&mut state.groups, group)?;
    let mut n_retried = 0;
    for &TopicOffset { topic, offset } in events {
        if found.retry_now(topic, offset) {
            effects.push(Effect::RetryNow { group, topic, offset });
            n_retried += 1;
        }
    }
    Ok(n_retried)
}

fn seek(
    state: &mut StateMachine,
    group: GroupId,
    to: TopicOffset,
    count: DeadLetterCount,
    emits: ReplayEmits,
    effects: &mut Vec<Effect>,
) -> Result<(), Refused> {
    state.n_silent_after_seek(group, to, emits).map_err(|_| Refused::AppliesTwice)?;
    let StateMachine { groups, topics, quota, applied, ts_ms, .. } = state;
    let found = group_mut(groups, group)?;
    let totals = found.dead_letters.check_count(to, count)?;
    found.seek(to, emits, topics, quota)?;
    found.idle_since_ms = *ts_ms;
    let rows = &mut found.dead_letters;
    effects.extend(dead_letters::forget_from(group, rows, to, totals, *applied));
    effects.push(Effect::SeekApplied(found.snapshot(group, topics)));
    Ok(())
}
