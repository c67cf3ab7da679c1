//! Disks that stay slow, and the check that they harm no other node.
//!
//! A single slow node must not lead, and must send its clients away. Apart from that, slow disks must cause no election
//! and cost no node its clients.

use tidings_replica::{DiskSpeed, Role};

use crate::simulation::Simulation;

/// The disks that stay slow until the faults end.
#[derive(Debug)]
pub(super) struct SlowDisks {
    nodes: Vec<usize>,
    /// The leader when they became slow.
    leader: usize,
    /// The terms that had had a leader by then.
    n_terms: u64,
}

impl Simulation {
    pub(super) fn slow_down(&mut self, nodes: &[usize], by_us: u64) {
        self.stats.other_faults += 1;
        for &at in nodes {
            self.node_mut(at).slow = (u64::MAX, by_us);
        }
        let leader = self.stores().into_iter().find(|&at| self.node(at).leads());
        let n_terms = self.leaders.n_terms();
        self.slow_disks = leader.map(|leader| SlowDisks { nodes: nodes.to_vec(), leader, n_terms });
    }

    /// Checks the leaders and the verdicts of the replicas, before the faults end.
    pub(super) fn check_slow_disks(&mut self) {
        let Some(SlowDisks { nodes, leader, n_terms }) = self.slow_disks.take() else { return };
        let outlier = match *nodes.as_slice() {
            [only] => Some(only),
            _ => None,
        };
        for at in self.stores() {
            let Some(replica) = self.node(at).replica() else { continue };
            let speed = replica.disk_speed();
            let is_outlier = outlier == Some(at);
            let id = self.id(at);
            if is_outlier && replica.status().role == Role::Leader {
                return self.fail(format!("{id} still leads, although only its disk is slow"));
            }
            if speed.is_outlier() != is_outlier
                || !nodes.contains(&at) && speed != DiskSpeed::Normal
            {
                return self.fail(format!(
                    "{id} takes its disk for {speed:?}, but the slow disks are {nodes:?}"
                ));
            }
        }
        let n_elections = self.leaders.n_terms() - n_terms;
        let n_needed = u64::from(outlier == Some(leader));
        if n_elections != n_needed {
            return self.fail(format!(
                "slow disks have caused {n_elections} elections instead of {n_needed}"
            ));
        }
        match outlier {
            Some(at) if at == leader => self.stats.slow_leaders += 1,
            Some(_) => self.stats.slow_followers += 1,
            None => self.stats.equally_slow_disks += 1,
        }
    }
}
