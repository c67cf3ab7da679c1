//! The facts that a restored or recovered cluster keeps about the cluster from which it comes.
//!
//! That cluster may have gone on, and others remember its offsets and its fencing tokens.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use tidings_types::id::TopicId;
use tidings_types::offset::{GroupEpoch, Offset};

use crate::state::erasures::erased_keys::ErasedKeys;
use crate::state::erasures::table::REMEMBERED_MS;

/// The start of 2026, in milliseconds since 1970.
const EPOCH_CLOCK_START_MS: u64 = 1_767_225_600_000;
/// The time in which the clock advances by one epoch. Over time, no group changes its members this often. The clock
/// lasts for 34 years.
const MS_PER_EPOCH: u64 = 250;
const EPOCHS_SKIPPED: u32 = 1 << 20;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Ancestry {
    /// The id of the lost cluster, as text.
    pub(crate) cluster: String,
    /// The end of each topic when this cluster has begun. Both clusters have the same events below these offsets.
    pub(crate) ends: BTreeMap<TopicId, Offset>,
    /// The epoch at which all groups start, also new groups: the lost cluster may have had them.
    pub(crate) first_epoch: GroupEpoch,
    /// Cluster time at which this cluster has begun.
    pub(crate) began_ms: u64,
    pub(crate) known_until: KnownUntil,
    pub(crate) erased_keys: ErasedKeys,
}

/// The wall times up to which a new cluster has all retractions of the lost cluster, in milliseconds since 1970.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KnownUntil {
    /// The time up to which the erasures are known. It is the earlier time if the lost cluster has forgotten erasures
    /// that no backup or export has.
    pub erasures_ms: u64,
    pub revocations_ms: u64,
}

impl Ancestry {
    /// Whether the digests of erased keys are due to be deleted. They stay no longer than those of the cluster's own
    /// erasures.
    pub(crate) fn has_expired_keys(&self, now_ms: u64) -> bool {
        !self.erased_keys.is_empty() && now_ms.saturating_sub(self.began_ms) >= REMEMBERED_MS
    }
}

/// An epoch above all epochs of lost histories. `highest` is the highest epoch of the state that is left.
///
/// A backup can be restored twice, and knows nothing of the first time. Only the clock orders such histories. If
/// the clock cannot be right, a fixed jump has to do.
pub(crate) fn first_epoch(highest: GroupEpoch, wall_ms: u64) -> GroupEpoch {
    let by_clock = u32::try_from(wall_ms.saturating_sub(EPOCH_CLOCK_START_MS) / MS_PER_EPOCH).ok();
    let by_clock = by_clock.filter(|&epoch| epoch > highest.get());
    GroupEpoch::new(by_clock.unwrap_or_else(|| highest.get().wrapping_add(EPOCHS_SKIPPED)))
}
