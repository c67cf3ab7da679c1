//! The facts that a node knows about itself.
//!
//! The node only reports. `tidings-admin` merges the reports of all nodes, decides which
//! facts are problems, and words them.

mod scope;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use tidings_actors::cluster::OldReader;
use tidings_actors::error::CallError;
use tidings_actors::process::Profile;
use tidings_actors::status::summary::ServiceSummary;
use tidings_actors::telemetry::spans;
use tidings_actors::time::clock_agreement::ClockStatus;
use tidings_api::{BridgeInfo, SupervisorInfo};
use tidings_core::Leader;
use tidings_link::cluster::{CertificateStatus, LinkInfo};
use tidings_log::Identity;
use tidings_node_core::backlog::Backlog;
use tidings_node_core::work::{EventWait, InFlightEvent, UnsettledEvent};
use tidings_replica::Replica;
use tidings_resources::shortage::Resource;
use tidings_types::id::{GroupId, NodeId};
use tidings_types::limits::SERVICES_SILENT_MAX;
use tidings_types::name::{CredentialName, GroupName};
use tidings_types::offset::TopicOffset;
use tidings_types::quota::QuotaExceeded;
use tidings_types::retention::Retention;

use crate::credentials::refused_services::RefusedService;
use crate::handle::NodeHandle;
use crate::handle::parts::ServerParts;
use crate::instances::links::LinkedInstance;
use crate::replica::ToReplica;
use crate::schemas::SchemaReport;
use crate::storage::LogReport;

pub use self::scope::Scope;

/// Reads the state of a node without changing it. Cheap to clone.
///
/// The asynchronous methods ask the PubSub actor, and fail with a [`CallError`] if the node has stopped
/// or does not answer. The other methods also work on a node that is stuck.
#[derive(Clone)]
pub struct Reports {
    node: NodeHandle,
}

/// The state of a node at one moment.
#[derive(Clone, Debug)]
pub struct NodeReport {
    pub identity: Identity,
    pub data_dir: PathBuf,
    pub uptime: Duration,
    /// Whether it takes no new work, because it is drained, stops or has halted.
    pub is_draining: bool,
    /// Whether all events of its services are settled, and it has handed over.
    pub is_drained: bool,
    pub clock: ClockStatus,
    /// The resources that the process has lacked in the last seconds.
    pub shortages: Vec<Resource>,
    /// The resident size of the process, and the memory that it should stay within.
    pub resident_bytes: u64,
    pub memory_budget_bytes: u64,

    pub leader: Leader,
    /// Elections that it has won since it started.
    pub elections_won: u64,
    /// Where it listens for other nodes: `host:port`. `None` on a lone node.
    pub address: Option<String>,
    /// Where it listens for service instances; `None` if it admits none.
    pub instances_address: Option<SocketAddr>,
    pub links: Vec<LinkInfo>,
    pub certificates: Option<CertificateStatus>,
    /// The other nodes that have said that they halt, with their reasons.
    pub halted: BTreeMap<NodeId, String>,

    pub log: LogReport,
    /// The credentials that it has refused or throttled within the last five minutes.
    pub exceeded_quotas: Vec<(CredentialName, QuotaExceeded)>,
    /// The services whose credentials it has refused within the last seconds.
    pub refused_services: Vec<RefusedService>,
    /// The clients that have reported within the last minute that a state is too new for them.
    pub old_readers: Vec<OldReader>,
    /// Why the last spans have not reached the OpenTelemetry collector.
    pub span_export_error: Option<String>,

    /// The services, by group.
    pub services: BTreeMap<String, ServiceSummary>,
    /// A read model that has not caught up since the start, if a broker stores topics of this node. Until then, the
    /// node leaves the partitions of its other services to other processes.
    pub unbuilt_read_model: Option<GroupName>,
    /// Set if the threads of the services have run nothing for [`SERVICES_SILENT_MAX`].
    pub blocked_threads: Option<BlockedThreads>,
    /// The bridges, by group.
    pub bridges: BTreeMap<GroupName, BridgeInfo>,
}

/// Handlers block all threads of the services.
#[derive(Clone, Debug)]
pub struct BlockedThreads {
    /// For how long the threads have run nothing.
    pub duration: Duration,
    /// The handlers, such as `mail worker 3 and 7 more, audit worker 0`.
    pub handlers: String,
}

impl NodeHandle {
    /// Returns access to the facts that the node knows about itself.
    pub fn reports(&self) -> Reports {
        Reports { node: self.clone() }
    }
}

impl Reports {
    /// The state of the node. It only reads memory.
    pub fn node(&self) -> NodeReport {
        self.node_within(&Scope::Everything)
    }

    /// As [`Reports::node`], with only the services within a scope.
    pub fn node_within(&self, scope: &Scope) -> NodeReport {
        let node = &self.node;
        let ServerParts { peers, credentials, .. } = &*node.parts;
        let Profile { cluster, id, .. } = *node.profile();
        let condition = node.condition();
        let carrier = peers.carrier.as_ref();
        let blockage = condition.blockage();
        let halted = peers.lock_halted().clone();
        NodeReport {
            identity: Identity { cluster, node: id.node, incarnation: id.incarnation },
            data_dir: node.profile().data_dir.clone(),
            uptime: self.uptime(),
            is_draining: condition.is_draining(),
            is_drained: condition.is_drained(),
            clock: condition.clock_status(),
            shortages: node.parts.shortages.current(),
            resident_bytes: node.parts.metrics.resident_bytes.get().cast_unsigned(),
            memory_budget_bytes: node.parts.metrics.memory_budget_bytes.get().cast_unsigned(),
            leader: condition.leader(),
            elections_won: node.parts.metrics.elections_won.get(),
            address: carrier.map(|carrier| carrier.address()),
            instances_address: node.parts.instances.listens_on,
            links: peers.links(),
            certificates: carrier.and_then(|carrier| carrier.certificates()),
            halted,
            log: node.parts.storage.report(),
            exceeded_quotas: node.parts.quotas.refusals(|name| credentials.get(name).is_some()),
            refused_services: node.parts.refused_services.recent(),
            old_readers: node.parts.old_readers.recent(),
            span_export_error: spans::export_error(),
            services: node.selected_summaries(|services| scope.groups_in(services)),
            unbuilt_read_model: node
                .read_models()
                .first_unbuilt()
                .filter(|_| node.topic_store().is_some()),
            blocked_threads: (blockage.silent >= SERVICES_SILENT_MAX).then(|| BlockedThreads {
                duration: blockage.silent,
                handlers: blockage.culprits(),
            }),
            bridges: node.parts.bridges.describe(node.wall_ms()),
        }
    }

    /// The services of this process, by group.
    pub fn services(&self) -> BTreeMap<String, ServiceSummary> {
        self.node.service_summaries()
    }

    /// An open instance that has had a link to this node since its start. The leader has its report.
    pub fn instance(&self, id: NodeId) -> Option<LinkedInstance> {
        self.node.parts.instances.links.describe(id)
    }

    /// The Rust instances that are connected to this node, each with the age of its connection.
    pub fn connected_instances(&self) -> BTreeMap<NodeId, Duration> {
        self.node.parts.instances.links.connected()
    }

    /// The instances whose reports name a group or a topic within a scope.
    pub fn instances_within(&self, scope: &Scope) -> BTreeSet<NodeId> {
        let reports =
            self.node.parts.instances.links.reports().into_iter().filter(|(_, report)| {
                !scope.groups_in(&report.services).is_empty()
                    || !scope.topics_in(&report.publishers).is_empty()
            });
        reports.map(|(id, _)| id).collect()
    }

    /// The mistakes with types and schemas. It visits every topic to which this node has published.
    pub fn schemas(&self) -> SchemaReport {
        self.node.parts.schemas.report(self.node.now(), self.node.catalog())
    }

    /// The retention settings of this node, which apply while it leads.
    pub fn retention(&self) -> Retention {
        self.node.parts.retention
    }

    /// The time in which the bytes of an erasure should leave the files of this node.
    pub fn wipe_within(&self) -> Duration {
        self.node.parts.wipe_within
    }

    /// The time since the node has started.
    pub fn uptime(&self) -> Duration {
        self.node.uptime()
    }

    /// Free bytes on the disk of the data directory, if the operating system can tell.
    pub fn disk_free_bytes(&self) -> Option<u64> {
        self.node.parts.storage.disk.free_bytes().ok()
    }

    /// Runs a query on the replica. The PubSub actor waits meanwhile, so the query must be fast.
    pub async fn replica<T: Send + 'static>(
        &self,
        query: impl FnOnce(&Replica) -> T + Send + 'static,
    ) -> Result<T, CallError> {
        self.node.parts.replica.inspect_replica(query).await
    }

    /// The supervision trees of all services of this process, each with its children in start order.
    pub fn service_trees(&self) -> Vec<SupervisorInfo> {
        self.node.service_trees()
    }

    /// The supervision tree of a service; `None` if this process does not run the service. A broadcast
    /// service is also found without the name of the node.
    pub fn service_tree(&self, name: &GroupName) -> Option<SupervisorInfo> {
        self.node.service_tree(name)
    }

    /// The services of this process that have published, and `http` for clients, by topic.
    pub fn publishers(&self, scope: &Scope) -> BTreeMap<String, BTreeSet<String>> {
        match scope {
            Scope::Everything => self.node.catalog().topics.publishers(),
            Scope::Groups(_) => BTreeMap::new(),
            Scope::Topic(name) => {
                let publishers = self.node.catalog().topics.publishers_of(name);
                publishers.into_iter().map(|it| (name.to_string(), it)).collect()
            }
        }
    }

    /// The name of a group, or its id if this node knows no name.
    pub fn group_text(&self, group: GroupId) -> String {
        self.node.catalog().groups.name_of(group)
    }

    /// Which events of these groups wait, and why. Empty unless this node leads. A large backlog can be a
    /// second old.
    pub async fn backlogs(
        &self,
        groups: BTreeSet<GroupId>,
    ) -> Result<BTreeMap<GroupId, Backlog>, CallError> {
        self.node.parts.replica.address.call(|port| ToReplica::DescribeBacklogs(groups, port)).await
    }

    /// The unsettled events of a group that are at its members. Empty unless this node leads.
    pub async fn in_flight(&self, group: GroupId) -> Result<Vec<InFlightEvent>, CallError> {
        self.node.parts.replica.inspect(move |process| process.in_flight(group)).await
    }

    /// Why these events of a group wait, given that they do not run. Empty unless this node leads.
    pub async fn waits(
        &self,
        group: GroupId,
        events: Vec<UnsettledEvent>,
    ) -> Result<BTreeMap<TopicOffset, EventWait>, CallError> {
        let waits = self.node.parts.replica.inspect(move |process| {
            let of_event = |it: UnsettledEvent| Some((it.event, process.wait_of(group, it)?));
            events.into_iter().filter_map(of_event).collect::<BTreeMap<_, _>>()
        });
        waits.await
    }

    /// Whether no event of a group is in flight; `None` unless this node leads.
    pub async fn is_group_idle(&self, group: GroupId) -> Result<Option<bool>, CallError> {
        self.node.parts.replica.inspect(move |process| process.is_group_idle(group)).await
    }

    /// The metrics that the actors keep, as OpenMetrics text without the line that ends it.
    pub fn metrics(&self) -> String {
        let groups = &self.node.catalog().groups;
        let metrics = &self.node.parts.metrics;
        groups.ids().into_iter().for_each(|group| metrics.add_group(groups.name_of(group)));
        self.node.encode_metrics() + &metrics.encode()
    }
}
