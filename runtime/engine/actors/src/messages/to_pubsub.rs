//! Messages of the PubSub actor.
//!
//! The actor's mailbox is unbounded, so every sender needs another bound: publishers have the
//! admitted bytes, workers their window, timers and the disk one message at a time, and each kind
//! of message from another node a window at its sender.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use ractor::RpcReplyPort;
use tidings_core::{Input, Process};
use tidings_link::LinkEvent;
use tidings_link::remote::{BoxedDowncastErr, SerializedMessage, frame};
use tidings_types::effect::CommandReply;
use tidings_types::id::{GroupId, NodeId, WorkerId};
use tidings_types::offset::LogIndex;

use crate::error::CommandError;
use crate::messages::instance_links::{InstanceEvent, InstanceLink};
use crate::messages::peer_message::{PeerRequest, RelayedEvent, RelayedLink};
use crate::messages::peers::PeerResult;
use crate::messages::waiters::{Wait, WaitEnd};
use crate::messages::worker_inbox::WorkerInbox;

/// The result of a command.
pub(crate) type CommandResult = Result<CommandReply, CommandError>;

/// Reads the state of the process. It runs in the actor, so it must be fast.
pub(crate) type Inspection = Box<dyn FnOnce(&Process<RpcReplyPort<CommandResult>>) + Send>;

/// A message to the PubSub actor.
pub(crate) enum ToPubSub {
    /// From another node: the only message that other nodes can send.
    Frame(Bytes),
    /// A link to another node is up or down.
    Link(LinkEvent),
    /// From the link of an instance to this node.
    Instance(Arc<InstanceLink>, InstanceEvent),
    /// From an instance that this node hosts, while this node leads.
    FromHosted(RelayedLink, RelayedEvent),
    /// Asks the leader, which can be this node.
    AskLeader(PeerRequest, RpcReplyPort<PeerResult>),
    /// Asks one other node.
    AskPeer(NodeId, PeerRequest, RpcReplyPort<PeerResult>),
    /// Asks for a reply once this node has applied the log up to this entry.
    WaitUntilApplied(LogIndex, RpcReplyPort<()>),
    /// Asks for a reply once this node knows that a group has reached a goal.
    WaitForGroup(Wait, RpcReplyPort<WaitEnd>),
    /// Asks for a reply once no linked node needs this node to shut down.
    WaitForPeers(RpcReplyPort<()>),
    /// An input of the process.
    Input(Input<RpcReplyPort<CommandResult>>),
    /// A worker has started and takes batches through its inbox.
    WorkerUp {
        group: GroupId,
        worker: WorkerId,
        inbox: Arc<WorkerInbox>,
    },
    /// Stops delivery. The reply is sent once no event is in flight and every outcome is committed.
    Drain(RpcReplyPort<()>),
    Inspect(Inspection),
    /// Continues delivery that used up its time slice.
    Deliver,
}

impl ractor::Message for ToPubSub {
    fn serializable() -> bool {
        true
    }

    fn deserialize(message: SerializedMessage) -> Result<Self, BoxedDowncastErr> {
        frame(message).map(Self::Frame)
    }
}

impl fmt::Debug for ToPubSub {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ToPubSub")
    }
}
