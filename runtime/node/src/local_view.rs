//! What a node reports about itself, and how it compares with the other nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::PoisonError;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tidings_log::DiskSpace;
use tidings_replica::{ReplicaStatus, Role};
use tidings_types::id::NodeId;
use tidings_types::name::GroupName;
use tidings_types::seam::millis;

use crate::api::{BridgeInfo, NodeInfo, time_text};
use crate::group_table::DeliverySummary;
use crate::local_problems::local_problems;
use crate::service_registry::{ChildState, ServiceState, ServiceStatus};
use crate::shared::Shared;

/// Sent between nodes as JSON, so that different versions understand each other.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct LocalView {
    pub(crate) node: NodeInfo,
    /// By group.
    pub(crate) services: BTreeMap<String, ServiceSummary>,
    /// By topic.
    pub(crate) publishers: BTreeMap<String, BTreeSet<String>>,
    /// By group. Only the leader knows all of it.
    pub(crate) deliveries: BTreeMap<String, DeliverySummary>,
    pub(crate) bridges: Vec<BridgeInfo>,
    /// Nodes that lack more of the log than they get within a moment. Only the leader knows them.
    pub(crate) lagging: Vec<String>,
}

/// The last view that a peer has sent. It is kept while the peer is unreachable.
#[derive(Clone, Debug, Default)]
pub(crate) struct PeerView {
    pub(crate) view: LocalView,
    /// Monotonic time of the last view, or of the first request for one.
    pub(crate) since: Duration,
}

/// The service of a group on one node.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ServiceSummary {
    pub(crate) state: String,
    /// Why it stopped.
    pub(crate) reason: Option<String>,
    /// Wall time since which it is in this state.
    pub(crate) since_ms: u64,
    pub(crate) workers: u32,
    pub(crate) running: u32,
    pub(crate) restarts: u64,
    /// The event types that it has a handler for; `None` if it takes all.
    pub(crate) kinds: Option<Vec<String>>,
}

impl LocalView {
    pub(crate) fn new(shared: &Shared, status: &ReplicaStatus, lagging: &[NodeId]) -> Self {
        let (now, wall_ms) = (shared.clock.now(), shared.clock.wall_ms());
        let uptime_ms = millis(now.saturating_sub(shared.started));
        let syncs = shared.syncs.lock().unwrap_or_else(PoisonError::into_inner);
        let fsync_p99 = syncs.percentile(99);
        drop(syncs);
        let wall_ms_of = |at: Duration| wall_ms.saturating_sub(millis(now.saturating_sub(at)));
        let summary = |(group, service): (&GroupName, &ServiceStatus)| {
            (
                group.to_string(),
                ServiceSummary {
                    state: service.state.as_str().to_owned(),
                    reason: service.reason.clone(),
                    since_ms: wall_ms_of(service.since),
                    workers: service.n_workers,
                    running: n_running(service),
                    restarts: service.n_restarts,
                    kinds: service.kinds.clone(),
                },
            )
        };
        Self {
            node: NodeInfo {
                name: shared.name.clone(),
                state: "up".to_owned(),
                state_since: Some(time_text(wall_ms.saturating_sub(uptime_ms))),
                role: role_text(status.role).to_owned(),
                address: shared.carrier.as_ref().map(|it| it.address()).unwrap_or_default(),
                drain: drain_text(shared).map(str::to_owned),
                term: status.term.get(),
                elections_won: shared.metrics.elections_won.get(),
                version: env!("CARGO_PKG_VERSION").to_owned(),
                uptime_ms,
                applied_index: status.applied.get(),
                fsync_p99_us: fsync_p99.map(|time| time.as_micros() as u64),
                log_bytes: shared.reader.log_bytes(),
                disk_free_bytes: shared.disk.free_bytes().ok(),
                disk_space: space_text(shared.reader.space()).to_owned(),
                problems: local_problems(shared),
                ..NodeInfo::default()
            },
            services: shared.registry.all().iter().map(summary).collect(),
            publishers: shared.topics.publishers(),
            deliveries: shared.groups.deliveries(now),
            bridges: shared.bridges.values().map(|bridge| bridge.info(wall_ms)).collect(),
            lagging: lagging.iter().map(ToString::to_string).collect(),
        }
    }

    pub(crate) fn leads(&self) -> bool {
        self.node.role == "leader" && self.node.state == "up"
    }
}

fn n_running(service: &ServiceStatus) -> u32 {
    if service.state == ServiceState::Stopped {
        return 0;
    }
    let is_running = |state| matches!(state, ChildState::Running | ChildState::Stopping);
    let workers = service.children.iter().filter(|child| child.inbox.is_some());
    workers.filter(|worker| is_running(worker.state)).count() as u32
}

fn drain_text(shared: &Shared) -> Option<&'static str> {
    let is = |flag: &AtomicBool| flag.load(Ordering::Relaxed);
    match (is(&shared.is_draining), is(&shared.is_drained)) {
        (_, true) => Some("drained"),
        (true, false) => Some("draining"),
        (false, false) => None,
    }
}

pub(crate) fn role_text(role: Role) -> &'static str {
    match role {
        Role::Follower => "follower",
        Role::Candidate => "candidate",
        Role::Leader => "leader",
        Role::Halted => "halted",
    }
}

pub(crate) fn space_text(space: DiskSpace) -> &'static str {
    match space {
        DiskSpace::Available => "ok",
        DiskSpace::PublishPaused => "publish_paused",
        DiskSpace::DeliveryPaused => "delivery_paused",
    }
}

/// Fills in how far each node is behind, and whether it can be stopped. The leader says which ones are
/// lagging.
pub(crate) fn compare(nodes: &mut [NodeInfo], lagging: &[String]) {
    let newest = nodes.iter().map(|node| node.applied_index).max().unwrap_or_default();
    for node in &mut *nodes {
        node.entries_behind = newest - node.applied_index;
    }
    let verdicts: Vec<_> = nodes.iter().map(|node| safe_to_stop(node, nodes, lagging)).collect();
    for (node, (is_safe, reason)) in nodes.iter_mut().zip(verdicts) {
        (node.safe_to_stop, node.safe_to_stop_reason) = (is_safe, reason);
    }
}

/// Whether the other nodes can go on without this one, and why.
fn safe_to_stop(node: &NodeInfo, nodes: &[NodeInfo], lagging: &[String]) -> (bool, String) {
    let votes = |node: &&NodeInfo| node.member == "voter";
    let n_voters = nodes.iter().filter(votes).count();
    let majority = n_voters / 2 + 1;
    let others = || nodes.iter().filter(votes).filter(|other| other.name != node.name);
    let names = |nodes: Vec<&NodeInfo>| {
        nodes.iter().map(|node| node.name.as_str()).collect::<Vec<_>>().join(" and ")
    };
    let up: Vec<_> = others().filter(|other| other.state == "up").collect();
    let (ready, full): (Vec<_>, Vec<_>) =
        up.iter().copied().partition(|other| other.disk_space == space_text(DiskSpace::Available));
    let (behind, current): (Vec<_>, Vec<_>) =
        ready.iter().copied().partition(|other| lagging.contains(&other.name));
    if nodes.len() == 1 {
        (false, "it is the only node".to_owned())
    } else if node.state != "up" {
        (true, "it is down".to_owned())
    } else if !votes(&node) {
        (true, "it does not vote".to_owned())
    } else if majority <= current.len() {
        (true, format!("{} of {n_voters} nodes remain, which is a majority", up.len()))
    } else if majority <= ready.len() {
        (false, format!("{} must catch up first", names(behind)))
    } else if majority <= up.len() {
        (false, format!("{} must have disk space first", names(full)))
    } else {
        let remain = format!("only {} of {n_voters} nodes would remain, and {majority}", up.len());
        (false, format!("{remain} are needed"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cluster(n_nodes: u64) -> Vec<NodeInfo> {
        let node = |n| NodeInfo {
            name: format!("n{n}"),
            state: "up".to_owned(),
            member: "voter".to_owned(),
            applied_index: 50_000 + n,
            disk_space: "ok".to_owned(),
            ..NodeInfo::default()
        };
        (1..=n_nodes).map(node).collect()
    }

    fn verdicts(nodes: Vec<NodeInfo>) -> Vec<(bool, String)> {
        verdicts_with(nodes, &[])
    }

    fn verdicts_with(mut nodes: Vec<NodeInfo>, lagging: &[String]) -> Vec<(bool, String)> {
        compare(&mut nodes, lagging);
        nodes.into_iter().map(|node| (node.safe_to_stop, node.safe_to_stop_reason)).collect()
    }

    /// Operators stop nodes because of this: it must never promise a majority that is not there.
    #[test]
    fn a_node_is_safe_to_stop_if_the_others_are_a_majority() {
        assert_eq!(verdicts(cluster(1)), [(false, "it is the only node".to_owned())]);
        let all = verdicts(cluster(3));
        assert!(all.iter().all(|(is_safe, _)| *is_safe), "{all:?}");

        let mut one_down = cluster(3);
        one_down[2].state = "unreachable".to_owned();
        let reason = "only 1 of 3 nodes would remain, and 2 are needed".to_owned();
        assert_eq!(verdicts(one_down)[..2], [(false, reason.clone()), (false, reason)]);

        let verdict = verdicts_with(cluster(3), &["n3".to_owned()]);
        assert_eq!(verdict[0], (false, "n3 must catch up first".to_owned()));
        assert!(verdict[2].0, "{verdict:?}");

        let mut one_full = cluster(3);
        one_full[2].disk_space = "publish_paused".to_owned();
        let verdict = verdicts(one_full);
        assert_eq!(verdict[0], (false, "n3 must have disk space first".to_owned()));
        assert!(verdict[2].0, "{verdict:?}");
    }
}
