//! Tells the messages that tidings wrote from those that only inherited their headers.
//!
//! Kafka Streams and many forwarders copy an input's headers to every result. Trusting them would give all results the
//! input's ID, type and key, and deduplication would keep only one. So writers add a checksum header, which is copied
//! along with the others and then no longer matches. It guards against accidents, not forgery.

use serde::{Deserialize, Serialize};
use tidings_cloudevents::attribute::{CONTENT_TYPE, ID, KEY, SOURCE, TYPE};
use tidings_cloudevents::{CloudEvent, Header};
use tidings_types::layout::headers::CAUSE;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// The header with a [`Checksum`]. Brokers retain it, so its format must never change.
pub(crate) const CHECKSUM: &str = "tidings-checksum";

/// The parts of a message that its writer and its reader see identically.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Wire<'a> {
    /// The Kafka topic, NATS subject or RabbitMQ routing key.
    pub(crate) address: &'a str,
    /// The Kafka key; empty at other brokers.
    pub(crate) key: &'a [u8],
    pub(crate) payload: &'a [u8],
}

impl Wire<'_> {
    fn content_hash(&self) -> u32 {
        xxh3_64_with_seed(self.payload, xxh3_64(self.key)) as u32
    }
}

/// Hashes of a written message. They are separate, so that a reader can keep what a processor set on purpose.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Checksum {
    address: u32,
    content: u32,
    broker_id: u32,
    id: u32,
    kind: u32,
    key: u32,
}

impl Checksum {
    /// The header value for a message that carries the event with this ID, type and key.
    pub(crate) fn encode(
        wire: Wire<'_>,
        broker_id: &str,
        id: &str,
        kind: &str,
        key: &str,
    ) -> String {
        let address = hash(wire.address);
        let content = wire.content_hash();
        let broker_id = hash(broker_id);
        let id = hash(id);
        let kind = hash(kind);
        let key = hash(key);
        format!("{address:08x}-{content:08x}-{broker_id:08x}-{id:08x}-{kind:08x}-{key:08x}")
    }

    fn parse(text: &str) -> Option<Self> {
        let mut parts = text.split('-');
        let mut next = || u32::from_str_radix(parts.next()?, 16).ok();
        Some(Self {
            address: next()?,
            content: next()?,
            broker_id: next()?,
            id: next()?,
            kind: next()?,
            key: next()?,
        })
    }
}

/// How far the attributes of a received message describe that message. Reports store it as JSON.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Lineage {
    /// It has no checksum, so its attributes are trusted.
    #[default]
    Foreign,
    /// It is exactly what tidings wrote.
    Original,
    /// The same content at another address. One input can have several such copies, so each needs its own ID.
    Forwarded(Checksum),
    /// Its key or payload has changed, so it is a new event.
    Transformed(Checksum),
    /// The bridge setting `derived` declares it a new event, whatever its attributes say.
    #[cfg_attr(not(feature = "_client"), allow(dead_code, reason = "only the mapping creates it"))]
    Derived,
}

impl Lineage {
    /// Compares a received message with its checksum.
    pub(crate) fn of(headers: &[Header], wire: Wire<'_>) -> Self {
        let header = headers.iter().rfind(|(name, _)| name.eq_ignore_ascii_case(CHECKSUM));
        let Some(checksum) = header.and_then(|(_, text)| Checksum::parse(text)) else {
            return Self::Foreign;
        };
        if checksum.content != wire.content_hash() {
            Self::Transformed(checksum)
        } else if checksum.address != hash(wire.address) {
            Self::Forwarded(checksum)
        } else {
            Self::Original
        }
    }

    /// Removes the attributes that an event inherited. The input's ID becomes its `causationid`.
    pub(crate) fn remove_inherited_attributes(self, event: &mut CloudEvent) {
        // A processor that sets a new ID knows CloudEvents, and has chosen the other attributes too.
        if !self.is_inherited(event.attribute(ID), |it| it.id) {
            return;
        }
        if let Some(input_id) = event.attributes.remove(ID) {
            event.set(CAUSE, &input_id);
        }
        if !self.is_new_event() {
            return;
        }
        if self.is_type_inherited(event.attribute(TYPE)) {
            event.attributes.remove(TYPE);
        }
        if self.is_inherited(event.attribute(KEY), |it| it.key) {
            event.attributes.remove(KEY);
        }
        for name in [SOURCE, CONTENT_TYPE, "dataschema"] {
            event.attributes.remove(name);
        }
    }

    /// Whether this `Nats-Msg-Id` or `message-id` is the input's.
    pub(crate) fn is_broker_id_inherited(self, id: Option<&str>) -> bool {
        self.is_inherited(id, |it| it.broker_id)
    }

    /// Whether this type is the input's.
    pub(crate) fn is_type_inherited(self, kind: Option<&str>) -> bool {
        self.is_inherited(kind, |it| it.kind)
    }

    /// Whether the message is a new event rather than a copy of its input.
    pub(crate) const fn is_new_event(self) -> bool {
        matches!(self, Self::Transformed(_) | Self::Derived)
    }

    /// Whether a processor has left a value as it was, or left it out. `part` selects the value's hash.
    fn is_inherited(self, value: Option<&str>, part: fn(Checksum) -> u32) -> bool {
        match self {
            Self::Foreign | Self::Original => false,
            Self::Forwarded(checksum) | Self::Transformed(checksum) => {
                value.is_none_or(|value| hash(value) == part(checksum))
            }
            Self::Derived => true,
        }
    }
}

fn hash(text: &str) -> u32 {
    xxh3_64(text.as_bytes()) as u32
}
