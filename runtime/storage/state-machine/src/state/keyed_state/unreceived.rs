//! Counts the signals that a group's workflow runs have dropped, so that operators see the loss.

use serde::{Deserialize, Serialize};
use tidings_types::id::GroupId;
use tidings_types::layout::key_transactions::{RowWrite, SettledEvent};
use tidings_types::offset::TopicOffset;
use tidings_types::version::ClusterVersion;
use tidings_types::workflow::{JOURNAL_MAP, UNRECEIVED_PREFIX};

use crate::state::StateMachine;

/// A count ends once this time has passed without a further signal.
const COUNTED_FOR_MS: u64 = 24 * 3_600_000;

/// A group's recent signals that no run has received.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnreceivedSignals {
    pub n_signals: u64,
    /// The latest event that has dropped one: the signal itself, or the event that ended its run.
    pub last_event: TopicOffset,
    /// In milliseconds since 1970.
    last_ms: u64,
}

impl StateMachine {
    /// `None` if the group has dropped no signal for a day before `now_ms`.
    pub fn unreceived_signals(&self, group: GroupId, now_ms: u64) -> Option<UnreceivedSignals> {
        self.added.unreceived.get(&group).copied().filter(|it| now_ms < it.last_ms + COUNTED_FOR_MS)
    }
}

/// Counts the signals that a key's transaction has dropped.
pub(super) fn note(
    state: &mut StateMachine,
    group: GroupId,
    write: &RowWrite,
    events: &[SettledEvent],
) {
    let (Some(n_new), Some(last)) = (n_dropped(write), events.last()) else { return };
    if state.version < ClusterVersion::SECOND {
        return;
    }
    let last_ms = state.wall_ms;
    let n_before = state.unreceived_signals(group, last_ms).map_or(0, |it| it.n_signals);
    let n_signals = n_before.saturating_add(n_new);
    let StateMachine { added, groups, .. } = state;
    added.unreceived.retain(|group, _| groups.contains_key(group));
    added
        .unreceived
        .insert(group, UnreceivedSignals { n_signals, last_event: last.position, last_ms });
}

fn n_dropped(write: &RowWrite) -> Option<u64> {
    let journal = write.entries.as_ref()?.writes.maps.get(JOURNAL_MAP)?;
    let counts = journal.entries.iter().filter(|(name, _)| name.starts_with(UNRECEIVED_PREFIX));
    let counts =
        counts.filter_map(|(_, entry)| str::from_utf8(&entry.as_ref()?.json).ok()?.parse().ok());
    counts.reduce(u64::saturating_add)
}
