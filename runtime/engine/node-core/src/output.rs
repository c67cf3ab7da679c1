//! The outputs of a node: the work that its driver carries out.

use std::sync::Arc;

use tidings_core::Output;
use tidings_core::worker_batches::Outcomes;
use tidings_log::WriteJob;
use tidings_replica::Corruption;
use tidings_types::effect::{Effect, GroupSnapshot};
use tidings_types::id::{GroupId, NodeId, TopicId, WorkerId};
use tidings_types::name::CredentialName;
use tidings_types::offset::Offset;
use tidings_types::quota::QuotaExceeded;

use crate::task::Task;

/// An action that a node requests. Actions must be carried out in order.
#[derive(Debug)]
pub enum NodeOutput<R> {
    /// An action that every process requests. No message is addressed to this node itself.
    Process(Output<R>),
    /// Hand this job to the log thread. Its result returns as [`NodeInput::Written`](crate::NodeInput::Written).
    Write(WriteJob),
    /// Run this task on another thread. Its result returns as [`NodeInput::TaskDone`](crate::NodeInput::TaskDone).
    Run(Task),
    /// The replica has found corruption: mark the data directory, and end the process.
    Corrupted(Corruption),
    /// A notice for names, logs, metrics and checks. No decision of the node depends on it.
    Note(NodeNote),
}

impl<R> From<Output<R>> for NodeOutput<R> {
    fn from(output: Output<R>) -> Self {
        Self::Process(output)
    }
}

/// Something that has happened in the server, for logs, metrics and checks.
#[derive(Debug)]
pub enum NodeNote {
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
    /// A notice from the dispatcher.
    Delivery(Notice),
    /// This leader has refused or throttled a credential.
    QuotaExceeded(CredentialName, QuotaExceeded),
}

/// Information for logs, metrics and the delivery history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Notice {
    /// The outcomes of a worker's report, with the events that its handlers emitted.
    Outcomes { group: GroupId, member: NodeId, worker: WorkerId, outcomes: Outcomes },
    /// A process takes no other events until this event, which was running in two crashes, has run there alone.
    Isolating { group: GroupId, member: NodeId, topic: TopicId, offset: Offset },
    /// Delivery to a group is paused, completely or in part.
    Paused { group: GroupId, reason: PauseReason },
    /// The cause of a pause is gone.
    Resumed { group: GroupId, reason: PauseReason },
}

/// Why delivery to a group is paused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PauseReason {
    /// The group has read as many unsettled events as it may. No further events are read until some
    /// of them are settled.
    TooManyBlocked,
    /// The quota of dead letters is used up. Events that would become dead letters block their keys.
    DeadLettersFull,
    /// Events of this type fail, and none succeeds. Retries wait, and first attempts continue.
    BreakerOpen { event_type: String, last_error: String },
    /// Events cannot be read. The read is repeated until it succeeds.
    ReadFailed { topic: TopicId, at: Offset, message: String },
    /// The rows or the timers of a stateful group cannot be read. The read is repeated until it succeeds.
    StoreFailed { message: String },
}
