//! Leader lease: proves that no other leader can have been elected.
//!
//! Every heartbeat carries its send time, and the reply returns it. After a majority has replied to
//! a heartbeat, no other leader can have been elected within a lease from its send time: replicas
//! that have received a heartbeat do not vote before the minimum election timeout.
//!
//! A leadership transfer is the exception. After an offer there is no lease until the receiver has
//! replied to a later heartbeat. From then on it refuses the older offer.

use std::collections::BTreeMap;
use std::time::Duration;

use raft::eraftpb::ConfState;

use crate::membership::is_majority;
use crate::wire::Leadership;

/// The time after which an offer without a reply is lost: links close earlier if they are silent.
const OFFER_TIMEOUT: Duration = Duration::from_secs(10);

/// The lease that the replies to the heartbeats of one term prove.
#[derive(Debug, Default)]
pub(crate) struct LeaderLease {
    term: u64,
    /// Send time of the newest heartbeat that each peer has replied to.
    replied: BTreeMap<u64, Duration>,
    /// The receiver of the last leadership offer, and when it was sent.
    offered: Option<(u64, Duration)>,
}

impl LeaderLease {
    fn enter(&mut self, term: u64) {
        if self.term != term {
            *self = Self { term, ..Self::default() };
        }
    }

    /// Records that a peer has replied to a heartbeat of this term.
    pub(crate) fn replied(&mut self, term: u64, from: u64, sent: Duration) {
        self.enter(term);
        let newest = self.replied.entry(from).or_default();
        *newest = sent.max(*newest);
    }

    /// Whether a peer has replied to a heartbeat that was sent less than `lease` ago.
    pub(crate) fn is_responsive(
        &self,
        term: u64,
        peer: u64,
        now: Duration,
        lease: Duration,
    ) -> bool {
        let replied = self.replied.get(&peer).filter(|_| self.term == term);
        replied.is_some_and(|&sent| now.saturating_sub(sent) < lease)
    }

    pub(crate) fn offered(&mut self, term: u64, to: u64, now: Duration) {
        self.enter(term);
        self.offered = Some((to, now));
    }

    /// Whether the leader of this term has the lease.
    pub(crate) fn is_valid(
        &self,
        Leadership { node, term }: Leadership,
        conf: &ConfState,
        now: Duration,
        lease: Duration,
    ) -> bool {
        let is_recent = |sent: Duration| sent <= now && now - sent < lease;
        let has_replied = |voter: u64| {
            let replied = self.replied.get(&voter).copied();
            voter == node || self.term == term && replied.is_some_and(is_recent)
        };
        is_majority(conf, has_replied) && !self.is_offer_open(term, now)
    }

    fn is_offer_open(&self, term: u64, now: Duration) -> bool {
        let Some((to, at)) = self.offered.filter(|_| self.term == term) else { return false };
        let has_passed_it = self.replied.get(&to).is_some_and(|&sent| at < sent);
        !has_passed_it && now.saturating_sub(at) < OFFER_TIMEOUT
    }
}

#[cfg(test)]
mod tests {
    use tidings_types::limits::LEADER_LEASE;

    use super::*;

    fn conf(voters: &[u64], voters_outgoing: &[u64]) -> ConfState {
        ConfState {
            voters: voters.to_vec(),
            voters_outgoing: voters_outgoing.to_vec(),
            ..ConfState::default()
        }
    }

    fn at(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    /// The time when the heartbeat was sent must count, not the time of its reply. Both halves of a
    /// joint membership must have a majority.
    #[test]
    fn lease_needs_recent_replies_of_a_majority() {
        let is_valid = |leader_lease: &LeaderLease, conf: &ConfState, now| {
            leader_lease.is_valid(Leadership { node: 1, term: 5 }, conf, at(now), LEADER_LEASE)
        };
        let three = conf(&[1, 2, 3], &[]);
        let mut leader_lease = LeaderLease::default();
        assert!(is_valid(&leader_lease, &conf(&[1], &[]), 0), "a lone voter");
        assert!(!is_valid(&leader_lease, &three, 0));
        leader_lease.replied(5, 2, at(1_000));
        leader_lease.replied(5, 2, at(900));
        assert!(is_valid(&leader_lease, &three, 1_249));
        assert!(!is_valid(&leader_lease, &three, 1_250));
        assert!(!is_valid(&leader_lease, &three, 999), "sent after now");
        assert!(!is_valid(&leader_lease, &conf(&[1, 2, 3], &[3, 4, 5]), 1_100));
        let later = Leadership { node: 1, term: 6 };
        assert!(!leader_lease.is_valid(later, &three, at(1_100), LEADER_LEASE), "another term");
        leader_lease.replied(6, 3, at(1_100));
        assert!(!is_valid(&leader_lease, &three, 1_100));
    }

    /// An offer on its way can create another leader at any time.
    #[test]
    fn offer_interrupts_the_lease_until_a_later_heartbeat() {
        let three = conf(&[1, 2, 3], &[]);
        let mut leader_lease = LeaderLease::default();
        let is_valid = |leader_lease: &LeaderLease, now| {
            leader_lease.is_valid(Leadership { node: 1, term: 5 }, &three, at(now), LEADER_LEASE)
        };
        leader_lease.offered(5, 2, at(1_000));
        leader_lease.replied(5, 3, at(1_100));
        assert!(!is_valid(&leader_lease, 1_100));
        leader_lease.replied(5, 2, at(1_000));
        assert!(!is_valid(&leader_lease, 1_100));
        leader_lease.replied(5, 2, at(1_001));
        assert!(is_valid(&leader_lease, 1_100));
        leader_lease.offered(5, 3, at(2_000));
        leader_lease.replied(5, 2, at(11_999));
        assert!(!is_valid(&leader_lease, 11_999));
        assert!(is_valid(&leader_lease, 12_000), "the offer is lost by now");
    }
}
