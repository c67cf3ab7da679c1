//! Erased keys whose old events are still in a source, such as an outbox or a broker.
//!
//! Such an event waits there, or a restored cluster reads it again. An erasure has no position in the source, so the
//! event is judged by the time at which its source has stored it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tidings_types::codec;
use tidings_types::erasure::{Erasure, KeyDigest};
use tidings_types::id::TopicId;
use tidings_types::layout::keyed_copy::original_key;
use tidings_types::layout::records::Event;
use tidings_types::name::TopicName;

/// The capacity in the replicated state: about 200,000 keys.
pub(crate) const ERASED_KEYS_BYTES_MAX: usize = 4 << 20;
/// Size of a digest with the number of its erasure.
const KEY_BYTES: usize = size_of::<KeyDigest>() + size_of::<u32>();

/// The erased keys whose old events must not enter the cluster. Clones are cheap.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ErasedKeys {
    /// Each key with the index of its reach. A key can have been erased several times.
    keys: Arc<BTreeSet<(KeyDigest, u32)>>,
    reaches: Arc<Vec<Reach>>,
    n_bytes: usize,
}

/// Where an erasure applies, and up to when.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Reach {
    /// The names of its topics, or `None` for all topics. Ids would not do, because this cluster gives its new topics
    /// other ids.
    topics: Option<BTreeSet<TopicName>>,
    wall_ms: u64,
}

impl ErasedKeys {
    /// Whether an event for this topic was erased, if its source has stored it at this wall time in milliseconds.
    pub fn covers(&self, topic: &str, key: &[u8], stored_ms: u64) -> bool {
        !self.is_empty() && self.covers_digest(topic, KeyDigest::of(key), stored_ms)
    }

    /// As [`Self::covers`], and also for a keyed copy whose original was erased.
    pub fn covers_event(&self, topic: &str, event: &Event, stored_ms: u64) -> bool {
        self.covers(topic, event.key(), stored_ms)
            || original_key(event).is_some_and(|key| self.covers_digest(topic, key, stored_ms))
    }

    fn covers_digest(&self, topic: &str, key: KeyDigest, stored_ms: u64) -> bool {
        let of_key = self.keys.range((key, 0)..=(key, u32::MAX));
        of_key.filter_map(|&(_, idx)| self.reaches.get(idx as usize)).any(|reach| {
            stored_ms <= reach.wall_ms
                && reach.topics.as_ref().is_none_or(|topics| topics.contains(topic))
        })
    }

    pub fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    /// Adds the keys of an erasure, whose topics have these names. Returns `false` if there is no capacity for them.
    pub(crate) fn add(&mut self, erasure: &Erasure, names: &BTreeMap<TopicId, TopicName>) -> bool {
        let reach = Reach::of(erasure, |topic| names.get(&topic).cloned());
        let has_capacity = self.n_bytes + n_bytes(erasure, &reach) <= ERASED_KEYS_BYTES_MAX;
        if has_capacity {
            self.insert(erasure, reach);
        }
        has_capacity
    }

    /// Adds the keys of an erasure regardless of the capacity, for a set that is not replicated.
    pub(crate) fn insert(&mut self, erasure: &Erasure, reach: Reach) {
        self.n_bytes += n_bytes(erasure, &reach);
        let idx = self.reaches.len() as u32;
        Arc::make_mut(&mut self.keys).extend(erasure.scope.keys.iter().map(|&key| (key, idx)));
        Arc::make_mut(&mut self.reaches).push(reach);
    }
}

impl Reach {
    pub(crate) fn of(erasure: &Erasure, name_of: impl Fn(TopicId) -> Option<TopicName>) -> Self {
        let named =
            |topics: &BTreeSet<TopicId>| topics.iter().copied().filter_map(&name_of).collect();
        Self { topics: erasure.scope.topics.as_ref().map(named), wall_ms: erasure.cut.wall_ms }
    }
}

fn n_bytes(erasure: &Erasure, reach: &Reach) -> usize {
    codec::encoded_bytes(reach) + erasure.scope.keys.len() * KEY_BYTES
}
