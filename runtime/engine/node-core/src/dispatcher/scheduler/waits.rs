//! Tells operators why a single event waits.

use tidings_types::offset::TopicOffset;

use super::Scheduler;
use crate::backlog::WaitReason;
use crate::dispatcher::events::tracked_events::{Stage, TrackedId};
use crate::work::{EventWait, UnsettledEvent, WaitCause};

/// The keys of each queue, and of all queues, among which the oldest event is searched.
const QUEUE_KEYS_SEARCHED: usize = 1_000;
const KEYS_SEARCHED: usize = 10_000;

impl Scheduler {
    /// Why an event waits, given that it does not run.
    pub(crate) fn wait_of(
        &self,
        UnsettledEvent { event, key_hash }: UnsettledEvent,
        is_quota_full: bool,
    ) -> EventWait {
        let has_outcome =
            |id: &TrackedId| !matches!(self.get(*id).stage(), Stage::Waiting | Stage::InFlight);
        let first_of_key = || self.table.key(self.table.find_key(key_hash)?).first();
        let tracked = || {
            let id = self.find(event).filter(has_outcome).or_else(first_of_key)?;
            Some((self.get(id).address(), self.get(id).stage(), self.cause_of(id, is_quota_full)))
        };
        let Some((first, stage, cause)) = self.healthy_event_of(key_hash).or_else(tracked) else {
            return EventWait::Own(self.cause_of_unread());
        };
        if first == event {
            EventWait::Own(cause)
        } else if stage == Stage::InFlight {
            EventWait::BehindRunning(first)
        } else {
            EventWait::BehindWaiting { first, cause }
        }
    }

    /// The event that a key has in a healthy batch. It is the first of its key.
    fn healthy_event_of(&self, key_hash: u64) -> Option<(TopicOffset, Stage, WaitCause)> {
        if !self.healthy.is_busy(key_hash) {
            return None;
        }
        let (first, stage) = self.healthy_batches().find_map(|batch| {
            let healthy = batch.events.iter().find(|it| it.event.key_hash == key_hash)?;
            Some((healthy.at, batch.stage.counted()))
        })?;
        let cause = match stage {
            Stage::Done => WaitCause::Commit,
            _ => WaitCause::Backlog(WaitReason::FreeWorker),
        };
        Some((first, stage, cause))
    }

    fn cause_of(&self, id: TrackedId, is_quota_full: bool) -> WaitCause {
        let tracked = self.get(id);
        match (tracked.stage(), self.table.key(tracked.key).place()) {
            (Stage::InFlight, _) => WaitCause::Backlog(WaitReason::FreeWorker),
            (Stage::Waiting, Some(place)) => {
                WaitCause::Backlog(self.reason(place.queue, is_quota_full))
            }
            (Stage::DeadLettering, _) if is_quota_full => {
                WaitCause::Backlog(WaitReason::DeadLetterQuota)
            }
            (Stage::Waiting, None) if self.claims.holds(self.key_hash(id)) => WaitCause::Claim,
            _ => WaitCause::Commit,
        }
    }

    /// The leader reads only a little ahead of the workers, so an unread event waits for what the events before it do.
    fn cause_of_unread(&self) -> WaitCause {
        if self.is_full() {
            WaitCause::ReadingLimit
        } else if self.is_at_limit() {
            WaitCause::Backlog(WaitReason::ServiceLimit)
        } else {
            WaitCause::Backlog(WaitReason::FreeWorker)
        }
    }

    /// About the oldest event that waits for something other than an event of its key.
    pub(crate) fn oldest_queued(&self) -> Option<TopicOffset> {
        let keys =
            self.all_queues().flat_map(|(_, queued)| queued.keys.iter().take(QUEUE_KEYS_SEARCHED));
        let firsts = keys.take(KEYS_SEARCHED).filter_map(|&(_, key)| self.table.key(key).first());
        let tracked = firsts.map(|id| (self.get(id).order, self.get(id).address()));
        let healthy = self.healthy.waiting().filter_map(|batch| batch.events.first());
        let (_, oldest) =
            tracked.chain(healthy.map(|first| (Some(first.order), first.at))).min()?;
        Some(oldest)
    }
}
