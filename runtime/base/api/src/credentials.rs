//! Credentials: the groups and topics that a service may use.

use std::fmt;

use serde::{Deserialize, Serialize};
use tidings_types::credential::Permissions;

/// A credential, without its secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CredentialInfo {
    pub name: String,
    /// In JSON, the fields `consume`, `publish` and `publish_rate`.
    #[serde(flatten)]
    pub permissions: Permissions,
    /// When its newest secret was made, RFC 3339.
    pub issued_at: String,
    /// Until when the secret from before the last rotation is valid, RFC 3339. `None` if it is not valid.
    pub old_secret_expires_at: Option<String>,
    /// The number of open instances that use it, including lost instances.
    pub instances: u64,
}

/// A credential with its new secret. The cluster does not store the secret, so it is shown only once.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IssuedCredential {
    #[serde(flatten)]
    pub credential: CredentialInfo,
    /// `tidings:NAME:` and 64 hexadecimal digits. It must not be logged.
    pub secret: String,
}

impl fmt::Debug for IssuedCredential {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let credential = &self.credential;
        f.debug_struct("IssuedCredential").field("credential", credential).finish_non_exhaustive()
    }
}
