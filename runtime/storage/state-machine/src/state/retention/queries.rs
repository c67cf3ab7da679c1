//! Retention: which events have expired, and which of them a group still needs.
//!
//! Each topic is trimmed on its own, so an unsettled event holds back only its own topic. Only the ack floor
//! counts, not the acks above it. Dead letters and redriven events hold back nothing: they are settled in
//! their subscription and contain their payload.
//!
//! Events that a catch-up may still deliver outlast their age, but no size limit. Otherwise a type that no service ever
//! handles could fill the disk.

use std::collections::{BTreeMap, BinaryHeap};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use tidings_types::cell::SENDER_GROUP;
use tidings_types::id::{GroupId, TopicId};
use tidings_types::offset::{LogIndex, Offset};
use tidings_types::retention::{ABANDONED_COPY_WAIT, Retention, TopicRetention};
use tidings_types::seam::millis;
use tidings_types::version::ClusterVersion;

use crate::state::StateMachine;
use crate::state::groups::table::Group;
use crate::state::retention::purge_points::{PurgePoint, TopicEnd};
use crate::state::topics::table::Topic;

/// For each topic, the lowest ack floor that retention must respect, and a group that has it.
type Floors = BTreeMap<TopicId, (Offset, GroupId)>;

/// The oldest events of a topic.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Expired {
    /// The offset after them.
    pub end: Offset,
    pub n_events: u64,
    pub n_bytes: u64,
}

/// Events that have expired, and are kept because a group has not settled an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HeldBack {
    pub topic: TopicId,
    pub group: GroupId,
    /// The oldest event that the group has not settled.
    pub floor: Offset,
    pub n_events: u64,
    pub n_bytes: u64,
}

/// The progress of trimming one topic, as numbers of its spans.
struct Trimming<'a> {
    id: TopicId,
    topic: &'a Topic,
    /// The settings that apply to the topic.
    own: TopicRetention,
    n_expired: usize,
    /// The spans that no group needs.
    n_settled: usize,
}

impl<'a> Trimming<'a> {
    /// Starts to trim a topic: applies the age, and the topic's own limit of bytes.
    fn new(
        id: TopicId,
        topic: &'a Topic,
        own: TopicRetention,
        floors: &Floors,
        first_passed_over: Option<Offset>,
        retention: &Retention,
        now_ms: u64,
    ) -> Self {
        let spans = &topic.spans;
        let age_ms = millis(own.age_in(retention));
        let mut n_old = spans.n_older(age_ms, now_ms);
        if let Some(first) = first_passed_over
            && !own.drops
        {
            n_old = n_old.min(spans.n_before(first));
        }
        let is_surplus = |n_spans: &usize| {
            own.bytes.is_some_and(|limit| spans.end_bytes() - spans.bytes_before(*n_spans) >= limit)
        };
        let n_surplus = (1..=spans.list().len()).take_while(is_surplus).count();
        let n_settled = spans.n_before(floors.get(&id).map_or(topic.end, |&(floor, _)| floor));
        Self { id, topic, own, n_expired: n_old.max(n_surplus).min(n_settled), n_settled }
    }

    /// Bytes of the settled spans that would be kept.
    fn settled_bytes(&self) -> u64 {
        self.topic.spans.bytes_before(self.n_settled)
            - self.topic.spans.bytes_before(self.n_expired)
    }

    fn expired(&self) -> Option<(TopicId, Expired)> {
        let Topic { spans, start, .. } = self.topic;
        let end = spans.list().get(self.n_expired.checked_sub(1)?)?.end;
        let n_bytes = spans.bytes_before(self.n_expired) - spans.bytes_before(0);
        Some((self.id, Expired { end, n_events: end.since(*start), n_bytes }))
    }
}

/// Keeps a group's fired timers or keyed copies for as long as the `inputs` that may have caused them, because a reset
/// replays them. Settings on their `own` topic override this. `topics` is sorted by id.
fn keep_with_inputs(
    topics: &mut [Trimming<'_>],
    own: TopicId,
    inputs: impl Iterator<Item = TopicId>,
) {
    let index_of = |id: TopicId| topics.binary_search_by_key(&id, |trimming| trimming.id).ok();
    let mut oldest_ms = u64::MAX;
    let mut has_own_limits = false;
    for id in inputs.filter(|&id| id != own) {
        let Some(input) = index_of(id).and_then(|idx| topics.get(idx)) else { continue };
        if let Some(span) = input.topic.spans.list().get(input.n_expired) {
            oldest_ms = oldest_ms.min(span.oldest_ms);
            has_own_limits |= !input.own.quotas_bytes();
        }
    }
    let Some(kept) = index_of(own).and_then(|idx| topics.get_mut(idx)) else { return };
    if !kept.own.quotas_bytes() {
        return;
    }
    let n_unneeded = kept.topic.spans.list().partition_point(|span| span.newest_ms < oldest_ms);
    kept.n_expired = kept.n_expired.min(n_unneeded);
    if has_own_limits {
        // Like their input, they are exempt from the shared size limit.
        kept.n_settled = kept.n_settled.min(n_unneeded);
    }
}

/// Lets the largest topic lose a span, for as long as all topics together keep `limit` bytes.
fn quota_bytes(topics: &mut [Trimming<'_>], limit: u64) {
    let sharing = topics.iter().enumerate().filter(|(_, it)| it.own.quotas_bytes());
    let mut by_size: BinaryHeap<_> = sharing.map(|(idx, it)| (it.settled_bytes(), idx)).collect();
    let mut all_bytes: u64 = by_size.iter().map(|&(n_bytes, _)| n_bytes).sum();
    while let Some((n_bytes, idx)) = by_size.pop().filter(|_| all_bytes > limit) {
        let largest = topics.get_mut(idx).expect("it is an index of `topics`");
        largest.n_expired += 1;
        all_bytes -= n_bytes - largest.settled_bytes();
        if all_bytes < limit {
            largest.n_expired -= 1;
            return;
        }
        by_size.push((largest.settled_bytes(), idx));
    }
}

/// Queries about what has expired, and what the log can purge.
#[derive(Clone, Copy, Debug)]
pub struct RetentionQueries<'a> {
    pub(super) state: &'a StateMachine,
}

impl StateMachine {
    pub const fn retention(&self) -> RetentionQueries<'_> {
        RetentionQueries { state: self }
    }
}

impl RetentionQueries<'_> {
    /// The events that a Trim command deletes at this cluster time.
    pub fn expired(self, retention: &Retention, now_ms: u64) -> BTreeMap<TopicId, Expired> {
        self.expired_below(&self.floors(retention, now_ms), retention, now_ms)
    }

    /// The events of a topic that a Trim command would delete, if the topic had other settings.
    pub fn expired_with(
        self,
        topic: TopicId,
        own: TopicRetention,
        retention: &Retention,
        now_ms: u64,
    ) -> Expired {
        let mut changed = self.state.clone();
        changed.topics.set_retention(topic, own);
        changed.retention().expired(retention, now_ms).remove(&topic).unwrap_or_default()
    }

    /// The topics whose expired events a group holds back at this cluster time.
    pub fn held_back(self, retention: &Retention, now_ms: u64) -> Vec<HeldBack> {
        let floors = self.floors(retention, now_ms);
        let deleted = self.expired_below(&floors, retention, now_ms);
        let held_back = |(topic, all): (TopicId, Expired)| {
            let &(floor, group) = floors.get(&topic).filter(|&&(floor, _)| floor < all.end)?;
            let deleted = deleted.get(&topic).copied().unwrap_or_default();
            let n_events = all.n_events - deleted.n_events;
            let n_bytes = all.n_bytes - deleted.n_bytes;
            Some(HeldBack { topic, group, floor, n_events, n_bytes })
        };
        self.expired_below(&Floors::new(), retention, now_ms)
            .into_iter()
            .filter_map(held_back)
            .collect()
    }

    /// For each compacted topic, the retained offsets that every group has settled.
    pub fn compaction_horizons(self) -> BTreeMap<TopicId, Range<Offset>> {
        let compacted = self.state.topics.iter().filter(|(_, topic)| topic.retention.compacts);
        let mut horizons: BTreeMap<_, _> =
            compacted.map(|(id, it)| (id, it.start..it.end)).collect();
        if horizons.is_empty() {
            return horizons;
        }
        for (topic, subscription) in
            self.state.groups.values().flat_map(|group| &group.subscriptions)
        {
            if let Some(settled) = horizons.get_mut(topic) {
                settled.end = settled.end.min(subscription.cursor().floor());
            }
        }
        horizons
    }

    /// Since when a group has had no member. `None` if it has a member, or does not exist.
    pub fn idle_since_ms(self, group: GroupId) -> Option<u64> {
        let group = self.state.groups.get(&group)?;
        group.members.is_empty().then_some(group.idle_since_ms)
    }

    /// The entries up to which a purge is possible, oldest first: the last Checkpoint entries.
    pub fn checkpoints(self) -> impl Iterator<Item = LogIndex> {
        self.state.purge_points.iter().map(|point| point.index)
    }

    /// The last entry that replicas may delete.
    pub const fn purged(self) -> LogIndex {
        self.state.purged
    }

    /// The events that every replica must have, for each topic.
    pub fn retained(self) -> impl Iterator<Item = (TopicId, Range<Offset>)> {
        self.state.topics.iter().map(|(id, topic)| (id, topic.start..topic.end))
    }

    /// The first event of a topic that every replica must have. `None` if the topic does not exist.
    pub fn retained_start(self, topic: TopicId) -> Option<Offset> {
        self.state.topics.get(topic).map(|found| found.start)
    }

    /// The log after the last applied entry.
    pub(crate) fn purge_point(self) -> PurgePoint {
        let ends = self.state.topics.iter().map(|(topic, found)| TopicEnd {
            topic,
            offset: found.end,
            n_bytes: found.spans.end_bytes(),
        });
        let ends = Arc::new(ends.collect());
        PurgePoint {
            index: self.state.applied,
            ts_ms: self.state.ts_ms,
            log_bytes: self.state.log_bytes,
            ends,
        }
    }

    fn expired_below(
        self,
        floors: &Floors,
        retention: &Retention,
        now_ms: u64,
    ) -> BTreeMap<TopicId, Expired> {
        let passed_over = self.state.passed_over().first_recent(now_ms);
        let mut topics: Vec<_> = self
            .state
            .topics
            .iter()
            .map(|(id, topic)| {
                let first = passed_over.get(&id).copied();
                Trimming::new(id, topic, self.settings(topic), floors, first, retention, now_ms)
            })
            .collect();
        for group in self.state.groups.values() {
            // A group that asks cannot be reset.
            if let Some(timer_topic) = group.timer_topic(&self.state.topics)
                && !group.asks()
            {
                let inputs = group.subscriptions.keys().copied().filter(|&id| id != timer_topic);
                if let Some(keyed_topic) = group.keyed_topic(&self.state.topics) {
                    keep_with_inputs(&mut topics, keyed_topic, inputs.clone());
                }
                keep_with_inputs(&mut topics, timer_topic, inputs);
            }
        }
        if retention.bytes != 0 {
            quota_bytes(&mut topics, retention.bytes);
        }
        topics.iter().filter_map(Trimming::expired).collect()
    }

    fn settings(self, topic: &Topic) -> TopicRetention {
        if self.state.version < ClusterVersion::SECOND {
            return topic.retention;
        }
        topic.retention.for_topic(&topic.name)
    }

    /// How long an event waits for a group without members. `None` if it waits until an operator decides, which is the
    /// rule: only the copy of a broadcast service ends without anyone removing it.
    fn wait_for_members(self, group: &Group, retention: &Retention) -> Option<Duration> {
        if group.is_paused {
            return None;
        }
        if self.state.version < ClusterVersion::SECOND {
            let is_kept = group.state.is_some() || group.name.as_str() == SENDER_GROUP;
            return if is_kept { None } else { Some(retention.idle_service) };
        }
        group.name.owner().is_some().then_some(ABANDONED_COPY_WAIT)
    }

    /// The ack floors that retention must respect. It leaves out the topics that drop unsettled events, and the events
    /// that have waited too long for a member. The time for which a group has rested before an event does not count.
    fn floors(self, retention: &Retention, now_ms: u64) -> Floors {
        let mut floors = Floors::new();
        for (&id, group) in &self.state.groups {
            let is_over = |&wait_ms: &u64| {
                self.idle_since_ms(id).is_some_and(|since| since.saturating_add(wait_ms) <= now_ms)
            };
            let ended_wait_ms = self.wait_for_members(group, retention).map(millis).filter(is_over);
            let keeps =
                |topic: &&Topic| !topic.retention.drops || group.name.is_timer_topic(&topic.name);
            for (&topic, subscription) in &group.subscriptions {
                let Some(Topic { spans, .. }) = self.state.topics.get(topic).filter(keeps) else {
                    continue;
                };
                let n_given_up = ended_wait_ms.map_or(0, |wait_ms| spans.n_older(wait_ms, now_ms));
                let given_up = spans.list().iter().take(n_given_up).map(|span| span.end);
                let own = (given_up.fold(subscription.cursor().floor(), Offset::max), id);
                floors.entry(topic).and_modify(|lowest| *lowest = own.min(*lowest)).or_insert(own);
            }
        }
        floors
    }
}
