//! I42: an offset may be a gap only if its event is erased, or if its topic is compacted and has a newer event of its key.
//!
//! The removal of an event that a group has not settled needs no check here. The group would settle that event without
//! a handler, which the checker finds in the history.

use std::collections::BTreeMap;

use tidings_checker::history::HistoryEvent;
use tidings_log::Block;
use tidings_types::effect::OffsetRange;
use tidings_types::layout::records::Records;
use tidings_types::offset::Offset;

use crate::check::group_model::Place;
use crate::payload;
use crate::plan::COMPACTED_TOPIC;
use crate::simulation::Simulation;

/// The number and the key of each event that was ever stored, by topic and offset.
pub(crate) type StoredEvents = BTreeMap<(u32, u64), (u64, Vec<u8>)>;

impl Simulation {
    pub(crate) fn remember_events(&mut self, offsets: OffsetRange, records: &Records) {
        for (offset, event) in (offsets.first.get()..).zip(records.events().flatten()) {
            let stored = || (payload::decode(event.payload()).event, event.key().to_vec());
            self.stored_events.entry((offsets.topic.get(), offset)).or_insert_with(stored);
        }
    }

    /// Checks a gap from `from` on. For the checker, the node still has the events that it may lack.
    pub(crate) fn record_gap(&mut self, node: u32, gap: &Block, from: Offset) {
        let topic = gap.offset_range.topic.get();
        for offset in gap.offset_range.first.max(from).get()..gap.end().get() {
            let stored = self.stored_events.get(&(topic, offset));
            let Some(&(event, _)) = stored.filter(|_| self.may_be_gap(topic, offset)) else {
                return self.fail(format!("I42: n{node} has removed the event {topic}/{offset}"));
            };
            self.stats.removed_events += 1;
            self.record(HistoryEvent::Read { node, topic, offset, event, is_whole: true });
        }
    }

    fn may_be_gap(&self, topic: u32, offset: u64) -> bool {
        let events = self.stored_events.range((topic, offset)..(topic, u64::MAX));
        let mut keys = events.map(|(_, (_, key))| key);
        self.erasures.requested.contains(&Place { topic, offset })
            || self.plan.compacts
                && topic == COMPACTED_TOPIC.get()
                && keys.next().is_some_and(|key| !key.is_empty() && keys.any(|later| later == key))
    }
}
