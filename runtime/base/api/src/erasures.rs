//! Erasures of keys. No response repeats a key, because the key can itself be personal data.

use serde::{Deserialize, Serialize};
use tidings_types::data_kind::DataKind;

use crate::fields::null_as_default;
use crate::open_enum::open_enum;

/// The keys to erase, and where. Without topics and groups, they are erased everywhere.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct EraseRequest {
    /// The keys to erase, 1 to 1,000.
    pub keys: Vec<String>,
    /// The topics whose events, scheduled events, dead letters and replies are erased: names, or patterns such as
    /// `orders.*`. The default is the topics that the groups read.
    /// An empty list is refused.
    pub topics: Option<Vec<String>>,
    /// The groups whose state and timers are erased, also as patterns. The default is the groups that read the topics.
    /// An empty list is refused.
    pub groups: Option<Vec<String>>,
    /// Also erases events that a group has not handled yet. Otherwise such events refuse the erasure.
    #[serde(default, deserialize_with = "null_as_default")]
    pub discard_unhandled: bool,
    /// The nodes wipe their files at once, instead of within `retention.wipe_within`.
    #[serde(default, deserialize_with = "null_as_default")]
    pub wipe_now: bool,
    /// Only counts, and changes nothing.
    #[serde(default, deserialize_with = "null_as_default")]
    pub dry_run: bool,
    /// Whether to count the events, for which all topics are read to their end. By default, only a dry run counts them.
    pub count_events: Option<bool>,
    /// The cursor of the last response, to wait for the same work. With an unknown cursor, the work starts again.
    pub cursor: Option<String>,
}

/// The result of an erasure, or its progress.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct EraseInfo {
    /// The cursor with which to ask again, while the work goes on. Then only `searched` has a meaning.
    pub cursor: Option<String>,
    /// The events and rows that were read so far.
    pub searched: u64,
    /// Identifies the erasure in the list of pending erasures. A dry run has none.
    pub id: Option<u64>,
    pub dry_run: bool,
    /// The number of different keys.
    pub keys: u64,
    /// The selected topics.
    pub topics: Vec<String>,
    /// The selected groups that keep state.
    pub groups: Vec<String>,
    /// The places at brokers that have events of the selected topics. They are not erased.
    pub at_broker: Vec<BrokerCopyInfo>,
    /// The reports of bridges about messages whose key could not be read. They may have data of the keys, and are not
    /// erased.
    pub unknown_keys: Vec<UnknownKeyInfo>,
    /// Whether `found` includes the kinds `events`, `timer_events` and `refusal_reports`. They are erased in any case.
    pub events_counted: bool,
    pub found: Vec<ErasedCount>,
    /// When the bytes will have left the files of all running nodes, as RFC 3339.
    pub wipe_by: Option<String>,
}

/// A place at a broker that has events of a topic, because a bridge, a cell or a service reads or writes it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct BrokerCopyInfo {
    /// The topic in tidings.
    pub topic: String,
    /// Addresses of the broker, without credentials.
    pub url: String,
    /// Stream, topic, queue, exchange or start of subjects at the broker.
    pub remote: String,
    /// Whether tidings reads this place, so that events of the erased keys can still arrive from it.
    pub is_source: bool,
}

/// The events in a bridge's topic for refused messages whose keys begin with `unknown-key:`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct UnknownKeyInfo {
    pub topic: String,
    /// The number of these events.
    pub count: u64,
    /// The offset of the oldest one.
    pub first_offset: u64,
}

/// The data of one kind in one place.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ErasedCount {
    pub kind: ErasedKind,
    pub topic: Option<String>,
    pub group: Option<String>,
    pub count: u64,
}

open_enum! {
    /// A kind of data that an erasure counts.
    pub enum ErasedKind {
        Events = "events",
        TimerEvents = "timer_events",
        RefusalReports = "refusal_reports",
        UnhandledEvents = "unhandled_events",
        Schedules = "schedules",
        ScheduledEvents = "scheduled_events",
        DeadLetters = "dead_letters",
        Requests = "requests",
        Asks = "asks",
        States = "states",
        Entries = "entries",
        Timers = "timers",
        Steps = "steps",
    }
}

impl From<DataKind> for ErasedKind {
    fn from(kind: DataKind) -> Self {
        kind.as_str().into()
    }
}

/// Selects pending erasures.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct ErasureQuery {
    /// Only this erasure. It is wiped on all nodes once the list is empty.
    pub id: Option<u64>,
}

/// The oldest pending erasures.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ErasureList {
    pub erasures: Vec<PendingErasureInfo>,
    /// The number of further pending erasures.
    pub more: u64,
    /// The nodes that the answering node cannot reach. They wipe their files when they return.
    pub nodes_down: Vec<String>,
}

/// An erasure whose bytes some node may still have.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct PendingErasureInfo {
    pub id: u64,
    /// The number of its keys.
    pub keys: u64,
    /// When the keys were erased, RFC 3339.
    pub erased_at: String,
    /// When the bytes must have left the files, RFC 3339. After this time, the wipe is a problem in the status.
    pub wipe_by: String,
    /// The nodes that have not wiped it.
    pub waiting_for: Vec<String>,
}
