//! The newest backlog of each group, which the leader keeps for all callers.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tidings_core::backlog::Backlog;
use tidings_core::{Leader, Process};
use tidings_types::id::GroupId;

/// Describing a backlog visits all of its keys, and delivery waits meanwhile. A backlog of more events
/// than this is therefore described only once in [`INTERVAL`].
const CHEAP_EVENTS_MAX: u64 = 1_000;
const INTERVAL: Duration = Duration::from_secs(1);

/// Each backlog with the monotonic time at which it was described. Empty unless this node leads.
#[derive(Debug, Default)]
pub(crate) struct Backlogs(Mutex<BTreeMap<GroupId, (Duration, Backlog)>>);

impl Backlogs {
    /// Asks the dispatcher for the backlogs that are due. Runs in the PubSub actor.
    pub(crate) fn refresh<R>(&self, process: &Process<R>, groups: Vec<GroupId>, now: Duration) {
        let mut known = self.lock();
        let mut earlier = std::mem::take(&mut *known);
        if process.leader() != Leader::This {
            return;
        }
        let is_kept = |(at, backlog): &(Duration, Backlog)| {
            CHEAP_EVENTS_MAX < backlog.n_events && now < *at + INTERVAL
        };
        for group in groups {
            let kept = earlier.remove(&group).filter(is_kept);
            let newest = kept.or_else(|| Some((now, process.backlog(group)?)));
            known.extend(newest.map(|newest| (group, newest)));
        }
    }

    pub(crate) fn all(&self) -> BTreeMap<GroupId, Backlog> {
        self.lock().iter().map(|(group, (_, backlog))| (*group, backlog.clone())).collect()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<GroupId, (Duration, Backlog)>> {
        // After a panic, backlogs are only missing until the next refresh.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
