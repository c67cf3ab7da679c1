//! Counts the signals that a group's workflow runs have dropped, so that operators see the loss.

use serde::{Deserialize, Serialize};
use tidings_types::layout::key_transactions::RowWrite;
use tidings_types::offset::TopicOffset;
use tidings_types::workflow::{JOURNAL_MAP, UNRECEIVED_PREFIX};

/// A count ends once this time has passed without a further signal.
const COUNTED_FOR_MS: u64 = 24 * 3_600_000;

/// A group's recent signals that no run has received.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnreceivedSignals {
    pub n_signals: u64,
    /// The latest event that has dropped one: the signal itself, or the event that ended its run.
    pub last_event: TopicOffset,
    /// In milliseconds since 1970.
    pub(super) last_ms: u64,
}

impl UnreceivedSignals {
    pub(super) const fn is_recent(&self, now_ms: u64) -> bool {
        now_ms < self.last_ms + COUNTED_FOR_MS
    }
}

/// The signals that a write reports as dropped, if any.
pub(super) fn n_dropped(write: &RowWrite) -> Option<u64> {
    let journal = write.entries.as_ref()?.writes.maps.get(JOURNAL_MAP)?;
    let counts = journal.entries.iter().filter(|(name, _)| name.starts_with(UNRECEIVED_PREFIX));
    let counts =
        counts.filter_map(|(_, entry)| str::from_utf8(&entry.as_ref()?.json).ok()?.parse().ok());
    counts.reduce(u64::saturating_add)
}
