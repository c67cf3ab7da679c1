//! The keys, the topics and the cut of an erasure, as its command and the checkpoints store them.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::complete_ask::HashedKey;
use super::key_digest::KeyDigest;
use super::keyed_copy::original_key;
use super::records::Event;
use crate::id::TopicId;

/// The numbers and lengths of an encoded erasure, rounded up.
const FIXED_BYTES: usize = 64;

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

impl ErasureScope {
    pub fn has_topic(&self, topic: TopicId) -> bool {
        self.topics.as_ref().is_none_or(|topics| topics.contains(&topic))
    }

    /// Whether one of the keys has this [`key_hash`](crate::key::key_hash).
    pub fn has_key_hash(&self, hash: u64) -> bool {
        self.keys.range(KeyDigest { hash, check: 0 }..).next().is_some_and(|it| it.hash == hash)
    }

    /// Whether one of the keys has this hash, and one of the topics is its topic.
    pub fn has_key(&self, key: HashedKey) -> bool {
        self.has_key_hash(key.hash) && self.has_topic(key.topic)
    }

    /// Whether an event of this topic has one of the keys, or is a keyed copy of such an event. An event without a key
    /// has none of them.
    pub fn contains(&self, topic: TopicId, event: &Event) -> bool {
        let has_key =
            self.has_key_hash(event.key_hash) && self.keys.contains(&KeyDigest::of(event.key()));
        (has_key || original_key(event).is_some_and(|key| self.keys.contains(&key)))
            && self.has_topic(topic)
    }

    /// The bytes that its erasure takes of [`ALL_ERASURES_BYTES_MAX`](crate::erasure::ALL_ERASURES_BYTES_MAX).
    pub fn n_bytes(&self) -> usize {
        let n_topics = self.topics.as_ref().map_or(0, BTreeSet::len);
        FIXED_BYTES + self.keys.len() * size_of::<KeyDigest>() + n_topics * size_of::<TopicId>()
    }
}
