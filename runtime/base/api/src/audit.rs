//! The payload of the events in the audit topic.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::credentials::CredentialRole;

/// An operator's change or backup. It is recorded twice: before the attempt, and afterward with its status.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditRecord {
    /// The ID that both records of a request share.
    pub request: String,
    /// When the request arrived, RFC 3339.
    pub time: String,
    /// The credential's name. `None` for the node token, or if the node requires no token.
    pub by: Option<String>,
    pub role: CredentialRole,
    /// The node that received the request.
    pub node: String,
    /// The name of the route in words, such as `pause service`.
    pub action: String,
    /// The names in the path, or the name of a new topic or credential.
    pub target: String,
    /// The settings in the query and the body, without keys, payloads, state and free text.
    pub arguments: BTreeMap<String, Value>,
    /// The status of the response. `None` in the first record.
    pub status: Option<u16>,
}

impl AuditRecord {
    /// The type of its event.
    pub const fn kind(&self) -> &'static str {
        if self.status.is_some() {
            "tidings.audit.answered.v1"
        } else {
            "tidings.audit.requested.v1"
        }
    }

    /// The operator, for people. No credential can have the name that stands for the token.
    pub fn operator(&self) -> &str {
        self.by.as_deref().unwrap_or("(token)")
    }
}
