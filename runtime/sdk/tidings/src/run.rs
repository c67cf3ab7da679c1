//! Runs handlers on delivered events and turns their results into outcomes.
//!
//! Per event it spawns no task and copies no content.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;

use tidings_actors::cluster::BoxFuture;
use tidings_actors::service::WorkerEvents;
use tidings_actors::telemetry::handler_journal::RunningBatch;
use tidings_core::worker_batches::{Delivery, DeliveryResult};

use crate::batch::{Batch, BatchCx, Item, ItemOutcome};
use crate::cx::Cx;
#[cfg(feature = "postgres")]
use crate::cx::DbCx;
use crate::emit::Emitted;
use crate::failure::{FailureAction, FinalError, Handled};
use crate::given_cx::PartOf;
use crate::handler::{Handler, Reaction};
use crate::metadata::Metadata;
#[cfg(feature = "postgres")]
use crate::postgres::{Postgres, Transactional};
use crate::received::{Received, run_from};
use crate::returned::Encoder;
#[cfg(feature = "postgres")]
use crate::run_inbox;
use crate::worker_context::WorkerContext;

/// A handler whose event type is erased. Its boxed future is the only allocation per run.
pub enum Runner<S> {
    Each(Box<EachFn<S>>),
    Batch(Box<BatchFn<S>>),
}

/// Handles events, from the given one on. Returns the first event that it cannot handle, which is
/// already started.
pub(crate) type EachFn<S> = dyn for<'a> Fn(
        &'a mut S,
        &'a mut WorkerContext,
        &'a mut WorkerEvents,
        Delivery,
    ) -> BoxFuture<'a, Option<Delivery>>
    + Send
    + Sync;

/// Handles started events and returns a result for each, in the same order.
pub(crate) type BatchFn<S> = dyn for<'a> Fn(
        &'a mut S,
        &'a mut WorkerContext,
        &'a WorkerEvents,
        &'a mut RunningBatch,
        Vec<Delivery>,
    ) -> BoxFuture<'a, Vec<DeliveryResult>>
    + Send
    + Sync;

/// Reacts to an event that is given up.
pub(crate) type ReactionFn<S> = dyn for<'a> Fn(
        &'a mut S,
        &'a mut WorkerContext,
        &'a WorkerEvents,
        Delivery,
        Arc<FinalError>,
    ) -> BoxFuture<'a, DeliveryResult>
    + Send
    + Sync;

/// Finds the database in a service value.
#[cfg(feature = "postgres")]
pub(crate) type FindDatabase<S> = fn(&S) -> &Postgres;

/// A context that the service `S` can give to a reaction, and to a handler of single events without state. Other
/// crates can neither name nor implement this trait.
#[diagnostic::on_unimplemented(
    message = "a method that takes one event and no state cannot take `{Self}`",
    label = "take `&mut Cx`, or `&mut DbCx` in a service with a database",
    note = "for timers, write `async fn name(&mut self, state: &mut State, event: E, cx: &mut StateCx) -> Handled`, and implement `Stateful`",
    note = "a reaction to a dead letter never has state; let it emit an event that the service handles"
)]
pub trait EventCx<S>: Sized {
    /// Present if the context has a transaction.
    #[cfg(feature = "postgres")]
    const DATABASE: Option<FindDatabase<S>> = None;

    /// Erases the types of a handler.
    fn runner<E: Received, R: Send + 'static>(
        handler: impl for<'a> Handler<'a, S, E, Self, Reply = R>,
        encode: Encoder<R>,
    ) -> Runner<S>;

    /// Erases the types of a reaction.
    fn reaction_fn<E: Received>(
        reaction: impl for<'a> Reaction<'a, S, E, Self>,
    ) -> Box<ReactionFn<S>>;
}

impl<S: Send + 'static> EventCx<S> for Cx {
    fn runner<E: Received, R: Send + 'static>(
        handler: impl for<'a> Handler<'a, S, E, Self, Reply = R>,
        encode: Encoder<R>,
    ) -> Runner<S> {
        Runner::Each(Box::new(move |service, worker_context, events, first| {
            #[cfg(feature = "postgres")]
            if worker_context.database.is_some() {
                return Box::pin(run_inbox::run_each(
                    service,
                    handler,
                    encode,
                    worker_context,
                    events,
                    first,
                ));
            }
            Box::pin(run_each(service, handler, encode, worker_context, events, first))
        }))
    }

    fn reaction_fn<E: Received>(
        reaction: impl for<'a> Reaction<'a, S, E, Self>,
    ) -> Box<ReactionFn<S>> {
        Box::new(move |service, worker_context, events, delivery, error| {
            #[cfg(feature = "postgres")]
            if worker_context.database.is_some() {
                return Box::pin(run_inbox::react(
                    service,
                    reaction,
                    worker_context,
                    events,
                    delivery,
                    error,
                ));
            }
            Box::pin(react(service, reaction, worker_context, events, delivery, error))
        })
    }
}

#[cfg(feature = "postgres")]
impl<S: Transactional> EventCx<S> for DbCx {
    const DATABASE: Option<FindDatabase<S>> = Some(S::database);

    fn runner<E: Received, R: Send + 'static>(
        handler: impl for<'a> Handler<'a, S, E, Self, Reply = R>,
        encode: Encoder<R>,
    ) -> Runner<S> {
        Runner::Each(Box::new(move |service, worker_context, events, first| {
            Box::pin(run_inbox::run_each(service, handler, encode, worker_context, events, first))
        }))
    }

    fn reaction_fn<E: Received>(
        reaction: impl for<'a> Reaction<'a, S, E, Self>,
    ) -> Box<ReactionFn<S>> {
        Box::new(move |service, worker_context, events, delivery, error| {
            Box::pin(run_inbox::react(service, reaction, worker_context, events, delivery, error))
        })
    }
}

/// Divides the value `V` of a handler of batches into the replies to this number of events.
type Splitter<V, R> = fn(V, usize) -> Vec<R>;

/// Erases the types of a handler of batches.
pub(crate) fn batch_runner<
    S: Send + 'static,
    E: Received,
    C: PartOf<BatchCx>,
    V: Send + 'static,
    R: 'static,
>(
    handler: impl for<'a> Handler<'a, S, Batch<E>, C, Reply = V>,
    split: Splitter<V, R>,
    encode: Encoder<R>,
) -> Runner<S> {
    Runner::Batch(Box::new(move |service, worker_context, events, running, deliveries| {
        Box::pin(run_batch(
            service,
            handler,
            split,
            encode,
            worker_context,
            events,
            running,
            deliveries,
        ))
    }))
}

/// Reacts to one event that is given up.
async fn react<E: Received, S: Send>(
    service: &mut S,
    reaction: impl for<'a> Reaction<'a, S, E, Cx>,
    worker_context: &mut WorkerContext,
    events: &WorkerEvents,
    delivery: Delivery,
    error: Arc<FinalError>,
) -> DeliveryResult {
    let Ok(event) = E::from_stored(&delivery.event) else {
        return worker_context.unfit_reaction(events, &delivery).await;
    };
    let mut cx = worker_context.new_cx(events, delivery, Emitted::for_dead_letter());
    let event = event.in_call(&mut cx);
    let mut spans = worker_context.spans(&cx.delivery, 1);
    let reacted = {
        let call = pin!(reaction.call(service, event, &error, &mut cx));
        spans.around(call).await
    };
    let reacted = cx.emitted.check_reads().and(reacted);
    worker_context.reaction(events, &cx.metadata.delivery, cx.emitted, reacted).await
}

/// Handles single events, as long as they have the same topic and type and are not given up.
async fn run_each<E: Received, S: Send + 'static, R: Send>(
    service: &mut S,
    handler: impl for<'a> Handler<'a, S, E, Cx, Reply = R>,
    encode: Encoder<R>,
    worker_context: &mut WorkerContext,
    events: &mut WorkerEvents,
    first: Delivery,
) -> Option<Delivery> {
    let is_in_run = run_from::<E>(&first);
    let mut delivery = first;
    loop {
        let result = match E::from_stored(&delivery.event) {
            Ok(event) => {
                let mut cx = worker_context.new_cx(events, delivery, Emitted::default());
                let running = worker_context.started(&cx.metadata.delivery, events);
                let call = worker_context.prepare_call(&cx.metadata, 1);
                let handled = call.run(handler.call(service, event, &mut cx)).await;
                let handled = cx.conclude(handled, encode);
                let result =
                    worker_context.result(events, &cx.metadata.delivery, cx.emitted, handled).await;
                running.into_iter().for_each(|running| running.end(&result));
                result
            }
            Err(error) => worker_context.undecodable(&delivery, &error, events),
        };
        delivery = events.finish(result)?;
        if !is_in_run(&delivery) {
            return Some(delivery);
        }
    }
}

/// Handles a batch of events of the same type.
async fn run_batch<E: Received, S: Send, C: PartOf<BatchCx>, V: Send, R>(
    service: &mut S,
    handler: impl for<'a> Handler<'a, S, Batch<E>, C, Reply = V>,
    split: Splitter<V, R>,
    encode: Encoder<R>,
    worker_context: &mut WorkerContext,
    events: &WorkerEvents,
    running: &mut RunningBatch,
    deliveries: Vec<Delivery>,
) -> Vec<DeliveryResult> {
    let context = Arc::clone(&worker_context.context);
    let reporter = context.progress.reporter(deliveries.first().expect("a batch has an event"));
    let mut cx = BatchCx { context: Arc::clone(&context), item_outcomes: Vec::new(), reporter };
    let mut batch = Batch { items: Vec::with_capacity(deliveries.len()), context };
    let mut undecodable_keys = BTreeSet::new();
    let mut results = Vec::with_capacity(deliveries.len());
    for delivery in deliveries {
        // Events after an undecodable one with the same key are redelivered after it.
        if undecodable_keys.contains(&delivery.event.key_hash) {
            results.push(Some(DeliveryResult::NotStarted));
            continue;
        }
        match E::from_stored(&delivery.event) {
            Ok(event) => {
                let topic = worker_context.topic(delivery.topic, events);
                put(&mut batch, &mut cx, Metadata { topic, delivery }, event);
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
        let call = worker_context.prepare_call(&first.metadata, batch.len());
        let handled = call.run(handler.call(service, batch, C::of(&mut cx))).await;
        let n_events = cx.item_outcomes.len();
        let handled = handled.and_then(|value| {
            value.map_or(Ok(()), |value| cx.set_replies(split(value, n_events), encode))
        });
        handled_results = batch_results(worker_context, events, cx.item_outcomes, handled).await;
    }
    let mut handled_results = handled_results.into_iter();
    let mut next = || handled_results.next().expect("each handled event has a result");
    results.into_iter().map(|result| result.unwrap_or_else(&mut next)).collect()
}

fn put<E>(batch: &mut Batch<E>, cx: &mut BatchCx, metadata: Metadata, event: E) {
    let outcome =
        ItemOutcome { metadata: metadata.clone(), emitted: Emitted::default(), failure: None };
    batch.items.push(Item { event, idx: batch.items.len(), metadata });
    cx.item_outcomes.push(outcome);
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
        let ItemOutcome { metadata, emitted, failure } = outcome;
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
        results.push(worker_context.result(events, &metadata.delivery, emitted, handled).await);
    }
    results
}
