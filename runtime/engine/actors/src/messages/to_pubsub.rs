//! Messages of the PubSub actor.
//!
//! The actor's mailbox is unbounded, so every sender needs another bound: publishers have the
//! admitted bytes, workers their window, timers and the disk one message at a time, and each kind
//! of message from another node a window at its sender.

use std::fmt;
use std::sync::Arc;

use ractor::RpcReplyPort;
use tidings_core::Input;
use tidings_link::LinkEvent;
use tidings_types::effect::CommandReply;
use tidings_types::id::{GroupId, WorkerId};

use crate::delivery::worker_inbox::WorkerInbox;
use crate::error::CommandError;
use crate::messages::peer_message::PeerRequest;
use crate::messages::pending_requests::PeerResult;

/// The result of a command.
pub type CommandResult = Result<CommandReply, CommandError>;

/// The place where the caller of a command waits for its result.
pub type CommandPort = RpcReplyPort<CommandResult>;

/// A message to the PubSub actor of any process. The actor of a node takes further messages.
pub enum ToPubSub {
    /// News from the link to a node.
    Link(LinkEvent),
    /// Asks the leader, if that is another process.
    AskLeader(PeerRequest, RpcReplyPort<PeerResult>),
    /// An input of the process.
    Input(Input<CommandPort>),
    /// A worker has started and takes batches through its inbox.
    WorkerUp { group: GroupId, worker: WorkerId, inbox: Arc<WorkerInbox> },
    /// Stops delivery. The reply is sent once no event is in flight and every outcome is committed.
    Drain(RpcReplyPort<()>),
    /// The actor sends this to itself, and so knows that it has taken all inputs that were waiting.
    EndTurn,
}

impl ractor::Message for ToPubSub {}

impl fmt::Debug for ToPubSub {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ToPubSub")
    }
}
