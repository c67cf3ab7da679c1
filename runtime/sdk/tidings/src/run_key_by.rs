//! Turns an event into its [keyed copy](tidings_types::layout::keyed_copy), which a handler with `key_by` then gets.

use tidings_actors::service::{WorkerEvents, keyed_copy};
use tidings_core::worker_batches::{Delivery, DeliveryResult};
use tidings_types::derived_id::DerivedIds;

use crate::failure::{Failure, Handled};
use crate::handler::KeyFunction;
use crate::worker_context::WorkerContext;

/// Handles one event.
pub(crate) async fn handle(
    key_of: &KeyFunction,
    worker_context: &mut WorkerContext,
    events: &mut WorkerEvents,
    delivery: &Delivery,
) -> DeliveryResult {
    let key = match key_of.call(&delivery.event) {
        Ok(key) => key,
        Err(error) => return worker_context.undecodable(delivery, &error, events),
    };
    let running = worker_context.started(delivery, events);
    let result = match key {
        Some(key) => copy(&key, worker_context, events, delivery).await,
        None => Ok(DeliveryResult::Done),
    };
    let result = result.unwrap_or_else(|failure| worker_context.failed(delivery, &failure, events));
    if let Some(running) = running {
        running.end(&result);
    }
    result
}

async fn copy(
    key: &str,
    worker_context: &mut WorkerContext,
    events: &mut WorkerEvents,
    delivery: &Delivery,
) -> Handled<DeliveryResult> {
    if key.is_empty() {
        return Err(Failure::fatal("key_by returned an empty key; return None to skip an event"));
    }
    let topic = worker_context.topic(delivery.topic, events);
    let context = &worker_context.context;
    let process = &context.publisher().handle;
    let keyed_topic =
        keyed_copy::topic_of(&context.group, process.catalog()).map_err(Failure::unavailable)?;
    let stored_ms =
        process.catalog().stored_ms(delivery, |event| process.cluster().stored_times(event));
    let stored_ms = stored_ms.await.map_err(Failure::unavailable)?;
    let mut ids = DerivedIds::new(context.original_name(), &topic, &delivery.event);
    let section =
        keyed_copy::section(delivery, stored_ms, key, context.service(), keyed_topic, &mut ids);
    Ok(DeliveryResult::DoneEmitting(vec![section.map_err(Failure::unstorable)?]))
}
