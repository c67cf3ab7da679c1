//! Erasures: the records by which every node hides and then wipes the events of some keys.
//!
//! A key can itself be personal data, so an erasure has only its digest.

use serde::{Deserialize, Serialize};

use crate::event::is_keyed_type;
use crate::id::TopicId;
pub use crate::layout::erasure_scope::{ErasureCut, ErasureScope};
pub use crate::layout::key_digest::KeyDigest;
use crate::layout::keyed_copy::original_key;
use crate::layout::records::Event;
use crate::offset::LogIndex;

/// The most keys of one erasure.
pub const ERASURE_KEYS_MAX: usize = 1_000;
/// The capacity of all pending erasures in the replicated state: about 19,000 erasures of one key, or 97,000 keys.
pub const ALL_ERASURES_BYTES_MAX: usize = 3 << 19;
/// Replaces the error texts in memory that may quote an erased event.
pub const ERASED_TEXT: &str = "(text removed by an erasure; see the log lines)";
/// The event type of a report about a rejected row or message. The field `topic` of its payload names the topic that the
/// original was meant for.
pub const REPORT_TYPE: &str = "tidings.message_refused.v1";
/// Begins the key of a bridge's report about a message whose own key cannot be read. The position of the message
/// follows. No erasure can tell whose data such a report has, so each one says that it remains.
pub const UNKNOWN_KEY_PREFIX: &str = "unknown-key:";

/// An erasure whose bytes some node may still have.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Erasure {
    /// The entry with its command. Any earlier entry may have data of its keys.
    pub index: LogIndex,
    /// The last entry whose events are erased. It is below `index`: events that are published while the
    /// erasure runs are ordinary events.
    pub through: LogIndex,
    pub cut: ErasureCut,
    pub scope: ErasureScope,
    /// Cluster time of its command, in milliseconds.
    pub ts_ms: u64,
    /// Whether the nodes wipe their files at once.
    pub is_urgent: bool,
}

/// The hashes of the keys whose erasure may erase an event: its own, and for a keyed copy that of its original.
pub fn erased_by(event: &Event) -> impl Iterator<Item = u64> + use<> {
    [event.key_hash].into_iter().chain(original_key(event).map(|key| key.hash))
}

/// Stands for every key hash, among the keys that an error text may quote.
pub const ANY_KEY: u64 = u64::MAX;

/// The hash of the key that a text about this event may quote. A keyed copy has the data of another key.
pub fn quoted_key(event: &Event) -> u64 {
    if is_keyed_type(event.kind()) { ANY_KEY } else { event.key_hash }
}

/// Whether an erasure covers a text that may quote the keys with these hashes.
pub fn quotes_erased(key_hashes: &[u64], is_erased: &dyn Fn(u64) -> bool) -> bool {
    key_hashes.iter().any(|&hash| hash == ANY_KEY || is_erased(hash))
}

impl Erasure {
    /// Whether it erases an event that the entry `index` has appended to a topic.
    pub fn hides(&self, topic: TopicId, index: LogIndex, event: &Event) -> bool {
        index <= self.through && self.scope.contains(topic, event)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::event::NewEvent;
    use crate::layout::records::{only_event, single_event};

    /// An event without a key has the hash of its id, which can be equal to an erased key.
    #[test]
    fn only_earlier_events_of_the_keys_and_topics_are_hidden() {
        let topics = Some([TopicId::new(1)].into());
        let scope = ErasureScope { keys: [KeyDigest::of(b"ada")].into(), topics };
        let index = LogIndex::new(9);
        let through = LogIndex::new(7);
        let cut = ErasureCut::default();
        let erasure = Erasure { index, through, cut, scope, ts_ms: 0, is_urgent: false };
        let hides = |topic, index, key: &str| {
            let topic = TopicId::new(topic);
            let key = key.as_bytes();
            let event =
                NewEvent { id: "ada", kind: "t", key, time_ms: 0, headers: b"", payload: b"" };
            erasure.hides(
                topic,
                LogIndex::new(index),
                &only_event(single_event(topic, &event)).unwrap(),
            )
        };
        assert!(hides(1, 7, "ada"));
        assert_eq!(
            [hides(2, 7, "ada"), hides(1, 8, "ada"), hides(1, 7, "bob"), hides(1, 7, "")],
            [false; 4]
        );
    }
}
