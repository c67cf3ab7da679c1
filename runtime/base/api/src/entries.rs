//! The entries in the maps of a key: their changes by an ack, and their pages.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use tidings_types::layout::entries::{MapEntry, Revision};
use tidings_types::layout::row::MapTotals;

use crate::fields::{empty_as_none, null_as_default, present};

/// Changes to one of the key's maps.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct MapChangeRequest {
    /// Whether the map is emptied first.
    #[serde(default, deserialize_with = "null_as_default")]
    pub clear: bool,
    /// The new values' type version. The default is 1.
    pub version: Option<u32>,
    /// The new values by name. Each is any JSON of at most 256 KiB, including `null`.
    #[serde(default, deserialize_with = "null_as_default")]
    #[cfg_attr(feature = "openapi", schema(value_type = BTreeMap<String, serde_json::Value>))]
    pub set: BTreeMap<String, Box<RawValue>>,
    /// The entries to set to the JSON value `null`, for clients that omit nulls from `set`.
    #[serde(default, deserialize_with = "null_as_default", skip_serializing_if = "Vec::is_empty")]
    pub set_null: Vec<String>,
    /// The names of the entries to remove. None of them may be in `set` or `set_null`.
    #[serde(default, deserialize_with = "null_as_default")]
    pub remove: Vec<String>,
}

/// Selects entries in one of a key's maps, by `names` or else by range. Names sort by their UTF-8 bytes.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct EntriesRequest {
    pub key: String,
    pub map: String,
    /// Up to 1,000 names. The page returns the entries that exist, in this order. An empty list counts as absent.
    #[serde(default, deserialize_with = "empty_as_none")]
    pub names: Option<Vec<String>>,
    /// The start of the range, inclusive.
    pub from: Option<String>,
    /// The end of the range, exclusive.
    pub to: Option<String>,
    /// Only names with this prefix.
    pub prefix: Option<String>,
    /// Whether to return names in descending order.
    #[serde(default, deserialize_with = "null_as_default")]
    pub reverse: bool,
    /// The maximum number of entries to return from a range. The default is 100.
    #[cfg_attr(feature = "openapi", schema(maximum = 1000))]
    pub limit: Option<usize>,
    /// For a handler: the `revision` that came with its event. Returns 409 if the entries have changed since.
    pub revision: Option<String>,
    /// With `revision`: how many acks with `maps`, `history` or `delete_state` the client has made for this key since
    /// that revision. The page may reflect any prefix of those acks, so the client applies all of them on top of it.
    #[serde(default, deserialize_with = "null_as_default")]
    pub changes: u32,
    /// Whether to also return the key's state, from the same snapshot as the entries.
    #[serde(default, deserialize_with = "null_as_default")]
    pub with_state: bool,
}

/// A page of entries, all from one snapshot.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct EntryPage {
    pub entries: Vec<EntryInfo>,
    /// Whether more entries match after the last one.
    pub more: bool,
    /// The total number of entries in the map.
    pub count: u64,
    /// `None` if the key has no entries.
    pub revision: Option<String>,
    /// Absent without `with_state`, and if the key has no state.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub state: Option<StateValueInfo>,
}

/// An entry of a map.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct EntryInfo {
    pub name: String,
    /// The version of the value's type.
    pub version: u32,
    /// The value as it is stored. Absent if it is not JSON, which only a faulty service instance stores.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<serde_json::Value>))]
    pub value: Option<Box<RawValue>>,
}

/// A key's state and its type version.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct StateValueInfo {
    pub version: u32,
    /// The state as it is stored. Absent if it is not JSON, which only a faulty service instance stores.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<serde_json::Value>))]
    pub value: Option<Box<RawValue>>,
}

/// One of a key's non-empty maps.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MapInfo {
    pub name: String,
    /// The number of entries.
    pub entries: u64,
    /// The size of these entries.
    pub bytes: u64,
}

impl EntryInfo {
    /// Describes a stored entry.
    pub fn new(name: String, entry: &MapEntry) -> Self {
        Self { name, version: entry.version, value: serde_json::from_slice(&entry.json).ok() }
    }
}

impl From<MapTotals> for MapInfo {
    fn from(MapTotals { name, n_entries, n_bytes }: MapTotals) -> Self {
        Self { name, entries: n_entries, bytes: n_bytes }
    }
}

/// The text of a revision. Clients only send it back.
pub fn revision_text(Revision { number, digest }: Revision) -> String {
    format!("{number:016x}{digest:016x}")
}

/// The reverse of [`revision_text`]; `None` for any other text.
pub fn parse_revision(text: &str) -> Option<Revision> {
    let both = u128::from_str_radix(text, 16).ok()?;
    let revision = Revision { number: (both >> 64) as u64, digest: both as u64 };
    (revision_text(revision) == text).then_some(revision)
}
