//! The credentials as this node has applied them, for requests and leases that must end with a revocation.

use std::sync::Arc;
use std::time::Duration;

use tidings_actors::time::beat;
use tidings_link::instances::Secret;
use tidings_state_machine::{Credentials, StateMachine};
use tidings_types::credential::Credential;
use tidings_types::name::CredentialName;
use tidings_types::seam::Clock;
use tokio::sync::watch;

/// How often a secret is checked if it can expire. A single long sleep would miss a change of the clock.
const EXPIRY_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The credentials of the cluster, which can be read without asking the PubSub actor.
#[derive(Debug, Default)]
pub(crate) struct CredentialTable(watch::Sender<Arc<Credentials>>);

impl CredentialTable {
    /// Takes the credentials from the replicated state. This is cheap if nothing has changed.
    pub(crate) fn update(&self, state: &StateMachine) {
        let newest = state.access().shared_credentials();
        if !Arc::ptr_eq(&self.0.borrow(), newest) {
            self.0.send_replace(Arc::clone(newest));
        }
    }

    pub(crate) fn get(&self, name: &CredentialName) -> Option<Arc<Credential>> {
        self.0.borrow().get(name).cloned()
    }

    /// The credential of a secret that is valid at this wall time.
    pub(crate) fn authenticate(&self, secret: &Secret, wall_ms: u64) -> Option<Arc<Credential>> {
        self.get(secret.name()).filter(|it| it.verifiers(wall_ms).any(|key| secret.matches(&key)))
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<Arc<Credentials>> {
        self.0.subscribe()
    }

    /// Resolves once the secret is not valid.
    pub(crate) async fn revoked(&self, secret: &Secret, clock: &dyn Clock) {
        let mut changes = self.subscribe();
        while let Some(credential) = self.authenticate(secret, clock.wall_ms()) {
            let is_old = credential.previous.is_some_and(|it| secret.matches(&it.verifier));
            let expires = is_old || credential.expiry.is_some();
            tokio::select! {
                _ = changes.changed() => {}
                () = beat::wait(clock.now(), EXPIRY_CHECK_INTERVAL), if expires => {}
            }
        }
    }
}
