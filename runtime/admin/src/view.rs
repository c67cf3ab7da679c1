//! The view that each node has of itself, and the view of the cluster that is merged from them.
//!
//! [`crate::cluster`] collects the views.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tidings_api::{
    BacklogInfo, BridgeInfo, EventTypeInfo, GroupInfo, NodeInfo, NodeWorkersInfo, time_text,
};
use tidings_log::DiskSpace;
use tidings_node::reports::ServiceSummary;
use tidings_replica::{MemberStatus, Role};
use tidings_types::id::NodeId;

use crate::recorder::deliveries::DeliverySummary;

pub(crate) mod leader;

/// A node that needs longer is shown with its last known state.
pub(crate) const VIEW_TIMEOUT: Duration = Duration::from_millis(500);

/// A node's description of itself.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct LocalView {
    pub(crate) node: NodeInfo,
    /// The services, by group.
    pub(crate) services: BTreeMap<String, ServiceSummary>,
    /// The publishers, by topic.
    pub(crate) publishers: BTreeMap<String, BTreeSet<String>>,
    /// The deliveries, by group. Only the leader knows all of them.
    pub(crate) deliveries: BTreeMap<String, DeliverySummary>,
    /// The backlogs, by group. Empty unless the node leads.
    pub(crate) backlogs: BTreeMap<String, BacklogInfo>,
    /// The workers that have an event, by group and node. Empty unless the node leads.
    pub(crate) busy: BTreeMap<String, BTreeMap<String, u32>>,
    pub(crate) bridges: Vec<BridgeInfo>,
    /// How each member of the cluster is doing. Only the leader knows that.
    pub(crate) members: Vec<MemberStatus>,
    /// The nodes to which it has a link.
    pub(crate) linked: Vec<NodeId>,
}

/// The last view that a peer has sent. It is kept while the peer is unreachable.
#[derive(Clone, Debug, Default)]
pub(crate) struct PeerView {
    pub(crate) view: LocalView,
    /// Monotonic time of the last view, or of the first request for a view.
    pub(crate) since: Duration,
}

/// The views of all nodes, by node.
pub(crate) struct ClusterView(pub(crate) Vec<LocalView>);

impl LocalView {
    pub(crate) fn leads(&self) -> bool {
        self.node.role == "leader" && self.node.state == "up"
    }
}

impl ClusterView {
    pub(crate) fn nodes(&self) -> Vec<NodeInfo> {
        self.0.iter().map(|view| view.node.clone()).collect()
    }

    pub(crate) fn publishers(&self, topic: &str) -> Vec<String> {
        let publishers = self.0.iter().filter_map(|view| view.publishers.get(topic)).flatten();
        publishers.cloned().collect::<BTreeSet<_>>().into_iter().collect()
    }

    /// The bridges, as each node that is up reports them.
    pub(crate) fn bridges(&self) -> impl Iterator<Item = BridgeInfo> {
        let views = self.0.iter().filter(|view| view.node.state == "up");
        views.flat_map(|view| {
            view.bridges.iter().map(|bridge| {
                let has_copied = bridge.last_copied_at.is_some();
                let node = has_copied.then(|| view.node.name.clone());
                BridgeInfo { node, ..bridge.clone() }
            })
        })
    }

    fn leader(&self) -> Option<&LocalView> {
        self.0.iter().find(|view| view.leads())
    }

    /// Which events of a group wait, as the leader says.
    pub(crate) fn backlog(&self, group: &str) -> Option<BacklogInfo> {
        self.leader()?.backlogs.get(group).cloned()
    }

    /// How delivery to a group is going, as the leader says.
    pub(crate) fn delivery(&self, group: &str) -> DeliverySummary {
        self.leader().and_then(|view| view.deliveries.get(group)).cloned().unwrap_or_default()
    }

    /// Whether nodes run the group, and none of them has a handler for this event type.
    pub(crate) fn ignores(&self, group: &str, kind: &str) -> bool {
        let mut services = self.0.iter().filter_map(|view| view.services.get(group)).peekable();
        let lacks_handler = |service: &ServiceSummary| {
            service.kinds.as_ref().is_some_and(|kinds| kinds.iter().all(|known| known != kind))
        };
        services.peek().is_some() && services.all(lacks_handler)
    }

    /// Which running nodes handle an event type of a group, and which ignore it.
    pub(crate) fn event_type(&self, group: &str, kind: &str) -> EventTypeInfo {
        let mut info = EventTypeInfo { kind: kind.to_owned(), ..EventTypeInfo::default() };
        let is_running = |view: &&LocalView| view.node.state == "up" && view.node.drain.is_none();
        for view in self.0.iter().filter(is_running) {
            let Some(service) = view.services.get(group) else { continue };
            if service.kinds.as_ref().is_none_or(|kinds| kinds.iter().any(|known| known == kind)) {
                info.handled_by.push(view.node.name.clone());
            } else if service.ignored.contains(kind) {
                info.ignored_by.push(view.node.name.clone());
            }
        }
        info
    }

    /// Adds the workers of a group on all nodes, and the state that follows from them.
    pub(crate) fn add_workers<'a>(&'a self, info: &mut GroupInfo) {
        let of_node = |view: &'a LocalView| Some((view, view.services.get(&info.name)?));
        let places: Vec<(&LocalView, &ServiceSummary)> =
            self.0.iter().filter_map(of_node).collect();
        let is_up = |place: &&(&LocalView, _)| place.0.node.state == "up";
        let states = ["running", "blocked", "starting", "draining", "stopped"];
        let best = states.iter().find_map(|state| {
            places.iter().filter(is_up).find(|(_, service)| service.state == *state)
        });
        let up = || places.iter().filter(is_up).map(|(_, service)| service);
        info.workers = up().map(|service| service.workers).sum();
        info.restarts = up().map(|service| service.restarts).sum();
        info.state = best.map_or("not_running", |(_, service)| &service.state).to_owned();
        if let Some((_, service)) = best.filter(|(_, service)| service.state == "stopped") {
            info.reason.clone_from(&service.reason);
            info.state_since = Some(time_text(service.since_ms));
        }
        let busy = self.leader().and_then(|leader| leader.busy.get(&info.name));
        let workers = places.iter().map(|(view, service)| {
            let is_up = view.node.state == "up";
            NodeWorkersInfo {
                node: view.node.name.clone(),
                state: if is_up { service.state.clone() } else { view.node.state.clone() },
                workers: service.workers,
                running: if is_up { service.running } else { 0 },
                busy: busy.and_then(|busy| busy.get(&view.node.name)).copied().unwrap_or_default(),
                blocked_by: service.blocked_by.clone().filter(|_| is_up),
                undecodable: if is_up { service.undecodable.clone() } else { Vec::new() },
            }
        });
        info.workers_by_node = workers.collect();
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
