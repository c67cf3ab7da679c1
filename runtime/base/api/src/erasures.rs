//! Erasures of keys. No response repeats a key, because the key can itself be personal data.

use serde::{Deserialize, Serialize};
use tidings_types::data_kind::DataKind;

use crate::fields::null_as_default;
use crate::open_enum::open_enum;

/// The keys to erase, and where. At least one of `topics` and `services` is required.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct EraseRequest {
    /// The keys to erase, 1 to 1,000.
    pub keys: Vec<String>,
    /// The topics whose events, scheduled events, dead letters and replies are erased: names, or patterns such as
    /// `orders.*`. With `*` and no `services`, the keys are erased everywhere. The default is the topics that the
    /// services read. An empty list is rejected.
    pub topics: Option<Vec<String>>,
    /// The services whose state and timers are erased: names or patterns. The default is the services that read the
    /// topics. An empty list is rejected.
    pub services: Option<Vec<String>>,
    /// Also erases events that a service has not handled yet. Otherwise the erasure is rejected if there are any.
    #[serde(default, deserialize_with = "null_as_default")]
    pub discard_unhandled: bool,
    /// Makes the nodes wipe their files immediately, instead of within `retention.wipe_within`.
    #[serde(default, deserialize_with = "null_as_default")]
    pub wipe_now: bool,
    /// Counts the data without changing anything.
    #[serde(default, deserialize_with = "null_as_default")]
    pub dry_run: bool,
    /// Whether to count the events, which requires a full scan of all topics. By default, only a dry run counts them.
    pub count_events: Option<bool>,
    /// Erases only in the cell that receives the request. By default, an erasure covers all cells.
    #[serde(
        default,
        deserialize_with = "null_as_default",
        skip_serializing_if = "std::ops::Not::not"
    )]
    pub this_cell: bool,
    /// The previous response's cursor, to keep waiting for the same work. An unknown cursor restarts the work.
    pub cursor: Option<String>,
}

/// The result of an erasure, or its progress.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct EraseInfo {
    /// Present while the erasure is in progress: repeat the request with this cursor. Until then, only `searched` is
    /// meaningful.
    pub cursor: Option<String>,
    /// The number of events and rows read so far.
    pub searched: u64,
    /// Identifies the erasure in the list of pending erasures. A dry run has none.
    pub id: Option<u64>,
    pub dry_run: bool,
    /// The number of distinct keys.
    pub keys: u64,
    /// The selected topics.
    pub topics: Vec<String>,
    /// The selected services that keep state.
    pub services: Vec<String>,
    /// The broker locations that hold events from the selected topics. They are not erased.
    pub at_broker: Vec<BrokerCopyInfo>,
    /// Bridge reports about messages whose key was unreadable. They may contain the keys' data, and are not erased.
    pub unknown_keys: Vec<UnknownKeyInfo>,
    /// Whether `found` includes the kinds `events`, `timer_events` and `refusal_reports`. They are erased either way.
    pub events_counted: bool,
    pub found: Vec<ErasedCount>,
    /// When all running nodes will have wiped the data from their files, RFC 3339.
    pub wipe_by: Option<String>,
    /// The latest erasure in each cell, if the request covered several cells. `id` then belongs to one of them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub cells: Vec<CellErasureInfo>,
}

impl EraseInfo {
    /// Adds the result of a later erasure with the same settings: of other keys, or in another cell.
    pub fn add(&mut self, later: Self) {
        for found in later.found {
            let is_same = |it: &&mut ErasedCount| {
                (&it.kind, &it.topic, &it.service) == (&found.kind, &found.topic, &found.service)
            };
            match self.found.iter_mut().find(is_same) {
                Some(known) => known.count += found.count,
                None => self.found.push(found),
            }
        }
        // The wipe of an erasure includes the earlier ones.
        self.cells.retain(|known| later.cells.iter().all(|it| it.cell != known.cell));
        self.at_broker.retain(|known| later.at_broker.iter().all(|it| !it.is_same_place(known)));
        unite(&mut self.cells, later.cells);
        unite(&mut self.at_broker, later.at_broker);
        unite(&mut self.unknown_keys, later.unknown_keys);
        unite(&mut self.topics, later.topics);
        unite(&mut self.services, later.services);
        self.keys += later.keys;
        self.searched += later.searched;
        self.id = later.id;
        self.dry_run = later.dry_run;
        self.events_counted = later.events_counted;
        self.wipe_by = self.wipe_by.take().max(later.wipe_by);
    }
}

fn unite<T: Ord>(known: &mut Vec<T>, further: Vec<T>) {
    known.extend(further);
    known.sort_unstable();
    known.dedup();
}

/// The erasure in one cell.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct CellErasureInfo {
    pub cell: u16,
    /// Identifies the erasure in that cell's list of pending erasures.
    pub id: u64,
}

/// A broker location that holds a topic's events, because a bridge, cell or service reads or writes it.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct BrokerCopyInfo {
    /// The topic in tidings. For a cell channel, a comma-separated list of topics.
    pub topic: String,
    /// Addresses of the broker, without credentials.
    pub url: String,
    /// The broker's stream, topic, queue, exchange or subject prefix.
    pub remote: String,
    /// Whether tidings reads from this location, so that events with the erased keys can still arrive from it.
    pub is_source: bool,
    /// For cell channels: what they hold for the keys.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub contents: Option<String>,
    /// For cell channels: when the broker's retention deletes their current contents, RFC 3339. `None` if the broker
    /// has no age limit, or did not report it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kept_until: Option<String>,
}

impl BrokerCopyInfo {
    fn is_same_place(&self, other: &Self) -> bool {
        self.topic == other.topic && self.url == other.url && self.remote == other.remote
    }
}

/// The events in a bridge's topic for rejected messages whose keys begin with `unknown-key:`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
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
    pub service: Option<String>,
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
    /// The number of the cell whose erasures to list. The default is the cell that receives the request.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cell: Option<u16>,
}

/// The oldest pending erasures.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ErasureList {
    pub erasures: Vec<PendingErasureInfo>,
    /// How many more erasures are pending.
    pub more: u64,
    /// The nodes that the responding node cannot reach. They wipe their files when they return.
    pub nodes_down: Vec<String>,
}

/// An erasure whose data may still be on some node's disk.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct PendingErasureInfo {
    pub id: u64,
    /// The number of erased keys.
    pub keys: u64,
    /// When the keys were erased, RFC 3339.
    pub erased_at: String,
    /// The deadline for wiping the data from all files, RFC 3339. After that, the status reports the wipe as a problem.
    pub wipe_by: String,
    /// The nodes that have not wiped it.
    pub waiting_for: Vec<String>,
}
