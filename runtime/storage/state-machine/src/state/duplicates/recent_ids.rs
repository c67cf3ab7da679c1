//! The recent ids that publishers have chosen, so that an event that is published again is stored once.
//!
//! ```text
//!   section     a  b  X  c  Y  Y  d       X and Y are duplicates
//!   runs       └─7─8─┘  └9┘      └10┘     each run is accepted like a section of its own
//! ```
//!
//! [`producers`](crate::state::duplicates::producers) recognizes a batch that one process sends again. This module recognizes
//! an event that a caller publishes again, through any process and in any batch. It remembers a
//! fingerprint of each event that has an [`Identity`], for [`DUPLICATE_WINDOW`] of cluster time
//! since the original was stored, and for as long as a scheduled original waits. The id of a request also counts
//! for as long as the [`RequestTable`] has that request.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tidings_types::duplicate::Duplicate;
use tidings_types::effect::OffsetRange;
use tidings_types::id::{GroupId, TopicId};
use tidings_types::layout::records::{Event, Records};
use tidings_types::layout::scheduled::ScheduledRef;
use tidings_types::limits::{
    DUPLICATE_WINDOW, DUPLICATE_WINDOW_BYTES_MAX, RECENTLY_SCHEDULED_IDS_MAX, WAITING_IDS_MAX,
};
use tidings_types::memory_scale::MemoryScale;
use tidings_types::offset::Offset;
use tidings_types::ownership::Ownership;
use tidings_types::seam::millis;
use tidings_types::version::ClusterVersion;
use xxhash_rust::xxh3::xxh3_64;

use crate::state::duplicates::appended_ids::{AppendedIds, Evicted};
use crate::state::duplicates::id_table::{Fingerprint, IdTable, KnownId};
use crate::state::duplicates::identity::Identity;
use crate::state::duplicates::publishes::{Candidate, Found, Publishes};
use crate::state::duplicates::quota_sizes::QuotaId;
use crate::state::requests::table::RequestTable;

/// Expired ids that one entry removes, so that the first entry after a pause does not stop the replica.
const EXPIRED_PER_ENTRY: usize = 1_024;
/// The largest number of ids of scheduled events that wait. Unit tests reach a lower limit in less time.
pub(crate) const WAITING_MAX: usize = if cfg!(test) { 1_000 } else { WAITING_IDS_MAX };
/// The memory for the ids of appended events, which is lower in unit tests too.
pub(crate) const APPENDED_BYTES_MAX: usize =
    if cfg!(test) { 1 << 19 } else { DUPLICATE_WINDOW_BYTES_MAX };

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RecentIds {
    /// The ids of the events that were appended within the window.
    appended: AppendedIds,
    /// The ids of the events that were scheduled within the window.
    scheduled: IdTable,
    last_number: Offset,
    /// For each topic, when the newest id was stored that had to make room in `appended` or in `scheduled`.
    evicted_ms: BTreeMap<TopicId, u64>,
    /// The ids of scheduled events that are not due yet. Their numbers are the sequences of their events.
    waiting: IdTable,
    /// For each topic, the wall time at which the last event is due whose id had to make room in `waiting`.
    unknown_until_ms: BTreeMap<TopicId, u64>,
    /// Removed topics whose ids may still be in `waiting`.
    removed_topics: Vec<TopicId>,
    #[serde(skip)]
    pub(crate) scale: MemoryScale,
}

/// What decides, besides its own fields, which earlier events an event can repeat.
#[derive(Clone, Copy)]
pub(crate) struct IdOrigin<'a> {
    pub(crate) emitter: Option<GroupId>,
    /// Present if the topic is shared.
    pub(crate) ownership: Option<&'a Ownership>,
    pub(crate) version: ClusterVersion,
}

impl RecentIds {
    /// Returns the duplicates of a valid section, and remembers its other events. These events get the
    /// offsets from `first` on, or these sequences if they are scheduled. `quota` gives the quota of their topic.
    /// A publish that reuses an ID is left out too, and so is a new event unless `has_capacity` accepts it.
    pub(crate) fn admit(
        &mut self,
        records: &Records,
        IdOrigin { emitter, ownership, version }: IdOrigin<'_>,
        first: Offset,
        now_ms: u64,
        requests: &RequestTable,
        quota: impl Fn() -> QuotaId,
        mut has_capacity: impl FnMut(&Event) -> bool,
    ) -> Vec<Duplicate> {
        let mut duplicates = Vec::new();
        if !records.has_duplicate_checks() {
            return duplicates;
        }
        let may_forward = |event: &Event| ownership.is_some() && !event.is_from_broker();
        let find = |ids: &Self, candidate: &Candidate| {
            ids.find(candidate, may_forward(&candidate.event), now_ms, requests)
        };
        let mut found = Vec::new();
        for publish in Publishes::of(records, emitter, version).iter() {
            found.clear();
            found.extend(publish.events.iter().map(|candidate| find(self, candidate)));
            if let Some(rejected) = publish.rejection(&found) {
                duplicates.extend(rejected);
                continue;
            }
            for (candidate, &found) in publish.events.iter().zip(&found) {
                let &Candidate { idx, ref event, identity: Some(mut identity), .. } = candidate
                else {
                    continue;
                };
                let found = if publish.has_equal_ids { find(self, candidate) } else { found };
                if let Found::Original(original) = found {
                    duplicates.push(Duplicate { idx, original });
                    continue;
                }
                if !has_capacity(event) {
                    duplicates.push(Duplicate { idx, original: Duplicate::REFUSED });
                    continue;
                }
                let place = first.plus(u64::from(idx) - duplicates.len() as u64);
                let original = if records.is_scheduled() { event.time_ms } else { place.get() };
                if may_forward(event)
                    && ownership.is_some_and(|ownership| !ownership.tenure_of(event).is_direct())
                {
                    identity = identity.forwarded();
                }
                let id = KnownId { fingerprint: identity.tagged, original, stored_ms: now_ms };
                self.insert(id, &quota);
                if records.is_scheduled() {
                    self.waiting.insert(place, id, &quota);
                }
            }
        }
        self.make_room();
        duplicates
    }

    /// Remembers the ids of a section that another cell has admitted, and whose events get the offsets from `first` on.
    pub(crate) fn remember(
        &mut self,
        records: &Records,
        version: ClusterVersion,
        first: Offset,
        now_ms: u64,
        quota: impl Fn() -> QuotaId,
    ) {
        if !records.has_duplicate_checks() {
            return;
        }
        for (original, event) in (first.get()..).zip(records.events().flatten()) {
            if let Some(Identity { tagged: fingerprint, .. }) =
                Identity::of(records, None, &event, version)
                && self.original(&fingerprint, now_ms).is_none()
            {
                self.insert(KnownId { fingerprint, original, stored_ms: now_ms }, &quota);
            }
        }
        self.make_room();
    }

    /// An upper bound for the size of all ids in a checkpoint.
    pub(crate) const fn checkpoint_bytes(&self) -> usize {
        self.appended.n_bytes()
            + self.scheduled.checkpoint_bytes()
            + self.waiting.checkpoint_bytes()
    }

    fn insert(&mut self, id: KnownId, quota: impl FnOnce() -> QuotaId) {
        if id.fingerprint.is_scheduled {
            self.last_number = self.last_number.next();
            self.scheduled.insert(self.last_number, id, quota);
        } else {
            self.appended.insert(&id, quota);
        }
    }

    fn make_room(&mut self) {
        let mut shorten_window = |topic: TopicId, stored_ms: u64| {
            let evicted_ms = self.evicted_ms.entry(topic).or_default();
            *evicted_ms = stored_ms.max(*evicted_ms);
        };
        let bytes_max = self.scale.apply(APPENDED_BYTES_MAX);
        while let Some(Evicted { topic, stored_ms }) = self.appended.evict(bytes_max) {
            shorten_window(topic, stored_ms);
        }
        while let Some(id) = self.scheduled.evict(RECENTLY_SCHEDULED_IDS_MAX) {
            shorten_window(id.fingerprint.topic, id.stored_ms);
        }
        while let Some(id) = self.waiting.evict(WAITING_MAX) {
            let until_ms = self.unknown_until_ms.entry(id.fingerprint.topic).or_default();
            *until_ms = id.original.max(*until_ms);
        }
    }

    /// The duplicates that [`RecentIds::admit`] has found in a batch that its producer sends again, and
    /// whose other events have got `offsets`. So the results of producers need no capacity for them.
    ///
    /// `None` if an id of the batch is forgotten.
    pub(crate) fn recall(
        &self,
        records: &Records,
        version: ClusterVersion,
        offsets: OffsetRange,
        now_ms: u64,
        requests: &RequestTable,
    ) -> Option<Vec<Duplicate>> {
        let mut duplicates = Vec::new();
        if !records.has_duplicate_checks() || offsets.n_events == records.n_events {
            return Some(duplicates);
        }
        let mut next = offsets.first;
        for publish in Publishes::of(records, None, version).iter() {
            let found = publish.events.iter().map(|event| self.find(event, true, now_ms, requests));
            let found: Vec<_> = found.collect();
            if let Some(rejected) = publish.rejection(&found) {
                duplicates.extend(rejected);
                continue;
            }
            for (candidate, found) in publish.events.iter().zip(found) {
                if candidate.identity.is_some() {
                    let original = match found {
                        Found::Original(original) => original,
                        // If the request was forgotten and not refused, an offset is left over in the end.
                        _ if candidate.event.reply_address().is_some() => Duplicate::REFUSED,
                        _ => return None,
                    };
                    if original != next.get() || !offsets.contains(next) {
                        duplicates.push(Duplicate { idx: candidate.idx, original });
                        continue;
                    }
                }
                next = next.next();
            }
        }
        (next == offsets.first.plus(offsets.n_events.into())).then_some(duplicates)
    }

    /// Notes that a scheduled event no longer waits. After a cancellation, its id can be scheduled for another time at
    /// once.
    pub(crate) fn end_wait(&mut self, event: &ScheduledRef, is_cancelled: bool) {
        self.waiting.remove(Offset::new(event.key.sequence));
        if is_cancelled {
            for number in self.scheduled.scheduled_as(event.topic, xxh3_64(event.id.as_bytes())) {
                self.scheduled.remove(number);
            }
        }
    }

    /// Notes that a topic was removed. The following entries free its ids. `is_topic` tells which topics are left.
    pub(crate) fn remove_topic(&mut self, topic: TopicId, is_topic: impl Fn(TopicId) -> bool) {
        self.removed_topics.push(topic);
        self.evicted_ms.retain(|&topic, _| is_topic(topic));
        self.unknown_until_ms.retain(|&topic, _| is_topic(topic));
    }

    /// Frees the memory of some ids that are older than the window, or whose topic was removed.
    pub(crate) fn expire(&mut self, now_ms: u64) {
        self.appended.expire(now_ms);
        for _ in 0..EXPIRED_PER_ENTRY {
            let oldest = self.scheduled.oldest();
            if let Some((number, _)) = oldest.filter(|(_, id)| !is_in_window(id.stored_ms, now_ms))
            {
                self.scheduled.remove(number);
            } else if self.removed_topics.is_empty() {
                return;
            } else {
                self.removed_topics.pop_if(|topic| self.waiting.remove_oldest_of(*topic).is_none());
            }
        }
    }

    /// How far back duplicates are recognized, for the topics in which that is less than the window.
    pub(crate) fn shortened_windows(
        &self,
        now_ms: u64,
    ) -> impl Iterator<Item = (TopicId, Duration)> {
        let recent = self.evicted_ms.iter().filter(move |(_, at_ms)| is_in_window(**at_ms, now_ms));
        recent.map(move |(&topic, &at_ms)| {
            (topic, Duration::from_millis(now_ms.saturating_sub(at_ms)))
        })
    }

    /// The topics with scheduled events after this wall time whose ids are forgotten.
    pub(crate) fn with_forgotten_waits(&self, wall_ms: u64) -> impl Iterator<Item = TopicId> {
        self.unknown_until_ms
            .iter()
            .filter(move |&(_, &until_ms)| until_ms > wall_ms)
            .map(|(&topic, _)| topic)
    }

    /// Drops the large fields that a checkpoint does not store. Afterwards, the table can only be encoded.
    pub(crate) fn drop_indexes(&mut self) {
        self.scheduled.drop_indexes();
        self.waiting.drop_indexes();
    }

    /// Rebuilds derived fields after decoding. `false`: the decoded ids are invalid.
    pub(crate) fn restore(&mut self, last_sequence: u64) -> bool {
        self.appended.restore(APPENDED_BYTES_MAX)
            && self.scheduled.restore(RECENTLY_SCHEDULED_IDS_MAX, self.last_number)
            && self.waiting.restore(WAITING_MAX, Offset::new(last_sequence))
    }

    /// Looks for an event among the recent ids and the requests. `may_be_forwarded`: also among those that this cell
    /// has passed on.
    fn find(
        &self,
        candidate: &Candidate,
        may_be_forwarded: bool,
        now_ms: u64,
        requests: &RequestTable,
    ) -> Found {
        let Some(identity) = candidate.identity else { return Found::Nothing };
        // Other events than requests cost no lookup there.
        let requests = candidate.event.reply_address().is_some().then_some(requests);
        let find = |identity| self.find_as(identity, now_ms, requests);
        if may_be_forwarded {
            find(identity.forwarded()).or_else(|| find(identity))
        } else {
            find(identity)
        }
    }

    fn find_as(&self, identity: Identity, now_ms: u64, requests: Option<&RequestTable>) -> Found {
        let Identity { tagged, untagged } = identity;
        let mut found = Found::Nothing;
        // This is the only lookup for a new ID.
        if identity.has_short_tag() {
            if !self.has_id(&tagged, now_ms) && !requests.is_some_and(|table| table.has_id(&tagged))
            {
                return Found::Nothing;
            }
            found = Found::OtherEvent;
        }
        let original_of = |fingerprint| {
            let recent = self.original(fingerprint, now_ms);
            recent.or_else(|| Some(requests?.offset_of(fingerprint)?.get()))
        };
        let mut original = original_of(&tagged);
        if original.is_none() && untagged != tagged {
            original = original_of(&untagged);
        }
        original.map_or(found, Found::Original)
    }

    /// Whether an event with this fingerprint's ID is remembered, whatever its type and key.
    fn has_id(&self, fingerprint: &Fingerprint, now_ms: u64) -> bool {
        if fingerprint.is_scheduled {
            self.scheduled.with_id(fingerprint).any(|id| is_in_window(id.stored_ms, now_ms))
                || self.waiting.with_id(fingerprint).next().is_some()
        } else {
            self.appended.has_id(fingerprint, now_ms.saturating_sub(millis(DUPLICATE_WINDOW)))
        }
    }

    fn original(&self, fingerprint: &Fingerprint, now_ms: u64) -> Option<u64> {
        let is_recent = |id: &KnownId| is_in_window(id.stored_ms, now_ms);
        let id = if fingerprint.is_scheduled {
            let recent = self.scheduled.get(fingerprint).copied().filter(is_recent);
            recent.or_else(|| self.waiting.get(fingerprint).copied())
        } else {
            self.appended.get(fingerprint).filter(is_recent)
        };
        id.map(|id| id.original)
    }
}

fn is_in_window(stored_ms: u64, now_ms: u64) -> bool {
    now_ms.saturating_sub(stored_ms) <= millis(DUPLICATE_WINDOW)
}

/// Consecutive events of a section that are not duplicates.
#[derive(Debug)]
pub(crate) struct FreshRun {
    /// Size of the section's events before the run.
    pub(crate) n_skipped_bytes: u32,
    /// A section with only the run.
    pub(crate) records: Records,
}

/// Splits a valid section at its duplicates.
pub(crate) fn runs(records: &Records, duplicates: &[Duplicate]) -> Vec<FreshRun> {
    if duplicates.is_empty() {
        return vec![FreshRun { n_skipped_bytes: 0, records: records.clone() }];
    }
    let mut sizes = records.events().flatten().map(|event| event.encoded_bytes());
    let mut runs = Vec::new();
    let mut first = 0;
    let mut at = 0;
    for end in duplicates.iter().map(|duplicate| duplicate.idx).chain([records.n_events]) {
        let n_events = end - first;
        let n_bytes: usize = sizes.by_ref().take(n_events as usize).sum();
        if n_events > 0 {
            let section = records.run(at..at + n_bytes, n_events);
            let records = Records::parse(section).expect("it is part of a valid section");
            runs.push(FreshRun { n_skipped_bytes: at as u32, records });
        }
        first = end + 1;
        at = at + n_bytes + sizes.next().unwrap_or_default();
    }
    runs
}
