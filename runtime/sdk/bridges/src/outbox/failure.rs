//! The reasons for which a relay starts over.

use thiserror::Error;
use tidings_actors::error::CommandError;
use tidings_core::error::PublishError;
use tidings_types::codec::DecodeError;
use tidings_types::effect::Refused;
use tidings_types::name::CredentialName;

use crate::outbox::database::DatabaseError;

#[derive(Debug, Error)]
pub(super) enum Failure {
    #[error(transparent)]
    Database(#[from] DatabaseError),
    #[error("checking events: {0}")]
    Check(#[from] PublishError),
    #[error("storing events: {0}")]
    Store(#[from] CommandError),
    #[error("the stored progress: {0}")]
    Progress(#[from] DecodeError),
    #[error(
        "rows wait in the database, because the credential {0} of `publish_as` does not exist or has expired"
    )]
    NoCredential(CredentialName),
}

impl Failure {
    /// Whether another relay has published the rows first.
    pub(super) const fn is_overtaken(&self) -> bool {
        matches!(self, Self::Store(CommandError::Refused(Refused::SourceMoved { .. })))
    }
}
