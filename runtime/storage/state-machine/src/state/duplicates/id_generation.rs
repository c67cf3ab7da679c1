//! The ids that a topic has stored within half a minute, in 16 bytes each.
//!
//! ```text
//!   an id     │ hash: 88 bits │ time: 16 bits │ offset: 24 bits │     time and offset count from the first id
//!
//!   open: a tree that takes ids ──▶ sealed: a sorted array with a Bloom filter, which never changes
//! ```
//!
//! Clones of the state share a sealed generation for good, and a checkpoint copies it without sorting or indexing.
//!
//! A new id is taken for a duplicate if its hash equals that of a remembered id. In a topic with 10,000 new ids a
//! second, that is expected once in 80 million years. Without its [tag](crate::state::duplicates::identity), a hash has
//! 64 bits, so such a topic rejects one new id in ten years as being in use.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use tidings_types::limits::{
    DUPLICATE_WINDOW, DUPLICATE_WINDOW_BYTES_MAX, DUPLICATE_WINDOW_IDS_PER_SECOND,
};

use crate::state::duplicates::id_table::{Fingerprint, KnownId, TAG_MASK};

/// The cluster time for which a generation takes ids.
pub(crate) const OPEN_MS: u64 = 30_000;
/// The most ids of a generation. With fewer, a lookup would ask more filters. With more, sealing a generation or
/// copying an open one would hold up the replica for longer.
pub(crate) const GENERATION_IDS_MAX: usize = if cfg!(test) { 1 << 11 } else { 1 << 18 };

const OFFSET_BITS: u32 = 24;
const TIME_BITS: u32 = 16;
const PLACE_BITS: u32 = TIME_BITS + OFFSET_BITS;

/// With 16 bits for each id, a filter lets about one in 200 other ids pass.
const IDS_PER_WORD: usize = 4;
const BITS_SET_PER_ID: u32 = 5;

/// The memory of a generation without its ids, but with its entries in the maps of its table.
const GENERATION_BYTES: usize = 384;
/// The memory of an id in a tree whose nodes are as empty as they can be.
const OPEN_ID_BYTES: usize = 48;
/// An open generation counts for this many ids at a time, so that most ids leave the order of the quotas as it is.
const OPEN_IDS_PER_STEP: usize = 16;
const SEALED_ID_BYTES: usize = size_of::<PackedId>() + size_of::<u64>() / IDS_PER_WORD;

const _: () = assert!(OPEN_MS <= 1 << TIME_BITS, "the time of each id must fit into its bits");
const _: () = {
    let n_topics = 1_000;
    let n_ids = DUPLICATE_WINDOW_IDS_PER_SECOND * OPEN_MS as usize / 1_000;
    let n_sealed = DUPLICATE_WINDOW.as_millis() as usize / OPEN_MS as usize;
    let n_bytes = n_ids * (OPEN_ID_BYTES + n_sealed * SEALED_ID_BYTES)
        + n_topics * (OPEN_IDS_PER_STEP * OPEN_ID_BYTES + (1 + n_sealed) * GENERATION_BYTES);
    assert!(n_bytes <= DUPLICATE_WINDOW_BYTES_MAX, "the promised rate must keep the whole window");
};

/// Ids of one topic and one emitter. It has at least one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Generation {
    first_offset: u64,
    first_ms: u64,
    ids: GenerationIds,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum GenerationIds {
    Open(BTreeSet<PackedId>),
    Sealed(SealedIds),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct SealedIds {
    sorted: Box<[PackedId]>,
    #[serde(skip)]
    filter: BloomFilter,
}

/// An id with the layout that is drawn above, so ids are ordered by their hashes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct PackedId(u128);

/// All bits of an id are in one word, so a lookup reads memory once. It ignores tags.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct BloomFilter {
    words: Box<[u64]>,
}

/// A generation without the older half of its ids.
pub(crate) struct Halved {
    /// `None` if the generation had only one id.
    pub(crate) rest: Option<Generation>,
    /// When the newest of the dropped ids was stored.
    pub(crate) dropped_ms: u64,
}

impl Generation {
    /// An open generation that begins with this id.
    pub(crate) fn new(id: &KnownId) -> Self {
        let ids = GenerationIds::Open([PackedId::new(&id.fingerprint, 0)].into());
        Self { first_offset: id.original, first_ms: id.stored_ms, ids }
    }

    pub(crate) const fn is_open(&self) -> bool {
        matches!(self.ids, GenerationIds::Open(_))
    }

    /// The cluster time from which it takes no more ids.
    pub(crate) const fn end_ms(&self) -> u64 {
        self.first_ms.saturating_add(OPEN_MS)
    }

    /// The memory that it counts for, which is more than its size in a checkpoint.
    pub(crate) fn n_bytes(&self) -> usize {
        match &self.ids {
            GenerationIds::Open(ids) => {
                GENERATION_BYTES + ids.len().next_multiple_of(OPEN_IDS_PER_STEP) * OPEN_ID_BYTES
            }
            GenerationIds::Sealed(ids) => GENERATION_BYTES + ids.sorted.len() * SEALED_ID_BYTES,
        }
    }

    /// Finds an id by its hashes. The caller compares the topic and the emitter.
    pub(crate) fn get(&self, fingerprint: &Fingerprint) -> Option<KnownId> {
        let lowest = PackedId::new(fingerprint, 0);
        let next = match &self.ids {
            GenerationIds::Open(ids) => ids.range(lowest..).next(),
            GenerationIds::Sealed(ids) if ids.filter.may_contain(lowest) => {
                ids.sorted.get(ids.sorted.partition_point(|&id| id < lowest))
            }
            GenerationIds::Sealed(_) => None,
        };
        let place = next.filter(|id| id.hash() == lowest.hash())?.place();
        let original = self.first_offset.saturating_add(place % (1 << OFFSET_BITS));
        Some(KnownId { fingerprint: *fingerprint, original, stored_ms: self.time_of(place) })
    }

    /// Whether it has this fingerprint's ID with any tag, stored at `since_ms` or later.
    pub(crate) fn has_id(&self, fingerprint: &Fingerprint, since_ms: u64) -> bool {
        let lowest = PackedId::new(&fingerprint.lowest_with_id(), 0);
        let highest = PackedId::new(&fingerprint.highest_with_id(), 0);
        let is_near = |id: &&PackedId| id.hash() <= highest.hash();
        let is_match = |id: &PackedId| {
            id.without_tag().hash() == lowest.hash() && self.time_of(id.place()) >= since_ms
        };
        match &self.ids {
            GenerationIds::Open(ids) => ids.range(lowest..).take_while(is_near).any(is_match),
            GenerationIds::Sealed(ids) if ids.filter.may_contain(lowest) => {
                let n_lower = ids.sorted.partition_point(|&id| id < lowest);
                ids.sorted.iter().skip(n_lower).take_while(is_near).any(is_match)
            }
            GenerationIds::Sealed(_) => false,
        }
    }

    /// Adds an id. `false`: the generation is sealed or full, or the id is too far from the first id.
    pub(crate) fn insert(&mut self, id: &KnownId) -> bool {
        match (self.place_of(id), &mut self.ids) {
            (Some(place), GenerationIds::Open(ids)) if ids.len() < GENERATION_IDS_MAX => {
                ids.insert(PackedId::new(&id.fingerprint, place));
                true
            }
            _ => false,
        }
    }

    pub(crate) fn sealed(&self) -> Self {
        self.sealed_with(self.sorted_ids())
    }

    /// Drops the older half of the ids, and seals the others.
    pub(crate) fn halved(&self) -> Halved {
        let mut ids = self.sorted_ids();
        let mut places: Vec<u64> = ids.iter().map(|id| id.place()).collect();
        let (_, &mut median, _) = places.select_nth_unstable((ids.len() - 1) / 2);
        ids.retain(|id| id.place() > median);
        let rest = (!ids.is_empty()).then(|| self.sealed_with(ids));
        Halved { rest, dropped_ms: self.time_of(median) }
    }

    /// Rebuilds the filter after decoding. `false`: the decoded ids are invalid.
    pub(crate) fn restore(&mut self) -> bool {
        match &mut self.ids {
            GenerationIds::Open(ids) => !ids.is_empty(),
            GenerationIds::Sealed(ids) => {
                ids.filter = BloomFilter::new(&ids.sorted);
                !ids.sorted.is_empty() && ids.sorted.is_sorted()
            }
        }
    }

    fn sorted_ids(&self) -> Vec<PackedId> {
        match &self.ids {
            GenerationIds::Open(ids) => ids.iter().copied().collect(),
            GenerationIds::Sealed(ids) => ids.sorted.to_vec(),
        }
    }

    fn sealed_with(&self, sorted: Vec<PackedId>) -> Self {
        let filter = BloomFilter::new(&sorted);
        let ids = GenerationIds::Sealed(SealedIds { sorted: sorted.into(), filter });
        Self { ids, ..*self }
    }

    /// The time and the offset of an id in one number, which is higher for a later id.
    fn place_of(&self, id: &KnownId) -> Option<u64> {
        let time = id.stored_ms.checked_sub(self.first_ms)?;
        let offset = id.original.checked_sub(self.first_offset)?;
        (time < OPEN_MS && offset < (1 << OFFSET_BITS)).then_some((time << OFFSET_BITS) | offset)
    }

    const fn time_of(&self, place: u64) -> u64 {
        self.first_ms.saturating_add(place >> OFFSET_BITS)
    }
}

impl PackedId {
    /// The hash consists of the whole hash of the compared fields, and the highest bits of the hash of the id.
    fn new(fingerprint: &Fingerprint, place: u64) -> Self {
        let low = ((fingerprint.id_hash >> PLACE_BITS) << PLACE_BITS) | place;
        Self((u128::from(fingerprint.hash) << 64) | u128::from(low))
    }

    const fn hash(self) -> u128 {
        self.0 >> PLACE_BITS
    }

    const fn without_tag(self) -> Self {
        Self(self.0 & !((TAG_MASK as u128) << 64))
    }

    const fn place(self) -> u64 {
        self.0 as u64 % (1 << PLACE_BITS)
    }
}

impl BloomFilter {
    fn new(ids: &[PackedId]) -> Self {
        let mut filter = Self { words: vec![0; ids.len().div_ceil(IDS_PER_WORD)].into() };
        for &id in ids {
            let idx = filter.word_idx(id);
            *filter.words.get_mut(idx).expect("the index is scaled to the words") |= Self::bits(id);
        }
        filter
    }

    fn may_contain(&self, id: PackedId) -> bool {
        let bits = Self::bits(id);
        self.words.get(self.word_idx(id)).is_some_and(|word| word & bits == bits)
    }

    /// The highest bits of the hash choose the word, so sorted ids fill the words in order.
    const fn word_idx(&self, id: PackedId) -> usize {
        (((id.without_tag().0 >> 64) * self.words.len() as u128) >> 64) as usize
    }

    /// Six bits of the hash choose each bit in the word. The tag leaves a gap, so a multiplication mixes the others.
    fn bits(id: PackedId) -> u64 {
        let hash = ((id.without_tag().0 >> 64) as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 34;
        (0..BITS_SET_PER_ID).fold(0, |bits, idx| bits | (1 << ((hash >> (6 * idx)) % 64)))
    }
}
