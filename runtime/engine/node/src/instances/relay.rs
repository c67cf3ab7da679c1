//! The links between [hosted instances](crate::http_consumers) and the leader, inside the links of nodes.
//!
//! ```text
//!   host                                             leader
//!   hosted instance ─ relay ══ link of the nodes ══ relay ─ PubSub actor
//! ```
//!
//! A hosted instance has one link, to the leader that its host knows. Nodes trust each other, so that link needs no
//! handshake. All instances of a host share one window, so that together they cannot overrun the link of the nodes.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::{fmt, mem};

use parking_lot::{Mutex, MutexGuard};
use tidings_actors::messages::peer_message::{PeerMessage, RelayedEvent, RelayedLink};
use tidings_actors::messages::transport::Transport;
use tidings_core::Leader;
use tidings_link::cluster::Carrier;
use tidings_link::{Body, LinkEvent};
use tidings_types::id::{NodeId, ProcessId};
use tidings_types::limits::{MEMBER_RECEIVED_BYTES, MEMBER_UNRECEIVED_BYTES_MAX};
use tidings_types::version::ClusterVersion;

/// Both ends of the relayed links of one node.
pub(crate) struct Relay {
    node: NodeId,
    /// The links to other nodes; `None` on a lone node.
    carrier: Option<Arc<dyn Carrier>>,
    links: Mutex<Links>,
}

#[derive(Default)]
struct Links {
    leader: Option<NodeId>,
    hosted: BTreeMap<ProcessId, Hosted>,
    windows: Windows,
}

type Windows = BTreeMap<NodeId, Window>;

/// An instance that this node hosts.
struct Hosted {
    tell_instance: Box<dyn Fn(LinkEvent) + Send>,
    tell_host: Box<dyn Fn(RelayedLink, RelayedEvent) + Send>,
    /// Its newest link.
    link: RelayedLink,
    /// The other end of that link, while it is open.
    peer: Option<NodeId>,
}

/// The relayed messages between this node and one other node.
#[derive(Default)]
struct Window {
    unconfirmed_bytes: usize,
    /// The messages that wait for capacity in the window, each with its size. The leader limits the events in flight, and
    /// so the deliveries and outcomes that can wait here.
    waiting: VecDeque<(usize, Body)>,
    /// Bytes that have arrived since the last confirmation.
    received_bytes: usize,
}

impl Relay {
    pub(crate) fn new(node: NodeId, carrier: Option<Arc<dyn Carrier>>) -> Self {
        Self { node, carrier, links: Mutex::default() }
    }

    /// Keeps an instance linked to the leader. The closures reach the PubSub actors of the instance and of this node.
    pub(crate) fn attach(
        &self,
        process: ProcessId,
        tell_instance: impl Fn(LinkEvent) + Send + 'static,
        tell_host: impl Fn(RelayedLink, RelayedEvent) + Send + 'static,
    ) {
        let tell_instance = Box::new(tell_instance);
        let tell_host = Box::new(tell_host);
        let mut links = self.lock();
        let link = RelayedLink { process, number: 0 };
        links.hosted.insert(process, Hosted { tell_instance, tell_host, link, peer: None });
        self.link_all(&mut links);
    }

    pub(crate) fn detach(&self, process: ProcessId) {
        let Links { hosted, windows, .. } = &mut *self.lock();
        hosted.remove(&process).iter_mut().for_each(|hosted| self.unlink(hosted, windows));
    }

    pub(crate) fn hosts_instances(&self) -> bool {
        !self.lock().hosted.is_empty()
    }

    /// Moves the links to this leader, and opens the links again that it has closed.
    pub(crate) fn follow(&self, leader: Leader) {
        let mut links = self.lock();
        links.leader = match leader {
            Leader::This => Some(self.node),
            Leader::Peer(leader) => Some(leader),
            Leader::Unknown => None,
        };
        self.link_all(&mut links);
    }

    /// Forgets the window of another node, because the link to it has begun or ended.
    pub(crate) fn reset_window(&self, peer: NodeId) {
        self.lock().windows.remove(&peer);
    }

    /// Sends from the leader's end of a link.
    pub(crate) fn send_to_instance(&self, host: NodeId, link: RelayedLink, event: RelayedEvent) {
        if host == self.node {
            return self.pass_to_instance(link, event);
        }
        self.send(
            host,
            event.n_bytes(),
            PeerMessage::ToHosted(link, event),
            &mut self.lock().windows,
        );
    }

    /// Handles an event that has arrived at the host's end of a link.
    pub(crate) fn pass_to_instance(&self, link: RelayedLink, event: RelayedEvent) {
        let Links { hosted, windows, .. } = &mut *self.lock();
        let Some(hosted) = hosted.get_mut(&link.process).filter(|it| it.link == link) else {
            return;
        };
        match (event, hosted.peer) {
            (RelayedEvent::Message(body), Some(from)) => {
                (hosted.tell_instance)(LinkEvent::Message { from, body })
            }
            _ => self.unlink(hosted, windows),
        }
    }

    /// Confirms the events from another node, once they are enough.
    pub(crate) fn received(&self, from: NodeId, event: &RelayedEvent) {
        let mut links = self.lock();
        let window = links.windows.entry(from).or_default();
        window.received_bytes += event.n_bytes();
        if let Some(carrier) = &self.carrier
            && window.received_bytes >= MEMBER_RECEIVED_BYTES
        {
            let n_bytes = mem::take(&mut window.received_bytes) as u64;
            carrier.send(from, Body::encoding(PeerMessage::RelayReceived { n_bytes }));
        }
    }

    pub(crate) fn confirmed(&self, by: NodeId, n_bytes: u64) {
        let mut links = self.lock();
        let window = links.windows.entry(by).or_default();
        window.unconfirmed_bytes = window.unconfirmed_bytes.saturating_sub(n_bytes as usize);
        self.flush(by, window);
    }

    fn link_all(&self, Links { leader, hosted, windows }: &mut Links) {
        for hosted in hosted.values_mut().filter(|hosted| hosted.peer != *leader) {
            self.unlink(hosted, windows);
            if let Some(leader) = *leader {
                hosted.peer = Some(leader);
                hosted.link.number += 1;
                (hosted.tell_instance)(LinkEvent::Up(leader));
                self.send_to_leader(hosted, RelayedEvent::Open, windows);
            }
        }
    }

    fn unlink(&self, hosted: &mut Hosted, windows: &mut Windows) {
        self.send_to_leader(hosted, RelayedEvent::Close, windows);
        if let Some(peer) = hosted.peer.take() {
            (hosted.tell_instance)(LinkEvent::Down(peer));
        }
    }

    fn send_to_leader(&self, hosted: &Hosted, event: RelayedEvent, windows: &mut Windows) {
        let Some(leader) = hosted.peer else { return };
        if leader == self.node {
            (hosted.tell_host)(hosted.link, event);
        } else {
            self.send(
                leader,
                event.n_bytes(),
                PeerMessage::FromHosted(hosted.link, event),
                windows,
            );
        }
    }

    fn send(&self, to: NodeId, n_bytes: usize, message: PeerMessage, windows: &mut Windows) {
        let window = windows.entry(to).or_default();
        window.waiting.push_back((n_bytes, Body::encoding(message)));
        self.flush(to, window);
    }

    fn flush(&self, to: NodeId, window: &mut Window) {
        let Some(carrier) = &self.carrier else { return };
        while window.unconfirmed_bytes < MEMBER_UNRECEIVED_BYTES_MAX
            && let Some((n_bytes, body)) = window.waiting.pop_front()
        {
            window.unconfirmed_bytes += n_bytes;
            carrier.send(to, body);
        }
    }

    fn lock(&self) -> MutexGuard<'_, Links> {
        self.links.lock()
    }
}

impl fmt::Debug for Relay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Relay").field("node", &self.node).finish_non_exhaustive()
    }
}

/// The transport of a hosted instance.
pub(crate) struct RelayTransport {
    pub(crate) relay: Arc<Relay>,
    pub(crate) process: ProcessId,
}

impl Transport for RelayTransport {
    fn send(&self, to: NodeId, body: Body) {
        let body = body.into_bytes();
        let Links { hosted, windows, .. } = &mut *self.relay.lock();
        if let Some(hosted) = hosted.get(&self.process).filter(|it| it.peer == Some(to)) {
            self.relay.send_to_leader(hosted, RelayedEvent::Message(body), windows);
        }
    }

    fn close(&self, _: NodeId, _: &str) {
        let Links { hosted, windows, .. } = &mut *self.relay.lock();
        if let Some(hosted) = hosted.get_mut(&self.process) {
            self.relay.unlink(hosted, windows);
        }
    }

    fn version_of(&self, peer: NodeId) -> ClusterVersion {
        let of_host = self.relay.carrier.as_ref().filter(|_| peer != self.relay.node);
        of_host.map_or(ClusterVersion::NEWEST, |carrier| carrier.version_of(peer))
    }
}
