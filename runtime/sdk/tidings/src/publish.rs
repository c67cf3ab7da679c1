//! Publishing typed events.

use std::any::TypeId;
use std::cell::Cell;
use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, SystemTime};

use parking_lot::{Mutex, RwLock};
use serde::Serialize;
use tidings_actors::cluster::CancelScheduled;
use tidings_actors::error::CommandError;
use tidings_actors::process::ProcessHandle;
use tidings_actors::publish;
use tidings_actors::status::condition::Condition;
use tidings_core::error::PublishError as NodeError;
use tidings_core::stored::StoredEvent;
use tidings_types::disk_quota::Emission;
use tidings_types::effect::Refused;
use tidings_types::event::{EventTiming, ID_BYTES, NewEvent};
use tidings_types::id::TopicId;
use tidings_types::layout::headers;
use tidings_types::limits::{PUBLISH_REFUSED_PAUSE, PUBLISH_TIMEOUT};
use tidings_types::name::TopicName;
use tidings_types::offset::{EventPosition, Offset};
use tidings_types::seam::millis;
use tokio::sync::OnceCell;
use tokio::time::{sleep, timeout};

use crate::codec::{EncodeError, check_unchanged};
use crate::event::{Event, EventId, EventType};
use crate::outgoing::Outgoing;

mod ask;
pub(crate) mod cancel;
mod error;
mod outbox;
mod wait;

pub use ask::{AskError, Request};
pub use error::PublishError;
pub use tidings_actors::cluster::{CancelError, CancelOutcome, Cancelled};
pub use wait::{Position, WaitError};

/// Id and position of a stored event.
///
/// `T` is the text of the topic's name. Only [`Publisher::publish_raw`] needs a `String`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Published<T = &'static str> {
    /// Id of the event.
    pub id: EventId,
    /// Topic of the event.
    pub topic: T,
    /// Partition of the topic; 0 unless another broker stores it.
    pub partition: u32,
    /// Offset of the event in its topic, or in that partition.
    pub offset: Offset,
    /// Whether the topic had an event with this [id](Event::with_id) already, so that nothing was stored. The offset
    /// belongs to that event. In JSON, this is `"duplicate": true`, or absent.
    #[serde(rename = "duplicate", skip_serializing_if = "std::ops::Not::not")]
    pub is_duplicate: bool,
}

/// Id and time of an event that is published later.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Scheduled {
    /// Id of the event.
    pub id: EventId,
    /// When the event is published, in whole milliseconds.
    pub time: SystemTime,
    /// Whether an event with this [id](Event::with_id) was scheduled already, so that nothing was stored. The time
    /// belongs to that event.
    pub is_duplicate: bool,
}

/// An event without a Rust type.
#[derive(Clone, Copy, Debug, Default)]
pub struct RawEvent<'a> {
    /// Id of the event; by default a new id. Give an event that may be published twice the same id both times, so that
    /// it is stored once: see [`Event::with_id`].
    pub id: Option<&'a str>,
    /// Event type, such as `order.placed.v1`.
    pub event_type: &'a str,
    /// The ordering key. Events with the same key are handled in order.
    pub key: &'a str,
    /// Names and values.
    pub headers: &'a [(&'a str, &'a str)],
    /// The content. It is usually JSON, which the types of services can decode.
    pub payload: &'a [u8],
}

/// Publishes events of any type to the topic of their type.
///
/// Cheap to clone. All clones share one producer, so events get their offsets in the order of
/// publishing. A topic is created with its first event.
///
/// ```
/// # use tidings::prelude::*;
/// # #[derive(Event, Serialize, Deserialize)]
/// # #[event(topic = "orders", type = "order.placed.v1", key = id)]
/// # struct OrderPlaced { id: u64 }
/// # struct Shipping;
/// # impl Service for Shipping {
/// #     const NAME: &'static str = "shipping";
/// #     fn plan(plan: Plan<Self>) -> Plan<Self> { plan.on(Self::placed) }
/// # }
/// # impl Shipping { async fn placed(&mut self, _: OrderPlaced, _: &mut Cx) -> Handled { Ok(()) } }
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), PublishError> {
/// # let node = tidings::testkit::TestNode::start(|| Shipping).await;
/// # let publisher = node.publisher();
/// let published = publisher.publish(&OrderPlaced { id: 7 }).await?; // synced to disk by a majority of nodes
/// assert_eq!((published.topic, published.offset.get()), ("orders", 0));
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct Publisher {
    node: publish::RawPublisher,
    pub(crate) handle: ProcessHandle,
    /// The topic of each type. It has a read-write lock, because each publish reads it and only the first event of a
    /// type writes it.
    topics: Arc<RwLock<BTreeMap<TypeId, TopicId>>>,
    /// The types that it has written into rows of an outbox.
    announced: Arc<Mutex<BTreeMap<TypeId, Arc<OnceCell<()>>>>>,
    /// The publisher's name, for operators: the name of a service, or `http`.
    source: Arc<str>,
    /// Whether it belongs to the context of a worker.
    pub(crate) is_in_worker: bool,
}

tokio::task_local! {
    /// Set while a worker runs handlers, which can also have a publisher from outside their context.
    pub(crate) static IN_WORKER: ();
}

impl Publisher {
    pub(crate) fn new(handle: ProcessHandle, source: &str) -> Self {
        Self {
            node: handle.publisher(),
            handle,
            topics: Arc::default(),
            announced: Arc::default(),
            source: source.into(),
            is_in_worker: false,
        }
    }

    /// Whether a handler is the caller, which must not wait for other handlers.
    pub(crate) fn is_used_by_handler(&self) -> bool {
        self.is_in_worker || IN_WORKER.try_with(|()| ()).is_ok()
    }

    /// Publishes an event and waits until it is stored.
    ///
    /// Dropping the future after its first poll does not cancel the publish. An event
    /// [with an id](Event::with_id) can be published again after any error, and is stored once.
    ///
    /// # Errors
    /// - [`PublishError::Encode`] if the event cannot be encoded.
    /// - [`PublishError::TopicName`] or [`PublishError::Topic`] if its topic cannot be created.
    /// - [`PublishError::Node`] if it exceeds 1 MiB, its key 1 KiB or its headers 16 KiB, or if the
    ///   cluster does not confirm it in time.
    ///
    /// The event may still be stored if [`PublishError::retry`] returns `Unknown`. If a node knows why the cluster
    /// commits nothing, [`PublishError::Stall`] wraps the error.
    pub async fn publish<E: Event>(&self, event: &E) -> Result<Published, PublishError> {
        self.submit_erased(event).await?.await
    }

    /// Submits an event. Waits only for admission; the receipt resolves when the event is stored.
    ///
    /// Events submitted one after the other get their offsets in that order.
    ///
    /// # Errors
    /// The errors of [`publish`](Self::publish) that refuse the event, which is then not stored. A missing
    /// confirmation is an error of the receipt.
    pub async fn submit<E: Event>(&self, event: &E) -> Result<Receipt, PublishError> {
        self.submit_erased(event).await
    }

    async fn submit_erased(&self, event: &dyn Outgoing) -> Result<Receipt, PublishError> {
        let event_type = event.event_type();
        let topic = self.topic_of(&event_type).await?;
        let encoded = EncodedEvent::of(event)?;
        let time_ms = self.node.wall_ms();
        let id = self.id_or_new(event.id(), time_ms);
        let new = encoded.event(&id, time_ms);
        let receipt = self.node.submit(topic, &new, id.duplicate_check()).await?;
        encoded.put_back();
        Ok(Receipt {
            receipt,
            id,
            topic: event_type.topic,
            condition: Arc::clone(self.handle.condition()),
        })
    }

    /// Submits an event, or returns an error instead of waiting if the node is busy.
    ///
    /// # Errors
    /// The errors of [`submit`](Self::submit), and [`PublishError::Node`] if the memory for events that
    /// are not stored yet is full. The event is then not stored.
    pub async fn try_submit<E: Event>(&self, event: &E) -> Result<Receipt, PublishError> {
        let topic = self.topic_of(&EventType::of::<E>()).await?;
        let encoded = EncodedEvent::of(event)?;
        let time_ms = self.node.wall_ms();
        let id = self.id_or_new(event.chosen_id(), time_ms);
        let new = encoded.event(&id, time_ms);
        let receipt = self.node.try_submit(topic, &new, id.duplicate_check())?;
        encoded.put_back();
        Ok(Receipt { receipt, id, topic: E::TOPIC, condition: Arc::clone(self.handle.condition()) })
    }

    /// Stores an event that is published at `time`, or at once if that has passed.
    ///
    /// Restarts neither lose nor repeat it. `time` is compared with the time on which the nodes agree;
    /// for a delay, add it to [`ServiceContext::now`](crate::context::ServiceContext::now), which
    /// is that time. `tidings event scheduled` lists such events, and [`cancel`](Self::cancel)
    /// deletes them.
    ///
    /// An event [with an id](Event::with_id) is a duplicate only of another scheduled event, for as long
    /// as that event waits and for at least ten minutes. After a cancel, its id can be scheduled again.
    ///
    /// # Errors
    /// The errors of [`publish`](Self::publish), and [`PublishError::Node`] if the scheduled events of
    /// the topic have used up its quota of 4 GiB. The event may still be stored if [`PublishError::retry`] returns `Unknown`.
    pub async fn publish_at<E: Event>(
        &self,
        time: SystemTime,
        event: &E,
    ) -> Result<Scheduled, PublishError> {
        let topic = self.topic_of(&EventType::of::<E>()).await?;
        let encoded = EncodedEvent::of(event)?;
        let time_ms = wall_ms(time);
        let id = self.id_or_new(event.chosen_id(), time_ms.max(self.wall_ms()));
        let new = [encoded.event(&id, time_ms)];
        let duplicates = self.node.schedule(topic, &new, &[id.duplicate_check()]).await;
        let duplicate = duplicates.map_err(|error| self.explained(error))?.pop();
        encoded.put_back();
        let time_ms = duplicate.map_or(time_ms, |duplicate| duplicate.original);
        let time = SystemTime::UNIX_EPOCH + Duration::from_millis(time_ms);
        Ok(Scheduled { id, time, is_duplicate: duplicate.is_some() })
    }

    /// Deletes the scheduled event with this id from the topic of `E`, so that it is never published. The outcome is
    /// [`CancelOutcome::TooLate`] if no such event waits, for example because it was due. It is
    /// [`CancelOutcome::OutboxBehind`] if the event may still be in an outbox, where it cannot be cancelled.
    ///
    /// In an instance, it finds only the events that its credential has scheduled, and those that its services have
    /// emitted for later. A program that is a node has no credential, and finds the events of all publishers. If
    /// cells share the topic, it finds the event in any of them.
    ///
    /// # Errors
    /// [`PublishError::Topic`] if the credential may not publish to the topic, and [`PublishError::Node`] if no leader
    /// answers. The event may still be cancelled if [`PublishError::retry`] returns `Unknown`.
    pub async fn cancel<E: Event>(&self, id: &str) -> Result<Cancelled, PublishError> {
        let topic = self.topic_of(&EventType::of::<E>()).await?;
        let n_stored = self.node.cancel_scheduled(topic, id).await;
        let stored = Cancelled::of_scheduled(n_stored.map_err(|error| self.explained(error))?);
        let Ok(topic) = TopicName::new(E::TOPIC) else { return Ok(stored) };
        let request = CancelScheduled { topic, id: id.to_owned(), by: None };
        match self.handle.cluster().cancel_scheduled_elsewhere(request).await {
            Ok(elsewhere) => Cancelled::combine([Ok(stored), Ok(elsewhere)]),
            // The stored event is gone, but a row of an outbox may have the same id.
            Err(_) if stored.count > 0 => Ok(stored.with_outbox_behind(true)),
            Err(_) => Err(NodeError::Unknown.into()),
        }
    }

    /// Publishes all events or none, in order and with consecutive offsets. Duplicates are left out.
    ///
    /// If a broker stores the topic, each event is stored on its own, in order per key. After an
    /// error, some of them may already have been stored.
    ///
    /// # Errors
    /// The errors of [`publish`](Self::publish); the limit of 1 MiB applies to all events together.
    /// The events may still be stored if [`PublishError::retry`] returns `Unknown`.
    pub async fn publish_all<E: Event>(
        &self,
        events: &[E],
    ) -> Result<Vec<Published>, PublishError> {
        let topic = self.topic_of(&EventType::of::<E>()).await?;
        let time_ms = self.node.wall_ms();
        let mut encoded_events = Vec::with_capacity(events.len());
        let mut ids = Vec::with_capacity(events.len());
        for event in events {
            encoded_events.push(EncodedEvent::of(event)?);
            ids.push(self.id_or_new(event.chosen_id(), time_ms));
        }
        let mut new = Vec::with_capacity(events.len());
        let mut checks = Vec::with_capacity(events.len());
        for (encoded, id) in encoded_events.iter().zip(&ids) {
            new.push(encoded.event(id, time_ms));
            checks.push(id.duplicate_check());
        }
        let stored = self.node.publish_all(topic, &new, &checks).await;
        let stored = stored.map_err(|error| self.explained(error))?;
        let mut all = Vec::with_capacity(events.len());
        for (id, stored) in ids.into_iter().zip(stored) {
            all.push(published(id, E::TOPIC, stored));
        }
        Ok(all)
    }

    /// Publishes an event without a Rust type, such as one from another program, to any topic. It is not
    /// checked against a schema.
    ///
    /// ```no_run
    /// # use tidings::prelude::*;
    /// # async fn example(publisher: Publisher, body: Vec<u8>) -> Result<(), PublishError> {
    /// let event = RawEvent { event_type: "order.placed.v1", key: "customer-7", payload: &body, ..RawEvent::default() };
    /// publisher.publish_raw("orders", &event).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// The errors of [`publish`](Self::publish), and [`PublishError::Node`] if the id or the type is empty
    /// or too long.
    /// The event may still be stored if [`PublishError::retry`] returns `Unknown`.
    pub async fn publish_raw(
        &self,
        topic: &str,
        event: &RawEvent<'_>,
    ) -> Result<Published<String>, PublishError> {
        let name = topic_name(topic, event.event_type)?;
        let headers = headers::encode(event.headers.iter().copied())
            .map_err(tidings_core::error::PublishError::from)?;
        let time_ms = self.node.wall_ms();
        let id = self.id_or_new(event.id, time_ms);
        let event = NewEvent {
            id: id.as_str(),
            kind: event.event_type,
            key: event.key.as_bytes(),
            time_ms,
            headers: &headers,
            payload: event.payload,
        };
        event.check().map_err(tidings_core::error::PublishError::from)?;
        let topic = self.find_or_create(&name).await?;
        let stored = self.node.publish(topic, &event, id.duplicate_check()).await;
        let stored = stored.map_err(|error| self.explained(error))?;
        Ok(published(id, name.to_string(), stored))
    }

    fn id_or_new(&self, chosen: Option<&str>, time_ms: u64) -> EventId {
        chosen.map_or_else(|| self.new_id(time_ms), EventId::chosen)
    }

    /// A new id for an event of this time.
    fn new_id(&self, time_ms: u64) -> EventId {
        let mut text = [0; ID_BYTES];
        self.node.new_id(time_ms, &mut text);
        EventId::generated(text)
    }

    pub(crate) fn wall_ms(&self) -> u64 {
        self.node.wall_ms()
    }

    pub(crate) fn check_emission(
        &self,
        topic: TopicId,
        timing: EventTiming,
        emission: &Emission<'_>,
    ) -> Result<(), Refused> {
        self.node.check_emission(topic, timing, emission)
    }

    /// The topic of an event type. The first call creates the topic and registers the schema.
    pub(crate) async fn topic_of(&self, event_type: &EventType) -> Result<TopicId, PublishError> {
        if let Some(topic) = self.known_topic(event_type.id) {
            return Ok(topic);
        }
        let name = topic_name(event_type.topic, event_type.name)?;
        let id = self.find_or_create(&name).await?;
        self.handle.offer_schema(id, name, event_type.name, event_type.schema, &self.source);
        self.topics.write().insert(event_type.id, id);
        Ok(id)
    }

    fn known_topic(&self, event_type: TypeId) -> Option<TopicId> {
        let known = self.topics.read().get(&event_type).copied();
        // It may have been removed since, and then gets another id.
        known.filter(|&id| self.node.has_topic(id))
    }

    async fn find_or_create(&self, name: &TopicName) -> Result<TopicId, PublishError> {
        let id = match timeout(PUBLISH_TIMEOUT, self.try_create_topic(name)).await {
            Ok(created) => created,
            Err(_) => Err(CommandError::NotProposed),
        };
        let id = id.map_err(|source| {
            self.explained(PublishError::Topic { topic: name.to_string(), source })
        })?;
        self.node.add_publisher(id, &self.source);
        Ok(id)
    }

    /// Retries while there is no leader, for example right after a start. Creating a topic is
    /// idempotent.
    async fn try_create_topic(&self, name: &TopicName) -> Result<TopicId, CommandError> {
        loop {
            match Box::pin(self.handle.learn_cell()).await.and(self.node.topic(name).await) {
                Err(CommandError::NotProposed | CommandError::Unknown) => {
                    sleep(PUBLISH_REFUSED_PAUSE).await;
                }
                result => return result,
            }
        }
    }

    fn explained(&self, error: impl Into<PublishError>) -> PublishError {
        PublishError::explained(error, self.handle.condition())
    }
}

fn topic_name(topic: &str, event_type: &str) -> Result<TopicName, PublishError> {
    TopicName::new(topic).map_err(|source| {
        let event_type = event_type.to_owned();
        let topic = topic.to_owned();
        PublishError::TopicName { event_type, topic, source }
    })
}

/// A time in milliseconds since 1970; earlier ones are 1970.
pub(crate) fn wall_ms(time: SystemTime) -> u64 {
    time.duration_since(SystemTime::UNIX_EPOCH).map_or(0, millis)
}

/// Resolves when the submitted event is stored. Dropping it does not cancel the publish.
#[derive(Debug)]
#[must_use = "the event is stored only once its receipt resolves to `Ok`"]
pub struct Receipt {
    receipt: publish::RawReceipt,
    id: EventId,
    topic: &'static str,
    condition: Arc<Condition>,
}

impl Receipt {
    /// Id of the event.
    pub const fn id(&self) -> &EventId {
        &self.id
    }
}

impl Future for Receipt {
    type Output = Result<Published, PublishError>;

    fn poll(mut self: Pin<&mut Self>, ctx: &mut Context<'_>) -> Poll<Self::Output> {
        let result = Pin::new(&mut self.receipt).poll(ctx);
        result.map(|stored| match stored {
            Ok(stored) => Ok(published(self.id.clone(), self.topic, stored)),
            Err(error) => Err(PublishError::explained(error, &self.condition)),
        })
    }
}

fn published<T>(id: EventId, topic: T, stored: StoredEvent) -> Published<T> {
    let StoredEvent { position: EventPosition { partition, offset }, is_duplicate } = stored;
    Published { id, topic, partition, offset, is_duplicate }
}

/// Encoded key and content of an event. The thread's next event reuses the buffers.
#[derive(Default)]
pub(crate) struct EncodedEvent {
    kind: &'static str,
    key: String,
    headers: Vec<u8>,
    payload: Vec<u8>,
    /// The encoding of the copy that was decoded from the payload.
    read_back: Vec<u8>,
}

thread_local! {
    static SPARE: Cell<EncodedEvent> = const {
        Cell::new(EncodedEvent { kind: "",
            key: String::new(),
            headers: Vec::new(),
            payload: Vec::new(),
            read_back: Vec::new(),
        })
    };
}

/// The largest buffer that is kept for reuse.
const SPARE_BYTES_MAX: usize = 64 * 1024;

impl EncodedEvent {
    pub(crate) fn of(event: &dyn Outgoing) -> Result<Self, PublishError> {
        // If another event of this thread is still being submitted, this returns new buffers.
        let mut encoded = SPARE.take();
        let event_type = event.event_type().name;
        encoded.kind = event_type;
        encoded.key.clear();
        encoded.payload.clear();
        event.write_key(&mut encoded.key);
        let refused = |source| PublishError::Encode { event_type, source };
        event.write_payload(&mut encoded.payload).map_err(refused)?;
        encoded.check_read_back(event).map_err(refused)?;
        let pairs =
            event.header_pairs().iter().map(|(name, value)| (name.as_str(), value.as_str()));
        encoded.headers =
            headers::encode(pairs).map_err(tidings_core::error::PublishError::from)?;
        Ok(encoded)
    }

    /// Refuses a payload that its type decodes as another value, or not at all. That can depend on the value, as with
    /// a rare variant of an enum, so each event is checked.
    fn check_read_back(&mut self, event: &dyn Outgoing) -> Result<(), EncodeError> {
        self.read_back.clear();
        event.round_trip(&self.payload, &mut self.read_back)?;
        check_unchanged(&self.payload, &self.read_back)
    }

    pub(crate) fn event<'a>(&'a self, id: &'a EventId, time_ms: u64) -> NewEvent<'a> {
        NewEvent {
            id: id.as_str(),
            kind: self.kind,
            key: self.key.as_bytes(),
            time_ms,
            headers: &self.headers,
            payload: &self.payload,
        }
    }

    pub(crate) fn put_back(self) {
        if self.payload.capacity() <= SPARE_BYTES_MAX {
            SPARE.set(self);
        }
    }
}
