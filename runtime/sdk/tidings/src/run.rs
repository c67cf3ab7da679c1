//! Runs stateless handlers and reactions on delivered events, and turns their results into outcomes.
//!
//! It spawns no task and copies no payload.

use std::collections::BTreeSet;
use std::sync::Arc;

use tidings_actors::service::WorkerEvents;
use tidings_actors::telemetry::handler_journal::RunningBatch;
use tidings_core::worker_batches::{Delivery, DeliveryResult};

use crate::batch::{BatchCx, ItemOutcome};
use crate::emit::Emitted;
use crate::erased::{AnyValue, ErasedBatch, ErasedStateless};
use crate::failure::{FailureAction, Handled};
use crate::metadata::Metadata;
use crate::projection_check::missing_projection;
#[cfg(feature = "postgres")]
use crate::run_inbox;
use crate::worker_context::WorkerContext;

/// Handles one event.
pub(crate) async fn handle(
    service: &mut AnyValue,
    handler: &ErasedStateless,
    worker_context: &mut WorkerContext,
    events: &WorkerEvents,
    delivery: Delivery,
) -> DeliveryResult {
    #[cfg(feature = "postgres")]
    if worker_context.database.is_some() {
        return Box::pin(run_inbox::handle(service, handler, worker_context, events, delivery))
            .await;
    }
    let call = match handler.decode_plain(&delivery.event) {
        Ok(call) => call,
        Err(error) => return worker_context.undecodable(&delivery, &error, events),
    };
    let mut cx = worker_context.new_cx(events, delivery, Emitted::default());
    let running = worker_context.started(&cx.metadata.delivery, events);
    let mut prepared = worker_context.prepare_call(&cx.metadata, 1);
    let handled = prepared.run(call(service, &mut cx)).await;
    let handled = cx.conclude(handled);
    let result =
        worker_context.result(events, &cx.metadata.delivery, &mut cx.emitted, handled).await;
    if let Some(running) = running {
        running.end(&result);
    }
    result
}

/// Reacts to an event that is about to become a dead letter.
pub(crate) async fn react(
    service: &mut AnyValue,
    reaction: &ErasedStateless,
    worker_context: &mut WorkerContext,
    events: &WorkerEvents,
    delivery: Delivery,
) -> DeliveryResult {
    #[cfg(feature = "postgres")]
    if worker_context.database.is_some() {
        return run_inbox::react(service, reaction, worker_context, events, delivery).await;
    }
    let Ok(call) = reaction.decode_plain(&delivery.event) else {
        return worker_context.unfit_reaction(events, &delivery).await;
    };
    let mut cx = worker_context.new_cx(events, delivery, Emitted::for_dead_letter());
    let mut spans = worker_context.spans(&cx.delivery, 1);
    let reacted = spans.around(call(service, &mut cx)).await.map(drop);
    let reacted = cx.emitted.check_reads().and(reacted);
    worker_context.reaction(events, &cx.metadata.delivery, cx.emitted, reacted).await
}

/// Handles started events of one type, and returns their results in the same order.
pub(crate) async fn handle_batch(
    service: &mut AnyValue,
    handler: &ErasedBatch,
    worker_context: &mut WorkerContext,
    events: &WorkerEvents,
    running: &mut RunningBatch,
    deliveries: Vec<Delivery>,
) -> Vec<DeliveryResult> {
    let context = Arc::clone(&worker_context.context);
    let reporter = context.progress.reporter(deliveries.first().expect("a batch has an event"));
    let mut cx = BatchCx { context, item_outcomes: Vec::new(), reporter };
    let mut batch = Vec::with_capacity(deliveries.len());
    let mut undecodable_keys = BTreeSet::new();
    let mut results = Vec::with_capacity(deliveries.len());
    for delivery in deliveries {
        // Events after an undecodable one with the same key are redelivered after it.
        if undecodable_keys.contains(&delivery.event.key_hash) {
            results.push(Some(DeliveryResult::NotStarted));
            continue;
        }
        match (handler.decode)(&delivery.event) {
            Ok(event) => {
                let topic = worker_context.topic(delivery.topic, events);
                cx.item_outcomes.push(ItemOutcome {
                    metadata: Metadata { topic, delivery },
                    emitted: Emitted::default(),
                    failure: None,
                });
                batch.push(event);
                results.push(None);
            }
            Err(error) => {
                let result = worker_context.undecodable(&delivery, &error, events);
                if !result.is_success() {
                    undecodable_keys.insert(delivery.event.key_hash);
                }
                results.push(Some(result));
            }
        }
    }
    let mut handled_results = Vec::new();
    for delivery in cx.item_outcomes.iter().map(|outcome| &outcome.metadata.delivery) {
        if let Some(started) = worker_context.started(delivery, events) {
            running.add(delivery, started);
        }
    }
    if let Some(first) = cx.item_outcomes.first() {
        let check = worker_context.context.projection_check.clone();
        let is_rejected = check.as_ref().is_some_and(|check| check.is_failing())
            && cx.item_outcomes.iter().all(|outcome| outcome.metadata.attempt() > 1);
        let handled = if is_rejected {
            Err(missing_projection())
        } else {
            let mut prepared = worker_context.prepare_call(&first.metadata, batch.len());
            match prepared.run((handler.call)(service, batch, &mut cx)).await {
                Ok(Some(replies)) => cx.set_replies(replies),
                Ok(None) => Ok(()),
                Err(failure) => Err(failure),
            }
        };
        // The failure is each event's own, because that of a whole batch would use an attempt.
        if is_rejected || handled.is_ok() && check.is_some_and(|check| !check.accept_batch()) {
            for outcome in &mut cx.item_outcomes {
                outcome.failure.get_or_insert_with(missing_projection);
            }
        }
        worker_context.context.blocking_calls.finished().await;
        handled_results = batch_results(worker_context, events, cx.item_outcomes, handled).await;
    }
    let mut handled_results = handled_results.into_iter();
    let mut all = Vec::with_capacity(results.len());
    for result in results {
        all.push(match result {
            Some(result) => result,
            None => handled_results.next().expect("each handled event has a result"),
        });
    }
    all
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
        let ItemOutcome { metadata, mut emitted, failure } = outcome;
        let handled = match (failure, &handled) {
            (Some(failure), _) => Err(failure),
            (None, Ok(())) => Ok(()),
            (None, Err(all)) if is_alone || matches!(all.action(), FailureAction::RetryIn(_)) => {
                Err(all.copy_for_event())
            }
            // It is not known which event failed, so `fatal` or `skip` cannot apply to all of them.
            // Each event is retried alone, where the failure keeps its meaning.
            (None, Err(all)) => Err(all.copy_for_retry()),
        };
        results
            .push(worker_context.result(events, &metadata.delivery, &mut emitted, handled).await);
    }
    results
}
