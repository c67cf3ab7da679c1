//! The replica of this node, as code outside the PubSub actor uses it: it reads the replicated state, and waits for it.

pub(crate) mod backlogs;
pub(crate) mod cluster_time;
pub mod progress;

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use ractor::RpcReplyPort;
use tidings_actors::cluster::{GroupPosition, TopicPosition, Wait, WaitEnd};
use tidings_actors::error::{CallError, CommandError};
use tidings_actors::messages::address::{Address, send_reply};
use tidings_actors::messages::peer_message::PeerReply;
use tidings_actors::messages::pending_requests::PeerResult;
use tidings_actors::messages::pubsub_client::RETRY_INTERVAL;
use tidings_actors::messages::to_pubsub::{CommandPort, CommandResult};
use tidings_actors::status::condition::Condition;
use tidings_core::Leader;
use tidings_log::Reader;
use tidings_node_core::backlog::Backlog;
use tidings_node_core::{NodeInput, NodeProcess};
use tidings_replica::{Replica, Stall};
use tidings_state_machine::{StateMachine, SubscriptionView};
use tidings_types::id::GroupId;
use tidings_types::limits::LEADER_WAIT_MAX;
use tidings_types::name::{GroupName, TopicName};
use tidings_types::offset::LogIndex;
use tidings_types::seam::Clock;
use tokio::time::{sleep, timeout};

use crate::replica::cluster_time::ClusterTime;

type ErasedQuery = Box<dyn FnOnce(&NodeProcess<CommandPort>) -> Box<dyn Any + Send> + Send>;

/// How long a node with a full disk waits until it has caught up.
const FULL_DISK_WAIT_MAX: Duration = Duration::from_millis(500);
/// The same for a node whose disk is much slower than the others.
const SLOW_DISK_WAIT_MAX: Duration = Duration::from_secs(2);

/// Reads the state of the core. It runs in the actor, so it must be fast.
type Inspection = Box<dyn FnOnce(&NodeProcess<CommandPort>) + Send>;

/// A message to the PubSub actor of a node that concerns its replica.
pub(crate) enum ToReplica {
    /// An input of the core.
    Input(NodeInput<CommandPort>),
    Inspect(Inspection),
    /// Asks the leader, which can be this node, for the last committed entry.
    AskCommitIndex(RpcReplyPort<PeerResult>),
    /// Asks for a reply once this node has applied the log up to this entry.
    WaitUntilApplied(LogIndex, RpcReplyPort<()>),
    /// Asks for a reply once this node knows that a group has reached a goal.
    WaitForGroup(Wait, RpcReplyPort<WaitEnd>),
    /// Asks for a reply when the map entry with this store key is next written.
    WaitForEntry(GroupId, Bytes, RpcReplyPort<()>),
    /// Asks which events of these groups wait, and why.
    DescribeBacklogs(BTreeSet<GroupId>, RpcReplyPort<BTreeMap<GroupId, Backlog>>),
}

/// The way to the replica. Its asynchronous methods fail if the node has stopped or does not answer.
pub(crate) struct ReplicaClient {
    pub(crate) address: Address<ToReplica>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) cluster_time: ClusterTime,
    stall: Mutex<Option<Stall>>,
    condition: Arc<Condition>,
    log: Reader,
    has_peers: bool,
}

impl ReplicaClient {
    pub(crate) fn new(
        address: Address<ToReplica>,
        clock: Arc<dyn Clock>,
        condition: Arc<Condition>,
        log: Reader,
        has_peers: bool,
    ) -> Self {
        let cluster_time = ClusterTime::default();
        let stall = Mutex::default();
        Self { address, clock, cluster_time, stall, condition, log, has_peers }
    }

    /// A copy of [`Replica::stall`], for readers that must not wait for the actor.
    pub(crate) fn lock_stall(&self) -> MutexGuard<'_, Option<Stall>> {
        self.stall.lock()
    }

    pub(crate) fn is_leader(&self) -> bool {
        self.condition.leader() == Leader::This
    }

    /// Gives the core an input that has no result.
    pub(crate) fn tell(&self, input: NodeInput<CommandPort>) {
        self.address.tell(ToReplica::Input(input));
    }

    /// Gives the core an input, and waits until the log has its result.
    pub(crate) async fn submit(
        &self,
        input: impl FnOnce(CommandPort) -> NodeInput<CommandPort>,
    ) -> CommandResult {
        self.address.call(|reply| ToReplica::Input(input(reply))).await?
    }

    /// Runs a closure on the core, between two turns of the actor.
    pub(crate) async fn inspect<T: Send + 'static>(
        &self,
        query: impl FnOnce(&NodeProcess<CommandPort>) -> T + Send + 'static,
    ) -> Result<T, CallError> {
        let value = self.inspect_erased(Box::new(|core| Box::new(query(core)))).await?;
        Ok(*value.downcast().expect("the query returns a `T`"))
    }

    /// Not generic, so that the call and its timeout are compiled once instead of once per query.
    async fn inspect_erased(&self, query: ErasedQuery) -> Result<Box<dyn Any + Send>, CallError> {
        let inspect = |port| ToReplica::Inspect(Box::new(|core| send_reply(port, query(core))));
        self.address.call(inspect).await
    }

    /// Runs a closure on the replica, between two turns of the actor.
    pub(crate) async fn inspect_replica<T: Send + 'static>(
        &self,
        query: impl FnOnce(&Replica) -> T + Send + 'static,
    ) -> Result<T, CallError> {
        self.inspect(|core| query(core.replica())).await
    }

    /// Runs a closure on the replicated state, between two turns of the actor.
    pub(crate) async fn read_state<T: Send + 'static>(
        &self,
        query: impl FnOnce(&StateMachine) -> T + Send + 'static,
    ) -> Result<T, CallError> {
        self.inspect(|core| query(core.replica().state())).await
    }

    /// Waits until this node has applied everything that the cluster had committed when this was called.
    pub(crate) async fn catch_up(&self) -> Result<(), CommandError> {
        let deadline = self.clock.now() + LEADER_WAIT_MAX;
        if !self.has_peers {
            // A lone node has applied its last entries only once it leads.
            while !self.is_leader() && self.clock.now() < deadline {
                sleep(RETRY_INTERVAL).await;
            }
            return self.is_leader().then_some(()).ok_or(CommandError::NotProposed);
        }
        loop {
            match self.address.call(ToReplica::AskCommitIndex).await? {
                Ok(PeerReply::CommitIndex(index)) => return self.wait_until_applied(index).await,
                _ if self.clock.now() >= deadline => return Err(CommandError::NotProposed),
                _ => sleep(RETRY_INTERVAL).await,
            }
        }
    }

    /// Waits until this node has applied an entry. A node with a full or slow disk may take no entries for a long time.
    /// Its callers had better ask another node.
    async fn wait_until_applied(&self, index: LogIndex) -> Result<(), CommandError> {
        let applied = self.address.call(|port| ToReplica::WaitUntilApplied(index, port));
        let wait_max = if self.log.spare_bytes() == 0 {
            FULL_DISK_WAIT_MAX
        } else if self.condition.is_disk_outlier() {
            SLOW_DISK_WAIT_MAX
        } else {
            return Ok(applied.await?);
        };
        Ok(timeout(wait_max, applied).await.map_err(|_| CommandError::NotProposed)??)
    }
}

/// The position of a group; `None` if the group does not exist, or if the end of one of its topics says nothing
/// yet, because the cell is still reading the backlog of that topic from the broker, or its history from other cells.
pub(crate) fn group_position(
    state: &StateMachine,
    group: &GroupName,
    behind_broker: &[TopicName],
) -> Option<GroupPosition> {
    let is_read_model = group.owner().is_some();
    let group = state.group(group)?;
    let position =
        |it: &SubscriptionView| TopicPosition { topic: it.topic, floor: it.floor, end: it.end };
    let topics: Vec<_> = group.subscriptions.iter().map(position).collect();
    let mut behind = behind_broker.iter().filter_map(|name| state.topic_id(name));
    if behind.any(|topic| topics.iter().any(|position| position.topic == topic))
        || is_read_model && topics.iter().any(|it| state.cells().is_mirror_incomplete(it.topic))
    {
        return None;
    }
    Some(GroupPosition { epoch: group.epoch, topics })
}
