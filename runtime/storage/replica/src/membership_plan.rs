//! Which nodes become learners and voters, and which can be removed.
//!
//! ```text
//!   joining ──▶ learner ──▶ has caught up ──▶ voter ──▶ removed for good
//! ```
//!
//! A learner receives the log and does not vote. The number of voters stays odd, because one more
//! tolerates no more failures. So the second node waits as a learner for the third, and a phase in
//! which two of two are needed never exists.

use std::collections::BTreeSet;

use raft::eraftpb::ConfState;
use thiserror::Error;
use tidings_types::id::NodeId;
use tidings_types::retry::RetryClass;

use crate::membership::{MembershipChange, MembershipStep, is_member};
use crate::wire::node as name;

/// The maximum number of voters. More voters make each commit slower. Further nodes stay learners.
const VOTERS_MAX: usize = 7;

/// Why nodes cannot be removed now.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum RemovalRefused {
    #[error("{0} is not a member of the cluster")]
    NotMember(NodeId),
    #[error("{0} has not joined and received the whole log yet")]
    NotCaughtUp(NodeId),
    #[error(
        "{n_voters} voting nodes would remain, which tolerate no more failures than one node \
         fewer would; add a \
         node first, or remove one more"
    )]
    EvenVoters { n_voters: usize },
    #[error("only {n_up} of the remaining {n_voters} voting nodes are up, which is not a majority")]
    NoMajority { n_up: usize, n_voters: usize },
    #[error("another membership change is in progress; try again in a moment")]
    Busy,
}

impl RemovalRefused {
    /// Whether and how the caller can retry.
    pub const fn retry(&self) -> RetryClass {
        match self {
            Self::NotMember(_) | Self::EvenVoters { .. } => RetryClass::Never,
            Self::NotCaughtUp(_) | Self::NoMajority { .. } | Self::Busy => RetryClass::SameRequest,
        }
    }
}

/// The leader's view of the nodes.
pub(crate) struct Nodes<'a> {
    pub(crate) conf: &'a ConfState,
    /// Former members. Their ids are never used again.
    pub(crate) removed: &'a BTreeSet<u64>,
    /// Members that respond and have almost the whole log.
    pub(crate) current: BTreeSet<u64>,
}

impl Nodes<'_> {
    /// The next change by which joining nodes become members and learners become voters.
    pub(crate) fn growth(&self, joining: &BTreeSet<NodeId>) -> Option<MembershipChange> {
        if self.is_changing() {
            return None;
        }
        let ConfState { voters, learners, .. } = self.conf;
        let is_new = |node: &&NodeId| {
            !is_member(self.conf, **node) && !self.removed.contains(&node.get().into())
        };
        if let Some(new) = joining.iter().find(is_new) {
            return Some(MembershipChange::new(vec![(MembershipStep::Learner, *new)]));
        }
        let mut ready: Vec<u64> =
            learners.iter().copied().filter(|it| self.current.contains(it)).collect();
        ready.sort_unstable();
        let n_wanted = if voters.len().is_multiple_of(2) { 1 } else { 2 };
        let has_capacity = voters.len() + n_wanted <= VOTERS_MAX && n_wanted <= ready.len();
        let new = ready.into_iter().take(n_wanted).map(|it| (MembershipStep::Voter, name(it)));
        has_capacity.then(|| MembershipChange::new(new.collect()))
    }

    /// The change that removes these nodes. `successor` takes over their vote. If the number of voters
    /// would become even, another learner that is ready also gets a vote.
    pub(crate) fn removal(
        &self,
        nodes: &[NodeId],
        successor: Option<NodeId>,
    ) -> Result<MembershipChange, RemovalRefused> {
        if self.is_changing() {
            return Err(RemovalRefused::Busy);
        }
        let conf = self.conf;
        let id = |node: &NodeId| u64::from(node.get());
        let is_member =
            |node: &&NodeId| conf.voters.contains(&id(node)) || conf.learners.contains(&id(node));
        if let Some(&stranger) = nodes.iter().find(|node| !is_member(node)) {
            return Err(RemovalRefused::NotMember(stranger));
        }
        let is_gone = |node: &NodeId| self.removed.contains(&id(node)) || nodes.contains(node);
        if let Some(gone) = successor.filter(is_gone) {
            return Err(RemovalRefused::NotMember(gone));
        }
        if let Some(node) = successor.filter(|node| !self.current.contains(&id(node))) {
            return Err(RemovalRefused::NotCaughtUp(node));
        }
        let mut left: BTreeSet<u64> = conf.voters.iter().copied().collect();
        left.extend(successor.iter().map(id));
        left.retain(|voter| !nodes.iter().any(|node| id(node) == *voter));
        let mut new: Vec<NodeId> = successor.into_iter().collect();
        if left.len() != conf.voters.len() && left.len().is_multiple_of(2) {
            let is_ready = |node: &&u64| {
                self.current.contains(node) && !nodes.iter().any(|gone| id(gone) == **node)
            };
            let spare = conf.learners.iter().filter(|it| !left.contains(it)).find(is_ready);
            let &spare = spare.ok_or(RemovalRefused::EvenVoters { n_voters: left.len() })?;
            left.insert(spare);
            new.push(name(spare));
        }
        let n_voters = left.len();
        let n_up = left.intersection(&self.current).count();
        if n_up <= n_voters / 2 {
            return Err(RemovalRefused::NoMajority { n_up, n_voters });
        }
        let new = new.into_iter().map(|node| (MembershipStep::Voter, node));
        let gone = nodes.iter().map(|&node| (MembershipStep::Gone, node));
        Ok(MembershipChange::new(new.chain(gone).collect()))
    }

    fn is_changing(&self) -> bool {
        !self.conf.voters_outgoing.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ids(nodes: &[u32]) -> Vec<NodeId> {
        nodes.iter().copied().map(NodeId::new).collect()
    }

    fn conf(voters: &[u64], learners: &[u64]) -> ConfState {
        ConfState { voters: voters.to_vec(), learners: learners.to_vec(), ..ConfState::default() }
    }

    fn growth(conf: &ConfState, current: &[u64], joining: &[u32]) -> Vec<(MembershipStep, u32)> {
        let removed = BTreeSet::from([9]);
        let nodes = Nodes { conf, removed: &removed, current: current.iter().copied().collect() };
        let change = nodes.growth(&ids(joining).into_iter().collect()).unwrap_or_default();
        change.steps.into_iter().map(|(step, node)| (step, node.get())).collect()
    }

    /// One node grows to three and five without a phase in which an even number votes. Removed nodes
    /// never come back.
    #[test]
    fn the_number_of_voters_stays_odd() {
        use MembershipStep::{Learner, Voter};
        assert_eq!(growth(&conf(&[1], &[]), &[1], &[]), []);
        assert_eq!(growth(&conf(&[1], &[]), &[1], &[2, 3]), [(Learner, 2)]);
        assert_eq!(growth(&conf(&[1], &[2]), &[1, 2], &[2]), [], "it waits for the third");
        assert_eq!(growth(&conf(&[1], &[2]), &[1, 2], &[2, 3]), [(Learner, 3)]);
        assert_eq!(growth(&conf(&[1], &[2, 3]), &[1, 2], &[2, 3]), [], "n3 must catch up");
        assert_eq!(growth(&conf(&[1], &[3, 2]), &[1, 2, 3], &[2, 3]), [(Voter, 2), (Voter, 3)]);
        assert_eq!(growth(&conf(&[1, 2], &[3]), &[1, 2, 3], &[2, 3]), [(Voter, 3)]);
        assert_eq!(growth(&conf(&[1, 2, 3], &[]), &[1, 2, 3], &[2, 3, 9]), [], "n9 was removed");
        let seven = conf(&[1, 2, 3, 4, 5, 6, 7], &[10, 11]);
        assert_eq!(growth(&seven, &[1, 2, 3, 10, 11], &[10, 11]), []);
    }

    /// The removal of a node must never stop the cluster.
    #[test]
    fn removals_leave_a_majority() {
        let removed = BTreeSet::new();
        let removal = |conf: &ConfState, current: &[u64], nodes: &[u32], successor: Option<u32>| {
            let current = current.iter().copied().collect();
            let nodes_known = Nodes { conf, removed: &removed, current };
            let change = nodes_known.removal(&ids(nodes), successor.map(NodeId::new));
            change.map(|change| change.steps.len())
        };
        let three = conf(&[1, 2, 3], &[4]);
        assert_eq!(removal(&three, &[1, 2, 4], &[3], Some(4)), Ok(2));
        let behind = RemovalRefused::NotCaughtUp(NodeId::new(4));
        assert_eq!(removal(&three, &[1, 2], &[3], Some(4)), Err(behind));
        let joining = RemovalRefused::NotCaughtUp(NodeId::new(5));
        assert_eq!(removal(&three, &[1, 2, 4], &[3], Some(5)), Err(joining));
        let itself = RemovalRefused::NotMember(NodeId::new(3));
        assert_eq!(removal(&three, &[1, 2, 3, 4], &[3], Some(3)), Err(itself));
        let even = RemovalRefused::EvenVoters { n_voters: 2 };
        assert_eq!(removal(&three, &[1, 2], &[3], None), Err(even));
        assert_eq!(removal(&three, &[1, 2, 4], &[3], None), Ok(2), "n4 takes over the vote");
        assert_eq!(removal(&three, &[1, 2], &[2, 3], None), Ok(2));
        assert_eq!(removal(&three, &[1, 2], &[4], None), Ok(1));
        let stranger = RemovalRefused::NotMember(NodeId::new(8));
        assert_eq!(removal(&three, &[1, 2, 3], &[8], None), Err(stranger));
        let five = conf(&[1, 2, 3, 4, 5], &[]);
        let none = RemovalRefused::NoMajority { n_up: 1, n_voters: 3 };
        assert_eq!(removal(&five, &[1, 2, 3], &[2, 3], None), Err(none));
        assert_eq!(removal(&five, &[1, 2, 3], &[4, 5], None), Ok(2));
        let joint = ConfState { voters_outgoing: vec![1], ..three };
        assert_eq!(removal(&joint, &[1, 2, 3, 4], &[3], Some(4)), Err(RemovalRefused::Busy));
    }
}
