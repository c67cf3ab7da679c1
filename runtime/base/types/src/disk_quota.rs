//! Quotas of the disk: how much one topic or one group may hold.
//!
//! The quota follows the space that is still free. So a lone holder can use most of a disk, the largest holder
//! stops growing first, and smaller holders keep capacity. Network switches share their buffers by this rule, which
//! is known as dynamic thresholds.
//!
//! A full topic stops its publishers. Its backlog can only be deleted after handlers have settled it, and handlers
//! emit events. So each group has a *burst allowance*: capacity of its own for the events that it emits to full topics. A
//! group that emits without end uses up only its own burst allowance, and the other groups still work off their backlogs.
//!
//! Among cells, a full topic stops its publishers in every cell. The events that are already at the broker may exceed its
//! quota, because the events of all other topics are behind them.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::id::{GroupId, TopicId};
use crate::name::GroupName;

/// The smallest quota. A smaller holder is stopped only by a full disk.
const QUOTA_BYTES_MIN: u64 = 4 << 20;
/// The fraction of its own size that a holder leaves to the others at least.
const FREE_FRACTION: u64 = 8;
/// The bytes that a large holder also leaves, for the writes that are on their way when it is stopped.
const MARGIN_BYTES: u64 = 64 << 20;
/// The burst allowance of a group on a full disk. These bytes go to the prepared segments of the log.
const BURST_ALLOWANCE_BYTES_MIN: u64 = 1 << 20;
/// The replies that a group keeps even on a full disk.
const REPLY_QUOTA_BYTES_MIN: u64 = 1 << 20;

/// The bytes up to which a holder may grow, if the disk has `spare_bytes` beyond its reserve.
pub fn quota_bytes(spare_bytes: u64) -> u64 {
    let of_large_disk = spare_bytes.saturating_sub(MARGIN_BYTES).saturating_mul(FREE_FRACTION);
    of_large_disk.max(spare_bytes).max(QUOTA_BYTES_MIN)
}

/// The limits that follow from the spare space of a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QuotaLimits {
    /// The bytes up to which a holder may grow.
    pub quota_bytes: u64,
    /// The bytes that a group may emit to full topics. The spare space shrinks while the group emits, so the group
    /// leaves at least as much as it has taken.
    pub burst_allowance_bytes: u64,
    pub is_disk_full: bool,
}

impl QuotaLimits {
    /// The limits for a disk that has `spare_bytes` beyond its reserve.
    pub fn of_spare(spare_bytes: u64) -> Self {
        Self {
            quota_bytes: quota_bytes(spare_bytes),
            burst_allowance_bytes: spare_bytes.max(BURST_ALLOWANCE_BYTES_MIN),
            is_disk_full: spare_bytes == 0,
        }
    }

    /// The limit for a group's replies, given the sizes of its state and of the disk's largest holder of other data.
    ///
    /// Replies yield before any work has to wait. They leave a quarter of the group's quota for its state to grow, and
    /// leave as much spare space as they take. Once some holder nears its quota, they get only an eighth of that.
    pub fn reply_bytes_max(self, state_bytes: u64, largest_bytes: u64) -> u64 {
        let usable_bytes = self.quota_bytes / 4 * 3;
        let fraction = if largest_bytes < usable_bytes { 1 } else { FREE_FRACTION };
        let of_spare = self.burst_allowance_bytes / fraction;
        usable_bytes.saturating_sub(state_bytes).min(of_spare).max(REPLY_QUOTA_BYTES_MIN)
    }
}

/// How much of its burst allowance a group has used. The order is persisted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum BurstAllowance {
    /// The second half is only for handler calls that make a backlog smaller. So the repaired version of a service
    /// can work off the events with which its faulty version has filled a topic.
    HalfUsed,
    UsedUp,
}

/// The events that one handler call has emitted, and the event that it has handled.
#[derive(Clone, Copy, Debug)]
pub struct Emission<'a> {
    pub group: &'a str,
    /// The uncompressed size of all emitted events.
    pub n_bytes: usize,
    pub cause_topic: TopicId,
    /// The uncompressed size of the handled event.
    pub cause_bytes: usize,
}

/// Data that has a quota of its own. The order is persisted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Holder {
    /// The retained events of a topic.
    Events(TopicId),
    /// The scheduled events of a topic.
    Scheduled(TopicId),
    /// The step results of a group's unsettled events. If they shared the quota of its state, a job that stores its
    /// outcome could never finish and free them.
    Steps(GroupId),
    /// The keyed state of a group.
    State(GroupId),
    DeadLetters(GroupId),
    /// A group's kept replies. They use what its state leaves of the quota, and are trimmed instead of stopped.
    Replies(GroupId),
}

/// The leader's decision about the holders that may not grow. It is replicated, because the disks of the nodes
/// differ, and all nodes must refuse the same writes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskQuotas {
    /// The quota of each holder at the time of the decision.
    pub quota_bytes: u64,
    /// The holders that have used up their quota.
    pub used_up: BTreeSet<Holder>,
    /// The groups that have used at least half of their burst allowance.
    pub burst_allowances: BTreeMap<GroupName, BurstAllowance>,
    /// The groups whose replies exceed their quota, each with the size to which this decision trims them.
    pub reply_limits: BTreeMap<GroupId, u64>,
    /// Whether the disks count as full, because no majority of them has spare space.
    pub is_disk_full: bool,
    /// The shared topics that are among `used_up` only because they are full in another cell, each with that cell.
    pub full_elsewhere: BTreeMap<TopicId, u16>,
    /// The shared topics that are so far beyond their quota that events from other cells wait at the broker.
    pub overflowing: BTreeSet<TopicId>,
}

impl DiskQuotas {
    /// Whether a holder may take more space. On a full disk, no table of the store may grow. Events need no space
    /// besides the log, which has its own rules for its last segments.
    pub fn may_grow(&self, holder: Holder) -> bool {
        !self.used_up.contains(&holder)
            && (!self.is_disk_full || matches!(holder, Holder::Events(_)))
    }

    /// Whether a holder has used up its quota of this cluster's own disks.
    pub fn is_used_up_here(&self, holder: Holder) -> bool {
        self.used_up.contains(&holder)
            && !matches!(holder, Holder::Events(topic) if self.full_elsewhere.contains_key(&topic))
    }

    /// Whether the burst allowance of its group lets a handler call emit to full topics.
    pub fn may_overdraw(&self, emission: &Emission<'_>) -> bool {
        match self.burst_allowances.get(emission.group) {
            None => true,
            Some(BurstAllowance::HalfUsed) => {
                self.used_up.contains(&Holder::Events(emission.cause_topic))
                    && emission.n_bytes <= emission.cause_bytes / 2
            }
            Some(BurstAllowance::UsedUp) => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replies_yield_before_other_data_reaches_its_quota() {
        let limits = QuotaLimits::of_spare(1_064 << 20);
        assert_eq!(limits.quota_bytes, 8_000 << 20);
        assert_eq!(limits.reply_bytes_max(0, 0), 1_064 << 20);
        assert_eq!(limits.reply_bytes_max(5_900 << 20, 5_900 << 20), 100 << 20);
        assert_eq!(limits.reply_bytes_max(0, 6_000 << 20), 133 << 20);
        assert_eq!(QuotaLimits::of_spare(0).reply_bytes_max(0, 0), REPLY_QUOTA_BYTES_MIN);
    }
}
