//! A bounded table of ids from which single ids can be removed, as those of scheduled events must be.
//!
//! Its topics [share it fairly](crate::state::duplicates::quota_sizes).
//! Clones share the chunks of the queues and the shards of the index until they change.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tidings_types::id::{GroupId, TopicId};
use tidings_types::offset::Offset;

use crate::collections::chunked_map::ChunkedMap;
use crate::state::duplicates::quota_sizes::{QuotaId, QuotaSizes};

/// Size of one id in a checkpoint.
pub(crate) const KNOWN_ID_BYTES: usize = 50;
/// The bits of [`Fingerprint::hash`] that a published event's [type and key](crate::state::duplicates::identity) flip.
pub(crate) const TAG_MASK: u64 = ((1 << 24) - 1) << 12;

/// The identity of an event, which is equal for its duplicates. Events with different ids would have to collide in both
/// hashes. Topic and emitter are not hashed, so nobody can craft a collision with the events of another topic or group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Fingerprint {
    pub(crate) id_hash: u64,
    pub(crate) topic: TopicId,
    pub(crate) is_scheduled: bool,
    /// The group whose outcome has the event. `None` for a published event, whatever its headers say.
    pub(crate) emitter: Option<GroupId>,
    /// A hash of everything that the check compares.
    pub(crate) hash: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct KnownId {
    pub(crate) fingerprint: Fingerprint,
    /// The offset or the due time of the original, as in
    /// [`Duplicate::original`](tidings_types::duplicate::Duplicate::original).
    pub(crate) original: u64,
    /// Cluster time at which the original was stored.
    pub(crate) stored_ms: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct IdTable {
    /// The ids by a number that counts up, so the oldest id is first.
    queue: ChunkedMap<KnownId>,
    /// The ids of each topic that has any.
    topics: BTreeMap<TopicId, TopicIds>,
    /// The number of each fingerprint.
    #[serde(skip)]
    index: FingerprintIndex,
    /// In ids.
    #[serde(skip)]
    sizes: QuotaSizes,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct TopicIds {
    quota: QuotaId,
    #[serde(skip)]
    numbers: ChunkedMap<()>,
}

impl Fingerprint {
    /// The fingerprint of the same event in a cell that only passes it on to the broker. The event may come back, and
    /// is then no duplicate of itself.
    pub(crate) const fn forwarded(self) -> Self {
        Self { hash: !self.hash, ..self }
    }

    /// Whether both are equal except for their tags.
    pub(crate) fn has_id_of(&self, other: &Self) -> bool {
        self.lowest_with_id() == other.lowest_with_id()
    }

    /// The bounds of the fingerprints that have its ID. Other IDs can lie between them.
    pub(crate) const fn lowest_with_id(&self) -> Self {
        Self { hash: self.hash & !TAG_MASK, ..*self }
    }

    pub(crate) const fn highest_with_id(&self) -> Self {
        Self { hash: self.hash | TAG_MASK, ..*self }
    }

    const fn shard(&self) -> u8 {
        let [first, ..] = self.id_hash.to_le_bytes();
        first
    }
}

/// A map from fingerprints to numbers or offsets. Clones share its shards until they change.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct FingerprintIndex {
    /// The entries by the first byte of their `id_hash`. No shard is empty.
    shards: BTreeMap<u8, Arc<BTreeMap<Fingerprint, Offset>>>,
}

impl FingerprintIndex {
    pub(crate) fn get(&self, fingerprint: &Fingerprint) -> Option<Offset> {
        self.shards.get(&fingerprint.shard())?.get(fingerprint).copied()
    }

    /// The values of the entries with this fingerprint's ID, and any tag.
    pub(crate) fn with_id(&self, id: &Fingerprint) -> impl Iterator<Item = Offset> {
        let shard = self.shards.get(&id.shard()).into_iter();
        let near = shard.flat_map(|shard| shard.range(id.lowest_with_id()..=id.highest_with_id()));
        near.filter(|(other, _)| other.has_id_of(id)).map(|(_, &value)| value)
    }

    /// Adds or replaces an entry. Returns the value that the fingerprint had before.
    pub(crate) fn insert(&mut self, fingerprint: Fingerprint, value: Offset) -> Option<Offset> {
        let shard = self.shards.entry(fingerprint.shard()).or_default();
        Arc::make_mut(shard).insert(fingerprint, value)
    }

    pub(crate) fn remove(&mut self, fingerprint: &Fingerprint) {
        let shard = self.shards.get_mut(&fingerprint.shard()).expect("every id is in the index");
        Arc::make_mut(shard).remove(fingerprint);
        if shard.is_empty() {
            self.shards.remove(&fingerprint.shard());
        }
    }
}

impl IdTable {
    /// The size of its ids in a checkpoint.
    pub(crate) const fn checkpoint_bytes(&self) -> usize {
        self.queue.len() * KNOWN_ID_BYTES
    }

    pub(crate) fn get(&self, fingerprint: &Fingerprint) -> Option<&KnownId> {
        self.queue.get(self.index.get(fingerprint)?)
    }

    /// The entries with this fingerprint's ID, and any tag.
    pub(crate) fn with_id(&self, id: &Fingerprint) -> impl Iterator<Item = &KnownId> {
        self.index.with_id(id).filter_map(|number| self.queue.get(number))
    }

    /// The numbers of the scheduled events of a topic with this id, from any source.
    pub(crate) fn scheduled_as(&self, topic: TopicId, id_hash: u64) -> Vec<Offset> {
        let first = Fingerprint { id_hash, topic, is_scheduled: true, emitter: None, hash: 0 };
        let from_first =
            self.index.shards.get(&first.shard()).into_iter().flat_map(|it| it.range(first..));
        let found = from_first.take_while(|(it, _)| (it.id_hash, it.topic) == (id_hash, topic));
        found.map(|(_, &number)| number).collect()
    }

    pub(crate) fn oldest(&self) -> Option<(Offset, &KnownId)> {
        self.queue.iter().next()
    }

    /// Adds an id with a number that is higher than all earlier numbers. It replaces an equal id. `quota` is
    /// called only if the topic has no ids.
    pub(crate) fn insert(&mut self, number: Offset, id: KnownId, quota: impl FnOnce() -> QuotaId) {
        let first = || TopicIds { quota: quota(), numbers: ChunkedMap::new() };
        self.topics.entry(id.fingerprint.topic).or_insert_with(first);
        self.queue.insert(number, id);
        if let Some(replaced) = self.add_to_index(number, id.fingerprint) {
            self.queue.remove(replaced);
            self.change_topic(id.fingerprint.topic, |numbers| _ = numbers.remove(replaced));
        }
    }

    pub(crate) fn remove(&mut self, number: Offset) -> Option<KnownId> {
        let id = self.queue.remove(number)?;
        let fingerprint = id.fingerprint;
        self.index.remove(&fingerprint);
        self.change_topic(fingerprint.topic, |numbers| _ = numbers.remove(number));
        Some(id)
    }

    pub(crate) fn remove_oldest_of(&mut self, topic: TopicId) -> Option<KnownId> {
        let (number, ()) = self.topics.get(&topic)?.numbers.iter().next()?;
        self.remove(number)
    }

    /// Removes one id if the table has more than `n_max`.
    pub(crate) fn evict(&mut self, n_max: usize) -> Option<KnownId> {
        let topic = self.sizes.largest_topic().filter(|_| self.queue.len() > n_max)?;
        self.remove_oldest_of(topic)
    }

    /// Drops the large fields that a checkpoint does not store. Afterwards, the table can only be encoded.
    pub(crate) fn drop_indexes(&mut self) {
        self.index = FingerprintIndex::default();
        for ids in self.topics.values_mut() {
            ids.numbers = ChunkedMap::new();
        }
    }

    /// Rebuilds derived fields after decoding. `false`: the decoded ids are invalid, more than `n_max`, or have
    /// a number above `last`.
    pub(crate) fn restore(&mut self, n_max: usize, last: Offset) -> bool {
        self.queue.len() <= n_max
            && self.queue.clone().iter().all(|(number, id)| {
                number <= last
                    && self.topics.contains_key(&id.fingerprint.topic)
                    && self.add_to_index(number, id.fingerprint).is_none()
            })
            && self.topics.len() == self.sizes.n_topics()
    }

    /// Adds an id to the derived fields. Returns the number that the fingerprint had before.
    fn add_to_index(&mut self, number: Offset, fingerprint: Fingerprint) -> Option<Offset> {
        self.change_topic(fingerprint.topic, |numbers| numbers.insert(number, ()));
        self.index.insert(fingerprint, number)
    }

    /// Changes the ids of a topic, and keeps its size in step.
    fn change_topic(&mut self, topic: TopicId, change: impl FnOnce(&mut ChunkedMap<()>)) {
        let ids = self.topics.get_mut(&topic).expect("every id has its topic");
        let n_before = ids.numbers.len();
        change(&mut ids.numbers);
        let n_after = ids.numbers.len();
        self.sizes.replace(ids.quota, topic, n_before, n_after);
        if n_after == 0 {
            self.topics.remove(&topic);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A shared shard would be copied by its next change, which stops the replica if it happens to all of them.
    #[test]
    fn a_clone_for_a_checkpoint_shares_no_index_and_encodes_the_same() {
        let mut table = IdTable::default();
        for number in 1..1_000 {
            let topic = TopicId::new(1);
            let fingerprint =
                Fingerprint { id_hash: number, topic, is_scheduled: true, emitter: None, hash: 0 };
            let id = KnownId { fingerprint, original: 0, stored_ms: 0 };
            table.insert(Offset::new(number), id, QuotaId::default);
        }
        let mut clone = table.clone();
        clone.drop_indexes();
        assert!(table.index.shards.values().all(|shard| Arc::strong_count(shard) == 1));
        assert_eq!(tidings_types::codec::encode(&clone), tidings_types::codec::encode(&table));
    }
}
