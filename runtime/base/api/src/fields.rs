//! Conventions that the fields of all requests follow.
//!
//! Generated clients send `null`, an empty collection or nothing for a field that was never set, so all three must mean
//! the same. Clearing something takes its own field, and so does a JSON `null` that differs from "no value".

use serde::{Deserialize, Deserializer, Serialize};

/// The body of a command without parameters. It is required as CSRF protection, because cross-site pages cannot send
/// JSON.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct Empty {}

/// A response that has no fields yet.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct EmptyResult {}

/// The query of a command that supports a dry run.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct DryRunQuery {
    /// Validates the request without changing anything.
    #[serde(default)]
    pub dry_run: bool,
}

/// For `deserialize_with` on an optional field of a body: many clients write `null` for "not set".
pub(crate) fn null_as_default<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(
    from: D,
) -> Result<T, D::Error> {
    Option::deserialize(from).map(Option::unwrap_or_default)
}

/// For `deserialize_with` on an optional list: many clients write `[]` for "not set".
pub(crate) fn empty_as_none<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    from: D,
) -> Result<Option<Vec<T>>, D::Error> {
    Ok(Option::<Vec<T>>::deserialize(from)?.filter(|items| !items.is_empty()))
}

/// For `skip_serializing_if` on a flag.
pub(crate) const fn is_false(flag: &bool) -> bool {
    !*flag
}

/// For `deserialize_with` on a response field in which `null` is a value. Never use it in a request.
pub(crate) fn present<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    from: D,
) -> Result<Option<T>, D::Error> {
    T::deserialize(from).map(Some)
}
