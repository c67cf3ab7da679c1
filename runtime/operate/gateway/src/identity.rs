//! The name and the role that access control has established for a request, and the data that they may read.

use axum::http::Extensions;
use serde::{Deserialize, Serialize};
use tidings_api::error_codes;
use tidings_types::credential::{Permissions, Role};
use tidings_types::name::{CredentialName, GroupName, TopicName};

use crate::problem::Problem;

/// Who a caller is, and what it may read. The default may read nothing, so a request that has lost its identity reveals
/// nothing.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Identity {
    /// The name of its credential; `None` without a credential.
    pub(crate) name: Option<CredentialName>,
    pub(crate) permissions: Permissions,
}

/// Proves that a caller may read the data for which its handler has asked. Only an [`Identity`] gives one.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Clearance(());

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
        let is_own = || TopicName::new(topic).is_ok_and(|it| self.permissions.may_read(&it));
        self.can_read_all() || self.role() == Role::Team && is_own()
    }

    /// Whether it may change a topic, and all that is in it.
    pub(crate) fn can_operate_topic(&self, topic: &TopicName) -> bool {
        self.role() == Role::Admin || self.role() == Role::Team && self.permissions.owns(topic)
    }

    /// Whether it may read the state and the error texts of a group.
    pub(crate) fn can_read_group(&self, group: &str) -> bool {
        self.can_read_all() || GroupName::new(group).is_ok_and(|it| self.permissions.may_join(&it))
    }

    /// The clearance for a backup, which has everything.
    pub(crate) fn clear_all(&self) -> Result<Clearance, Problem> {
        self.clear(self.role() == Role::Admin, || "the role admin".to_owned())
    }

    /// The clearance for the payloads and headers in a topic.
    pub(crate) fn clear_topic(&self, topic: &TopicName) -> Result<Clearance, Problem> {
        self.clear(self.can_read_topic(topic.as_str()), || {
            if topic.is_audit() {
                return "the role reader or admin".to_owned();
            }
            format!("the role reader or admin, or a team that owns or consumes the topic {topic}")
        })
    }

    /// The clearance for the state and the error texts of a group, and for the events that are delivered to it.
    pub(crate) fn clear_group(&self, group: &GroupName) -> Result<Clearance, Problem> {
        self.clear(self.can_read_all() || self.permissions.may_join(group), || {
            format!("the role reader or admin, or a credential with the service {group}")
        })
    }

    fn clear(&self, is_allowed: bool, needed: impl Fn() -> String) -> Result<Clearance, Problem> {
        if is_allowed { Ok(Clearance(())) } else { Err(self.refusal(&needed())) }
    }

    /// A refusal that says what the caller has, and what the request needs.
    pub(crate) fn refusal(&self, needed: &str) -> Problem {
        let name = self.name.as_ref().map_or("", CredentialName::as_str);
        let role = self.role();
        let detail =
            format!("credential {name} has the role {role}, but this request needs {needed}");
        Problem::new(error_codes::FORBIDDEN, detail)
    }
}
