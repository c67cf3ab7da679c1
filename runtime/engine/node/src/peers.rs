//! The other nodes of the cluster: the requests that this node sends to them, and the requests that it answers.

pub(crate) mod answers;
pub mod endpoints;
pub(crate) mod leaving;
pub(crate) mod watchdog;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use ractor::RpcReplyPort;
use serde::{Deserialize, Serialize};
use tidings_actors::cluster::BoxFuture;
use tidings_actors::messages::address::Address;
use tidings_actors::messages::peer_message::{PeerMessage, PeerReply, PeerRequest};
use tidings_actors::messages::pending_requests::PeerResult;
use tidings_actors::messages::rpc::{Rpc, RpcRequest, rpc};
use tidings_link::cluster::{Carrier, LinkInfo};
use tidings_types::codec::DecodeError;
use tidings_types::id::NodeId;
use tidings_types::limits::CALL_TIMEOUT;
use tidings_types::name::{GroupName, TopicName};
use tidings_types::seam::Clock;
use tokio::sync::oneshot;
use tokio::time::timeout;
use tracing::warn;

use crate::peers::endpoints::EndpointTable;

/// The timeout of a forwarded HTTP request. The leader may need one call to answer an HTTP request, and its own refusal
/// must arrive.
pub(crate) const HTTP_TIMEOUT: Duration = CALL_TIMEOUT.saturating_mul(2);

/// The longest round trip that is waited for in addition.
const ROUND_TRIP_WAIT_MAX: Duration = Duration::from_secs(1);

/// Takes a request of another node and gives the response. An empty response declines the request.
pub type RequestHandler =
    Box<dyn Fn(Bytes) -> Pin<Box<dyn Future<Output = Vec<u8>> + Send>> + Send + Sync>;

/// Serves an RPC from another node or cell. `None` declines it.
pub type RpcHandler = Box<dyn Fn(RpcRequest) -> BoxFuture<'static, Option<Bytes>> + Send + Sync>;

/// Lists the groups for which a node could take more events.
#[derive(Serialize, Deserialize)]
pub(crate) struct ServedGroups;
rpc!(ServedGroups, "served_groups", Vec<GroupName>);

/// Lists the shared topics whose backlog the leader has yet to read from the broker.
#[derive(Serialize, Deserialize)]
pub(crate) struct TopicsBehindBroker;
rpc!(TopicsBehindBroker, "topics_behind_broker", Vec<TopicName>);

/// Makes the leader publish all committed outbox rows. Returns whether it finished in time.
#[derive(Serialize, Deserialize)]
pub(crate) struct FlushOutboxes;
rpc!(FlushOutboxes, "flush_outboxes", bool);

/// A message to the PubSub actor of a node that concerns the other nodes.
pub(crate) enum ToPeers {
    /// From another node: the only message that other nodes can send.
    Frame(Bytes),
    /// Asks one other node.
    Ask(NodeId, PeerRequest, RpcReplyPort<PeerResult>),
    /// Sends a message of cluster version 2 to each linked node that understands it.
    Broadcast(PeerMessage),
    /// The HTTP server has started on this address.
    ServesHttp { address: SocketAddr, has_tls: bool },
    /// Asks for a reply once no linked process needs this node to shut down.
    WaitForLeaving(RpcReplyPort<()>),
}

/// The way to the other nodes.
pub(crate) struct Peers {
    pub(crate) address: Address<ToPeers>,
    /// The links to other nodes; `None` on a lone node.
    pub(crate) carrier: Option<Arc<dyn Carrier>>,
    /// Answers HTTP requests that other nodes send to this node.
    pub(crate) http: OnceLock<RequestHandler>,
    /// Serves the RPCs that the node itself does not know.
    pub(crate) admin: OnceLock<RpcHandler>,
    pub(crate) endpoints: EndpointTable,
    halted: Mutex<BTreeMap<NodeId, String>>,
    repairing: Mutex<BTreeMap<NodeId, String>>,
    clock: Arc<dyn Clock>,
}

impl Peers {
    pub(crate) fn new(
        address: Address<ToPeers>,
        carrier: Option<Arc<dyn Carrier>>,
        clock: Arc<dyn Clock>,
    ) -> Self {
        Self {
            address,
            carrier,
            http: OnceLock::new(),
            admin: OnceLock::new(),
            endpoints: EndpointTable::default(),
            halted: Mutex::default(),
            repairing: Mutex::default(),
            clock,
        }
    }

    /// The state of the links to all known nodes. A node that waits for a repair counts as down, with its reason.
    pub(crate) fn links(&self) -> Vec<LinkInfo> {
        let mut links = self.carrier.as_ref().map(|carrier| carrier.links()).unwrap_or_default();
        let repairing = self.lock_repairing();
        for link in &mut links {
            if let Some(reason) = repairing.get(&link.peer) {
                link.is_up = false;
                link.last_error = Some(reason.clone());
            }
        }
        links
    }

    /// The linked nodes that have said that they wait for a repair, with their reasons.
    pub(crate) fn lock_repairing(&self) -> MutexGuard<'_, BTreeMap<NodeId, String>> {
        self.repairing.lock()
    }

    /// The nodes that have said that they halt, with their reasons.
    pub(crate) fn lock_halted(&self) -> MutexGuard<'_, BTreeMap<NodeId, String>> {
        self.halted.lock()
    }

    /// Sends a request to one node, and waits this long for its reply.
    pub(crate) async fn ask(
        &self,
        peer: NodeId,
        request: PeerRequest,
        waited_max: Duration,
    ) -> PeerResult {
        self.address.call_within(waited_max, |port| ToPeers::Ask(peer, request, port)).await?
    }

    /// Calls all linked nodes. Returns the replies that arrive within `wait_max` and one round trip.
    pub(crate) async fn call_all<R: Rpc>(
        &self,
        rpc: &R,
        wait_max: Duration,
    ) -> BTreeMap<NodeId, R::Reply> {
        let encoded = self.send_to_all(rpc.to_request(), wait_max).await;
        let mut replies = BTreeMap::new();
        for (peer, bytes) in encoded {
            match R::decode_reply(&bytes) {
                Ok(reply) => drop(replies.insert(peer, reply)),
                Err(error) => warn_undecodable(peer, R::NAME, &error),
            }
        }
        replies
    }

    async fn send_to_all(&self, request: RpcRequest, wait_max: Duration) -> Vec<(NodeId, Bytes)> {
        let links = self.links();
        let round_trip = links.iter().filter_map(|link| link.round_trip).max().unwrap_or_default();
        let mut pending = Vec::new();
        for link in links.into_iter().filter(|link| link.is_up) {
            let (port, reply) = oneshot::channel();
            // If the node is stopping, the reply fails.
            self.address.tell(ToPeers::Ask(
                link.peer,
                PeerRequest::Rpc(request.clone()),
                port.into(),
            ));
            pending.push((link.peer, reply));
        }
        let deadline = self.clock.now() + wait_max + round_trip.min(ROUND_TRIP_WAIT_MAX);
        let mut answers = Vec::new();
        for (peer, reply) in pending {
            // After the deadline, replies that have arrived still count.
            let left = deadline.saturating_sub(self.clock.now());
            if let Ok(Ok(Ok(PeerReply::Part { part, .. }))) = timeout(left, reply).await {
                answers.push((peer, part));
            }
        }
        answers
    }
}

fn warn_undecodable(peer: NodeId, rpc: &str, error: &DecodeError) {
    warn!(%peer, rpc, %error, "cannot decode an RPC reply");
}
