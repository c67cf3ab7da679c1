//! Work: where single events of a group run, and why other events wait. For operators.

use tidings_types::id::NodeId;
use tidings_types::offset::TopicOffset;

use crate::backlog::WaitReason;

/// An unsettled event that a member has got and has not reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InFlightEvent {
    pub event: TopicOffset,
    pub member: NodeId,
    /// The number of this attempt, from 1.
    pub attempt: u32,
    /// The cluster time at which this leader has sent its batch, or has learned of it.
    pub since_ms: u64,
    /// Whether its handler runs, as far as the leader can tell: its batch has a worker, and the event is next in it.
    pub is_running: bool,
}

/// An unsettled event, which the leader may not have read yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UnsettledEvent {
    pub event: TopicOffset,
    pub key_hash: u64,
}

/// Why an event does not run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EventWait {
    /// No event of its key is ahead of it.
    Own(WaitCause),
    /// The first event of its key is at a member.
    BehindRunning(TopicOffset),
    /// The first event of its key waits itself.
    BehindWaiting { first: TopicOffset, cause: WaitCause },
}

/// Why the first event of a key does not run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WaitCause {
    /// One of the reasons by which a backlog counts its events.
    Backlog(WaitReason),
    /// An operator has paused the group.
    Paused,
    /// No member takes events.
    NoMember,
    /// The group emits faster than its credential may publish.
    PublishRate,
    /// The leader has not read the event, because too many events of the group are unsettled.
    ReadingLimit,
    /// An outcome or a change of the key is not committed yet.
    Commit,
    /// A handler of the key may still run at a client that has [claimed](tidings_types::claim) its event.
    Claim,
}
