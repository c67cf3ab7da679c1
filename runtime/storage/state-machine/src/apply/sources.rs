//! Applies the command that stores the events of a source together with its position.

use bytes::Bytes;
use tidings_types::attachment::Attachment;
use tidings_types::effect::{CommandReply, Effect, Refused};
use tidings_types::layout::records::Records;
use tidings_types::limits::ID_BYTES_MAX;

use super::pending_cancellations::OutboxRows;
use super::{append_records, check_topic_records, scheduled};
use crate::sources::Source;
use crate::state::StateMachine;

/// Moves a source from the position `after` to its `new` position, and appends or schedules the sections. The rows of an
/// outbox have their `commit_times_ms`, and meet the cancellations that wait for them.
///
/// # Errors
/// If the source has another position, a row lacks the mark of a cancellation, or one of the sections cannot be stored.
/// Nothing is changed.
pub(super) fn append(
    state: &mut StateMachine,
    source: String,
    after: u64,
    new: Source,
    sections: Vec<Attachment>,
    commit_times_ms: &[Vec<u64>],
    effects: &mut Vec<Effect>,
) -> Result<CommandReply, Refused> {
    let position = state.source_position(&source);
    if new.position <= after || source.len() > ID_BYTES_MAX {
        return Err(Refused::Malformed);
    } else if position != after {
        return Err(Refused::SourceMoved { position });
    }
    let checked = sections.iter().map(|section| check(state, &section.body));
    let checked = checked.collect::<Result<Vec<_>, _>>()?;
    let mut all_rows = Vec::with_capacity(checked.len());
    for (idx, records) in checked.iter().enumerate() {
        let commit_times_ms = commit_times_ms.get(idx).map(Vec::as_slice).unwrap_or_default();
        let rows = OutboxRows { outbox: &source, records, commit_times_ms };
        rows.check_marks(state)?;
        all_rows.push(rows);
    }
    state.sources.advance(source.clone(), new)?;
    let mut n_duplicates = 0;
    for (rows, section) in all_rows.into_iter().zip(sections) {
        let records = rows.records;
        if records.is_scheduled() {
            for kept in rows.without_cancelled(state) {
                n_duplicates +=
                    scheduled::add_without_duplicates(state, &kept, None, effects).len();
            }
        } else {
            let (_, duplicates) = append_records(state, section.at, records, None, effects);
            n_duplicates += duplicates.len();
        }
    }
    Ok(CommandReply::Appended { n_duplicates: n_duplicates as u64 })
}

fn check(state: &StateMachine, section: &Bytes) -> Result<Records, Refused> {
    let records = Records::parse(section.clone()).map_err(|_| Refused::Malformed)?;
    check_topic_records(state, &records)?;
    records.check().map_err(|_| Refused::Malformed)?;
    state.schedule.check_room(&records, false)?;
    state.disk_shares.check_topic(records.topic, records.timing())?;
    Ok(records)
}
