//! The handle to a running node, through which all code outside its actors uses it.
//!
//! It has all that the [`ProcessHandle`] of any process has. It also reads the replicated state, reaches the
//! other nodes, and gives out three narrower handles:
//!
//! | handle | purpose |
//! |---|---|
//! | [`EventReader`] | reads stored events |
//! | [`Reports`](reports::Reports) | reads the facts that the node knows about itself |
//! | [`Control`](control::Control) | drains the node, restarts services, changes members, and reaches other nodes |

mod answers;
mod audit;
pub mod backup;
pub(crate) mod cancel;
mod cell;
pub mod cell_calls;
pub mod cell_pages;
pub mod cell_rpcs;
pub mod control;
mod credentials;
mod open_runs;
mod owner;
pub(crate) mod parts;
mod replica_view;
pub mod reports;
mod runs;
mod schemas;
pub mod sources;
mod stored_time;
pub mod test_time;
mod watchers;

use std::any::Any;
use std::fmt;
use std::net::SocketAddr;
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tidings_actors::cluster::Cluster;
use tidings_actors::error::{CallError, CommandError, NoNode};
use tidings_actors::messages::peer_message::{PeerReply, PeerRequest};
use tidings_actors::messages::pubsub_client::RETRY_INTERVAL;
use tidings_actors::process::ProcessHandle;
use tidings_core::Leader;
use tidings_replica::Stall;
use tidings_state_machine::StateMachine;
use tidings_store::Store;
use tidings_types::id::NodeId;
use tidings_types::limits::LEADER_WAIT_MAX;
use tidings_types::memory_scale::{FULL_SCALE_BYTES, MEMORY_BUDGET_BYTES_MIN};
use tidings_types::name::{GroupName, TopicName};
use tidings_types::seam::millis;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::credentials::refused_services::RefusedServices;
use crate::handle::parts::ServerParts;
use crate::instances::port::Port;
use crate::peers::endpoints::KnownEndpoints;
use crate::peers::{HTTP_TIMEOUT, RequestHandler, ToPeers};
use crate::replica::progress::Progress;
use crate::storage::reader::EventReader;

/// Access to a running node. Cheap to clone.
#[derive(Clone)]
pub struct NodeHandle {
    process: ProcessHandle,
    pub(crate) parts: Arc<ServerParts>,
}

impl NodeHandle {
    pub(crate) const fn new(process: ProcessHandle, parts: Arc<ServerParts>) -> Self {
        Self { process, parts }
    }

    /// The node in which a service runs, for a service that needs the log, such as a bridge.
    ///
    /// # Errors
    /// If the process is an instance.
    pub fn of(process: &ProcessHandle) -> Result<Self, NoNode> {
        let cluster: Arc<dyn Any + Send + Sync> = Arc::<dyn Cluster>::clone(process.cluster());
        Ok(Self::new(process.clone(), cluster.downcast().map_err(|_| NoNode)?))
    }

    pub const fn process(&self) -> &ProcessHandle {
        &self.process
    }

    /// The parts that admit instances.
    pub(crate) fn port(&self) -> Port {
        Port {
            process: self.process.clone(),
            replica: Arc::clone(&self.parts.replica),
            instances: Arc::clone(&self.parts.instances),
            endpoints: self.endpoints(),
        }
    }

    /// Returns a reader of stored events.
    pub fn reader(&self) -> EventReader {
        self.parts.reader()
    }

    /// The replicated tables. Their reads may block on the disk.
    pub fn store(&self) -> Store {
        self.parts.storage.store.clone()
    }

    /// The earliest [time](ProcessHandle::now) at which a request can have arrived that this node reads now. That is the present,
    /// unless the node was suspended until a moment ago.
    pub fn earliest_arrival(&self) -> Duration {
        let now = self.now();
        // The clock of a test jumps while the node runs.
        if self.is_in_test_mode() {
            return now;
        }
        self.parts.suspensions.note_running(now).unwrap_or(now)
    }

    /// Whether the node is that of one test, which can advance its time.
    pub(crate) fn is_in_test_mode(&self) -> bool {
        self.parts.test_mode.is_some()
    }

    /// As [`ProcessHandle::wall_ms`], but a node that has just started waits until it has reached the
    /// leader. Before that, it cannot know whether its own clock is right.
    ///
    /// # Errors
    /// As [`NodeHandle::catch_up`].
    pub async fn agreed_wall_ms(&self) -> Result<u64, CommandError> {
        if self.condition().leader() == Leader::Unknown {
            self.catch_up().await?;
        }
        Ok(self.wall_ms())
    }

    /// Cluster time, in milliseconds.
    pub fn cluster_ms(&self) -> u64 {
        millis(self.parts.replica.cluster_time.at(self.now()))
    }

    /// Whether this node leads.
    pub fn is_leader(&self) -> bool {
        self.parts.replica.is_leader()
    }

    /// Why this node has got nothing committed for seconds, if that is so. It only reads memory.
    pub fn stall(&self) -> Option<Stall> {
        self.parts.replica.lock_stall().clone()
    }

    /// Waits until this node has applied everything that the cluster had committed when this was
    /// called. Reads then include every event and change that was acknowledged before, by any node.
    ///
    /// # Errors
    /// If there is no leader for [`LEADER_WAIT_MAX`], or this node does not catch up in time.
    pub async fn catch_up(&self) -> Result<(), CommandError> {
        self.parts.replica.catch_up().await
    }

    /// Waits until the log has counted the last crash of this node for the events that ran at that time.
    pub async fn wait_for_crash_report(&self) {
        self.condition().wait_for_crash_report().await;
    }

    /// Runs a query on one snapshot of the replicated state. The PubSub actor waits meanwhile, so
    /// the query must be fast.
    ///
    /// # Errors
    /// If the node has stopped or does not answer.
    pub async fn read_state<T: Send + 'static>(
        &self,
        query: impl FnOnce(&StateMachine) -> T + Send + 'static,
    ) -> Result<T, CallError> {
        self.parts.replica.read_state(query).await
    }

    /// The progress of groups on topics, all at one moment; `None` if the group does not read the topic.
    ///
    /// # Errors
    /// If the node has stopped or does not answer.
    pub async fn progress(
        &self,
        subscriptions: Vec<(GroupName, TopicName)>,
    ) -> Result<Vec<Option<Progress>>, CallError> {
        self.read_state(move |state| {
            let find = |(group, topic): &(GroupName, TopicName)| {
                let topic = state.topic_id(topic).and_then(|topic| state.topic(topic))?;
                let unsettled =
                    state.subscriptions().unsettled(state.group(group)?.id, topic.id)?;
                Some(Progress { end: topic.end, unsettled })
            };
            subscriptions.iter().map(find).collect()
        })
        .await
    }

    /// The services whose requests for events this node refuses.
    pub fn refused_services(&self) -> &RefusedServices {
        &self.parts.refused_services
    }

    /// Waits until the rows that outboxes have committed by now are published. Returns `false`, within a few seconds,
    /// if an outbox is paused, failing or behind, or if rows wait for capacity in their topics.
    pub async fn flush_outboxes(&self) -> bool {
        self.parts.flush_outboxes().await
    }

    /// Sends an HTTP request to the leader, in the layout of the gateway, and returns the response.
    /// `None` if this node leads: then it has to answer itself.
    ///
    /// # Errors
    /// [`CommandError::NotProposed`] if there is no leader for [`LEADER_WAIT_MAX`]. After other
    /// errors the leader may have carried out the request.
    pub async fn forward_http(&self, request: Bytes) -> Result<Option<Bytes>, CommandError> {
        let deadline = self.now() + LEADER_WAIT_MAX;
        loop {
            if self.is_leader() {
                return Ok(None);
            }
            match self.pubsub().ask_leader(PeerRequest::Http(request.clone()), HTTP_TIMEOUT).await {
                Ok(PeerReply::Part { part, .. }) => return Ok(Some(part)),
                Ok(PeerReply::CommitIndex(_)) => return Err(CommandError::Unknown),
                Err(CommandError::NotProposed) if self.now() < deadline => {
                    sleep(RETRY_INTERVAL).await;
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Sends an HTTP request to another node, in the layout of the gateway, and returns the response.
    ///
    /// # Errors
    /// [`CommandError::NotProposed`] if there is no link to the node. After other errors the node may have
    /// carried out the request.
    pub async fn forward_http_to(
        &self,
        peer: NodeId,
        request: Bytes,
    ) -> Result<Bytes, CommandError> {
        match self.parts.peers.ask(peer, PeerRequest::HttpForPeer(request), HTTP_TIMEOUT).await? {
            PeerReply::Part { part, .. } => Ok(part),
            PeerReply::CommitIndex(_) => Err(CommandError::Unknown),
        }
    }

    /// Sets the handler that answers the HTTP requests that other nodes forward to this node.
    /// An empty response leaves the request to the next leader. Later calls
    /// have no effect.
    pub fn set_http_handler(&self, handler: RequestHandler) {
        // The node has one gateway.
        let _ = self.parts.peers.http.set(handler);
    }

    /// Tells the other nodes, and through them their clients, where this node serves HTTP.
    pub fn announce_http(&self, address: SocketAddr, has_tls: bool) {
        self.parts.peers.address.tell(ToPeers::ServesHttp { address, has_tls });
    }

    /// The memory that this node's process should stay within.
    pub fn memory_budget_bytes(&self) -> usize {
        match self.parts.metrics.memory_budget_bytes.get() {
            // A node in a test has no monitors.
            0 => FULL_SCALE_BYTES,
            n_bytes => (n_bytes as usize).max(MEMORY_BUDGET_BYTES_MIN),
        }
    }

    /// Where clients reach the nodes.
    pub fn endpoints(&self) -> watch::Receiver<KnownEndpoints> {
        self.parts.peers.endpoints.subscribe()
    }
}

impl Deref for NodeHandle {
    type Target = ProcessHandle;

    fn deref(&self) -> &ProcessHandle {
        &self.process
    }
}

impl fmt::Debug for NodeHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NodeHandle").field("node", &self.id()).finish_non_exhaustive()
    }
}
