//! Retention: when the log is purged, and which groups lose events by that.

use std::time::Duration;

use tidings_types::id::GroupId;
use tidings_types::limits::CHECKPOINT_EVERY_BYTES;
use tidings_types::offset::LogIndex;
use tidings_types::seam::millis;

use crate::purge_points::offset_of;
use crate::state::StateMachine;

/// The events that the log keeps. Events that a group has not settled are kept longer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Retention {
    /// Older events are deleted.
    pub age: Duration,
    /// The oldest events beyond this size are deleted; 0: no limit.
    pub bytes: u64,
    /// A group without a member for this time no longer holds back its events.
    pub idle_group: Duration,
}

impl Retention {
    /// Nothing is deleted.
    pub const FOREVER: Self = Self { age: Duration::MAX, bytes: 0, idle_group: Duration::MAX };

    /// Size of the entries after a purge. Until the next checkpoint the log grows.
    fn bytes_kept(&self) -> u64 {
        self.bytes - CHECKPOINT_EVERY_BYTES.min(self.bytes / 2)
    }
}

impl StateMachine {
    /// The purge that is due at this cluster time: its last entry, and the idle groups that lose
    /// unsettled events. `purged` is the last deleted entry.
    pub fn due_purge(
        &self,
        retention: &Retention,
        now_ms: u64,
        purged: LogIndex,
    ) -> Option<(LogIndex, Vec<GroupId>)> {
        let wanted = self.wanted_purge(retention, now_ms, purged)?;
        let is_idle = |group: &GroupId| {
            self.idle_since_ms(*group).is_some_and(|since_ms| {
                since_ms.saturating_add(millis(retention.idle_group)) <= now_ms
            })
        };
        let idle: Vec<GroupId> = self.groups.keys().copied().filter(is_idle).collect();
        let points = self.purge_points.iter().rev();
        let mut points = points.skip_while(|point| wanted < point.0).take_while(|it| purged < it.0);
        let (mut index, _, mut ends) = points.next()?;
        // The newest purge point with which no group loses events that it may not lose.
        for (group, found) in &self.groups {
            if idle.binary_search(group).is_ok() {
                continue;
            }
            for (&topic, subscription) in &found.subscriptions {
                let floor = subscription.cursor().floor();
                while !self.topics.drops(topic)
                    && offset_of(ends, topic).is_some_and(|end| floor < end)
                {
                    (index, _, ends) = points.next()?;
                }
            }
        }
        let loses =
            |id: &GroupId| self.groups.get(id).is_some_and(|group| !group.behind(ends).is_empty());
        let groups = idle.into_iter().filter(loses).collect();
        Some((index, groups))
    }

    /// Since when a group has had no member. `None` if it has a member, or does not exist.
    pub fn idle_since_ms(&self, group: GroupId) -> Option<u64> {
        let group = self.groups.get(&group)?;
        group.members.is_empty().then_some(group.idle_since_ms)
    }

    /// The purge point that age and size ask for.
    fn wanted_purge(
        &self,
        retention: &Retention,
        now_ms: u64,
        purged: LogIndex,
    ) -> Option<LogIndex> {
        let points = || self.purge_points.iter();
        let is_old = |ts_ms: u64| ts_ms.saturating_add(millis(retention.age)) <= now_ms;
        let by_age = points().rev().find(|(_, facts, _)| is_old(facts.ts_ms)).map(|point| point.0);
        let start = points().find(|point| point.0 == purged).map_or(0, |point| point.1.log_bytes);
        let is_small = |from: u64| self.log_bytes.saturating_sub(from) <= retention.bytes_kept();
        let by_size = (retention.bytes != 0 && !is_small(start)).then(|| {
            let small = points().find(|(_, facts, _)| is_small(facts.log_bytes));
            small.or_else(|| points().next_back()).map(|point| point.0)
        });
        by_age.max(by_size.flatten()).filter(|&wanted| purged < wanted)
    }
}
