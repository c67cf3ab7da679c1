//! Checks that a replica's progress never goes back, and that a restart loses nothing durable.

use std::collections::BTreeMap;

use tidings_replica::ReplicaStatus;
use tidings_types::id::NodeId;
use tidings_types::offset::Term;

/// The last known status of each replica.
#[derive(Debug, Default)]
pub(crate) struct Steps {
    known: BTreeMap<NodeId, Known>,
}

#[derive(Debug)]
struct Known {
    start: u32,
    last: ReplicaStatus,
    /// The newest term that is durable.
    durable: Term,
}

impl Steps {
    /// The disk of a node was corrupted, so it may go back.
    pub(crate) fn forget(&mut self, node: NodeId) {
        self.known.remove(&node);
    }

    /// Records the status of a replica in this start of its node. `is_durable` means that all of it
    /// is on disk.
    pub(crate) fn record(
        &mut self,
        node: NodeId,
        start: u32,
        status: &ReplicaStatus,
        is_durable: bool,
    ) -> Result<(), String> {
        let fresh = || Known { start, last: *status, durable: Term::default() };
        let known = self.known.entry(node).or_insert_with(fresh);
        if status.term < known.durable {
            return Err(format!("{node} forgot term {}: {status:?}", known.durable));
        }
        if is_durable {
            known.durable = status.term;
        }
        let is_same_start = known.start == start;
        let before = known.last;
        known.start = start;
        known.last = *status;
        let is_ordered = status.applied <= status.commit && status.commit <= status.last_index;
        // After a restart, the replica learns the commit index again only after a while.
        let is_progress = !is_same_start
            || (before.term <= status.term
                && before.commit <= status.commit
                && before.applied <= status.applied);
        if is_ordered && is_progress {
            return Ok(());
        }
        Err(format!("{node} went back: {before:?} and then {status:?}"))
    }
}

#[cfg(test)]
mod tests {
    use tidings_replica::Role;
    use tidings_types::offset::LogIndex;

    use super::*;

    fn status(term: u64, commit: u64) -> ReplicaStatus {
        ReplicaStatus {
            role: Role::Follower,
            leader: None,
            term: Term::new(term),
            commit: LogIndex::new(commit),
            applied: LogIndex::new(commit),
            last_index: LogIndex::new(9),
        }
    }

    /// A step back must be found, except for progress that was not durable before a restart.
    #[test]
    fn steps_back_are_found() {
        let node = NodeId::new(1);
        let mut steps = Steps::default();
        assert_eq!(steps.record(node, 1, &status(3, 5), true), Ok(()));
        assert_eq!(steps.record(node, 1, &status(4, 5), false), Ok(()));
        assert_eq!(steps.record(node, 2, &status(3, 4), true), Ok(()));
        assert!(steps.record(node, 2, &status(3, 3), true).is_err());
        assert!(steps.record(node, 3, &status(2, 5), true).is_err());
    }
}
