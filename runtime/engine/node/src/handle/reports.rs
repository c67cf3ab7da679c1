//! The facts that a node knows about itself.
//!
//! The node only reports. `tidings-admin` merges the reports of all nodes, decides which
//! facts are problems, and words them.

mod scope;
mod service_tree;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tidings_api::{BridgeInfo, ServiceInfo};
use tidings_core::Leader;
use tidings_core::backlog::Backlog;
use tidings_link::{Carrier, CertificateStatus, LinkInfo};
use tidings_log::{DiskSpace, Identity};
use tidings_replica::Replica;
use tidings_resources::shortage::Resource;
use tidings_types::id::{GroupId, NodeId};
use tidings_types::limits::SERVICES_SILENT_MAX;
use tidings_types::name::{CredentialName, GroupName};
use tidings_types::retention::Retention;
use tidings_types::seam::millis;
use tidings_types::share::ShareExceeded;

use crate::error::CallError;
use crate::handle::publish::RawPublisher;
use crate::messages::command_client::CommandClient;
use crate::messages::instance_links::LinkedInstance;
use crate::shared::Shared;
use crate::shared::blocked_services::Blockage;
use crate::shared::service_registry::{ChildState, ServiceState, ServiceStatus};

pub use self::scope::Scope;
pub use crate::messages::service_summary::ServiceSummary;
pub use crate::shared::schema_table::SchemaReport;
pub use crate::time::clock_agreement::{ClockStatus, JUMP_WAIT, TOLERANCE_MS};

/// Reads the state of a node without changing it. Cheap to clone.
///
/// The asynchronous methods ask the PubSub actor, and fail with a [`CallError`] if the node has stopped
/// or does not answer. The other methods also work on a node that is stuck.
#[derive(Clone)]
pub struct Reports {
    pub(crate) shared: Arc<Shared>,
    pub(crate) commands: CommandClient,
    pub(crate) publisher: RawPublisher,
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
    pub exceeded_shares: Vec<(CredentialName, ShareExceeded)>,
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

/// The state of a node's log on disk.
#[derive(Clone, Debug)]
pub struct LogReport {
    /// Size of the log and the archive.
    pub n_bytes: u64,
    pub space: DiskSpace,
    /// Whether writing waits for a file descriptor, and not for disk space.
    pub lacks_descriptor: bool,
    /// The errors of the reads that have found damage and still fail.
    pub damage: Vec<String>,
    /// The damaged files that the start has built again.
    pub repaired_files: Vec<String>,
    /// Why the last checkpoint or snapshot could not be written.
    pub checkpoint_error: Option<String>,
    /// Why the last change of the archive has failed.
    pub archive_error: Option<String>,
    /// Why the last write to the store, or the last check of its file, has failed.
    pub store_error: Option<String>,
    /// Why the last step of a wipe has failed.
    pub wipe_error: Option<String>,
    /// The memory of the writes that the store has not flushed yet.
    pub store_buffer_bytes: u64,
}

/// Handlers block all threads of the services.
#[derive(Clone, Debug)]
pub struct BlockedThreads {
    /// For how long the threads have run nothing.
    pub duration: Duration,
    /// The handlers, such as `mail worker 3 and 7 more, audit worker 0`.
    pub handlers: String,
}

impl Reports {
    /// The state of the node. It only reads memory.
    pub fn node(&self) -> NodeReport {
        self.node_within(&Scope::Everything)
    }

    /// As [`Reports::node`], with only the services within a scope.
    pub fn node_within(&self, scope: &Scope) -> NodeReport {
        let shared = &*self.shared;
        let carrier = shared.carrier.as_ref();
        let wall_ms = shared.clock.wall_ms();
        let blockage = shared.lock_blockage().clone();
        let bridges = shared.bridges.iter().map(|(group, it)| (group.clone(), it.info(wall_ms)));
        NodeReport {
            identity: shared.identity,
            data_dir: shared.data.clone(),
            uptime: self.uptime(),
            is_draining: shared.is_draining.load(Ordering::Relaxed),
            is_drained: shared.is_drained.load(Ordering::Relaxed),
            clock: copy_of(&shared.clock_status),
            shortages: shared.shortages.current(),
            leader: shared.leader(),
            elections_won: shared.metrics.elections_won.get(),
            address: carrier.map(|carrier| carrier.address()),
            instances_address: shared.instances_address.get().copied(),
            links: carrier.map(|carrier| carrier.links()).unwrap_or_default(),
            certificates: carrier.and_then(|carrier| carrier.certificates()),
            halted: copy_of(&shared.halted),
            log: LogReport {
                n_bytes: shared.storage().reader.log_bytes(),
                space: shared.storage().reader.space(),
                lacks_descriptor: shared.storage().reader.lacks_descriptor(),
                damage: shared.storage().reader.damage(),
                repaired_files: shared.storage().reader.repaired_files().to_vec(),
                checkpoint_error: copy_of(&shared.checkpoint_error),
                archive_error: copy_of(&shared.archive_error),
                store_error: copy_of(&shared.store_error),
                wipe_error: copy_of(&shared.wipe_error),
                store_buffer_bytes: shared.storage().store.buffer_bytes() as u64,
            },
            exceeded_shares: shared.shares.refusals(|name| shared.credentials.get(name).is_some()),
            span_export_error: crate::telemetry::spans::export_error(),
            services: services(shared, &blockage, scope),
            unbuilt_read_model: shared
                .read_models
                .first_unbuilt()
                .filter(|_| shared.store.is_some()),
            blocked_threads: (blockage.silent >= SERVICES_SILENT_MAX).then(|| BlockedThreads {
                duration: blockage.silent,
                handlers: blockage.culprits(),
            }),
            bridges: bridges.collect(),
        }
    }

    /// The services of this process, by group.
    pub fn services(&self) -> BTreeMap<String, ServiceSummary> {
        let blockage = self.shared.lock_blockage().clone();
        services(&self.shared, &blockage, &Scope::Everything)
    }

    /// An open instance that has had a link to this node since its start. The leader has its report.
    pub fn instance(&self, id: NodeId) -> Option<LinkedInstance> {
        self.shared.instances.describe(id)
    }

    /// The instances whose reports name a group or a topic within a scope.
    pub fn instances_within(&self, scope: &Scope) -> BTreeSet<NodeId> {
        let reports = self.shared.instances.reports().into_iter().filter(|(_, report)| {
            !scope.groups_in(&report.services).is_empty()
                || !scope.topics_in(&report.publishers).is_empty()
        });
        reports.map(|(id, _)| id).collect()
    }

    /// The mistakes with types and schemas. It visits every topic to which this node has published.
    pub fn schemas(&self) -> SchemaReport {
        self.shared.schemas.report(self.shared.clock.now(), |topic| self.shared.topic_text(topic))
    }

    /// The retention settings of this node, which apply while it leads.
    pub fn retention(&self) -> Retention {
        self.shared.retention
    }

    /// The time in which the bytes of an erasure should leave the files of this node.
    pub fn wipe_within(&self) -> Duration {
        self.shared.wipe_within
    }

    /// The time since the node has started.
    pub fn uptime(&self) -> Duration {
        self.shared.clock.now().saturating_sub(self.shared.started)
    }

    /// Free bytes on the disk of the data directory, if the operating system can tell.
    pub fn disk_free_bytes(&self) -> Option<u64> {
        self.shared.storage().disk.free_bytes().ok()
    }

    /// Runs a query on the replica. The PubSub actor waits meanwhile, so the query must be fast.
    pub async fn replica<T: Send + 'static>(
        &self,
        query: impl FnOnce(&Replica) -> T + Send + 'static,
    ) -> Result<T, CallError> {
        self.commands.inspect_replica(query).await
    }

    /// The supervision trees of all services of this process, each with its children in start order.
    pub fn service_trees(&self) -> Vec<ServiceInfo> {
        self.shared.service_trees()
    }

    /// The supervision tree of a service; `None` if this process does not run the service. A broadcast
    /// service is also found without the name of the node.
    pub fn service_tree(&self, name: &GroupName) -> Option<ServiceInfo> {
        self.shared.service_tree(name)
    }

    /// The services of this process that have published, and `http` for clients, by topic.
    pub fn publishers(&self, scope: &Scope) -> BTreeMap<String, BTreeSet<String>> {
        match scope {
            Scope::Everything => self.shared.topics.publishers(),
            Scope::Groups(_) => BTreeMap::new(),
            Scope::Topic(name) => {
                let publishers = self.shared.topics.publishers_of(name);
                publishers.into_iter().map(|it| (name.to_string(), it)).collect()
            }
        }
    }

    /// The name of a group, or its id if this node knows no name.
    pub fn group_text(&self, group: GroupId) -> String {
        self.shared.groups.name_of(group)
    }

    /// Which events of these groups wait, and why. Empty unless this node leads. A large backlog can be a
    /// second old.
    pub async fn backlogs(
        &self,
        groups: BTreeSet<GroupId>,
    ) -> Result<BTreeMap<GroupId, Backlog>, CallError> {
        let shared = Arc::clone(&self.shared);
        self.commands
            .inspect(move |process| shared.backlogs.describe(process, groups, shared.clock.now()))
            .await
    }

    /// Whether no event of a group is in flight; `None` unless this node leads.
    pub async fn is_group_idle(&self, group: GroupId) -> Result<Option<bool>, CallError> {
        self.commands.inspect(move |process| process.is_group_idle(group)).await
    }

    /// The metrics that the actors keep, as OpenMetrics text without the line that ends it.
    pub fn metrics(&self) -> String {
        let Shared { metrics, groups, .. } = &*self.shared;
        metrics
            .publish_bytes
            .set(i64::try_from(self.publisher.admitted_bytes()).unwrap_or(i64::MAX));
        if let Some(uplink) = &self.shared.uplink {
            metrics.links.set(uplink.links().iter().filter(|link| link.is_up).count() as i64);
            metrics.has_leader.set(i64::from(self.shared.leader() != Leader::Unknown));
        }
        groups.ids().into_iter().for_each(|group| metrics.add_group(groups.name_of(group)));
        metrics.encode()
    }
}

fn copy_of<T: Clone>(value: &Mutex<T>) -> T {
    value.lock().unwrap_or_else(PoisonError::into_inner).clone()
}

fn services(
    shared: &Shared,
    blockage: &Blockage,
    scope: &Scope,
) -> BTreeMap<String, ServiceSummary> {
    let now = shared.clock.now();
    let wall_ms = shared.clock.wall_ms();
    let summary = |(group, service): (&GroupName, &ServiceStatus)| {
        let (state, reason) = service.shown();
        let is_blocked = state == ServiceState::Running && blockage.is_blocked(group);
        let summary = ServiceSummary {
            state: if is_blocked { tidings_api::ServiceState::Blocked } else { state.into() },
            reason: reason.map(str::to_owned),
            since_ms: wall_ms.saturating_sub(millis(now.saturating_sub(service.since))),
            workers: service.n_workers,
            running: n_running(service),
            restarts: service.n_restarts,
            handled: service.handled.clone(),
            ignored: service.ignored.clone(),
            blocked_by: blockage.blocked_by(group),
            catching_up_ms: shared
                .read_models
                .behind_since(group)
                .map(|since| millis(now.saturating_sub(since))),
            undecodable: service.decode_failures.list(),
        };
        (group.to_string(), summary)
    };
    shared.registry.read(|services| scope.groups_in(services).into_iter().map(summary).collect())
}

fn n_running(service: &ServiceStatus) -> u32 {
    if matches!(service.state, ServiceState::Restarting | ServiceState::Stopped) {
        return 0;
    }
    let is_running = |state| matches!(state, ChildState::Running | ChildState::Stopping);
    let workers = service.children.iter().filter(|child| child.inbox.is_some());
    workers.filter(|worker| is_running(worker.state)).count() as u32
}
