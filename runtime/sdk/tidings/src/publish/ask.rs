//! Requests: events whose publisher waits for the reply of one service.

use std::sync::Arc;
use std::time::Duration;

use serde::de::DeserializeOwned;
use thiserror::Error;
use tidings_actors::process::waits::StoredRequest;
use tidings_core::Leader;
use tidings_core::error::PublishError as NodeError;
use tidings_types::answer::Answer;
use tidings_types::duplicate::DuplicateCheck;
use tidings_types::effect::Refused;
use tidings_types::layout::headers::ReplyAddress;
use tidings_types::limits::PUBLISH_TIMEOUT;
use tidings_types::name::{CredentialName, GroupName, TopicName};
use tidings_types::offset::Offset;
use tokio::time::sleep;

use super::{EncodedEvent, PublishError, Publisher, topic_name};
use crate::codec::{DecodeError, Json};
use crate::event::{Event, EventId, WithHeaders, WithId};
use crate::outgoing::Outgoing;

/// How long a service that starts for the first time gets to subscribe.
const SUBSCRIBE_WAIT_MAX: Duration = Duration::from_secs(1);
const SUBSCRIBE_CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// The pause before retrying a request that exceeded its quota. Callers over HTTP are told the same.
const CAPACITY_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// An event whose handler returns a reply, so that a [publisher](Publisher::ask) or
/// [another handler](crate::cx::StateCx::ask) can ask with it. The option `reply` of the derive implements it.
///
/// ```
/// # use tidings::prelude::*;
/// #[derive(Event, Serialize, Deserialize)]
/// #[event(topic = "rooms", type = "room.requested.v1", key = room, reply = bool)]
/// struct RoomRequested { room: u32 }
///
/// # struct Booking;
/// # impl Booking {
/// async fn requested(&mut self, is_booked: &mut bool, _: RoomRequested, _: &mut Cx) -> Handled<bool> {
///     let was_free = !*is_booked;
///     *is_booked = true;
///     Ok(was_free)
/// }
/// # }
/// # impl Stateful for Booking { type State = bool; }
/// # fn plan(plan: Plan<Booking>) -> Plan<Booking> { plan.on(Booking::requested) }
/// ```
///
/// The reply is committed together with the ack, so to reject a request, return a value that says so. The reply is
/// encoded only if somebody asked the handler's service. The event then becomes a dead letter if the reply cannot be
/// encoded as JSON, or exceeds 64 KiB. A handler can also [reply later](crate::reply).
#[diagnostic::on_unimplemented(
    message = "`{Self}` has no reply type",
    note = "add `reply = Type` to its `#[event(…)]`"
)]
pub trait Request: Event {}

impl<R: Request> Request for WithId<R> {}

impl<R: Request> Request for WithHeaders<R> {}

/// Why [`Publisher::ask`] did not return a reply. If the error has an `id`, the event is stored.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum AskError {
    /// A handler called `ask` or `wait_for_reply`. Nothing was published.
    #[error(
        "a handler cannot ask {service}: two services waiting for each other would deadlock; use `cx.ask`, whose answer returns as an event"
    )]
    AskedByHandler {
        /// The service that was asked.
        service: String,
    },
    /// The service does not exist, or does not subscribe to the topic. Nothing was published.
    #[error("no service {service} reads the topic {topic}; nothing was stored")]
    NotSubscribed {
        /// The service that was asked.
        service: String,
        /// Topic of the event.
        topic: &'static str,
    },
    /// An external broker stores the topic, and cannot commit a reply with an ack. Nothing was published.
    #[error(
        "{service} cannot reply, because a broker stores the topic {topic}; nothing was stored"
    )]
    AtBroker {
        /// The service that was asked.
        service: String,
        /// Topic of the event.
        topic: &'static str,
    },
    /// This credential's quota for open requests stayed full until the timeout. Nothing was published, and a retry may
    /// succeed.
    #[error("{service} cannot be asked: {}", Refused::TooManyOpenRequests)]
    TooManyOpenRequests {
        /// The service that was asked.
        service: String,
    },
    /// The event could not be published. [`PublishError::retry`] tells whether it may have been stored.
    #[error(transparent)]
    Publish(#[from] PublishError),
    /// The wait timed out, but the event will still be handled. Use [`Publisher::wait_for_reply`] to wait longer.
    #[error(
        "the event {id} is stored at offset {offset}, but {service} did not answer within {timeout:?}"
    )]
    Timeout {
        /// The service that was asked.
        service: String,
        /// ID of the stored event.
        id: EventId,
        /// Offset of the stored event.
        offset: Offset,
        /// The caller's timeout.
        timeout: Duration,
    },
    /// The handler only observes the request, or skipped the event, or the service has no handler for its type.
    #[error("{service} settled the event {id} without a reply")]
    NoReply {
        /// The service that was asked.
        service: String,
        /// ID of the stored event.
        id: EventId,
    },
    /// The event was dead-lettered.
    #[error("{service} dead-lettered the event {id}: {message}")]
    DeadLetter {
        /// The service that was asked.
        service: String,
        /// ID of the stored event.
        id: EventId,
        /// The handler's last error.
        message: String,
    },
    /// The handler took a [ticket](crate::reply::Ticket), and nobody answered it before its deadline.
    #[error("{service} deferred its reply to the event {id}, and the ticket expired")]
    Expired {
        /// The service that was asked.
        service: String,
        /// ID of the stored event.
        id: EventId,
    },
    /// The workflow run that the event started or signalled failed.
    #[error("the event {id} failed in {service}: {message}")]
    Failed {
        /// The service that was asked.
        service: String,
        /// ID of the stored event.
        id: EventId,
        /// The error text, truncated to 512 bytes.
        message: String,
    },
    /// The event, or the workflow run that it started, was cancelled.
    #[error("the event {id} was cancelled in {service}")]
    Cancelled {
        /// The service that was asked.
        service: String,
        /// ID of the stored event.
        id: EventId,
    },
    /// The cluster has no answer for this caller, and will not get one.
    #[error(
        "the event {id} is stored, but its answer is no longer kept, {service} has left the topic, or the first \
         event with this ID was not a request from this caller to that service"
    )]
    Unavailable {
        /// The service that was asked.
        service: String,
        /// ID of the stored event.
        id: EventId,
    },
    /// The handler succeeded, but its reply is not a valid [`Event::Reply`].
    #[error("the reply of {service} to the event {id}: {source}")]
    Undecodable {
        /// The service that was asked.
        service: String,
        /// ID of the stored event.
        id: EventId,
        /// The codec's error.
        source: DecodeError,
    },
}

/// A reply before it is decoded.
struct RawReply {
    service: String,
    id: EventId,
    json: Arc<str>,
}

impl RawReply {
    fn decode<T: DeserializeOwned>(self) -> Result<T, AskError> {
        let Self { service, id, json } = self;
        Json::decode(json.as_bytes()).map_err(|source| AskError::Undecodable {
            service,
            id,
            source,
        })
    }
}

impl Publisher {
    /// Publishes an event, and returns the [reply](Request) of the service with this
    /// [`NAME`](crate::service::Service::NAME). The reply is committed together with the handler's ack, state and
    /// emitted events.
    ///
    /// ```no_run
    /// # use tidings::prelude::*;
    /// # #[derive(Event, Serialize, Deserialize)]
    /// # #[event(topic = "rooms", type = "room.requested.v1", key = room, reply = bool)]
    /// # struct RoomRequested { room: u32 }
    /// # async fn example(publisher: Publisher) -> Result<(), AskError> {
    /// let request = RoomRequested { room: 7 }.with_id("click-81");
    /// let is_booked = publisher.ask("booking", &request, 2.secs()).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// A repeated request [with the same ID](Event::with_id) is not handled again, and gets the same answer for ten
    /// minutes after that answer was given. See `docs/recipes/replies.md` for the limits. `timeout` covers waiting for
    /// open-request quota and then for the reply, but not the publish itself. A
    /// [broadcast](crate::plan::Plan::broadcast) service is asked in this process.
    ///
    /// # Errors
    /// See [`AskError`]. After [`AskError::Timeout`], the event is stored and will still be handled.
    pub async fn ask<R: Request>(
        &self,
        service: &str,
        request: &R,
        timeout: Duration,
    ) -> Result<R::Reply, AskError> {
        self.ask_erased(service, request, timeout).await?.decode()
    }

    async fn ask_erased(
        &self,
        service: &str,
        request: &dyn Outgoing,
        timeout: Duration,
    ) -> Result<RawReply, AskError> {
        let mut time_left = timeout;
        loop {
            match self.ask_once(service, request, time_left).await {
                Err(AskError::TooManyOpenRequests { .. })
                    if time_left > CAPACITY_CHECK_INTERVAL => {}
                asked => return asked,
            }
            sleep(CAPACITY_CHECK_INTERVAL).await;
            time_left -= CAPACITY_CHECK_INTERVAL;
        }
    }

    async fn ask_once(
        &self,
        service: &str,
        request: &dyn Outgoing,
        timeout: Duration,
    ) -> Result<RawReply, AskError> {
        let event_type = request.event_type();
        let service = service.to_owned();
        if self.is_used_by_handler() {
            return Err(AskError::AskedByHandler { service });
        }
        let topic = topic_name(event_type.topic, event_type.name)?;
        if self.handle.topic_store().is_some_and(|store| store.address_of(&topic).is_some()) {
            return Err(AskError::AtBroker { service, topic: event_type.topic });
        }
        let topic_id = self.topic_of(&event_type).await?;
        let Some(asked) = self.find_reader(&service, &topic).await? else {
            return Err(AskError::NotSubscribed { service, topic: event_type.topic });
        };

        let caller = self.handle.own_credential();
        let time_ms = self.agreed_wall_ms().await?;
        let caller = caller.map(CredentialName::as_str);
        let address = ReplyAddress { group: asked.as_str(), caller, asked_ms: time_ms, ask: None };
        let mut encoded = EncodedEvent::of(request)?;
        encoded.headers = address.before(&encoded.headers);
        let id = self.id_or_new(request.id(), time_ms);
        let event = encoded.event(&id, time_ms);
        // A new id is remembered too, because the caller may repeat the request with it.
        let stored = self.node.publish(topic_id, &event, DuplicateCheck::Id).await;
        encoded.put_back();
        if matches!(stored, Err(NodeError::Refused(Refused::TooManyOpenRequests))) {
            return Err(AskError::TooManyOpenRequests { service });
        }
        let offset = stored.map_err(|error| self.failed(error, &id))?.position.offset;
        let request = StoredRequest { group: asked, topic, offset, id: id.as_str() };
        self.reply_to(request, service, id.clone(), timeout).await
    }

    /// Waits for the reply to a stored request of type `R`, without publishing anything. `id` and `offset` come from
    /// [`AskError::Timeout`], and also work in another process with the same credential.
    ///
    /// ```no_run
    /// # use tidings::prelude::*;
    /// # #[derive(Event, Serialize, Deserialize)]
    /// # #[event(topic = "rooms", type = "room.requested.v1", key = room, reply = bool)]
    /// # struct RoomRequested { room: u32 }
    /// # async fn example(publisher: Publisher) -> Result<(), AskError> {
    /// let is_booked = match publisher.ask("booking", &RoomRequested { room: 7 }, 2.secs()).await {
    ///     Err(AskError::Timeout { id, offset, .. }) => {
    ///         publisher.wait_for_reply::<RoomRequested>("booking", id.as_str(), offset, 1.hours()).await?
    ///     }
    ///     answered => answered?,
    /// };
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// The same errors as [`ask`](Self::ask) for a stored event. [`AskError::Unavailable`] if the answer is no longer
    /// kept, or if another event has this offset.
    pub async fn wait_for_reply<R: Request>(
        &self,
        service: &str,
        id: &str,
        offset: Offset,
        timeout: Duration,
    ) -> Result<R::Reply, AskError> {
        if self.is_used_by_handler() {
            return Err(AskError::AskedByHandler { service: service.to_owned() });
        }
        let topic = topic_name(R::TOPIC, R::TYPE)?;
        let Ok(name) = GroupName::new(service) else {
            return Err(AskError::NotSubscribed { service: service.to_owned(), topic: R::TOPIC });
        };
        let request = StoredRequest { group: self.handle.group_of(&name), topic, offset, id };
        self.reply_to(request, service.to_owned(), EventId::chosen(id), timeout).await?.decode()
    }

    /// Waits for the reply to a stored request. `service` and `id` are for the errors.
    async fn reply_to(
        &self,
        request: StoredRequest<'_>,
        service: String,
        id: EventId,
        timeout: Duration,
    ) -> Result<RawReply, AskError> {
        let offset = request.offset;
        match self.handle.wait_for_answer(request, self.handle.own_credential(), timeout).await {
            Some(Answer::Replied(json)) => Ok(RawReply { service, id, json }),
            Some(Answer::NoReply) => Err(AskError::NoReply { service, id }),
            Some(Answer::DeadLetter(message)) => {
                Err(AskError::DeadLetter { service, id, message: message.to_string() })
            }
            Some(Answer::Failed(message)) => {
                Err(AskError::Failed { service, id, message: message.to_string() })
            }
            Some(Answer::Expired) => Err(AskError::Expired { service, id }),
            Some(Answer::Cancelled) => Err(AskError::Cancelled { service, id }),
            Some(Answer::Unavailable) => Err(AskError::Unavailable { service, id }),
            None => Err(AskError::Timeout { service, id, offset, timeout }),
        }
    }

    /// The wall time, once this process has reached the leader. Before that, it cannot know whether its own clock is
    /// right, and the deadline of a ticket counts from the time of its request.
    async fn agreed_wall_ms(&self) -> Result<u64, PublishError> {
        let began = self.handle.now();
        while self.handle.condition().leader() == Leader::Unknown {
            if self.handle.now() - began >= PUBLISH_TIMEOUT {
                return Err(self.explained(NodeError::Unavailable));
            }
            sleep(SUBSCRIBE_CHECK_INTERVAL).await;
        }
        Ok(self.wall_ms())
    }

    /// A service's consumer group, if it reads the topic.
    async fn find_reader(
        &self,
        service: &str,
        topic: &TopicName,
    ) -> Result<Option<GroupName>, PublishError> {
        let Ok(service) = GroupName::new(service) else { return Ok(None) };
        let began = self.handle.now();
        loop {
            let group = self.handle.group_of(&service);
            match self.handle.is_subscribed(&group, topic).await {
                Ok(true) => return Ok(Some(group)),
                Ok(false) if self.handle.now() - began >= SUBSCRIBE_WAIT_MAX => return Ok(None),
                Err(_) if self.handle.now() - began >= PUBLISH_TIMEOUT => {
                    return Err(self.explained(NodeError::Unavailable));
                }
                _ => sleep(SUBSCRIBE_CHECK_INTERVAL).await,
            }
        }
    }
}
