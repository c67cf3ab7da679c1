//! The requests about steps that a leader holds, and the capacity that their records take.

use std::collections::BTreeMap;

use tidings_types::fair_quota::FairQuota;
use tidings_types::id::{GroupId, NodeId, Token, TopicId};
use tidings_types::limits::PROPOSED_STEP_BYTES_MAX;
use tidings_types::offset::{Offset, TopicOffset};
use tidings_types::step::StepRequest;

/// A request of a process, with the token of its reply.
#[derive(Debug)]
pub(super) struct StepCall {
    pub(super) token: Token,
    pub(super) sender: NodeId,
    pub(super) request: Box<StepRequest>,
}

/// The calls that the leader has taken and not answered.
#[derive(Debug, Default)]
pub(super) struct StepCalls {
    /// The openings that wait for earlier events: at most one for each event in flight.
    pub(super) openings: BTreeMap<(GroupId, TopicOffset), StepCall>,
    /// The end of each topic when this node's role last changed.
    pub(super) earlier_ends: BTreeMap<TopicId, Offset>,
    /// The bytes of the records that each group has proposed.
    proposed_bytes: BTreeMap<GroupId, usize>,
}

impl StepCalls {
    /// Reserves capacity for a record within the group's fair quota. A group's first record always fits.
    pub(super) fn reserve(&mut self, group: GroupId, n_bytes: usize) -> bool {
        let all_bytes: usize = self.proposed_bytes.values().sum();
        let own_bytes = self.proposed_bytes.entry(group).or_default();
        let quota = FairQuota::new(PROPOSED_STEP_BYTES_MAX, all_bytes, *own_bytes);
        let has_capacity = *own_bytes == 0 || quota.admits(n_bytes);
        if has_capacity {
            *own_bytes += n_bytes;
        }
        has_capacity
    }

    /// Releases the capacity of a record that has its result.
    pub(super) fn release(&mut self, group: GroupId, n_bytes: usize) {
        let own_bytes =
            self.proposed_bytes.get_mut(&group).expect("the record has reserved capacity");
        *own_bytes -= n_bytes;
        if *own_bytes == 0 {
            self.proposed_bytes.remove(&group);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_of_records_leaves_room_for_other_groups() {
        let mut calls = StepCalls::default();
        let [flooding, other] = [1, 2].map(GroupId::new);
        let n_bytes = PROPOSED_STEP_BYTES_MAX / 8;
        let mut n_taken = |group| (0..9).filter(|_| calls.reserve(group, n_bytes)).count();
        assert_eq!([n_taken(flooding), n_taken(other)], [4, 2]);
        calls.release(flooding, 4 * n_bytes);
        assert!(calls.reserve(other, n_bytes));
    }
}
