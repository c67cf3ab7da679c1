//! Errors of requests to a node, except the errors of publishing.

use std::time::Duration;

use thiserror::Error;
use tidings_types::effect::Refused;
use tidings_types::retry::RetryClass;
use tokio::task::JoinError;

/// The node did not reply to a request.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum CallError {
    /// The node has stopped.
    #[error("node has stopped")]
    Stopped,
    /// The node received the request and did not reply in time.
    #[error("node did not reply within {waited_max:?}")]
    NoAnswer { waited_max: Duration },
}

impl CallError {
    /// Whether and how the caller may retry.
    pub const fn retry(&self) -> RetryClass {
        match self {
            Self::Stopped => RetryClass::AfterRefresh,
            Self::NoAnswer { .. } => RetryClass::Unknown,
        }
    }
}

/// A command was not applied, or its outcome is unknown.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum CommandError {
    /// The state machine refused the command.
    #[error(transparent)]
    Refused(#[from] Refused),
    /// The node did not reply.
    #[error(transparent)]
    Call(#[from] CallError),
    /// The command was never proposed, so nothing was changed.
    #[error(
        "no leader, or the leader is busy, or a node is out of disk space; nothing was changed"
    )]
    NotProposed,
    /// Leadership changed while the command was in flight.
    #[error("leadership changed before the reply; the command may or may not have been applied")]
    Unknown,
}

impl CommandError {
    /// Whether and how the caller may retry.
    pub const fn retry(&self) -> RetryClass {
        match self {
            Self::Refused(refused) => refused.retry(),
            Self::Call(call) => call.retry(),
            Self::NotProposed => RetryClass::SameRequest,
            Self::Unknown => RetryClass::Unknown,
        }
    }
}

/// Events cannot be read.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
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
    #[error("topic {name} is stored at {url}: use the tools of that broker")]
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
