//! Scheduler: chooses the scheduled events that are appended to their topics next.

use std::time::Duration;

use tidings_log::DiskSpace;
use tidings_replica::Replica;
use tidings_state::ScheduledEvent;
use tidings_types::id::TopicId;
use tidings_types::limits::{SCHEDULED_STEP_BYTES, SCHEDULED_STEP_EVENTS};
use tidings_types::offset::Offset;

/// Pause after events could not be read.
pub(crate) const RETRY_AFTER: Duration = Duration::from_secs(1);

/// The batch that is being appended.
#[derive(Debug, Default)]
pub(crate) struct Scheduler {
    pub(crate) is_busy: bool,
    /// Nothing is read before this time.
    pub(crate) paused_until: Duration,
}

/// The events whose time has come, then the events that must be written again.
pub(crate) fn next_events(replica: &Replica, wall_ms: u64) -> Vec<(Offset, TopicId)> {
    let has_space = replica.reader().space() == DiskSpace::Available;
    let is_due = |(_, event): &(Offset, &ScheduledEvent)| has_space && event.at_ms <= wall_ms;
    let due = replica.state().scheduled().take_while(is_due);
    // The log must have room for publishers and outcomes, too.
    let n_bytes_max = SCHEDULED_STEP_BYTES.min(replica.uncommitted_bytes_max() / 8);
    let mut n_bytes = 0;
    let fits = |(_, event): &(Offset, &ScheduledEvent)| {
        let is_first = n_bytes == 0;
        n_bytes += event.n_bytes as usize;
        is_first || n_bytes <= n_bytes_max
    };
    let events = due.chain(replica.scheduled_to_rewrite()).take(SCHEDULED_STEP_EVENTS);
    events.take_while(fits).map(|(offset, event)| (offset, event.topic)).collect()
}
