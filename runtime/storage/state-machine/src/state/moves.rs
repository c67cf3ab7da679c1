//! Applies the commands that move partitions between cells, and keeps the other commands out of their way.
//!
//! The `README.md` of `tidings-cells` explains a move.

mod common;
mod export;
mod import;
#[cfg(test)]
mod moves_test;
pub(crate) mod queries;
pub(crate) mod table;

use std::sync::Arc;

use bytes::Bytes;
use tidings_types::cell::moves::{MoveRefused, Release};
use tidings_types::cell::{ForeignKey, LogPlace, partition_key};
use tidings_types::cron::{ScheduleChange, ScheduleRefused};
use tidings_types::effect::{Effect, Refused};
use tidings_types::id::GroupId;
use tidings_types::layout::command::{Command, GroupStart};
use tidings_types::layout::dead_letter::DeadLetterRow;
use tidings_types::layout::records::only_event;
use tidings_types::layout::row::RowTimer;
use tidings_types::layout::transfer::{CleanStep, MoveCommand};
use tidings_types::name::{GroupName, TopicName};
use tidings_types::ownership::Role;
use tidings_types::version::ClusterVersion;

use crate::state::StateMachine;
use crate::state::dead_letters::discard;
use crate::state::moves::table::OutgoingPhase;
use crate::state::requests::table::AskId;

pub(crate) use export::{forget_asks, forward_request, journal};

/// Applies a command whose section has this place.
///
/// # Errors
/// If the command does not continue the state. Nothing is changed.
pub(crate) fn apply(
    state: &mut StateMachine,
    command: MoveCommand,
    place: LogPlace,
    effects: &mut Vec<Effect>,
) -> Result<(), Refused> {
    match command {
        MoveCommand::Disown { events } => return export::disown(state, &events, effects),
        _ if !state.cells().is_running() => return Err(Refused::CellChanged),
        MoveCommand::Start { to, partitions, n_bytes } => {
            export::start(state, to, &partitions, n_bytes)?;
        }
        MoveCommand::Abort => export::abort(state, effects)?,
        MoveCommand::BeginExport { attempt, catalog } => {
            export::begin(state, attempt, catalog, effects)?;
        }
        MoveCommand::Export { attempt, step } => {
            export::step(state, attempt, step, place, effects)?
        }
        MoveCommand::BeginImport { offer, attempt, began_ms, next_offset } => {
            import::begin(state, &offer, attempt, began_ms, place, effects)?;
            import::note_offset(state, next_offset);
        }
        MoveCommand::Import { attempt, number, step, next_offset } => {
            import::step(state, attempt, number, step, effects)?;
            import::note_offset(state, next_offset);
        }
        MoveCommand::DropImport { attempt } => import::give_up(state, attempt, effects)?,
        MoveCommand::EndImport { from, release } => import::end(state, from, &release, effects)?,
        MoveCommand::Unpack { attempt, after, through, records, events } => {
            import::unpack(state, attempt, after..through, records, events, effects)?;
        }
        MoveCommand::Clean { revision, step } => clean(state, revision, step, effects)?,
    }
    effects.push(Effect::CellChanged);
    Ok(())
}

fn clean(
    state: &mut StateMachine,
    revision: u64,
    step: CleanStep,
    effects: &mut Vec<Effect>,
) -> Result<(), Refused> {
    if revision != state.link.moves.clean_revision {
        return Err(Refused::CellChanged);
    }
    match step {
        CleanStep::Rows(changes) => common::change_rows(state, changes, effects),
        CleanStep::DeadLetters { group, read_at, rows } => {
            discard(state, group, read_at, &rows, effects)?;
        }
        // Clean partitions can move back, with asks whose IDs and rows must be free by then.
        CleanStep::Done(_) if state.asks.pages.has_released_asks() => {
            return Err(Refused::LoadingAsks);
        }
        CleanStep::Done(partitions) => {
            let vacated = state.moves().vacated_partitions();
            common::set_role(state, vacated.intersection(&partitions), Role::Foreign);
            state.cells().announce_ownership(effects);
        }
    }
    state.link.moves.clean_revision += 1;
    Ok(())
}

/// Ends the attempt of an outgoing move in a restored cell, which may change rows without a log.
pub(crate) fn interrupt(state: &mut StateMachine) {
    if let Some(outgoing) = &mut state.link.moves.outgoing {
        Arc::make_mut(outgoing).attempt = None;
    }
}

/// Lets a restored cell give up the partitions that it has released since its backup. The caller announces the change.
pub(crate) fn learn_releases(
    state: &mut StateMachine,
    mut releases: Vec<Release>,
    effects: &mut Vec<Effect>,
) {
    releases.sort_by_key(|it| it.attempt);
    for release in releases {
        let epochs = state.moves().coming_epochs(&release.epochs);
        import::forget(state, &epochs, effects);
        export::forget(state, &epochs, effects);
        if !epochs.is_empty() {
            Arc::make_mut(&mut state.link.moves.releases).insert(release.to, release);
        }
    }
}

/// Checks that a command does not cross a move.
///
/// # Errors
/// If it would change data that a move has copied or will copy, in a way that the move cannot follow.
pub(crate) fn check_command(state: &StateMachine, command: &Command) -> Result<(), Refused> {
    let Some(cell) = state.cell() else { return Ok(()) };
    let foreign = |key: &[u8]| Refused::ForeignKey(ForeignKey::new(cell.partition_of(key)));
    let check_dead_letter = |group, row: &DeadLetterRow| {
        let Some(event) = only_event(row.records.clone()) else { return Ok(()) };
        let key = partition_key(event.key(), event.id());
        let name = state.topic_name(row.topic);
        let moves = state.cells().is_shared(row.topic) || name.is_some_and(TopicName::is_internal);
        if moves && state.moves().is_key_moving(group, key) { Err(foreign(key)) } else { Ok(()) }
    };
    let is_suspended = |ask| {
        let ask = state.asks.get(AskId::new(ask));
        ask.is_some_and(|it| state.moves().is_key_suspended(it.group, &it.event.key))
    };
    match command {
        Command::Erase { .. } => Ok(state.moves().check_no_move()?),
        &Command::Seek { group, .. } | &Command::ResetState { group, .. }
            if state.moves().moves_along(group) =>
        {
            Ok(state.moves().check_no_move()?)
        }
        Command::CreateGroup { name, topics, start, types, .. } if name.owner().is_none() => {
            let mut topics = topics.clone();
            if state.version >= ClusterVersion::SECOND && types.filters().has_keyed_copies() {
                topics.extend(name.keyed_topic());
            }
            check_declaration(state, name, &topics, *start)
        }
        &Command::RemoveGroup { group }
        | &Command::Unsubscribe { group, .. }
        | &Command::ForgetType { group, .. }
            if state.moves().is_handing_over() && state.moves().moves_along(group) =>
        {
            Err(MoveRefused::HandingOver.into())
        }
        Command::Redrive { group, dead_letters, .. } => {
            dead_letters.iter().try_for_each(|row| check_dead_letter(*group, row))
        }
        Command::EditDeadLetter { group, edited, .. } => check_dead_letter(*group, edited),
        Command::FireTimers { group, index_keys, .. } => {
            let timers = index_keys.iter().map(|it| Bytes::copy_from_slice(it));
            let mut keys = timers.flat_map(RowTimer::parse_index_key).map(|(_, key)| key);
            keys.find(|key| state.moves().is_key_suspended(*group, key))
                .map_or(Ok(()), |key| Err(foreign(&key)))
        }
        Command::DeliverAnswers { answers, .. }
            if answers.iter().any(|it| is_suspended(it.ask)) =>
        {
            Err(Refused::AskChanged)
        }
        Command::SendRequests { .. } if state.topics.is_ownership_in_doubt => {
            Err(Refused::AskChanged)
        }
        &Command::DiscardJournals { group, .. } if state.moves().changes_rows_of(group) => {
            Err(MoveRefused::Moving.into())
        }
        &Command::DiscardAsks { group, .. } if has_taken_answers(state, group) => {
            Err(Refused::AskChanged)
        }
        Command::ChangeCron(ScheduleChange::Tick { name, advance, .. }) => {
            let definition = &state.cron().schedule(name)?.definition;
            if advance.is_some() && !state.cron().makes_ticks(definition) {
                return Err(ScheduleRefused::Outdated.into());
            }
            state.cron().check_tick(definition).map_err(Refused::ForeignKey)
        }
        _ => Ok(()),
    }
}

fn check_declaration(
    state: &StateMachine,
    name: &GroupName,
    topics: &[TopicName],
    start: GroupStart,
) -> Result<(), Refused> {
    let known = state.group_ids.get(name).copied();
    let moves_along = known.is_some_and(|group| state.moves().moves_along(group));
    if start == GroupStart::Replay && moves_along {
        state.moves().check_no_move()?;
    }
    let group = known.and_then(|group| state.groups.get(&group));
    let changes_catalog = |name: &TopicName| {
        let topic = state.topics.id(name);
        let is_read =
            group.zip(topic).is_some_and(|(it, topic)| it.subscriptions.contains_key(&topic));
        !is_read && (moves_along || topic.is_some_and(|topic| state.cells().is_shared(topic)))
    };
    if state.moves().is_handing_over() && topics.iter().any(changes_catalog) {
        return Err(MoveRefused::HandingOver.into());
    }
    Ok(())
}

/// Whether events with answers may be settled only because they were taken, so that their asks are still needed.
fn has_taken_answers(state: &StateMachine, group: GroupId) -> bool {
    let outgoing = state.moves().table().outgoing.as_ref();
    outgoing.is_some_and(|it| {
        it.phase >= OutgoingPhase::Frozen && it.catalog.groups.contains_key(&group)
    })
}
