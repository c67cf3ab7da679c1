//! The recent ids that publishers have chosen, so that an event that is published again is stored once.
//!
//! ```text
//!   section     a  b  X  c  Y  Y  d       X and Y are duplicates
//!   runs       └─7─8─┘  └9┘      └10┘     each run is accepted like a section of its own
//! ```
//!
//! [`producers`](crate::producers) recognizes a batch that one process sends again. This module recognizes
//! an event that a caller publishes again, through any process and in any batch. It remembers a
//! fingerprint of each event that has a [`DuplicateCheck`], for [`DUPLICATE_WINDOW`] of cluster time
//! since the original was stored.
//!
//! Clones of the state share the chunks of the queue and the shards of the index until they change.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tidings_types::duplicate::{Duplicate, DuplicateCheck};
use tidings_types::effect::OffsetRange;
use tidings_types::id::TopicId;
use tidings_types::layout::headers;
use tidings_types::layout::records::{Event, Records};
use tidings_types::limits::{DUPLICATE_WINDOW, DUPLICATE_WINDOW_IDS_MAX};
use tidings_types::offset::Offset;
use tidings_types::seam::millis;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::chunked_map::ChunkedMap;

/// Size of one id in a checkpoint.
pub(crate) const RECENT_ID_BYTES: usize = 45;
/// Expired ids that one entry removes, so that the first entry after a pause does not stop the replica.
const EXPIRED_PER_ENTRY: usize = 1_024;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RecentIds {
    /// By a number that counts up, so the oldest id is first.
    queue: ChunkedMap<RecentId>,
    next_number: Offset,
    /// When the newest id was stored that had to make room for other ids.
    evicted_ms: Option<u64>,
    /// The number of each fingerprint, in shards. No shard is empty.
    #[serde(skip)]
    index: BTreeMap<u8, Arc<BTreeMap<Fingerprint, Offset>>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct RecentId {
    fingerprint: Fingerprint,
    /// As in [`Duplicate::original`].
    original: u64,
    /// Cluster time at which the original was stored.
    stored_ms: u64,
}

/// Equal for an event and its duplicates. Events with different ids would have to collide in both
/// hashes. The topic is not hashed, so no publisher can craft a collision in a topic that it may not use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Fingerprint {
    id_hash: u64,
    topic: TopicId,
    is_scheduled: bool,
    /// Covers everything that the check compares.
    hash: u64,
}

impl Fingerprint {
    fn of(records: &Records, event: &Event, check: DuplicateCheck) -> Option<Self> {
        let content = [event.kind().as_bytes(), event.key(), event.payload()];
        let time = event.time_ms.to_le_bytes();
        let (content, time): (&[&[u8]], &[u8]) = match check {
            DuplicateCheck::Off => return None,
            DuplicateCheck::Id => (&[], &[]),
            DuplicateCheck::Content => (&content, &[]),
            DuplicateCheck::ContentAndTime => (&content, &time),
        };
        let headers = headers::parse(event.headers()).unwrap_or_default();
        let source = headers.iter().find(|(name, _)| *name == headers::SOURCE);
        let (id, source) = (event.id().as_bytes(), source.map_or("", |(_, source)| source));
        let fields = [id, source.as_bytes(), time].into_iter().chain(content.iter().copied());
        let hash = fields.fold(check as u64, |seed, field| xxh3_64_with_seed(field, seed));
        let (topic, is_scheduled) = (records.topic, records.is_scheduled());
        Some(Self { id_hash: xxh3_64(id), topic, is_scheduled, hash })
    }

    const fn shard(&self) -> u8 {
        let [first, ..] = self.id_hash.to_le_bytes();
        first
    }
}

impl RecentIds {
    /// Returns the duplicates of a valid section, and remembers its other events. These events get the
    /// offsets from `end` on, unless they are scheduled.
    pub(crate) fn admit(&mut self, records: &Records, end: Offset, now_ms: u64) -> Vec<Duplicate> {
        let mut duplicates = Vec::new();
        if !records.has_duplicate_checks() {
            return duplicates;
        }
        for (idx, (event, check)) in (0_u32..).zip(records.events_with_checks()) {
            let Some(fingerprint) = Fingerprint::of(records, &event, check) else { continue };
            if let Some(original) = self.original(&fingerprint, now_ms) {
                duplicates.push(Duplicate { idx, original });
                continue;
            }
            let offset = end.plus(u64::from(idx) - duplicates.len() as u64);
            let original = if records.is_scheduled() { event.time_ms } else { offset.get() };
            self.remember(RecentId { fingerprint, original, stored_ms: now_ms });
        }
        duplicates
    }

    /// The duplicates that [`RecentIds::admit`] has found in a batch that its producer sends again, and
    /// whose other events have got `offsets`. So the results of producers need no room for them.
    ///
    /// `None` if an id of the batch is forgotten.
    pub(crate) fn recall(
        &self,
        records: &Records,
        offsets: OffsetRange,
        now_ms: u64,
    ) -> Option<Vec<Duplicate>> {
        let mut duplicates = Vec::new();
        if !records.has_duplicate_checks() || offsets.n_events == records.n_events {
            return Some(duplicates);
        }
        let mut next = offsets.first;
        for (idx, (event, check)) in (0_u32..).zip(records.events_with_checks()) {
            if let Some(fingerprint) = Fingerprint::of(records, &event, check) {
                let original = self.original(&fingerprint, now_ms)?;
                if original != next.get() || !offsets.contains(next) {
                    duplicates.push(Duplicate { idx, original });
                    continue;
                }
            }
            next = next.next();
        }
        (next == offsets.first.plus(offsets.n_events.into())).then_some(duplicates)
    }

    /// Forgets a scheduled event that was cancelled, so that its id can be scheduled for another time.
    pub(crate) fn forget_scheduled(&mut self, topic: TopicId, id: &str) {
        let id_hash = xxh3_64(id.as_bytes());
        let first = Fingerprint { id_hash, topic, is_scheduled: true, hash: 0 };
        let Some(shard) = self.index.get(&first.shard()) else { return };
        let of_any_source = shard.range(first..=Fingerprint { hash: u64::MAX, ..first });
        for number in of_any_source.map(|(_, &number)| number).collect::<Vec<_>>() {
            self.forget(number);
        }
    }

    /// Frees the memory of some ids that are older than the window.
    pub(crate) fn expire(&mut self, now_ms: u64) {
        for _ in 0..EXPIRED_PER_ENTRY {
            match self.oldest() {
                Some((number, id)) if !is_in_window(id.stored_ms, now_ms) => self.forget(number),
                _ => return,
            }
        }
    }

    /// How far back duplicates are recognized, if the limit of ids makes that less than the window.
    pub(crate) fn shortened_window(&self, now_ms: u64) -> Option<Duration> {
        let evicted_ms = self.evicted_ms.filter(|&evicted_ms| is_in_window(evicted_ms, now_ms))?;
        Some(Duration::from_millis(now_ms.saturating_sub(evicted_ms)))
    }

    /// Rebuilds the index after decoding. `false`: the decoded ids are invalid.
    pub(crate) fn restore(&mut self) -> bool {
        self.queue.len() <= DUPLICATE_WINDOW_IDS_MAX
            && self.queue.iter().all(|(number, id)| {
                let shard = Arc::make_mut(self.index.entry(id.fingerprint.shard()).or_default());
                shard.insert(id.fingerprint, number).is_none() && number < self.next_number
            })
    }

    fn original(&self, fingerprint: &Fingerprint, now_ms: u64) -> Option<u64> {
        let id = self.queue.get(*self.index.get(&fingerprint.shard())?.get(fingerprint)?)?;
        is_in_window(id.stored_ms, now_ms).then_some(id.original)
    }

    fn oldest(&self) -> Option<(Offset, RecentId)> {
        self.queue.iter().next().map(|(number, id)| (number, *id))
    }

    fn remember(&mut self, id: RecentId) {
        let shard = Arc::make_mut(self.index.entry(id.fingerprint.shard()).or_default());
        if let Some(expired) = shard.insert(id.fingerprint, self.next_number) {
            self.queue.remove(expired);
        }
        self.queue.insert(self.next_number, id);
        self.next_number = self.next_number.next();
        if DUPLICATE_WINDOW_IDS_MAX < self.queue.len()
            && let Some((number, oldest)) = self.oldest()
        {
            self.evicted_ms = Some(oldest.stored_ms);
            self.forget(number);
        }
    }

    fn forget(&mut self, number: Offset) {
        let Some(RecentId { fingerprint, .. }) = self.queue.remove(number) else { return };
        let shard = self.index.get_mut(&fingerprint.shard()).expect("every id is in the index");
        Arc::make_mut(shard).remove(&fingerprint);
        if shard.is_empty() {
            self.index.remove(&fingerprint.shard());
        }
    }
}

impl Default for RecentIds {
    fn default() -> Self {
        let (queue, index) = (ChunkedMap::new(), BTreeMap::new());
        Self { queue, next_number: Offset::ZERO, evicted_ms: None, index }
    }
}

fn is_in_window(stored_ms: u64, now_ms: u64) -> bool {
    now_ms.saturating_sub(stored_ms) <= millis(DUPLICATE_WINDOW)
}

/// Consecutive events of a section that are not duplicates.
#[derive(Debug)]
pub(crate) struct Run {
    /// Size of the section's events before the run.
    pub(crate) n_skipped_bytes: u32,
    pub(crate) n_events: u32,
    /// A section with only the run.
    pub(crate) section: Bytes,
}

/// Splits a valid section, which is `records` before it was parsed, at its duplicates.
pub(crate) fn runs(records: &Records, section: Bytes, duplicates: &[Duplicate]) -> Vec<Run> {
    if duplicates.is_empty() {
        return vec![Run { n_skipped_bytes: 0, n_events: records.n_events, section }];
    }
    let mut sizes = records.events().flatten().map(|event| event.encoded_bytes());
    let (mut runs, mut first, mut at) = (Vec::new(), 0, 0);
    for end in duplicates.iter().map(|duplicate| duplicate.idx).chain([records.n_events]) {
        let n_events = end - first;
        let n_bytes: usize = sizes.by_ref().take(n_events as usize).sum();
        if 0 < n_events {
            let section = records.run(at..at + n_bytes, n_events);
            runs.push(Run { n_skipped_bytes: at as u32, n_events, section });
        }
        (first, at) = (end + 1, at + n_bytes + sizes.next().unwrap_or_default());
    }
    runs
}
