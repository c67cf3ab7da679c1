//! The services that keep asking this node for events which their credentials do not allow.
//!
//! Such a client gets no instance that could report its trouble, so the node that refuses it does that.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use tidings_types::name::{CredentialName, GroupName};
use tokio::time::Instant;

/// For how long a refusal is reported. The libraries ask again much sooner.
const SHOWN_FOR: Duration = Duration::from_secs(5);

/// A service that a credential may not run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RefusedService {
    pub credential: CredentialName,
    pub group: GroupName,
    pub reason: String,
}

/// The latest refusal of each credential, with its time. So no client can make it grow.
#[derive(Debug, Default)]
pub struct RefusedServices(Mutex<BTreeMap<CredentialName, (RefusedService, Instant)>>);

impl RefusedServices {
    /// Makes a refusal a problem of this node for a few seconds.
    pub fn note(&self, refused: RefusedService) {
        self.0.lock().insert(refused.credential.clone(), (refused, Instant::now()));
    }

    pub(crate) fn recent(&self) -> Vec<RefusedService> {
        let mut refusals = self.0.lock();
        refusals.retain(|_, (_, at)| at.elapsed() < SHOWN_FOR);
        refusals.values().map(|(refused, _)| refused.clone()).collect()
    }
}
