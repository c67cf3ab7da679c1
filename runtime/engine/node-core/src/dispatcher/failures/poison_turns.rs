//! Poison turns: which groups may run possible poison events now.
//!
//! Groups that share a process take turns, so that its crash is blamed on few events. All nodes count as
//! one process, because crashes of two nodes could cost the cluster its majority. Groups on separate
//! instances do not wait for each other, so no service can keep the turn from another service.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;

use tidings_types::id::{GroupId, ProcessId};

/// The processes that can run only the possible poison events of one group at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum CrashDomain {
    Nodes,
    Instance(ProcessId),
}

impl CrashDomain {
    pub(crate) const fn of(process: ProcessId) -> Self {
        if process.node.is_instance() { Self::Instance(process) } else { Self::Nodes }
    }
}

/// The group that has the turn in each domain.
#[derive(Debug, Default)]
pub(crate) struct PoisonTurns {
    holders: BTreeMap<CrashDomain, GroupId>,
    has_freed: bool,
    /// The groups that wait for a turn.
    waiting: BTreeSet<GroupId>,
    /// The most groups that have waited at once since no group needed a turn.
    n_waiting_peak: usize,
}

impl PoisonTurns {
    /// Whether no other group has the turn in one of these domains.
    pub(crate) fn is_free(
        &self,
        group: GroupId,
        mut domains: impl Iterator<Item = CrashDomain>,
    ) -> bool {
        self.holders.is_empty()
            || domains.all(|domain| self.holders.get(&domain).is_none_or(|&holder| holder == group))
    }

    /// Gives a group the turn in these domains, on whose members it runs possible poison events. It takes the turns
    /// that are free, and returns the turns of the instances that have left. A node may be restarting.
    pub(crate) fn hold(&mut self, group: GroupId, domains: &[CrashDomain]) {
        self.free(group, |domain| domain != CrashDomain::Nodes && !domains.contains(&domain));
        for &domain in domains {
            self.holders.entry(domain).or_insert(group);
        }
    }

    /// Frees the turns of a group that runs no possible poison events.
    pub(crate) fn release(&mut self, group: GroupId) {
        self.free(group, |_| true);
    }

    /// Records whether a group waits for a turn that another group holds.
    pub(crate) fn set_waiting(&mut self, group: GroupId, is_waiting: bool) {
        if is_waiting {
            self.waiting.insert(group);
            self.n_waiting_peak = self.n_waiting_peak.max(self.waiting.len());
        } else {
            self.waiting.remove(&group);
            if self.waiting.is_empty() && self.holders.is_empty() {
                self.n_waiting_peak = 0;
            }
        }
    }

    /// How many groups ramp up one after the other, including those that have finished.
    pub(crate) const fn n_groups(&self) -> usize {
        self.n_waiting_peak + 1
    }

    /// Whether a turn has become free since the last call.
    pub(crate) const fn take_has_freed(&mut self) -> bool {
        mem::replace(&mut self.has_freed, false)
    }

    fn free(&mut self, group: GroupId, is_freed: impl Fn(CrashDomain) -> bool) {
        let n_before = self.holders.len();
        self.holders.retain(|&domain, holder| *holder != group || !is_freed(domain));
        self.has_freed |= self.holders.len() < n_before;
    }
}

#[cfg(test)]
mod tests {
    use tidings_types::id::{Incarnation, NodeId};

    use super::*;

    const FIRST: GroupId = GroupId::new(1);
    const SECOND: GroupId = GroupId::new(2);

    fn domain(node: NodeId) -> CrashDomain {
        CrashDomain::of(ProcessId { node, incarnation: Incarnation::new(1) })
    }

    #[test]
    fn only_groups_with_a_common_instance_or_on_nodes_take_turns() {
        let mut turns = PoisonTurns::default();
        let is_free =
            |turns: &PoisonTurns, process| turns.is_free(SECOND, [domain(process)].into_iter());
        turns.hold(FIRST, &[domain(NodeId::instance(1))]);
        assert!(!is_free(&turns, NodeId::instance(1)));
        assert!(is_free(&turns, NodeId::instance(2)) && is_free(&turns, NodeId::new(1)));

        turns.hold(FIRST, &[domain(NodeId::new(1))]);
        assert!(turns.take_has_freed() && is_free(&turns, NodeId::instance(1)));
        turns.hold(FIRST, &[]);
        assert!(!turns.take_has_freed() && !is_free(&turns, NodeId::new(2)));
        turns.release(FIRST);
        assert!(turns.take_has_freed() && is_free(&turns, NodeId::new(2)));
    }
}
