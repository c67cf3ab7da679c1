//! What a node reports about itself.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::PoisonError;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tidings_log::DiskSpace;
use tidings_replica::{MemberStatus, ReplicaStatus, Role};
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
    /// How each member of the cluster is doing. Only the leader knows that.
    pub(crate) members: Vec<MemberStatus>,
    /// The nodes to which it has a link.
    pub(crate) linked: Vec<NodeId>,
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
    pub(crate) fn new(shared: &Shared, status: &ReplicaStatus, members: Vec<MemberStatus>) -> Self {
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
            services: shared.registry.read(|services| services.iter().map(summary).collect()),
            publishers: shared.topics.publishers(),
            deliveries: shared.groups.deliveries(now),
            bridges: shared.bridges.values().map(|bridge| bridge.info(wall_ms)).collect(),
            members,
            linked: links.filter(|link| link.is_up).map(|link| link.peer).collect(),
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
