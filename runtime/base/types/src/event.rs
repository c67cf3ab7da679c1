//! A new event as a publisher submits it, and the checks that it must pass.

use thiserror::Error;
use uuid::Builder;

use crate::limits::{EVENT_BYTES_MAX, HEADERS_BYTES_MAX, ID_BYTES_MAX, KEY_BYTES_MAX};
use crate::retry::RetryClass;
use crate::seam::Rng;

/// Size of an event without its id, type, key, headers and payload.
pub const EVENT_FIXED_BYTES: usize = 28;

/// When a stored event enters its topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum EventTiming {
    /// At once.
    Immediate,
    /// At its [time](NewEvent::time_ms). Until then, it is among the scheduled events of its topic.
    Scheduled,
}

impl EventTiming {
    /// The timing of an event that is scheduled, or is not.
    pub const fn of(is_scheduled: bool) -> Self {
        if is_scheduled { Self::Scheduled } else { Self::Immediate }
    }
}

/// An event before encoding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NewEvent<'a> {
    /// The globally unique id: a UUIDv7, unless the publisher chose another id.
    pub id: &'a str,
    /// Event type with its version: `user.signed_up.v1`.
    pub kind: &'a str,
    /// The ordering key. Events with equal keys are handled in order. If empty, the id is the key.
    pub key: &'a [u8],
    /// The publisher's wall time in milliseconds since 1970; only for display.
    pub time_ms: u64,
    /// The headers, encoded as in [`layout::headers`](crate::layout::headers).
    pub headers: &'a [u8],
    /// The content, which is usually JSON; the event type defines the encoding.
    pub payload: &'a [u8],
}

/// Why an event is rejected.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum BadEvent {
    #[error("event of {n_bytes} bytes exceeds {EVENT_BYTES_MAX} bytes")]
    TooLarge {
        /// Encoded size.
        n_bytes: usize,
    },
    #[error("key of {n_bytes} bytes exceeds {KEY_BYTES_MAX} bytes")]
    KeyTooLong { n_bytes: usize },
    /// The key has a control character, which would make it unreadable in logs and command-line output.
    #[error("key has the control character 0x{byte:02x}")]
    KeyControl {
        /// The first control character.
        byte: u8,
    },
    #[error("headers of {n_bytes} bytes exceed {HEADERS_BYTES_MAX} bytes")]
    HeadersTooLarge {
        /// Encoded size.
        n_bytes: usize,
    },
    /// The id is empty, too long, or not visible ASCII.
    #[error("invalid id {found:?}: must be 1 to {ID_BYTES_MAX} visible ASCII characters")]
    Id {
        /// The id, truncated.
        found: String,
    },
    /// The type is empty, too long, or not visible ASCII.
    #[error("invalid type {found:?}: must be 1 to {ID_BYTES_MAX} visible ASCII characters")]
    Kind {
        /// The type, truncated.
        found: String,
    },
}

impl BadEvent {
    /// Always [`RetryClass::Never`]: the same event always fails.
    pub const fn retry(&self) -> RetryClass {
        RetryClass::Never
    }
}

impl NewEvent<'_> {
    /// Checks all limits of an event.
    ///
    /// # Errors
    /// The first limit that the event breaks.
    pub fn check(&self) -> Result<(), BadEvent> {
        if !is_word(self.id) {
            return Err(BadEvent::Id { found: cut_short(self.id) });
        }
        if !is_word(self.kind) {
            return Err(BadEvent::Kind { found: cut_short(self.kind) });
        }
        if self.key.len() > KEY_BYTES_MAX {
            return Err(BadEvent::KeyTooLong { n_bytes: self.key.len() });
        }
        if let Some(&byte) = self.key.iter().find(|byte| byte.is_ascii_control()) {
            return Err(BadEvent::KeyControl { byte });
        }
        if self.headers.len() > HEADERS_BYTES_MAX {
            return Err(BadEvent::HeadersTooLarge { n_bytes: self.headers.len() });
        }
        let n_bytes = self.encoded_bytes();
        if n_bytes > EVENT_BYTES_MAX {
            return Err(BadEvent::TooLarge { n_bytes });
        }
        Ok(())
    }

    /// The event's size in a records section.
    pub const fn encoded_bytes(&self) -> usize {
        EVENT_FIXED_BYTES
            + self.id.len()
            + self.kind.len()
            + self.key.len()
            + self.headers.len()
            + self.payload.len()
    }
}

/// The type of the event of a timer that an author has named.
pub const TIMER_TYPE: &str = "tidings.timer.v1";
/// The type of the event that deletes a row. Every stateful service handles it, and no other service.
pub const EXPIRY_TYPE: &str = "tidings.expiry.v1";
/// The event type of reserved timers. It keeps them from instances that have no workflows.
pub const WORKFLOW_TIMER_TYPE: &str = "tidings.workflow.timer.v1";

/// Whether events of this type are fired timers that need a handler, unlike a state's expiry.
pub fn is_timer_type(kind: &str) -> bool {
    kind == TIMER_TYPE || kind == WORKFLOW_TIMER_TYPE
}

/// Begins the type of each copy that a handler with `key_by` gets.
pub const KEYED_TYPE_PREFIX: &str = "tidings.keyed.";

/// The type of the keyed copies of events with this type.
pub fn keyed_type(kind: &str) -> String {
    format!("{KEYED_TYPE_PREFIX}{kind}")
}

/// The reverse of [`keyed_type`]. Any other type is returned as it is.
pub fn original_type(kind: &str) -> &str {
    kind.strip_prefix(KEYED_TYPE_PREFIX).unwrap_or(kind)
}

pub fn is_keyed_type(kind: &str) -> bool {
    kind.starts_with(KEYED_TYPE_PREFIX)
}

/// An event type without its version: `user.signed_up` for `user.signed_up.v1`. A type without a
/// version is returned as it is.
pub fn kind_without_version(kind: &str) -> &str {
    let is_number = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    match kind.rsplit_once(".v") {
        Some((base, version)) if is_number(version) => base,
        _ => kind,
    }
}

/// Whether the text can be the id or the type of an event.
pub fn is_word(word: &str) -> bool {
    // Unlike `all`, a fold checks many bytes in one instruction.
    (1..=ID_BYTES_MAX).contains(&word.len())
        && word.bytes().fold(true, |is_valid, byte| is_valid & byte.is_ascii_graphic())
}

fn cut_short(text: &str) -> String {
    text.chars().take(40).collect()
}

/// Generates event ids: UUIDv7, so that the time in an id narrows the search for the event.
#[derive(Debug)]
pub struct IdMaker<R> {
    rng: R,
}

/// Length of an id from [`IdMaker`].
pub const ID_BYTES: usize = 36;

impl<R: Rng> IdMaker<R> {
    /// A generator whose ids are as unpredictable as the numbers of `rng`.
    pub const fn new(rng: R) -> Self {
        Self { rng }
    }

    /// Writes a new id with this wall time into `buffer`.
    pub fn make<'b>(&mut self, wall_ms: u64, buffer: &'b mut [u8; ID_BYTES]) -> &'b str {
        let [a, b] = [self.rng.next_u64(), self.rng.next_u64()].map(u64::to_le_bytes);
        let mut random = [0; 10];
        for (target, source) in random.iter_mut().zip(a.into_iter().chain(b)) {
            *target = source;
        }
        let id = Builder::from_unix_timestamp_millis(wall_ms, &random).into_uuid();
        id.hyphenated().encode_lower(buffer)
    }
}

/// The wall time in a UUIDv7; `None` for any other id.
pub fn id_time_ms(id: &str) -> Option<u64> {
    let id = uuid::Uuid::try_parse(id).ok().filter(|id| id.get_version_num() == 7)?;
    let (seconds, nanoseconds) = id.get_timestamp()?.to_unix();
    Some(seconds * 1_000 + u64::from(nanoseconds) / 1_000_000)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::seam::SplitMix;

    const GOOD: NewEvent<'_> = NewEvent {
        id: "e-1",
        kind: "user.signed_up.v1",
        key: b"user-1",
        time_ms: 1,
        headers: &[],
        payload: b"{}",
    };

    #[test]
    fn invalid_events_are_rejected_with_the_reason() {
        assert_eq!(GOOD.check(), Ok(()));
        let long = vec![b'k'; KEY_BYTES_MAX + 1];
        let huge = vec![b'{'; EVENT_BYTES_MAX];
        let too_long = BadEvent::KeyTooLong { n_bytes: long.len() };
        assert_eq!(NewEvent { key: &long, ..GOOD }.check(), Err(too_long));
        let control = BadEvent::KeyControl { byte: b'\n' };
        assert_eq!(NewEvent { key: b"a\nb", ..GOOD }.check(), Err(control));
        assert!(matches!(
            NewEvent { payload: &huge, ..GOOD }.check(),
            Err(BadEvent::TooLarge { .. })
        ));
        assert!(matches!(NewEvent { id: "", ..GOOD }.check(), Err(BadEvent::Id { .. })));
        assert!(matches!(NewEvent { kind: "a b", ..GOOD }.check(), Err(BadEvent::Kind { .. })));
    }

    #[test]
    fn version_is_removed_from_the_type() {
        assert_eq!(kind_without_version("user.signed_up.v1"), "user.signed_up");
        assert_eq!(kind_without_version("user.signed_up.v12"), "user.signed_up");
        for plain in ["user.signed_up", "user.vip", "user.v", "v1"] {
            assert_eq!(kind_without_version(plain), plain);
        }
    }

    #[test]
    fn ids_are_unique_and_contain_their_time() {
        let mut ids = IdMaker::new(SplitMix::new(7));
        let mut a = [0; ID_BYTES];
        let mut b = [0; ID_BYTES];
        let a = ids.make(1_700_000_000_123, &mut a);
        let b = ids.make(1_700_000_000_123, &mut b);
        assert_ne!(a, b);
        assert_eq!(id_time_ms(a), Some(1_700_000_000_123));
        assert_eq!(id_time_ms("order-17"), None);
    }
}
