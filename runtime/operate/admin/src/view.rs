//! The view that each node has of itself, and the view of the cluster that is merged from them.
//!
//! [`crate::cluster`] collects the views.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tidings_actors::status::summary::{CallSummary, ServiceSummary};
use tidings_api::{
    BacklogInfo, BridgeInfo, DiskSpaceState, EventTypeInfo, InstanceInfo, InstanceState, NodeInfo,
    NodeRole, NodeState, NodeWorkersInfo, ServiceInfo, ServiceState, SupervisorState, WorkersState,
    time_text,
};
use tidings_log::DiskSpace;
use tidings_node::handle::reports::Scope;
use tidings_replica::{MemberStatus, Role};
use tidings_state_machine::GroupView;
use tidings_types::filter::EventFilter;
use tidings_types::id::NodeId;
use tidings_types::offset::TopicOffset;

use crate::cell_facts::LinkView;
use crate::recorder::deliveries::DeliverySummary;
use crate::view::instance::{InstanceView, copy};

pub(crate) mod backlog;
pub(crate) mod instance;
pub(crate) mod leader;

/// Time limit of the request for the view of a node. A node that needs longer is shown with its last known state.
pub(crate) const VIEW_TIMEOUT: Duration = Duration::from_millis(500);

/// The states of a service. A group has the first of them that its service has in some process.
const BEST_STATES_FIRST: &[SupervisorState] = &[
    SupervisorState::Running,
    SupervisorState::Blocked,
    SupervisorState::Restarting,
    SupervisorState::Starting,
    SupervisorState::Draining,
    SupervisorState::Stopped,
];

/// A node's description of itself, and of the groups and topics within a [`Scope`].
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
    /// The oldest waiting events of each group that runs an event. Empty unless the node leads.
    pub(crate) first_waiting: BTreeMap<String, Vec<TopicOffset>>,
    /// The open instances. `None` unless the node leads.
    pub(crate) instances: Option<Vec<InstanceView>>,
    pub(crate) bridges: Vec<BridgeInfo>,
    /// `None` unless the node runs the link of a cell.
    pub(crate) link: Option<LinkView>,
    /// How each member of the cluster is doing. Only the leader knows that.
    pub(crate) members: Vec<MemberStatus>,
    /// Whether its disk is much slower than the disks of a majority.
    pub(crate) is_disk_outlier: bool,
    /// The nodes to which it has a link.
    pub(crate) linked: Vec<NodeId>,
    /// The Rust instances that are connected to it, each with the age of its connection in milliseconds. `None` in a
    /// view of less than everything, and from a node of tidings 0.1.
    pub(crate) connected: Option<BTreeMap<String, u64>>,
}

/// The running nodes that an instance has had time to reach, and has not reached.
pub(crate) fn unreached_nodes(views: &[LocalView], instance: &str) -> Vec<String> {
    /// An instance dials each second, and a load balancer needs several tries to lead it to each node.
    const DIAL_MS: u64 = 10_000;
    let mut oldest_ms = 0;
    let mut unreached = Vec::new();
    for LocalView { node, connected, .. } in views {
        let Some(connected) = connected else { continue };
        if node.state != NodeState::Up || node.instances_address.is_none() {
            continue;
        }
        match connected.get(instance) {
            Some(&age_ms) => oldest_ms = oldest_ms.max(age_ms),
            None if node.uptime_ms >= DIAL_MS && node.drain.is_none() => {
                unreached.push(node.name.clone());
            }
            None => {}
        }
    }
    if oldest_ms >= DIAL_MS { unreached } else { Vec::new() }
}

/// The last view that a peer has sent. It is kept while the peer is unreachable.
#[derive(Clone, Debug, Default)]
pub(crate) struct PeerView {
    pub(crate) view: LocalView,
    /// Monotonic time of the last view, or of the first request for a view.
    pub(crate) since: Duration,
}

/// The views of all nodes and instances, in the order of their ids.
pub(crate) struct ClusterView {
    pub(crate) nodes: Vec<LocalView>,
    pub(crate) instances: Vec<InstanceView>,
}

/// The service of a group on one node or instance.
struct Place<'a> {
    /// The name of the node or the instance, such as `n2` or `i7`.
    name: &'a str,
    /// The state of the process if it is not up. Then `service` is only its last known state.
    absence: Option<WorkersState>,
    is_draining: bool,
    /// The version of the program of an instance.
    version: Option<&'a str>,
    service: &'a ServiceSummary,
}

impl LocalView {
    pub(crate) fn leads(&self) -> bool {
        self.node.role == NodeRole::Leader && self.node.state == NodeState::Up
    }

    /// Copies the part within a scope.
    fn select(&self, scope: &Scope) -> Self {
        let instances = |all: &Vec<InstanceView>| all.iter().map(|it| it.select(scope)).collect();
        Self {
            node: self.node.clone(),
            services: copy(scope.groups_in(&self.services)),
            publishers: copy(scope.topics_in(&self.publishers)),
            deliveries: copy(scope.groups_in(&self.deliveries)),
            backlogs: copy(scope.groups_in(&self.backlogs)),
            busy: copy(scope.groups_in(&self.busy)),
            first_waiting: copy(scope.groups_in(&self.first_waiting)),
            instances: self.instances.as_ref().map(instances),
            bridges: self.bridges.clone(),
            link: self.link.clone(),
            members: self.members.clone(),
            linked: self.linked.clone(),
            connected: None,
            is_disk_outlier: self.is_disk_outlier,
        }
    }
}

impl PeerView {
    /// Remembers the peer's answer for a scope, and returns it. Without an answer, it returns the last known view.
    pub(crate) fn renew(
        &mut self,
        scope: &Scope,
        answer: Option<LocalView>,
        now: Duration,
    ) -> Self {
        let Some(view) = answer else {
            return Self { view: self.view.select(scope), since: self.since };
        };
        if *scope == Scope::Everything {
            *self = Self { view: view.clone(), since: now };
        } else {
            // Only these parts of the answer are shown once the peer is down.
            self.view.services.extend(view.services.clone());
            self.view.publishers.extend(view.publishers.clone());
        }
        Self { view, since: now }
    }
}

impl ClusterView {
    pub(crate) fn nodes(&self) -> Vec<NodeInfo> {
        self.nodes.iter().map(|view| view.node.clone()).collect()
    }

    pub(crate) fn instances(&self) -> Vec<InstanceInfo> {
        self.instances.iter().map(|view| view.info.clone()).collect()
    }

    /// The nodes and instances that have the service of a group.
    fn places<'a>(&'a self, group: &'a str) -> impl Iterator<Item = Place<'a>> {
        let nodes = self.nodes.iter().filter_map(move |LocalView { node, services, .. }| {
            Some(Place {
                name: &node.name,
                absence: absence(&node.state),
                is_draining: node.drain.is_some(),
                version: None,
                service: services.get(group)?,
            })
        });
        let instances =
            self.instances.iter().filter_map(move |InstanceView { info, services, .. }| {
                Some(Place {
                    name: &info.id,
                    absence: (info.state == InstanceState::Lost).then_some(WorkersState::Lost),
                    is_draining: info.state == InstanceState::Draining,
                    version: Some(&info.version),
                    service: services.get(group)?,
                })
            });
        nodes.chain(instances)
    }

    pub(crate) fn publishers(&self, topic: &str) -> Vec<String> {
        let of_nodes = self.nodes.iter().map(|view| &view.publishers);
        let all = of_nodes.chain(self.instances.iter().map(|view| &view.publishers));
        let publishers = all.filter_map(|by_topic| by_topic.get(topic)).flatten();
        publishers.cloned().collect::<BTreeSet<_>>().into_iter().collect()
    }

    /// The bridges, as each node that is up reports them.
    pub(crate) fn bridges(&self) -> impl Iterator<Item = BridgeInfo> {
        let views = self.nodes.iter().filter(|view| view.node.state == NodeState::Up);
        views.flat_map(|view| {
            view.bridges.iter().map(|bridge| {
                let has_copied = bridge.last_copied_at.is_some();
                let node = has_copied.then(|| view.node.name.clone());
                BridgeInfo { node, ..bridge.clone() }
            })
        })
    }

    /// The name of the leader, and the bridges that it runs.
    pub(crate) fn bridges_of_leader(&self) -> Option<(&str, &[BridgeInfo])> {
        let leader = self
            .nodes
            .iter()
            .find(|it| it.node.state == NodeState::Up && it.node.role == NodeRole::Leader)?;
        Some((&leader.node.name, &leader.bridges))
    }

    pub(crate) fn leader(&self) -> Option<&LocalView> {
        self.nodes.iter().find(|view| view.leads())
    }

    /// Which events of a group wait, as the leader says.
    pub(crate) fn backlog(&self, group: &str) -> Option<BacklogInfo> {
        self.leader()?.backlogs.get(group).cloned()
    }

    /// The workers of one member of a group that have an event, as the leader says.
    pub(crate) fn busy(&self, group: &str, member: &str) -> u32 {
        let busy = self.leader().and_then(|leader| leader.busy.get(group)?.get(member));
        busy.copied().unwrap_or_default()
    }

    /// The oldest waiting events of a group that runs an event, as the leader says.
    pub(crate) fn first_waiting(&self, group: &str) -> &[TopicOffset] {
        let events = self.leader().and_then(|leader| leader.first_waiting.get(group));
        events.map(Vec::as_slice).unwrap_or_default()
    }

    /// The running calls of a group, each with the name of the node or instance that has reported it.
    pub(crate) fn calls<'a>(
        &'a self,
        group: &'a str,
    ) -> impl Iterator<Item = (&'a str, &'a CallSummary)> {
        self.places(group).flat_map(|Place { name, service, .. }| {
            service.calls.iter().map(move |call| (name, call))
        })
    }

    /// How delivery to a group is going, as the leader says.
    pub(crate) fn delivery(&self, group: &str) -> DeliverySummary {
        self.leader().and_then(|view| view.deliveries.get(group)).cloned().unwrap_or_default()
    }

    /// Which running nodes and instances handle an event type of a group, and which ignore it.
    pub(crate) fn event_type(&self, group: &str, filter: &EventFilter) -> EventTypeInfo {
        let topic = filter.topic.to_string();
        let kind = filter.kind().to_owned();
        let mut info = EventTypeInfo { topic, kind, ..EventTypeInfo::default() };
        let running = self.places(group).filter(|it| it.absence.is_none() && !it.is_draining);
        for Place { name, service, .. } in running {
            if service.handled.as_ref().is_none_or(|it| it.covers(filter)) {
                info.handled_by.push(name.to_owned());
            } else if service.ignored.covers(filter) {
                info.ignored_by.push(name.to_owned());
            }
        }
        info
    }

    /// The members of a group that have such a filter, or have not reported their filters yet.
    pub(crate) fn members_with(
        &self,
        group: &GroupView,
        is_it: impl Fn(&EventFilter) -> bool,
    ) -> Vec<String> {
        let may_have = |member: &String| {
            let place = self.places(group.name.as_str()).find(|it| it.name == member);
            place
                .and_then(|it| it.service.handled.as_ref())
                .is_none_or(|own| own.iter().any(&is_it))
        };
        group.members.iter().map(|member| member.node.to_string()).filter(may_have).collect()
    }

    /// Adds the workers of a group on all nodes and instances, and the state that follows from them.
    pub(crate) fn add_workers(&self, info: &mut ServiceInfo) {
        let places: Vec<_> = self.places(&info.name).collect();
        let up = || places.iter().filter(|place| place.absence.is_none()).map(|it| it.service);
        let best =
            BEST_STATES_FIRST.iter().find_map(|state| up().find(|service| service.state == *state));
        info.workers = up().map(|service| service.workers).sum();
        info.restarts = up().map(|service| service.restarts).sum();
        info.state = best.map_or(ServiceState::NotRunning, |service| (&service.state).into());
        if let Some(service) = best.filter(|service| {
            matches!(service.state, SupervisorState::Restarting | SupervisorState::Stopped)
        }) {
            info.reason.clone_from(&service.reason);
            info.state_since = Some(time_text(service.since_ms));
        }
        let workers =
            places.iter().map(|&Place { name, ref absence, version, service, .. }| {
                let is_up = absence.is_none();
                NodeWorkersInfo {
                    node: name.to_owned(),
                    version: version.map(str::to_owned),
                    state: absence.clone().unwrap_or_else(|| (&service.state).into()),
                    workers: service.workers,
                    running: if is_up { service.running } else { 0 },
                    busy: self.busy(&info.name, name),
                    blocked_by: service.blocked_by.clone().filter(|_| is_up),
                    catching_up_ms: service.catching_up_ms.filter(|_| is_up),
                    undecodable: if is_up { service.undecodable.clone() } else { Vec::new() },
                }
            });
        info.workers_by_node = workers.collect();
    }
}

/// The state of the workers of a node that is not up.
fn absence(state: &NodeState) -> Option<WorkersState> {
    match state {
        NodeState::Up => None,
        NodeState::Unreachable => Some(WorkersState::Unreachable),
        NodeState::NotResponding => Some(WorkersState::NotResponding),
        NodeState::Other(word) => Some(word.as_str().into()),
    }
}

pub(crate) const fn node_role(role: Role) -> NodeRole {
    match role {
        Role::Follower => NodeRole::Follower,
        Role::Candidate => NodeRole::Candidate,
        Role::Leader => NodeRole::Leader,
        Role::Halted => NodeRole::Halted,
    }
}

pub(crate) const fn disk_space_state(space: DiskSpace) -> DiskSpaceState {
    match space {
        DiskSpace::Available => DiskSpaceState::Ok,
        DiskSpace::PublishPaused => DiskSpaceState::PublishPaused,
        DiskSpace::DeliveryPaused => DiskSpaceState::DeliveryPaused,
    }
}
