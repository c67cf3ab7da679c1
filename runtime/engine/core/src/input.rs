//! The inputs of a process.

use tidings_types::id::{GroupId, NodeId, TopicId};
use tidings_types::leader_request::LeaderRequest;
use tidings_types::version::ClusterVersion;

use crate::compression::CompressedBatch;
use crate::declaration::Declaration;
use crate::member;
use crate::message::Message;

/// An input of the process. `R` is the value that the driver needs to reply to a caller, for
/// example a reply port.
#[derive(Debug)]
pub enum Input<R> {
    /// The time of [`Process::wake_at`](crate::Process::wake_at) has come. Early or late is
    /// harmless.
    Wake,
    /// The batch queue of a topic is no longer empty, or another of its batches is full.
    BatchReady(TopicId),
    /// A request to the leader. It waits for a leader if there is none.
    Request {
        request: LeaderRequest,
        /// The caller, which is returned in [`Output::Reply`](crate::Output::Reply).
        reply: R,
    },
    /// Makes this process a member of a group. If it is removed, it joins again.
    JoinGroup {
        group: GroupId,
        /// The event types and limits of the service in this process.
        declaration: Box<Declaration>,
        /// The caller, which is returned in [`Output::Reply`](crate::Output::Reply) once the process has joined. Then
        /// its workers may start.
        reply: R,
    },
    /// An [`Output::Compress`](crate::Output::Compress) has finished.
    Compressed(CompressedBatch),
    /// An input from the services and workers of this process.
    Member(member::Input),
    /// The handlers of a group cannot run in this process. It leaves the group without waiting for
    /// its running events, whose outcomes then do not count. Other members get these events.
    HandlersBlocked(GroupId),
    /// The handlers run again, so the process joins the group again.
    HandlersUnblocked(GroupId),
    /// A link to another process is open. Any earlier link to the same node was closed first.
    LinkUp {
        peer: NodeId,
        /// The highest cluster version to which the peer agrees.
        version: ClusterVersion,
    },
    /// The link to another process is closed.
    LinkDown(NodeId),
    /// As [`Input::LinkDown`], but the other side has ended the connection without a goodbye, as the
    /// operating system does for a process that has crashed.
    LinkBroken(NodeId),
    /// A message from another process.
    Message {
        /// The sender, as authenticated by the link.
        from: NodeId,
        message: Message,
    },
    /// The process is stopping: publishers get a result now, and no more batches are sent.
    Stop,
}
