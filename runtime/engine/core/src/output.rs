//! The outputs of a process: the work that its driver carries out.

use std::sync::Arc;
use std::time::Duration;

use tidings_types::credential::Forbidden;
use tidings_types::id::{GroupId, NodeId, TopicId, WorkerId};
use tidings_types::name::TopicName;
use tidings_types::offset::TopicOffset;
use tidings_types::sync::{BatchCell, Permit};

use crate::compression::CompressionJob;
use crate::error::BatchResult;
use crate::message::{CommandResult, Message};
use crate::session::BadMessage;
use crate::worker_batches::{BatchId, Delivery, Recall};

/// An action that the process requests. Actions must be carried out in order.
#[derive(Debug)]
pub enum Output<R> {
    /// Run this job, on any thread. Its result returns as [`Input::Compressed`](crate::Input::Compressed).
    Compress(CompressionJob),
    /// Give the callers of a batch their result.
    Published(PublishedBatch),
    /// Reply to a caller.
    Reply { reply: R, result: CommandResult },
    /// The log has [`Parts::poison_events`](crate::Parts::poison_events). The driver can forget
    /// them.
    CrashReported,
    /// From now on, deliveries to this worker are for its latest start. Deliveries for an earlier
    /// start must not reach it. Comes once for each
    /// [`WorkerUp`](crate::member::Input::WorkerUp).
    WorkerReady { group: GroupId, worker: WorkerId },
    /// Deliver events to a worker, which has no other batch.
    Deliver {
        group: GroupId,
        worker: WorkerId,
        /// Identifies the batch in reports.
        batch: BatchId,
        /// The events of the batch; at least one.
        deliveries: Vec<Delivery>,
    },
    /// Call [`WorkerBatches::recall`] for a worker, without waiting for its thread. A report that
    /// results from it must arrive in order with the worker's own reports.
    ///
    /// [`WorkerBatches::recall`]: crate::worker_batches::WorkerBatches::recall
    Recall { group: GroupId, worker: WorkerId, batch: BatchId, when: Recall },
    /// Call [`WorkerBatches::cancel`] for a worker, as for [`Output::Recall`], and let it interrupt its handler.
    ///
    /// [`WorkerBatches::cancel`]: crate::worker_batches::WorkerBatches::cancel
    Cancel { group: GroupId, worker: WorkerId, batch: BatchId, events: Vec<TopicOffset> },
    /// Send a message to another process. Drop it if there is no link.
    Send { to: NodeId, message: Message },
    /// Close the link to a process, because it has sent an invalid message.
    CloseLink { peer: NodeId, reason: BadMessage },
    /// A notice for names, logs, metrics and checks. No decision of the process depends on it.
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

/// Something that has happened in the process, for logs, metrics and checks.
#[derive(Debug)]
pub enum Note {
    /// The name of a topic. Comes before the first delivery of one of its events.
    TopicNamed(TopicId, TopicName),
    /// This process was removed from a group. It joins again.
    RemovedFromGroup(GroupId),
    /// This process has dropped its unconfirmed outcomes, because they were too large to be sent.
    OutcomesDropped,
    /// A group that this process serves no longer exists.
    GroupDeleted(GroupId),
    /// This instance may not join a group again, because its permissions have changed. It keeps trying.
    RejoinForbidden(GroupId, Forbidden),
    /// This process is a member again after a removal.
    Rejoined(GroupId),
}
