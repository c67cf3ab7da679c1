//! Publish errors, as the caller of a publish sees them.
//!
//! Each error tells whether the events can be stored. Only [`PublishError::Unknown`], and a
//! [`Refused`] of the same retry class, leave that open. All other errors prove that the events are
//! not stored.

use thiserror::Error;
use tidings_types::effect::Refused;
use tidings_types::event::BadEvent;
use tidings_types::limits::{NODE_ADMITTED_BYTES_MAX, PUBLISH_TIMEOUT, SECTION_BYTES_MAX};
use tidings_types::name::TopicName;
use tidings_types::quota::QuotaExceeded;
use tidings_types::retry::RetryClass;

use crate::stored::StoredBatch;

/// The result of a batch: the offsets of its events, or why they are not stored.
pub type BatchResult = Result<StoredBatch, PublishError>;

/// Why a publish failed.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum PublishError {
    /// The event is invalid.
    #[error(transparent)]
    BadEvent(#[from] BadEvent),
    /// The events of one request are stored all or none, so they must fit into one section.
    #[error("request of {n_bytes} bytes exceeds {SECTION_BYTES_MAX} bytes")]
    TooLarge {
        /// Size of the encoded events.
        n_bytes: usize,
    },
    /// There is no topic with this name.
    #[error("topic {name} does not exist")]
    NoSuchTopic { name: TopicName },
    /// The node holds as many events without a reply as it may, and the caller did not want to
    /// wait.
    #[error("node is busy: {NODE_ADMITTED_BYTES_MAX} bytes of events are waiting for the log")]
    Busy,
    /// The log cannot get its next segment: the disk is full, or the process has no free file
    /// descriptor. The events are not stored.
    #[error("disk full, or no file descriptor is free for the log")]
    StorageFull,
    /// The events were not accepted in time, usually because there is no leader. They are not
    /// stored.
    #[error(
        "event was not accepted within {PUBLISH_TIMEOUT:?}; `tidings status` shows whether the \
         cluster can commit"
    )]
    Unavailable,
    /// The node is stopping. The events are not stored.
    #[error("node is stopping")]
    Stopping,
    /// The events were sent, but there was no reply in time. They may or may not be stored.
    #[error("no reply within {PUBLISH_TIMEOUT:?}: the event may or may not be stored")]
    Unknown,
    /// An event has the ID of a recent or an earlier event, and another type or key. No event is stored.
    #[error("the ID is in use by an event with another type or key")]
    IdInUse {
        /// Index of the first such event among those that were published together.
        idx: usize,
    },
    /// The broker that stores the topic does not accept an event.
    #[error("broker rejected the event: {reason}")]
    RefusedByBroker {
        reason: String,
        /// Indexes of the refused events in their batch, in ascending order. All other events are
        /// stored.
        indexes: Vec<usize>,
    },
    /// The log refused the request.
    #[error(transparent)]
    Refused(#[from] Refused),
}

impl From<QuotaExceeded> for PublishError {
    fn from(exceeded: QuotaExceeded) -> Self {
        Self::Refused(exceeded.into())
    }
}

impl PublishError {
    /// Whether and how the caller can retry.
    pub const fn retry(&self) -> RetryClass {
        match self {
            Self::BadEvent(error) => error.retry(),
            Self::TooLarge { .. } | Self::IdInUse { .. } | Self::RefusedByBroker { .. } => {
                RetryClass::Never
            }
            Self::NoSuchTopic { .. } => RetryClass::AfterRefresh,
            Self::Busy | Self::StorageFull | Self::Unavailable | Self::Stopping => {
                RetryClass::SameRequest
            }
            Self::Unknown => RetryClass::Unknown,
            Self::Refused(refused) => refused.retry(),
        }
    }

    /// Stable code of the error, for documentation and scripts.
    pub const fn code(&self) -> &'static str {
        match self {
            Self::BadEvent(_) => "T0120",
            Self::TooLarge { .. } => "T0121",
            Self::NoSuchTopic { .. } | Self::Refused(Refused::NoSuchTopic { .. }) => "T0122",
            Self::Busy => "T0123",
            Self::StorageFull | Self::Refused(Refused::DiskFull) => "T0124",
            Self::Refused(Refused::DiskQuotaUsedUp { .. } | Refused::FullInCell { .. }) => "T0135",
            Self::Unavailable => "T0125",
            Self::Stopping => "T0126",
            Self::Unknown => "T0127",
            Self::IdInUse { .. } => "T0147",
            Self::Refused(Refused::QuotaExceeded(_) | Refused::TooManyOpenRequests) => "T0150",
            Self::RefusedByBroker { .. } | Self::Refused(_) => "T0128",
        }
    }
}

#[cfg(test)]
mod tests {
    use tidings_types::id::TopicId;

    use super::*;

    /// Scripts rely on the codes, and callers on the retry classes.
    #[test]
    fn codes_and_classes_are_stable() {
        let name = TopicName::new("users").unwrap();
        let by_id = Refused::NoSuchTopic { topic: TopicId::new(1) };
        let key_too_long = BadEvent::KeyTooLong { n_bytes: 2_000 };
        let expected = [
            (PublishError::from(key_too_long), "T0120", RetryClass::Never),
            (PublishError::TooLarge { n_bytes: 2 << 20 }, "T0121", RetryClass::Never),
            (PublishError::NoSuchTopic { name }, "T0122", RetryClass::AfterRefresh),
            (PublishError::from(by_id), "T0122", RetryClass::AfterRefresh),
            (PublishError::Busy, "T0123", RetryClass::SameRequest),
            (PublishError::StorageFull, "T0124", RetryClass::SameRequest),
            (PublishError::Unavailable, "T0125", RetryClass::SameRequest),
            (PublishError::Stopping, "T0126", RetryClass::SameRequest),
            (PublishError::Unknown, "T0127", RetryClass::Unknown),
            (PublishError::IdInUse { idx: 0 }, "T0147", RetryClass::Never),
            (PublishError::from(Refused::Malformed), "T0128", RetryClass::Never),
        ];
        for (error, code, retry) in expected {
            assert_eq!((error.code(), error.retry()), (code, retry), "{error}");
        }
    }
}
