//! Stall watch: notices that a replica gets nothing committed, and finds out why, also without a leader.
//!
//! ```text
//!   content ──▶ waiting ── 1 s ──▶ exchanges notices with all members ── 2 s ──▶ stall
//!      ▲                                                                            │
//!      └──────────────────────────── an entry is applied ───────────────────────────┘
//! ```
//!
//! Only a leader knows why its entries are not committed, so its followers take over its finding. Without a leader,
//! each replica judges by which peers answer, and by what they have found in themselves.
//!
//! Time is counted in ticks, so that a process that was suspended does not take its peers for silent.

use std::collections::BTreeMap;

use raft::eraftpb::ConfState;
use tidings_types::id::NodeId;
use tidings_types::offset::LogIndex;

use crate::membership::{is_lone_voter, is_majority};
use crate::options::TimeoutProfile;
use crate::stall::{Stall, StallCause};
use crate::stall_wire::Notice;
use crate::wire;

/// The length of a wait that is a stall, in maximum election timeouts.
const STALL_TIMEOUTS: usize = 3;

/// What a waiting replica knows by itself.
#[derive(Debug, Default)]
pub(crate) struct Facts {
    pub(crate) conf: ConfState,
    pub(crate) is_log_empty: bool,
    /// Why its own disk completes no write.
    pub(crate) own_disk: Option<StallCause>,
    /// The peers that have committed an entry that its log lacks, with the index of that entry.
    pub(crate) forks: Vec<(NodeId, LogIndex)>,
    /// The nodes for which it waits before it votes.
    pub(crate) awaited: Vec<NodeId>,
    /// For a leader, why each voter lacks the entry that must be committed next.
    pub(crate) lagging: BTreeMap<NodeId, StallCause>,
}

/// The last news from a peer.
#[derive(Debug, Default)]
struct Peer {
    /// The tick of its last message of any kind.
    heard_at: usize,
    /// Its last notice, until that is out of date.
    notice: Notice,
    notice_at: usize,
    /// Whether its last message has said that it halts for good.
    has_halted: bool,
}

#[derive(Debug)]
pub(crate) struct StallWatch {
    node: NodeId,
    timeouts: TimeoutProfile,
    n_ticks: usize,
    /// The last applied entry as of the last tick.
    applied: LogIndex,
    n_waiting_ticks: usize,
    /// The peers that were heard within the maximum election timeout, and those that have halted.
    peers: BTreeMap<NodeId, Peer>,
    stall: Option<Stall>,
}

impl StallWatch {
    pub(crate) fn new(node: NodeId, timeouts: TimeoutProfile) -> Self {
        Self {
            node,
            timeouts,
            n_ticks: 0,
            applied: LogIndex::ZERO,
            n_waiting_ticks: 0,
            peers: BTreeMap::new(),
            stall: None,
        }
    }

    pub(crate) const fn stall(&self) -> Option<&Stall> {
        self.stall.as_ref()
    }

    /// Whether the replica has waited for a commit at the last tick.
    pub(crate) const fn is_waiting(&self) -> bool {
        self.n_waiting_ticks > 0
    }

    /// Whether the replica has waited for so long that it sends notices.
    pub(crate) const fn is_asking(&self) -> bool {
        self.n_waiting_ticks >= self.timeouts.election_ticks_end()
    }

    const fn is_overdue(&self) -> bool {
        self.n_waiting_ticks >= STALL_TIMEOUTS * self.timeouts.election_ticks_end()
    }

    /// Whether a node that this replica takes for its leader may still lead. A follower whose disk stalls does not
    /// forget its leader by itself.
    pub(crate) fn may_lead(&self, leader: NodeId) -> bool {
        let notice = self.peers.get(&leader).map(|peer| &peer.notice);
        let denies = notice.is_some_and(|it| it.is_waiting && it.leader != Some(leader));
        self.answers(leader) && !denies
    }

    pub(crate) fn heard_from(&mut self, from: NodeId) {
        let peer = self.peers.entry(from).or_default();
        peer.heard_at = self.n_ticks;
        peer.has_halted = false;
    }

    pub(crate) fn add_notice(&mut self, from: NodeId, notice: Notice) {
        let cause = notice.finding.as_ref().map(|finding| finding.cause);
        let has_halted = cause == Some(StallCause::Halted);
        let peer = Peer { heard_at: self.n_ticks, notice, notice_at: self.n_ticks, has_halted };
        self.peers.insert(from, peer);
    }

    /// Counts a tick. `needs_commit` is whether the replica has a reason to expect another applied entry.
    pub(crate) fn tick(&mut self, applied: LogIndex, needs_commit: bool) {
        self.n_ticks += 1;
        let is_waiting = needs_commit && applied == self.applied;
        self.n_waiting_ticks = if is_waiting { self.n_waiting_ticks + 1 } else { 0 };
        self.applied = applied;
        let oldest = self.n_ticks.saturating_sub(self.timeouts.election_ticks_end());
        self.peers.retain(|_, peer| peer.has_halted || peer.heard_at >= oldest);
        for peer in self.peers.values_mut().filter(|peer| peer.notice_at < oldest) {
            peer.notice = Notice::default();
        }
    }

    /// The notice that all members get at this tick, if one is due.
    pub(crate) fn due_notice(&self, leader: Option<NodeId>, facts: &Facts) -> Option<Notice> {
        let is_due =
            self.is_asking() && self.n_ticks.is_multiple_of(self.timeouts.heartbeat_ticks());
        is_due.then(|| {
            let finding = match leader {
                Some(leader) if leader == self.node => self.stall.clone(),
                Some(_) => None,
                None => self.own_finding(facts),
            };
            Notice { is_waiting: true, leader, finding }
        })
    }

    /// Finds the stall after a tick, if there is one. Returns whether it has changed. `facts` must be given while
    /// the replica [asks](Self::is_asking).
    pub(crate) fn judge(&mut self, leader: Option<NodeId>, facts: Option<&Facts>) -> bool {
        let facts = facts.filter(|_| self.is_overdue());
        let stall = match leader {
            Some(leader) if leader == self.node => facts.map(|facts| self.of_leader(facts)),
            Some(leader) => {
                let notice = self.peers.get(&leader).map(|peer| &peer.notice);
                notice.filter(|it| it.leader == Some(leader)).and_then(|it| it.finding.clone())
            }
            None => facts.map(|facts| self.without_leader(facts)),
        };
        let has_changed = stall != self.stall;
        self.stall = stall;
        has_changed
    }

    fn of_leader(&self, facts: &Facts) -> Stall {
        if let Some(cause) = facts.own_disk {
            return Stall::new(cause, [self.node]);
        }
        if let Some(stall) = self.lost_majority(&facts.conf) {
            return stall;
        }
        // A follower that comes closer ends the stall by itself, whatever keeps the others back.
        let lagging = || facts.lagging.iter().filter(|(node, _)| self.answers(**node));
        let causes = lagging().map(|(_, &cause)| cause);
        match causes.min_by_key(|&cause| (cause != StallCause::CatchingUp, cause)) {
            Some(StallCause::Unreadable) => Stall::new(StallCause::Unreadable, [self.node]),
            Some(cause) => {
                let affected = lagging().filter(|(_, other)| **other == cause);
                Stall::new(cause, affected.map(|(&node, _)| node))
            }
            // A majority has the entry, and a replica applies only entries that it has synced itself.
            None => Stall::new(StallCause::DiskStalls, [self.node]),
        }
    }

    fn without_leader(&self, facts: &Facts) -> Stall {
        if facts.conf.voters.is_empty() {
            return Stall::new(StallCause::NotJoined, []);
        }
        let notices = || self.peers.values().filter(|it| !it.has_halted).map(|it| &it.notice);
        let is_other = |&leader: &NodeId| leader != self.node && !self.has_halted(leader);
        if let Some(leader) = notices().filter_map(|notice| notice.leader).find(is_other) {
            return Stall::new(StallCause::CutOff, [leader]);
        }
        if let Some(stall) = self.lost_majority(&facts.conf) {
            return stall;
        }
        let absent = voters(&facts.conf).filter(|&voter| !self.answers(voter));
        // A replica that has lost all its entries has an empty log too, but it waits for other nodes.
        let is_new = facts.is_log_empty && facts.awaited.is_empty();
        let first_election = Some(Stall::new(StallCause::FirstElection, absent))
            .filter(|it| is_new && !it.nodes.is_empty());
        let of_peers = notices().filter(|it| it.leader.is_none()).map(|it| it.finding.clone());
        let findings = [self.own_finding(facts), first_election].into_iter().chain(of_peers);
        let first = findings.flatten().min_by_key(|finding| finding.cause);
        first.unwrap_or_else(|| Stall::new(StallCause::NoElection, []))
    }

    /// What keeps this replica itself out of an election.
    fn own_finding(&self, facts: &Facts) -> Option<Stall> {
        if let Some(&(peer, index)) = facts.forks.iter().find(|(peer, _)| self.answers(*peer)) {
            let cause = match index {
                LogIndex::ZERO => StallCause::FirstVoters,
                _ => StallCause::Forked,
            };
            return Some(Stall::new(cause, [self.node, peer]));
        }
        let awaited = facts.awaited.iter().copied().filter(|&node| !self.answers(node));
        let awaited = Stall::new(StallCause::Awaited, awaited);
        if !awaited.nodes.is_empty() {
            return Some(awaited);
        }
        if !facts.awaited.is_empty() && is_lone_voter(&facts.conf, self.node) {
            let learners = facts.awaited.iter().copied();
            return Some(Stall::new(StallCause::LoneVoterLost, learners));
        }
        facts.own_disk.map(|cause| Stall::new(cause, [self.node]))
    }

    /// The stall if the voters that answer are no majority.
    fn lost_majority(&self, conf: &ConfState) -> Option<Stall> {
        if is_majority(conf, |voter| self.answers(wire::node(voter))) {
            return None;
        }
        let (halted, silent): (Vec<_>, Vec<_>) =
            voters(conf).filter(|&it| !self.answers(it)).partition(|&it| self.has_halted(it));
        if is_majority(conf, |voter| !self.has_halted(wire::node(voter))) {
            Some(Stall::new(StallCause::Unreachable, silent))
        } else {
            Some(Stall::new(StallCause::Halted, halted))
        }
    }

    fn answers(&self, node: NodeId) -> bool {
        node == self.node || self.peers.get(&node).is_some_and(|peer| !peer.has_halted)
    }

    fn has_halted(&self, node: NodeId) -> bool {
        self.peers.get(&node).is_some_and(|peer| peer.has_halted)
    }
}

/// The voters. During a change, some come twice.
fn voters(conf: &ConfState) -> impl Iterator<Item = NodeId> {
    conf.voters.iter().chain(&conf.voters_outgoing).map(|&voter| wire::node(voter))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replica_that_has_lost_all_entries_does_not_take_its_cluster_for_new() {
        let silent = NodeId::new(3);
        let mut watch = StallWatch::new(NodeId::new(1), TimeoutProfile::default());
        watch.heard_from(NodeId::new(2));
        let facts = Facts {
            conf: ConfState { voters: vec![1, 2, 3], ..ConfState::default() },
            is_log_empty: true,
            awaited: vec![silent],
            ..Facts::default()
        };
        let expected = Stall::new(StallCause::Awaited, [silent]);
        assert_eq!(watch.without_leader(&facts), expected);
    }
}
