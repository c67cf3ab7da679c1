//! Queries about cron schedules.

use std::collections::BTreeMap;

use tidings_types::cell::ForeignKey;
use tidings_types::cron::{Definition, ScheduleRefused};
use tidings_types::id::TopicId;
use tidings_types::name::ScheduleName;

use crate::state::StateMachine;
use crate::state::cron::table::CronSchedule;

/// Queries about cron schedules.
#[derive(Clone, Copy, Debug)]
pub struct CronQueries<'a> {
    state: &'a StateMachine,
}

impl StateMachine {
    pub const fn cron(&self) -> CronQueries<'_> {
        CronQueries { state: self }
    }
}

impl<'a> CronQueries<'a> {
    /// Whether this cell makes the ticks of a schedule. Each cell has the schedules of its services, and one of them
    /// ticks: the owner of the schedule's key.
    pub fn makes_ticks(self, definition: &Definition) -> bool {
        let is_in_doubt = definition.group.is_some() && self.state.topics.is_ownership_in_doubt;
        !is_in_doubt && self.check_tick(definition).is_ok()
    }

    /// Checks that this cell may make an extra tick of a schedule.
    ///
    /// # Errors
    /// If it belongs to a service, and this cell does not own its key.
    pub fn check_tick(
        self,
        Definition { group, event, .. }: &Definition,
    ) -> Result<(), ForeignKey> {
        group.map_or(Ok(()), |group| self.state.cells().check_key(group, event.key.as_bytes()))
    }

    pub fn schedules(self) -> &'a BTreeMap<ScheduleName, CronSchedule> {
        self.state.cron.all()
    }

    /// The cron schedule with this name.
    ///
    /// # Errors
    /// If there is no schedule with this name.
    pub fn schedule(self, name: &ScheduleName) -> Result<&'a CronSchedule, ScheduleRefused> {
        self.state
            .cron
            .all()
            .get(name)
            .ok_or_else(|| ScheduleRefused::Missing { name: name.clone() })
    }

    /// Whether the group of a schedule has not settled its last tick. The next tick waits for that, so that ticks do
    /// not pile up for a service that is slow or down.
    pub fn awaits_last_tick(self, schedule: &CronSchedule) -> bool {
        schedule.definition.group.zip(schedule.last).is_some_and(|(group, last)| {
            self.state.subscriptions().n_settled(group, last.topic, last.offset..last.offset.next())
                == Some(0)
        })
    }

    /// Checks that no cron schedule needs a topic.
    ///
    /// # Errors
    /// If a cron schedule publishes to the topic.
    pub fn check_no_schedule(self, topic: TopicId) -> Result<(), ScheduleRefused> {
        let found = self.state.cron.all().iter().find(|(_, it)| it.definition.topic == topic);
        found.map_or(Ok(()), |(name, _)| Err(ScheduleRefused::NeedsTopic { name: name.clone() }))
    }
}
