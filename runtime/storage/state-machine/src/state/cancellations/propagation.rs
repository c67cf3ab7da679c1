//! Propagates a cancellation from a handled event to the open requests of its asks, and on to their asks.
//!
//! A handled event counts as cancelled only if some request below it is. Otherwise all its work continues, and its caller
//! must get the real result. The asks still end with their answers, so their handlers can compensate.
//!
//! A cancelling request may still succeed, so it counts only once it is settled as cancelled.

use std::collections::{BTreeMap, BTreeSet};

use tidings_types::effect::Effect;
use tidings_types::id::GroupId;
use tidings_types::layout::cancellation::CancelCounts;
use tidings_types::name::CredentialName;
use tidings_types::offset::TopicOffset;

use crate::state::StateMachine;
use crate::state::asks::queries::open_position;
use crate::state::cancellations::batch::{Batch, Target};
use crate::state::requests::table::Stage;

/// A handled event that waits for its asks.
struct AskingEvent {
    group: GroupId,
    target: Target,
    /// The index of the event whose ask has this one as a request.
    parent: Option<usize>,
}

/// Wakes the pages of spilled asks that [`cancel_asks`] needs for an event, and returns whether there are any. Loading them
/// can reveal further pages.
pub(super) fn wake_pages(state: &mut StateMachine, group: GroupId, event: TopicOffset) -> bool {
    let pages = &state.asks.pages;
    if pages.is_empty() {
        return false;
    }
    let mut needed = Vec::new();
    let mut visited = BTreeSet::new();
    let mut askers = vec![(group, event)];
    while let Some((group, event)) = askers.pop() {
        if !state.cancellations().awaits_asks(group, event) || !visited.insert((group, event)) {
            continue;
        }
        needed.extend(pages.of_origin(group, event));
        needed.extend(pages.of_request(event).map(|(page, _)| page));
        for item in state.asks.of_origin(group, event).flat_map(|ask| &ask.items) {
            if let Some(request) = open_position(item).filter(|_| item.is_cancellable) {
                askers.push((item.group, request));
            }
        }
    }
    for &page in &needed {
        state.asks.pages.wake(page, state.wall_ms);
    }
    !needed.is_empty()
}

/// Cancels the requests below a handled event, and adds the result to `counts`.
pub(super) fn cancel_asks(
    state: &mut StateMachine,
    group: GroupId,
    target: Target,
    by: Option<&CredentialName>,
    counts: &mut CancelCounts,
    effects: &mut Vec<Effect>,
) {
    let mut batches: BTreeMap<GroupId, Batch> = BTreeMap::new();
    let new_batch = |&group: &GroupId| Batch::new(group, by.cloned());
    // An instance names the origins, so they could form a cycle.
    let mut visited = BTreeSet::from([(group, target.event)]);
    let mut askers = vec![AskingEvent { group, target, parent: None }];
    let mut cancelled = BTreeSet::new();
    let mut cancelling = BTreeSet::new();
    let mut idx = 0;
    while let Some(asker) = askers.get(idx) {
        // An origin from before a partition move can name another key's event.
        let asks = state.asks.of_origin(asker.group, asker.target.event);
        let ids: Vec<_> =
            asks.filter(|it| it.key.hash == asker.target.key_hash).map(|it| it.id).collect();
        let mut items = Vec::new();
        for id in ids {
            state.asks.update(id, |ask| {
                if ask.cancel_queued(effects) {
                    cancelled.insert(idx);
                }
                items.extend(ask.items.iter().copied().filter(|item| item.is_awaited()));
            });
        }
        for item in items {
            let Some(event) = open_position(&item).filter(|_| item.is_cancellable) else {
                counts.n_refused += 1;
                continue;
            };
            let group = item.group;
            let target = Target { event, key_hash: item.key_hash, timer: None };
            let stage = state.requests.get(event).map(|it| &it.stage);
            let is_forwarded = matches!(stage, Some(Stage::Forwarded { .. }));
            if stage == Some(&Stage::Unsettled) {
                // The same command may have settled it already, if its key has asked itself.
                if state.steps().can_have_steps(group, event) {
                    batches.entry(group).or_insert_with_key(new_batch).cancel(state, target);
                }
                if state.cancellations().is_cancelling(group, event) {
                    cancelling.insert(idx);
                    counts.n_may_continue +=
                        u32::from(state.cancellations().may_continue(group, event));
                } else {
                    cancelled.insert(idx);
                }
            } else if state.cancellations().awaits_asks(group, event)
                && visited.insert((group, event))
            {
                askers.push(AskingEvent { group, target, parent: Some(idx) });
            } else {
                counts.n_refused += 1;
                counts.n_in_other_cells += u32::from(is_forwarded);
            }
        }
        idx += 1;
    }
    for (idx, asker) in askers.iter().enumerate().rev() {
        let batch = batches.entry(asker.group).or_insert_with_key(new_batch);
        if cancelling.contains(&idx) {
            cancelling.extend(asker.parent);
            batch.defer_asker(state, &asker.target);
        }
        if cancelled.contains(&idx) {
            cancelled.extend(asker.parent);
            batch.close_asker(state, &asker.target, effects);
        }
    }
    for batch in batches.into_values() {
        batch.finish(state, effects);
    }
    counts.n_events += u32::from(cancelled.contains(&0) || cancelling.contains(&0));
    counts.n_cancelling += u32::from(cancelling.contains(&0));
}
