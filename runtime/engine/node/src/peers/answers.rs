//! The answers of this node to the requests of other nodes.

use std::sync::Arc;

use bytes::Bytes;
use tidings_actors::messages::peer_message::{PeerMessage, PeerReply, PeerRequest};
use tidings_actors::messages::to_pubsub::CommandPort;
use tidings_actors::messages::transport::Transport;
use tidings_actors::process::ProcessHandle;
use tidings_core::Leader;
use tidings_node_core::NodeProcess;
use tidings_replica::Replica;
use tidings_types::id::NodeId;
use tidings_types::layout::entry::CommitMark;
use tidings_types::seam::StepTime;

use crate::bridges::Bridges;
use crate::peers::{Peers, RequestHandler};

/// Answers the requests of other nodes, in the PubSub actor.
pub(crate) struct PeerAnswers {
    pub(crate) process: ProcessHandle,
    pub(crate) peers: Arc<Peers>,
    pub(crate) bridges: Arc<Bridges>,
    pub(crate) transport: Arc<dyn Transport>,
    /// Runs the request of a follower on the link of the cell.
    pub(crate) use_cell_link: RequestHandler,
}

impl PeerAnswers {
    pub(crate) fn answer(
        &self,
        from: NodeId,
        id: u64,
        request: PeerRequest,
        core: &NodeProcess<CommandPort>,
        now: StepTime,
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
            PeerRequest::Admin(question) => {
                self.pass_on(from, id, question, self.peers.admin.get())
            }
            PeerRequest::Instance(_) | PeerRequest::ReadStore(_) => {
                self.transport.decline(from, id)
            }
            PeerRequest::ServedGroups => {
                let groups = serde_json::to_vec(&self.process.served_groups());
                self.transport.reply(from, id, groups.expect("names are strings").into());
            }
            PeerRequest::FlushOutboxes => {
                let bridges = Arc::clone(&self.bridges);
                let transport = Arc::clone(&self.transport);
                self.process.core().spawn(async move {
                    let is_flushed = bridges.flush_outboxes().await;
                    transport.reply(from, id, is_flushed.to_string().into());
                });
            }
            PeerRequest::Cell(request) => {
                self.pass_on(from, id, request, Some(&self.use_cell_link))
            }
            PeerRequest::TopicsBehindBroker => {
                let topics = serde_json::to_vec(&self.bridges.topics_behind_broker());
                self.transport.reply(from, id, topics.expect("names are strings").into());
            }
        }
    }

    /// Lets a handler answer on the core runtime. Without a handler, the request is declined.
    fn pass_on(&self, from: NodeId, id: u64, request: Bytes, handler: Option<&RequestHandler>) {
        let Some(handler) = handler else { return self.transport.decline(from, id) };
        let response = handler(request);
        let transport = Arc::clone(&self.transport);
        self.process.core().spawn(async move {
            let response = response.await;
            if response.is_empty() {
                transport.decline(from, id);
            } else {
                transport.reply(from, id, response.into());
            }
        });
    }
}

/// The last committed entry. `None` unless it is certain that no other node leads, and that
/// the asking node has the same history.
pub(crate) fn commit_index(
    replica: &Replica,
    asker: CommitMark,
    now: StepTime,
) -> Option<PeerReply> {
    let is_certain = replica.contains(asker) && replica.has_leader_lease(now);
    is_certain.then(|| PeerReply::CommitIndex(replica.status().commit))
}
