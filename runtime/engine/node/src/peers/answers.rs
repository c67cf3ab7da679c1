//! The answers of this node to the requests of other nodes.

use std::sync::Arc;

use bytes::Bytes;
use tidings_actors::cluster::BoxFuture;
use tidings_actors::messages::peer_message::{PeerMessage, PeerReply, PeerRequest};
use tidings_actors::messages::rpc::RpcRequest;
use tidings_actors::messages::to_pubsub::CommandPort;
use tidings_actors::messages::transport::Transport;
use tidings_actors::process::ProcessHandle;
use tidings_core::Leader;
use tidings_node_core::NodeProcess;
use tidings_replica::Replica;
use tidings_types::id::NodeId;
use tidings_types::layout::entry::CommitMark;
use tidings_types::seam::TurnTime;

use crate::bridges::Bridges;
use crate::peers::{
    FlushOutboxes, Peers, RequestHandler, RpcHandler, ServedGroups, TopicsBehindBroker,
};

/// Answers the requests of other nodes, in the PubSub actor.
pub(crate) struct PeerAnswers {
    pub(crate) process: ProcessHandle,
    pub(crate) peers: Arc<Peers>,
    pub(crate) bridges: Arc<Bridges>,
    pub(crate) transport: Arc<dyn Transport>,
    /// Serves the RPCs for the cell link and the admin.
    pub(crate) other_rpcs: RpcHandler,
}

impl PeerAnswers {
    pub(crate) fn answer(
        &self,
        from: NodeId,
        id: u64,
        request: PeerRequest,
        core: &NodeProcess<CommandPort>,
        now: TurnTime,
    ) {
        match request {
            PeerRequest::CommitIndex(mark) => {
                let reply = commit_index(core.replica(), mark, now);
                self.transport.send_message(from, PeerMessage::Reply { id, reply });
            }
            PeerRequest::Http(request) => {
                let is_leader = core.leader() == Leader::This;
                self.pass_on(from, id, request, self.peers.http.get().filter(|_| is_leader));
            }
            PeerRequest::HttpForPeer(request) => {
                self.pass_on(from, id, request, self.peers.http.get())
            }
            PeerRequest::Rpc(request) => self.serve(from, id, request),
        }
    }

    fn serve(&self, from: NodeId, id: u64, request: RpcRequest) {
        if let Some((ServedGroups, reply)) = request.parse() {
            self.transport.reply(from, id, reply.encode(&self.process.served_groups()));
        } else if let Some((TopicsBehindBroker, reply)) = request.parse() {
            self.transport.reply(from, id, reply.encode(&self.bridges.topics_behind_broker()));
        } else if let Some((FlushOutboxes, reply)) = request.parse() {
            let bridges = Arc::clone(&self.bridges);
            let flush = async move { Some(reply.encode(&bridges.flush_outboxes().await)) };
            self.reply_later(from, id, Box::pin(flush));
        } else {
            self.reply_later(from, id, (self.other_rpcs)(request));
        }
    }

    /// Passes an HTTP request to its handler. Without a handler, the request is declined.
    fn pass_on(&self, from: NodeId, id: u64, request: Bytes, handler: Option<&RequestHandler>) {
        let Some(handler) = handler else { return self.transport.decline(from, id) };
        let response = handler(request);
        self.reply_later(from, id, Box::pin(async { Some(response.await.into()) }));
    }

    /// Awaits a reply on the core runtime. A missing or empty reply declines the request.
    fn reply_later(&self, to: NodeId, id: u64, reply: BoxFuture<'static, Option<Bytes>>) {
        let transport = Arc::clone(&self.transport);
        self.process.core().spawn(async move {
            match reply.await {
                Some(reply) if !reply.is_empty() => transport.reply(to, id, reply),
                _ => transport.decline(to, id),
            }
        });
    }
}

/// The last committed entry. `None` unless it is certain that no other node leads, and that
/// the asking node has the same history.
pub(crate) fn commit_index(
    replica: &Replica,
    asker: CommitMark,
    now: TurnTime,
) -> Option<PeerReply> {
    let is_certain = replica.contains(asker) && replica.has_leader_lease(now);
    is_certain.then(|| PeerReply::CommitIndex(replica.status().commit))
}
