//! Errors of requests to a process, except the errors of publishing.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use thiserror::Error;
use tidings_types::effect::Refused;
use tidings_types::retry::RetryClass;

/// The node did not reply to a request.
#[derive(Clone, Debug, PartialEq, Eq, Error, Serialize, Deserialize)]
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
#[derive(Clone, Debug, PartialEq, Eq, Error, Serialize, Deserialize)]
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

/// Why a schema was not registered.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum SchemaError {
    /// A handler would lose the value of an optional field. The text names the field and the remedies.
    #[error("{0}")]
    RenamedField(String),
    #[error(transparent)]
    Command(#[from] CommandError),
}

/// A service that needs the log was started in an instance.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("only a node can run this service, because an instance has no log")]
pub struct NoNode;

/// Why a service has not joined its group.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum JoinFailure {
    #[error(transparent)]
    Command(#[from] CommandError),
    #[error(transparent)]
    NoNode(#[from] NoNode),
    #[error(transparent)]
    Schema(#[from] SchemaError),
}

impl JoinFailure {
    /// Whether it lasts until an operator acts.
    pub(crate) const fn is_refusal(&self) -> bool {
        matches!(
            self,
            Self::Command(CommandError::Refused(_))
                | Self::NoNode(_)
                | Self::Schema(SchemaError::RenamedField(_))
        )
    }
}
