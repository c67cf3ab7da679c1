//! The request for a workflow run's result, and its errors.

use serde::{Deserialize, Serialize};
use thiserror::Error;
use tidings_types::name::{CredentialName, GroupName};

/// Asks for a run's status and result.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RunQuery {
    pub group: GroupName,
    pub key: String,
    /// The start event's ID.
    pub id: String,
    /// How long to wait for the run to finish.
    pub wait_ms: u64,
    /// The caller's credential. `None` may read every run.
    pub by: Option<CredentialName>,
}

/// Why a workflow run's status cannot be read.
#[derive(Clone, Debug, PartialEq, Eq, Error, Serialize, Deserialize)]
#[non_exhaustive]
pub enum RunLookupError {
    /// Neither the run nor its unhandled start event exists.
    #[error(
        "service {service} has no run {id:?} for key {key:?}; it never started, was skipped, or is no longer kept"
    )]
    NotFound {
        /// The service's name.
        service: String,
        /// The run's key.
        key: String,
        /// The run's ID.
        id: String,
    },
    /// The credential has not started the run, and cannot run the service.
    #[error(
        "credential {credential} has not started this run of service {service}; only a run's caller and the service's operators can read it"
    )]
    Forbidden {
        /// The credential's name.
        credential: String,
        /// The service's name.
        service: String,
    },
    /// The leader or the key's cell did not answer, or a disk cannot be read. Try again.
    #[error("the run cannot be read now: {reason}")]
    Unavailable {
        /// The cause.
        reason: String,
    },
}

impl RunLookupError {
    #[doc(hidden)]
    pub fn unavailable(error: impl ToString) -> Self {
        Self::Unavailable { reason: error.to_string() }
    }
}
