//! Where and when each group has passed over the types that no service handled.
//!
//! Invariant: between two sections, `due` lists exactly the types that have both a handler and recent events. Its
//! records are never evicted, because the dispatcher waits for their catch-up.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tidings_types::id::{GroupId, TopicId};
use tidings_types::layout::catch_up::TopicType;
use tidings_types::limits::{
    ALL_PASSED_OVER_TYPES_MAX, CATCH_UP_WINDOW, GROUP_PASSED_OVER_TYPES_MAX,
};
use tidings_types::offset::{LogIndex, Offset};
use tidings_types::seam::millis;

const MINUTE_MS: u64 = 60_000;
/// The catch-ups that one declaration can cause. More than one is needed if an older version acks an event after the
/// search. The limit stops a member that keeps passing over a type which it has declared.
const ROUNDS_MAX: u8 = 8;
/// A group is cut to this many records, so that old types leave capacity for new ones.
const GROUP_TYPES_KEPT: usize = GROUP_PASSED_OVER_TYPES_MAX * 3 / 4;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PassedOver {
    groups: BTreeMap<GroupId, Arc<GroupRecords>>,
    due: BTreeMap<GroupId, Due>,
    /// The last entry that added a record.
    pub(super) added_at: LogIndex,
    /// The groups whose due types the current section may have changed.
    #[serde(skip)]
    pub(super) outdated: BTreeSet<GroupId>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct GroupRecords {
    types: BTreeMap<TopicType, TypeRecord>,
    /// The cluster time of the last new filter or operator's seek.
    declared_ms: u64,
    n_rounds_left: u8,
}

/// A catch-up that waits for the leader.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Due {
    types: Vec<TopicType>,
    /// The last entry that made a running search outdated.
    changed_at: LogIndex,
}

/// The passed-over events of one type.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct TypeRecord {
    /// From the first to the last of them.
    pub(super) offsets: Range<Offset>,
    pub(super) n_events: u64,
    /// Those of the last hour that no catch-up has covered, oldest first.
    minutes: VecDeque<Minute>,
    /// The cluster time of the last event or catch-up.
    pub(super) changed_ms: u64,
    /// Whether the service ignores the type on purpose. The record then has no events.
    pub(super) is_ignored: bool,
    /// Whether some service had a handler for later events. `offsets` must never span those.
    is_closed: bool,
}

/// The events that were passed over within one minute.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Minute {
    last_ms: u64,
    first: Offset,
    n_events: u64,
}

impl Minute {
    fn is_recent(&self, now_ms: u64) -> bool {
        is_in_window(self.last_ms, now_ms)
    }
}

fn is_in_window(then_ms: u64, now_ms: u64) -> bool {
    now_ms.saturating_sub(then_ms) <= millis(CATCH_UP_WINDOW)
}

impl TypeRecord {
    /// The offsets and the number of the events that were passed over in the hour before this cluster time.
    pub(super) fn recent(&self, now_ms: u64) -> (Range<Offset>, u64) {
        let recent = || self.minutes.iter().filter(move |minute| minute.is_recent(now_ms));
        let first = recent().map(|minute| minute.first).min().unwrap_or(self.offsets.end);
        (first..self.offsets.end, recent().map(|minute| minute.n_events).sum())
    }

    /// Whether a catch-up has left out all its events.
    pub(super) fn is_missed(&self) -> bool {
        self.minutes.is_empty() && self.n_events > 0
    }

    fn add(&mut self, offset: Offset, now_ms: u64) {
        if self.is_closed || self.n_events == 0 {
            *self = Self { offsets: offset..offset, ..Self::default() };
        }
        self.offsets = self.offsets.start.min(offset)..self.offsets.end.max(offset.next());
        self.n_events += 1;
        match self.minutes.back_mut() {
            Some(minute) if minute.last_ms / MINUTE_MS == now_ms / MINUTE_MS => {
                minute.last_ms = now_ms;
                minute.first = minute.first.min(offset);
                minute.n_events += 1;
            }
            _ => {
                self.minutes.retain(|minute| minute.is_recent(now_ms));
                self.minutes.push_back(Minute { last_ms: now_ms, first: offset, n_events: 1 });
            }
        }
    }

    /// Keeps only the events below `end`. Returns whether the record is still needed.
    fn truncate(&mut self, end: Offset) -> bool {
        if end < self.offsets.end {
            let dropped = self.minutes.iter().filter(|minute| minute.first >= end);
            let n_dropped = dropped.map(|minute| minute.n_events).sum();
            self.minutes.retain(|minute| minute.first < end);
            self.offsets.end = end.max(self.offsets.start);
            let n_offsets = self.offsets.end.since(self.offsets.start);
            self.n_events = self.n_events.saturating_sub(n_dropped).min(n_offsets);
        }
        self.is_ignored || self.n_events > 0
    }
}

impl PassedOver {
    pub(crate) fn is_empty(&self) -> bool {
        self.groups.is_empty()
    }

    pub(super) fn all(&self) -> impl Iterator<Item = (GroupId, TopicType, &TypeRecord)> {
        let groups = self.groups.keys();
        groups.flat_map(|&group| self.of(group).map(move |(of, record)| (group, of, record)))
    }

    pub(super) fn of(&self, group: GroupId) -> impl Iterator<Item = (TopicType, &TypeRecord)> {
        let records = self.groups.get(&group).into_iter().flat_map(|records| &records.types);
        records.map(|(&of, record)| (of, record))
    }

    pub(super) fn get(&self, group: GroupId, of: TopicType) -> Option<&TypeRecord> {
        self.groups.get(&group)?.types.get(&of)
    }

    /// The types with events that no catch-up has covered.
    pub(super) fn recent_types(&self, group: GroupId) -> impl Iterator<Item = TopicType> {
        self.of(group).filter(|(_, record)| !record.minutes.is_empty()).map(|(of, _)| of)
    }

    pub(super) fn due_groups(&self) -> impl Iterator<Item = GroupId> {
        self.due.keys().copied()
    }

    pub(crate) fn due_types(&self, group: GroupId) -> &[TopicType] {
        self.due.get(&group).map_or(&[], |due| &due.types)
    }

    pub(super) fn due_changed_at(&self, group: GroupId) -> Option<LogIndex> {
        self.due.get(&group).map(|due| due.changed_at)
    }

    pub(super) fn declared_ms(&self, group: GroupId) -> Option<u64> {
        self.groups.get(&group).map(|records| records.declared_ms)
    }

    pub(super) fn set_due(&mut self, group: GroupId, types: Vec<TopicType>, index: LogIndex) {
        if types.is_empty() {
            self.due.remove(&group);
        } else {
            self.due.insert(group, Due { types, changed_at: index });
        }
    }

    /// Whether an older version may still ack events of a type that the group has just declared.
    pub(super) fn expects_late_acks(&self, group: GroupId, now_ms: u64) -> bool {
        self.groups.get(&group).is_some_and(|records| records.expects_late_acks(now_ms))
    }

    pub(super) fn expect_late_acks(&mut self, group: GroupId, now_ms: u64) {
        let records = Arc::make_mut(self.groups.entry(group).or_default());
        records.declared_ms = now_ms;
        records.n_rounds_left = ROUNDS_MAX;
    }

    /// Records an event at this cluster time, in the entry `index`.
    pub(super) fn add(
        &mut self,
        group: GroupId,
        of: TopicType,
        offset: Offset,
        now_ms: u64,
        index: LogIndex,
    ) {
        let types = &mut Arc::make_mut(self.groups.entry(group).or_default()).types;
        if !types.contains_key(&of) {
            if types.len() >= GROUP_PASSED_OVER_TYPES_MAX {
                return;
            }
            self.added_at = index;
        }
        let record = types.entry(of).or_default();
        if !record.is_ignored {
            record.add(offset, now_ms);
        }
        record.changed_ms = now_ms;
    }

    /// Notes that the group has passed over these types while some service had a handler for them.
    pub(super) fn close<'a>(&mut self, group: GroupId, types: impl Iterator<Item = &'a TopicType>) {
        let Some(records) = self.groups.get_mut(&group) else { return };
        for of in types {
            if records.types.get(of).is_some_and(|record| !record.is_closed)
                && let Some(record) = Arc::make_mut(records).types.get_mut(of)
            {
                record.is_closed = true;
            }
        }
    }

    pub(super) fn set_ignored(&mut self, group: GroupId, of: TopicType, is_ignored: bool) {
        if let Some(record) = self.record_mut(group, of)
            && record.is_ignored != is_ignored
        {
            *record =
                TypeRecord { is_ignored, changed_ms: record.changed_ms, ..TypeRecord::default() };
        }
    }

    /// Treats all events of a type as if they were passed over at this cluster time.
    pub(super) fn include_missed(&mut self, group: GroupId, of: TopicType, now_ms: u64) {
        let Some(record) = self.record_mut(group, of) else { return };
        let all =
            Minute { last_ms: now_ms, first: record.offsets.start, n_events: record.n_events };
        record.minutes = VecDeque::from([all]);
        self.expect_late_acks(group, now_ms);
    }

    /// Ends the catch-up of a type, which has found this many events from `searched_from` on.
    pub(super) fn finish(
        &mut self,
        group: GroupId,
        of: TopicType,
        searched_from: Offset,
        n_found: u64,
        now_ms: u64,
    ) {
        let Some(record) = self.record_mut(group, of) else { return };
        record.minutes.clear();
        record.n_events = record.n_events.saturating_sub(n_found);
        record.changed_ms = now_ms;
        record.truncate(searched_from);
    }

    pub(super) fn end_round(&mut self, group: GroupId) {
        if let Some(records) = self.groups.get_mut(&group).map(Arc::make_mut) {
            records.n_rounds_left = records.n_rounds_left.saturating_sub(1);
        }
    }

    /// Keeps only a group's events below an offset of each topic; none of a topic without one.
    pub(super) fn truncate(&mut self, group: GroupId, end_of: impl Fn(TopicId) -> Option<Offset>) {
        if let Some(records) = self.groups.get_mut(&group).map(Arc::make_mut) {
            records
                .types
                .retain(|of, record| end_of(of.topic).is_some_and(|end| record.truncate(end)));
        }
    }

    pub(super) fn remove_group(&mut self, group: GroupId) {
        self.groups.remove(&group);
        self.due.remove(&group);
    }

    /// Drops the records of deleted events, and then those that have been unchanged for longest.
    pub(super) fn limit(
        &mut self,
        has_group: impl Fn(GroupId) -> bool,
        start_of: impl Fn(TopicId) -> Option<Offset>,
        now_ms: u64,
    ) {
        self.due.retain(|&group, _| has_group(group));
        let mut dropped = Vec::new();
        let mut kept = Vec::new();
        for &group in self.groups.keys().filter(|group| !self.due.contains_key(group)) {
            let mut of_group = Vec::new();
            for (of, record) in self.of(group) {
                let is_deleted = start_of(of.topic).is_none_or(|start| record.offsets.end <= start);
                if is_deleted && !is_in_window(record.changed_ms, now_ms) {
                    dropped.push((record.changed_ms, group, of));
                } else {
                    of_group.push((record.changed_ms, group, of));
                }
            }
            dropped.extend(oldest_beyond(&mut of_group, GROUP_TYPES_KEPT));
            kept.append(&mut of_group);
        }
        dropped.extend(oldest_beyond(&mut kept, ALL_PASSED_OVER_TYPES_MAX));
        for (_, group, of) in dropped {
            if let Some(records) = self.groups.get_mut(&group) {
                Arc::make_mut(records).types.remove(&of);
            }
        }
        self.groups.retain(|&group, records| {
            has_group(group) && (!records.types.is_empty() || records.expects_late_acks(now_ms))
        });
    }

    /// A record to change, after which the group's due types are found again.
    fn record_mut(&mut self, group: GroupId, of: TopicType) -> Option<&mut TypeRecord> {
        let records = self.groups.get_mut(&group)?;
        self.outdated.insert(group);
        Arc::make_mut(records).types.get_mut(&of)
    }
}

impl GroupRecords {
    fn expects_late_acks(&self, now_ms: u64) -> bool {
        self.n_rounds_left > 0 && is_in_window(self.declared_ms, now_ms)
    }
}

/// Takes out the smallest items, so that at most `n_kept` remain.
fn oldest_beyond<T: Ord>(items: &mut Vec<T>, n_kept: usize) -> Vec<T> {
    let n_excess = items.len().saturating_sub(n_kept);
    if n_excess > 0 {
        items.sort_unstable();
    }
    items.drain(..n_excess).collect()
}
