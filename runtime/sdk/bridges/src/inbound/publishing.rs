//! Stores messages whose position cannot be in the log: they come from RabbitMQ, or go to a topic at a broker.
//!
//! After a failure, the bridge reads from the first message without an acknowledgement. So no message is lost, and the
//! log drops the messages that it recognizes as duplicates.

use std::time::Instant;

use tidings_actors::publish::RawPublisher;
use tidings_core::error::PublishError;
use tidings_node::handle::NodeHandle;
use tidings_types::event::{ID_BYTES, NewEvent};
use tidings_types::id::TopicId;
use tidings_types::limits::EVENT_BYTES_MAX;
use tidings_types::name::TopicName;
use tracing::warn;

use crate::backoff::{Backoff, wall_ms};
use crate::broker::{Bridge, Reader};
use crate::inbound::copied_types::CopiedTypes;
use crate::inbound::decoder::{DECODED_BYTES_MAX, Decoder, decoded_bytes};
use crate::inbound::events::{check_schemas, kept_payload};
use crate::inbound::failure::{Failure, interrupted};
use crate::inbound::reports;
use crate::message::{Message, Received};
use crate::record_ids::RecordIds;
use crate::refusal;

/// Publishes the messages of one connection to the broker.
pub(super) struct Publishing<'a> {
    pub(super) bridge: &'a Bridge,
    pub(super) node: &'a NodeHandle,
    pub(super) topic: TopicId,
    pub(super) types: &'a CopiedTypes,
    pub(super) ids: RecordIds,
    /// See [`Reader::keeps_messages`].
    pub(super) broker_keeps_messages: bool,
}

impl Publishing<'_> {
    /// Publishes the events of these messages in order.
    pub(super) async fn publish<R: Reader>(
        &mut self,
        decoder: &mut Decoder<'_>,
        messages: &[Message],
    ) -> Result<(), Failure> {
        let mut rest = messages;
        while !rest.is_empty() {
            let mut events = Vec::with_capacity(rest.len());
            let mut n_messages = 0;
            let mut n_bytes = 0;
            while n_bytes < DECODED_BYTES_MAX
                && let Some(message) = rest.get(n_messages)
            {
                let of_message = decoder.events(message).await?;
                n_messages += 1;
                n_bytes += decoded_bytes(&of_message);
                events.extend(of_message);
            }
            let (decoded, later) = rest.split_at(n_messages);
            self.publish_decoded::<R>(decoded, events).await?;
            rest = later;
        }
        Ok(())
    }

    async fn publish_decoded<R: Reader>(
        &mut self,
        messages: &[Message],
        mut events: Vec<Received>,
    ) -> Result<(), Failure> {
        let Self { bridge, node, topic, types, broker_keeps_messages, .. } = *self;
        let Some(last) = messages.last() else { return Ok(()) };
        check_schemas(bridge, node, topic, types, events.iter_mut().collect()).await?;
        let mut batch = Batch { broker_keeps_messages, ..Batch::default() };
        for mut received in events {
            self.ids.distinguish(node, topic, None, &mut received).await?;
            match received.check() {
                Ok(()) => batch.events.push(received),
                Err(reason) => batch.refused.push((reason, received)),
            }
        }
        let began = Instant::now();
        let mut backoff = Backoff::new();
        // A new connection would not help, and some brokers count how often they deliver a message.
        while let Err(failure) = batch.store(bridge, &node.publisher(), topic).await {
            if began.elapsed() >= R::HOLD_TIME {
                return Err(failure);
            }
            interrupted(bridge, &failure, &mut backoff).await;
        }
        batch.events.iter().for_each(|received| types.note(&received.fields.kind));
        let position = Some(last.position.clone());
        bridge.status.copied(batch.n_stored as u64, position, batch.offset, wall_ms());
        let n_delivered_before = messages.iter().filter(|it| it.is_repeated).count() as u64;
        if let n_repeated @ 1.. = n_delivered_before.max(batch.n_duplicates) {
            bridge.status.repeated(n_repeated);
        }
        Ok(())
    }
}

/// Messages that were read together, and how much of them is stored.
#[derive(Default)]
struct Batch {
    events: Vec<Received>,
    /// Messages that cannot become events, each with the reason. They must not stop the other
    /// messages, and must not disappear.
    refused: Vec<(String, Received)>,
    /// Whether the last refused message has its report, which a retry must not repeat.
    is_reported: bool,
    /// See [`Reader::keeps_messages`].
    broker_keeps_messages: bool,
    n_stored: usize,
    /// Offset of the last stored event.
    offset: Option<u64>,
    /// Messages that the topic had already.
    n_duplicates: u64,
}

impl Batch {
    /// Stores the messages that are not stored yet, in order and in as few requests as possible.
    async fn store(
        &mut self,
        bridge: &Bridge,
        publisher: &RawPublisher,
        topic: TopicId,
    ) -> Result<(), Failure> {
        while let Some(rest) = self.events.get(self.n_stored..).filter(|rest| !rest.is_empty()) {
            let request = first_request(rest);
            let n_sent = request.len();
            let checks: Vec<_> = rest.iter().take(n_sent).map(Received::duplicate_check).collect();
            match publisher.publish_all(topic, &request, &checks).await {
                Ok(stored) => {
                    self.n_stored += n_sent;
                    self.n_duplicates += stored.iter().filter(|it| it.is_duplicate).count() as u64;
                    self.offset = stored.last().map(|last| last.position.offset.get());
                }
                // A broker that stores the topic has its own limits.
                Err(PublishError::RefusedByBroker { reason, indexes }) => {
                    for idx in indexes.iter().rev() {
                        self.refused
                            .push((reason.clone(), self.events.remove(self.n_stored + idx)));
                    }
                    self.n_stored += n_sent - indexes.len();
                }
                Err(error) => return Err(error.into()),
            }
        }
        while let Some((reason, received)) = self.refused.last() {
            if !self.broker_keeps_messages || reports::has_capacity(bridge, publisher).await? {
                if !self.is_reported {
                    refuse(bridge, publisher, &bridge.refused_topic(), reason, received).await?;
                    self.is_reported = true;
                }
                keep_payload(publisher, &bridge.refused_topic(), received).await?;
            } else if !self.is_reported {
                note_refused(bridge, reason, received);
            }
            self.refused.pop();
            self.is_reported = false;
        }
        Ok(())
    }
}

/// The first events, as many as one request can have.
pub(crate) fn first_request(events: &[Received]) -> Vec<NewEvent<'_>> {
    let mut batch = Vec::with_capacity(events.len());
    let mut n_bytes = 0;
    for event in events.iter().map(Received::event) {
        n_bytes += event.encoded_bytes();
        if n_bytes > EVENT_BYTES_MAX && !batch.is_empty() {
            break;
        }
        batch.push(event);
    }
    batch
}

/// Reports a message that cannot become an event.
pub(crate) async fn refuse(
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
    note_refused(bridge, reason, received);
    Ok(())
}

fn note_refused(bridge: &Bridge, reason: &str, received: &Received) {
    bridge.status.refused();
    let position = &received.position;
    warn!(bridge = bridge.name, position, reason, "message cannot become an event");
}

async fn keep_payload(
    publisher: &RawPublisher,
    topic: &TopicName,
    received: &Received,
) -> Result<(), Failure> {
    let mut id = [0; ID_BYTES];
    let time_ms = publisher.wall_ms();
    let id = publisher.new_id(time_ms, &mut id);
    let Some(event) = kept_payload(received, id, time_ms) else { return Ok(()) };
    match publisher.publish_all(publisher.topic(topic).await?, &[event], &[]).await {
        Ok(_) | Err(PublishError::RefusedByBroker { .. }) => Ok(()),
        Err(error) => Err(error.into()),
    }
}
