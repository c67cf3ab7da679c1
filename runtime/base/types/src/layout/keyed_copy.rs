//! A keyed copy: an event under the key that a handler has chosen for it with `key_by`.
//!
//! A service acks the original together with the copy, which it appends to its own timer topic. So the copy exists
//! once, needs no permission, and is replayed by a reset as fired timers are.
//!
//! The copy has the original's type behind a [prefix](crate::event::KEYED_TYPE_PREFIX), and names the original in
//! the header [`COPIED_FROM`]:
//!
//! ```text
//!   topic id · "-" · offset · "-" · digest of the original's key, all in hex
//! ```

use std::fmt;

use super::key_digest::KeyDigest;
use super::records::Event;
use crate::event::is_keyed_type;
use crate::id::TopicId;
use crate::offset::{Offset, TopicOffset};

/// The header with a [`CopiedFrom`].
pub const COPIED_FROM: &str = "tidings-copied-from";

/// The original of a keyed copy. An erasure of that event's key erases the copy too.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CopiedFrom {
    pub position: TopicOffset,
    pub key: KeyDigest,
}

impl CopiedFrom {
    /// `None` unless the event is a keyed copy.
    pub fn of(event: &Event) -> Option<Self> {
        if !is_keyed_type(event.kind()) {
            return None;
        }
        let mut parts = event.header(COPIED_FROM)?.split('-');
        let topic = TopicId::new(u32::from_str_radix(parts.next()?, 16).ok()?);
        let offset = Offset::new(u64::from_str_radix(parts.next()?, 16).ok()?);
        let key = u128::from_str_radix(parts.next()?, 16).ok()?.into();
        Some(Self { position: TopicOffset { topic, offset }, key })
    }
}

impl fmt::Display for CopiedFrom {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let TopicOffset { topic, offset } = self.position;
        write!(f, "{:x}-{:x}-{:x}", topic.get(), offset.get(), u128::from(self.key))
    }
}
