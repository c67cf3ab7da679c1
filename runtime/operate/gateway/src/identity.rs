//! The name and the role that access control has established for a request, and the data that they may read.

use axum::http::Extensions;
use serde::{Deserialize, Serialize};
use tidings_types::credential::{Permissions, Role};
use tidings_types::name::{CredentialName, GroupName, TopicName};

use crate::error_codes;
use crate::problem::Problem;

/// The default may read nothing, so a request that has lost its identity reveals nothing.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Identity {
    /// `None` without a credential.
    pub(crate) name: Option<CredentialName>,
    pub(crate) permissions: Permissions,
}

impl Identity {
    /// Whoever has the token of the nodes, or needs none.
    pub(crate) fn of_token() -> Self {
        Self { name: None, permissions: Permissions { role: Role::Admin, ..Default::default() } }
    }

    pub(crate) fn of(extensions: &Extensions) -> Self {
        extensions.get().cloned().unwrap_or_default()
    }

    pub(crate) const fn role(&self) -> Role {
        self.permissions.role
    }

    pub(crate) const fn can_read_all(&self) -> bool {
        matches!(self.role(), Role::Reader | Role::Admin)
    }

    /// Whether it may read the payloads and headers in a topic.
    pub(crate) fn can_read_topic(&self, topic: &str) -> bool {
        let is_own = || TopicName::new(topic).is_ok_and(|it| self.permissions.may_use(&it));
        self.can_read_all() || self.role() == Role::Team && is_own()
    }

    /// Whether it may read the error texts of a group.
    pub(crate) fn can_read_group(&self, group: &str) -> bool {
        self.can_read_all() || GroupName::new(group).is_ok_and(|it| self.permissions.may_join(&it))
    }

    /// A refusal that says what the caller has, and what the request needs.
    pub(crate) fn refusal(&self, needed: &str) -> Problem {
        let (name, role) = (self.name.as_ref().map_or("", CredentialName::as_str), self.role());
        let detail =
            format!("credential {name} has the role {role}, but this request needs {needed}");
        Problem::new(error_codes::FORBIDDEN, detail)
    }
}
