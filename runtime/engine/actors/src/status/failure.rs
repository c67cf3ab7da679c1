//! The failures of a service that only a new process can end.

use std::time::Duration;

use thiserror::Error;
use tidings_types::limits::SERVICE_HANGS_AFTER;

/// Why a process must end with an error, so that its service manager starts it again. No event is lost.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum ServiceFailure {
    /// A worker or a task has kept crashing for as long as the author allows.
    #[error("{group} kept crashing for {limit:?}, which is its `escalate_after`: {reason}")]
    Escalated {
        /// The group of the service.
        group: String,
        /// The author's limit.
        limit: Duration,
        /// The child and its last error.
        reason: String,
    },
    /// The group of an instance was deleted while the instance was out of reach.
    #[error("the service {group} was deleted; the next start creates it again")]
    GroupDeleted {
        /// The group of the service.
        group: String,
    },
    /// The cluster has refused the node's settings for cells.
    #[error("{reason}")]
    WrongCell {
        /// The conflict, and how to end it.
        reason: String,
    },
    /// The service can run nothing, because handlers block their threads.
    #[error(
        "{group} hangs: its handlers block their threads {SERVICE_HANGS_AFTER:?} beyond their timeouts"
    )]
    Hangs {
        /// The group of the service.
        group: String,
    },
}

/// What a process does when one of its services [hangs](ServiceFailure::Hangs).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnHang {
    /// It asks its program to end. An instance does this.
    Fail,
    /// It leaves that decision to its liveness probe. A node does this, because it still stores events.
    Continue,
}
