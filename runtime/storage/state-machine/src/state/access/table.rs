//! The records of credentials, and of the service instances that have opened with them.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tidings_types::credential::Credential;
use tidings_types::id::{Incarnation, InstanceNonce};
use tidings_types::layout::command::InstanceHost;
use tidings_types::name::CredentialName;

/// All credentials. Each is shared between clones until it changes.
pub type Credentials = BTreeMap<CredentialName, Arc<Credential>>;

/// An instance that is open.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Instance {
    pub incarnation: Incarnation,
    /// The credential with which it has opened. `None` for a client over HTTP that has the rights of an operator.
    pub credential: Option<CredentialName>,
    /// The secret which proves that a connection comes from this instance. It must not be shown.
    pub nonce: InstanceNonce,
    /// The node that runs the instance for a client. `None` if the instance is a process of its own.
    pub host: Option<InstanceHost>,
}
