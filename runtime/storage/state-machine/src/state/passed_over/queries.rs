//! Queries about the events that groups have passed over.

use std::collections::BTreeMap;
use std::ops::Range;

use tidings_types::cell::Way;
use tidings_types::filter::EventFilter;
use tidings_types::id::{GroupId, TopicId, TypeHash};
use tidings_types::layout::acks::Exception;
use tidings_types::layout::catch_up::{CatchUpFate, TopicType};
use tidings_types::layout::records::Event;
use tidings_types::layout::transfer::ReplayMark;
use tidings_types::offset::{LogIndex, Offset, TopicOffset};

use crate::state::StateMachine;
use crate::state::passed_over::table::{PassedOver, TypeRecord};

/// The events of one type that a catch-up covers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DueEvents {
    pub of: TopicType,
    /// They lie among these offsets.
    pub offsets: Range<Offset>,
    pub n_events: u64,
    /// The cluster time from which they have waited for the catch-up.
    pub since_ms: u64,
}

/// The retained events of one type that a catch-up has left out.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MissedEvents {
    pub group: GroupId,
    pub of: TopicType,
    /// `None` if a catch-all takes the type.
    pub event_type: Option<String>,
    pub first: Offset,
    /// An upper bound, if some were compacted, erased or deleted.
    pub n_events: u64,
    /// The cluster time of the catch-up.
    pub since_ms: u64,
}

/// A type that a group has passed over while no service handled it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PassedOverType {
    pub group: GroupId,
    pub of: TopicType,
    /// Whether the log knows that the service ignores it on purpose.
    pub is_ignored: bool,
}

/// Queries about the events that groups have passed over.
#[derive(Clone, Copy, Debug)]
pub struct PassedOverQueries<'a> {
    state: &'a StateMachine,
}

impl StateMachine {
    pub const fn passed_over(&self) -> PassedOverQueries<'_> {
        PassedOverQueries { state: self }
    }
}

impl<'a> PassedOverQueries<'a> {
    pub fn types(self) -> impl Iterator<Item = PassedOverType> {
        let all = self.table().all();
        all.map(|(group, of, record)| PassedOverType { group, of, is_ignored: record.is_ignored })
    }

    /// The last entry that added one of the [types](Self::types).
    pub const fn added_at(self) -> LogIndex {
        self.table().added_at
    }

    /// The groups that wait for a catch-up.
    pub fn due_groups(self) -> impl Iterator<Item = GroupId> {
        self.table().due_groups()
    }

    /// Whether a group waits for the same catch-up as after this entry.
    pub fn is_due_since(self, group: GroupId, index: LogIndex) -> bool {
        self.table().due_changed_at(group).is_some_and(|changed_at| changed_at <= index)
    }

    /// The events that a catch-up of a group would cover now.
    pub fn due(self, group: GroupId) -> Vec<DueEvents> {
        let events = |&of: &TopicType| {
            let record = self.table().get(group, of)?;
            let (offsets, n_events) = record.recent(self.state.ts_ms);
            let since_ms = record.changed_ms.max(self.table().declared_ms(group)?);
            Some(DueEvents { of, offsets, n_events, since_ms })
        };
        self.table().due_types(group).iter().filter_map(events).collect()
    }

    /// For each topic, the first event that a catch-up at this cluster time could deliver.
    pub(crate) fn first_recent(self, now_ms: u64) -> BTreeMap<TopicId, Offset> {
        let mut firsts = BTreeMap::new();
        for (_, of, record) in self.table().all() {
            let (offsets, _) = record.recent(now_ms);
            if !offsets.is_empty() {
                let first = firsts.entry(of.topic).or_insert(offsets.start);
                *first = offsets.start.min(*first);
            }
        }
        firsts
    }

    /// The missed events of all groups.
    pub fn missed(self) -> Vec<MissedEvents> {
        let all = self.table().all();
        all.filter_map(|(group, of, record)| self.as_missed(group, of, record)).collect()
    }

    /// The missed events of a group in one topic.
    pub fn missed_of(self, group: GroupId, topic: TopicId) -> Vec<MissedEvents> {
        let of_topic = self.table().of(group).filter(|(of, _)| of.topic == topic);
        of_topic.filter_map(|(of, record)| self.as_missed(group, of, record)).collect()
    }

    /// What a catch-up does with an event of a due type, unless its key has moved on. `None` if the group has not passed
    /// it over.
    pub fn fate_of(self, group: GroupId, at: TopicOffset, event: &Event) -> Option<CatchUpFate> {
        let found = self.state.groups.get(&group)?;
        let subscription = found.subscriptions.get(&at.topic)?;
        let cursor = subscription.cursor();
        if !cursor.is_acked(at.offset) {
            return None;
        }
        let fate = match subscription.exceptions.get(at.offset) {
            Some(Exception::Ignored) => CatchUpFate::Deliver,
            None | Some(Exception::Unknown) => {
                match subscription.marks.mark_of(at.offset, event.type_hash(), cursor)? {
                    ReplayMark::Ignored => CatchUpFate::Deliver,
                    // It may have been handled, so an operator must decide.
                    ReplayMark::Forgotten => CatchUpFate::DeadLetter,
                    _ => return None,
                }
            }
            Some(_) => return None,
        };
        let asked = event.reply_address().and_then(|to| self.state.groups().asked_as(to.group));
        if asked == Some(group) {
            return Some(CatchUpFate::Leave);
        }
        // Handled timers and answers stay in the old cell, so nothing here shows whether they have moved the key on.
        let may_have_moved_on = found.state.is_some() && event.way() == Way::Moved;
        Some(if may_have_moved_on { CatchUpFate::DeadLetter } else { fate })
    }

    /// Whether a handler of a group has completed an event, or may have.
    pub fn has_handled(self, group: GroupId, at: TopicOffset, type_hash: TypeHash) -> bool {
        let Some(found) = self.state.groups.get(&group) else { return false };
        let Some(subscription) = found.subscriptions.get(&at.topic) else { return false };
        subscription.cursor().is_acked(at.offset)
            && match subscription.exception_of(at.offset, type_hash) {
                None | Some(Exception::Unknown) => true,
                // The event of a cancelled or replaced timer is skipped without a handler call.
                Some(Exception::Skipped) => found.timer_topic(&self.state.topics) != Some(at.topic),
                Some(_) => false,
            }
    }

    /// For each topic of a group, the offset after the last settled event.
    pub fn settled_ends(self, group: GroupId) -> impl Iterator<Item = TopicOffset> {
        let subscriptions =
            self.state.groups.get(&group).into_iter().flat_map(|found| &found.subscriptions);
        subscriptions.map(|(&topic, found)| TopicOffset::new(topic, found.cursor().end()))
    }

    /// Whether some version of a group's service has a handler for a type.
    pub(super) fn has_handler(self, group: GroupId, of: TopicType) -> bool {
        self.filter_of(group, of).is_some()
    }

    fn filter_of(self, group: GroupId, of: TopicType) -> Option<&'a EventFilter> {
        let topic = self.state.topic_name(of.topic)?.shown();
        self.state.groups.get(&group)?.filters.find_by_hash(topic, of.type_hash)
    }

    fn as_missed(self, group: GroupId, of: TopicType, record: &TypeRecord) -> Option<MissedEvents> {
        let first = self.state.retention().retained_start(of.topic)?.max(record.offsets.start);
        if !record.is_missed() || record.offsets.end <= first {
            return None;
        }
        Some(MissedEvents {
            group,
            of,
            event_type: self.filter_of(group, of)?.event_type.clone(),
            first,
            n_events: record.n_events.min(record.offsets.end.since(first)),
            since_ms: record.changed_ms,
        })
    }

    const fn table(self) -> &'a PassedOver {
        &self.state.added.passed_over
    }
}
