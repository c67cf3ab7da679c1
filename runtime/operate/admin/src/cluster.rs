//! The nodes of the cluster: their state, draining them, removing them, and going on without them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tidings_actors::error::{CallError, CommandError};
use tidings_api::{
    DrainState, InstanceInfo, Membership, NodeInfo, NodeRole, NodeState, ProblemKind, time_text,
};
use tidings_link::cluster::LinkInfo;
use tidings_node::handle::NodeHandle;
use tidings_node::handle::control::Control;
use tidings_node::handle::reports::{NodeReport, Reports, Scope};
use tidings_node::storage::reader::EventReader;
use tidings_replica::{MemberStatus, Replica, ReplicaStatus, Role};
use tidings_types::id::{GroupId, NodeId};
use tidings_types::seam::millis;
use tidings_types::version::ClusterVersion;
use tokio::time::{sleep, timeout};

use crate::admin::Admin;
use crate::cell_facts::LinkView;
use crate::error::{FindError, MembershipError};
use crate::problems::node::{ReplicaFindings, node_problems};
use crate::recorder::Recorder;
use crate::rpcs::nodes::{ContinueWithout, DescribeNode, Drain};
use crate::view::backlog::{backlog_info, first_waiting};
use crate::view::instance::{InstanceView, OpenInstance};
use crate::view::leader::judge;
use crate::view::{
    ClusterView, LocalView, PeerView, VIEW_TIMEOUT, disk_space_state, node_role, unreached_nodes,
};

/// Time limit of a transfer of leadership, which takes a few round trips.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);
/// Time limit of an RPC to another node. A node that is linked answers from memory.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The time without a view after which a linked node counts as not responding.
const SILENT_MAX: Duration = Duration::from_secs(3);

/// The state of this node's replica at one moment.
struct ReplicaReport {
    status: ReplicaStatus,
    version: ClusterVersion,
    version_max: ClusterVersion,
    members: Vec<MemberStatus>,
    /// The groups within the scope.
    groups: BTreeSet<GroupId>,
    /// The facts from which the problems of the node are found. Only a view of everything has the problems of the node.
    findings: Option<ReplicaFindings>,
}

impl ReplicaReport {
    fn of(replica: &Replica, scope: &Scope) -> Self {
        Self {
            status: replica.status(),
            version: replica.state().version(),
            version_max: replica.version_max(),
            members: replica.member_statuses(),
            groups: scope.group_ids(replica.state()),
            findings: (*scope == Scope::Everything).then(|| ReplicaFindings::of(replica)),
        }
    }
}

/// Lists, drains and removes nodes, and collects their views.
#[derive(Clone, Copy)]
pub struct Cluster<'a> {
    admin: &'a Admin,
    node: &'a NodeHandle,
    reader: &'a EventReader,
    reports: &'a Reports,
    control: &'a Control,
    recorder: &'a Recorder,
}

impl Admin {
    pub fn cluster(&self) -> Cluster<'_> {
        Cluster {
            admin: self,
            node: &self.node,
            reader: &self.reader,
            reports: &self.reports,
            control: &self.control,
            recorder: &self.recorder,
        }
    }
}

impl Cluster<'_> {
    /// All nodes of the cluster, including nodes that cannot be reached.
    ///
    /// # Errors
    /// If the node has stopped or does not answer.
    pub async fn nodes(self) -> Result<Vec<NodeInfo>, CallError> {
        Ok(self.view().await?.nodes())
    }

    /// The open service instances, as the leader sees them. Without a leader they lack their reports.
    ///
    /// # Errors
    /// If the node has stopped or does not answer.
    pub async fn instances(self) -> Result<Vec<InstanceInfo>, CallError> {
        Ok(self.view().await?.instances())
    }

    /// Lets a node finish its events and hand over its groups and leadership. It stays a replica until
    /// it is stopped. Returns at once: [`Cluster::nodes`] shows its progress.
    ///
    /// # Errors
    /// If the node cannot be reached.
    pub async fn drain_node(self, node: NodeId) -> Result<(), FindError> {
        if node == self.node.id() {
            self.control.drain();
            return Ok(());
        }
        match self.control.call_node(node, &Drain).await {
            Ok(()) => Ok(()),
            Err(CommandError::NotProposed) => {
                let what = format!("a connected node {node} that can be drained");
                Err(FindError::NotFound { what })
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Tells every node that has cut off the end of its log to stop waiting for `nodes` before it
    /// votes. Acknowledged events that only `nodes` have may be lost. Needs no leader. Returns the
    /// nodes that have waited; after a restart, a node that has not caught up waits again.
    ///
    /// # Errors
    /// [`FindError::NotFound`] if no node that can be reached waits for any of `nodes`.
    pub async fn continue_without(self, nodes: Vec<NodeId>) -> Result<Vec<NodeId>, FindError> {
        let rpc = ContinueWithout(nodes.clone());
        let mut has_waited = self.control.call_peers(&rpc, ANSWER_TIMEOUT).await;
        let names: Vec<_> = nodes.iter().map(ToString::to_string).collect();
        has_waited.insert(self.node.id(), self.control.continue_without(nodes).await?);
        has_waited.retain(|_, has_waited| *has_waited);
        if has_waited.is_empty() {
            let what = format!("a node that waits for {}", names.join(" or "));
            return Err(FindError::NotFound { what });
        }
        Ok(has_waited.into_keys().collect())
    }

    /// Removes nodes from the cluster for good. `successor` takes over a vote. Only the leader can do
    /// this; if it is to be removed itself, another node leads first. A dry run only checks whether they
    /// can be removed.
    ///
    /// # Errors
    /// If the cluster could not go on without them, the successor votes already, or this node does not
    /// lead (any more).
    pub async fn remove_nodes(
        self,
        nodes: Vec<NodeId>,
        successor: Option<NodeId>,
        dry_run: bool,
    ) -> Result<(), MembershipError> {
        let removed = nodes.clone();
        let change = self.reports.replica(move |replica| {
            let change = replica.removal(&removed, successor)?;
            match successor.filter(|node| replica.members().get(node) == Some(&true)) {
                Some(node) => Err(MembershipError::SuccessorVotes { node }),
                None => Ok(change),
            }
        });
        let change = change.await??;
        if dry_run {
            return Ok(());
        }
        if nodes.contains(&self.node.id()) {
            self.pass_leadership(nodes).await?;
            return Err(CommandError::NotProposed.into());
        }
        Ok(self.control.change_members(change).await?)
    }

    /// Makes a node lead that is not one of these.
    async fn pass_leadership(self, except: Vec<NodeId>) -> Result<(), CommandError> {
        let successor = self.reports.replica(move |replica| replica.successor(&except)).await?;
        self.control.transfer_leadership(successor.ok_or(CommandError::NotProposed)?);
        let passed = async {
            while self.node.is_leader() {
                sleep(POLL_INTERVAL).await;
            }
        };
        let _ = timeout(TRANSFER_TIMEOUT, passed).await;
        Ok(())
    }

    /// The state of all nodes as they report it, and the last known state of the nodes that do not
    /// answer.
    pub(crate) async fn view(self) -> Result<ClusterView, CallError> {
        self.view_of(Scope::Everything).await
    }

    /// As [`Cluster::view`], but each node describes only the groups and topics within a scope.
    pub(crate) async fn view_of(self, scope: Scope) -> Result<ClusterView, CallError> {
        let mut nodes = self.node_views(&scope).await?;
        let mut instances = match nodes
            .iter_mut()
            .find(|view| view.leads())
            .and_then(|leader| leader.instances.take())
        {
            Some(instances) => instances,
            None => self.instance_views(&scope).await?,
        };
        for InstanceView { info, .. } in &mut instances {
            info.unreached_nodes = unreached_nodes(&nodes, &info.id);
        }
        Ok(ClusterView { nodes, instances })
    }

    async fn instance_views(self, scope: &Scope) -> Result<Vec<InstanceView>, CallError> {
        let reports = self.reports.clone();
        let wanted = scope.clone();
        let reporting = reports.instances_within(scope);
        let open = self.node.read_state(move |state| {
            OpenInstance::within(state, &wanted, reporting, |id| reports.instance(id))
        });
        Ok(open.await?.into_iter().map(|instance| instance.view(scope)).collect())
    }

    async fn node_views(self, scope: &Scope) -> Result<Vec<LocalView>, CallError> {
        let wanted = scope.clone();
        let rpc = DescribeNode(scope.clone());
        let query = move |replica: &Replica| {
            let removed: Vec<_> = replica.removed().collect();
            (ReplicaReport::of(replica, &wanted), replica.members(), removed)
        };
        let (replica, members, removed) = self.reports.replica(query).await?;
        let leader = replica.status.leader;
        let report = self.reports.node_within(scope);
        let links = report.links.clone();
        let halted = report.halted.clone();
        let own = (self.node.id(), self.describe_node(replica, report, scope).await?);
        let mut answers = self.control.call_peers(&rpc, VIEW_TIMEOUT).await;
        let now = self.node.now();
        let ago = |time| Some(time_text(self.node.wall_ms().saturating_sub(millis(time))));
        let mut known = self.admin.peer_views.lock();
        let mut views = BTreeMap::new();
        // A node that joins has a link before it is a member. A node that was removed may still
        // have one.
        let is_listed = |link: &LinkInfo| {
            members.contains_key(&link.peer) || (link.is_up && !removed.contains(&link.peer))
        };
        for link in links.into_iter().filter(is_listed) {
            let first = PeerView { since: now, ..PeerView::default() };
            let last = known.entry(link.peer).or_insert(first);
            let PeerView { mut view, since } = last.renew(scope, answers.remove(&link.peer), now);
            let silent = now.saturating_sub(since);
            let node = &mut view.node;
            node.name = link.peer.to_string();
            node.address.clone_from(&link.address);
            node.link_error = link.last_error;
            node.halt_reason = halted.get(&link.peer).cloned();
            node.bytes_in_flight = link.bytes_in_flight;
            node.round_trip_us = link.round_trip.map(|time| time.as_micros() as u64);
            if !link.is_up {
                node.state = NodeState::Unreachable;
                node.state_since = link.down_for.and_then(ago);
            } else if silent > SILENT_MAX {
                node.state = NodeState::NotResponding;
                node.state_since = ago(silent);
            } else {
                node.state = NodeState::Up;
            }
            // An old view may name an earlier leader.
            let is_leader = leader == Some(link.peer);
            if is_leader || node.role == NodeRole::Leader {
                node.role = if is_leader { NodeRole::Leader } else { NodeRole::Follower };
            }
            views.insert(link.peer, view);
        }
        drop(known);
        views.extend([own]);
        for (node, view) in &mut views {
            view.node.member = match members.get(node) {
                Some(true) => Membership::Voter,
                Some(false) => Membership::Learner,
                None => Membership::Joining,
            };
            view.node.can_revive = self.admin.is_launched;
            if view.node.state != NodeState::Up {
                view.node.problems.clear();
            }
        }
        judge(&mut views);
        Ok(views.into_values().collect())
    }

    /// The state of this node, as it describes itself to all nodes.
    pub(crate) async fn local_view(self, scope: &Scope) -> Result<LocalView, CallError> {
        let wanted = scope.clone();
        let replica = self.reports.replica(move |it| ReplicaReport::of(it, &wanted)).await?;
        self.describe_node(replica, self.reports.node_within(scope), scope).await
    }

    async fn describe_node(
        self,
        replica: ReplicaReport,
        report: NodeReport,
        scope: &Scope,
    ) -> Result<LocalView, CallError> {
        let ReplicaReport { status, version, version_max, members, groups, findings } = replica;
        let mut backlogs = BTreeMap::new();
        let mut busy = BTreeMap::new();
        let mut waiting = BTreeMap::new();
        for (group, backlog) in self.reports.backlogs(groups.clone()).await? {
            let group = self.reports.group_text(group);
            let by_node = backlog.members.iter().map(|it| (it.node.to_string(), it.n_busy));
            busy.insert(group.clone(), by_node.collect());
            if backlog.n_running > 0 {
                waiting.insert(group.clone(), first_waiting(&backlog));
            }
            backlogs.insert(group, backlog_info(backlog, self.reader));
        }
        let instances = match status.role {
            Role::Leader => Some(self.instance_views(scope).await?),
            _ => None,
        };
        let wall_ms = self.node.wall_ms();
        let fsync_p99 = self.recorder.syncs.lock().percentile(99);
        // A copy, so that the PubSub actor does not wait while percentiles are computed.
        let deliveries = self.recorder.deliveries.lock().select(&groups);
        let with_name = |(group, summary)| (self.reports.group_text(group), summary);
        let mut problems = findings
            .map(|it| node_problems(&report, &it, &self.reports.schemas(), wall_ms))
            .unwrap_or_default();
        if self.node.has_skipped_time() {
            problems.retain(|it| it.kind != ProblemKind::DiskSlow);
        }
        let uptime_ms = millis(report.uptime);
        let connected = (*scope == Scope::Everything).then(|| {
            let instances = self.reports.connected_instances().into_iter();
            instances.map(|(id, age)| (id.to_string(), millis(age))).collect()
        });
        Ok(LocalView {
            link: LinkView::of(self.node),
            node: NodeInfo {
                name: self.node.id().to_string(),
                state: NodeState::Up,
                state_since: Some(time_text(wall_ms.saturating_sub(uptime_ms))),
                role: node_role(status.role),
                problems,
                drain: drain_state(&report),
                address: report.address.unwrap_or_default(),
                instances_address: report.instances_address.map(|address| address.to_string()),
                term: status.term.get(),
                elections_won: report.elections_won,
                version: env!("CARGO_PKG_VERSION").to_owned(),
                cluster_version: version.get(),
                cluster_version_max: version_max.get(),
                uptime_ms,
                applied_index: status.applied.get(),
                fsync_p99_us: fsync_p99.map(|time| time.as_micros() as u64),
                log_bytes: report.log.n_bytes,
                disk_free_bytes: self.reports.disk_free_bytes(),
                disk_space: disk_space_state(report.log.space),
                ..NodeInfo::default()
            },
            services: report.services,
            publishers: self.reports.publishers(scope),
            deliveries: deliveries.summaries(self.node.now()).into_iter().map(with_name).collect(),
            backlogs,
            busy,
            first_waiting: waiting,
            instances,
            bridges: report.bridges.into_values().collect(),
            members,
            is_disk_outlier: self.node.condition().is_disk_outlier(),
            linked: report.links.iter().filter(|link| link.is_up).map(|link| link.peer).collect(),
            connected,
        })
    }
}

const fn drain_state(report: &NodeReport) -> Option<DrainState> {
    match (report.is_draining, report.is_drained) {
        (_, true) => Some(DrainState::Drained),
        (true, false) => Some(DrainState::Draining),
        (false, false) => None,
    }
}
