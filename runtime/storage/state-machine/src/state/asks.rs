//! The life of an ask: the requests of one handler call, whose answers return to its key as one event.
//!
//! ```text
//!   made ──all answers, or the deadline──▶ ended ──late answers──▶ complete ──its events are settled──▶ gone
//! ```
//!
//! [`creation`] makes asks, and [`delivery`] appends their events. This module removes open asks and their data. A
//! [complete ask](crate::state::asks::complete) is no longer in memory, and open asks [`spill`] when memory runs low.

#[cfg(test)]
mod asks_test;
pub(crate) mod complete;
pub(crate) mod creation;
pub(crate) mod delivery;
pub(crate) mod kept_ask;
pub(crate) mod pages;
pub(crate) mod queries;
pub(crate) mod rejections;
pub(crate) mod spill;
pub(crate) mod table;

use tidings_types::effect::Effect;
use tidings_types::erasure::ErasureScope;
use tidings_types::id::GroupId;
use tidings_types::layout::ask_rows::rows_of;
use tidings_types::offset::LogIndex;
use tidings_types::store::{KeyRange, StoreWrite, Table};

use crate::state::StateMachine;
use crate::state::asks::queries::{is_asker, open_position, places_in};
use crate::state::requests::table::AskId;

/// Erases these keys from the open asks up to the entry `through`, and returns the count of [`crate::AskQueries::in_scope`].
/// Spilled asks follow when they are loaded.
pub(crate) fn erase_asks(
    state: &mut StateMachine,
    scope: &ErasureScope,
    through: LogIndex,
    effects: &mut Vec<Effect>,
) -> usize {
    state.asks.pages.defer_erasure(scope, through);
    let ids: Vec<_> = state.asks.iter().map(|ask| ask.id).collect();
    erase_among(state, &ids, scope, through, effects)
}

/// [`erase_asks`] for some asks in memory.
fn erase_among(
    state: &mut StateMachine,
    ids: &[AskId],
    scope: &ErasureScope,
    through: LogIndex,
    effects: &mut Vec<Effect>,
) -> usize {
    let mut of_keys = Vec::new();
    let mut to_keys = Vec::new();
    for ask in ids.iter().filter_map(|&id| state.asks.get(id)).filter(|ask| ask.made_at <= through)
    {
        let places = places_in(scope, ask);
        if is_asker(scope, ask) {
            of_keys.push(ask.id);
        } else if !places.is_empty() {
            to_keys.push((ask.id, places));
        }
    }
    let n_erased = of_keys.len() + to_keys.iter().map(|(_, places)| places.len()).sum::<usize>();
    for id in of_keys {
        remove_ask(state, id, effects);
    }
    for (id, places) in to_keys {
        erase_items(state, id, &places, effects);
    }
    n_erased
}

/// Erases the requests at these places of an ask.
pub(crate) fn erase_items(
    state: &mut StateMachine,
    id: AskId,
    places: &[u32],
    effects: &mut Vec<Effect>,
) {
    let requests = &mut state.requests;
    state.asks.update(id, |ask| {
        for position in places.iter().filter_map(|&idx| open_position(ask.item(idx)?)) {
            requests.remove(position);
        }
        ask.erase(places, effects);
    });
}

/// Removes all asks of a group. Answers to their requests then do nothing.
pub(crate) fn remove_asks_of(state: &mut StateMachine, group: GroupId, effects: &mut Vec<Effect>) {
    state.asks.pages.clock_hands.remove(&group);
    if state.asks().n_kept(group) == 0 {
        return;
    }
    let own = state.asks.iter().filter(|ask| ask.group == group).map(|ask| ask.id);
    for id in own.collect::<Vec<_>>() {
        remove_ask(state, id, effects);
    }
    if let Some(complete) = state.asks.complete.get_mut(&group) {
        complete.clear(state.applied);
    }
    state.asks.pages.remove_group(group);
    let table = Table::Asks(group);
    effects.push(Effect::Write(StoreWrite::DeleteRange { table, keys: KeyRange::ALL }));
}

fn remove_ask(state: &mut StateMachine, id: AskId, effects: &mut Vec<Effect>) {
    let Some(ask) = state.asks.remove(id) else { return };
    for position in ask.items.iter().filter_map(open_position) {
        state.requests.remove(position);
    }
    let table = Table::Asks(ask.group);
    effects.push(Effect::Write(StoreWrite::DeleteRange { table, keys: rows_of(id.get()) }));
}
