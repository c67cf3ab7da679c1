//! A history for each key: numbered changes that commit with its state.
//!
//! A handler adds to it with [`StateCx::append`](crate::cx::StateCx::append). A route reads and watches it with
//! [`KeyReader::history`](crate::query::KeyReader::history). `docs/concepts/history.md` has the rules.

use std::fmt;
use std::time::SystemTime;

use serde::Serialize;
use serde::de::DeserializeOwned;
use tidings_types::layout::entries::MapEntry;

use crate::failure::Failure;
use crate::stored::{Format, Kind, Loaded, UnreadableState, decode_all_fields};

pub use tidings_types::watch::{BadPosition, WatchPosition};

/// Declares the history that each key of a service keeps, with changes of the type `C`.
///
/// ```
/// use tidings::prelude::*;
///
/// #[derive(Serialize, Deserialize)]
/// struct Raised { bidder: String, cents: u64 }
///
/// const BIDS: History<Raised> = History::new().keep(1_000);
///
/// fn accept(highest: &mut u64, bid: Raised, cx: &mut StateCx) {
///     *highest = bid.cents;
///     cx.append(BIDS, &bid);
/// }
/// ```
pub struct History<C> {
    pub(crate) format: Format<C>,
    pub(crate) keep: Option<u64>,
}

/// A change in a key's history.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Change<C> {
    /// Counts from 1, and stays the same when earlier changes are trimmed.
    pub number: u64,
    /// A watch that begins [after](crate::query::Watch::after) it continues with the next change.
    pub position: WatchPosition,
    /// The time of the event whose handler appended it.
    pub time: SystemTime,
    /// What the handler appended.
    pub value: C,
}

impl<C: Serialize + DeserializeOwned + Send + 'static> History<C> {
    /// A history that keeps all changes, whose type has version 1.
    pub const fn new() -> Self {
        let upgrade = |_, json: &[u8]| Ok(decode_all_fields(json)?);
        Self { format: Format { kind: Kind::Change, version: 1, upgrade }, keep: None }
    }

    /// Keeps only the newest changes. Each append trims the older ones.
    ///
    /// # Panics
    /// If `n_changes` is 0. In a `const`, that is a compile error.
    #[must_use]
    pub const fn keep(mut self, n_changes: u64) -> Self {
        assert!(n_changes > 0, "a history must keep at least one change");
        self.keep = Some(n_changes);
        self
    }

    /// Sets the version of `C`, which is stored with each change. Increment it when you rename, remove or convert a
    /// field. `upgrade` receives an older change's version and JSON whenever that change is read.
    #[must_use]
    pub const fn version(
        mut self,
        version: u32,
        upgrade: fn(u32, &[u8]) -> Result<C, Failure>,
    ) -> Self {
        self.format = Format { kind: Kind::Change, version, upgrade };
        self
    }

    /// The error is the reason, as the end of a sentence.
    pub(crate) fn decode(self, stored: &MapEntry) -> Result<C, String> {
        let loaded = Loaded::decode(&self.format, stored.version, &stored.json);
        loaded.map(Loaded::into_value).map_err(UnreadableState::into_reason)
    }
}

impl<C: Serialize + DeserializeOwned + Send + 'static> Default for History<C> {
    fn default() -> Self {
        Self::new()
    }
}

impl<C> Clone for History<C> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<C> Copy for History<C> {}

impl<C> fmt::Debug for History<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("History")
            .field("version", &self.format.version)
            .field("keep", &self.keep)
            .finish()
    }
}
