//! Shares of the disk: how much one topic or one group may hold.
//!
//! The share follows the space that is still free. So a lone holder can use most of a disk, the largest holder
//! stops growing first, and smaller holders keep room. Network switches share their buffers by this rule, which
//! is known as dynamic thresholds.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::id::{GroupId, TopicId};

/// A smaller holder is stopped only by a full disk.
const SHARE_BYTES_MIN: u64 = 4 << 20;
/// A holder leaves at least this fraction of its own size to the others.
const FREE_FRACTION: u64 = 8;
/// A large holder also leaves these bytes, for the writes that are on their way when it is stopped.
const MARGIN_BYTES: u64 = 64 << 20;

/// The bytes up to which a holder may grow, if the disk has `spare_bytes` beyond its reserve.
pub fn share_bytes(spare_bytes: u64) -> u64 {
    let of_large_disk = spare_bytes.saturating_sub(MARGIN_BYTES).saturating_mul(FREE_FRACTION);
    of_large_disk.max(spare_bytes).max(SHARE_BYTES_MIN)
}

/// Data that has a share of its own. The order is persisted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Holder {
    /// The retained events of a topic.
    Events(TopicId),
    /// The scheduled events of a topic.
    Scheduled(TopicId),
    /// The keyed state of a group.
    State(GroupId),
    DeadLetters(GroupId),
}

/// The leader's decision about the holders that may not grow. It is replicated, because the disks of the nodes
/// differ, and all nodes must refuse the same writes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskShares {
    /// The share of each holder at the time of the decision.
    pub share_bytes: u64,
    /// The holders that have used up their share.
    pub used_up: BTreeSet<Holder>,
    /// No majority of the disks has spare space.
    pub is_disk_full: bool,
}

impl DiskShares {
    /// On a full disk, no table of the store may grow. Events need no space besides the log, which has its own
    /// rules for its last segments.
    pub fn may_grow(&self, holder: Holder) -> bool {
        !self.used_up.contains(&holder)
            && (!self.is_disk_full || matches!(holder, Holder::Events(_)))
    }
}
