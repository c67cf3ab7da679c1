//! Dead letters of copied events, which the broker has to know: the data of this process can be lost.

use bytes::Bytes;
use tidings_core::worker_batches::Delivery;
use tidings_types::event::NewEvent;
use tidings_types::layout::headers;
use tidings_types::layout::records::{RECORDS_HEADER_BYTES, single_event};
use tidings_types::limits::TRANSACTION_BYTES_MAX;
use tidings_types::offset::EventPosition;

use crate::broker_topics::CopiedFrom;
use crate::publish::RawPublisher;

/// The dead letter of a copied event, to be published with it. The transaction has `n_bytes` already; if
/// the event does not fit, its payload is left out: the broker has it at the position in the header.
pub(crate) fn dead_letter(
    publisher: &RawPublisher,
    delivery: &Delivery,
    copied: CopiedFrom,
    n_bytes: usize,
) -> Option<Bytes> {
    let topic = publisher.topic_name(delivery.topic)?.dead_letter_topic()?;
    let topic = publisher.known_topic(&topic)?;
    let EventPosition { partition, offset } = copied.position;
    let mut added = Vec::new();
    headers::put(&mut added, "deadletterposition", &format!("{partition}:{offset}"));
    headers::put(&mut added, "deadletterattempts", &(delivery.attempt - 1).to_string());
    if let Some(error) = &delivery.given_up {
        headers::put(&mut added, "deadletterreason", error.reason.as_str());
        headers::put(&mut added, "deadlettererror", &error.message);
    }
    let mut all = added.clone();
    for (name, value) in headers::parse(delivery.event.headers()).unwrap_or_default() {
        if !CopiedFrom::is_header(name) {
            headers::put(&mut all, name, value);
        }
    }
    let event = NewEvent { headers: &all, ..delivery.event.as_new() };
    let fits = n_bytes + RECORDS_HEADER_BYTES + event.encoded_bytes() <= TRANSACTION_BYTES_MAX;
    if fits && event.check().is_ok() {
        return Some(single_event(topic, &event));
    }
    Some(single_event(topic, &NewEvent { headers: &added, payload: b"", ..event }))
}
