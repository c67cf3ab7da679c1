//! Why publishing fails, and whether trying again helps.

use thiserror::Error;
use tidings_actors::error::CommandError;
use tidings_actors::status::condition::Condition;
use tidings_core::error::PublishError as NodeError;
use tidings_types::effect::Refused;
use tidings_types::name::BadName;
use tidings_types::retry::RetryClass;

use crate::codec::EncodeError;
use crate::event::EventId;

/// Why publishing failed. [`PublishError::retry`] tells whether the event may have been stored.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum PublishError {
    /// The event cannot be encoded, or would not arrive as it was sent. It is not stored.
    #[error("event of type {event_type}: {source}")]
    Encode {
        /// Type of the event.
        event_type: &'static str,
        /// The codec's error.
        source: EncodeError,
    },
    /// The event type's topic name is invalid.
    #[error("topic {topic:?} of type {event_type}: {source}")]
    TopicName {
        /// Type of the event.
        event_type: String,
        /// The invalid name.
        topic: String,
        /// Why it is invalid.
        source: BadName,
    },
    /// The topic did not exist and could not be created, or this instance's credential does not allow
    /// it. The event is not stored.
    #[error("topic {topic} cannot be used: {source}")]
    Topic {
        /// Name of the topic.
        topic: String,
        /// Why creating it failed.
        source: CommandError,
    },
    /// The event type renames an optional field, so a handler would lose its value. The event is not stored.
    #[error("{reason}")]
    RenamedField {
        /// Both names, the service that reads the field, and the remedies.
        reason: String,
    },
    /// An event with another type or key has recently used this [ID](crate::event::Event::with_id). Nothing is stored,
    /// including the other events of a batch.
    #[error(
        "the ID \"{id}\" is in use by an event with another type or key; give each event its own ID; nothing was stored"
    )]
    IdInUse {
        /// The reused ID.
        id: EventId,
    },
    /// The node did not confirm the event.
    #[error(transparent)]
    Node(#[from] NodeError),
    /// The publish got no confirmation, and a node knows why commits have stalled.
    #[error("{error}. {explanation}")]
    Stall {
        /// What happened to the event.
        error: Box<PublishError>,
        /// The cause and the remedy, in full sentences for an operator.
        explanation: String,
    },
}

impl PublishError {
    /// Whether and how the caller may retry. The event may have been stored only if this is [`RetryClass::Unknown`].
    pub fn retry(&self) -> RetryClass {
        match self {
            Self::Encode { .. }
            | Self::TopicName { .. }
            | Self::RenamedField { .. }
            | Self::IdInUse { .. } => RetryClass::Never,
            Self::Topic {
                source:
                    CommandError::Refused(
                        Refused::TooManyTopics | Refused::QuotaExceeded(_) | Refused::Forbidden(_),
                    ),
                ..
            } => RetryClass::Never,
            // The topic may exist now, but the event is not stored, and creating a topic is
            // idempotent.
            Self::Topic { .. } => RetryClass::SameRequest,
            Self::Node(error) => error.retry(),
            Self::Stall { error, .. } => error.retry(),
        }
    }

    /// The error of publishing the events with these IDs.
    pub(crate) fn of_events(error: NodeError, ids: &[EventId], condition: &Condition) -> Self {
        if let NodeError::IdInUse { idx } = error
            && let Some(id) = ids.get(idx)
        {
            return Self::IdInUse { id: id.clone() };
        }
        Self::explained(error, condition)
    }

    /// Adds the cause to the error of a publish that has waited in vain, if this process knows of a stall.
    pub(crate) fn explained(error: impl Into<Self>, condition: &Condition) -> Self {
        let error = error.into();
        let has_waited = matches!(
            error,
            Self::Node(NodeError::Unavailable | NodeError::Unknown)
                | Self::Topic { source: CommandError::NotProposed, .. }
        );
        match condition.stall() {
            Some(explanation) if has_waited => Self::Stall { error: Box::new(error), explanation },
            _ => error,
        }
    }
}
