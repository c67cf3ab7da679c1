//! The quotas of the credentials that call this node over HTTP, and the end of these credentials.

use std::sync::Arc;

use tidings_actors::error::{CallError, CommandError};
use tidings_link::instances::Secret;
use tidings_state_machine::Credentials;
use tidings_types::credential::{Credential, Expiry};
use tidings_types::leader_request::LeaderRequest;
use tidings_types::name::{CredentialName, GroupName, TopicName};
use tokio::sync::watch;

use crate::credentials::quotas::Quotas;
use crate::credentials::turns::Turns;
use crate::handle::NodeHandle;

impl NodeHandle {
    /// The parts of this node's resources that credentials hold.
    pub fn quotas(&self) -> &Quotas {
        &self.parts.quotas
    }

    /// The queue for work whose cost a caller controls.
    pub fn turns(&self) -> &Turns {
        &self.parts.turns
    }

    /// The credential of a secret that is valid as far as this node knows. Does not wait.
    pub fn authenticate(&self, secret: &Secret) -> Option<Arc<Credential>> {
        self.parts.credentials.authenticate(secret, self.wall_ms())
    }

    /// The credential with this name, as far as this node knows it. Does not wait.
    pub fn credential_named(&self, name: &CredentialName) -> Option<Arc<Credential>> {
        self.parts.credentials.get(name)
    }

    /// The expiry of the credential whose newest secret this is, also if it has passed. Does not wait.
    pub fn expiry_of(&self, secret: &Secret) -> Option<Expiry> {
        let credential = self.parts.credentials.get(secret.name())?;
        credential.expiry.filter(|_| secret.matches(&credential.verifier))
    }

    /// The credentials as this node knows them, for a caller that waits for their changes.
    pub fn watch_credentials(&self) -> watch::Receiver<Arc<Credentials>> {
        self.parts.credentials.subscribe()
    }

    /// The topics that a group reads, as far as this node knows. It asks the PubSub actor only after a change.
    ///
    /// # Errors
    /// If the node has stopped or does not answer.
    pub async fn topics_of_group(&self, group: &GroupName) -> Result<Arc<[TopicName]>, CallError> {
        if let Some(topics) = self.parts.group_topics.get(group) {
            return Ok(topics);
        }
        let cache = Arc::clone(&self.parts.group_topics);
        let group = group.clone();
        self.read_state(move |state| cache.read(group, state)).await
    }

    /// Resolves once this node knows that a secret is revoked or has expired.
    pub async fn revoked(&self, secret: &Secret) {
        self.parts.credentials.revoked(secret, &**self.clock()).await;
    }

    /// Counts events towards the publish rate of a credential, before they are stored. It asks the leader only if
    /// the credential has a rate.
    ///
    /// # Errors
    /// [`CommandError::Refused`] if published events exceed the rate. Other errors if no leader has answered.
    pub async fn count_published(
        &self,
        credential: &CredentialName,
        n_events: usize,
    ) -> Result<(), CommandError> {
        let rate =
            self.parts.credentials.get(credential).and_then(|it| it.permissions.publish_rate);
        if rate.is_none() || n_events == 0 {
            return Ok(());
        }
        let credential = credential.clone();
        let n_events = n_events.try_into().unwrap_or(u32::MAX);
        self.pubsub().run(LeaderRequest::CountPublished { credential, n_events }).await.map(drop)
    }
}
