//! The failures of a bridge that reads.

use thiserror::Error;
use tidings_actors::error::CommandError;
use tidings_core::error::PublishError;
use tidings_node::error::ReadError;
use tidings_types::codec::DecodeError;
use tidings_types::offset::Offset;

use crate::backoff::{Backoff, wall_ms};
use crate::broker::{Bridge, BrokerError};
use crate::inbound::keys::HeldMessage;

/// Why copying was interrupted.
#[derive(Debug, Error)]
pub(crate) enum Failure {
    #[error(transparent)]
    Broker(#[from] BrokerError),
    /// The schema registry cannot be used now.
    #[error("{0}")]
    Registry(String),
    #[error("topic: {0}")]
    Topic(#[from] CommandError),
    #[error("storing events: {0}")]
    Publish(#[from] PublishError),
    #[error("the stored positions: {0}")]
    SourceOffsets(#[from] DecodeError),
    #[error("the broker has replaced messages that were read")]
    Rewound,
    #[error("reading reports: {0}")]
    Reports(#[from] ReadError),
    #[error("the report at offset {0} is not stored completely yet; try again later")]
    UnfinishedReport(Offset),
    #[error(transparent)]
    Key(Box<HeldMessage>),
}

/// Reports a failure, and waits before the next attempt.
pub(crate) async fn interrupted(bridge: &Bridge, failure: &Failure, backoff: &mut Backoff) {
    bridge.status.failed(&failure.to_string(), wall_ms());
    backoff.wait().await;
}
