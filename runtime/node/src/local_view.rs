//! A node's report about itself.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::PoisonError;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tidings_log::DiskSpace;
use tidings_replica::{MemberStatus, ReplicaStatus, Role};
use tidings_types::id::{GroupId, NodeId};
use tidings_types::name::GroupName;
use tidings_types::seam::millis;

use crate::api::{BlockedHandlerInfo, BridgeInfo, NodeInfo, UndecodableInfo, time_text};
use crate::backlogs::backlog_info;
use crate::group_table::DeliverySummary;
use crate::local_problems::local_problems;
use crate::service_registry::{ChildState, ServiceState, ServiceStatus};
use crate::shared::Shared;

/// Sent between nodes as JSON, so that different versions understand each other.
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
    /// The event types that it acknowledges without a handler, on purpose.
    pub(crate) ignored: BTreeSet<String>,
    /// As in [`NodeWorkersInfo`](crate::api::NodeWorkersInfo).
    pub(crate) blocked_by: Option<BlockedHandlerInfo>,
    /// Whether its handlers are blocked, or have been unable to run for nearly that long.
    pub(crate) is_stalling: bool,
    pub(crate) undecodable: Vec<UndecodableInfo>,
}

impl LocalView {
    pub(crate) fn new(shared: &Shared, status: &ReplicaStatus, members: Vec<MemberStatus>) -> Self {
        let (now, wall_ms) = (shared.clock.now(), shared.clock.wall_ms());
        let uptime_ms = millis(now.saturating_sub(shared.started));
        let syncs = shared.syncs.lock().unwrap_or_else(PoisonError::into_inner);
        let fsync_p99 = syncs.percentile(99);
        drop(syncs);
        let links = shared.carrier.iter().flat_map(|carrier| carrier.links());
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
            services: services(shared),
            publishers: shared.topics.publishers(),
            deliveries: shared.groups.deliveries(now, |group| of_backlog(shared, group)),
            bridges: shared.bridges.values().map(|bridge| bridge.info(wall_ms)).collect(),
            members,
            linked: links.filter(|link| link.is_up).map(|link| link.peer).collect(),
        }
    }

    pub(crate) fn leads(&self) -> bool {
        self.node.role == "leader" && self.node.state == "up"
    }
}

fn services(shared: &Shared) -> BTreeMap<String, ServiceSummary> {
    let (now, wall_ms) = (shared.clock.now(), shared.clock.wall_ms());
    let blockage = shared.lock_blockage().clone();
    let summary = |(group, service): (&GroupName, &ServiceStatus)| {
        let is_blocked = service.state == ServiceState::Running && blockage.is_blocked(group);
        let summary = ServiceSummary {
            state: if is_blocked { "blocked" } else { service.state.as_str() }.to_owned(),
            reason: service.reason.clone(),
            since_ms: wall_ms.saturating_sub(millis(now.saturating_sub(service.since))),
            workers: service.n_workers,
            running: n_running(service),
            restarts: service.n_restarts,
            kinds: service.kinds.clone(),
            ignored: service.ignored.clone(),
            blocked_by: blockage.blocked_by(group),
            is_stalling: blockage.is_stalling(group),
            undecodable: shared.decode_failures.get(group).map(|it| it.list()).unwrap_or_default(),
        };
        (group.to_string(), summary)
    };
    shared.registry.read(|services| services.iter().map(summary).collect())
}

fn of_backlog(shared: &Shared, group: GroupId) -> DeliverySummary {
    let backlog = shared.backlogs.get(group);
    let members = backlog.iter().flat_map(|backlog| &backlog.members);
    DeliverySummary {
        busy: members.map(|member| (member.node.to_string(), member.n_busy)).collect(),
        backlog: backlog.map(|backlog| backlog_info(backlog, &shared.topics)),
        ..DeliverySummary::default()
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
