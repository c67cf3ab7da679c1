//! Reads of a key's history, and the requests of its watchers.

use serde::{Deserialize, Serialize};
use tidings_types::layout::history::Change;
use tidings_types::name::GroupName;
use tidings_types::watch::WatchPosition;

/// A request for a page of a key's changes.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ChangesQuery {
    pub group: GroupName,
    pub key: String,
    /// Only changes with a higher number.
    pub after: u64,
    /// Only changes with a lower number.
    pub before: u64,
    /// Whether the page begins with the newest change.
    pub is_reversed: bool,
    /// The most changes. A page has at most [`STORE_PAGE_ITEMS_MAX`](tidings_types::limits::STORE_PAGE_ITEMS_MAX).
    pub limit: usize,
}

/// The result of a [`ChangesQuery`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangesReading {
    pub changes: Vec<Change>,
    /// Whether the selection goes on after the last change.
    pub has_more: bool,
    /// The first and the last number that the history has. `None` if the key has no history.
    pub kept: Option<(u64, u64)>,
}

/// A request for the next updates of a watcher.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct WatchQuery {
    pub group: GroupName,
    pub key: String,
    /// `None` for a watcher that has seen nothing.
    pub after: Option<WatchPosition>,
    /// Whether the watcher wants the changes of the history too.
    pub with_changes: bool,
}

/// A process has read a state whose version is newer than its type.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OldReader {
    pub group: GroupName,
    /// The version of the stored state.
    pub version: u32,
    /// The newest version that the process supports.
    pub supported: u32,
    /// Its credential or its program. The node sets it.
    pub name: Option<String>,
}
