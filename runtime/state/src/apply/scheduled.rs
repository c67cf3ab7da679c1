//! Applies the commands that store scheduled events, and that release or cancel them.

use std::collections::BTreeSet;

use bytes::Bytes;
use tidings_types::duplicate::Duplicate;
use tidings_types::effect::{CommandReply, Effect, Refused};
use tidings_types::layout::records::Records;
use tidings_types::layout::scheduled::ScheduledRef;
use tidings_types::offset::{LogIndex, Offset};

use super::{append_records, check_topic_records};
use crate::recent_ids::runs;
use crate::state::StateMachine;

/// Stores the events of a section, which are appended to their topic later. Duplicates are left out.
///
/// # Errors
/// If the section is invalid, or its topic does not exist or has used up its quota.
pub(super) fn add(
    state: &mut StateMachine,
    section: Bytes,
    effects: &mut Vec<Effect>,
) -> Result<CommandReply, Refused> {
    let records = Records::parse(section.clone()).ok().filter(Records::is_scheduled);
    let records = records.ok_or(Refused::Malformed)?;
    check_topic_records(state, &records)?;
    state.schedule.check_room(&records, false)?;
    Ok(CommandReply::Scheduled(add_without_duplicates(state, &records, section, effects)))
}

/// Stores the events of a checked section, and returns the duplicates among them.
pub(super) fn add_without_duplicates(
    state: &mut StateMachine,
    records: &Records,
    section: Bytes,
    effects: &mut Vec<Effect>,
) -> Vec<Duplicate> {
    let duplicates = state.recent_ids.admit(records, Offset::ZERO, state.ts_ms);
    for run in runs(records, section, &duplicates) {
        let run = Records::parse(run.section).expect("it is part of a valid section");
        state.schedule.add(&run, effects);
    }
    duplicates
}

/// Removes events that the store had after the entry `read_at`, and appends the sections with the due events,
/// each with its start in the entry's data.
///
/// # Errors
/// If scheduled events were removed since that entry, or the command is invalid.
pub(super) fn remove(
    state: &mut StateMachine,
    (read_at, events): (LogIndex, &[ScheduledRef]),
    released: Vec<(u32, Bytes)>,
    effects: &mut Vec<Effect>,
) -> Result<CommandReply, Refused> {
    let mut checked = Vec::with_capacity(released.len());
    for (at, section) in released {
        let records = Records::parse(section.clone()).ok().filter(|it| !it.is_scheduled());
        let records = records.ok_or(Refused::Malformed)?;
        check_topic_records(state, &records)?;
        checked.push((at, records, section));
    }
    state.schedule.remove(events, (read_at, state.applied), effects)?;
    let due = checked.iter().flat_map(|(_, records, _)| records.events().flatten());
    let due_ids: BTreeSet<String> = due.map(|event| event.id().to_owned()).collect();
    for cancelled in events.iter().filter(|event| !due_ids.contains(&*event.id)) {
        state.recent_ids.forget_scheduled(cancelled.topic, &cancelled.id);
    }
    for (at, records, section) in checked {
        append_records(state, at, &records, section, effects);
    }
    Ok(CommandReply::Done)
}
