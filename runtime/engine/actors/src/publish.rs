//! Publishing: events are checked, admitted and encoded on the caller's thread.
//!
//! Each event is added to the open batch of its topic. The PubSub actor gets one message per batch,
//! and one completion wakes all futures of a batch.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::{fmt, slice};

use parking_lot::Mutex;
use tidings_core::Input;
use tidings_core::error::{BatchResult, PublishError};
use tidings_core::producer::{OpenBatches, refuse};
use tidings_core::stored::StoredEvent;
use tidings_types::backoff::Backoff;
use tidings_types::credential::Forbidden;
use tidings_types::disk_quota::Emission;
use tidings_types::duplicate::{Duplicate, DuplicateCheck};
use tidings_types::effect::{CommandReply, Refused};
use tidings_types::event::{EventTiming, ID_BYTES, IdMaker, NewEvent};
use tidings_types::id::{GroupId, ProducerId, Sequence, TopicId};
use tidings_types::layout::command::{Command, DeadLetter};
use tidings_types::layout::headers::with_publisher;
use tidings_types::layout::records::RecordsBuilder;
use tidings_types::leader_request::LeaderRequest;
use tidings_types::limits::{
    NODE_ADMITTED_BYTES_MAX, PUBLISH_REFUSED_PAUSE, PUBLISH_TIMEOUT, SECTION_BYTES_MAX,
};
use tidings_types::name::{CredentialName, TopicName};
use tidings_types::offset::EventPosition;
use tidings_types::seam::{Clock, SplitMix};
use tidings_types::sync::{ByteGate, Permit, Waiting, section_bytes};

use crate::catalog::Catalog;
use crate::cluster::{BoxFuture, Cluster};
use crate::error::CommandError;
use crate::messages::pubsub_client::PubSubClient;
use crate::messages::to_pubsub::{CommandResult, ToPubSub};
use crate::telemetry::spans::{self, OpenSpans, PublishSpans};

/// Publishes encoded events to the topics of the cluster.
///
/// Cheap to clone. All clones share one producer, so events get their offsets in the order of
/// publishing.
///
/// The log drops an event that is a duplicate by its [`DuplicateCheck`]; a broker that stores the topic
/// gets every event. If an event reuses an ID, the call fails with [`PublishError::IdInUse`]. `checks` has an item for
/// each event, or is empty if all ids are generated.
#[derive(Clone)]
pub struct RawPublisher {
    inner: Arc<Inner>,
}

struct Inner {
    pubsub: PubSubClient,
    cluster: Arc<dyn Cluster>,
    catalog: Arc<Catalog>,
    clock: Arc<dyn Clock>,
    batches: Arc<OpenBatches>,
    /// Stores some topics in place of the log.
    store: Option<Arc<dyn TopicStore>>,
    /// The credential of an instance.
    credential: Option<CredentialName>,
    /// Limits the bytes of events without a result.
    gate: ByteGate,
    ids: Mutex<IdMaker<SplitMix>>,
}

impl RawPublisher {
    pub(crate) fn new(
        pubsub: PubSubClient,
        cluster: Arc<dyn Cluster>,
        catalog: Arc<Catalog>,
        clock: Arc<dyn Clock>,
        batches: Arc<OpenBatches>,
        store: Option<Arc<dyn TopicStore>>,
        credential: Option<CredentialName>,
        seed: u64,
    ) -> Self {
        let gate = ByteGate::new(NODE_ADMITTED_BYTES_MAX);
        let ids = Mutex::new(IdMaker::new(SplitMix::new(seed)));
        Self {
            inner: Arc::new(Inner {
                pubsub,
                cluster,
                catalog,
                clock,
                batches,
                store,
                credential,
                gate,
                ids,
            }),
        }
    }

    pub(crate) fn topic_store(&self) -> Option<&dyn TopicStore> {
        self.inner.store.as_deref()
    }

    /// The id of a topic, which is created if it does not exist.
    ///
    /// # Errors
    /// If the topic is internal, or creating it fails.
    pub async fn topic(&self, name: &TopicName) -> Result<TopicId, CommandError> {
        self.topic_on_behalf_of(name, None).await
    }

    /// As [`Self::topic`], but a new topic counts towards the quota of a credential.
    ///
    /// # Errors
    /// If creating the topic fails.
    pub async fn topic_on_behalf_of(
        &self,
        name: &TopicName,
        credential: Option<&CredentialName>,
    ) -> Result<TopicId, CommandError> {
        Forbidden::check_public(name).map_err(Refused::from)?;
        if let Some(topic) = self.known_topic(name) {
            return Ok(topic);
        }
        let create =
            Command::CreateTopic { name: name.clone(), creator: None }.on_behalf_of(credential);
        match self.inner.pubsub.run(create).await? {
            CommandReply::Topic { topic, .. } => {
                self.inner.cluster.learn_topic(name, topic);
                Ok(topic)
            }
            _ => Err(CommandError::Unknown),
        }
    }

    /// The id of a topic, if this process knows its name.
    pub fn known_topic(&self, name: &TopicName) -> Option<TopicId> {
        self.inner.catalog.topics.id(name)
    }

    /// Whether this process knows of the topic.
    pub fn has_topic(&self, topic: TopicId) -> bool {
        self.inner.catalog.topics.contains(topic)
    }

    /// The name of a topic, if this process knows its id.
    pub fn topic_name(&self, topic: TopicId) -> Option<TopicName> {
        self.inner.catalog.topics.name(topic)
    }

    pub(crate) fn group_name(&self, group: GroupId) -> String {
        self.inner.catalog.groups.name_of(group)
    }

    /// Records, for operators, that a client publishes to a topic over HTTP.
    pub fn add_client(&self, topic: TopicId, name: Option<&str>) {
        self.inner.catalog.topics.add_client(topic, name);
    }

    /// Records, for operators, that a service publishes to a topic.
    pub fn add_publisher(&self, topic: TopicId, publisher: &str) {
        self.inner.catalog.topics.add_publisher(topic, publisher);
    }

    /// Publishes one event and returns its position once it is stored.
    ///
    /// Stored means written and synced to disk by a majority of nodes, or confirmed by the broker that
    /// stores the topic. Dropping the future after its first poll does not cancel the publish.
    ///
    /// # Errors
    /// The event may still be stored if [`PublishError::retry`] is
    /// [`RetryClass::Unknown`](tidings_types::retry::RetryClass::Unknown).
    pub async fn publish(
        &self,
        topic: TopicId,
        event: &NewEvent<'_>,
        check: DuplicateCheck,
    ) -> Result<StoredEvent, PublishError> {
        self.submit(topic, event, check).await?.await
    }

    /// Submits one event. Waits only for admission; the receipt resolves when the event is stored.
    ///
    /// Events submitted one after the other get their offsets in that order.
    ///
    /// # Errors
    /// The event is not stored.
    pub async fn submit(
        &self,
        topic: TopicId,
        event: &NewEvent<'_>,
        check: DuplicateCheck,
    ) -> Result<RawReceipt, PublishError> {
        event.check()?;
        let spans = self.start_spans(topic, slice::from_ref(event));
        let event = spans.traced_one(event);
        let permit = self.admit(event.encoded_bytes()).await;
        let pending = spans.open.record(self.push(topic, &[event], &[check], permit))?;
        Ok(RawReceipt { pending, spans: spans.open })
    }

    /// Submits one event, or returns [`PublishError::Busy`] instead of waiting for admission.
    ///
    /// # Errors
    /// The event is not stored.
    pub fn try_submit(
        &self,
        topic: TopicId,
        event: &NewEvent<'_>,
        check: DuplicateCheck,
    ) -> Result<RawReceipt, PublishError> {
        event.check()?;
        let spans = self.start_spans(topic, slice::from_ref(event));
        let event = spans.traced_one(event);
        let permit = self.inner.gate.try_acquire(event.encoded_bytes());
        let permit = spans.open.record(permit.ok_or(PublishError::Busy))?;
        let pending = spans.open.record(self.push(topic, &[event], &[check], permit))?;
        Ok(RawReceipt { pending, spans: spans.open })
    }

    /// Publishes all events or none, in order and with consecutive offsets except for duplicates. A
    /// broker that stores the topic may store some of them, and then the result is an error.
    ///
    /// # Panics
    /// If `events` is empty.
    ///
    /// # Errors
    /// The events may still be stored if [`PublishError::retry`] is
    /// [`RetryClass::Unknown`](tidings_types::retry::RetryClass::Unknown).
    pub async fn publish_all(
        &self,
        topic: TopicId,
        events: &[NewEvent<'_>],
        checks: &[DuplicateCheck],
    ) -> Result<Vec<StoredEvent>, PublishError> {
        let spans = self.start_spans(topic, events);
        let traced = spans.traced(events);
        spans.open.record(self.store_all(topic, traced.as_deref().unwrap_or(events), checks).await)
    }

    async fn store_all(
        &self,
        topic: TopicId,
        events: &[NewEvent<'_>],
        checks: &[DuplicateCheck],
    ) -> Result<Vec<StoredEvent>, PublishError> {
        let permit = self.admit(check_all(events)?).await;
        match self.push(topic, events, checks, permit)? {
            Pending::Log { idx, waiting } => {
                let batch = waiting.await?;
                let stored: Vec<_> =
                    (idx..).take(events.len()).map(|idx| batch.event(idx)).collect();
                check_accepted(&stored)?;
                Ok(stored)
            }
            Pending::Store(result) => Ok(result.await?.into_iter().map(Into::into).collect()),
        }
    }

    /// Stores events that are appended to the topic later, each at its
    /// [time](NewEvent::time_ms). All of them are stored, or none. Returns the duplicates.
    ///
    /// # Panics
    /// If `events` is empty.
    ///
    /// # Errors
    /// The events may still be stored if [`PublishError::retry`] is
    /// [`RetryClass::Unknown`](tidings_types::retry::RetryClass::Unknown).
    pub async fn schedule(
        &self,
        topic: TopicId,
        events: &[NewEvent<'_>],
        checks: &[DuplicateCheck],
    ) -> Result<Vec<Duplicate>, PublishError> {
        let spans = self.start_spans(topic, events);
        let traced = spans.traced(events);
        spans
            .open
            .record(self.store_for_later(topic, traced.as_deref().unwrap_or(events), checks).await)
    }

    async fn store_for_later(
        &self,
        topic: TopicId,
        events: &[NewEvent<'_>],
        checks: &[DuplicateCheck],
    ) -> Result<Vec<Duplicate>, PublishError> {
        assert!(!events.is_empty(), "there is an event to schedule");
        let named_headers = self.headers_with_credential(events);
        let named = named_headers.iter().zip(events);
        let named: Vec<_> = named.map(|(headers, event)| NewEvent { headers, ..*event }).collect();
        // An event at a limit has no capacity for the name.
        let events = if !named.is_empty() && check_all(&named).is_ok() { &named } else { events };
        let n_bytes = check_all(events)?;
        // Held until the events are stored.
        let _permit = self.admit(n_bytes).await;
        let mut records = RecordsBuilder::with_capacity(n_bytes);
        records.push_all(events, checks);
        records.mark_scheduled();
        let records = records.finish(topic, ProducerId::NONE, Sequence::new(0)).into();
        let check_capacity = || self.check_capacity(topic, EventTiming::Scheduled);
        match self.run_patiently(Command::Schedule { records }.into(), check_capacity).await {
            Ok(CommandReply::Scheduled(duplicates)) => {
                match duplicates.iter().find(|event| event.original == Duplicate::ID_IN_USE) {
                    Some(reused) => Err(PublishError::IdInUse { idx: reused.idx as usize }),
                    None => Ok(duplicates),
                }
            }
            Err(CommandError::Refused(refused)) => Err(refused.into()),
            Err(CommandError::NotProposed) => Err(PublishError::Unavailable),
            Ok(_) | Err(CommandError::Call(_) | CommandError::Unknown) => {
                Err(PublishError::Unknown)
            }
        }
    }

    /// The headers of each event with the name of this instance's credential, by which it can cancel the event. A node
    /// has no credential, and gets no headers.
    fn headers_with_credential(&self, events: &[NewEvent<'_>]) -> Vec<Vec<u8>> {
        let Some(credential) = &self.inner.credential else { return Vec::new() };
        events.iter().map(|it| with_publisher(it.headers, credential.as_str())).collect()
    }

    /// Deletes the scheduled events of a topic that have this id, and returns their number. An instance finds only the
    /// events of its credential.
    ///
    /// # Errors
    /// The events may still be cancelled if [`PublishError::retry`] is
    /// [`RetryClass::Unknown`](tidings_types::retry::RetryClass::Unknown).
    pub async fn cancel_scheduled(&self, topic: TopicId, id: &str) -> Result<u32, PublishError> {
        let id = id.to_owned();
        let cancel = LeaderRequest::CancelScheduled { topic, id, key: None, credential: None };
        match self.run_patiently(cancel, || Ok(())).await {
            Ok(CommandReply::Discarded(n_events)) => Ok(n_events),
            Err(CommandError::Refused(refused)) => Err(refused.into()),
            Err(CommandError::NotProposed) => Err(PublishError::Unavailable),
            Ok(_) | Err(CommandError::Call(_) | CommandError::Unknown) => {
                Err(PublishError::Unknown)
            }
        }
    }

    /// Repeats the request while the leader is busy, as the producer repeats a batch.
    /// `check` runs before each attempt.
    async fn run_patiently(
        &self,
        request: LeaderRequest,
        check: impl Fn() -> Result<(), Refused>,
    ) -> CommandResult {
        let deadline = self.inner.clock.now() + PUBLISH_TIMEOUT;
        let mut pauses = Backoff::new(PUBLISH_REFUSED_PAUSE, 16 * PUBLISH_REFUSED_PAUSE);
        loop {
            check()?;
            match self.inner.pubsub.run(request.clone()).await {
                Err(CommandError::NotProposed) if self.inner.clock.now() < deadline => {
                    tokio::time::sleep(pauses.next_delay()).await;
                }
                result => return result,
            }
        }
    }

    /// Checks that this topic takes further events now, or further scheduled events.
    ///
    /// # Errors
    /// If they have used up their quota or their disk quota.
    pub fn check_capacity(&self, topic: TopicId, timing: EventTiming) -> Result<(), Refused> {
        self.inner.catalog.topics.check_capacity(topic, timing, None)
    }

    /// As [`Self::check_capacity`], for the events of a handler, which may also use the burst allowance of their group.
    ///
    /// # Errors
    /// If they have used up their quota, or both their disk quota and the burst allowance.
    pub fn check_emission(
        &self,
        topic: TopicId,
        timing: EventTiming,
        emission: &Emission<'_>,
    ) -> Result<(), Refused> {
        self.inner.catalog.topics.check_capacity(topic, timing, Some(emission))
    }

    /// As [`Self::check_capacity`], for events that another cell has already accepted, which may exceed the disk quota.
    ///
    /// # Errors
    /// If the topic is far beyond its disk quota in this cell.
    pub fn check_arrival(&self, topic: TopicId) -> Result<(), Refused> {
        self.inner.catalog.topics.check_arrival(topic)
    }

    /// Writes a new id for an event of this wall time into the buffer.
    pub fn new_id<'b>(&self, time_ms: u64, buffer: &'b mut [u8; ID_BYTES]) -> &'b str {
        let mut ids = self.inner.ids.lock();
        ids.make(time_ms, buffer)
    }

    /// Wall time in milliseconds since 1970.
    pub fn wall_ms(&self) -> u64 {
        self.inner.clock.wall_ms()
    }

    /// Bytes of admitted events that have no result yet.
    pub(crate) fn admitted_bytes(&self) -> usize {
        self.inner.gate.n_held()
    }

    /// Starts the `publish` spans of events. An event that is copied from a broker was published before, and gets no
    /// further span.
    fn start_spans(&self, topic: TopicId, events: &[NewEvent<'_>]) -> PublishSpans {
        if !spans::is_enabled() || self.inner.catalog.topics.is_copy(topic) {
            return PublishSpans::default();
        }
        PublishSpans::start(|| self.topic_name(topic).map(String::from).unwrap_or_default(), events)
    }

    async fn admit(&self, n_bytes: usize) -> Permit {
        match self.inner.gate.try_acquire(n_bytes) {
            Some(permit) => permit,
            None => self.inner.gate.acquire(n_bytes).await,
        }
    }

    /// Encodes the events into the topic's open batch, and notifies the PubSub actor of a new
    /// batch.
    fn push(
        &self,
        topic: TopicId,
        events: &[NewEvent<'_>],
        checks: &[DuplicateCheck],
        permit: Permit,
    ) -> Result<Pending, PublishError> {
        if let Some(store) = &self.inner.store
            && let Some(name) = self.inner.catalog.topics.name(topic)
            && store.address_of(&name).is_some()
        {
            return store.publish(&name, events, checks, permit).map(Pending::Store);
        }
        // The state machine would refuse them too, but only after they have taken space in the log.
        self.check_capacity(topic, EventTiming::Immediate)?;
        let now = self.inner.clock.now();
        let batch = self.inner.batches.of(topic);
        let pushed = batch.push_all(events, checks, permit, now);
        let ready = ToPubSub::Input(Input::BatchReady(topic));
        if pushed.must_kick && self.inner.pubsub.address.send(ready).is_err() {
            // Without the actor nothing is sent any more. Other callers may have joined the batch
            // and rely on this notification, so the batch is refused for all of them.
            refuse(&batch);
            return Err(PublishError::Stopping);
        }
        Ok(Pending::Log { idx: pushed.idx, waiting: pushed.cell.wait() })
    }
}

/// Checks the events of one request, and returns their size.
fn check_all(events: &[NewEvent<'_>]) -> Result<usize, PublishError> {
    for event in events {
        event.check()?;
    }
    let n_bytes = section_bytes(events);
    if n_bytes > SECTION_BYTES_MAX { Err(PublishError::TooLarge { n_bytes }) } else { Ok(n_bytes) }
}

/// Checks that the log has rejected no event of one publish.
fn check_accepted(stored: &[StoredEvent]) -> Result<(), PublishError> {
    for (idx, event) in stored.iter().enumerate() {
        match event.position.offset.get() {
            Duplicate::REFUSED => return Err(Refused::TooManyOpenRequests.into()),
            Duplicate::ID_IN_USE => return Err(PublishError::IdInUse { idx }),
            _ => {}
        }
    }
    Ok(())
}

impl fmt::Debug for RawPublisher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RawPublisher").finish_non_exhaustive()
    }
}

/// Resolves when the submitted event is stored. Dropping it does not cancel the publish.
#[must_use = "the event is stored only once its receipt resolves to `Ok`"]
pub struct RawReceipt {
    pending: Pending,
    spans: OpenSpans,
}

enum Pending {
    Log { idx: u32, waiting: Waiting<BatchResult> },
    Store(StoreReceipt),
}

impl fmt::Debug for RawReceipt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RawReceipt").finish_non_exhaustive()
    }
}

impl Future for RawReceipt {
    type Output = Result<StoredEvent, PublishError>;

    fn poll(mut self: Pin<&mut Self>, ctx: &mut Context<'_>) -> Poll<Self::Output> {
        let stored = match &mut self.pending {
            Pending::Log { idx, waiting } => {
                ready!(Pin::new(waiting).poll(ctx)).and_then(|batch| {
                    let stored = batch.event(*idx);
                    check_accepted(&[stored])?;
                    Ok(stored)
                })
            }
            Pending::Store(result) => ready!(Pin::new(result).poll(ctx)).and_then(|positions| {
                positions.first().map(|&position| position.into()).ok_or(PublishError::Unknown)
            }),
        };
        Poll::Ready(self.spans.record(stored))
    }
}

/// The result of publishing a batch: a position for each event, in order.
pub type Published = Result<Vec<EventPosition>, PublishError>;

/// Resolves when the store has confirmed a batch, or has not done so in time. Dropping it does not cancel
/// the publish.
pub type StoreReceipt = BoxFuture<'static, Published>;

/// The interface to a system that stores some topics in place of the log. `tidings-bridges` implements it.
///
/// ```text
///   publish ──▶ store ──▶ a copy of the topic in the log, for each group ──▶ workers
///   handler emits ──▶ the topic in the log ──▶ store
/// ```
///
/// The store fills the [copies](tidings_types::name::TopicName::is_copy) with services of its own, and gives
/// each service that reads one an [`EventSource`](crate::service::EventSource). The node delivers the
/// events of a copy like all others.
pub trait TopicStore: fmt::Debug + Send + Sync {
    /// The address at which the topic is stored; `None` if the log stores it.
    fn address_of(&self, topic: &TopicName) -> Option<&str>;

    /// Begins to store events of a topic that has an [address](Self::address_of). The permit is held
    /// until they have a result. A store that drops duplicates must keep the events that `checks` tell apart.
    ///
    /// # Errors
    /// No event is stored.
    fn publish(
        &self,
        topic: &TopicName,
        events: &[NewEvent<'_>],
        checks: &[DuplicateCheck],
        permit: Permit,
    ) -> Result<StoreReceipt, PublishError>;

    /// Runs before an operator gives up an event. If the store has the event, it gets the dead letter too, as it
    /// would from a worker.
    fn give_up<'a>(
        &'a self,
        forced: &'a DeadLetter,
        publisher: &'a RawPublisher,
    ) -> BoxFuture<'a, Result<(), CommandError>>;

    /// Finishes the events that have started, and leaves all others to other processes.
    fn hand_over(&self) -> BoxFuture<'_, ()>;
}
