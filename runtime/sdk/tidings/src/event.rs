//! Event types: each has a topic, a wire name and an ordering key.

use std::any::TypeId;
use std::fmt::{self, Display};

use serde::de::DeserializeOwned;
use serde::{Serialize, Serializer};
use tidings_types::duplicate::DuplicateCheck;
use tidings_types::event::ID_BYTES;

use crate::codec::{DecodeError, EncodeError};

/// An event type that services publish and handle.
///
/// Derive it: `#[derive(Event)]` with `#[event(topic = "…", type = "…", key = field)]`. Topic and
/// key belong to the type, because the order of events is fixed when they are published: a
/// subscriber cannot repair a wrong key.
///
/// ```
/// # use tidings::prelude::*;
/// #[derive(Event, Serialize, Deserialize)]
/// #[event(topic = "orders", type = "order.placed.v1", key = customer)]
/// struct OrderPlaced {
///     customer: String,
///     cents: u64,
/// }
///
/// let order = OrderPlaced { customer: "ada".to_owned(), cents: 950 };
/// assert_eq!((OrderPlaced::TOPIC, OrderPlaced::TYPE), ("orders", "order.placed.v1"));
/// assert_eq!(order.key().to_string(), "ada");
/// ```
///
/// With `key = (seller, order)`, the key has [several fields](crate::key::CompositeKey). An event can be up to 1 MiB,
/// and its key up to 1 KiB.
///
/// A derived type is stored as JSON. Publishing and emitting reject a value that JSON cannot represent, such as NaN:
/// see [`Json::encode`](crate::codec::Json::encode). They also reject an event that its own type cannot decode, or
/// decodes as another value. For example, serde writes a `u128` or a map with integer keys inside a
/// `#[serde(tag = "…")]` enum, but cannot read it.
///
/// In a manual implementation, `decode` must read what `encode` wrote, and events whose order matters must have equal
/// keys. An event that is not a request has `type Reply = ();`.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not an event",
    label = "this type has no topic, type name and key",
    note = "add `#[derive(Event)]` with `#[event(topic = \"…\", type = \"….v1\", key = field)]`",
    note = "only handlers take `Timer`, `Tick` and `AnyEvent`; to pass on any content, publish a `RawEvent`"
)]
pub trait Event: Sized + Send + Sync + 'static {
    /// The type that its handler returns, from `#[event(reply = Type)]`. It is `()` unless the event is a
    /// [`Request`](crate::publish::Request).
    type Reply: Serialize + DeserializeOwned + Send + 'static;

    /// Whether the type is a [`Request`](crate::publish::Request). It matters only if its reply is `()`: a request
    /// then gets the reply `null`, and any other event gets none.
    const IS_REQUEST: bool = false;
    /// Whether events of this type never have a key. Such a type cannot start or signal a workflow.
    const IS_UNORDERED: bool = false;
    /// Topic to which events of this type are published.
    const TOPIC: &'static str;
    /// Wire name of the type, with its version: `user.signed_up.v1`.
    ///
    /// A service that handles only `user.signed_up.v1` dead-letters `user.signed_up.v2` events. It ignores events of
    /// types that it does not handle in any version. Such an event goes to another process instead, or waits, if
    /// another version of the service handles its type: see [`Plan::ignore`](crate::plan::Plan::ignore).
    const TYPE: &'static str;
    /// The wire names that its values can have: [`TYPE`](Self::TYPE), followed by those of an enum's other variants.
    const TYPES: &'static [&'static str] = &[Self::TYPE];
    /// The previous version, from `#[event(upgrades = Previous)]`. A handler of this type also receives events of that
    /// type, through [`upgrade`](Self::upgrade).
    const UPGRADES: Option<fn() -> EventType> = None;

    /// The event type of this value, which in an enum depends on the variant.
    fn type_of(&self) -> EventType {
        EventType::of::<Self>()
    }

    /// The event type of the variant with this index.
    #[doc(hidden)]
    fn variant_type(_idx: u32) -> EventType {
        EventType::of::<Self>()
    }

    /// Ordering key. Events with equal keys are handled in the order in which they were published.
    /// An event with an empty key is unordered.
    fn key(&self) -> impl Display;

    /// Appends the encoded payload to `target`.
    ///
    /// # Errors
    /// An [`EncodeError`] if the payload cannot be encoded. The event is then not published.
    fn encode(&self, target: &mut Vec<u8>) -> Result<(), EncodeError>;

    /// Decodes the payload.
    ///
    /// # Errors
    /// A [`DecodeError`] if the bytes are not a valid payload for this type. The event is then not retried.
    fn decode(payload: &[u8]) -> Result<Self, DecodeError>;

    /// Decodes the payload of an earlier version, which has the wire name `event_type`.
    ///
    /// # Errors
    /// As [`decode`](Self::decode).
    fn upgrade(event_type: &str, _payload: &[u8]) -> Result<Self, DecodeError> {
        Err(DecodeError::new(format_args!("{} does not upgrade {event_type}", Self::TYPE)))
    }

    /// The value that a handler receives for a tombstone: an event without a payload, which deletes its key in Kafka.
    /// By default there is none, and tombstones are skipped. A handler of `Option<E>` gets `None`.
    fn tombstone() -> Option<Self> {
        None
    }

    /// The [JSON Schema](https://json-schema.org) of the payload, as a string. A derived type has one if it implements
    /// [`JsonSchema`](schemars::JsonSchema).
    ///
    /// A service registers the schemas of the types that it handles when it starts, and the schema of a type that it
    /// publishes with its first event. Nodes then reject invalid events from HTTP clients and bridges.
    /// `docs/reference/events.md` has the rules.
    fn schema() -> Option<String> {
        None
    }

    /// Adds a header, which is stored with the event when it is published or emitted.
    ///
    /// ```
    /// # use tidings::prelude::*;
    /// # #[derive(Event, Serialize, Deserialize)]
    /// # #[event(topic = "orders", type = "order.placed.v1", key = id)]
    /// # struct OrderPlaced { id: u64 }
    /// let event = OrderPlaced { id: 7 }.with_header("tenant", "acme").with_header("channel", "web");
    /// assert_eq!(event.headers().len(), 2);
    /// ```
    ///
    /// An event's headers can total 16 KiB, including four bytes of overhead per header. Publishing rejects an event
    /// that exceeds this.
    fn with_header(self, name: impl Into<String>, value: impl Into<String>) -> WithHeaders<Self> {
        let headers = self.headers().to_vec();
        WithHeaders { event: self, headers }.with_header(name, value)
    }

    /// Names and values of the headers to publish with the event. A handler reads the headers of its
    /// event with [`cx.header`](crate::metadata::Metadata::header) instead.
    fn headers(&self) -> &[(String, String)] {
        &[]
    }

    /// Sets your own event ID instead of a generated one, which makes publishing idempotent.
    ///
    /// ```
    /// # use tidings::prelude::*;
    /// # #[derive(Event, Serialize, Deserialize)]
    /// # #[event(topic = "orders", type = "order.placed.v1", key = id)]
    /// # struct OrderPlaced { id: u64 }
    /// # async fn example(publisher: Publisher) -> Result<(), PublishError> {
    /// let event = OrderPlaced { id: 7 }.with_id("order-7-placed");
    /// let first = publisher.publish(&event).await?;
    /// let again = publisher.publish(&event).await?;
    /// assert!(again.is_duplicate && again.offset == first.offset);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// An event with the same ID, type and key as a recent one in its topic is a duplicate, whatever its payload. With
    /// another type or key, publishing fails with [`PublishError::IdInUse`](crate::publish::PublishError::IdInUse). A
    /// topic remembers an ID for ten minutes, unless the cluster receives more than 10,000 IDs per second. Each
    /// `source` header has its own IDs. An emitted event's source is its service, and it is dropped if it is a
    /// duplicate. Topics in an external broker are not deduplicated.
    ///
    /// An ID must be 1 to 255 visible ASCII characters. Publishing rejects any other ID.
    fn with_id(self, id: impl Display) -> WithId<Self> {
        WithId { event: self, id: id.to_string() }
    }

    /// The ID to publish the event with; `None` for a generated ID. A handler reads the ID of its event
    /// with [`cx.event_id`](crate::metadata::Metadata::event_id) instead.
    fn chosen_id(&self) -> Option<&str> {
        None
    }
}

/// The type-level parts of an [`Event`], which are available without a value.
#[derive(Clone, Copy, Debug)]
pub struct EventType {
    pub(crate) id: TypeId,
    pub(crate) topic: &'static str,
    pub(crate) name: &'static str,
    pub(crate) schema: fn() -> Option<String>,
    pub(crate) upgrades: Option<fn() -> Self>,
}

impl EventType {
    /// Describes the type `E`.
    pub fn of<E: Event>() -> Self {
        Self {
            id: TypeId::of::<E>(),
            topic: E::TOPIC,
            name: E::TYPE,
            schema: E::schema,
            upgrades: E::UPGRADES,
        }
    }

    /// Describes a type that tidings defines itself, which has no schema and no earlier version.
    pub(crate) fn built_in<T: 'static>(topic: &'static str, name: &'static str) -> Self {
        Self { id: TypeId::of::<T>(), topic, name, schema: || None, upgrades: None }
    }

    /// This type and the types that it upgrades, the newest first. It does not end if they form a cycle.
    pub(crate) fn versions(self) -> impl Iterator<Item = Self> {
        std::iter::successors(Some(self), |newer| newer.upgrades.map(|previous| previous()))
    }

    /// The same Rust type with another wire name.
    pub(crate) const fn named(self, name: &'static str) -> Self {
        Self { name, ..self }
    }
}

/// Decodes a payload with the wire name `event_type`, which is the type `E` or a type that `E` upgrades.
///
/// # Errors
/// As [`Event::decode`].
pub fn decode_as<E: Event>(event_type: &str, payload: &[u8]) -> Result<E, DecodeError> {
    if event_type == E::TYPE { E::decode(payload) } else { E::upgrade(event_type, payload) }
}

/// The argument of a handler that also wants the [tombstones](Event::tombstone) of a type. The deleted key is
/// [`cx.key()`](crate::metadata::Metadata::key).
#[diagnostic::do_not_recommend]
impl<E: Event> Event for Option<E> {
    type Reply = E::Reply;

    const IS_REQUEST: bool = E::IS_REQUEST;
    const TOPIC: &'static str = E::TOPIC;
    const TYPE: &'static str = E::TYPE;
    const TYPES: &'static [&'static str] = E::TYPES;
    const UPGRADES: Option<fn() -> EventType> = E::UPGRADES;

    fn type_of(&self) -> EventType {
        self.as_ref().map_or_else(EventType::of::<E>, E::type_of)
    }

    fn key(&self) -> impl Display {
        self.as_ref().map(|event| event.key().to_string()).unwrap_or_default()
    }

    fn encode(&self, target: &mut Vec<u8>) -> Result<(), EncodeError> {
        let no_key = || EncodeError::new("`None` has no key; publish a tombstone as a `RawEvent`");
        self.as_ref().ok_or_else(no_key)?.encode(target)
    }

    fn decode(payload: &[u8]) -> Result<Self, DecodeError> {
        E::decode(payload).map(Some)
    }

    fn upgrade(event_type: &str, payload: &[u8]) -> Result<Self, DecodeError> {
        E::upgrade(event_type, payload).map(Some)
    }

    fn tombstone() -> Option<Self> {
        Some(None)
    }

    fn schema() -> Option<String> {
        E::schema()
    }

    fn headers(&self) -> &[(String, String)] {
        self.as_ref().map(E::headers).unwrap_or_default()
    }

    fn chosen_id(&self) -> Option<&str> {
        self.as_ref()?.chosen_id()
    }
}

/// An event and the headers to publish with it. See [`Event::with_header`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WithHeaders<E> {
    event: E,
    headers: Vec<(String, String)>,
}

impl<E> WithHeaders<E> {
    /// Adds another header. It replaces a header with the same name, ignoring case.
    #[must_use]
    pub fn with_header(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        let name = name.into();
        self.headers.retain(|(other, _)| !other.eq_ignore_ascii_case(&name));
        self.headers.push((name, value.into()));
        self
    }
}

impl<E: Event> Event for WithHeaders<E> {
    type Reply = E::Reply;

    const IS_REQUEST: bool = E::IS_REQUEST;
    const TOPIC: &'static str = E::TOPIC;
    const TYPE: &'static str = E::TYPE;
    const TYPES: &'static [&'static str] = E::TYPES;

    fn type_of(&self) -> EventType {
        self.event.type_of()
    }

    fn key(&self) -> impl Display {
        self.event.key()
    }

    fn encode(&self, target: &mut Vec<u8>) -> Result<(), EncodeError> {
        self.event.encode(target)
    }

    fn decode(payload: &[u8]) -> Result<Self, DecodeError> {
        Ok(Self { event: E::decode(payload)?, headers: Vec::new() })
    }

    fn upgrade(event_type: &str, payload: &[u8]) -> Result<Self, DecodeError> {
        Ok(Self { event: E::upgrade(event_type, payload)?, headers: Vec::new() })
    }

    fn schema() -> Option<String> {
        E::schema()
    }

    fn headers(&self) -> &[(String, String)] {
        &self.headers
    }

    fn chosen_id(&self) -> Option<&str> {
        self.event.chosen_id()
    }
}

/// An event and the ID to publish it with. See [`Event::with_id`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WithId<E> {
    event: E,
    id: String,
}

#[diagnostic::do_not_recommend]
impl<E: Event> Event for WithId<E> {
    type Reply = E::Reply;

    const IS_REQUEST: bool = E::IS_REQUEST;
    const TOPIC: &'static str = E::TOPIC;
    const TYPE: &'static str = E::TYPE;
    const TYPES: &'static [&'static str] = E::TYPES;

    fn type_of(&self) -> EventType {
        self.event.type_of()
    }

    fn key(&self) -> impl Display {
        self.event.key()
    }

    fn encode(&self, target: &mut Vec<u8>) -> Result<(), EncodeError> {
        self.event.encode(target)
    }

    fn decode(payload: &[u8]) -> Result<Self, DecodeError> {
        Ok(Self { event: E::decode(payload)?, id: String::new() })
    }

    fn upgrade(event_type: &str, payload: &[u8]) -> Result<Self, DecodeError> {
        Ok(Self { event: E::upgrade(event_type, payload)?, id: String::new() })
    }

    fn schema() -> Option<String> {
        E::schema()
    }

    fn headers(&self) -> &[(String, String)] {
        self.event.headers()
    }

    fn chosen_id(&self) -> Option<&str> {
        Some(&self.id)
    }
}

/// ID of a published event: the string from [`Event::with_id`], or else a version 7 UUID
/// ([RFC 9562](https://www.rfc-editor.org/rfc/rfc9562)) as 36 characters.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct EventId(IdText);

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum IdText {
    /// A generated id, which needs no allocation.
    Generated([u8; ID_BYTES]),
    Chosen(Box<str>),
}

impl EventId {
    pub(crate) const fn generated(text: [u8; ID_BYTES]) -> Self {
        Self(IdText::Generated(text))
    }

    pub(crate) fn chosen(text: &str) -> Self {
        Self(IdText::Chosen(text.into()))
    }

    pub(crate) const fn duplicate_check(&self) -> DuplicateCheck {
        DuplicateCheck::of_id(matches!(self.0, IdText::Chosen(_)))
    }

    /// The ID as a string.
    pub fn as_str(&self) -> &str {
        match &self.0 {
            IdText::Generated(text) => str::from_utf8(text).expect("a UUID is ASCII"),
            IdText::Chosen(text) => text,
        }
    }
}

impl Display for EventId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl fmt::Debug for EventId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl Serialize for EventId {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.as_str())
    }
}
