//! The handle to a running node, through which all code outside its actors uses it.
//!
//! The handle itself tells the time, runs commands, reads the replicated state and reaches the
//! leader. It also gives out four narrower handles:
//!
//! | handle | purpose |
//! |---|---|
//! | [`RawPublisher`] | publishes events |
//! | [`EventReader`] | reads stored events |
//! | [`Reports`] | reads the facts that the node knows about itself |
//! | [`Control`] | drains the node, restarts services, changes members, and reaches other nodes |

mod audit;
mod cell;

pub mod control;
mod credentials;
mod instance;
pub mod keyed_state;
mod liveness;
pub mod progress;
pub mod publish;
mod read_models;
pub mod reader;
pub mod reports;
mod schemas;
pub mod sources;
pub mod test_time;
pub mod waits;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use ractor::ActorRef;
use tidings_core::Leader;
pub use tidings_replica::CommitMark;
use tidings_replica::{Replica, StateExport};
use tidings_state_machine::StateMachine;
use tidings_store::Store;
use tidings_types::effect::CommandReply;
use tidings_types::event::IdMaker;
use tidings_types::id::NodeId;
use tidings_types::leader_request::LeaderRequest;
use tidings_types::limits::{CALL_TIMEOUT, LEADER_WAIT_MAX};
use tidings_types::name::{GroupName, TopicName};
use tidings_types::offset::{LogIndex, Offset};
use tidings_types::seam::{SplitMix, millis};
use tokio::runtime::Handle;
use tokio::time::{sleep, timeout};

use crate::error::{CallError, CommandError};
use crate::handle::control::Control;
use crate::handle::keyed_state::{KeyReading, ReadStateError, unavailable};
use crate::handle::progress::Progress;
use crate::handle::publish::RawPublisher;
use crate::handle::reader::EventReader;
use crate::handle::reports::Reports;
use crate::messages::call::{call, call_within};
use crate::messages::command_client::CommandClient;
use crate::messages::instance_question::{KeyQuery, Question};
use crate::messages::peer_message::{PeerReply, PeerRequest};
use crate::messages::to_pubsub::ToPubSub;
use crate::shared::topic_store::TopicStore;
use crate::shared::{RequestHandler, Shared};

const RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// How long a node with a full disk waits until it has caught up.
const FULL_DISK_WAIT_MAX: Duration = Duration::from_millis(500);
/// The timeout of a forwarded HTTP request. The leader may need one call to answer an HTTP request, and its own refusal
/// must arrive.
const HTTP_TIMEOUT: Duration = CALL_TIMEOUT.saturating_mul(2);

/// Access to a running node. Cheap to clone.
#[derive(Clone)]
pub struct NodeHandle {
    pub(crate) shared: Arc<Shared>,
    pub(crate) commands: CommandClient,
    pub(crate) publisher: RawPublisher,
}

impl NodeHandle {
    pub(crate) fn new(shared: Arc<Shared>, pubsub: ActorRef<ToPubSub>, seed: u64) -> Self {
        let ids = IdMaker::new(SplitMix::new(seed));
        let commands = CommandClient { pubsub };
        let publisher = RawPublisher::new(Arc::clone(&shared), commands.clone(), ids);
        Self { shared, commands, publisher }
    }

    /// The id of this node or instance in its cluster.
    pub fn id(&self) -> NodeId {
        self.shared.identity.node
    }

    /// Random id of the cluster, or of the data directory of a lone node.
    pub fn cluster_id(&self) -> String {
        self.shared.identity.cluster.to_string()
    }

    /// Returns a publisher for raw events.
    pub fn publisher(&self) -> RawPublisher {
        self.publisher.clone()
    }

    /// Returns a reader of stored events.
    pub fn reader(&self) -> EventReader {
        EventReader { shared: Arc::clone(&self.shared), commands: self.commands.clone() }
    }

    /// Returns access to the facts that the node knows about itself.
    pub fn reports(&self) -> Reports {
        let commands = self.commands.clone();
        let publisher = self.publisher();
        Reports { shared: Arc::clone(&self.shared), commands, publisher }
    }

    /// Returns access to the actions of operators that are no commands in the log.
    pub fn control(&self) -> Control {
        Control { shared: Arc::clone(&self.shared), commands: self.commands.clone() }
    }

    /// The replicated tables. Their reads may block on the disk.
    ///
    /// # Panics
    /// In an instance, which has no tables.
    pub fn store(&self) -> Store {
        self.shared.storage().store.clone()
    }

    /// The system that stores some topics in place of the log.
    pub fn topic_store(&self) -> Option<&dyn TopicStore> {
        self.shared.store.as_deref()
    }

    /// The runtime for HTTP and reads. Handlers and user routes must not run on it.
    pub fn core(&self) -> &Handle {
        &self.shared.core
    }

    /// The runtime of the user's threads, for handlers and user routes.
    pub fn services_runtime(&self) -> &Handle {
        &self.shared.services_runtime
    }

    /// Monotonic time since an arbitrary origin.
    pub fn now(&self) -> Duration {
        self.shared.clock.now()
    }

    /// The earliest [time](Self::now) at which a request can have arrived that this node reads now. That is the present,
    /// unless the node was suspended until a moment ago.
    pub fn earliest_arrival(&self) -> Duration {
        let now = self.now();
        // The clock of a test jumps while the node runs.
        if self.shared.test_clock.get().is_some() {
            return now;
        }
        self.shared.suspensions.note_running(now).unwrap_or(now)
    }

    /// The wall time on which the nodes agree, in milliseconds since 1970.
    pub fn wall_ms(&self) -> u64 {
        self.shared.clock.wall_ms()
    }

    /// As [`NodeHandle::wall_ms`], but a node that has just started waits until it has reached the
    /// leader. Before that, it cannot know whether its own clock is right.
    ///
    /// # Errors
    /// As [`NodeHandle::catch_up`].
    pub async fn agreed_wall_ms(&self) -> Result<u64, CommandError> {
        match self.shared.leader() {
            Leader::Unknown if self.shared.is_instance() => self.refresh_view().await?,
            Leader::Unknown => self.catch_up().await?,
            Leader::Peer(_) | Leader::This => {}
        }
        Ok(self.wall_ms())
    }

    /// Cluster time, in milliseconds.
    pub fn cluster_ms(&self) -> u64 {
        millis(self.shared.cluster_time.at(self.shared.clock.now()))
    }

    /// Whether this node leads.
    pub fn is_leader(&self) -> bool {
        self.shared.leader() == Leader::This
    }

    /// Waits until this node has applied everything that the cluster had committed when this was
    /// called. Reads then include every event and change that was acknowledged before, by any node.
    ///
    /// # Errors
    /// If there is no leader for [`LEADER_WAIT_MAX`], or this node does not catch up in time.
    pub async fn catch_up(&self) -> Result<(), CommandError> {
        let deadline = self.shared.clock.now() + LEADER_WAIT_MAX;
        if self.shared.carrier.is_none() {
            // A lone node has applied its last entries only once it leads.
            while !self.is_leader() && self.shared.clock.now() < deadline {
                sleep(RETRY_INTERVAL).await;
            }
            return self.is_leader().then_some(()).ok_or(CommandError::NotProposed);
        }
        loop {
            // The actor fills in the mark.
            match self.ask_leader(PeerRequest::CommitIndex(CommitMark::default())).await {
                Ok(PeerReply::CommitIndex(index)) => return self.wait_until_applied(index).await,
                Err(CommandError::Call(error)) => return Err(error.into()),
                _ if self.shared.clock.now() >= deadline => return Err(CommandError::NotProposed),
                _ => sleep(RETRY_INTERVAL).await,
            }
        }
    }

    /// Waits until this node has applied an entry. A node with a full disk may take no entries for a long time. Its
    /// callers had better ask another node.
    async fn wait_until_applied(&self, index: LogIndex) -> Result<(), CommandError> {
        let applied = call(&self.commands.pubsub, |port| ToPubSub::WaitUntilApplied(index, port));
        if self.shared.storage().reader.spare_bytes() > 0 {
            return Ok(applied.await?);
        }
        Ok(timeout(FULL_DISK_WAIT_MAX, applied).await.map_err(|_| CommandError::NotProposed)??)
    }

    /// Waits until the log has counted the last crash of this node for the events that ran at that time.
    pub async fn wait_for_crash_report(&self) {
        let mut reported = self.shared.is_crash_reported.subscribe();
        reported.wait_for(|is_reported| *is_reported).await.expect("the sender is still here");
    }

    /// Runs a command or another request to the leader, and waits until this node has applied its effect: the
    /// caller's next read includes it.
    ///
    /// # Errors
    /// [`CommandError::Refused`] or [`CommandError::NotProposed`] if nothing was changed. After other
    /// errors the command may have been applied.
    pub async fn run(
        &self,
        request: impl Into<LeaderRequest>,
    ) -> Result<CommandReply, CommandError> {
        let reply = self.commands.run(request).await?;
        self.catch_up().await.map_err(|_| CommandError::Unknown)?;
        Ok(reply)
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
        self.commands.inspect_replica(|replica| query(replica.state())).await
    }

    /// The applied state for a backup, as an encoded [`StateExport`]. `since` is the mark of an earlier export.
    ///
    /// # Errors
    /// If the node has stopped or does not answer.
    pub async fn export_state(&self, since: Option<CommitMark>) -> Result<Vec<u8>, CallError> {
        let cluster = self.shared.identity.cluster;
        let wall_ms = self.wall_ms();
        let query = move |replica: &Replica| {
            let continues = since.is_some_and(|mark| replica.contains(mark));
            (
                replica.state().clone(),
                replica.commit_mark(),
                continues,
                replica.store().newest().index,
            )
        };
        let (state, mark, continues, last_write) = self.commands.inspect_replica(query).await?;
        self.shared.backups.begin(state.applied(), self.shared.clock.now());
        let encode = move || {
            let state = state.encode().into();
            StateExport { cluster, mark, continues, last_write, wall_ms, state }.encode()
        };
        self.core().spawn_blocking(encode).await.map_err(|_| CallError::Stopped)
    }

    /// The erasures and revocations of the applied state, as encoded
    /// [`Retractions`](tidings_state_machine::Retractions).
    ///
    /// # Errors
    /// If the node has stopped or does not answer.
    pub async fn export_retractions(&self) -> Result<Vec<u8>, CallError> {
        let cluster = self.shared.identity.cluster.to_string();
        let wall_ms = self.wall_ms();
        let state = self.read_state(|state| Box::new(state.clone())).await?;
        let encode = move || state.retractions(cluster, wall_ms).encode();
        self.core().spawn_blocking(encode).await.map_err(|_| CallError::Stopped)
    }

    /// Reads the state of a key, and whether the group has given up this `event`. The result includes everything
    /// that the cluster had committed when this was called.
    ///
    /// # Errors
    /// See [`ReadStateError`].
    pub async fn read_key(
        &self,
        group: GroupName,
        key: String,
        event: Option<(TopicName, Offset)>,
    ) -> Result<KeyReading, ReadStateError> {
        let no_leader = |_| unavailable("no leader has answered in time");
        let query = KeyQuery { group, key, event };
        if self.shared.is_instance() {
            return self.ask(&Question::Key(query)).await.map_err(no_leader)?;
        }
        self.catch_up().await.map_err(no_leader)?;
        let lookup = self.read_state(|state| query.resolve(state)).await.map_err(unavailable)??;
        Ok(lookup.read(&self.shared).await?.1)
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
                let unsettled = state.unsettled(state.group(group)?.id, topic.id)?;
                Some(Progress { end: topic.end, unsettled })
            };
            subscriptions.iter().map(find).collect()
        })
        .await
    }

    /// Sends an HTTP request to the leader, in the layout of the gateway, and returns the response.
    /// `None` if this node leads: then it has to answer itself.
    ///
    /// # Errors
    /// [`CommandError::NotProposed`] if there is no leader for [`LEADER_WAIT_MAX`]. After other
    /// errors the leader may have carried out the request.
    pub async fn forward_http(&self, request: Bytes) -> Result<Option<Bytes>, CommandError> {
        let deadline = self.shared.clock.now() + LEADER_WAIT_MAX;
        loop {
            if self.is_leader() {
                return Ok(None);
            }
            match self.ask_leader(PeerRequest::Http(request.clone())).await {
                Ok(PeerReply::Part { part, .. }) => return Ok(Some(part)),
                Ok(PeerReply::CommitIndex(_)) => return Err(CommandError::Unknown),
                Err(CommandError::NotProposed) if self.shared.clock.now() < deadline => {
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
        let ask = |port| ToPubSub::AskPeer(peer, PeerRequest::HttpForPeer(request), port);
        match call_within(HTTP_TIMEOUT, &self.commands.pubsub, ask).await?? {
            PeerReply::Part { part, .. } => Ok(part),
            PeerReply::CommitIndex(_) => Err(CommandError::Unknown),
        }
    }

    /// Sets the handler that answers the HTTP requests that other nodes forward to this node.
    /// An empty response leaves the request to the next leader. Later calls
    /// have no effect.
    pub fn set_http_handler(&self, handler: RequestHandler) {
        // The node has one gateway.
        let _ = self.shared.http.set(handler);
    }

    async fn ask_leader(&self, request: PeerRequest) -> Result<PeerReply, CommandError> {
        let is_http = matches!(request, PeerRequest::Http(_));
        let timeout = if is_http { HTTP_TIMEOUT } else { CALL_TIMEOUT };
        call_within(timeout, &self.commands.pubsub, |port| ToPubSub::AskLeader(request, port))
            .await?
    }
}

impl fmt::Debug for NodeHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NodeHandle").field("node", &self.shared.name).finish_non_exhaustive()
    }
}
