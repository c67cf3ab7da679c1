//! Verdicts from the leader's view: which nodes can be stopped, and which do not keep up.
//!
//! The links of the node that is asked do not count. It may reach a node that the leader does not
//! reach, and only nodes that answer the leader store events.

use std::collections::BTreeMap;

use tidings_api::{Membership, NodeRole, NodeState, ProblemInfo, ProblemKind, Severity};
use tidings_replica::{MemberStatus, TimeoutProfile};
use tidings_types::id::NodeId;

use crate::problems::text::problem;
use crate::view::LocalView;

/// The time that a node that has just started may need to reach the leader.
const STARTING_MS: u64 = 5_000;

type Views = BTreeMap<NodeId, LocalView>;

/// Fills in how far each node is behind, whether it can be stopped, and the problems that the leader
/// sees with it.
pub(crate) fn judge(views: &mut Views) {
    let newest = views.values().map(|view| view.node.applied_index).max().unwrap_or_default();
    let leader = LeaderView::of(views);
    let verdict = |&node| {
        let problems = leader.as_ref().map(|leader| leader.problems(node)).unwrap_or_default();
        (safe_to_stop(node, views, leader.as_ref()), problems)
    };
    let verdicts: Vec<_> = views.keys().map(verdict).collect();
    for (LocalView { node, .. }, ((is_safe, reason), problems)) in views.values_mut().zip(verdicts)
    {
        node.entries_behind = newest - node.applied_index;
        node.safe_to_stop = is_safe;
        node.safe_to_stop_reason = reason;
        node.problems.extend(problems);
    }
}

/// Whether the other nodes can go on without this node, and why.
fn safe_to_stop(node: NodeId, views: &Views, leader: Option<&LeaderView<'_>>) -> (bool, String) {
    let member = views.get(&node).map(|view| &view.node.member);
    match leader {
        _ if views.len() == 1 => (false, "it is the only node".to_owned()),
        _ if member == Some(&Membership::Learner) => (true, "it does not vote".to_owned()),
        None => (false, "this node cannot reach a leader, so it cannot tell".to_owned()),
        Some(_) if member != Some(&Membership::Voter) => (true, "it does not vote".to_owned()),
        Some(leader) => leader.safe_to_stop(node),
    }
}

struct LeaderView<'a> {
    leader: NodeId,
    own: &'a LocalView,
    views: &'a Views,
}

impl<'a> LeaderView<'a> {
    fn of(views: &'a Views) -> Option<Self> {
        let leads = |(_, view): &(_, &LocalView)| view.leads() && !view.members.is_empty();
        let (&leader, own) = views.iter().filter(leads).max_by_key(|(_, view)| view.node.term)?;
        Some(Self { leader, own, views })
    }

    fn voters(&self) -> impl Iterator<Item = NodeId> {
        self.views
            .iter()
            .filter(|(_, view)| view.node.member == Membership::Voter)
            .map(|(&node, _)| node)
    }

    fn majority(&self) -> usize {
        self.voters().count() / 2 + 1
    }

    fn member(&self, node: NodeId) -> Option<&MemberStatus> {
        self.own.members.iter().find(|member| member.node == node)
    }

    /// A member that answers the leader.
    fn responding(&self, node: NodeId) -> Option<&MemberStatus> {
        self.member(node).filter(|member| member.responds && self.are_linked(self.leader, node))
    }

    /// Whether two nodes are linked: neither of them has just reported the opposite.
    fn are_linked(&self, a: NodeId, b: NodeId) -> bool {
        let denies = |node, peer| {
            let view = self.views.get(&node).filter(|view| view.node.state == NodeState::Up);
            view.is_some_and(|view| !view.linked.contains(&peer))
        };
        a == b || !(denies(a, b) || denies(b, a))
    }

    /// Why the cluster must not depend on a member that answers.
    fn obstacle(&self, member: &MemberStatus) -> Option<&'static str> {
        let view = self.views.get(&member.node);
        match member {
            _ if view.is_some_and(|it| it.node.role == NodeRole::Halted) => Some("has halted"),
            _ if view.is_some_and(|it| it.is_disk_outlier) => Some("has a slow disk"),
            MemberStatus { is_corrupted: true, .. } => {
                Some("is corrupted and must be repaired first")
            }
            MemberStatus { is_full: true, .. } => Some("needs disk space first"),
            MemberStatus { is_caught_up: false, .. } => Some("must catch up first"),
            MemberStatus { long_round_trip: Some(_), .. } => Some("answers too slowly"),
            _ => None,
        }
    }

    fn safe_to_stop(&self, node: NodeId) -> (bool, String) {
        let n_voters = self.voters().count();
        let majority = self.majority();
        let others = self.voters().filter(|&other| other != node);
        let up: Vec<_> = others.filter_map(|other| self.responding(other)).collect();
        let remain = format!("{} of {n_voters} nodes", up.len());
        if up.len() < majority {
            return (false, format!("only {remain} would remain, and {majority} are needed"));
        }
        if self.responding(node).is_none() {
            let is_up = self.views.get(&node).is_some_and(|view| view.node.state == NodeState::Up);
            let reason = if is_up { "the leader cannot reach it" } else { "it is down" };
            return (true, reason.to_owned());
        }
        let fit: Vec<_> = up.iter().filter(|other| self.obstacle(other).is_none()).collect();
        if fit.len() < majority {
            let named =
                |other: &&MemberStatus| Some(format!("{} {}", other.node, self.obstacle(other)?));
            return (false, up.iter().filter_map(named).collect::<Vec<_>>().join(", and "));
        }
        let can_lead = |next: NodeId| {
            fit.iter().filter(|other| self.are_linked(next, other.node)).count() >= majority
        };
        if node == self.leader && !fit.iter().any(|next| can_lead(next.node)) {
            return (false, "the other nodes cannot reach each other".to_owned());
        }
        (true, format!("{remain} remain, which is a majority"))
    }

    fn problems(&self, node: NodeId) -> Vec<ProblemInfo> {
        let (Some(member), Some(view)) = (self.member(node), self.views.get(&node)) else {
            return Vec::new();
        };
        // A node that is down or has halted has a problem that says more.
        if view.node.state != NodeState::Up || view.node.role == NodeRole::Halted {
            return Vec::new();
        }
        let is_disk_bad = member.is_full || view.is_disk_outlier;
        let is_stuck = member.is_stuck && !is_disk_bad && view.node.uptime_ms > STARTING_MS;
        let stuck = is_stuck.then(|| self.not_catching_up(member));
        let problems = stuck.into_iter().chain(self.round_trip(member));
        problems.map(|problem| ProblemInfo { node: Some(node.to_string()), ..problem }).collect()
    }

    fn not_catching_up(&self, member: &MemberStatus) -> ProblemInfo {
        let &MemberStatus { node, entries_behind, .. } = member;
        let leader = self.leader;
        let is_leader_corrupted = self.member(leader).is_some_and(|it| it.is_corrupted);
        let cause = if !member.responds {
            format!(
                "It is running, but the leader {leader} gets no answer from it. Check the network between the two, \
                 and their logs."
            )
        } else if is_leader_corrupted {
            format!("The leader {leader} is corrupted, and no healthy node can take over.")
        } else {
            format!(
                "It answers the leader {leader}, but is not making progress. Check its disk and its log."
            )
        };
        ProblemInfo {
            detail: format!("{cause} It is missing {entries_behind} of the committed log entries."),
            command: "tidings node ls".to_owned(),
            ..problem(
                Severity::Error,
                ProblemKind::NotCatchingUp,
                format!("{node} is not catching up"),
            )
        }
    }

    fn round_trip(&self, member: &MemberStatus) -> Option<ProblemInfo> {
        let round_trip = member.long_round_trip?;
        let is_fast =
            |&node: &NodeId| self.responding(node).is_some_and(|it| it.long_round_trip.is_none());
        let (severity, consequence) = if self.voters().filter(is_fast).count() < self.majority() {
            (Severity::Critical, "Delivery and reads stall.")
        } else {
            (Severity::Warning, "Delivery and reads stall once the cluster depends on this node.")
        };
        let [normal, relaxed] =
            [TimeoutProfile::Normal, TimeoutProfile::Relaxed].map(TimeoutProfile::round_trip_max);
        let advice = if round_trip <= relaxed {
            format!(
                "normal timeouts allow {} ms. Set replica.timeouts = \"relaxed\" on all nodes",
                normal.as_millis()
            )
        } else {
            format!(
                "even relaxed timeouts allow only {} ms. Check the network",
                relaxed.as_millis()
            )
        };
        Some(ProblemInfo {
            detail: format!(
                "{consequence} It needs {} ms to answer the leader {}, and {advice}.",
                round_trip.as_millis(),
                self.leader
            ),
            command: "tidings node ls".to_owned(),
            ..problem(
                severity,
                ProblemKind::RoundTrip,
                format!("The round trip to {} is too long", member.node),
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use tidings_api::NodeInfo;

    use super::*;

    /// The verdicts on a healthy cluster that n1 leads, after a change to the last node and to the
    /// leader's status of that node.
    fn verdicts(n_nodes: u32, change: fn(&mut NodeInfo, &mut MemberStatus)) -> Vec<(bool, String)> {
        let ids = || (1..=n_nodes).map(NodeId::new);
        let node =
            NodeInfo { state: NodeState::Up, member: Membership::Voter, ..NodeInfo::default() };
        let view = LocalView { node, linked: ids().collect(), ..LocalView::default() };
        let mut views: Views = ids().map(|node| (node, view.clone())).collect();
        let mut members: Vec<_> = ids().map(MemberStatus::healthy).collect();
        change(&mut views.values_mut().last().unwrap().node, members.last_mut().unwrap());
        let leader = views.values_mut().next().unwrap();
        leader.node.role = NodeRole::Leader;
        leader.members = members;
        judge(&mut views);
        views.into_values().map(|it| (it.node.safe_to_stop, it.node.safe_to_stop_reason)).collect()
    }

    /// Operators stop nodes because of this: it must never promise a majority that is not there.
    #[test]
    fn a_node_is_safe_to_stop_if_the_others_are_a_majority() {
        assert_eq!(verdicts(1, |_, _| ()), [(false, "it is the only node".to_owned())]);
        assert!(verdicts(3, |_, _| ()).iter().all(|(is_safe, _)| *is_safe));
        let check = |reason: &str, change| {
            let unsafe_for = (false, reason.to_owned());
            let of_three = verdicts(3, change);
            assert_eq!(of_three[..2], [unsafe_for.clone(), unsafe_for]);
            assert!(of_three[2].0, "{of_three:?}");
            assert!(verdicts(5, change).iter().all(|(is_safe, _)| *is_safe), "{reason}");
        };
        check("only 1 of 3 nodes would remain, and 2 are needed", |_, it| it.responds = false);
        check("n3 must catch up first", |_, it| it.is_caught_up = false);
        check("n3 needs disk space first", |_, it| it.is_full = true);
        check("n3 is corrupted and must be repaired first", |_, it| it.is_corrupted = true);
        check("n3 answers too slowly", |_, it| it.long_round_trip = Some(Default::default()));
        check("n3 has halted", |node, _| node.role = NodeRole::Halted);
    }
}
