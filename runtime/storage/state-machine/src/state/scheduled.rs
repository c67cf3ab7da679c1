//! Applies the commands that store scheduled events, and that release or cancel them.

pub(crate) mod table;

use std::collections::BTreeSet;

use bytes::Bytes;
use tidings_types::attachment::Attachment;
use tidings_types::duplicate::Duplicate;
use tidings_types::effect::{CommandReply, Effect, Refused};
use tidings_types::event::EventTiming;
use tidings_types::id::GroupId;
use tidings_types::layout::records::Records;
use tidings_types::layout::scheduled::ScheduledRef;
use tidings_types::offset::{LogIndex, Offset};

use crate::state::StateMachine;
use crate::state::duplicates::recent_ids::runs;
use crate::state::topics::append::{admit_ids, append_records, check_topic_records};

/// Stores the events of a section, which are appended to their topic later. Duplicates are left out.
///
/// # Errors
/// If the section is invalid, or its topic does not exist or has used up its quota.
pub(crate) fn add(
    state: &mut StateMachine,
    section: Bytes,
    effects: &mut Vec<Effect>,
) -> Result<CommandReply, Refused> {
    let records = Records::parse(section).ok().filter(Records::is_scheduled);
    let records = records.ok_or(Refused::Malformed)?;
    check_topic_records(state, &records)?;
    state.schedule.check_capacity(&records, false)?;
    state.disk_quotas.check_topic(records.topic, EventTiming::Scheduled)?;
    Ok(CommandReply::Scheduled(add_without_duplicates(state, &records, None, effects)))
}

/// Stores the events of a checked section, and returns the duplicates among them.
pub(crate) fn add_without_duplicates(
    state: &mut StateMachine,
    records: &Records,
    emitter: Option<GroupId>,
    effects: &mut Vec<Effect>,
) -> Vec<Duplicate> {
    let first = Offset::new(state.schedule.last_sequence()).next();
    let duplicates = admit_ids(state, records, emitter, first);
    for run in runs(records, &duplicates) {
        state.schedule.add(&run.records, effects);
    }
    duplicates
}

/// Removes events that the store had after the entry `read_at`, and appends the sections with the due events.
///
/// # Errors
/// If scheduled events were removed since that entry, or the command is invalid.
pub(crate) fn remove(
    state: &mut StateMachine,
    read_at: LogIndex,
    events: &[ScheduledRef],
    released: Vec<Attachment>,
    effects: &mut Vec<Effect>,
) -> Result<CommandReply, Refused> {
    let mut checked = Vec::with_capacity(released.len());
    for Attachment { at, body } in released {
        let records = Records::parse(body).ok().filter(|it| !it.is_scheduled());
        let records = records.ok_or(Refused::Malformed)?;
        check_topic_records(state, &records)?;
        checked.push((at, records));
    }
    state.schedule.remove(events, read_at, state.applied, effects)?;
    let mut due = BTreeSet::new();
    for (_, records) in &checked {
        let events = records.events().flatten();
        due.extend(events.map(|event| (records.topic, event.time_ms, event.id().to_owned())));
    }
    for event in events {
        let is_due = due.contains(&(event.topic, event.key.at_ms, event.id.clone()));
        state.recent_ids.end_wait(event, !is_due);
    }
    for (at, records) in checked {
        append_records(state, at, &records, None, effects);
    }
    Ok(CommandReply::Done)
}
