//! Why publishing fails, and whether trying again helps.

use thiserror::Error;
use tidings_actors::error::CommandError;
use tidings_types::effect::Refused;
use tidings_types::name::BadName;
use tidings_types::retry::RetryClass;

use crate::codec::EncodeError;

/// Why publishing failed. [`PublishError::retry`] tells whether the event may have been stored.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum PublishError {
    /// The event cannot be encoded, or would not arrive as it was sent. It is not stored.
    #[error("event of type {event_type}: {source}")]
    Encode {
        /// Type of the event.
        event_type: &'static str,
        /// Error of the codec.
        source: EncodeError,
    },
    /// The topic name of the event type is invalid.
    #[error("topic {topic:?} of type {event_type}: {source}")]
    TopicName {
        /// Type of the event.
        event_type: String,
        /// The invalid name.
        topic: String,
        /// Why it is invalid.
        source: BadName,
    },
    /// The topic did not exist and could not be created, or the credential of this instance does not allow
    /// it. The event is not stored.
    #[error("topic {topic} cannot be used: {source}")]
    Topic {
        /// Name of the topic.
        topic: String,
        /// Why creating it failed.
        source: CommandError,
    },
    /// The node did not confirm the event.
    #[error(transparent)]
    Node(#[from] tidings_core::error::PublishError),
}

impl PublishError {
    /// Whether and how the caller may retry. Only with [`RetryClass::Unknown`] may the event have
    /// been stored.
    pub fn retry(&self) -> RetryClass {
        match self {
            Self::Encode { .. } | Self::TopicName { .. } => RetryClass::Never,
            Self::Topic {
                source:
                    CommandError::Refused(
                        Refused::TooManyTopics | Refused::ShareExceeded(_) | Refused::Forbidden(_),
                    ),
                ..
            } => RetryClass::Never,
            // The topic may exist now, but the event is not stored, and creating a topic is
            // idempotent.
            Self::Topic { .. } => RetryClass::SameRequest,
            Self::Node(error) => error.retry(),
        }
    }
}
