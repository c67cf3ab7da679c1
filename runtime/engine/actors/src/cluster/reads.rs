//! Reads of the store: the states and the entries of keys, and the answers of asks.
//!
//! A read sees all that the cluster had committed when it began. The reads of handlers are
//! [self-checking](StoreQuery::is_self_checking) instead, so they need no round trip to the leader.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use thiserror::Error;
use tidings_types::ask::{AnswersPage, AnswersQuery};
use tidings_types::layout::entries::{ExpectedRevision, MapEntry, Revision};
use tidings_types::layout::history::HISTORY_MAP;
use tidings_types::limits::{
    ENTRY_NAME_BYTES_MAX, ENVELOPE_BYTES_MAX, EVENT_BYTES_MAX, FRAME_BYTES_MAX, KEY_BYTES_MAX,
    MAP_NAME_BYTES_MAX, STORE_PAGE_BYTES_MAX, STORE_PAGE_ITEMS_MAX,
};
use tidings_types::name::GroupName;
use tidings_types::watch::Update;

use crate::cluster::histories::{ChangesQuery, ChangesReading, WatchQuery};

/// The largest encoded [`StoreQuery`] of an instance.
pub const STORE_QUERY_BYTES_MAX: usize = FRAME_BYTES_MAX - ENVELOPE_BYTES_MAX;

const _: () = assert!(
    STORE_PAGE_ITEMS_MAX * (ENTRY_NAME_BYTES_MAX + 64) <= STORE_QUERY_BYTES_MAX,
    "an instance must be able to ask for a page of the longest names"
);
const _: () = assert!(
    3 * STORE_PAGE_BYTES_MAX + EVENT_BYTES_MAX <= FRAME_BYTES_MAX,
    "an instance must be able to decode a page of answers that ends with the largest request"
);

/// A request for the state of a key.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct KeyQuery {
    pub group: GroupName,
    pub key: String,
}

/// The result of a [`KeyQuery`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyReading {
    /// The version of the state's type, and the state as JSON. `None` if the key has no state.
    pub state: Option<(u32, String)>,
}

/// A request for a page of the entries in one map of a key.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct EntryQuery {
    pub group: GroupName,
    pub key: Bytes,
    pub map: String,
    pub selection: EntrySelection,
    /// The revisions on which the reading handler can work. `None` reads the newest entries.
    pub expected: Option<ExpectedRevision>,
    /// Whether the result also has the state of the key, from the same moment as the entries.
    pub with_state: bool,
}

/// The entries that a query asks for. Names sort by their bytes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EntrySelection {
    /// The entries that exist among at most [`STORE_PAGE_ITEMS_MAX`] names, in the order of these names.
    Names(Vec<String>),
    Range {
        /// The smallest name.
        from: Option<String>,
        /// The first name after the range.
        to: Option<String>,
        /// Whether the page begins with the largest name.
        is_reversed: bool,
        /// The most entries. A page has at most [`STORE_PAGE_ITEMS_MAX`].
        limit: usize,
    },
}

/// The result of an [`EntryQuery`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EntryReading {
    pub entries: Vec<(String, MapEntry)>,
    /// Whether the selection goes on after the last entry. It is never set on an empty page.
    pub has_more: bool,
    /// The number of all entries in the stored map.
    pub n_entries: u64,
    /// `None` if the key has no entries.
    pub revision: Option<Revision>,
    /// As in [`KeyReading`], if the query has asked for it.
    pub state: Option<(u32, String)>,
}

/// A request for a page of the keys of a group, in the order of their bytes. Keys that are not UTF-8 are left out.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct KeysQuery {
    pub group: GroupName,
    /// Only keys that start with this text.
    pub prefix: String,
    /// The last key of the previous page.
    pub after: Option<String>,
    /// The most keys. A page has at most [`STORE_PAGE_ITEMS_MAX`].
    pub limit: usize,
}

/// The result of a [`KeysQuery`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeysReading {
    pub keys: Vec<KeyState>,
    /// Whether further keys follow. It is never set on an empty page.
    pub has_more: bool,
}

/// A key that has a state, timers or entries.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyState {
    pub key: String,
    /// As in [`KeyReading`].
    pub state: Option<(u32, String)>,
}

/// Any read of the store. An instance sends it to the leader in the binary [codec](tidings_types::codec).
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum StoreQuery {
    Key(KeyQuery),
    Entries(EntryQuery),
    Keys(KeysQuery),
    Answers(GroupName, AnswersQuery),
    Changes(ChangesQuery),
    /// The state that was committed together with the change of this number.
    PastState(KeyQuery, u64),
    Updates(WatchQuery),
}

/// The result of the [`StoreQuery`] with the same variant.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StoreReading {
    Key(KeyReading),
    Entries(EntryReading),
    Keys(KeysReading),
    Answers(AnswersPage),
    Changes(ChangesReading),
    PastState(Option<MapEntry>),
    Updates(Vec<Update>),
}

/// Why keyed state cannot be read. Nothing was changed, so the read can be repeated.
#[derive(Clone, Debug, PartialEq, Eq, Error, Serialize, Deserialize)]
#[non_exhaustive]
pub enum ReadStateError {
    /// The service has never started in this cluster, or is not stateful.
    #[error("the cluster has no stateful service with this name")]
    NotStateful,
    /// An instance can read only the groups that its credential names.
    #[error("this instance's credential does not name the service")]
    Forbidden,
    /// Another cell has the state of the key, and has not answered.
    #[error("the owner of partition {partition} does not answer: {reason}")]
    OwnerUnavailable {
        /// The partition of the key.
        partition: u16,
        /// The cause.
        reason: String,
    },
    /// No leader answers, or the store cannot be read.
    #[error("{reason}")]
    Unavailable {
        /// The text of the error.
        reason: String,
    },
    /// The entries no longer have the revision that was delivered to the handler, so its result would be refused.
    #[error("the entries of the key have changed since its event was delivered")]
    StaleRevision,
    /// The ask has not ended, or its answers were handled, erased or reset.
    #[error(
        "the service has no finished ask with this ID; the ask is still open, or its answers \
         were handled, erased or reset"
    )]
    AskGone,
    /// The query breaks a limit, so it always fails.
    #[error("{reason}")]
    BadQuery {
        /// Names the part of the query, and its limit.
        reason: String,
    },
    /// The change was trimmed or deleted, or has not happened yet.
    #[error(
        "the key's history has no change {number}; `tidings state history` shows the numbers that it has"
    )]
    NoSuchChange {
        /// The number that was asked for.
        number: u64,
    },
    /// Retention, compaction or an erasure has removed the event.
    #[error(
        "the time at which the event was stored is unknown, because its topic no longer has it"
    )]
    EventGone,
}

impl StoreQuery {
    pub const fn group(&self) -> &GroupName {
        match self {
            Self::Key(KeyQuery { group, .. })
            | Self::Entries(EntryQuery { group, .. })
            | Self::Keys(KeysQuery { group, .. })
            | Self::Changes(ChangesQuery { group, .. })
            | Self::PastState(KeyQuery { group, .. }, _)
            | Self::Updates(WatchQuery { group, .. })
            | Self::Answers(group, _) => group,
        }
    }

    /// Whether it names the data that it expects. Any store then gives the right result or an error, however far its
    /// node is behind. Only the error of a store that is up to date is final.
    pub const fn is_self_checking(&self) -> bool {
        matches!(self, Self::Entries(EntryQuery { expected: Some(_), .. }) | Self::Answers(..))
    }
}

impl StoreReading {
    /// The result of a [`StoreQuery::Updates`].
    ///
    /// # Errors
    /// If it belongs to another query.
    pub fn into_updates(self) -> Result<Vec<Update>, ReadStateError> {
        match self {
            Self::Updates(updates) => Ok(updates),
            _ => Err(ReadStateError::other_reading()),
        }
    }
}

impl EntryQuery {
    /// Checks the limits of the key, of the name of the map, and of the number of names.
    ///
    /// # Errors
    /// [`ReadStateError::BadQuery`].
    pub fn check(&self) -> Result<(), ReadStateError> {
        let n_key_bytes = self.key.len();
        let n_map_bytes = self.map.len();
        let reason = match &self.selection {
            _ if n_key_bytes > KEY_BYTES_MAX => {
                format!("key of {n_key_bytes} bytes exceeds {KEY_BYTES_MAX} bytes")
            }
            _ if !(1..=MAP_NAME_BYTES_MAX).contains(&n_map_bytes) => format!(
                "the name of a map has {n_map_bytes} bytes; it must have 1 to {MAP_NAME_BYTES_MAX}"
            ),
            _ if self.map == HISTORY_MAP => {
                format!("{HISTORY_MAP} is the key's history, and no map")
            }
            EntrySelection::Names(names) if names.len() > STORE_PAGE_ITEMS_MAX => {
                format!("{} names exceed the limit of {STORE_PAGE_ITEMS_MAX} per read", names.len())
            }
            _ => return Ok(()),
        };
        Err(ReadStateError::BadQuery { reason })
    }
}

impl ReadStateError {
    /// A read that has failed with this error.
    pub fn unavailable(error: impl ToString) -> Self {
        Self::Unavailable { reason: error.to_string() }
    }

    pub(crate) fn other_reading() -> Self {
        Self::unavailable("the leader has answered another query")
    }

    /// A read for which no leader has answered.
    pub fn no_leader() -> Self {
        Self::unavailable("no leader answered in time")
    }
}
