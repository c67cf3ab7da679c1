//! Applies the commands that store scheduled events, and that release or cancel them.

use bytes::Bytes;
use tidings_types::effect::{CommandReply, Effect, Refused};
use tidings_types::layout::records::Records;
use tidings_types::layout::scheduled::ScheduledRef;
use tidings_types::offset::LogIndex;

use super::{append_records, check_topic_records};
use crate::state::StateMachine;

/// Stores the events of a section, which are appended to their topic later.
///
/// # Errors
/// If the section is invalid, or its topic does not exist or has used up its quota.
pub(super) fn add(
    state: &mut StateMachine,
    section: Bytes,
    effects: &mut Vec<Effect>,
) -> Result<CommandReply, Refused> {
    let records = Records::parse(section).ok().filter(Records::is_scheduled);
    let records = records.ok_or(Refused::Malformed)?;
    check_topic_records(state, &records)?;
    state.schedule.check_room(&records, false)?;
    state.schedule.add(&records, effects);
    Ok(CommandReply::Done)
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
    for (at, records, section) in checked {
        append_records(state, at, &records, section, effects);
    }
    Ok(CommandReply::Done)
}
