//! The queries with which `tidings backup` copies a cluster.

use serde::{Deserialize, Serialize};

/// The commit mark of the state in an earlier backup.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct ExportStateQuery {
    pub index: Option<u64>,
    pub timeline: Option<u64>,
}

/// A range of offsets, excluding `end`, in the topic with this number.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct ExportEventsQuery {
    pub cluster: String,
    pub topic: u32,
    pub from: u64,
    pub end: u64,
}

/// A page of the store.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct ExportRowsQuery {
    pub cluster: String,
    /// The first key, in base64url without padding.
    #[serde(default)]
    pub start: String,
}

/// A range of log indexes, including `last`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct ExportEntriesQuery {
    pub cluster: String,
    pub first: u64,
    pub last: u64,
}
