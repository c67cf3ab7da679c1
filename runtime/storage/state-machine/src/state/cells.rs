//! Applies the commands with which a cell joins the others, and records what it has sent and received.

#[cfg(test)]
mod cells_test;
pub(crate) mod link;
mod mirrors;
pub(crate) mod notes;
pub(crate) mod ownership;
pub(crate) mod queries;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use tidings_types::cell::mirror::CURSOR_EPOCHS_MAX;
use tidings_types::cell::moves::{MoveRefused, Release};
use tidings_types::cell::{CELLS_MAX, CellSettings, Channel, LogPlace, SENDER_GROUP};
use tidings_types::effect::{CommandReply, Effect, Refused};
use tidings_types::id::{GroupId, TopicId};
use tidings_types::layout::cell_command::{CellCommand, Mirrored, Received, RecoveryReport, Sent};
use tidings_types::layout::records::Records;
use tidings_types::limits::SPILLED_REPLIES_BYTES_MAX;
use tidings_types::name::{GroupName, TopicName};
use tidings_types::offset::LogIndex;
use tidings_types::ownership::{Ownership, Role};

use crate::state::cells::link::Recovery;
use crate::state::groups::table::group_mut;
use crate::state::requests::remote;
use crate::state::topics::append::{
    append_records, assign_offsets, check_records, check_topic_records,
};
use crate::state::{StateMachine, moves};

type Subscribe =
    fn(&mut StateMachine, GroupName, Vec<TopicName>, &mut Vec<Effect>) -> Result<GroupId, Refused>;

/// Applies a command whose section has this place. `subscribe_from_now` creates a group, or adds topics to it.
///
/// # Errors
/// If the cluster is no cell, or the command does not continue its state. Nothing is changed.
pub(crate) fn apply(
    state: &mut StateMachine,
    command: CellCommand,
    place: LogPlace,
    subscribe_from_now: Subscribe,
    effects: &mut Vec<Effect>,
) -> Result<CommandReply, Refused> {
    match command {
        CellCommand::Join { settings, seed } => {
            join(state, settings, seed, subscribe_from_now, effects)?;
        }
        _ if state.cell().is_none() => return Err(Refused::CellChanged),
        CellCommand::Admit => {
            state.link.is_admitted = true;
            effects.push(Effect::CellChanged);
        }
        CellCommand::Receive(received) => return receive(state, received, place, effects),
        CellCommand::Sent(sent) => record_sent(state, sent, effects),
        CellCommand::Confirm { released, ends } => confirm(state, released, ends, effects),
        CellCommand::Recovered(report) => end_recovery(state, report, effects),
        CellCommand::Move(command) => moves::apply(state, *command, place, effects)?,
        CellCommand::Retire { cell } => retire(state, cell)?,
        CellCommand::Mirror(mirrored) => mirror(state, mirrored, effects)?,
        CellCommand::EndMirrors(topics) => end_mirrors(state, topics, effects),
        CellCommand::SetFullElsewhere(mut topics) => {
            topics.retain(|&topic, _| state.cells().is_shared(topic));
            state.link.full_elsewhere = topics;
            effects.push(Effect::CellChanged);
        }
    }
    Ok(CommandReply::Done)
}

/// A retired cell still sends its events, so one that is published to it too late is not lost.
fn retire(state: &mut StateMachine, cell: u16) -> Result<(), Refused> {
    let ownership = state.cells().ownership().expect("checked by the caller");
    if !(1..=CELLS_MAX).contains(&cell) {
        return Err(Refused::Malformed);
    } else if cell != ownership.cell.number {
        state.link.notes.remove_all_to(Channel::Cell(cell));
    } else if ownership.tenures().any(|(_, it)| it.role != Role::Foreign) {
        return Err(MoveRefused::Busy { cell }.into());
    }
    state.link.retired.insert(cell);
    Ok(())
}

/// Records the cell, and shares the topics of these settings. A topic stays shared for good.
fn join(
    state: &mut StateMachine,
    settings: CellSettings,
    seed: u64,
    subscribe_from_now: Subscribe,
    effects: &mut Vec<Effect>,
) -> Result<(), Refused> {
    state.cells().check_cell(Some(&settings)).map_err(|it| Refused::Cell(Box::new(it)))?;
    let CellSettings { cell, topics } = settings;
    if !cell.is_valid() {
        return Err(Refused::Malformed);
    }
    let is_shared =
        |name| state.topics.id(name).is_some_and(|topic| state.cells().is_shared(topic));
    if state.cell().is_some() && topics.iter().all(is_shared) {
        return Ok(());
    }
    let sender = GroupName::new(SENDER_GROUP).expect("it is a valid name");
    subscribe_from_now(state, sender, topics.iter().cloned().collect(), effects)?;
    for name in &topics {
        let topic = state.topics.id(name).and_then(|id| state.topics.get_mut(id));
        topic.expect("the sender has subscribed to it").is_shared = true;
    }
    if state.cell().is_none() {
        state.topics.ownership = Some(Arc::new(Ownership::new(cell)));
        state.link.id = seed;
        state.link.restore_epochs.begin(state.applied, state.wall_ms);
        state.link.notes.begin_restore_epoch(state.wall_ms);
        state.asks.begin_restore_epoch(cell.number, None);
    }
    state.cells().announce_ownership(effects);
    Ok(())
}

fn receive(
    state: &mut StateMachine,
    received: Received,
    place: LogPlace,
    effects: &mut Vec<Effect>,
) -> Result<CommandReply, Refused> {
    let Received { cursors, sections, senders, notes, delivered_notes } = received;
    let ownership = Arc::clone(state.cells().ownership().expect("checked by the caller"));
    let own_number = ownership.cell.number;
    for (&channel, cursor) in &cursors {
        let is_read_here = match channel {
            Channel::Partition(partition) => ownership.owns(partition),
            Channel::Cell(number) | Channel::Moves(number) => number == own_number,
        };
        let revision = state.link.cursors.get(&channel).map_or(0, |it| it.revision);
        if !is_read_here || !state.cells().is_running() || cursor.revision != revision + 1 {
            return Err(Refused::CellChanged);
        } else if cursor.marks.len().max(cursor.moved_through.len()) > usize::from(CELLS_MAX) {
            return Err(Refused::Malformed);
        }
    }
    if senders.len() != sections.len() {
        return Err(Refused::Malformed);
    }
    // Backpressure: answers wait at the broker instead of in memory.
    let pages = &state.asks.pages;
    if pages.update_bytes.sum() > SPILLED_REPLIES_BYTES_MAX
        && notes.iter().any(|note| !pages.of_note(note).is_empty())
    {
        return Err(Refused::LoadingAsks);
    }
    let checked = sections.iter().map(|section| check_section(state, &section.body));
    let checked = checked.collect::<Result<Vec<_>, _>>()?;

    let mut n_duplicates = 0;
    for ((records, section), sender) in checked.iter().zip(sections).zip(senders) {
        let (offsets, duplicates) = append_records(state, section.at, records, None, effects);
        n_duplicates += duplicates.len() as u64;
        remote::open_remote_requests(state, records, offsets.first, &duplicates, sender, effects);
    }
    notes.into_iter().for_each(|note| remote::apply_note(state, note, effects));
    delivered_notes.into_iter().for_each(|number| state.link.notes.remove(number));
    state.link.cursors.extend(cursors.into_iter().map(|(channel, it)| (channel, Arc::new(it))));
    resume_direct(state, own_number, place, effects);
    Ok(CommandReply::Appended { n_duplicates })
}

fn mirror(
    state: &mut StateMachine,
    Mirrored { cursors, sections, last_erasure }: Mirrored,
    effects: &mut Vec<Effect>,
) -> Result<(), Refused> {
    if !state.cells().is_running() {
        return Err(Refused::CellChanged);
    }
    if !state.cells().mirrors_without_capacity(cursors.keys().copied()).is_empty() {
        return Err(Refused::Malformed);
    }
    for (&topic, cursors) in &cursors {
        let ownership = state.topics.ownership_of(topic).ok_or(Refused::Malformed)?;
        let stored = state.link.mirrors.get(&topic);
        for (partition, cursor) in cursors {
            let revision = stored.and_then(|it| it.get(partition)).map_or(0, |it| it.revision);
            if ownership.tenure(*partition).is_none() || cursor.through.len() > CURSOR_EPOCHS_MAX {
                return Err(Refused::Malformed);
            } else if cursor.revision != revision + 1 {
                return Err(Refused::CellChanged);
            }
        }
    }
    let checked = sections.iter().map(|section| check_section(state, &section.body));
    let checked = checked.collect::<Result<Vec<_>, _>>()?;
    if checked.iter().any(|records| !cursors.contains_key(&records.topic)) {
        return Err(Refused::Malformed);
    } else if may_be_erased(state, &checked, last_erasure) {
        return Err(Refused::CellChanged);
    }

    for (records, section) in checked.iter().zip(sections) {
        assign_offsets(state, section.at, records, &[], effects);
    }
    for (topic, cursors) in cursors {
        Arc::make_mut(state.link.mirrors.entry(topic).or_default()).extend(cursors);
    }
    Ok(())
}

/// Whether an erasure after the entry `last_erasure` covers one of the events, or the state cannot rule that out.
fn may_be_erased(state: &StateMachine, sections: &[Records], last_erasure: LogIndex) -> bool {
    if last_erasure == state.erasures().last_erasure_entry() {
        return false;
    }
    if !(state.erasures().last_forgotten_erasure()..state.erasures().last_erasure_entry())
        .contains(&last_erasure)
    {
        return true;
    }
    let later: Vec<_> = state.erasures().after(last_erasure).collect();
    sections.iter().any(|records| {
        let mut events = records.events().flatten();
        events.any(|event| later.iter().any(|it| it.scope.contains(records.topic, &event)))
    })
}

fn end_mirrors(state: &mut StateMachine, mut topics: BTreeSet<TopicId>, effects: &mut Vec<Effect>) {
    topics.retain(|&topic| !state.cells().has_read_model(topic));
    for (_, cursors) in state.link.mirrors.iter_mut().filter(|(it, _)| topics.contains(*it)) {
        for cursor in Arc::make_mut(cursors).values_mut() {
            cursor.has_caught_up = false;
            cursor.revision += 1;
        }
    }
    effects.push(Effect::CellChanged);
}

fn check_section(state: &StateMachine, section: &Bytes) -> Result<Records, Refused> {
    let records = Records::parse(section.clone()).map_err(|_| Refused::Malformed)?;
    if state.topic_name(records.topic).is_some_and(TopicName::is_keyed_topic) {
        check_records(&records)?;
    } else {
        check_topic_records(state, &records)?;
    }
    if records.is_scheduled() || !state.cells().is_shared(records.topic) {
        return Err(Refused::Malformed);
    }
    state.disk_quotas.check_arrival(records.topic)?;
    Ok(records)
}

/// Makes the events of the partitions direct whose earlier events have all come back from the broker.
fn resume_direct(
    state: &mut StateMachine,
    own_number: u16,
    place: LogPlace,
    effects: &mut Vec<Effect>,
) {
    let link = &state.link;
    // Only the sender can leave out the events that a restored cell emits again.
    if link.recovery.is_some() {
        return;
    }
    let has_come_back = |(&partition, &last): (&u16, &LogIndex)| {
        let mark = link.cursors.get(&Channel::Partition(partition))?.marks.get(&own_number)?;
        (*mark >= link.restore_epochs.end_of(last)).then_some(partition)
    };
    let complete: Vec<_> = link.indirect.iter().filter_map(has_come_back).collect();
    for partition in &complete {
        state.link.indirect.remove(partition);
        let tenure = ownership::ownership_mut(state).tenure_mut(*partition);
        tenure
            .filter(|it| it.role == Role::Owned)
            .into_iter()
            .for_each(|it| it.begin_direct(place));
    }
    if !complete.is_empty() {
        state.cells().announce_ownership(effects);
    }
}

fn record_sent(
    state: &mut StateMachine,
    Sent { floors, partitions }: Sent,
    effects: &mut Vec<Effect>,
) {
    let n_partitions = state.cell().map_or(0, |cell| cell.n_partitions);
    for (partition, pack) in partitions.into_iter().filter(|(it, _)| *it < n_partitions) {
        let known = Arc::make_mut(&mut state.link.sent).entry(partition).or_default();
        if known.through <= pack.through {
            *known = pack;
        }
    }
    let Some(&group) = state.group_ids.get(SENDER_GROUP) else { return };
    let StateMachine { groups, topics, quota, .. } = state;
    let sender = group_mut(groups, group).expect("its name has found it");
    for (topic, floor) in floors {
        for range in sender.unsettled(topic, floor.min(topics.end(topic))) {
            sender.settle(topic, range.start..range.start.plus(range.len.into()), quota);
            effects.push(Effect::Settled { group, topic, range, dead: false });
        }
    }
}

/// Lets a restored cell begin its recovery. Until it is confirmed, it neither handles nor receives events.
pub(crate) fn begin_recovery(state: &mut StateMachine, wall_ms: u64) {
    let Some(cell) = state.cell() else { return };
    let applied = state.applied;
    state.asks.begin_restore_epoch(cell.number, Some(wall_ms));
    moves::interrupt(state);
    let link = &mut state.link;
    link.restore_epochs.begin(applied.next(), wall_ms);
    link.notes.begin_restore_epoch(wall_ms);
    // A backup can be taken during a recovery, whose lost packs still count.
    let recovery = link.recovery.take().map(Arc::unwrap_or_clone).unwrap_or_else(|| Recovery {
        sent: Arc::clone(&link.sent),
        inbox_offset: link.cursor(Channel::Cell(cell.number)).next,
        restored_through: applied,
        ends: None,
    });
    link.recovery = Some(Arc::new(Recovery { ends: None, ..recovery }));
    state.topics.is_ownership_in_doubt = true;
    for partition in 0..cell.n_partitions {
        let tenure = ownership::ownership_mut(state).tenure_mut(partition).expect("it is in range");
        tenure.end_direct(LogPlace::end_of(applied));
        if tenure.role == Role::Owned {
            state.link.indirect.insert(partition, applied);
        }
    }
}

fn confirm(
    state: &mut StateMachine,
    released: Vec<Release>,
    ends: BTreeMap<u16, u64>,
    effects: &mut Vec<Effect>,
) {
    let Some(recovery) = state.link.recovery.as_mut().filter(|it| it.ends.is_none()) else {
        return;
    };
    Arc::make_mut(recovery).ends = Some(ends);
    state.topics.is_ownership_in_doubt = false;
    moves::learn_releases(state, released, effects);
    state.cells().announce_ownership(effects);
}

fn end_recovery(state: &mut StateMachine, report: RecoveryReport, effects: &mut Vec<Effect>) {
    if state.link.recovery.take_if(|it| it.ends.is_some()).is_none() {
        return;
    }
    state.link.last_recovery = Some(Arc::new(report));
    // The sender follows this with an empty pack, which makes a quiet partition direct too.
    state.link.indirect.values_mut().for_each(|last| *last = state.applied);
    effects.push(Effect::CellChanged);
}
