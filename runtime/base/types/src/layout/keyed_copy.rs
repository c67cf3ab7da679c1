//! A keyed copy: an event under the key that a handler has chosen for it with `key_by`.
//!
//! A service acks the original together with the copy, which it appends to its own
//! [keyed topic](crate::name::GroupName::keyed_topic). So the copy exists once, needs no permission, and is replayed by a
//! reset. Cells share that topic, so the copy reaches the owner of its new key.
//!
//! The copy has the original's type behind a [prefix](crate::event::KEYED_TYPE_PREFIX), and carries its
//! [stored time](super::stored_time).

use super::key_digest::KeyDigest;
use super::records::Event;
use crate::event::is_keyed_type;

/// The header with the digest of the original's key, in hex.
pub const COPIED_FROM: &str = "tidings-copied-from";

/// The value of [`COPIED_FROM`] for the copy of an event with this key.
pub fn copied_from(key: &[u8]) -> String {
    format!("{:x}", u128::from(KeyDigest::of(key)))
}

/// The key of a keyed copy's original, whose erasure erases the copy too. `None` for any other event.
pub fn original_key(event: &Event) -> Option<KeyDigest> {
    if !is_keyed_type(event.kind()) {
        return None;
    }
    u128::from_str_radix(event.header(COPIED_FROM)?, 16).ok().map(KeyDigest::from)
}
