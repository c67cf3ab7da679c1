//! Applies administrative commands, each with a reply.

use bytes::Bytes;
use tidings_types::cell::{LogPlace, SENDER_GROUP};
use tidings_types::cron::ScheduleChange;
use tidings_types::effect::{CommandReply, Effect, Refused};
use tidings_types::erasure::Erasure;
use tidings_types::id::ProcessId;
use tidings_types::layout::cell_command::CellCommand;
use tidings_types::layout::command::{Command, TopicCreator};
use tidings_types::layout::records::only_event;
use tidings_types::name::CredentialName;
use tidings_types::offset::{Offset, TopicOffset};
use tidings_types::schema::RegisteredSchema;

use crate::state::asks::{complete, delivery, spill};
use crate::state::disk::burst_allowance;
use crate::state::groups::table::group_mut;
use crate::state::groups::{self, claims};
use crate::state::retention::{self, archived_sizes};
use crate::state::sources::table::Source;
use crate::state::subscriptions::CrashChange;
use crate::state::topics::{self, audit};
use crate::state::{
    StateMachine, access, cancellations, cells, cron, dead_letters, erasures, keyed_state,
    keyed_topics, losses, moves, passed_over, patterns, replays, requests, scheduled, sources,
    steps, subscriptions,
};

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
    let changes_scope_or_capacity = matches!(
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
        check_quotas(state, credential, &command, effects)?;
    }
    let reply = execute(state, command, at, effects);
    if let Some(credential) = &credential {
        state.topics.set_creator_after(last_topic, credential);
    }
    let reply = reply?;
    if changes_scope_or_capacity || state.groups.len() < n_groups {
        patterns::follow(state, last_topic, |_| true, effects);
    } else if let CommandReply::Group(created, _) = reply {
        patterns::follow(state, last_topic, |group| group == created, effects);
    } else if state.topics.last_id() > last_topic {
        patterns::follow(state, last_topic, |_| false, effects);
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
            topics::create_topic_for_outbox(state, outbox, name, effects)
        }
        Command::CreateTopic { name, .. } => topics::create_topic(state, name, effects),
        Command::SetRetention { topic, retention } => {
            audit::check_changeable(state, topic)?;
            if retention.drops && state.topics().is_timer_topic(topic) {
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
            topics::remove_topic(state, topic, effects)
        }
        Command::RegisterSchema { topic, schema } => {
            topics::register_schema(state, topic, schema, effects)
        }
        Command::RemoveSchemas { topic, event_type, owner, keeps_newest } => {
            let is_selected = |schema: &RegisteredSchema| {
                schema.event_type == event_type
                    && owner.as_ref().is_none_or(|name| name == schema.owner.name())
            };
            effects.push(Effect::SchemasChanged);
            Ok(CommandReply::Discarded(state.schemas.remove(topic, is_selected, keeps_newest)))
        }
        Command::CreateGroup { name, topics, start, types, credential } => {
            let credential = credential.as_ref();
            keyed_topics::check_declaration(state, &name, credential, &topics, &types)?;
            let group =
                groups::create_group(state, name, credential, topics, start, &types, effects)?;
            keyed_topics::set_up(state, group, effects);
            Ok(CommandReply::Group(group, state.groups().former_names(group)))
        }
        Command::RenameGroup { group, name } => {
            groups::rename::rename_group(state, group, name, effects)?;
            Ok(CommandReply::Done)
        }
        Command::ForgetType { group, filters, .. } => {
            groups::forget_type(state, group, &filters, effects)
        }
        Command::Unsubscribe { group, topic } => groups::unsubscribe(state, group, topic, effects),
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
            replays::seek(state, group, to, dead_letters, emits, effects)
                .map(|()| CommandReply::Done)
        }
        Command::CatchUp { group, change } => passed_over::apply(state, group, change, effects),
        Command::RemoveGroup { group } => groups::remove_group(state, group, effects),
        Command::JoinGroup { group, node, incarnation, n_removals } => {
            groups::join(state, group, node, incarnation, n_removals, effects)
                .map(|()| CommandReply::Done)
        }
        Command::LeaveGroup { group, node, incarnation } => {
            groups::leave(state, group, node, incarnation, effects).map(|()| CommandReply::Done)
        }
        Command::RetryNow { group, events } => {
            subscriptions::retry_now(state, group, &events, effects).map(CommandReply::Retried)
        }
        Command::ReportCrash { events, may_be_late, client } => Ok(subscriptions::count_crashes(
            state,
            &events,
            CrashChange::Report { may_be_late, client },
            effects,
        )),
        Command::RetractCrash { events } => {
            Ok(subscriptions::count_crashes(state, &events, CrashChange::Retract, effects))
        }
        Command::Claim { group, claims } => claims::claim(state, group, claims, effects),
        Command::EndClaims { group, claims } => claims::end_claims(state, group, claims, effects),
        Command::Fence { group } => claims::fence(state, group, effects),
        Command::AddDeadLetter { dead_letter, wall_ms, is_forced, emitted } => {
            let group = dead_letter.group;
            let event = TopicOffset::new(dead_letter.topic, dead_letter.offset);
            let failed = only_event(Bytes::copy_from_slice(&dead_letter.records));
            let is_silent =
                state.groups.get(&group).zip(failed).is_some_and(|(found, failed)| {
                    found.is_reaction_silent(event, failed.type_hash())
                });
            let n_before = effects.len();
            let reply =
                dead_letters::apply_dead_letter(state, dead_letter, wall_ms, is_forced, effects)?;
            if !is_silent
                && matches!(effects.get(n_before), Some(Effect::Settled { dead: true, .. }))
            {
                dead_letters::emit_reaction(state, group, event, emitted, effects);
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
        Command::DiscardJournals { group, read_at, journals } => {
            steps::discard_journals(state, group, read_at, &journals, effects)
        }
        Command::RecordStep(record) => steps::record_step(state, record, effects),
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
        Command::AppendFromSource { source, after, through, source_offsets, sections } => {
            let new = Source { position: through, source_offsets };
            sources::append(state, source, after, new, sections, effects)
        }
        Command::Cell(command) => {
            let place = LogPlace { index: state.applied, at };
            let is_join = matches!(command, CellCommand::Join { .. });
            let reply = cells::apply(state, command, place, groups::subscribe_from_now, effects)?;
            if is_join {
                keyed_topics::set_up_all(state, effects);
            }
            Ok(reply)
        }
        Command::ChangeCredential { name, change } => {
            let owned = |state: &StateMachine| {
                state.credential(&name).map(|it| it.permissions.own.clone()).unwrap_or_default()
            };
            let owned_before = owned(state);
            let reply = access::change_credential(state, name.clone(), change)?;
            access::remove_forbidden_schemas(state, &name, effects);
            // The owners of a topic decide which of its schemas are enforced.
            if owned(state) != owned_before {
                effects.push(Effect::SchemasChanged);
            }
            Ok(reply)
        }
        Command::OpenInstance { credential, nonce, host } => {
            access::open_instance(state, credential, nonce, host)
        }
        Command::CloseInstance { instance, incarnation } => {
            access::close_instance(state, ProcessId { node: instance, incarnation }, effects);
            Ok(CommandReply::Done)
        }
        Command::CreateAuditTopic => audit::create_topic(state, effects),
        Command::AppendAudit { records } => audit::append(state, records, effects),
        Command::Cancel(events) => cancellations::cancel(state, events, effects),
        Command::DeclareHandlers { group, handled, cancellable, workflows } => {
            cancellations::declare(state, group, &handled, &cancellable, &workflows)
        }
        Command::SkipEvents { events } => Ok(erasures::skip(state, &events, effects)),
        Command::Erase { scope, through, cut, is_urgent } => {
            let index = state.applied;
            let ts_ms = state.ts_ms;
            erasures::erase(
                state,
                Erasure { index, through, cut, scope, ts_ms, is_urgent },
                effects,
            )
        }
        Command::ReportWipes { wiped } => {
            state.erasures.report(wiped, state.ts_ms);
            Ok(CommandReply::Done)
        }
        Command::Trim { retention } => {
            retention::trim(state, &retention, effects);
            Ok(CommandReply::Done)
        }
        Command::ShrinkTopics(sizes) => {
            sizes.iter().for_each(|size| archived_sizes::shrink_topic(state, size));
            Ok(CommandReply::Done)
        }
        Command::SetDiskQuotas(quotas) => {
            for (&group, &bytes_max) in &quotas.reply_limits {
                state.requests.answers.trim_rows(group, bytes_max, state.ts_ms, effects);
            }
            effects.extend(state.cell().map(|_| Effect::CellChanged));
            burst_allowance::set_disk_quotas(state, quotas);
            steps::follow_disk_quotas(state);
            Ok(CommandReply::Done)
        }
        Command::SetMemoryScale(scale) => {
            state.set_memory_scale(scale);
            Ok(CommandReply::Done)
        }
        Command::ExpireTickets { wall_ms } => {
            requests::expire_tickets(state, wall_ms, effects);
            Ok(CommandReply::Done)
        }
        Command::DeliverAnswers { group, answers, records } => {
            delivery::deliver_answers(state, group, &answers, records, effects)
        }
        Command::SendRequests { ask, end, sections } => {
            delivery::send_requests(state, Offset::new(ask), end, sections, effects)
        }
        Command::LoadAsks { rows } => {
            for (row, value) in rows {
                spill::load_row(state, row, &value, effects);
            }
            Ok(CommandReply::Done)
        }
        Command::DiscardAsks { group, read_at, discards } => {
            complete::discard_asks(state, group, read_at, discards, effects)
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
        Command::Purge { index } => retention::purge(state, index, effects),
        Command::RaiseVersion(version) => {
            state.moves().check_version_may_rise()?;
            state.version = state.version.max(version);
            keyed_topics::set_up_all(state, effects);
            Ok(CommandReply::Done)
        }
    }
}

/// Checks that a command stays within the quotas of its credential.
fn check_quotas(
    state: &StateMachine,
    credential: &CredentialName,
    command: &Command,
    effects: &mut Vec<Effect>,
) -> Result<(), Refused> {
    state.access().check_quotas(credential, command).inspect_err(|refused| {
        if let &Refused::QuotaExceeded(exceeded) = refused {
            effects.push(Effect::QuotaExceeded(credential.clone(), exceeded));
        }
    })
}
