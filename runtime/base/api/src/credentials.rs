//! Credentials: the role, services and topics of a service or a person.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::num::{NonZeroU32, NonZeroU64};

use serde::{Deserialize, Serialize};
use tidings_types::credential::{Permissions, Role, TopicPattern};
use tidings_types::name::{CredentialName, GroupName};

use crate::fields::{is_false, null_as_default};
use crate::open_enum::open_enum;

/// A credential, without its secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct CredentialInfo {
    pub name: String,
    /// What the credential allows. In JSON, the fields `consume`, `publish`, `own`, `publish_rate` and `role`.
    #[serde(flatten)]
    #[cfg_attr(feature = "openapi", schema(value_type = NewPermissions))]
    pub permissions: PermissionsInfo,
    /// When its latest secret was issued, RFC 3339.
    pub issued_at: String,
    /// When it expires, RFC 3339. `None` if it never expires.
    pub expires_at: Option<String>,
    /// When the secret replaced by the last rotation expires, RFC 3339. `None` if that secret is not valid.
    pub old_secret_expires_at: Option<String>,
    /// The number of open instances that use it, including lost instances.
    pub instances: u64,
}

/// [`Permissions`] in a response. A newer node may know more roles.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PermissionsInfo {
    pub consume: BTreeMap<GroupName, BTreeSet<TopicPattern>>,
    pub publish: BTreeSet<TopicPattern>,
    pub own: BTreeSet<TopicPattern>,
    pub publish_rate: Option<NonZeroU32>,
    pub role: CredentialRole,
}

open_enum! {
    /// The role of a credential in a response.
    pub enum CredentialRole {
        Service = "service",
        Metrics = "metrics",
        Viewer = "viewer",
        Reader = "reader",
        Team = "team",
        Admin = "admin",
    }
}

impl From<Role> for CredentialRole {
    fn from(role: Role) -> Self {
        match role {
            Role::Service => Self::Service,
            Role::Metrics => Self::Metrics,
            Role::Viewer => Self::Viewer,
            Role::Reader => Self::Reader,
            Role::Team => Self::Team,
            Role::Admin => Self::Admin,
        }
    }
}

/// The sender of a request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct CallerInfo {
    /// The credential's name. `None` for the node token, or if the node requires no token.
    pub name: Option<String>,
    /// When the credential expires, RFC 3339. `None` if it never expires.
    pub expires_at: Option<String>,
    #[serde(flatten)]
    #[cfg_attr(feature = "openapi", schema(value_type = NewPermissions))]
    pub permissions: PermissionsInfo,
}

/// A credential with its new secret. The cluster does not store the secret, so it is shown only once.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct IssuedCredential {
    #[serde(flatten)]
    pub credential: CredentialInfo,
    /// The secret: `tidings:NAME:` and 64 hexadecimal digits. It must not be logged.
    pub secret: String,
}

impl fmt::Debug for IssuedCredential {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let credential = &self.credential;
        f.debug_struct("IssuedCredential").field("credential", credential).finish_non_exhaustive()
    }
}

/// A credential to create.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct NewCredential {
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub name: CredentialName,
    /// The services that it may run, each with the topics that it may read. A topic is a name, or a prefix that ends in
    /// `*`.
    #[serde(default, deserialize_with = "null_as_default")]
    #[cfg_attr(feature = "openapi", schema(value_type = BTreeMap<String, Vec<String>>))]
    pub consume: BTreeMap<GroupName, BTreeSet<TopicPattern>>,
    /// The topics to which it may publish or emit.
    #[serde(default, deserialize_with = "null_as_default")]
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<String>))]
    pub publish: BTreeSet<TopicPattern>,
    /// The topics that it owns. It may publish to them, and with the role `team` also read, change and remove them.
    #[serde(default, deserialize_with = "null_as_default")]
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<String>))]
    pub own: BTreeSet<TopicPattern>,
    /// How many events per second it may publish and emit across the cluster. `None` means unlimited.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u64>, minimum = 1, maximum = 4294967295_u32))]
    pub publish_rate: Option<NonZeroU32>,
    /// The credential's role: `service`, `metrics`, `viewer`, `reader`, `team` or `admin`. The default is `service`.
    #[serde(default, deserialize_with = "null_as_default")]
    #[cfg_attr(feature = "openapi", schema(value_type = String, examples("viewer")))]
    pub role: Role,
    /// How long it is valid from now, and after each rotation. `None` means until it is revoked.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u64>, minimum = 1))]
    pub expires_in_ms: Option<NonZeroU64>,
}

/// A credential's replacement permissions. `consume` and `publish` are required, so that a request cannot revoke
/// permissions by omitting them.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct NewPermissions {
    /// The services that it may run, each with the topics that it may read. A topic is a name, or a prefix that ends in
    /// `*`.
    #[cfg_attr(feature = "openapi", schema(value_type = BTreeMap<String, Vec<String>>))]
    pub consume: BTreeMap<GroupName, BTreeSet<TopicPattern>>,
    /// The topics to which it may publish or emit.
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<String>))]
    pub publish: BTreeSet<TopicPattern>,
    /// The topics that it owns. It may publish to them, and with the role `team` also read, change and remove them.
    #[serde(default, deserialize_with = "null_as_default")]
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<String>))]
    pub own: BTreeSet<TopicPattern>,
    /// How many events per second it may publish and emit across the cluster. `None` means unlimited.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u64>, minimum = 1, maximum = 4294967295_u32))]
    pub publish_rate: Option<NonZeroU32>,
    /// The credential's role: `service`, `metrics`, `viewer`, `reader`, `team` or `admin`. The default is `service`.
    #[serde(default, deserialize_with = "null_as_default")]
    #[cfg_attr(feature = "openapi", schema(value_type = String, examples("viewer")))]
    pub role: Role,
}

/// Options for rotating a secret.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct RotateRequest {
    /// How long the replaced secret stays valid.
    pub keep_old_ms: u64,
}

/// A credential's new expiry.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct NewExpiry {
    /// How long it is valid from now, and after each rotation.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u64>, minimum = 1))]
    pub expires_in_ms: Option<NonZeroU64>,
    /// Instead of `expires_in_ms`: keeps the credential valid until it is revoked. One of the two is required.
    #[serde(default, deserialize_with = "null_as_default", skip_serializing_if = "is_false")]
    pub cancel_expiry: bool,
}

impl NewCredential {
    /// A credential that does not expire.
    pub fn new(name: &CredentialName, permissions: &Permissions) -> Self {
        let Permissions { consume, publish, own, publish_rate, role } = permissions.clone();
        Self { name: name.clone(), consume, publish, own, publish_rate, role, expires_in_ms: None }
    }
}

impl From<Permissions> for NewPermissions {
    fn from(Permissions { consume, publish, own, publish_rate, role }: Permissions) -> Self {
        Self { consume, publish, own, publish_rate, role }
    }
}

impl From<Permissions> for PermissionsInfo {
    fn from(Permissions { consume, publish, own, publish_rate, role }: Permissions) -> Self {
        Self { consume, publish, own, publish_rate, role: role.into() }
    }
}

impl PermissionsInfo {
    /// The permissions, or `None` if this version does not know the role.
    pub fn parse(self) -> Option<Permissions> {
        let Self { consume, publish, own, publish_rate, role } = self;
        Some(Permissions { consume, publish, own, publish_rate, role: role.as_str().parse().ok()? })
    }
}
