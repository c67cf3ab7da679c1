//! Runs handlers on delivered events and turns their results into outcomes.
//!
//! Per event it spawns no task, allocates nothing and copies no content. A span is created only if
//! the log filter enables it with `tidings::event=debug`.

use std::collections::BTreeSet;
use std::sync::Arc;

use tidings_delivery::worker_batches::{Delivery, DeliveryResult};
use tidings_node::service::WorkerEvents;
use tracing::{Instrument, Span, debug_span};

use crate::batch::{Batch, BatchCx, Item, ItemOutcome};
use crate::context::ServiceContext;
use crate::cx::Cx;
use crate::emit::Emitted;
use crate::event::Event;
use crate::failure::{Failure, FailureAction, Handled};
use crate::handle::{Handle, HandlerInput, Runner};
use crate::handler_journal::RunningBatch;
use crate::worker_context::WorkerContext;

impl<E: Event> HandlerInput for E {
    type Event = E;
    type Cx = Cx;

    fn runner<S: Handle<E>>() -> Runner<S> {
        Runner::Each(|service, worker_context, events, first| {
            Box::pin(run_each(service, worker_context, events, first))
        })
    }
}

impl<E: Event> HandlerInput for Batch<E> {
    type Event = E;
    type Cx = BatchCx;

    fn runner<S: Handle<Self>>() -> Runner<S> {
        Runner::Batch(|service, worker_context, worker_events, running, events| {
            Box::pin(run_batch(service, worker_context, worker_events, running, events))
        })
    }
}

/// Handles single events, as long as they have the same type.
async fn run_each<E: Event, S: Handle<E>>(
    service: &mut S,
    worker_context: &mut WorkerContext,
    events: &mut WorkerEvents,
    first: Delivery,
) -> Option<Delivery> {
    let mut delivery = first;
    loop {
        let result = match E::decode(delivery.event.payload()) {
            Ok(event) => {
                let (context, topic) = (
                    Arc::clone(&worker_context.context),
                    worker_context.topic(delivery.topic, events),
                );
                let last_error = delivery.given_up.take();
                let mut cx = Cx { context, topic, delivery, emitted: Emitted::default() };
                if let Some(error) = last_error {
                    cx.emitted = Emitted::for_dead_letter();
                    let reacted = service.on_dead_letter(event, &error, &mut cx).await;
                    worker_context.reaction(&cx.delivery, cx.emitted, reacted).await
                } else {
                    cx.context.count_attempts(1);
                    let running = worker_context.started(&cx.delivery, events);
                    let span = span(&worker_context.context, &cx.delivery);
                    let handled = service.handle(event, &mut cx).instrument(span).await;
                    let result =
                        result(worker_context, events, &cx.delivery, cx.emitted, handled).await;
                    running.into_iter().for_each(|running| running.end(&result));
                    result
                }
            }
            Err(error) => worker_context.undecodable(&delivery, &error),
        };
        delivery = events.finish(result)?;
        if !delivery.event.is_kind(E::KIND) {
            return Some(delivery);
        }
    }
}

/// Handles a batch of events of the same type.
async fn run_batch<E: Event, S: Handle<Batch<E>>>(
    service: &mut S,
    worker_context: &mut WorkerContext,
    events: &WorkerEvents,
    running: &mut RunningBatch,
    deliveries: Vec<Delivery>,
) -> Vec<DeliveryResult> {
    let mut batch = Batch { items: Vec::with_capacity(deliveries.len()) };
    let mut cx =
        BatchCx { context: Arc::clone(&worker_context.context), item_outcomes: Vec::new() };
    let mut undecodable_keys = BTreeSet::new();
    let mut last_error = None;
    let mut results = Vec::with_capacity(deliveries.len());
    for mut delivery in deliveries {
        last_error = last_error.or(delivery.given_up.take());
        // Events after an undecodable one with the same key are redelivered after it.
        if undecodable_keys.contains(&delivery.event.key_hash) {
            results.push(Some(DeliveryResult::NotStarted));
            continue;
        }
        match E::decode(delivery.event.payload()) {
            Ok(event) => {
                let topic = worker_context.topic(delivery.topic, events);
                put(&mut batch, &mut cx, topic, delivery, event);
                results.push(None);
            }
            Err(error) => {
                undecodable_keys.insert(delivery.event.key_hash);
                results.push(Some(worker_context.undecodable(&delivery, &error)));
            }
        }
    }
    // An event that has failed before comes alone.
    if let (Some(error), 1) = (last_error, batch.len()) {
        cx.item_outcomes.iter_mut().for_each(|item| item.emitted = Emitted::for_dead_letter());
        let reacted = service.on_dead_letter(batch, &error, &mut cx).await;
        let ItemOutcome { delivery, emitted, .. } = cx.item_outcomes.swap_remove(0);
        return vec![worker_context.reaction(&delivery, emitted, reacted).await];
    }
    let mut handled_results = Vec::new();
    if let Some(first) = cx.item_outcomes.first() {
        let span = span(&worker_context.context, &first.delivery);
        cx.context.count_attempts(batch.len());
        for ItemOutcome { delivery, .. } in &cx.item_outcomes {
            if let Some(handler) = worker_context.started(delivery, events) {
                running.add(delivery, handler);
            }
        }
        let handled = service.handle(batch, &mut cx).instrument(span).await;
        handled_results = batch_results(worker_context, events, cx.item_outcomes, handled).await;
    }
    let mut handled_results = handled_results.into_iter();
    let mut next = || handled_results.next().expect("each handled event has a result");
    results.into_iter().map(|result| result.unwrap_or_else(&mut next)).collect()
}

fn put<E>(batch: &mut Batch<E>, cx: &mut BatchCx, topic: Arc<str>, delivery: Delivery, event: E) {
    let outcome =
        ItemOutcome { delivery: delivery.clone(), emitted: Emitted::default(), failure: None };
    batch.items.push(Item { event, idx: batch.items.len(), topic, delivery });
    cx.item_outcomes.push(outcome);
}

async fn result(
    worker_context: &WorkerContext,
    events: &WorkerEvents,
    delivery: &Delivery,
    emitted: Emitted,
    handled: Handled,
) -> DeliveryResult {
    let sealed = match handled {
        Ok(()) => emitted.seal(worker_context.context.publisher()).await,
        Err(failure) => Err(failure),
    };
    match sealed {
        Ok(sections) if sections.is_empty() => DeliveryResult::Done,
        Ok(sections) => DeliveryResult::DoneEmitting(sections),
        Err(failure) => worker_context.failed(delivery, &failure, events),
    }
}

/// One result per event: from its own failure, or from the result of the handler.
async fn batch_results(
    worker_context: &WorkerContext,
    events: &WorkerEvents,
    outcomes: Vec<ItemOutcome>,
    handled: Handled,
) -> Vec<DeliveryResult> {
    let is_alone = outcomes.len() == 1;
    let mut results = Vec::with_capacity(outcomes.len());
    for outcome in outcomes {
        let ItemOutcome { delivery, emitted, failure } = outcome;
        let handled = match (failure, &handled) {
            (Some(failure), _) => Err(failure),
            (None, Ok(())) => Ok(()),
            (None, Err(all)) if is_alone || matches!(all.action(), FailureAction::RetryIn(_)) => {
                Err(all.copy_for_event())
            }
            // It is not known which event failed, so `fatal` or `skip` cannot apply to all of them.
            // Each event is retried alone, where the failure keeps its meaning.
            (None, Err(all)) => Err(Failure::retryable(all.to_string())),
        };
        results.push(result(worker_context, events, &delivery, emitted, handled).await);
    }
    results
}

fn span(context: &ServiceContext, delivery: &Delivery) -> Span {
    debug_span!(
        target: "tidings::event",
        "event",
        group = context.group(),
        event_id = delivery.event.id(),
        kind = delivery.event.kind(),
        attempt = delivery.attempt,
    )
}
