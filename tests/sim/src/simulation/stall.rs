//! No run ends in a silent stop: the cluster commits, or every running node gives a reason that is true.
//!
//! All faults have ended by then, so only halted nodes and different histories can be such a reason.

use tidings_replica::{Replica, Stall, StallCause};
use tidings_types::id::NodeId;

use crate::simulation::Simulation;

impl Simulation {
    /// Describes a replica of a cluster without a leader that gives no reason, or a wrong one.
    pub(crate) fn unexplained_stall(&self) -> Option<String> {
        self.stores().into_iter().find_map(|at| {
            let stall = self.node(at).replica().and_then(Replica::stall);
            if stall.is_some_and(|it| self.is_true(it)) {
                return None;
            }
            let replicas: String =
                self.stores().into_iter().map(|at| self.describe_replica(at)).collect();
            Some(format!("no replica leads, and {} says {stall:?}{replicas}", self.id(at)))
        })
    }

    /// Describes a replica that reports a stall although the cluster has a leader.
    pub(crate) fn false_stall(&self) -> Option<String> {
        self.stores().into_iter().find_map(|at| {
            let stall = self.node(at).replica()?.stall()?;
            Some(format!("a replica leads, but {} says: {stall}", self.id(at)))
        })
    }

    /// Publishes at the leader, and describes the wait until that call is acknowledged. A leader alone proves nothing.
    pub(crate) fn unproven_commit(&mut self) -> Option<String> {
        if self.final_calls.iter().any(|&call| self.calls.is_stored(call)) {
            return self.false_stall();
        }
        let leader = self.stores().into_iter().find(|&at| self.node(at).leads());
        if let Some((leader, &topic)) = leader.zip(self.admin.topics().first()) {
            let call = self.publish(leader, topic, 1);
            self.final_calls.extend(call);
            self.run_process(leader);
        }
        Some("the leader has not acknowledged a new event".to_owned())
    }

    fn is_true(&self, Stall { cause, nodes }: &Stall) -> bool {
        let node = |id: &NodeId| self.node_index(*id).map(|at| self.node(at));
        let has_halted = |id: &NodeId| node(id).is_some_and(|node| node.is_gone);
        let n_voters = self.plan.n_stores;
        match cause {
            // The notice of a halt can be lost, and a restart forgets it.
            StallCause::Halted | StallCause::Unreachable => {
                self.stores().len() <= n_voters / 2 && nodes.iter().all(has_halted)
            }
            StallCause::Forked => {
                let replicas = || nodes.iter().filter_map(|id| node(id)?.replica());
                replicas().any(|one| replicas().any(|other| !one.contains(other.commit_mark())))
                    && !self.has_majority_of_one_history()
            }
            _ => false,
        }
    }

    /// Whether a majority has the same committed entries, and so could elect a leader.
    fn has_majority_of_one_history(&self) -> bool {
        let stores = self.stores();
        let replicas = || stores.iter().filter_map(|&at| self.node(at).replica());
        replicas().any(|one| {
            let agrees = |other: &&Replica| {
                one.contains(other.commit_mark()) && other.contains(one.commit_mark())
            };
            replicas().filter(agrees).count() > self.plan.n_stores / 2
        })
    }
}
