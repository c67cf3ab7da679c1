//! Tail recovery: when a replica that has cut off the end of its log may vote again.
//!
//! The cut may have removed entries or a vote that the replica had acknowledged. If it voted now,
//! it could elect a leader without these entries although another node has them. So it asks the
//! other nodes how far their logs go, as in the recovery protocol of Viewstamped Replication
//! (Liskov and Cowling, 2012, section 4.3):
//!
//! ```text
//!   asking ──▶ catching up ──▶ recovered
//! ```
//!
//! - While it asks, it takes no part in Raft. It needs the report of a holder of the leader lease, or the
//!   reports
//!   of all other voters: the most up-to-date of their logs has every committed entry.
//! - That log is its target. While it catches up, it follows a leader, and votes only for candidates
//!   that have reached the target. It stays out of the terms in which it may have voted.
//! - It is recovered once its own log has reached the target.
//!
//! A lone voter commits by itself, so no other log need have its entries. If it has lost durable entries, it gets no
//! target, until an operator gives up the learners and with them these entries.

use std::collections::{BTreeMap, BTreeSet};

/// Term and index of the last entry of a log. The more up-to-date log compares greater.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct LogEnd {
    pub(crate) term: u64,
    pub(crate) index: u64,
}

/// A replica's report about itself to a replica that recovers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ReplicaReport {
    pub(crate) term: u64,
    /// The end of its log, or zero if it does not know that it is a voter.
    pub(crate) end: LogEnd,
    /// Whether it leads, and no other replica can.
    pub(crate) has_leader_lease: bool,
    /// The voters as far as it knows, and the applied entry from which it knows them.
    pub(crate) voters: BTreeSet<u64>,
    pub(crate) applied: u64,
}

/// The reports that a recovering replica has collected.
#[derive(Debug)]
pub(crate) struct TailRecovery {
    node: u64,
    /// The newest report of each node. The report of this replica is from its start.
    reports: BTreeMap<u64, ReplicaReport>,
    /// Nodes that have sent messages. This replica may not know that they are members.
    peers: BTreeSet<u64>,
    /// Nodes that an operator has given up.
    excluded: BTreeSet<u64>,
    /// Whether the log has lost entries that were durable.
    needs_peer: bool,
    target: Option<LogEnd>,
}

impl TailRecovery {
    pub(crate) fn new(node: u64, own: ReplicaReport, needs_peer: bool) -> Self {
        let (peers, excluded) = Default::default();
        let reports = BTreeMap::from([(node, own)]);
        let mut recovery = Self { node, reports, peers, excluded, needs_peer, target: None };
        recovery.update_target();
        recovery
    }

    /// The end of a log that has every entry which this replica may have lost. `None` while it asks.
    pub(crate) const fn target(&self) -> Option<LogEnd> {
        self.target
    }

    /// The newest term in which this replica may have voted, once there is a target.
    pub(crate) fn newest_term(&self) -> u64 {
        self.reports.values().map(|report| report.term).max().unwrap_or_default()
    }

    pub(crate) fn heard_from(&mut self, peer: u64) {
        self.peers.insert(peer);
    }

    /// The nodes to ask for a report.
    pub(crate) fn recipients(&self) -> BTreeSet<u64> {
        self.voters().chain(self.peers.iter().copied()).collect()
    }

    /// Adds a report that was written after the start of this replica.
    pub(crate) fn add_report(&mut self, from: u64, report: ReplicaReport) {
        self.excluded.remove(&from);
        self.reports.insert(from, report);
        self.update_target();
    }

    /// Goes on without these nodes, unless they report again. Entries that only they have are lost.
    pub(crate) fn exclude(&mut self, nodes: impl IntoIterator<Item = u64>) {
        for node in nodes.into_iter().filter(|&it| it != self.node) {
            self.reports.remove(&node);
            self.excluded.insert(node);
        }
        self.target = None;
        self.update_target();
    }

    /// The nodes that have reached the target, or else the voters whose reports are missing. A node can
    /// fall back behind the target, if it crashes before its last entries are durable.
    pub(crate) fn awaited(&self) -> Vec<u64> {
        let has_target = |(node, report): &(&u64, &ReplicaReport)| {
            **node != self.node && self.target.is_some_and(|target| report.end >= target)
        };
        let nodes: Vec<_> = self.reports.iter().filter(has_target).map(|(&node, _)| node).collect();
        if !nodes.is_empty() {
            return nodes;
        }
        let missing: Vec<_> = self.missing().collect();
        if missing.is_empty() && self.lacks_witness() { self.others().collect() } else { missing }
    }

    /// The other nodes that this replica knows of, and that no operator has given up.
    fn others(&self) -> impl Iterator<Item = u64> {
        self.recipients().into_iter().filter(|it| *it != self.node && !self.excluded.contains(it))
    }

    /// Whether this replica may have committed the lost entries alone, and no other voter has shown its log.
    fn lacks_witness(&self) -> bool {
        let is_lone = |report: &ReplicaReport| report.voters.iter().eq([&self.node]);
        let was_lone =
            self.reports.get(&self.node).is_some_and(is_lone) || self.voters().eq([self.node]);
        let has_log = |voter| self.reports.get(&voter).is_some_and(|it| it.end > LogEnd::default());
        let has_witness = self.voters().filter(|&voter| voter != self.node).any(has_log);
        let is_given_up = !self.excluded.is_empty() && self.others().next().is_none();
        self.needs_peer && was_lone && !has_witness && !is_given_up
    }

    /// The voters according to the replica that has applied the most.
    fn voters(&self) -> impl Iterator<Item = u64> {
        let newest = self.reports.values().max_by_key(|report| report.applied);
        newest.into_iter().flat_map(|report| report.voters.iter().copied())
    }

    fn missing(&self) -> impl Iterator<Item = u64> {
        self.voters().filter(|it| !self.reports.contains_key(it) && !self.excluded.contains(it))
    }

    /// Sets the target from the reports so far. Each target is safe by itself. The lowest is kept, because logs grow
    /// meanwhile.
    fn update_target(&mut self) {
        let of_leaders = self.reports.values().filter(|it| it.has_leader_lease).map(|it| it.end);
        let is_complete = self.voters().next().is_some()
            && self.missing().next().is_none()
            && !self.lacks_witness();
        let ends = self.voters().filter_map(|voter| self.reports.get(&voter)).map(|it| it.end);
        let of_all = is_complete.then(|| ends.max().unwrap_or_default());
        self.target = of_leaders.chain(of_all).chain(self.target).min();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn end(term: u64, index: u64) -> LogEnd {
        LogEnd { term, index }
    }

    fn report(end: LogEnd) -> ReplicaReport {
        ReplicaReport { term: end.term, end, voters: [1, 2, 3].into(), ..ReplicaReport::default() }
    }

    fn recovery() -> TailRecovery {
        TailRecovery::new(2, report(end(4, 9)), false)
    }

    #[test]
    fn target_needs_the_reports_of_all_voters() {
        let mut recovery = recovery();
        recovery.add_report(3, report(end(4, 9)));
        assert_eq!((recovery.target(), recovery.awaited()), (None, vec![1]));
        recovery.add_report(1, ReplicaReport { term: 6, ..report(end(4, 10)) });
        assert_eq!((recovery.target(), recovery.awaited()), (Some(end(4, 10)), vec![1]));
        assert_eq!(recovery.newest_term(), 6);
    }

    #[test]
    fn leader_with_a_lease_is_enough_and_its_growing_log_does_not_move_the_target() {
        let mut recovery = recovery();
        for index in [12, 20] {
            recovery
                .add_report(1, ReplicaReport { has_leader_lease: true, ..report(end(5, index)) });
            assert_eq!(recovery.target(), Some(end(5, 12)));
        }
    }

    #[test]
    fn missing_voter_is_awaited_again_if_the_leader_loses_its_last_entries() {
        let mut recovery = recovery();
        recovery.add_report(1, ReplicaReport { has_leader_lease: true, ..report(end(5, 12)) });
        recovery.add_report(1, report(end(5, 11)));
        assert_eq!(recovery.awaited(), [3]);
        recovery.exclude([3]);
        assert_eq!(recovery.target(), Some(end(5, 11)));
    }

    #[test]
    fn excluded_node_is_not_awaited_even_if_it_has_reported() {
        let mut recovery = recovery();
        recovery.add_report(1, report(end(4, 10)));
        recovery.exclude([1]);
        assert_eq!((recovery.target(), recovery.awaited()), (None, vec![3]));
        recovery.add_report(3, report(end(4, 8)));
        assert_eq!(recovery.target(), Some(end(4, 9)));
    }

    #[test]
    fn newest_membership_decides_who_is_awaited() {
        let mut recovery = recovery();
        let voters = [1, 2, 4].into();
        recovery.add_report(1, ReplicaReport { voters, applied: 9, ..report(end(4, 9)) });
        assert_eq!(recovery.awaited(), [4]);
    }

    /// The lost entries may have made this replica the lone voter, or begun to promote the learner.
    #[test]
    fn lost_entries_of_a_lone_voter_need_the_log_of_another_voter() {
        let with = |voters: &[u64], end, applied| ReplicaReport {
            voters: voters.iter().copied().collect(),
            applied,
            ..report(end)
        };
        for (own, reported) in [(&[2][..], &[2][..]), (&[1, 2], &[2]), (&[2], &[1, 2])] {
            let mut recovery = TailRecovery::new(2, with(own, end(4, 9), 9), true);
            recovery.heard_from(1);
            recovery.add_report(1, with(reported, LogEnd::default(), 12));
            assert_eq!((recovery.target(), recovery.awaited()), (None, vec![1]));
            recovery.add_report(1, with(&[1, 2], end(4, 14), 14));
            assert_eq!(recovery.target(), Some(end(4, 14)));
        }
    }

    #[test]
    fn lone_voter_waits_for_nobody_and_a_new_node_for_a_report() {
        let with = |voters: &[u64]| {
            let voters = voters.iter().copied().collect();
            TailRecovery::new(2, ReplicaReport { voters, ..report(end(4, 9)) }, false).target()
        };
        assert_eq!((with(&[2]), with(&[])), (Some(end(4, 9)), None));
    }
}
