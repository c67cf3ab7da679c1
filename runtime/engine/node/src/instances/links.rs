//! The instances that have a link to this node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tidings_actors::instance::rpcs::InstanceReport;
use tidings_actors::messages::peer_message::{PeerMessage, RelayedEvent, RelayedLink};
use tidings_link::Body;
use tidings_link::instances::{End, Sender};
use tidings_node_core::Screened;
use tidings_state_machine::StateMachine;
use tidings_types::credential::Verifier;
use tidings_types::id::{Incarnation, NodeId, ProcessId};
use tidings_types::name::{GroupName, service_of};
use tokio::time::Instant;

use crate::instances::relay::Relay;

/// One connection of an instance that has proved its credential.
#[derive(Debug)]
pub(crate) struct InstanceLink {
    pub(crate) instance: NodeId,
    pub(crate) incarnation: Incarnation,
    /// The secret that the instance has proved. `None` if it has a host, which checks the secret of each request.
    pub(crate) verifier: Option<Verifier>,
    pub(crate) address: String,
    pub(crate) sender: LinkSender,
}

/// The way to an instance.
#[derive(Debug)]
pub(crate) enum LinkSender {
    Socket(Sender),
    Relay { relay: Arc<Relay>, host: NodeId, link: RelayedLink },
}

impl LinkSender {
    pub(super) fn send(&self, body: Body) {
        match self {
            Self::Socket(sender) => sender.send(body),
            Self::Relay { relay, host, link } => {
                relay.send_to_instance(*host, *link, RelayedEvent::Message(body.into_bytes()));
            }
        }
    }

    pub(crate) fn close(&self, reason: &str) {
        match self {
            Self::Socket(sender) => sender.close(reason),
            Self::Relay { relay, host, link } => {
                relay.send_to_instance(*host, *link, RelayedEvent::Close)
            }
        }
    }

    /// The host and the id of a relayed link.
    pub(crate) const fn relayed(&self) -> Option<(NodeId, RelayedLink)> {
        match self {
            Self::Socket(_) => None,
            Self::Relay { host, link, .. } => Some((*host, *link)),
        }
    }
}

impl InstanceLink {
    /// Checks that the instance is still open, and that its secret is still valid. Another instance may have
    /// its id by now, with other permissions.
    ///
    /// # Errors
    /// The reason to close the link.
    pub(crate) fn check(&self, state: &StateMachine, wall_ms: u64) -> Result<(), &'static str> {
        let instance =
            state.instance(self.instance).filter(|it| it.incarnation == self.incarnation);
        let Some(name) = &instance.ok_or("the instance is closed")?.credential else {
            return Ok(());
        };
        let credential = state.credential(name).ok_or("the credential is revoked")?;
        // The node that hosts an instance checks the secret of each request and lease.
        let Some(proved) = self.verifier else { return Ok(()) };
        if credential.is_expired(wall_ms) {
            return Err("the credential has expired");
        }
        let is_valid = credential.verifiers(wall_ms).any(|it| it == proved);
        if is_valid { Ok(()) } else { Err("the credential's secret was rotated") }
    }
}

/// The news of one link, for the PubSub actor. `Up` comes first and `Down` last.
#[derive(Debug)]
pub(crate) enum InstanceEvent {
    Up,
    Message(Box<PeerMessage>),
    /// Messages for the core.
    Screened(Vec<Screened>),
    Down(End),
}

impl InstanceEvent {
    /// Screens a message on the calling thread, so that the PubSub actor need not visit its events.
    pub(crate) fn received(message: PeerMessage) -> Self {
        match message {
            PeerMessage::Process(message) => Self::Screened(vec![Screened::new(message)]),
            PeerMessage::Bundle(messages) => {
                Self::Screened(messages.into_iter().map(Screened::new).collect())
            }
            message => Self::Message(Box::new(message)),
        }
    }
}

/// An instance with a link to this node.
#[derive(Clone, Debug)]
pub struct LinkedInstance {
    pub incarnation: Incarnation,
    /// Where its connection comes from: `host:port`.
    pub address: String,
    /// Whether its link is up. The entry of an instance that has crashed stays until the instance is closed.
    pub is_up: bool,
    /// Its latest report. Instances report only to the leader.
    pub report: Option<Arc<InstanceReport>>,
}

/// The newest link of each open instance. Only the PubSub actor adds and removes links.
#[derive(Debug, Default)]
pub(crate) struct InstanceLinks(Mutex<BTreeMap<NodeId, LinkEntry>>);

#[derive(Debug)]
struct LinkEntry {
    link: Arc<InstanceLink>,
    is_up: bool,
    linked_at: Instant,
    report: Option<Arc<InstanceReport>>,
    /// The groups whose services the instance has to restart. The answer to its next report names them.
    restarts: BTreeSet<GroupName>,
}

impl LinkEntry {
    fn describe(&self) -> LinkedInstance {
        LinkedInstance {
            incarnation: self.link.incarnation,
            address: self.link.address.clone(),
            is_up: self.is_up,
            report: self.report.clone(),
        }
    }
}

impl InstanceLinks {
    /// Returns the link that the new link replaces, if that is up.
    pub(crate) fn insert(&self, link: &Arc<InstanceLink>) -> Option<Arc<InstanceLink>> {
        let mut entries = self.0.lock();
        let before = entries.remove(&link.instance);
        let same_process = before.as_ref().filter(|it| it.link.incarnation == link.incarnation);
        let report = same_process.and_then(|it| it.report.clone());
        entries.insert(
            link.instance,
            LinkEntry {
                link: Arc::clone(link),
                is_up: true,
                linked_at: Instant::now(),
                report,
                restarts: BTreeSet::new(),
            },
        );
        before.filter(|it| it.is_up).map(|it| it.link)
    }

    /// Whether this is the link of its instance. Messages of other links must be dropped.
    pub(crate) fn is_up(&self, link: &Arc<InstanceLink>) -> bool {
        self.get(link.instance).is_some_and(|current| Arc::ptr_eq(&current, link))
    }

    pub(crate) fn get(&self, instance: NodeId) -> Option<Arc<InstanceLink>> {
        self.0.lock().get(&instance).filter(|it| it.is_up).map(|it| Arc::clone(&it.link))
    }

    /// The instances that are connected to this node's port, each with the age of its connection.
    pub(crate) fn connected(&self) -> BTreeMap<NodeId, Duration> {
        let entries = self.0.lock();
        let connected = entries
            .iter()
            .filter(|(_, entry)| entry.is_up && entry.link.sender.relayed().is_none());
        connected.map(|(&id, entry)| (id, entry.linked_at.elapsed())).collect()
    }

    /// The links that a node relays.
    pub(crate) fn relayed_by(&self, node: NodeId) -> Vec<RelayedLink> {
        let entries = self.0.lock();
        let relayed = entries.values().filter_map(|it| it.link.sender.relayed());
        relayed.filter(|(host, _)| *host == node).map(|(_, link)| link).collect()
    }

    pub(crate) fn set_down(&self, instance: NodeId) {
        self.0.lock().entry(instance).and_modify(|entry| entry.is_up = false);
    }

    /// Keeps the report of an instance. Returns the groups whose services the instance has to restart.
    pub(crate) fn set_report(
        &self,
        instance: NodeId,
        report: InstanceReport,
    ) -> BTreeSet<GroupName> {
        let mut entries = self.0.lock();
        let Some(entry) = entries.get_mut(&instance) else { return BTreeSet::new() };
        entry.report = Some(Arc::new(report));
        std::mem::take(&mut entry.restarts)
    }

    pub(crate) fn forget_error_texts(&self) {
        for report in self.0.lock().values_mut().filter_map(|entry| entry.report.as_mut()) {
            Arc::make_mut(report).forget_error_texts();
        }
    }

    /// Asks the linked instances that run a service or a group to restart it, and returns their ids.
    pub(crate) fn request_restart(&self, name: &GroupName) -> Vec<NodeId> {
        let is_named = |group: &&String| [group, service_of(group).0].contains(&name.as_str());
        let request = |(&id, entry): (&NodeId, &mut LinkEntry)| {
            let group = entry.report.as_ref()?.services.keys().find(is_named)?;
            entry.restarts.insert(GroupName::new(group).ok()?);
            Some(id)
        };
        self.0.lock().iter_mut().filter(|(_, entry)| entry.is_up).filter_map(request).collect()
    }

    /// Forgets the instances that are closed and down, and returns the links that are up.
    pub(crate) fn sweep(&self, state: &StateMachine) -> Vec<Arc<InstanceLink>> {
        let mut entries = self.0.lock();
        entries.retain(|&node, entry| {
            entry.is_up
                || state.access().is_open(ProcessId { node, incarnation: entry.link.incarnation })
        });
        entries.values().filter(|it| it.is_up).map(|it| Arc::clone(&it.link)).collect()
    }

    pub(crate) fn send(&self, to: NodeId, body: Body) {
        if let Some(entry) = self.0.lock().get(&to).filter(|it| it.is_up) {
            entry.link.sender.send(body);
        }
    }

    pub(crate) fn close_all(&self, reason: &str) {
        self.0.lock().values().for_each(|entry| entry.link.sender.close(reason));
    }

    pub(crate) fn describe(&self, instance: NodeId) -> Option<LinkedInstance> {
        self.0.lock().get(&instance).map(LinkEntry::describe)
    }

    pub(crate) fn reports(&self) -> Vec<(NodeId, Arc<InstanceReport>)> {
        self.0.lock().iter().filter_map(|(&id, entry)| Some((id, entry.report.clone()?))).collect()
    }
}
