//! From a broker to a topic: a task that stores messages, and then acknowledges them.
//!
//! If the broker fails, it reconnects and reads from the first message without an acknowledgement. So no
//! message is lost, and the log drops the messages that it recognizes as duplicates.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use thiserror::Error;
use tidings_cloudevents::Binding;
use tidings_core::error::PublishError;
use tidings_core::supervision::Restart;
use tidings_node::error::CommandError;
use tidings_node::handle::NodeHandle;
use tidings_node::handle::publish::RawPublisher;
use tidings_node::service::{ServiceSpec, TaskSpec};
use tidings_types::event::{ID_BYTES, NewEvent};
use tidings_types::id::TopicId;
use tidings_types::limits::EVENT_BYTES_MAX;
use tidings_types::name::TopicName;
use tracing::{info, warn};

use crate::backoff::{Backoff, wall_ms};
use crate::broker::{Bridge, BrokerError, Reader};
use crate::message::{Message, Received};
use crate::refusal::{self, REFUSED_BYTES_MAX, REFUSED_KIND};

/// Event type for the whole payload of a refused message, if its report has only the start.
const REFUSED_PAYLOAD_KIND: &str = "tidings.refused_payload.v1";

/// Why copying was interrupted.
#[derive(Debug, Error)]
pub(crate) enum Failure {
    #[error(transparent)]
    Broker(#[from] BrokerError),
    #[error("topic: {0}")]
    Topic(#[from] CommandError),
    #[error("storing events: {0}")]
    Publish(#[from] PublishError),
}

/// The task that copies messages.
pub(crate) fn spec<R: Reader + 'static>(bridge: Bridge) -> ServiceSpec {
    let (group, status) = (bridge.group(), Arc::clone(&bridge.status));
    let bridge = Arc::new(bridge);
    let run = Arc::new(move |env: &tidings_node::service::ServiceEnv| {
        let (bridge, node) = (Arc::clone(&bridge), env.handle.clone());
        let copying = async move {
            copy_for_ever::<R>(&bridge, &node).await;
            Ok(())
        };
        Box::pin(copying) as std::pin::Pin<Box<dyn Future<Output = _> + Send>>
    });
    let task = TaskSpec { name: "copy", restart: Restart::Permanent, run };
    ServiceSpec { bridge: Some(status), ..ServiceSpec::of_task(group, task) }
}

/// Reconnects by itself, however long the broker is away: a task that crashes often is stopped.
async fn copy_for_ever<R: Reader>(bridge: &Bridge, node: &NodeHandle) {
    let mut backoff = Backoff::new();
    loop {
        bridge.status.wait_until(false).await;
        if let Err(failure) = copy::<R>(bridge, node, &mut backoff).await {
            if matches!(failure, Failure::Broker(BrokerError::Disconnected(_))) {
                bridge.needs_small_batches.store(true, Ordering::Relaxed);
            }
            interrupted(bridge, &failure, &mut backoff).await;
        }
        bridge.status.set_lag(None);
    }
}

/// Reports a failure, and waits before the next attempt.
pub(crate) async fn interrupted(bridge: &Bridge, failure: &Failure, backoff: &mut Backoff) {
    bridge.status.failed(&failure.to_string(), wall_ms());
    backoff.wait().await;
}

/// Returns without an error if an operator pauses the bridge.
async fn copy<R: Reader>(
    bridge: &Bridge,
    node: &NodeHandle,
    backoff: &mut Backoff,
) -> Result<(), Failure> {
    // After a restart, the first messages must not be checked against the schemas of an old checkpoint.
    node.catch_up().await?;
    let publisher = &node.publisher();
    let topic = publisher.topic(&bridge.topic()).await?;
    publisher.add_publisher(topic, bridge.group().as_str());
    let mut reader = R::connect(bridge, backoff.has_failed()).await?;
    info!(bridge = bridge.name, from = bridge.config.read, "bridge connected");
    bridge.status.connected(wall_ms());
    let kind = match bridge.config.r#type.as_str() {
        "" => format!("{}.v1", bridge.config.topic),
        kind => kind.to_owned(),
    };
    let source = bridge.group();
    loop {
        let read = tokio::select! {
            biased;
            () = bridge.status.wait_until(true) => return Ok(()),
            read = reader.read() => read?,
        };
        let (messages, receipts): (Vec<_>, Vec<_>) = read.into_iter().unzip();
        let mut batch = Batch::new(messages, &R::BINDING, (&kind, source.as_str()));
        batch.check_schemas(node, topic).await?;
        let began = Instant::now();
        // A new connection would not help, and some brokers count how often they deliver a message.
        while let Err(failure) = batch.store(bridge, publisher, topic).await {
            if R::HOLD_TIME <= began.elapsed() {
                return Err(failure);
            }
            interrupted(bridge, &failure, backoff).await;
        }
        batch.report(bridge);
        reader.acknowledge(receipts).await?;
        *backoff = Backoff::new();
    }
}

/// Messages that were read together, and how much of them is stored.
struct Batch {
    events: Vec<Received>,
    /// Messages that cannot become events, each with the reason. They must not stop the other
    /// messages, and must not disappear.
    refused: Vec<(String, Received)>,
    /// Whether the last refused message has its report, which a retry must not repeat.
    is_reported: bool,
    n_stored: usize,
    /// Offset of the last stored event.
    offset: Option<u64>,
    /// Messages that the broker has delivered before.
    n_repeated: u64,
    /// Messages that the topic had already.
    n_duplicates: u64,
    /// Position of the last message.
    position: Option<String>,
}

impl Batch {
    fn new(messages: Vec<Message>, binding: &Binding, defaults: (&str, &str)) -> Self {
        let mut batch = Self {
            events: Vec::with_capacity(messages.len()),
            refused: Vec::new(),
            is_reported: false,
            n_stored: 0,
            offset: None,
            n_repeated: messages.iter().filter(|message| message.is_repeated).count() as u64,
            n_duplicates: 0,
            position: messages.last().map(|message| message.position.clone()),
        };
        let messages = messages.into_iter().filter(|message| !message.is_instruction);
        for received in messages.flat_map(|message| Received::all(&message, binding, defaults)) {
            match received.check() {
                Ok(()) => batch.events.push(received),
                Err(reason) => batch.refused.push((reason, received)),
            }
        }
        batch
    }

    /// Moves the events that do not match their schema to the refused messages, and fills in missing keys.
    async fn check_schemas(
        &mut self,
        node: &NodeHandle,
        topic: TopicId,
    ) -> Result<(), PublishError> {
        let events: Vec<_> = self.events.iter().map(Received::event_to_check).collect();
        let checked = node.check_events(topic, &events, usize::MAX, None).await?;
        for (idx, key) in checked.keys {
            let received = self.events.get_mut(idx).expect("it was checked");
            if !received.has_key_of_broker {
                received.fields.key = key;
            }
        }
        let mut refusals = checked.refused.into_iter().peekable();
        for (idx, received) in std::mem::take(&mut self.events).into_iter().enumerate() {
            match refusals.next_if(|(refused, _)| *refused == idx) {
                Some((_, refusal)) if refusal.is_about_key() && received.has_key_of_broker => {
                    self.events.push(received);
                }
                // An empty payload may mark a deletion, which must reach the other side.
                Some((_, refusal)) if !received.fields.payload.is_empty() => {
                    self.refused.push((refusal.to_string(), received));
                }
                _ => self.events.push(received),
            }
        }
        Ok(())
    }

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
            if !self.is_reported {
                refuse(bridge, publisher, &bridge.refused_topic(), reason, received).await?;
                self.is_reported = true;
            }
            keep_payload(publisher, &bridge.refused_topic(), received).await?;
            self.refused.pop();
            self.is_reported = false;
        }
        Ok(())
    }

    fn report(self, bridge: &Bridge) {
        let at = (self.position, self.offset);
        bridge.status.copied(self.n_stored as u64, at, wall_ms());
        let n_repeated = self.n_repeated.max(self.n_duplicates);
        if 0 < n_repeated {
            bridge.status.repeated(n_repeated);
        }
    }
}

/// The first events, as many as one request can have.
pub(crate) fn first_request(events: &[Received]) -> Vec<NewEvent<'_>> {
    let (mut batch, mut n_bytes) = (Vec::with_capacity(events.len()), 0);
    for event in events.iter().map(Received::event) {
        n_bytes += event.encoded_bytes();
        if EVENT_BYTES_MAX < n_bytes && !batch.is_empty() {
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
    let payload = refusal::report(position, reason, fields).to_string();
    let mut id = [0; ID_BYTES];
    let event = new_event(publisher, &mut id, REFUSED_KIND, payload.as_bytes());
    publisher.publish_all(topic, &[event], &[]).await?;
    bridge.status.refused();
    warn!(bridge = bridge.name, position, reason, "message cannot become an event");
    Ok(())
}

/// An event of the current time with a new id, and without a key or headers.
fn new_event<'a>(
    publisher: &RawPublisher,
    id: &'a mut [u8; ID_BYTES],
    kind: &'a str,
    payload: &'a [u8],
) -> NewEvent<'a> {
    let time_ms = publisher.wall_ms();
    NewEvent { id: publisher.new_id(time_ms, id), kind, key: b"", time_ms, headers: b"", payload }
}

/// Stores a payload that is too long for its report, if it fits into an event. The broker may have no other copy.
async fn keep_payload(
    publisher: &RawPublisher,
    topic: &TopicName,
    received: &Received,
) -> Result<(), Failure> {
    let mut id = [0; ID_BYTES];
    let mut event = new_event(publisher, &mut id, REFUSED_PAYLOAD_KIND, &received.fields.payload);
    event.key = received.position.as_bytes();
    if event.payload.len() <= REFUSED_BYTES_MAX || event.check().is_err() {
        return Ok(());
    }
    match publisher.publish_all(publisher.topic(topic).await?, &[event], &[]).await {
        Ok(_) | Err(PublishError::RefusedByBroker { .. }) => Ok(()),
        Err(error) => Err(error.into()),
    }
}
