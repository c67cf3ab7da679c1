//! The history of a key, and the updates for its watchers.

use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use tidings_types::layout::entries::MapEntry;
use tidings_types::layout::history::{Change, HistoryHead};
use tidings_types::watch::{News, Update, WatchPosition};

use crate::entries::StateValueInfo;
use crate::fields::{is_false, null_as_default, present};
use crate::open_enum::open_enum;
use crate::text::time_text;

/// Changes to append to the key's history.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct AppendRequest {
    /// The changes in their order. Each is any JSON of at most 128 KiB.
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<serde_json::Value>))]
    pub changes: Vec<Box<RawValue>>,
    /// The version of their type. The default is 1.
    pub version: Option<u32>,
    /// How many of the newest changes the history keeps. The default is all.
    #[cfg_attr(feature = "openapi", schema(minimum = 1))]
    pub keep: Option<u64>,
}

/// The changes that a key's history has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct KeyHistoryInfo {
    /// The number of the oldest change that is kept.
    pub first: u64,
    /// The number of the newest change.
    pub last: u64,
}

/// Selects a page of a key's changes.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct ChangesQuery {
    /// A key of 1 to 1,024 bytes.
    pub key: String,
    /// Only changes with a higher number.
    pub after: Option<u64>,
    /// Only changes with a lower number.
    pub before: Option<u64>,
    /// Whether the page begins with the newest change.
    #[serde(default, deserialize_with = "null_as_default", skip_serializing_if = "is_false")]
    pub reverse: bool,
    /// The page size. The default is 100.
    #[cfg_attr(feature = "openapi", schema(minimum = 1, maximum = 1000))]
    pub limit: Option<usize>,
}

/// A page of a key's changes. It ends early at about 256 KiB.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ChangePage {
    pub changes: Vec<ChangeInfo>,
    /// Whether more changes match after the last one.
    pub more: bool,
    /// Absent if the key has no history.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub history: Option<KeyHistoryInfo>,
}

/// A change in a key's history.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ChangeInfo {
    /// Counts from 1.
    pub number: u64,
    /// A watch that begins `after` this position continues with the next change.
    pub position: String,
    /// The time of the event whose handler appended it, RFC 3339.
    pub time: String,
    /// The version of the value's type.
    pub version: u32,
    /// The change as it is stored. Absent if it is not JSON, which only a faulty service instance stores.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<serde_json::Value>))]
    pub value: Option<Box<RawValue>>,
}

/// The state that was committed together with a change.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct PastStateInfo {
    /// Absent if the key had no state.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub state: Option<StateValueInfo>,
}

/// The key to watch.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct WatchQuery {
    /// A key of 1 to 1,024 bytes.
    pub key: String,
    /// The `position` of the last update that the client has, or the number of its last change. Without it, the first
    /// update is the current state. The header `last-event-id` takes precedence.
    pub after: Option<String>,
    /// Whether to leave out the changes of the key's history.
    #[serde(default, deserialize_with = "null_as_default", skip_serializing_if = "is_false")]
    pub only_state: bool,
}

/// The next updates of a watched key.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct UpdatePage {
    /// Empty if nothing has happened in time.
    pub updates: Vec<UpdateInfo>,
}

/// News about a watched key.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct UpdateInfo {
    pub kind: UpdateKind,
    /// A watch that begins `after` this position continues with the next update.
    pub position: String,
    /// The number of this change, or of the last change that the state includes. 0 if there is none.
    pub number: u64,
    /// Only with `state` and `reset`. Absent if the key has no state.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub state: Option<StateValueInfo>,
    /// Only with `change`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub change: Option<ChangeInfo>,
}

open_enum! {
    /// The kind of an update.
    pub enum UpdateKind {
        /// The key's latest state.
        State = "state",
        /// The next change in the key's history.
        Change = "change",
        /// The key's latest state, for a watcher whose next change was trimmed, deleted, erased or restored away.
        Reset = "reset",
    }
}

/// A client that cannot read a service's state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct OldReaderRequest {
    /// The version of the state that it has read.
    pub version: u32,
    /// The newest version that it supports.
    pub supported: u32,
}

/// When an event was stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct StoredTimeInfo {
    /// By the cluster's clock, in milliseconds since 1970.
    pub stored_ms: u64,
}

impl From<HistoryHead> for KeyHistoryInfo {
    fn from(HistoryHead { first, last, .. }: HistoryHead) -> Self {
        Self { first, last }
    }
}

impl ChangeInfo {
    pub fn new(change: &Change, position: WatchPosition) -> Self {
        Self {
            number: change.number,
            position: position.to_string(),
            time: time_text(change.time_ms),
            version: change.value.version,
            value: serde_json::from_slice(&change.value.json).ok(),
        }
    }
}

impl From<&MapEntry> for StateValueInfo {
    fn from(state: &MapEntry) -> Self {
        Self { version: state.version, value: serde_json::from_slice(&state.json).ok() }
    }
}

impl From<&Update> for UpdateInfo {
    fn from(Update { position, news }: &Update) -> Self {
        let (kind, state, change) = match news {
            News::State(state) => (UpdateKind::State, state.as_ref(), None),
            News::Reset(state) => (UpdateKind::Reset, state.as_ref(), None),
            News::Change(change) => {
                (UpdateKind::Change, None, Some(ChangeInfo::new(change, *position)))
            }
        };
        let state = state.map(StateValueInfo::from);
        Self { kind, position: position.to_string(), number: position.number, state, change }
    }
}
