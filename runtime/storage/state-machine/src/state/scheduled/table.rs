//! Scheduled events: each waits in the store for its time, and is then appended to its topic.
//!
//! The state has only their totals. It cannot see whether a row exists, so the leader reads the rows
//! that it wants to remove, and names the entry at which it has read them. If another removal was
//! applied after that entry, the removal is refused. So each event leaves once, and new events cause no
//! conflict.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use tidings_types::effect::{Effect, Refused};
use tidings_types::id::TopicId;
use tidings_types::layout::records::Records;
use tidings_types::layout::scheduled::{ScheduleKey, ScheduledRef};
use tidings_types::limits::TOPIC_SCHEDULED_BYTES_MAX;
use tidings_types::offset::LogIndex;
use tidings_types::store::{KeyRange, StoreWrite, Table};

/// The multiple of the quota from which on events that handlers emit are refused. They get more capacity, because the
/// handler's work is already done. Normally its process notices the full quota earlier, and retries the event later.
pub(crate) const HANDLERS_FACTOR: u64 = 2;

/// The totals of all scheduled events.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Schedule {
    /// The sequence of the newest event.
    last_sequence: u64,
    /// The last entry that has removed events.
    removed_at: LogIndex,
    /// The totals of each topic that has scheduled events.
    topics: BTreeMap<TopicId, ScheduledTotals>,
    #[serde(skip)]
    n_events: u64,
    /// The topics that have used up their quota.
    #[serde(skip)]
    full: BTreeSet<TopicId>,
}

/// The scheduled events of one topic.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScheduledTotals {
    pub n_events: u64,
    /// The bytes that they take of the topic's quota.
    pub n_bytes: u64,
}

impl Schedule {
    /// The number of scheduled events.
    pub const fn n_events(&self) -> u64 {
        self.n_events
    }

    /// The sequence of the event that was scheduled last.
    pub const fn last_sequence(&self) -> u64 {
        self.last_sequence
    }

    /// The topics that have scheduled events.
    pub const fn topics(&self) -> &BTreeMap<TopicId, ScheduledTotals> {
        &self.topics
    }

    /// The topics whose scheduled events have used up their quota.
    pub const fn full(&self) -> &BTreeSet<TopicId> {
        &self.full
    }

    /// Checks that a section is not scheduled, or that its topic has quota left. Events that a handler
    /// emits may exceed the quota.
    pub(crate) fn check_capacity(
        &self,
        records: &Records,
        is_emitted: bool,
    ) -> Result<(), Refused> {
        let factor = if is_emitted { HANDLERS_FACTOR } else { 1 };
        let is_full = || self.totals(records.topic).n_bytes >= factor * TOPIC_SCHEDULED_BYTES_MAX;
        if records.is_scheduled() && is_full() { Err(Refused::ScheduleFull) } else { Ok(()) }
    }

    /// Stores the events of a section that [`is_readable`] accepts.
    pub(crate) fn add(&mut self, records: &Records, effects: &mut Vec<Effect>) {
        let mut totals = self.totals(records.topic);
        for event in records.events().flatten() {
            self.last_sequence += 1;
            let key = ScheduleKey { at_ms: event.time_ms, sequence: self.last_sequence };
            let scheduled = ScheduledRef::new(records.topic, key, &event);
            totals.n_events += 1;
            totals.n_bytes += scheduled.n_bytes();
            effects.extend(scheduled.puts(&event).map(Effect::Write));
        }
        self.set_totals(records.topic, totals);
    }

    /// Removes, in the entry `index`, events that the store had after the entry `read_at`.
    ///
    /// # Errors
    /// If events were removed since, or the totals rule out that these events exist. Nothing is changed.
    pub(crate) fn remove(
        &mut self,
        events: &[ScheduledRef],
        read_at: LogIndex,
        index: LogIndex,
        effects: &mut Vec<Effect>,
    ) -> Result<(), Refused> {
        if read_at < self.removed_at {
            return Err(Refused::ScheduleChanged);
        }
        let mut left = BTreeMap::new();
        for event in events {
            let totals = left.entry(event.topic).or_insert_with(|| self.totals(event.topic));
            totals.n_events = totals.n_events.checked_sub(1).ok_or(Refused::Malformed)?;
            totals.n_bytes =
                totals.n_bytes.checked_sub(event.n_bytes()).ok_or(Refused::Malformed)?;
        }
        left.into_iter().for_each(|(topic, totals)| self.set_totals(topic, totals));
        self.removed_at = index;
        effects.extend(events.iter().flat_map(ScheduledRef::deletes).map(Effect::Write));
        Ok(())
    }

    /// Removes all events of a topic, in the entry `index`.
    pub(crate) fn remove_topic(
        &mut self,
        topic: TopicId,
        index: LogIndex,
        effects: &mut Vec<Effect>,
    ) {
        if self.topics.contains_key(&topic) {
            self.set_totals(topic, ScheduledTotals::default());
            self.removed_at = index;
            let clear =
                |table| Effect::Write(StoreWrite::DeleteRange { table, keys: KeyRange::ALL });
            effects.extend([Table::Scheduled(topic), Table::ScheduledIds(topic)].map(clear));
        }
    }

    fn totals(&self, topic: TopicId) -> ScheduledTotals {
        self.topics.get(&topic).copied().unwrap_or_default()
    }

    pub(crate) fn set_totals(&mut self, topic: TopicId, totals: ScheduledTotals) {
        self.n_events = self.n_events - self.totals(topic).n_events + totals.n_events;
        self.topics.remove(&topic);
        self.full.remove(&topic);
        if totals.n_events > 0 {
            self.topics.insert(topic, totals);
            self.full.extend((totals.n_bytes >= TOPIC_SCHEDULED_BYTES_MAX).then_some(topic));
        }
    }

    /// Rebuilds derived fields after decoding. `false`: the decoded totals are invalid.
    pub(crate) fn restore(&mut self, is_topic: impl Fn(TopicId) -> bool) -> bool {
        for (topic, totals) in std::mem::take(&mut self.topics) {
            let n_possible = self.last_sequence - self.n_events;
            if !is_topic(topic) || !(1..=n_possible).contains(&totals.n_events) {
                return false;
            }
            self.set_totals(topic, totals);
        }
        true
    }
}

/// Whether all events of a section can be read.
pub(crate) fn is_readable(records: &Records) -> bool {
    let mut n_events = 0;
    records.events().all(|event| {
        n_events += 1;
        event.is_ok()
    }) && n_events == records.n_events
}
