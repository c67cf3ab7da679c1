//! The inputs of a process.

use std::sync::Arc;

use bytes::Bytes;
use tidings_log::Persisted;
use tidings_replica::MembershipChange;
use tidings_types::erasure::ErasureScope;
use tidings_types::id::{GroupId, NodeId, TopicId};
use tidings_types::layout::row::Row;
use tidings_types::leader_request::LeaderRequest;
use tidings_types::version::ClusterVersion;

use crate::compression::CompressedBatch;
use crate::declaration::Declaration;
use crate::member;
use crate::message::Message;
use crate::screening::Screened;
use crate::task::TaskResult;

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
        declaration: Declaration,
        /// The caller, which is returned in [`Output::Reply`](crate::Output::Reply) once the process has joined. Then
        /// its workers may start.
        reply: R,
    },
    /// Adds or removes replicas. Only the leader accepts this.
    ChangeReplicas {
        change: MembershipChange,
        /// The caller, which is returned in [`Output::Reply`](crate::Output::Reply).
        reply: R,
    },
    /// Sets or removes the state of a key in a stateful group. Only the leader accepts this.
    EditState {
        group: GroupId,
        edit: StateEdit,
        /// The caller, which is returned in [`Output::Reply`](crate::Output::Reply).
        reply: R,
    },
    /// A follower waits for all committed entries, so a leader sends its commit index without a delay.
    AnnounceCommit,
    /// Transfers leadership to another replica, because this node is about to stop.
    TransferLeadership { to: NodeId },
    /// The replica has cut off the end of its log, and stops waiting for these nodes.
    RecoverWithout(Vec<NodeId>),
    /// The log thread has written and synced an [`Output::Write`](crate::Output::Write).
    Written(Persisted),
    /// An [`Output::Run`](crate::Output::Run) has finished.
    TaskDone(TaskResult),
    /// An [`Output::Compress`](crate::Output::Compress) has finished.
    Compressed(CompressedBatch),
    /// An input from the services and workers of this process.
    Member(member::Input),
    /// The handlers of a group cannot run in this process. It leaves the group without waiting for
    /// its running events, whose outcomes then do not count. Other members get these events.
    HandlersBlocked(GroupId),
    /// The handlers run again, so the process joins the group again.
    HandlersUnblocked(GroupId),
    /// Stops delivery to a group until it is released, a seek is applied, or a new term starts.
    HoldDelivery {
        group: GroupId,
        /// Whether delivery stops; `false` releases the group.
        is_on_hold: bool,
    },
    /// Stops the delivery, the timers and the scheduled events of keys, until they are released or a new term starts.
    HoldKeys(Arc<ErasureScope>),
    /// Ends the [`Input::HoldKeys`] that had a clone of this [`Arc`].
    ReleaseKeys(Arc<ErasureScope>),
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
    /// As [`Input::Message`] from an instance, but another thread has already done the costly checks.
    Screened { from: NodeId, message: Screened },
    /// The node is stopping: publishers get a result now, and no more batches are sent.
    Stop,
}

/// An operator's change to the row of one key. A handler that runs meanwhile runs again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StateEdit {
    pub key: Bytes,
    /// The new state as JSON, with the version of its type. The timers stay. `None` removes state and timers.
    pub state: Option<(u32, Bytes)>,
}

impl StateEdit {
    pub(crate) fn apply(&self, row: Row) -> Row {
        self.state.clone().map_or_else(Row::default, |(version, state)| Row {
            version,
            state,
            ..row
        })
    }

    /// The memory that it takes, approximately.
    pub(crate) fn n_bytes(&self) -> usize {
        size_of::<Self>() + self.key.len() + self.state.as_ref().map_or(0, |(_, state)| state.len())
    }
}
