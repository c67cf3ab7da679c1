//! Merges the report of each node about itself into one view of the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::PoisonError;
use std::time::Duration;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use tidings_link::LinkInfo;
use tidings_replica::Role;
use tidings_types::id::NodeId;
use tidings_types::seam::millis;
use tokio::time::timeout;
use tracing::warn;

use crate::api::{
    BridgeInfo, EventTypeInfo, GroupInfo, IncidentInfo, NodeInfo, NodeWorkersInfo, time_text,
};
use crate::error::CallError;
use crate::group_table::DeliverySummary;
use crate::handle::NodeHandle;
use crate::incidents::merge;
use crate::leader_view::judge;
use crate::local_view::{LocalView, PeerView, ServiceSummary, role_text};
use crate::messages::ToPubSub;
use crate::peer_message::{PeerReply, PeerRequest};

/// A node that needs longer is shown with its last known state.
const VIEW_TIMEOUT: Duration = Duration::from_millis(500);
/// The longest round trip that is waited for in addition.
const ROUND_TRIP_WAIT_MAX: Duration = Duration::from_secs(1);
/// A linked node that has sent no view for this long does not respond.
const SILENT_MAX: Duration = Duration::from_secs(3);

/// The views of all nodes, by node.
pub(super) struct ClusterView(Vec<LocalView>);

impl NodeHandle {
    /// The state of all nodes as they report it, and the last known state of the nodes that do not
    /// answer.
    pub(super) async fn cluster_view(&self) -> Result<ClusterView, CallError> {
        let shared = self.shared.clone();
        let (status, statuses, members, removed) = self
            .inspect_process(move |process| {
                shared.refresh_backlogs(process);
                let core = process.replica().expect("a node has a replica");
                let removed: Vec<_> = core.removed().collect();
                (core.status(), core.member_statuses(), core.members(), removed)
            })
            .await?;
        let own = (self.shared.identity.node, LocalView::new(&self.shared, &status, statuses));
        let links = self.shared.carrier.as_ref().map(|carrier| carrier.links()).unwrap_or_default();
        let answers = self.ask_peers::<LocalView>(&PeerRequest::View, VIEW_TIMEOUT).await;
        let now = self.shared.clock.now();
        let ago = |time| Some(time_text(self.shared.clock.wall_ms().saturating_sub(millis(time))));
        let mut known = self.peer_views.lock().unwrap_or_else(PoisonError::into_inner);
        known.extend(answers.into_iter().map(|(peer, view)| (peer, PeerView { view, since: now })));
        let mut views = BTreeMap::new();
        // A node that joins has a link before it is a member. A node that was removed may still
        // have one.
        let is_listed = |link: &LinkInfo| {
            members.contains_key(&link.peer) || (link.is_up && !removed.contains(&link.peer))
        };
        for link in links.into_iter().filter(is_listed) {
            let first = PeerView { since: now, ..PeerView::default() };
            let PeerView { mut view, since } = known.entry(link.peer).or_insert(first).clone();
            let silent = now.saturating_sub(since);
            let node = &mut view.node;
            node.name = link.peer.to_string();
            node.address.clone_from(&link.address);
            node.link_error = link.last_error;
            node.halt_reason = self.shared.lock_halted().get(&link.peer).cloned();
            node.bytes_in_flight = link.bytes_in_flight;
            node.round_trip_us = link.round_trip.map(|time| time.as_micros() as u64);
            (node.state, node.state_since) = match link.is_up {
                false => ("unreachable".to_owned(), link.down_for.and_then(ago)),
                true if SILENT_MAX < silent => ("not_responding".to_owned(), ago(silent)),
                true => ("up".to_owned(), node.state_since.take()),
            };
            // An old view may name an earlier leader.
            let is_leader = status.leader == Some(link.peer);
            if is_leader || node.role == "leader" {
                node.role = role_text(if is_leader { Role::Leader } else { Role::Follower }).into();
            }
            views.insert(link.peer, view);
        }
        drop(known);
        views.extend([own]);
        for (node, view) in &mut views {
            view.node.member = match members.get(node) {
                Some(true) => "voter",
                Some(false) => "learner",
                None => "joining",
            }
            .to_owned();
            view.node.can_revive = self.shared.is_launched;
            if view.node.state != "up" {
                view.node.problems.clear();
            }
        }
        judge(&mut views);
        Ok(ClusterView(views.into_values().collect()))
    }

    /// Incidents of all nodes, the newest first.
    pub async fn incidents(&self) -> Vec<IncidentInfo> {
        let request = PeerRequest::Incidents;
        let others = self.ask_peers::<Vec<IncidentInfo>>(&request, VIEW_TIMEOUT).await;
        let own = self.shared.incidents.list(&self.shared.name);
        merge(others.into_values().flatten().chain(own).collect())
    }

    /// The answers of the other nodes that can be reached and reply in time.
    pub(super) async fn ask_peers<T: DeserializeOwned>(
        &self,
        request: &PeerRequest,
        wait_max: Duration,
    ) -> BTreeMap<NodeId, T> {
        let links = self.shared.carrier.as_ref().map(|carrier| carrier.links()).unwrap_or_default();
        let round_trip = links.iter().filter_map(|link| link.round_trip).max().unwrap_or_default();
        let mut pending = Vec::new();
        for link in links.into_iter().filter(|link| link.is_up) {
            let (port, reply) = tokio::sync::oneshot::channel();
            // This fails only if the node is stopping, and then the reply fails too.
            let _ = self.pubsub.cast(ToPubSub::AskPeer(link.peer, request.clone(), port.into()));
            pending.push((link.peer, reply));
        }
        let deadline = self.shared.clock.now() + wait_max + round_trip.min(ROUND_TRIP_WAIT_MAX);
        let mut answers = BTreeMap::new();
        for (peer, reply) in pending {
            // After the deadline, replies that have arrived still count.
            let left = deadline.saturating_sub(self.shared.clock.now());
            if let Ok(Ok(Ok(PeerReply::Part { part, .. }))) = timeout(left, reply).await {
                answers.extend(parse(peer, &part).map(|answer| (peer, answer)));
            }
        }
        answers
    }
}

fn parse<T: DeserializeOwned>(peer: NodeId, answer: &Bytes) -> Option<T> {
    let parsed = serde_json::from_slice(answer);
    parsed.inspect_err(|error| warn!(%peer, %error, "cannot decode the answer of a node")).ok()
}

impl ClusterView {
    pub(super) fn nodes(&self) -> Vec<NodeInfo> {
        self.0.iter().map(|view| view.node.clone()).collect()
    }

    pub(super) fn publishers(&self, topic: &str) -> Vec<String> {
        let publishers = self.0.iter().filter_map(|view| view.publishers.get(topic)).flatten();
        publishers.cloned().collect::<BTreeSet<_>>().into_iter().collect()
    }

    /// The bridges, as each node that is up reports them.
    pub(super) fn bridges(&self) -> impl Iterator<Item = BridgeInfo> {
        let views = self.0.iter().filter(|view| view.node.state == "up");
        views.flat_map(|view| {
            view.bridges.iter().map(|bridge| {
                let has_copied = bridge.last_copied_at.is_some();
                let node = has_copied.then(|| view.node.name.clone());
                BridgeInfo { node, ..bridge.clone() }
            })
        })
    }

    /// How delivery to a group is going, as the leader says.
    pub(super) fn delivery(&self, group: &str) -> DeliverySummary {
        let leader = self.0.iter().find(|view| view.leads());
        leader.and_then(|view| view.deliveries.get(group)).cloned().unwrap_or_default()
    }

    /// Whether nodes run the group, and none of them has a handler for this event type.
    pub(super) fn ignores(&self, group: &str, kind: &str) -> bool {
        let mut services = self.0.iter().filter_map(|view| view.services.get(group)).peekable();
        let lacks_handler = |service: &ServiceSummary| {
            service.kinds.as_ref().is_some_and(|kinds| kinds.iter().all(|known| known != kind))
        };
        services.peek().is_some() && services.all(lacks_handler)
    }

    /// Which running nodes handle an event type of a group, and which ignore it.
    pub(super) fn event_type(&self, group: &str, kind: &str) -> EventTypeInfo {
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

    /// Whether this node could take more events of the group.
    pub(super) fn can_serve(&self, node: &str, group: &str) -> bool {
        let view = self.0.iter().find(|view| view.node.name == node);
        let view = view.filter(|view| view.node.state == "up" && view.node.drain.is_none());
        let service = view.and_then(|view| view.services.get(group));
        service.is_some_and(|service| service.state == "running" && !service.is_stalling)
    }

    /// Adds the workers of a group on all nodes, and the state that follows from them.
    pub(super) fn add_workers<'a>(&'a self, info: &mut GroupInfo) {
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
        let workers = places.iter().map(|(view, service)| {
            let is_up = view.node.state == "up";
            NodeWorkersInfo {
                node: view.node.name.clone(),
                state: if is_up { service.state.clone() } else { view.node.state.clone() },
                workers: service.workers,
                running: if is_up { service.running } else { 0 },
                busy: 0,
                blocked_by: service.blocked_by.clone().filter(|_| is_up),
                undecodable: if is_up { service.undecodable.clone() } else { Vec::new() },
            }
        });
        info.workers_by_node = workers.collect();
    }
}
