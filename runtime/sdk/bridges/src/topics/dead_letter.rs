//! Dead letters of copies. The broker has to store them, because the data of this process can be lost.

use bytes::Bytes;
use tidings_actors::error::{CallError, CommandError};
use tidings_actors::publish::RawPublisher;
use tidings_core::error::PublishError;
use tidings_core::worker_batches::{Delivery, DeliveryResult, FinalError};
use tidings_types::duplicate::DuplicateCheck;
use tidings_types::event::{ID_BYTES, NewEvent};
use tidings_types::id::TopicId;
use tidings_types::layout::acks::FailureClass;
use tidings_types::layout::command::DeadLetter;
use tidings_types::layout::headers::{self, Origin};
use tidings_types::layout::records::{
    Event, RECORDS_HEADER_BYTES, emitted_bytes, only_event, single_event,
};
use tidings_types::limits::TRANSACTION_BYTES_MAX;
use tidings_types::name::TopicName;
use tidings_types::offset::EventPosition;

use crate::broker::Bridge;
use crate::inbound::failure::Failure;
use crate::inbound::reports::log_rejection;
use crate::message::Received;
use crate::refusal;

/// Publishes the dead letter for the broker in the transaction that makes a copy a dead letter. Only
/// [`DeliveryResult::Reacted`] can publish events, so it is the result of each such copy.
pub(super) fn add_to(
    result: DeliveryResult,
    delivery: &Delivery,
    publisher: &RawPublisher,
) -> DeliveryResult {
    let mut sections = match result {
        // The event becomes a dead letter when it is redelivered.
        DeliveryResult::DeadLetter { reason, message, trace } if delivery.given_up.is_none() => {
            return DeliveryResult::GiveUp { reason, class: FailureClass::Error, message, trace };
        }
        DeliveryResult::DeadLetter { .. } => Vec::new(),
        DeliveryResult::Reacted(sections) => sections,
        result => return result,
    };
    let Delivery { topic, event, attempt, given_up, .. } = delivery;
    let target = publisher.topic_name(*topic).and_then(|copy| copy.dead_letter_topic());
    if let Some(target) = target.and_then(|name| publisher.known_topic(&name)) {
        let n_bytes = emitted_bytes(&sections) + event.encoded_bytes();
        sections.push(encode(target, event, attempt - 1, given_up.as_deref(), n_bytes));
    }
    DeliveryResult::Reacted(sections)
}

/// Publishes the dead letter for the broker of an event that an operator gives up. Returns the origin of the event, or
/// `None` if it is no copy.
pub(super) async fn publish_forced(
    forced: &DeadLetter,
    publisher: &RawPublisher,
) -> Result<Option<Origin>, CommandError> {
    let target = publisher.topic_name(forced.topic).and_then(|copy| copy.dead_letter_topic());
    let event = only_event(forced.records.clone().into()).filter(|it| it.origin().is_some());
    let Some((target, event)) = target.zip(event) else { return Ok(None) };
    let target = publisher.topic(&target).await?;
    let error = FinalError::new(forced.reason, forced.message.clone());
    let section = encode(forced.topic, &event, forced.attempts, Some(&error), 0);
    let dead_letter = only_event(section).expect("it was just encoded");
    match publisher.publish(target, &dead_letter.as_new(), DuplicateCheck::Off).await {
        Ok(_) => Ok(event.origin()),
        Err(PublishError::Unknown) => Err(CommandError::Unknown),
        Err(PublishError::Refused(refused)) => Err(refused.into()),
        Err(PublishError::Stopping) => Err(CallError::Stopped.into()),
        Err(_) => Err(CommandError::NotProposed),
    }
}

/// The section with the dead letter, for a transaction that has `n_bytes` already. If the event does not
/// fit, its payload is left out: the broker has it at the position in the header.
fn encode(
    topic: TopicId,
    event: &Event,
    n_attempts: u32,
    error: Option<&FinalError>,
    n_bytes: usize,
) -> Bytes {
    let EventPosition { partition, offset } = event.origin().expect("it is a copy").position;
    let mut added = Vec::new();
    headers::put(&mut added, "deadletterposition", &format!("{partition}:{offset}"));
    headers::put(&mut added, "deadletterattempts", &n_attempts.to_string());
    if let Some(error) = error {
        headers::put(&mut added, "deadletterreason", error.reason.as_str());
        headers::put(&mut added, "deadlettererror", &error.message);
    }
    let mut all = added.clone();
    for (name, value) in headers::parse(event.headers()).unwrap_or_default() {
        headers::put(&mut all, name, value);
    }
    let event = NewEvent { headers: &all, ..event.as_new() };
    let fits = n_bytes + RECORDS_HEADER_BYTES + event.encoded_bytes() <= TRANSACTION_BYTES_MAX;
    if fits && event.check().is_ok() {
        return single_event(topic, &event);
    }
    single_event(topic, &NewEvent { headers: &added, payload: b"", ..event })
}

/// Publishes the report of a message that cannot become an event as a dead letter. The broker keeps the original.
pub(super) async fn report(
    bridge: &Bridge,
    publisher: &RawPublisher,
    topic: &TopicName,
    reason: &str,
    received: &Received,
) -> Result<(), Failure> {
    let topic = publisher.topic(topic).await?;
    let Received { position, fields, .. } = received;
    let payload = refusal::report(position, &bridge.config.topic, reason, fields).to_string();
    let mut id = [0; ID_BYTES];
    let time_ms = publisher.wall_ms();
    let event = refusal::event(publisher.new_id(time_ms, &mut id), time_ms, &payload, fields);
    publisher.publish_all(topic, &[event], &[]).await?;
    bridge.status.refused();
    log_rejection(bridge, reason, received);
    Ok(())
}
