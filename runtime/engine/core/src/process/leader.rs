//! Leader search: asks one process after the other until one replies that it leads.
//!
//! The replica's own guess comes first, then any process with a link. A process that does not lead
//! names the leader, if it knows it. An attempt ends after half a second. Pauses are random, so
//! that not all processes ask a new leader at the same time.

use std::collections::BTreeMap;
use std::time::Duration;

use tidings_types::id::NodeId;
use tidings_types::layout::entry::CommitMark;
use tidings_types::seam::{Rng, SplitMix};
use tidings_types::version::ClusterVersion;

const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(500);
/// Minimum pause after a leader was lost.
const PAUSE_MIN: Duration = Duration::from_millis(10);
const JITTER_MS: u64 = 100;

/// The process that leads, as far as this process knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Leader {
    /// This process is looking for the leader.
    Unknown,
    /// This process is connected to the given process, which is its leader.
    Peer(NodeId),
    /// This process.
    This,
}

/// What a node knows about the cluster from its replica. An instance has the default, which knows nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClusterView {
    /// The leader as the replica knows it. It may have changed since.
    pub leader: Option<NodeId>,
    /// The committed entries, which a leader must have.
    pub committed: CommitMark,
    /// Whether the node is no member of the cluster, because it is new or was removed.
    pub is_outside: bool,
}

#[derive(Debug)]
pub(crate) struct LeaderSearch {
    leader: Leader,
    /// Processes with a link to this process, and their versions.
    linked: BTreeMap<NodeId, ClusterVersion>,
    asked: Option<NodeId>,
    ask_at: Duration,
    rng: SplitMix,
}

impl LeaderSearch {
    pub(crate) fn new(rng: SplitMix) -> Self {
        let linked = BTreeMap::new();
        let ask_at = Duration::ZERO;
        Self { leader: Leader::Unknown, linked, asked: None, ask_at, rng }
    }

    pub(crate) const fn leader(&self) -> Leader {
        self.leader
    }

    pub(crate) fn link_up(&mut self, peer: NodeId, version: ClusterVersion) {
        self.linked.insert(peer, version);
    }

    /// The highest cluster version to which a node agrees. `None` without a link to it.
    pub(crate) fn version_of(&self, peer: NodeId) -> Option<ClusterVersion> {
        self.linked.get(&peer).copied()
    }

    pub(crate) fn link_down(&mut self, peer: NodeId) {
        self.linked.remove(&peer);
        if self.asked == Some(peer) {
            self.asked = None;
            self.ask_at = Duration::ZERO;
        }
    }

    pub(crate) const fn found(&mut self, leader: Leader) {
        self.leader = leader;
        self.asked = None;
    }

    pub(crate) fn lost(&mut self, now: Duration) {
        self.leader = Leader::Unknown;
        self.asked = None;
        self.ask_at = now + PAUSE_MIN + self.jitter();
    }

    /// The process to ask now, if an attempt is due.
    pub(crate) fn next(&mut self, now: Duration, guess: Option<NodeId>) -> Option<NodeId> {
        if self.leader != Leader::Unknown || now < self.ask_at || self.linked.is_empty() {
            return None;
        }
        let pick = self.rng.below(self.linked.len() as u64) as usize;
        let any = self.linked.keys().nth(pick).copied();
        guess
            .filter(|guess| self.linked.contains_key(guess))
            .or(any)
            .map(|peer| self.ask(now, peer))
    }

    /// Returns the process to ask next, after the process that was asked has named another process.
    pub(crate) fn redirected(
        &mut self,
        now: Duration,
        from: NodeId,
        leader: Option<NodeId>,
    ) -> Option<NodeId> {
        let is_reply = self.leader == Leader::Unknown && self.asked == Some(from);
        let leader = leader.filter(|leader| is_reply && self.linked.contains_key(leader))?;
        Some(self.ask(now, leader))
    }

    fn ask(&mut self, now: Duration, peer: NodeId) -> NodeId {
        self.asked = Some(peer);
        self.ask_at = now + ATTEMPT_TIMEOUT + self.jitter();
        peer
    }

    fn jitter(&mut self) -> Duration {
        Duration::from_millis(self.rng.below(JITTER_MS))
    }
}
