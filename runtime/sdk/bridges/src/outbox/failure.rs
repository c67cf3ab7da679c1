//! The reasons for which a relay starts over.

use thiserror::Error;
use tidings_core::error::PublishError;
use tidings_node::error::CommandError;
use tidings_types::effect::Refused;

use crate::outbox::database::DatabaseError;

#[derive(Debug, Error)]
pub(super) enum Failure {
    #[error(transparent)]
    Database(#[from] DatabaseError),
    #[error("checking events: {0}")]
    Check(#[from] PublishError),
    #[error("storing events: {0}")]
    Store(#[from] CommandError),
    #[error("rows wait in the database for the topic {topic}: {cause}")]
    NoRoom { topic: String, cause: Refused },
}

impl Failure {
    /// Whether another relay has published the rows first.
    pub(super) const fn is_overtaken(&self) -> bool {
        matches!(self, Self::Store(CommandError::Refused(Refused::SourceMoved { .. })))
    }
}
