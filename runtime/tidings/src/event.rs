//! Event types: each has a topic, a wire name and an ordering key.

use std::fmt::{self, Display};

use serde::{Serialize, Serializer};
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
/// An event may take 1 MiB, and its key 1 KiB.
///
/// A derived type is stored as JSON. Publishing and emitting refuse a value that JSON cannot carry,
/// such as NaN: see [`Json::encode`](crate::codec::Json::encode). Debug builds and the feature
/// `testkit` also refuse an event that its own type cannot decode. For example, serde writes a `u128`
/// or a map with integer keys inside a `#[serde(tag = "…")]` enum, but cannot read it. In a release
/// build, such an event becomes a dead letter.
///
/// In a manual implementation, `decode` must read what `encode` wrote, and events whose order
/// matters must have equal keys.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not an event",
    label = "this type has no topic, type name and key",
    note = "add `#[derive(Event)]` with `#[event(topic = \"…\", type = \"….v1\", key = field)]`"
)]
pub trait Event: Sized + Send + Sync + 'static {
    /// Topic to which events of this type are published.
    const TOPIC: &'static str;
    /// Wire name of the type, with its version: `user.signed_up.v1`.
    ///
    /// A group that handles only `user.signed_up.v1` dead-letters `user.signed_up.v2` events. It
    /// ignores events of types that it does not handle in any version. Such an event goes to another
    /// process instead, or waits, if another version of the service handles its type: see
    /// [`Plan::ignore`](crate::plan::Plan::ignore).
    const TYPE: &'static str;

    /// Ordering key. Events with equal keys are handled in the order in which they were published.
    /// An event with an empty key is unordered.
    fn key(&self) -> impl Display;

    /// Appends the encoded content to `target`.
    ///
    /// # Errors
    /// An [`EncodeError`] if the content cannot be encoded. The event is then not published.
    fn encode(&self, target: &mut Vec<u8>) -> Result<(), EncodeError>;

    /// Decodes the content.
    ///
    /// # Errors
    /// A [`DecodeError`] if the bytes are not content of this type. The event then becomes a dead letter.
    fn decode(payload: &[u8]) -> Result<Self, DecodeError>;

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
    /// All headers of an event may take 16 KiB, which includes four bytes for each of them. Publishing
    /// refuses an event with more.
    fn with_header(self, name: impl Into<String>, value: impl Into<String>) -> WithHeaders<Self> {
        let headers = self.headers().to_vec();
        WithHeaders { event: self, headers }.with_header(name, value)
    }

    /// Names and values of the headers to publish with the event. A handler reads the headers of its
    /// event with [`Cx::header`](crate::cx::Cx::header) instead.
    fn headers(&self) -> &[(String, String)] {
        &[]
    }
}

/// An event and the headers to publish with it. See [`Event::with_header`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WithHeaders<E> {
    event: E,
    headers: Vec<(String, String)>,
}

impl<E> WithHeaders<E> {
    /// Adds another header. It replaces a header with the same name, whatever its case.
    #[must_use]
    pub fn with_header(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        let name = name.into();
        self.headers.retain(|(other, _)| !other.eq_ignore_ascii_case(&name));
        self.headers.push((name, value.into()));
        self
    }
}

impl<E: Event> Event for WithHeaders<E> {
    const TOPIC: &'static str = E::TOPIC;
    const TYPE: &'static str = E::TYPE;

    fn key(&self) -> impl Display {
        self.event.key()
    }

    fn encode(&self, target: &mut Vec<u8>) -> Result<(), EncodeError> {
        self.event.encode(target)
    }

    fn decode(payload: &[u8]) -> Result<Self, DecodeError> {
        Ok(Self { event: E::decode(payload)?, headers: Vec::new() })
    }

    fn headers(&self) -> &[(String, String)] {
        &self.headers
    }
}

/// Id of a published event: a UUID of version 7 ([RFC 9562](https://www.rfc-editor.org/rfc/rfc9562)), as
/// 36 characters of text.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct EventId([u8; ID_BYTES]);

impl EventId {
    pub(crate) const fn new(text: [u8; ID_BYTES]) -> Self {
        Self(text)
    }

    /// The id as text.
    pub fn as_str(&self) -> &str {
        str::from_utf8(&self.0).expect("a UUID is ASCII")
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
