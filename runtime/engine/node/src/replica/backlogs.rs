//! The newest description of each large backlog, which the leader keeps for all callers.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tidings_core::Leader;
use tidings_node_core::NodeProcess;
use tidings_node_core::backlog::Backlog;
use tidings_types::id::GroupId;

/// The most events of a backlog that is described for each request. Describing a backlog visits all of its keys, and
/// delivery waits meanwhile. A backlog of more events than this is therefore described only once in [`INTERVAL`].
const CHEAP_EVENTS_MAX: u64 = 1_000;
const INTERVAL: Duration = Duration::from_secs(1);

/// Each large backlog with the monotonic time at which it was described.
#[derive(Debug, Default)]
pub(crate) struct Backlogs(BTreeMap<GroupId, (Duration, Backlog)>);

impl Backlogs {
    /// The backlogs of these groups; none unless this node leads.
    pub(crate) fn describe<R>(
        &mut self,
        process: &NodeProcess<R>,
        groups: BTreeSet<GroupId>,
        now: Duration,
    ) -> BTreeMap<GroupId, Backlog> {
        let large = &mut self.0;
        if process.leader() != Leader::This {
            large.clear();
            return BTreeMap::new();
        }
        large.retain(|_, (at, _)| now < *at + INTERVAL);
        let describe = |group: GroupId| {
            if let Some((_, backlog)) = large.get(&group) {
                return Some((group, backlog.clone()));
            }
            let backlog = process.backlog(group)?;
            if backlog.n_events > CHEAP_EVENTS_MAX {
                large.insert(group, (now, backlog.clone()));
            }
            Some((group, backlog))
        };
        groups.into_iter().filter_map(describe).collect()
    }

    pub(crate) fn clear(&mut self) {
        self.0.clear();
    }
}
