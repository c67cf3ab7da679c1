//! Turns an event into its [keyed copy](tidings_types::layout::keyed_copy), which a handler with `key_by` then gets.

use tidings_actors::service::{WorkerEvents, keyed_copy};
use tidings_core::worker_batches::{Delivery, DeliveryResult};
use tidings_types::derived_id::DerivedIds;

use crate::failure::{Failure, Handled};
use crate::handler::KeyFunction;
use crate::worker_context::WorkerContext;

/// Handles one event.
pub(crate) fn handle(
    key_of: &KeyFunction,
    worker_context: &mut WorkerContext,
    events: &WorkerEvents,
    delivery: &Delivery,
) -> DeliveryResult {
    let key = match key_of.call(&delivery.event) {
        Ok(key) => key,
        Err(error) => return worker_context.undecodable(delivery, &error, events),
    };
    let running = worker_context.started(delivery, events);
    let result =
        key.map_or(Ok(DeliveryResult::Done), |key| copy(&key, worker_context, events, delivery));
    let result = result.unwrap_or_else(|failure| worker_context.failed(delivery, &failure, events));
    if let Some(running) = running {
        running.end(&result);
    }
    result
}

fn copy(
    key: &str,
    worker_context: &mut WorkerContext,
    events: &WorkerEvents,
    delivery: &Delivery,
) -> Handled<DeliveryResult> {
    let topic = worker_context.topic(delivery.topic, events);
    let context = &worker_context.context;
    let catalog = context.publisher().handle.catalog();
    catalog.check_key_by().map_err(Failure::unavailable)?;
    let timer_topic =
        context.group.timer_topic().ok().and_then(|name| catalog.topics.readable_id(&name));
    let timer_topic = timer_topic
        .ok_or_else(|| Failure::unavailable("the service's timer topic is not known yet"))?;
    let mut ids = DerivedIds::new(context.original_name(), &topic, &delivery.event);
    let section = keyed_copy::section(delivery, key, context.service(), timer_topic, &mut ids);
    Ok(DeliveryResult::DoneEmitting(vec![section.map_err(Failure::unstorable)?]))
}
