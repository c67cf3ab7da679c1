//! The table of cron schedules, each with its next due time and its last tick.
//!
//! All times come from the leader, because replicas may have different rules for a zone, and a search for a time
//! must not be able to stop them all.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tidings_types::cron::Definition;
use tidings_types::id::{GroupId, TopicId};
use tidings_types::name::ScheduleName;
use tidings_types::offset::Offset;

/// A named cron schedule. Its times are wall times in milliseconds since 1970.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CronSchedule {
    pub definition: Definition,
    /// The number of this version of the schedule. It changes with the definition and with `next_ms`. No other schedule
    /// ever has the same revision.
    pub revision: u64,
    pub next_ms: u64,
    pub last: Option<LastTick>,
}

/// The newest tick of a schedule.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastTick {
    pub due_ms: u64,
    pub topic: TopicId,
    pub offset: Offset,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CronTable {
    schedules: Arc<BTreeMap<ScheduleName, CronSchedule>>,
    last_revision: u64,
}

impl CronTable {
    pub(crate) fn all(&self) -> &BTreeMap<ScheduleName, CronSchedule> {
        &self.schedules
    }

    /// Creates or changes a schedule, as [`Store`](tidings_types::cron::ScheduleChange::Store) describes.
    pub(crate) fn store(
        &mut self,
        name: ScheduleName,
        definition: Definition,
        wall_ms: u64,
        first_ms: u64,
    ) {
        let old = self.schedules.get(&name);
        if old.is_some_and(|old| old.definition == definition) {
            return;
        }
        let kept =
            old.filter(|old| old.next_ms <= wall_ms || old.definition.timing == definition.timing);
        self.last_revision = self.last_revision.wrapping_add(1);
        let schedule = CronSchedule {
            definition,
            revision: self.last_revision,
            next_ms: kept.map_or(first_ms, |old| old.next_ms),
            last: old.and_then(|old| old.last),
        };
        Arc::make_mut(&mut self.schedules).insert(name, schedule);
    }

    /// Notes a tick. An extra tick has no `next_ms`.
    pub(crate) fn note_tick(&mut self, name: &ScheduleName, tick: LastTick, next_ms: Option<u64>) {
        let schedule =
            Arc::make_mut(&mut self.schedules).get_mut(name).expect("the tick was checked");
        schedule.last = Some(tick);
        if let Some(next_ms) = next_ms {
            self.last_revision = self.last_revision.wrapping_add(1);
            schedule.revision = self.last_revision;
            schedule.next_ms = next_ms;
        }
    }

    /// Goes on with a schedule, if it exists, where another cell has stopped.
    pub(crate) fn set_next(&mut self, name: &ScheduleName, next_ms: u64) {
        if let Some(schedule) = Arc::make_mut(&mut self.schedules).get_mut(name) {
            self.last_revision = self.last_revision.wrapping_add(1);
            schedule.revision = self.last_revision;
            schedule.next_ms = next_ms;
        }
    }

    pub(crate) fn remove(&mut self, name: &ScheduleName) -> Option<CronSchedule> {
        Arc::make_mut(&mut self.schedules).remove(name)
    }

    /// Renames a schedule, if it exists. It keeps its next time.
    pub(crate) fn rename(&mut self, before: &ScheduleName, after: ScheduleName) {
        let schedules = Arc::make_mut(&mut self.schedules);
        if let Some(schedule) = schedules.remove(before) {
            schedules.insert(after, schedule);
        }
    }

    pub(crate) fn remove_group(&mut self, group: GroupId) {
        Arc::make_mut(&mut self.schedules).retain(|_, it| it.definition.group != Some(group));
    }
}
