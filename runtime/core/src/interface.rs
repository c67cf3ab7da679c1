//! Inputs and outputs of a process.

use std::sync::Arc;
use std::time::Duration;

use tidings_log::{Persisted, WriteJob};
use tidings_replica::{Damage, MembershipChange};
use tidings_types::effect::{Effect, GroupSnapshot};
use tidings_types::id::{GroupId, NodeId, TopicId, WorkerId};
use tidings_types::layout::command::Command;
use tidings_types::sync::{BatchCell, Permit};

use crate::declaration::Declaration;
use crate::dispatcher::Notice;
use crate::error::BatchResult;
use crate::member;
use crate::message::{CommandResult, Message};
use crate::session::BadMessage;
use crate::task::{Task, TaskResult};
use crate::worker_batches::{BatchId, Delivery, Recall};

/// An input of the process. `R` is the value that the driver needs to reply to a caller, for
/// example a reply port.
#[derive(Debug)]
pub enum Input<R> {
    /// The time of [`Process::wake_at`](crate::Process::wake_at) has come. Early or late is
    /// harmless.
    Wake,
    /// The batch queue of a topic is no longer empty, or another of its batches is full.
    BatchReady(TopicId),
    /// A command for the log. It waits for a leader if there is none.
    Command {
        command: Command,
        /// Returned in [`Output::Reply`].
        reply: R,
    },
    /// Makes this process a member of a group. If it is removed, it joins again.
    JoinGroup {
        group: GroupId,
        /// The event types and limits of the service in this process.
        declaration: Declaration,
        /// Returned in [`Output::Reply`] once the process has joined. Then its workers may start.
        reply: R,
    },
    /// Adds or removes replicas. Only the leader accepts this.
    ChangeReplicas {
        change: MembershipChange,
        /// Returned in [`Output::Reply`].
        reply: R,
    },
    /// Transfers leadership to another replica, because this node is about to stop.
    TransferLeadership { to: NodeId },
    /// The replica has cut off the end of its log, and stops waiting for these nodes.
    RecoverWithout(Vec<NodeId>),
    /// The log thread has written and synced an [`Output::Write`].
    Written(Persisted),
    /// An [`Output::Run`] has finished.
    TaskDone(TaskResult),
    /// From the services and workers of this process. Inputs of the member about connections,
    /// messages and time come from the process itself.
    Member(member::Input),
    /// The handlers of a group cannot run in this process. It leaves the group without waiting for
    /// its running events, whose outcomes then do not count. Other members get these events.
    HandlersBlocked(GroupId),
    /// The handlers run again, so the process joins the group again.
    HandlersUnblocked(GroupId),
    /// Stops delivery to a group until it is released, a seek is applied, or a new term starts.
    SuspendDelivery {
        group: GroupId,
        /// `false` releases the group.
        is_suspended: bool,
    },
    /// A link to another process is open. Any earlier link to the same node was closed first.
    LinkUp {
        peer: NodeId,
        /// Newest version of the messages between nodes that it understands.
        version: u16,
    },
    /// The link to another process is closed.
    LinkDown(NodeId),
    /// A message from another process.
    Message {
        /// The sender, as authenticated by the link.
        from: NodeId,
        message: Message,
    },
    /// The node is stopping: publishers get a result now, and no more batches are sent.
    Stop,
}

/// An action that the process requests. Actions must be carried out in order.
#[derive(Debug)]
pub enum Output<R> {
    /// Hand this job to the log thread. Its result returns as [`Input::Written`].
    Write(WriteJob),
    /// Run this task on another thread. Its result returns as [`Input::TaskDone`].
    Run(Task),
    /// Give the callers of a batch their result.
    Published(PublishedBatch),
    /// Reply to a caller.
    Reply { reply: R, result: CommandResult },
    /// The log has [`Parts::poison_events`](crate::Parts::poison_events). The driver can forget
    /// them.
    CrashReported,
    /// From now on, deliveries to this worker are for its latest start. Deliveries for an earlier
    /// start must not reach it. Comes once for each [`member::Input::WorkerUp`].
    WorkerReady { group: GroupId, worker: WorkerId },
    /// Deliver events to a worker.
    Deliver {
        group: GroupId,
        worker: WorkerId,
        /// Identifies the batch in reports.
        batch: BatchId,
        /// At least one event.
        deliveries: Vec<Delivery>,
    },
    /// Take the unstarted events of a batch away from a worker: see [`member::Output::Recall`].
    Recall { group: GroupId, worker: WorkerId, batch: BatchId, when: Recall },
    /// Send a message to another process. Drop it if there is no link.
    Send { to: NodeId, message: Message },
    /// Close the link to a process, because it has sent an invalid message.
    CloseLink { peer: NodeId, reason: BadMessage },
    /// The replica has found damage: mark the data directory, and end the process.
    Damaged(Damage),
    /// A notice for logs, metrics and checks. Nothing depends on it.
    Note(Note),
}

/// A batch with its result.
#[derive(Debug)]
pub struct PublishedBatch {
    /// Where its callers wait.
    pub cell: Arc<BatchCell<BatchResult>>,
    pub result: BatchResult,
    pub topic: TopicId,
    /// When its first event was pushed.
    pub opened: Duration,
    /// Counts the memory of its events. Drop it before the callers get their result.
    pub permit: Permit,
}

/// For logs, metrics and checks.
#[derive(Debug)]
pub enum Note {
    /// The replica has started or stopped leading.
    Role {
        is_leader: bool,
        /// All groups, if it leads.
        groups: Vec<GroupSnapshot>,
    },
    /// Log entries were applied. Comes before the replies to their commands.
    Applied(Arc<Vec<Effect>>),
    /// The state was replaced by the state of a snapshot.
    SnapshotInstalled,
    /// From the dispatcher.
    Delivery(Notice),
    /// This process was removed from a group. It joins again.
    RemovedFromGroup(GroupId),
    /// A group that this process serves no longer exists.
    GroupDeleted(GroupId),
}
