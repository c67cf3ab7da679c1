//! Runs the handlers of a stateful service: from the row that an event brings to the row that it leaves.
//!
//! A worker keeps no state between events, so a failed call has nothing to roll back.

use bytes::Bytes;
use tidings_actors::service::WorkerEvents;
use tidings_actors::service::row_edits::{RowEdits, row_of, take_fired, unreadable_state};
use tidings_core::worker_batches::{Delivery, DeliveryResult};
use tidings_types::derived_id::timer_token;
use tidings_types::layout::records::emitted_bytes;
use tidings_types::layout::row::Row;
use tidings_types::limits::TRANSACTION_BYTES_MAX;
use tidings_types::timer::TIMER_TYPE;

use crate::cx::StateCx;
use crate::emit::Emitted;
use crate::failure::{Failure, FailureAction, Handled};
use crate::given_cx::PartOf;
use crate::handler::StatefulHandler;
use crate::metadata::Metadata;
use crate::received::{Received, run_from};
use crate::returned::Encoder;
use crate::run::Runner;
use crate::state::{Loaded, Stateful, UnreadableState};
use crate::worker_context::WorkerContext;

/// Erases the types of a handler.
pub(crate) fn runner<S: Stateful, E: Received, C: PartOf<StateCx>, R: Send + 'static>(
    handler: impl for<'a> StatefulHandler<'a, S, E, C, Reply = R>,
    encode: Encoder<R>,
) -> Runner<S> {
    Runner::Each(Box::new(move |service, worker_context, events, mut delivery| {
        Box::pin(async move {
            let is_in_run = run_from::<E>(&delivery);
            loop {
                let result =
                    handle(service, handler, encode, worker_context, events, delivery).await;
                delivery = events.finish(result)?;
                if !is_in_run(&delivery) {
                    return Some(delivery);
                }
            }
        })
    }))
}

/// The handler that every stateful service has for the expiry of a key. It needs no decoded state.
pub(crate) fn expiry_runner<S>() -> Runner<S> {
    Runner::Each(Box::new(|_, _, events, delivery| {
        let result = match take_fired(&mut row_of(&delivery), &delivery) {
            Ok(()) => {
                events.change_row(Bytes::new());
                DeliveryResult::Done
            }
            Err(skipped) => skipped,
        };
        Box::pin(std::future::ready(events.finish(result)))
    }))
}

async fn handle<S: Stateful, E: Received, C: PartOf<StateCx>, R: Send>(
    service: &mut S,
    handler: impl for<'a> StatefulHandler<'a, S, E, C, Reply = R>,
    encode: Encoder<R>,
    worker_context: &mut WorkerContext,
    events: &WorkerEvents,
    delivery: Delivery,
) -> DeliveryResult {
    let event = match E::from_stored(&delivery.event) {
        Ok(event) => event,
        Err(error) => return worker_context.undecodable(&delivery, &error, events),
    };
    if delivery.event.key().is_empty() {
        let failure = Failure::fatal("the event has no key, and a stateful service needs one");
        return worker_context.failed(&delivery, &failure, events);
    }
    let seen = row_of(&delivery);
    let mut row = seen.clone();
    let is_timer = E::NAME == TIMER_TYPE;
    if let Some(Err(skipped)) = is_timer.then(|| take_fired(&mut row, &delivery)) {
        return skipped;
    }
    let mut loaded = match Loaded::<S>::of_row(&row) {
        Ok(loaded) => loaded,
        Err(error) => return unreadable(worker_context, &delivery, &error),
    };
    for name in loaded.kept_fields() {
        worker_context.warn_of_kept_field(name);
    }
    let cx = worker_context.new_cx(events, delivery, Emitted::default());
    let mut cx = StateCx { cx, edits: RowEdits::default() };
    let running = worker_context.started(&cx.metadata.delivery, events);
    let event = event.in_call(&mut cx);
    let call = worker_context.prepare_call(&cx.metadata, 1);
    let handled = call.run(handler.call(service, &mut loaded.state, event, C::of(&mut cx))).await;
    let handled = cx.conclude(handled, encode);
    if is_timer && handled.as_ref().is_err_and(|it| it.action() == FailureAction::Skip) {
        events.change_row(row.encode_compressed());
    }
    let changed = handled.and_then(|()| {
        if cx.edits.deletes() {
            row.state = Bytes::new();
        } else if let Some(json) = loaded.encode_change().map_err(Failure::unstorable)? {
            row.version = S::VERSION;
            row.state = json;
        }
        edit_timers(&mut row, &mut cx, worker_context)
    });
    let StateCx { cx, .. } = cx;
    let result = match changed {
        Ok(()) => {
            commit(&row, &seen, cx.emitted, &cx.metadata.delivery, worker_context, events).await
        }
        Err(failure) => Err(failure),
    };
    let result =
        result.unwrap_or_else(|it| worker_context.failed(&cx.metadata.delivery, &it, events));
    running.into_iter().for_each(|running| running.end(&result));
    result
}

fn edit_timers(row: &mut Row, cx: &mut StateCx, worker_context: &WorkerContext) -> Handled {
    let StateCx { cx, edits } = cx;
    if edits.sets_timer() && !worker_context.handles_timers {
        return Err(Failure::unstorable(
            "the handler has set a timer, but the plan has no handler that takes a `Timer`",
        ));
    }
    let Metadata { topic, delivery } = &cx.metadata;
    let token = || timer_token(cx.context.group(), topic, &delivery.event);
    std::mem::take(edits).apply(row, token).map_err(Failure::unstorable)
}

/// The result of a success that leaves this row in place of the row that it has seen.
async fn commit(
    row: &Row,
    seen: &Row,
    emitted: Emitted,
    delivery: &Delivery,
    worker_context: &WorkerContext,
    events: &WorkerEvents,
) -> Result<DeliveryResult, Failure> {
    let sections = emitted.seal(&worker_context.context, delivery).await?;
    let n_bytes = row.n_bytes() + emitted_bytes(&sections);
    if n_bytes > TRANSACTION_BYTES_MAX {
        return Err(Failure::unstorable(format!(
            "the new state and the emitted events have {n_bytes} bytes; the limit is {TRANSACTION_BYTES_MAX}"
        )));
    }
    if let Some(row) = row.replacing(seen) {
        events.change_row(row);
    }
    Ok(if sections.is_empty() {
        DeliveryResult::Done
    } else {
        DeliveryResult::DoneEmitting(sections)
    })
}

fn unreadable(
    worker_context: &WorkerContext,
    delivery: &Delivery,
    error: &UnreadableState,
) -> DeliveryResult {
    let result = unreadable_state(delivery, &error.to_string());
    // The error text may quote the state.
    let shown = matches!(error, UnreadableState::Undecodable { .. }).then_some(
        "the state of the key cannot be decoded; see `tidings group show` for the reason",
    );
    worker_context.log(delivery, &result, shown);
    result
}
