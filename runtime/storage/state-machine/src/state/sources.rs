//! Applies the command that stores the events of a source together with its position.

#[cfg(test)]
mod sources_test;
pub(crate) mod table;

use bytes::Bytes;
use tidings_types::attachment::Attachment;
use tidings_types::effect::{CommandReply, Effect, Refused};
use tidings_types::layout::records::Records;
use tidings_types::limits::ID_BYTES_MAX;

use crate::state::sources::table::Source;
use crate::state::topics::append::{append_records, check_topic_records};
use crate::state::{StateMachine, scheduled};

/// Moves a source from the position `after` to its `new` position, and appends or schedules the sections.
///
/// # Errors
/// If the source has another position, or one of the sections cannot be stored. Nothing is changed.
pub(crate) fn append(
    state: &mut StateMachine,
    source: String,
    after: u64,
    new: Source,
    sections: Vec<Attachment>,
    effects: &mut Vec<Effect>,
) -> Result<CommandReply, Refused> {
    let position = state.sources().position(&source);
    if new.position <= after || source.len() > ID_BYTES_MAX {
        return Err(Refused::Malformed);
    } else if position != after {
        return Err(Refused::SourceMoved { position });
    }
    let checked = sections.iter().map(|section| check(state, &section.body));
    let checked = checked.collect::<Result<Vec<_>, _>>()?;
    state.sources.advance(source, new)?;
    let mut n_duplicates = 0;
    for (records, section) in checked.iter().zip(sections) {
        let duplicates = if records.is_scheduled() {
            scheduled::add_without_duplicates(state, records, None, effects)
        } else {
            append_records(state, section.at, records, None, effects).1
        };
        n_duplicates += duplicates.len() as u64;
    }
    Ok(CommandReply::Appended { n_duplicates })
}

fn check(state: &StateMachine, section: &Bytes) -> Result<Records, Refused> {
    let records = Records::parse(section.clone()).map_err(|_| Refused::Malformed)?;
    check_topic_records(state, &records)?;
    records.check().map_err(|_| Refused::Malformed)?;
    state.schedule.check_capacity(&records, false)?;
    state.disk_quotas.check_topic(records.topic, records.timing())?;
    Ok(records)
}
