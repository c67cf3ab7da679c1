//! The asks of which each answer is in an event.
//!
//! They are only [rows](tidings_types::layout::complete_ask), and the state has their totals. So their number needs no
//! limit, and memory returns without a handler of the asking group.
//!
//! The state machine cannot read rows. So, as for [dead letters](crate::state::dead_letters::table), a command describes the asks
//! that it discards, and is refused if any complete ask of the group was changed after its proposer has read them.

use tidings_types::effect::{CommandReply, Effect, Refused};
use tidings_types::id::{GroupId, TopicId};
use tidings_types::layout::ask_rows::rows_of;
use tidings_types::layout::complete_ask::{
    AskDiscard, AskedKeys, CompleteAsk, EventRow, KeysRow, ROW_KEYS_MAX,
};
use tidings_types::offset::{LogIndex, Offset};
use tidings_types::store::{StoreWrite, Table};

use crate::state::StateMachine;
use crate::state::asks::kept_ask::{Item, KeptAsk, erase_request_rows};
use crate::state::asks::queries::AskQueries;
use crate::state::requests::table::AskId;

impl AskQueries<'_> {
    /// The groups that have complete asks.
    pub fn groups_with_complete_asks(self) -> impl Iterator<Item = GroupId> {
        self.state.asks.complete.iter().filter(|(_, it)| it.n_asks > 0).map(|(&group, _)| group)
    }

    /// The topic with the events of a group's complete asks; `None` if it has no such ask.
    pub fn topic_of_complete_asks(self, group: GroupId) -> Option<TopicId> {
        self.state.asks.complete.get(&group).filter(|it| it.n_asks > 0).map(|it| it.topic)
    }

    /// The part of a group's [`Self::n_bytes`] that only its own handlers can free.
    pub(crate) fn complete_ask_bytes(self, group: GroupId) -> u64 {
        self.state.asks.complete.get(&group).map_or(0, |it| it.n_bytes)
    }
}

/// Replaces the record of an ask by rows, if that ask is complete.
pub(crate) fn store_if_complete(state: &mut StateMachine, id: AskId, effects: &mut Vec<Effect>) {
    if !state.asks.get(id).is_some_and(KeptAsk::is_complete) {
        return;
    }
    let record = state.asks.remove(id).expect("it was just found");
    let KeptAsk { group, key: asker, made_at, stored_bytes, .. } = *record;
    let ask = id.get();
    let mut rows = Vec::new();
    for &offset in &record.events {
        let row = EventRow { offset, ask };
        rows.push((row.key(), row.encode()));
    }
    for (first, items) in (0..).step_by(ROW_KEYS_MAX).zip(record.items.chunks(ROW_KEYS_MAX)) {
        let keys = items.iter().map(Item::key).collect();
        let row = KeysRow::Asked(AskedKeys { ask, made_at, asker, first, keys });
        rows.push((row.key(), row.encode()));
    }
    let asker_row = |n_bytes: u64| {
        let ask = CompleteAsk { ask, n_bytes, events: record.events.clone() };
        let row = KeysRow::Asker { made_at, key: asker, ask };
        (row.key(), row.encode())
    };
    // The last row counts itself. Its size does not depend on the number in it.
    let sizes = rows.iter().cloned().chain([asker_row(0)]).map(|it| it.0.len() + it.1.len());
    let n_bytes = (stored_bytes + sizes.sum::<usize>()) as u64;
    rows.push(asker_row(n_bytes));
    let table = Table::Asks(group);
    for (key, value) in rows {
        effects.push(Effect::Write(StoreWrite::Put { table, key, value }));
    }
    let totals = state.asks.complete.entry(group).or_default();
    totals.topic = asker.topic;
    totals.n_asks += 1;
    totals.n_bytes += n_bytes;
}

/// Deletes complete asks, or some of their requests, as the store had them after the entry `read_at`.
///
/// # Errors
/// If a complete ask of the group has changed since.
pub(crate) fn discard_asks(
    state: &mut StateMachine,
    group: GroupId,
    read_at: LogIndex,
    discards: Vec<AskDiscard>,
    effects: &mut Vec<Effect>,
) -> Result<CommandReply, Refused> {
    let totals = state.asks.complete.get_mut(&group).filter(|it| read_at >= it.changed_at);
    let totals = totals.ok_or(Refused::AskChanged)?;
    totals.changed_at = state.applied;
    let table = Table::Asks(group);
    for discard in discards {
        match discard {
            AskDiscard::Whole(CompleteAsk { ask, n_bytes, events }) => {
                totals.n_asks = totals.n_asks.saturating_sub(1);
                totals.n_bytes = totals.n_bytes.saturating_sub(n_bytes);
                let of_event = |at: Offset| Some(EventRow::all_in(at..at.checked_plus(1)?));
                let of_events = events.into_iter().filter_map(of_event);
                for keys in of_events.chain([KeysRow::all_of(ask), rows_of(ask)]) {
                    effects.push(Effect::Write(StoreWrite::DeleteRange { table, keys }));
                }
            }
            AskDiscard::Requests { places, rest } => {
                for idx in places {
                    erase_request_rows(group, rest.ask, idx, effects);
                }
                let row = KeysRow::Asked(rest);
                let put = StoreWrite::Put { table, key: row.key(), value: row.encode() };
                effects.push(Effect::Write(put));
            }
        }
    }
    Ok(CommandReply::Done)
}
