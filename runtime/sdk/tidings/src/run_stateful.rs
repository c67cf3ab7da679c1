//! Runs the handlers of a stateful service: from the row that an event brings to the row that it leaves.
//!
//! A call works on copies, and only a success changes the [`KeptRow`]. So a failed call has nothing to roll back.

use std::mem;

use bytes::Bytes;
use tidings_actors::service::WorkerEvents;
use tidings_actors::service::row_edits::{RowEdits, take_fired, unreadable_state};
use tidings_core::worker_batches::{Delivery, DeliveryResult};
use tidings_types::layout::entries::EntryWrites;
use tidings_types::layout::records::emitted_bytes;
use tidings_types::layout::row::Row;
use tidings_types::limits::TRANSACTION_BYTES_MAX;

use crate::cx::StateCx;
use crate::emit::Emitted;
use crate::erased::{AnyValue, ErasedStateful};
use crate::failure::{Failure, FailureAction};
use crate::kept_row::KeptRow;
use crate::map::UnreadableEntry;
use crate::map::call::{EntryProblems, LazyEntries};
use crate::stored::{Loaded, UnreadableState};
use crate::worker_context::WorkerContext;

/// Handles one event.
pub(crate) async fn handle(
    service: &mut AnyValue,
    handler: &ErasedStateful,
    worker_context: &mut WorkerContext,
    events: &WorkerEvents,
    delivery: Delivery,
) -> DeliveryResult {
    let mut kept = worker_context.kept_row.take_for(&delivery);
    let result =
        handle_with_row(service, handler, worker_context, events, delivery, &mut kept).await;
    worker_context.kept_row.put(kept);
    result
}

/// Deletes a key's expired state without decoding it. The key's workflow runs stay.
pub(crate) fn expire(
    worker_context: &mut WorkerContext,
    events: &WorkerEvents,
    delivery: &Delivery,
) -> DeliveryResult {
    let mut kept = worker_context.kept_row.take_for(delivery);
    let mut row = kept.row.clone();
    let fired = take_fired(&mut row, delivery);
    if fired.is_ok() {
        // The view records only the writes of a call that it has seen.
        kept.entries.clear_all();
        kept.entries.take_writes();
        let writes = row.delete_state();
        kept.leave(row, writes, events);
        kept.state = None;
    }
    worker_context.kept_row.put(kept);
    fired.err().unwrap_or(DeliveryResult::Done)
}

async fn handle_with_row(
    service: &mut AnyValue,
    handler: &ErasedStateful,
    worker_context: &mut WorkerContext,
    events: &WorkerEvents,
    delivery: Delivery,
    kept: &mut KeptRow,
) -> DeliveryResult {
    let call = match (handler.decode)(&delivery.event) {
        Ok(call) => call,
        Err(error) => return worker_context.undecodable(&delivery, &error, events),
    };
    if delivery.event.key().is_empty() {
        let failure = Failure::fatal("the event has no key, but a stateful service needs one");
        return worker_context.failed(&delivery, &failure, events);
    }
    let mut row = kept.row.clone();
    if handler.takes_timers
        && let Err(skipped) = take_fired(&mut row, &delivery)
    {
        return skipped;
    }
    let mut loaded = match load_state(handler, kept) {
        Ok(loaded) => loaded,
        Err(error) => return unreadable(worker_context, &delivery, &error),
    };
    for name in loaded.unknown.names_with_values() {
        worker_context.warn_of_kept_field(name);
    }
    let cx = worker_context.new_cx(events, delivery, Emitted::default());
    let entries = LazyEntries::begin(mem::take(&mut kept.entries));
    let mut cx = StateCx { cx, edits: RowEdits::default(), entries };
    let running = worker_context.started(&cx.metadata.delivery, events);
    let mut prepared = worker_context.prepare_call(&cx.metadata, 1);
    let handled = prepared.run(call(service, &mut *loaded.value, &mut cx)).await;
    let handled = cx.conclude(handled);
    let problems = end_entries(&mut cx, kept, worker_context);
    if let Some(error) = &problems.unreadable {
        let result = unreadable_entry(worker_context, &cx.metadata.delivery, error);
        if let Some(running) = running {
            running.end(&result);
        }
        return result;
    }
    let handled = problems.overrule(handled);
    if handler.takes_timers && handled.as_ref().is_err_and(|it| it.action() == FailureAction::Skip)
    {
        kept.leave(row.clone(), EntryWrites::default(), events);
    }
    let mut next_state = None;
    let changed = handled.and_then(|()| {
        if cx.edits.deletes() {
            row.state = Bytes::new();
        } else if let Some(encoded) = loaded.encode_change().map_err(Failure::unstorable)? {
            row.version = handler.format.version();
            row.state = encoded.json;
            next_state = encoded.loaded;
        }
        cx.apply_edits(&mut row, &kept.row.state, worker_context.handles_timers)
    });
    let StateCx { cx, .. } = cx;
    let result = match changed {
        Ok(writes) => {
            let delivery = &cx.metadata.delivery;
            commit(row, writes, kept, cx.emitted, delivery, worker_context, events).await
        }
        Err(failure) => Err(failure),
    };
    if result.is_ok() {
        kept.state = next_state;
    }
    let result =
        result.unwrap_or_else(|it| worker_context.failed(&cx.metadata.delivery, &it, events));
    if let Some(running) = running {
        running.end(&result);
    }
    result
}

/// The state that the previous call left, or else the stored state, or else the default.
fn load_state(handler: &ErasedStateful, kept: &mut KeptRow) -> Result<Loaded, UnreadableState> {
    if let Some(loaded) = kept.state.take() {
        return Ok(loaded);
    }
    if kept.row.state.is_empty() {
        return Ok(Loaded::from_default((handler.default_state)()));
    }
    Loaded::decode(&*handler.format, kept.row.version, &kept.row.state)
}

/// Closes a call's maps: the view returns to the kept row, and the writes join the call's edits.
#[inline]
pub(crate) fn end_entries(
    cx: &mut StateCx,
    kept: &mut KeptRow,
    worker_context: &mut WorkerContext,
) -> EntryProblems {
    let mut problems = EntryProblems::default();
    if let Some(work) = cx.entries.end(&mut kept.entries) {
        for name in &work.kept_fields {
            worker_context.warn_of_kept_field(name);
        }
        problems = work.problems;
    }
    cx.edits.entries = kept.entries.take_writes();
    problems
}

/// The result of a success that leaves this row in place of the kept row.
pub(crate) async fn commit(
    row: Row,
    writes: EntryWrites,
    kept: &mut KeptRow,
    emitted: Emitted,
    delivery: &Delivery,
    worker_context: &WorkerContext,
    events: &WorkerEvents,
) -> Result<DeliveryResult, Failure> {
    let sections = if emitted.is_unused() {
        Vec::new()
    } else {
        emitted.seal(&worker_context.context, delivery).await?
    };
    let n_bytes = row.n_bytes() + writes.n_bytes(delivery.event.key()) + emitted_bytes(&sections);
    if n_bytes > TRANSACTION_BYTES_MAX {
        let entries = if writes.is_empty() { "" } else { ", the written entries" };
        return Err(Failure::unstorable(format!(
            "the new state{entries} and the emitted events have {n_bytes} bytes; the limit is {TRANSACTION_BYTES_MAX}"
        )));
    }
    kept.leave(row, writes, events);
    Ok(if sections.is_empty() {
        DeliveryResult::Done
    } else {
        DeliveryResult::DoneEmitting(sections)
    })
}

pub(crate) fn unreadable(
    worker_context: &WorkerContext,
    delivery: &Delivery,
    error: &UnreadableState,
) -> DeliveryResult {
    let result = unreadable_state(delivery, &error.to_string());
    // The error text may quote the state.
    let shown = matches!(error, UnreadableState::Undecodable { .. }).then_some(
        "the state of the key cannot be decoded; see `tidings service show` for the reason",
    );
    worker_context.log(delivery, &result, shown);
    result
}

pub(crate) fn unreadable_entry(
    worker_context: &WorkerContext,
    delivery: &Delivery,
    error: &UnreadableEntry,
) -> DeliveryResult {
    let result = unreadable_state(delivery, &error.to_string());
    // The error text has the name of the entry, and may quote its value.
    let shown = "an entry of the key cannot be read; see `tidings service show` for the reason";
    worker_context.log(delivery, &result, Some(shown));
    result
}
