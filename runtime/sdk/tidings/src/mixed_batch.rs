//! Mixed batches: events of several types, sorted by type and handled in batches.
//!
//! A service with two topics receives their events interleaved, so consecutive events of one type
//! are few. Instead, a worker starts all available events, groups them by type, and finishes them
//! in order:
//!
//! ```text
//!   delivered   ann: in │ ann: out │ bob: in │ cid: ignored │ bob: out
//!   rounds      in: ann, bob   then   out: ann, bob
//! ```
//!
//! Order per key is kept: an event is in a later round than its predecessor with the same key, or
//! after it in the same batch. If an event fails, later events with its key are not handled.

use std::collections::{BTreeMap, BTreeSet};

use tidings_actors::service::WorkerEvents;
use tidings_actors::telemetry::handler_journal::RunningBatch;
use tidings_core::worker_batches::{Delivery, DeliveryResult};

use crate::erased::{AnyValue, ErasedBatch};
use crate::erased_plan::{ErasedPlan, HandlerMatch};
use crate::run::handle_batch;
use crate::worker_context::WorkerContext;

/// A started event of a mixed batch.
struct StartedEvent<'a> {
    delivery: Delivery,
    /// Index of the handler in the plan, and the handler itself; `None` if the event is ignored.
    handler: Option<(usize, &'a ErasedBatch)>,
    result: Option<DeliveryResult>,
}

/// Handles `first`, whose handler takes batches, together with the following events.
pub(crate) async fn run_mixed_batch(
    service: &mut AnyValue,
    plan: &ErasedPlan,
    worker_context: &mut WorkerContext,
    events: &mut WorkerEvents,
    first: Delivery,
) {
    let mut started_events = gather(plan, worker_context, events, first);
    for started in started_events.iter().filter(|started| started.handler.is_none()) {
        worker_context.ignored(&started.delivery, events);
    }
    let mut running = RunningBatch::new(started_events.len());
    let mut failed_keys = BTreeSet::new();
    for (handler, idxs) in rounds(&started_events) {
        let mut batch = Vec::with_capacity(idxs.len());
        for &idx in &idxs {
            let started = started_events.get_mut(idx).expect("rounds contain only started events");
            if failed_keys.contains(&started.delivery.event.key_hash) {
                started.result = Some(DeliveryResult::NotStarted);
            } else {
                batch.push(started.delivery.clone());
            }
        }
        if batch.is_empty() {
            continue;
        }
        let mut results =
            handle_batch(service, handler, worker_context, events, &mut running, batch)
                .await
                .into_iter();
        for idx in idxs {
            let started = started_events.get_mut(idx).expect("rounds contain only started events");
            if started.result.is_some() {
                continue;
            }
            let result = results.next().expect("a batch has a result for each event");
            if !result.is_success() {
                failed_keys.insert(started.delivery.event.key_hash);
            }
            started.result = Some(result);
        }
    }
    running.end(started_events.iter().filter_map(|it| Some((&it.delivery, it.result.as_ref()?))));
    let results = started_events.into_iter().map(|started| started.result);
    events.finish_all(results.map(|result| result.unwrap_or(DeliveryResult::Ignored)).collect());
}

/// Starts the events that can be handled together with the first one.
///
/// An event that has failed before is handled alone. If a whole batch failed, it is unknown which
/// event caused it, and the others must not lose their attempts because of it.
fn gather<'a>(
    plan: &'a ErasedPlan,
    worker_context: &mut WorkerContext,
    events: &mut WorkerEvents,
    first: Delivery,
) -> Vec<StartedEvent<'a>> {
    let may_have_more = is_first_attempt(&first);
    let mut start = |delivery: Delivery, events: &WorkerEvents| {
        started(plan, &worker_context.topic(delivery.topic, events), delivery)
    };
    let mut started_events: Vec<_> = start(first, events).into_iter().collect();
    let size = plan.batching.unwrap_or_default().size;
    while may_have_more && started_events.len() < size {
        let next = events.peek().filter(is_first_attempt);
        let Some(next) = next.and_then(|next| start(next, events)) else { break };
        // Without a member lease, no further event may start.
        if events.next().is_none() {
            break;
        }
        started_events.push(next);
    }
    started_events
}

fn is_first_attempt(delivery: &Delivery) -> bool {
    delivery.attempt <= 1 && delivery.given_up.is_none()
}

/// Pairs an event with its batch handler; `None` if the event must be handled alone.
fn started<'a>(plan: &'a ErasedPlan, topic: &str, delivery: Delivery) -> Option<StartedEvent<'a>> {
    let handler = match plan.find(topic, delivery.event.kind()) {
        HandlerMatch::Batch(idx, handler) => Some((idx, handler)),
        HandlerMatch::Unknown => None,
        HandlerMatch::Single { .. }
        | HandlerMatch::OtherVersion(_)
        | HandlerMatch::OtherTopic(_) => {
            return None;
        }
    };
    Some(StartedEvent { delivery, handler, result: None })
}

/// Batches in the order in which they must run: the handler and the indexes of its events.
fn rounds<'a>(started_events: &[StartedEvent<'a>]) -> Vec<(&'a ErasedBatch, Vec<usize>)> {
    let mut rounds = BTreeMap::new();
    let mut last_round_by_key = BTreeMap::new();
    for (idx, started) in started_events.iter().enumerate() {
        let Some((handler_idx, handler)) = started.handler else { continue };
        let key = started.delivery.event.key_hash;
        let round = last_round_by_key.entry(key).or_insert((0_u32, handler_idx));
        if round.1 != handler_idx {
            *round = (round.0 + 1, handler_idx);
        }
        rounds.entry(*round).or_insert_with(|| (handler, Vec::new())).1.push(idx);
    }
    rounds.into_values().collect()
}
