//! The bytes with which one group uses its [burst allowance](tidings_types::disk_quota).

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use tidings_types::disk_quota::DiskQuotas;
use tidings_types::event::EventTiming;
use tidings_types::id::TopicId;

/// The full topics that a group tells apart. Further topics are counted together with the last of them.
const BALANCES_MAX: usize = 16;

/// For each full topic, the bytes that a group has added, less the bytes that it has helped to delete.
///
/// A balance ends when its topic has capacity again. A negative balance ends too, because publishers then take that space.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Balances(BTreeMap<TopicId, i64>);

impl Balances {
    /// The part of its burst allowance that the group uses.
    pub(crate) fn n_bytes(&self) -> u64 {
        let sum = self.0.values().copied().fold(0, i64::saturating_add);
        sum.try_into().unwrap_or(0)
    }

    pub(crate) fn of(&mut self, topic: TopicId) -> &mut i64 {
        let has_place = self.0.len() < BALANCES_MAX || self.0.contains_key(&topic);
        let last = self.0.keys().next_back().copied().unwrap_or(topic);
        self.0.entry(if has_place { topic } else { last }).or_default()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Ends the balances of the topics that have capacity again.
    pub(crate) fn retain_full(&mut self, quotas: &DiskQuotas) {
        self.0.retain(|&topic, _| quotas.check_topic(topic, EventTiming::Scheduled).is_err());
    }
}
