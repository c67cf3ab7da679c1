//! The errors of lease requests, reports and steps.

use thiserror::Error;
use tidings_actors::error::CommandError;
use tidings_actors::service::steps::StepLogError;
use tidings_actors::status::condition::Condition;
use tidings_types::id::NodeId;
use tidings_types::name::{GroupName, TopicName};

/// The most lease requests of one client and group that wait at one node.
pub const WAITING_REQUESTS_MAX: usize = 256;

/// Why a request for a lease, or a report, has changed nothing.
#[derive(Clone, Debug, Error)]
pub enum LeaseError {
    #[error("topic {topic} does not exist")]
    NoSuchTopic { topic: TopicName },
    #[error(
        "a broker stores the topic {topic}; consume it with a client of that broker, or, for state and workflows, \
         write [cell] in place of [broker] (docs/operations/cells.md)"
    )]
    AtBroker { topic: TopicName },
    #[error("the name {group} belongs to a Rust service or a bridge; choose another name")]
    GroupOfService { group: GroupName },
    /// The request should be sent to the first of these nodes that answers.
    #[error("another node hosts the instance of this client")]
    HostedBy(Vec<NodeId>),
    #[error(
        "{WAITING_REQUESTS_MAX} requests for the service {group} are already waiting at this node"
    )]
    TooManyRequests { group: GroupName },
    #[error("this node is draining and leases no more events; ask another node")]
    Draining,
    #[error("this node's disk is slow, so it leases no events; ask another node")]
    DiskSlow,
    #[error(
        "the token is stale: its event already has an outcome, was cancelled, or has moved on after the lease ended; \
         stop its handler"
    )]
    Ended,
    #[error("the token is malformed; send it exactly as it was leased")]
    MalformedToken,
    #[error(
        "the tokens were leased by different clients or at different nodes; send one report per lease response"
    )]
    MixedTokens,
    #[error("the event is still being reclaimed; keep its handler running, and repeat the request")]
    Undecided,
    #[error(
        "no node has this client's plan; keep the handler running, send a lease request, and then repeat this request"
    )]
    NotConnected,
    #[error("{host}, which hosts this client, cannot be reached; repeat the request")]
    HostUnreachable { host: NodeId },
    #[error(transparent)]
    Command(#[from] CommandError),
    #[error(transparent)]
    Step(#[from] StepLogError),
}

impl LeaseError {
    /// Why a node in this condition leases no events. Its open leases go on.
    pub(super) fn of_node(condition: &Condition) -> Option<Self> {
        if condition.is_draining() {
            return Some(Self::Draining);
        }
        condition.is_disk_outlier().then_some(Self::DiskSlow)
    }
}
