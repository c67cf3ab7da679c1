//! What the dispatcher tells the [catch-up job](crate::jobs) about its groups.

use std::collections::BTreeSet;

use tidings_core::worker_batches::BatchId;
use tidings_types::id::GroupId;
use tidings_types::layout::catch_up::TopicType;
use tidings_types::offset::TopicOffset;

use crate::dispatcher::Dispatcher;
use crate::dispatcher::events::healthy_batch::HealthyBatch;
use crate::dispatcher::members::event_types::Handling;

/// Identifies a time in which a group starts no event, because it waits for a catch-up. A seek begins another one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CatchUpHold(Option<BatchId>);

impl Dispatcher {
    /// The hold of a group that waits for a catch-up.
    pub(crate) fn catch_up_hold(&self, group: GroupId) -> Option<CatchUpHold> {
        let found = self.groups.get(&group)?;
        found.is_catching_up.then_some(CatchUpHold(found.first_batch))
    }

    /// Whether a group waits for a catch-up, and all its members have reported the events that they hold.
    pub(crate) fn awaits_catch_up(&self, group: GroupId) -> bool {
        let found = self.groups.get(&group);
        found.is_some_and(|found| found.is_catching_up && found.members.can_deliver(&self.sessions))
    }

    /// The events of a group that are at a member, or whose outcome is not committed.
    pub(crate) fn delivered_events(&self, group: GroupId) -> BTreeSet<TopicOffset> {
        let Some(found) = self.groups.get(&group) else { return BTreeSet::new() };
        let healthy = found.scheduler.healthy_batches().filter(|batch| batch.sent.is_some());
        healthy
            .flat_map(HealthyBatch::addresses)
            .chain(found.scheduler.events().delivered())
            .collect()
    }

    /// How the versions that last ran a group treat a type; `None` if none has run in this term.
    pub(crate) fn handling(&self, group: GroupId, of: TopicType) -> Option<Handling> {
        self.groups.get(&group)?.scheduler.types.handling(of)
    }
}
