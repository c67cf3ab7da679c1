//! The ids of the events that were appended within the duplicate window, in a bounded number of bytes.
//!
//! ```text
//!   orders, published     [sealed] [sealed] [sealed] [open]      a lookup asks them from the newest
//!   orders, from group 2           [sealed]          [open]
//!   invoices, published   [sealed]          [sealed]
//!                         └─ dropped when all its ids are older than the window
//! ```
//!
//! There are millions of these ids, and none is ever removed on its own. So they are kept in
//! [generations](crate::state::duplicates::id_generation), and not in an [`IdTable`](crate::state::duplicates::id_table::IdTable), which needs ten times
//! the memory. Topics [share the capacity fairly](crate::state::duplicates::quota_sizes).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tidings_types::id::{GroupId, TopicId};
use tidings_types::limits::DUPLICATE_WINDOW;
use tidings_types::seam::millis;

use crate::state::duplicates::id_generation::{Generation, Halved};
use crate::state::duplicates::id_table::{Fingerprint, KnownId};
use crate::state::duplicates::quota_sizes::{QuotaId, QuotaSizes};

/// One entry seals and drops no further generation after this many bytes, so that it does not stop the replica.
const AGED_BYTES_PER_ENTRY: usize = 1 << 20;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AppendedIds {
    /// Only the newest generation of a topic and an emitter can be open.
    generations: BTreeMap<GenerationKey, Arc<Generation>>,
    last_number: u64,
    /// The quota of each topic that has ids.
    quotas: BTreeMap<TopicId, QuotaId>,
    /// In bytes.
    #[serde(skip)]
    sizes: QuotaSizes,
    /// Each generation by the time at which it is sealed, or else dropped.
    #[serde(skip)]
    due: BTreeSet<(u64, GenerationKey)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct GenerationKey {
    topic: TopicId,
    emitter: Option<GroupId>,
    /// Counts the generations of all topics.
    number: u64,
}

/// Ids that had to make room.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Evicted {
    pub(crate) topic: TopicId,
    /// When the newest of them was stored.
    pub(crate) stored_ms: u64,
}

impl AppendedIds {
    pub(crate) const fn n_bytes(&self) -> usize {
        self.sizes.sum()
    }

    /// The newest id with this fingerprint. It may be older than the window.
    pub(crate) fn get(&self, fingerprint: &Fingerprint) -> Option<KnownId> {
        let generations = self.generations.range(GenerationKey::all_of(fingerprint));
        generations.rev().find_map(|(_, generation)| generation.get(fingerprint))
    }

    /// Whether it has this fingerprint's ID with any tag, stored at `since_ms` or later.
    pub(crate) fn has_id(&self, fingerprint: &Fingerprint, since_ms: u64) -> bool {
        let mut generations = self.generations.range(GenerationKey::all_of(fingerprint));
        generations.any(|(_, generation)| generation.has_id(fingerprint, since_ms))
    }

    /// Adds an id whose original is an offset. `quota` is called only if the topic has no ids.
    pub(crate) fn insert(&mut self, id: &KnownId, quota: impl FnOnce() -> QuotaId) {
        let Fingerprint { topic, emitter, .. } = id.fingerprint;
        let quota = *self.quotas.entry(topic).or_insert_with(quota);
        let newest = self.generations.range_mut(GenerationKey::all_of(&id.fingerprint)).next_back();
        if let Some((&key, open)) = newest.filter(|(_, generation)| generation.is_open()) {
            let n_before = open.n_bytes();
            if Arc::make_mut(open).insert(id) {
                self.sizes.replace(quota, topic, n_before, open.n_bytes());
                return;
            }
            let sealed = open.sealed();
            self.replace(key, Some(sealed));
        }
        self.last_number += 1;
        let key = GenerationKey { topic, emitter, number: self.last_number };
        self.replace(key, Some(Generation::new(id)));
    }

    /// Seals or drops some of the generations for which that is due.
    pub(crate) fn expire(&mut self, now_ms: u64) {
        let mut n_bytes = 0;
        while n_bytes < AGED_BYTES_PER_ENTRY
            && let Some(&(due_ms, key)) = self.due.first()
            && due_ms <= now_ms
        {
            let generation = self.generations.get(&key).expect("a due generation exists");
            n_bytes += generation.n_bytes();
            let sealed = generation.is_open().then(|| generation.sealed());
            self.replace(key, sealed);
        }
    }

    /// Removes some ids if the table has more than `bytes_max`, and if sealing does not free enough.
    ///
    /// They are only half of the oldest generation of their topic, because that may be its only generation, with ids
    /// whose publishers still wait for their answers.
    pub(crate) fn evict(&mut self, bytes_max: usize) -> Option<Evicted> {
        while self.n_bytes() > bytes_max {
            let topic = self.sizes.largest_topic()?;
            let from_topic =
                self.generations.range(GenerationKey { topic, emitter: None, number: 0 }..);
            let of_topic = from_topic.take_while(|(key, _)| key.topic == topic);
            let (&key, oldest) = of_topic.min_by_key(|(key, _)| key.number)?;
            if !oldest.is_open() {
                let Halved { rest, dropped_ms } = oldest.halved();
                self.replace(key, rest);
                return Some(Evicted { topic, stored_ms: dropped_ms });
            }
            self.replace(key, Some(oldest.sealed()));
        }
        None
    }

    /// Rebuilds derived fields after decoding. `false`: the decoded ids are invalid, or take more than `bytes_max`.
    pub(crate) fn restore(&mut self, bytes_max: usize) -> bool {
        for (&key, generation) in &mut self.generations {
            let Some(&quota) = self.quotas.get(&key.topic) else { return false };
            if key.number > self.last_number || !Arc::make_mut(generation).restore() {
                return false;
            }
            self.due.insert((due_ms(generation), key));
            self.sizes.replace(quota, key.topic, 0, generation.n_bytes());
        }
        self.n_bytes() <= bytes_max && self.quotas.len() == self.sizes.n_topics()
    }

    /// Adds, replaces or removes a generation, and keeps the other fields in step.
    fn replace(&mut self, key: GenerationKey, new: Option<Generation>) {
        let quota = *self.quotas.get(&key.topic).expect("a topic with ids has a quota");
        if let Some(old) = self.generations.remove(&key) {
            self.due.remove(&(due_ms(&old), key));
            self.sizes.replace(quota, key.topic, old.n_bytes(), 0);
        }
        if let Some(new) = new {
            self.due.insert((due_ms(&new), key));
            self.sizes.replace(quota, key.topic, 0, new.n_bytes());
            self.generations.insert(key, Arc::new(new));
        }
        if self.sizes.of(key.topic) == 0 {
            self.quotas.remove(&key.topic);
        }
        assert_eq!(self.due.len(), self.generations.len(), "each generation is due once");
    }
}

impl GenerationKey {
    /// The keys of the generations that may have this fingerprint.
    const fn all_of(fingerprint: &Fingerprint) -> RangeInclusive<Self> {
        let first = Self { topic: fingerprint.topic, emitter: fingerprint.emitter, number: 0 };
        first..=Self { number: u64::MAX, ..first }
    }
}

/// When an open generation is sealed, or a sealed generation is dropped.
fn due_ms(generation: &Generation) -> u64 {
    let kept_ms = if generation.is_open() { 0 } else { millis(DUPLICATE_WINDOW) };
    generation.end_ms().saturating_add(kept_ms)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use tidings_types::codec;
    use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

    use super::*;
    use crate::state::duplicates::id_generation::{GENERATION_IDS_MAX, OPEN_MS};

    const TOPIC: TopicId = TopicId::new(1);

    fn fingerprint(number: u64) -> Fingerprint {
        let id = number.to_le_bytes();
        let id_hash = xxh3_64(&id);
        let hash = xxh3_64_with_seed(&id, 1);
        Fingerprint { id_hash, topic: TOPIC, is_scheduled: false, emitter: None, hash }
    }

    /// The id of a topic that gets one in each millisecond.
    fn id(number: u64) -> KnownId {
        KnownId { fingerprint: fingerprint(number), original: number, stored_ms: number }
    }

    fn with_ids(n_ids: u64) -> AppendedIds {
        let mut ids = AppendedIds::default();
        (0..n_ids).for_each(|number| ids.insert(&id(number), || 0));
        ids
    }

    fn restored(ids: &AppendedIds) -> Option<AppendedIds> {
        let mut decoded: AppendedIds = codec::decode(&codec::encode(ids)).unwrap();
        decoded.restore(usize::MAX).then_some(decoded)
    }

    /// A checkpoint must cost 16 bytes for each id, and its clone must share all ids but the newest.
    #[test]
    fn a_checkpoint_is_small_and_shares_the_sealed_generations() {
        let n_ids = 4 * GENERATION_IDS_MAX + 1;
        let mut ids = with_ids(n_ids as u64);
        assert!(codec::encoded_bytes(&ids) < 16 * n_ids + 300);
        let clone = ids.clone();
        let next = id(n_ids as u64);
        ids.insert(&next, || 0);
        let owners: Vec<_> = ids.generations.values().map(Arc::strong_count).collect();
        assert_eq!(owners, [2, 2, 2, 2, 1]);
        assert_eq!(clone.get(&next.fingerprint), None);
    }

    /// The 64 bits of one hash would lose an event within years.
    #[test]
    fn ids_that_collide_in_one_hash_differ() {
        let mut ids = with_ids(1);
        let first = fingerprint(0);
        let other = fingerprint(1);
        for now_ms in [0, OPEN_MS] {
            ids.expire(now_ms);
            assert_eq!(ids.get(&first), Some(id(0)));
            assert_eq!(ids.get(&Fingerprint { hash: other.hash, ..first }), None);
            assert_eq!(ids.get(&Fingerprint { id_hash: other.id_hash, ..first }), None);
        }
    }

    #[test]
    fn a_full_table_seals_first_and_then_keeps_the_newest_ids() {
        let mut ids = with_ids(100);
        assert_eq!(ids.evict(ids.n_bytes() - 1), None);
        assert_eq!(ids.evict(ids.n_bytes() - 1), Some(Evicted { topic: TOPIC, stored_ms: 49 }));
        assert_eq!([49, 50].map(|it| ids.get(&fingerprint(it))), [None, Some(id(50))]);
    }

    /// Later steps would panic, or miss duplicates.
    #[test]
    fn inconsistent_tables_are_rejected() {
        let breaks: [fn(&mut AppendedIds); 3] = [
            |ids| ids.last_number = 0,
            |ids| ids.quotas.clear(),
            |ids| _ = ids.quotas.insert(TopicId::new(2), 0),
        ];
        for break_it in breaks {
            let mut ids = with_ids(9);
            break_it(&mut ids);
            assert_eq!(restored(&ids), None);
        }
    }

    proptest! {
        /// Times and offsets jump to the ends of their bits, and ids come again after the window. Each id must be
        /// found with its exact offset and time, unless it has expired or its eviction was reported.
        #[test]
        fn ids_are_found_until_they_expire_or_are_reported_as_evicted(
            steps in prop::collection::vec(
                (
                    (0_u64..20, 1_u32..3, prop::option::of(1_u32..3)),
                    prop::sample::select(vec![0, 0, 0, 1, OPEN_MS - 1, OPEN_MS, 570_001, 600_000]),
                    prop::sample::select(vec![1_u64, 1, 1, (1 << 24) - 1, 1 << 24]),
                ),
                0..60,
            ),
            bytes_max in prop::sample::select(vec![1_000, 3_000, usize::MAX]),
        ) {
            let mut ids = AppendedIds::default();
            let mut all = BTreeMap::<Fingerprint, KnownId>::new();
            let mut evicted_ms = BTreeMap::new();
            let mut now_ms = 0;
            let mut original = 0;
            for ((number, topic, emitter), pause_ms, n_offsets) in steps {
                now_ms += pause_ms;
                original += n_offsets;
                ids.expire(now_ms);
                let is_recent = |id: &KnownId| now_ms - id.stored_ms <= millis(DUPLICATE_WINDOW);
                let topic = TopicId::new(topic);
                let emitter = emitter.map(GroupId::new);
                let fingerprint = Fingerprint { topic, emitter, ..fingerprint(number) };
                match ids.get(&fingerprint).filter(is_recent) {
                    Some(found) => prop_assert_eq!(Some(&found), all.get(&fingerprint)),
                    None => {
                        let id = KnownId { fingerprint, original, stored_ms: now_ms };
                        ids.insert(&id, || topic.get().into());
                        all.insert(fingerprint, id);
                    }
                }
                while let Some(Evicted { topic, stored_ms }) = ids.evict(bytes_max) {
                    let newest_ms = evicted_ms.entry(topic).or_insert(stored_ms);
                    *newest_ms = stored_ms.max(*newest_ms);
                }
                prop_assert!(ids.n_bytes() <= bytes_max);
                for id in all.values().filter(|id| is_recent(id)) {
                    if evicted_ms.get(&id.fingerprint.topic).is_none_or(|&it| it < id.stored_ms) {
                        prop_assert_eq!(ids.get(&id.fingerprint), Some(*id));
                    }
                }
            }
            prop_assert_eq!(restored(&ids), Some(ids.clone()));
            ids.expire(now_ms + OPEN_MS + millis(DUPLICATE_WINDOW));
            let empty = AppendedIds { last_number: ids.last_number, ..AppendedIds::default() };
            prop_assert_eq!(ids, empty);
        }
    }
}
