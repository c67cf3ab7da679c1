//! Conventions that the fields of all requests follow.

use serde::{Deserialize, Deserializer, Serialize};

/// The body of a command without parameters. It is required, because pages of other sites cannot send JSON (CSRF).
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct Empty {}

/// The query of a command that can be tried out.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct DryRunQuery {
    /// Only checks, and changes nothing.
    #[serde(default)]
    pub dry_run: bool,
}

/// For `deserialize_with` on an optional field of a body: many clients write `null` for "not set".
pub(crate) fn null_as_default<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(
    from: D,
) -> Result<T, D::Error> {
    Option::deserialize(from).map(Option::unwrap_or_default)
}

/// For `deserialize_with` on `data`, where `null` is a payload and not an absent field.
pub(crate) fn present<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    from: D,
) -> Result<Option<T>, D::Error> {
    T::deserialize(from).map(Some)
}
