//! Why an event is not acked.

use std::fmt::Display;

use thiserror::Error;

pub(crate) type Result<T = ()> = std::result::Result<T, EngineError>;

/// What must happen to an event instead of an ack. Nothing is committed, and the text is for operators.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum EngineError {
    /// No run wants the event.
    #[error("{0}")]
    Skip(String),
    /// The event becomes a dead letter, and the key's runs go on.
    #[error("{0}")]
    DeadLetter(String),
    /// The attempt fails, and another version of the service may succeed.
    #[error("{0}")]
    Retry(String),
    /// The function has broken a rule, so the key waits for an operator.
    #[error("{0}")]
    Pause(String),
    /// The function does not fit its run, which waits for a deploy.
    #[error("{0}")]
    Diverged(String),
    /// The key waits for a version that can read its entries. The text may quote them.
    #[error("{0}")]
    Unreadable(String),
    /// A read has failed, so the event waits without using an attempt.
    #[error("{0}")]
    Unavailable(String),
}

pub(crate) fn unreadable(name: &str, reason: impl Display) -> EngineError {
    EngineError::Unreadable(format!("the workflow entry {name:?} cannot be read: {reason}"))
}
