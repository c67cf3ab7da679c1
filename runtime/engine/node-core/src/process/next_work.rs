//! Tells for how long a leader has nothing to do, so that a test can skip that time.

use std::time::Duration;

use tidings_types::id::GroupId;
use tidings_types::offset::TopicOffset;
use tidings_types::seam::{TurnTime, millis};

use crate::process::NodeProcess;

/// The next work of a process, unless a request brings other work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NextWork {
    /// The time until the work; zero if it is due or under way.
    pub after: Duration,
    /// The group that has the work; `None` for work of the log, such as a write or a scheduled event.
    pub group: Option<GroupId>,
}

impl<R> NodeProcess<R> {
    /// The next timer, retry, tick, scheduled event, deadline or other work. Heartbeats and periodic checks do not count.
    pub fn next_work(&self, now: TurnTime) -> Option<NextWork> {
        let replica = &self.replica;
        let status = replica.status();
        let is_busy = !self.leads()
            || status.applied < status.last_index
            || replica.is_gathering()
            || !self.delivery.work.is_empty()
            || self.delivery.n_reads > 0
            || self.process.is_publishing();
        let cx = self.delivery.job_context(now, replica);
        let of_log = if is_busy { Some(0) } else { self.jobs.next_work(&cx).map(millis) };

        let clocks = self.clocks(now);
        let of_groups =
            self.delivery.dispatcher.idle_ms(clocks).map(|(group, ms)| (Some(group), ms));
        let (group, ms) = of_groups.chain(of_log.map(|ms| (None, ms))).min_by_key(|&(_, ms)| ms)?;
        Some(NextWork { after: Duration::from_millis(ms), group })
    }

    /// The events of a group that its running members have got and not reported, if this process leads.
    pub fn running_events(&self, group: GroupId) -> Vec<TopicOffset> {
        self.delivery.dispatcher.running_events(group)
    }
}
