//! The event of the benchmarks: a payload of the requested size that starts with its send time.

use std::fmt::{self, Display};
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};
use tidings::Event;
use tidings::codec::{DecodeError, EncodeError};
use tidings::publish::Request;

const TIME_BYTES: usize = 8;
const FAILING_PREFIX: &str = "failing-";

/// A payload with its send time.
#[derive(Clone, Debug)]
pub(super) struct Sample {
    /// `None` for a generated ID.
    pub(super) id: Option<String>,
    sent: Duration,
    key: Key,
    size: usize,
}

#[derive(Clone, Copy, Debug)]
enum Key {
    Healthy(u64),
    Failing(u64),
}

impl Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Healthy(number) => number.fmt(f),
            Self::Failing(number) => write!(f, "{FAILING_PREFIX}{number}"),
        }
    }
}

/// The time of a clock that all processes of this machine share.
fn now() -> Duration {
    Duration::try_from(clock_gettime(ClockId::Monotonic)).unwrap_or_default()
}

impl Sample {
    /// Creates a sample with the current time.
    pub(super) fn now(key: u64, size: usize) -> Self {
        Self { id: None, sent: now(), key: Key::Healthy(key), size }
    }

    /// An event for which handlers always fail. No other event has its key.
    pub(super) fn failing(key: u64, size: usize) -> Self {
        Self { id: None, sent: now(), key: Key::Failing(key), size }
    }

    pub(super) fn is_failing_key(key: &[u8]) -> bool {
        key.starts_with(FAILING_PREFIX.as_bytes())
    }

    /// Time since it was sent.
    pub(super) fn age(&self) -> Duration {
        now().saturating_sub(self.sent)
    }
}

impl Request for Sample {}

impl Event for Sample {
    /// The count of its key.
    type Reply = u64;

    const IS_REQUEST: bool = true;
    const TOPIC: &'static str = "bench";
    const TYPE: &'static str = "bench.sample.v1";

    fn key(&self) -> impl Display {
        self.key
    }

    fn chosen_id(&self) -> Option<&str> {
        self.id.as_deref()
    }

    fn encode(&self, target: &mut Vec<u8>) -> Result<(), EncodeError> {
        let n_before = target.len();
        target.extend_from_slice(&(self.sent.as_nanos() as u64).to_le_bytes());
        target.resize(n_before + self.size.max(TIME_BYTES), 0x5a);
        Ok(())
    }

    fn decode(payload: &[u8]) -> Result<Self, DecodeError> {
        let (sent, _) = payload
            .split_first_chunk::<TIME_BYTES>()
            .ok_or_else(|| DecodeError::new("payload does not start with its time"))?;
        let sent = Duration::from_nanos(u64::from_le_bytes(*sent));
        Ok(Self { id: None, sent, key: Key::Healthy(0), size: payload.len() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_have_the_size_that_was_asked_for_and_keep_their_time() {
        for (size, expected) in [(0, 8), (8, 8), (256, 256)] {
            let sample = Sample::now(7, size);
            let mut payload = Vec::new();
            sample.encode(&mut payload).unwrap();
            assert_eq!(payload.len(), expected);
            let age = Sample::decode(&payload).unwrap().age();
            assert!(age < Duration::from_secs(60), "{age:?}");
        }
        assert!(Sample::decode(b"short").is_err());
    }
}
