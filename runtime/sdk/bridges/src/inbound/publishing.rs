//! Stores messages whose position cannot be in the log: they come from RabbitMQ, or go to a topic at a broker.
//!
//! After a failure, the bridge reads from the first message without an acknowledgement. So no message is lost, and the
//! log drops the messages that it recognizes as duplicates.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use tidings_actors::publish::RawPublisher;
use tidings_cloudevents::Fields;
use tidings_core::error::PublishError;
use tidings_node::handle::NodeHandle;
use tidings_node::handle::sources::ErasedKeys;
use tidings_types::duplicate::DuplicateCheck;
use tidings_types::event::{ID_BYTES, NewEvent};
use tidings_types::id::TopicId;
use tidings_types::limits::EVENT_BYTES_MAX;
use tokio::time::timeout;

use crate::backoff::{Backoff, wall_ms};
use crate::broker::Bridge;
use crate::inbound::copied_types::CopiedTypes;
use crate::inbound::decoder::{DECODED_BYTES_MAX, Decoder, decoded_bytes};
use crate::inbound::events::check_schemas;
use crate::inbound::failure::{Failure, interrupted};
use crate::inbound::originals::Rejection;
use crate::inbound::reports::{self, log_rejection};
use crate::message::{Message, Received, Returns};
use crate::record_ids::RecordIds;

/// How long the only attempt may take to store messages that the broker is about to drop. It is short, because a node
/// that is restarted sooner returns them once more.
const LAST_CHANCE: Duration = Duration::from_secs(3);

/// Publishes the messages of one connection to the broker, or of one retry.
pub(super) struct Publishing<'a> {
    pub(super) bridge: &'a Bridge,
    pub(super) node: &'a NodeHandle,
    pub(super) topic: TopicId,
    pub(super) types: &'a CopiedTypes,
    pub(super) ids: RecordIds,
    /// The keys whose old messages must not come back.
    pub(super) erased: ErasedKeys,
    /// See [`Reader::keeps_messages`](crate::broker::Reader::keeps_messages).
    pub(super) broker_keeps_messages: bool,
    /// How long it tries to store a batch.
    pub(super) hold_time: Duration,
}

/// What has become of some messages.
#[derive(Debug, Default)]
pub(super) struct Outcome {
    pub(super) n_events: u64,
    /// Events that the topic had already.
    n_duplicates: u64,
    pub(super) n_rejected: u64,
    /// Offset of the last stored event.
    offset: Option<u64>,
}

impl Publishing<'_> {
    /// Publishes one or more messages with equal [`Returns`], and shows that in the status.
    pub(super) async fn copy(
        &mut self,
        decoder: &mut Decoder<'_>,
        messages: &[Message],
    ) -> Result<(), Failure> {
        let outcome = match messages {
            [first, ..] if first.returns == Returns::NearLimit => {
                Box::pin(self.rescue(decoder, messages)).await?
            }
            _ => self.publish(decoder, messages).await?,
        };
        let status = &self.bridge.status;
        let position = messages.last().map(|last| last.position.clone());
        status.copied(outcome.n_events, position, outcome.offset, wall_ms());
        let n_delivered_before = messages.iter().filter(|it| it.is_repeated).count() as u64;
        if let n_repeated @ 1.. = n_delivered_before.max(outcome.n_duplicates) {
            status.repeated(n_repeated);
        }
        Ok(())
    }

    /// Publishes the events of these messages in order.
    pub(super) async fn publish(
        &mut self,
        decoder: &mut Decoder<'_>,
        messages: &[Message],
    ) -> Result<Outcome, Failure> {
        let mut outcome = Outcome::default();
        let mut rest = messages.iter().peekable();
        while rest.peek().is_some() {
            let mut events = Vec::with_capacity(rest.len());
            let mut n_bytes = 0;
            while n_bytes < DECODED_BYTES_MAX
                && let Some(message) = rest.next()
            {
                let of_message = decoder.events(message).await?;
                n_bytes += decoded_bytes(&of_message);
                events.extend(of_message.into_iter().map(|received| (received, message)));
            }
            self.publish_decoded(events, &mut outcome).await?;
        }
        Ok(outcome)
    }

    /// Publishes the messages at once, or else rejects them.
    async fn rescue(
        &mut self,
        decoder: &mut Decoder<'_>,
        messages: &[Message],
    ) -> Result<Outcome, Failure> {
        let cause = match timeout(LAST_CHANCE, self.publish(decoder, messages)).await {
            Ok(Ok(outcome)) => return Ok(outcome),
            Ok(Err(failure)) => failure.to_string(),
            Err(_) => "that takes too long".to_owned(),
        };
        let reason = format!(
            "the broker has delivered the message so often that it may drop it, and it still cannot be stored: {cause}"
        );
        let mut outcome = Outcome::default();
        let rejected =
            messages.iter().map(|message| (decoder.refused(message, reason.clone()), message));
        self.publish_decoded(rejected.collect(), &mut outcome).await?;
        Ok(outcome)
    }

    async fn publish_decoded(
        &mut self,
        mut events: Vec<(Received, &Message)>,
        outcome: &mut Outcome,
    ) -> Result<(), Failure> {
        let Self { bridge, node, topic, types, broker_keeps_messages, .. } = *self;
        let unchecked = events.iter_mut().map(|(received, _)| received).collect();
        check_schemas(bridge, node, topic, types, unchecked).await?;
        let mut batch = Batch { broker_keeps_messages, ..Batch::default() };
        for (mut received, message) in events {
            self.ids.distinguish(node, topic, None, &mut received).await?;
            let key = received.fields.key.as_bytes();
            match received.check() {
                _ if self.erased.covers(&bridge.config.topic, key, message.time_ms) => {}
                Ok(()) => batch.events.push((received, message)),
                Err(reason) => batch.rejections.push(Rejection { reason, received, message }),
            }
        }
        let began = Instant::now();
        let mut backoff = Backoff::new();
        // A new connection would not help, and some brokers count how often they deliver a message.
        while let Err(failure) = batch.store(bridge, &node.publisher(), topic, outcome).await {
            if !batch.may_wait() || began.elapsed() >= self.hold_time {
                return Err(failure);
            }
            interrupted(bridge, &failure, &mut backoff).await;
        }
        batch.events.iter().for_each(|(received, _)| types.note(&received.fields.kind));
        outcome.n_events += batch.n_stored as u64;
        outcome.n_rejected += batch.n_rejected;
        (0..batch.n_rejected).for_each(|_| bridge.status.refused());
        Ok(())
    }
}

/// Messages that were read together, and how much of them is stored.
#[derive(Default)]
struct Batch<'a> {
    events: Vec<(Received, &'a Message)>,
    n_stored: usize,
    /// Messages that cannot become events. They must not stop the other messages, and must not disappear.
    rejections: Vec<Rejection<'a>>,
    /// The events of earlier rejections that are not stored yet.
    reports: VecDeque<Fields>,
    n_rejected: u64,
    broker_keeps_messages: bool,
}

impl Batch<'_> {
    fn may_wait(&self) -> bool {
        let next = self.events.get(self.n_stored);
        next.is_none_or(|(_, message)| message.returns < Returns::NearLimit)
    }

    /// Stores what is not stored yet, in order and in as few requests as possible.
    async fn store(
        &mut self,
        bridge: &Bridge,
        publisher: &RawPublisher,
        topic: TopicId,
        outcome: &mut Outcome,
    ) -> Result<(), Failure> {
        while let Some(rest) = self.events.get(self.n_stored..).filter(|rest| !rest.is_empty()) {
            let rest = rest.iter().map(|(received, _)| received);
            let request = first_request(rest.clone().map(Received::event));
            let n_sent = request.len();
            let checks: Vec<_> = rest.take(n_sent).map(Received::duplicate_check).collect();
            match publisher.publish_all(topic, &request, &checks).await {
                Ok(stored) => {
                    self.n_stored += n_sent;
                    outcome.n_duplicates +=
                        stored.iter().filter(|it| it.is_duplicate).count() as u64;
                    outcome.offset = stored.last().map(|last| last.position.offset.get());
                }
                // A broker that stores the topic has its own limits.
                Err(PublishError::RefusedByBroker { reason, indexes }) => {
                    for (n_removed, idx) in indexes.iter().enumerate() {
                        let (received, message) =
                            self.events.remove(self.n_stored + idx - n_removed);
                        self.rejections.push(Rejection {
                            reason: reason.clone(),
                            received,
                            message,
                        });
                    }
                    self.n_stored += n_sent - indexes.len();
                }
                Err(error) => return Err(error.into()),
            }
        }
        self.store_reports(bridge, publisher).await
    }

    async fn store_reports(
        &mut self,
        bridge: &Bridge,
        publisher: &RawPublisher,
    ) -> Result<(), Failure> {
        if self.rejections.is_empty() && self.reports.is_empty() {
            return Ok(());
        }
        let wants_reports =
            !self.broker_keeps_messages || reports::has_capacity(bridge, publisher).await?;
        let time_ms = publisher.wall_ms();
        for rejection in self.rejections.drain(..) {
            log_rejection(bridge, &rejection.reason, &rejection.received);
            self.n_rejected += 1;
            let mut id = [0; ID_BYTES];
            let id = publisher.new_id(time_ms, &mut id);
            self.reports.extend(rejection.into_events(&bridge.config.topic, id));
        }
        while wants_reports && !self.reports.is_empty() {
            let topic = publisher.topic(&bridge.refused_topic()).await?;
            let request = first_request(self.reports.iter().map(|event| event.as_new(time_ms)));
            // After an unknown outcome, the request is repeated.
            let checks = vec![DuplicateCheck::Id; request.len()];
            publisher.publish_all(topic, &request, &checks).await?;
            self.reports.drain(..checks.len());
        }
        Ok(())
    }
}

/// The first events, as many as one request can have.
pub(crate) fn first_request<'a>(events: impl Iterator<Item = NewEvent<'a>>) -> Vec<NewEvent<'a>> {
    let mut batch = Vec::new();
    let mut n_bytes = 0;
    for event in events {
        n_bytes += event.encoded_bytes();
        if n_bytes > EVENT_BYTES_MAX && !batch.is_empty() {
            break;
        }
        batch.push(event);
    }
    batch
}
