//! The errors of reading events.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use thiserror::Error;
use tidings_actors::error::CallError;
use tidings_types::retry::RetryClass;
use tokio::task::JoinError;

/// Events cannot be read.
#[derive(Clone, Debug, PartialEq, Eq, Error, Serialize, Deserialize)]
pub enum ReadError {
    #[error("topic {name} does not exist")]
    NoSuchTopic { name: String },
    /// The events were purged.
    #[error("offset {from} of topic {name} is no longer retained; the first one is {start}")]
    BelowStart {
        name: String,
        /// The requested offset.
        from: u64,
        /// The first retained offset.
        start: u64,
    },
    /// Another broker stores the topic.
    #[error("topic {name} is stored at {url}: use that broker's tools")]
    AtBroker { name: String, url: String },
    /// The search for an event ran out of time, so the event may exist.
    #[error("the search for {what} is incomplete: it read only a part of the log within {limit:?}")]
    Incomplete { what: String, limit: Duration },
    /// The events are on disk, and the process has no file descriptor left to read them.
    #[error("no file descriptor is free to read old events")]
    OutOfDescriptors,
    /// Reading the log failed.
    #[error("log cannot be read: {reason}")]
    Log { reason: String },
    /// Reading the store failed.
    #[error("store cannot be read: {reason}")]
    Store { reason: String },
    /// The node did not reply.
    #[error(transparent)]
    Call(#[from] CallError),
}

impl From<JoinError> for ReadError {
    fn from(error: JoinError) -> Self {
        if error.is_cancelled() {
            CallError::Stopped.into()
        } else {
            Self::Log { reason: error.to_string() }
        }
    }
}

impl ReadError {
    /// Whether and how the caller may retry.
    pub const fn retry(&self) -> RetryClass {
        match self {
            Self::NoSuchTopic { .. } | Self::BelowStart { .. } => RetryClass::AfterRefresh,
            Self::AtBroker { .. } => RetryClass::Never,
            Self::Incomplete { .. } => RetryClass::Unknown,
            Self::OutOfDescriptors | Self::Log { .. } | Self::Store { .. } => {
                RetryClass::SameRequest
            }
            Self::Call(call) => call.retry(),
        }
    }
}
