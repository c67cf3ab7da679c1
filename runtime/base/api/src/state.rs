//! Keyed state: the state and the timers of keys, their totals, and the results of changing them.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use tidings_types::layout::history::HISTORY_MAP;
use tidings_types::layout::row::{Row, RowTimer};

use crate::asks::AskInfo;
use crate::entries::MapInfo;
use crate::fields::{is_false, null_as_default};
use crate::history::KeyHistoryInfo;
use crate::open_enum::open_enum;
use crate::side_effects::SideEffectInfo;
use crate::text::time_text;

/// Totals for a stateful service's keyed state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default)]
pub struct KeyedStateInfo {
    /// Keys with a state, a timer or an entry.
    pub keys: u64,
    /// Bytes of these keys, with their states, timers, entries and asks.
    pub bytes: u64,
    /// The limit that an operator set for these bytes. The disk quota always applies too.
    pub bytes_max: Option<u64>,
    /// Timers that are set, including expiries and timers whose handler has not succeeded yet.
    pub timers: u64,
    /// Set while some keys have been waiting for seconds because the service cannot read their state.
    pub unreadable: Option<UnreadableStateInfo>,
    /// Entries in the maps of all keys.
    pub entries: u64,
    /// Asks that are still waiting for answers, whether on time or late.
    pub open_asks: u64,
    /// The part of `bytes` used by asks, including their contexts, requests and answers. It does not count toward
    /// `bytes_max`.
    pub ask_bytes: u64,
    /// Whether events are waiting because the state has no capacity for their asks.
    pub has_blocked_asks: bool,
    /// Memory used by its open asks.
    pub ask_memory_bytes: u64,
    /// The service's memory quota for asks. Asks spill to disk at 75% of it.
    pub ask_memory_bytes_max: u64,
    /// Set while a key's state is at least half the size limit.
    pub large: Option<LargeStateInfo>,
}

/// A key whose state is approaching the size limit.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct LargeStateInfo {
    /// The key, with invalid UTF-8 replaced.
    pub key: String,
    /// Size of its state.
    pub bytes: u64,
    /// The maximum state size.
    pub limit: u64,
}

/// Keys that are blocked because the service cannot read their state, with one example.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct UnreadableStateInfo {
    /// The number of such keys, as a lower bound: the leader counts at most 100.
    pub keys: u64,
    /// The example key. `None` if the log no longer contains the waiting event.
    pub key: Option<String>,
    /// That key's waiting event, as `TOPIC@OFFSET`.
    pub event: String,
    /// Why its state cannot be read.
    pub error: String,
}

/// One key's state, timers, maps and asks.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct KeyStateInfo {
    /// The key, with invalid UTF-8 replaced.
    pub key: String,
    /// The version of the state's type. `None` if the key has no state.
    pub version: Option<u32>,
    /// The state as it is stored. `null` is a state too, so only `version` tells whether there is one.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Value>))]
    pub state: Option<Box<RawValue>>,
    /// The stored bytes, if they are not JSON. Only a faulty service instance stores such a state.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub state_base64: Option<String>,
    /// Size of the state.
    pub bytes: u64,
    /// The key's timers, soonest first.
    pub timers: Vec<TimerInfo>,
    /// The key's non-empty maps. Absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub maps: Vec<MapInfo>,
    /// Absent if the key has no history.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub history: Option<KeyHistoryInfo>,
    /// The key's oldest open asks, at most 100. Absent if there are none, or if `with_asks` is not set.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub asks: Vec<AskInfo>,
}

/// A timer of a key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct TimerInfo {
    /// The key, with invalid UTF-8 replaced.
    pub key: String,
    /// `None` for the expiry timer, which deletes the key's state and all its timers.
    pub name: Option<String>,
    /// When it fires or fired, RFC 3339.
    pub due_at: String,
    /// Why the timer still exists after its due time. Set only when reading a single key with `with_asks`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub state: Option<TimerState>,
}

open_enum! {
    /// The state of a timer that is past due.
    pub enum TimerState {
        /// Its handler has not succeeded: its event is waiting, retrying or paused, or was discarded.
        Overdue = "overdue",
        /// Its event is a dead letter, so it fires again only after a redrive.
        Dead = "dead",
    }
}

/// A page of a service's keys, in byte order. With cells, the list covers all of them, and a page can be empty before
/// the last one.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct KeyStatePage {
    pub keys: Vec<KeyStateInfo>,
    /// The cursor for the next page. `None` on the last page.
    pub cursor: Option<String>,
}

/// A page of a service's pending timers, soonest first.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct TimerPage {
    /// The timers on this page. With a prefix, a page can be empty before the last one.
    pub timers: Vec<TimerInfo>,
    /// The cursor for the next page. `None` on the last page.
    pub cursor: Option<String>,
}

/// Result of setting or removing a key's state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct StateEditInfo {
    pub key: String,
    /// The version of the new state. `None` after a removal.
    pub version: Option<u32>,
    /// Whether the key had a state or a timer before.
    pub existed: bool,
}

/// Result of a reset, in which the service rebuilds its state from the retained events.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ResetInfo {
    /// Keys whose state and timers are deleted.
    pub deletes_keys: u64,
    /// Dead letters and redriven events that are discarded.
    pub discards_dead_letters: u64,
    /// Everything else that the command discards.
    pub also_discards: Vec<SideEffectInfo>,
    /// The service's topics, excluding its timer topic.
    pub topics: Vec<ResetTopicInfo>,
    /// Fired timers that retention has deleted. If an event sets such a timer again, it fires and emits again.
    pub missing_timers: u64,
    /// Whether the rebuilt state may lack events, so that the reset requires `accept_gap`.
    #[serde(default)]
    pub has_gap: bool,
    /// Whether this was a dry run, which changed nothing.
    pub dry_run: bool,
    /// The one cell that was reset. Absent if the cluster is not a cell.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cell: Option<u16>,
}

/// One topic's events that a reset rebuilds the state from.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ResetTopicInfo {
    pub topic: String,
    /// Retained events that are delivered.
    pub delivers: u64,
    /// How many of them were acknowledged before. They emit nothing, unless their type had no handler then.
    pub silent: u64,
    /// Cancelled events, which stay cancelled and are not delivered.
    pub cancelled: u64,
    /// Events so old that the service has forgotten whether they were cancelled. They are delivered.
    pub forgotten: u64,
    /// Events that retention, compaction or an erasure has removed. The new state lacks their effects.
    pub missing: u64,
}

/// The key whose state is read.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct ReadStateQuery {
    /// A key of 1 to 1,024 bytes.
    pub key: String,
    /// An event, as `TOPIC@OFFSET`. The read first waits up to 3 s for the service to settle it.
    pub after: Option<String>,
    /// The cluster that issued the offset. Returns 409 if a restore has rolled back its events.
    pub cluster: Option<String>,
    /// Whether to include the key's open asks, which requires scanning all asks. A key that has only asks is then found
    /// too.
    #[serde(default)]
    pub with_asks: bool,
}

/// One of the service's events.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct SettledQuery {
    /// The event, as `TOPIC@OFFSET`.
    pub event: String,
}

/// The key whose state is meant.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct KeyQuery {
    /// A key of 1 to 1,024 bytes.
    pub key: String,
}

/// A key's replacement state.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct NewState {
    /// The new state: any JSON of at most 256 KiB. It is stored as it is sent.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Value>))]
    pub state: Option<Box<RawValue>>,
    /// Instead of `state`: stores the JSON value `null`. One of the two is required.
    #[serde(default, deserialize_with = "null_as_default", skip_serializing_if = "is_false")]
    pub state_is_null: bool,
    /// The version of the state's type. The default is the stored version, or else 1.
    pub version: Option<u32>,
}

/// Selects a page of keys or timers.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct KeyPageQuery {
    /// Only keys with this prefix.
    #[serde(default)]
    pub prefix: String,
    /// The `cursor` of the previous page.
    #[serde(default)]
    pub cursor: String,
    /// The page size, in keys or timers. The default is 100.
    #[cfg_attr(feature = "openapi", schema(minimum = 1, maximum = 1000))]
    pub limit: Option<usize>,
    /// Whether to include each key's open asks, which requires scanning all asks. The page then also lists keys that
    /// have only asks.
    #[serde(default)]
    pub with_asks: bool,
    /// With cells: lists only the rows in this cell's store, which works even while another cell is down.
    #[serde(default)]
    pub this_cell: bool,
}

/// Options for a reset.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct ResetRequest {
    /// Lets previously handled events emit again, and their timers fire again.
    #[serde(default, deserialize_with = "null_as_default")]
    pub emit_again: bool,
    /// Rebuilds the state even though its topics have lost events. Otherwise such a reset is rejected.
    #[serde(default, deserialize_with = "null_as_default", skip_serializing_if = "is_false")]
    pub accept_gap: bool,
    /// Validates the request without changing anything.
    #[serde(default, deserialize_with = "null_as_default")]
    pub dry_run: bool,
}

impl KeyStateInfo {
    /// Describes the row of a key.
    pub fn new(key: &[u8], row: Row) -> Self {
        let Row { version, mut timers, state, mut maps, history, .. } = row;
        maps.retain(|map| map.name != HISTORY_MAP);
        timers.sort_by_key(|timer| timer.due_ms);
        let json: Option<Box<RawValue>> = serde_json::from_slice(&state).ok();
        Self {
            key: String::from_utf8_lossy(key).into_owned(),
            version: (!state.is_empty()).then_some(version),
            state_base64: (json.is_none() && !state.is_empty()).then(|| STANDARD.encode(&state)),
            state: json,
            bytes: state.len() as u64,
            timers: timers.into_iter().map(|timer| TimerInfo::new(key, timer)).collect(),
            maps: maps.into_iter().map(MapInfo::from).collect(),
            history: history.map(KeyHistoryInfo::from),
            asks: Vec::new(),
        }
    }
}

impl TimerInfo {
    /// Describes a timer of a key.
    pub fn new(key: &[u8], RowTimer { due_ms, name, .. }: RowTimer) -> Self {
        Self {
            key: String::from_utf8_lossy(key).into_owned(),
            name: (name != RowTimer::EXPIRY).then_some(name),
            due_at: time_text(due_ms),
            state: None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One bad row must neither break a list nor look like a state.
    #[test]
    fn only_json_is_passed_through() {
        for (state, expected) in [
            ("", r#""version":null,"state":null,"bytes":0"#),
            ("null", r#""version":2,"state":null,"bytes":4"#),
            (r#"{"b": 1.0,"a":1}"#, r#""version":2,"state":{"b": 1.0,"a":1},"bytes":16"#),
            ("1,2", r#""version":2,"state":null,"state_base64":"MSwy","bytes":3"#),
        ] {
            let row = Row { version: 2, state: state.into(), ..Row::default() };
            let shown = serde_json::to_string(&KeyStateInfo::new(b"k", row)).unwrap();
            assert_eq!(shown, format!(r#"{{"key":"k",{expected},"timers":[]}}"#));
        }
    }
}
