//! Links between test nodes in one process.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use tidings_actors::messages::to_pubsub::ToPubSub;
use tidings_actors::time::clock::RuntimeClock;
use tidings_link::cluster::{Carrier, CertificateStatus, LinkInfo};
use tidings_link::{Body, LinkEvent};
use tidings_types::id::NodeId;
use tidings_types::seam::Clock;
use tidings_types::version::ClusterVersion;
use tokio::runtime::Handle;

use crate::handle::NodeHandle;
use crate::peers::ToPeers;

/// Connects the nodes of a test. Messages take no time, unless the test sets a delay.
#[derive(Clone)]
pub struct TestNetwork {
    /// The nodes that start together. Later nodes join them.
    first_nodes: Arc<[NodeId]>,
    state: Arc<Mutex<State>>,
    /// The right time. It starts with the first node, when the test has paused its clock.
    clock: Arc<OnceLock<RuntimeClock>>,
}

#[derive(Default)]
struct State {
    /// All nodes that were ever started.
    known: BTreeSet<NodeId>,
    running: BTreeMap<NodeId, NodeHandle>,
    isolated: BTreeSet<NodeId>,
    /// Pairs of nodes without a link, in both orders.
    cut: BTreeSet<(NodeId, NodeId)>,
    delay: Duration,
    /// Delayed frames with their receivers, oldest first.
    in_flight: VecDeque<(NodeId, Bytes)>,
}

impl TestNetwork {
    /// The network of nodes 1 to `n_nodes`, which start together. Other nodes can join them later.
    pub fn new(n_nodes: u16) -> Self {
        let first_nodes = (1..=n_nodes).map(|id| NodeId::new(id.into())).collect();
        Self { first_nodes, state: Arc::default(), clock: Arc::default() }
    }

    /// The voters that a node knows when it starts for the first time.
    pub(crate) fn first_voters(&self, node: NodeId) -> Vec<NodeId> {
        if self.first_nodes.contains(&node) { self.first_nodes.to_vec() } else { Vec::new() }
    }

    pub(crate) fn wall_ms(&self) -> u64 {
        self.clock.get_or_init(RuntimeClock::start).wall_ms()
    }

    pub(crate) fn carrier(&self, own: NodeId) -> Arc<dyn Carrier> {
        Arc::new(TestCarrier { own, network: self.clone() })
    }

    /// All nodes that were ever started.
    pub(crate) fn known(&self) -> BTreeSet<NodeId> {
        self.lock().known.clone()
    }

    pub(crate) fn handle(&self, node: NodeId) -> Option<NodeHandle> {
        self.lock().running.get(&node).cloned()
    }

    pub(crate) fn join(&self, handle: NodeHandle) {
        let mut state = self.lock();
        let node = handle.id();
        state.known.insert(node);
        state.running.insert(node, handle);
        state.report(node, LinkEvent::Up);
    }

    pub(crate) fn leave(&self, node: NodeId) {
        let mut state = self.lock();
        state.report(node, LinkEvent::Down);
        state.running.remove(&node);
    }

    /// Cuts all links of a node, until [`TestNetwork::reconnect`].
    pub fn isolate(&self, node: NodeId) {
        let mut state = self.lock();
        state.report(node, LinkEvent::Down);
        state.isolated.insert(node);
    }

    /// Whether [`Self::isolate`] has cut off this node.
    pub fn is_isolated(&self, node: NodeId) -> bool {
        self.lock().isolated.contains(&node)
    }

    /// Restores the links of an isolated node.
    pub fn reconnect(&self, node: NodeId) {
        let mut state = self.lock();
        if state.isolated.remove(&node) {
            state.report(node, LinkEvent::Up);
        }
    }

    /// Cuts the link between two nodes for good. Both still reach the other nodes.
    pub fn cut(&self, a: NodeId, b: NodeId) {
        let mut state = self.lock();
        if state.is_linked(a, b) {
            state.tell(a, LinkEvent::Down(b));
            state.tell(b, LinkEvent::Down(a));
        }
        state.cut.extend([(a, b), (b, a)]);
    }

    /// Makes every later message take this long, in each direction.
    pub fn set_delay(&self, delay: Duration) {
        self.lock().delay = delay;
    }

    /// Delivers the oldest delayed frame, so that frames keep their order.
    async fn deliver_after(self, delay: Duration) {
        tokio::time::sleep(delay).await;
        let mut state = self.lock();
        if let Some((to, frame)) = state.in_flight.pop_front() {
            state.pass_frame(to, frame);
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

impl State {
    fn is_linked(&self, a: NodeId, b: NodeId) -> bool {
        let is_reachable =
            |node| self.running.contains_key(&node) && !self.isolated.contains(&node);
        a != b && is_reachable(a) && is_reachable(b) && !self.cut.contains(&(a, b))
    }

    /// Reports a change of all links of a node, to both ends.
    fn report(&self, node: NodeId, event: fn(NodeId) -> LinkEvent) {
        for &peer in self.running.keys().filter(|peer| self.is_linked(node, **peer)) {
            self.tell(node, event(peer));
            self.tell(peer, event(node));
        }
    }

    fn tell(&self, to: NodeId, event: LinkEvent) {
        if let Some(node) = self.running.get(&to) {
            node.pubsub().address.tell(ToPubSub::Link(event));
        }
    }

    fn pass_frame(&self, to: NodeId, frame: Bytes) {
        if let Some(node) = self.running.get(&to) {
            node.parts.peers.address.tell(ToPeers::Frame(frame));
        }
    }
}

impl fmt::Debug for TestNetwork {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TestNetwork")
            .field("first_nodes", &self.first_nodes)
            .finish_non_exhaustive()
    }
}

/// The links of one test node. A frame is the id of the sender and the message.
struct TestCarrier {
    own: NodeId,
    network: TestNetwork,
}

const ID_BYTES: usize = 4;

impl Carrier for TestCarrier {
    fn send(&self, to: NodeId, body: Body) {
        let mut state = self.network.lock();
        if !state.is_linked(self.own, to) {
            return;
        }
        let frame = Bytes::from([&self.own.get().to_le_bytes()[..], &body.into_bytes()].concat());
        if state.delay.is_zero() && state.in_flight.is_empty() {
            return state.pass_frame(to, frame);
        }
        state.in_flight.push_back((to, frame));
        Handle::current().spawn(self.network.clone().deliver_after(state.delay));
    }

    fn close(&self, peer: NodeId, _: &str) {
        let state = self.network.lock();
        if state.is_linked(self.own, peer) {
            for event in [LinkEvent::Down, LinkEvent::Up] {
                state.tell(self.own, event(peer));
                state.tell(peer, event(self.own));
            }
        }
    }

    fn forget(&self, _: NodeId) {}

    fn receive(&self, frame: Bytes) -> Option<LinkEvent> {
        let (&id, _) = frame.split_first_chunk::<ID_BYTES>()?;
        let from = NodeId::new(u32::from_le_bytes(id));
        Some(LinkEvent::Message { from, body: frame.slice(ID_BYTES..) })
    }

    fn address(&self) -> String {
        self.own.to_string()
    }

    fn links(&self) -> Vec<LinkInfo> {
        let state = self.network.lock();
        let others = state.known.iter().filter(|node| **node != self.own);
        let info = |&peer: &NodeId| LinkInfo {
            peer,
            address: peer.to_string(),
            version: Some(ClusterVersion::NEWEST),
            is_up: state.is_linked(self.own, peer),
            down_for: None,
            round_trip: Some(2 * state.delay),
            bytes_in_flight: 0,
            last_error: None,
        };
        others.map(info).collect()
    }

    fn certificates(&self) -> Option<CertificateStatus> {
        None
    }
}
