//! The keys, the topics and the cut of an erasure, as its command and the checkpoints store them.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::complete_ask::HashedKey;
use super::records::Event;
use crate::id::TopicId;
use crate::key::key_hash;

/// The numbers and lengths of an encoded erasure, rounded up.
const FIXED_BYTES: usize = 64;
/// The seed of the second hash in a digest. Digests are persisted, so it must never change.
const CHECK_SEED: u64 = 0x9e37_79b9_7f4a_7c15;

/// Identifies a key by 128 bits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct KeyDigest {
    /// The [`key_hash`] that each event of the key contains.
    pub hash: u64,
    check: u64,
}

/// The keys and the topics of an erasure.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ErasureScope {
    pub keys: BTreeSet<KeyDigest>,
    /// The topics in which events are erased; `None` for all topics.
    pub topics: Option<BTreeSet<TopicId>>,
}

/// The position of an erasure for the data that has no log index. A restore needs it to spare later data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ErasureCut {
    /// The sequence of the last scheduled event that it covers.
    pub last_scheduled: u64,
    /// Wall time of the leader, in milliseconds since 1970.
    pub wall_ms: u64,
}

impl KeyDigest {
    pub fn of(key: &[u8]) -> Self {
        Self { hash: key_hash(key, ""), check: xxh3_64_with_seed(key, CHECK_SEED) }
    }
}

impl ErasureScope {
    pub fn has_topic(&self, topic: TopicId) -> bool {
        self.topics.as_ref().is_none_or(|topics| topics.contains(&topic))
    }

    /// Whether one of the keys has this [`key_hash`].
    pub fn has_key_hash(&self, hash: u64) -> bool {
        self.keys.range(KeyDigest { hash, check: 0 }..).next().is_some_and(|it| it.hash == hash)
    }

    /// Whether one of the keys has this hash, and one of the topics is its topic.
    pub fn has_key(&self, key: HashedKey) -> bool {
        self.has_key_hash(key.hash) && self.has_topic(key.topic)
    }

    /// Whether an event of this topic has one of the keys. An event without a key never has.
    pub fn contains(&self, topic: TopicId, event: &Event) -> bool {
        self.has_key_hash(event.key_hash)
            && self.has_topic(topic)
            && self.keys.contains(&KeyDigest::of(event.key()))
    }

    /// The bytes that its erasure takes of [`ALL_ERASURES_BYTES_MAX`](crate::erasure::ALL_ERASURES_BYTES_MAX).
    pub fn n_bytes(&self) -> usize {
        let n_topics = self.topics.as_ref().map_or(0, BTreeSet::len);
        FIXED_BYTES + self.keys.len() * size_of::<KeyDigest>() + n_topics * size_of::<TopicId>()
    }
}
