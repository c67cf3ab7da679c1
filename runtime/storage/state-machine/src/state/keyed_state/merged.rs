//! Applies [merged transactions](tidings_types::layout::merged_transaction), of groups with and without state.

use bytes::Bytes;
use tidings_types::effect::{Effect, Refused};
use tidings_types::id::TopicId;
use tidings_types::layout::acks::AckRange;
use tidings_types::layout::key_transactions::EMITTED_HEADER_BYTES;
use tidings_types::layout::merged_transaction::{MergedTransaction, is_appended};
use tidings_types::layout::records::Records;
use tidings_types::layout::row::{Row, RowTimer};
use tidings_types::version::ClusterVersion;

use super::{StateSummary, settle, settled_ranges, without_repeats};
use crate::state::StateMachine;
use crate::state::subscriptions::{check_emitted, emit_records};

/// The parts of a transaction that can be applied.
struct Checked {
    ranges: Vec<(TopicId, AckRange)>,
    /// The timers of each new row.
    timers: Vec<Vec<RowTimer>>,
    /// The emitted sections; none in a silent replay.
    emitted: Vec<Records>,
}

/// Applies a merged transaction that starts at `at` in its entry's data. If any part is refused, it has no effect: the
/// leader sees that its events are still open.
///
/// # Errors
/// If the section is malformed.
pub(crate) fn apply_merged_transaction(
    state: &mut StateMachine,
    at: u32,
    body: Bytes,
    effects: &mut Vec<Effect>,
) -> Result<(), Refused> {
    let end = at as usize + body.len();
    let transaction = MergedTransaction::parse(body).map_err(|_| Refused::Malformed)?;
    let Some(Checked { ranges, timers, emitted }) = check(state, &transaction) else {
        return Ok(());
    };
    let group = transaction.group;
    let mut summary = StateSummary::of(state, group);
    effects.reserve(emitted.len() + timers.len() + ranges.len());
    let mut start = end - transaction.emitted_bytes();
    for records in &emitted {
        start += EMITTED_HEADER_BYTES;
        if let Some(summary) = &mut summary {
            summary.note_emitted(state, records);
        }
        emit_records(state, start as u32, records, group, effects);
        start += records.stored_bytes();
    }
    if let Some(mut summary) = summary {
        for ((key, write), timers) in transaction.writes.into_iter().zip(timers) {
            summary.write(key, write, &timers, effects);
        }
        summary.store(state);
    }
    settle(state, group, &transaction.events, &ranges, effects);
    Ok(())
}

fn check(state: &StateMachine, transaction: &MergedTransaction) -> Option<Checked> {
    let MergedTransaction { group, epoch, events, writes, emitted } = transaction;
    let found = state.groups.get(group)?;
    let ranges = settled_ranges(events);
    let is_valid = state.version >= ClusterVersion::SECOND
        && found.epoch == *epoch
        && (found.state.is_some() || writes.is_empty())
        && emitted.iter().all(|section| is_appended(section))
        && ranges.iter().all(|&(topic, AckRange { start, len })| {
            found.are_open(topic, start..start.plus(len.into()), &state.topics)
        });
    if !is_valid {
        return None;
    }
    let mut timers = Vec::with_capacity(writes.len());
    for (_, write) in writes {
        timers.push(Row::timers_in(write.row.clone()).ok()?);
    }
    let emitted = emitted.iter().cloned().map(Records::parse).collect::<Result<_, _>>().ok()?;
    let emitted = without_repeats(found, events, emitted)?;
    check_emitted(state, &emitted).ok()?;
    Some(Checked { ranges, timers, emitted })
}
