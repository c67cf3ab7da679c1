//! Cron schedules: list, show, set, run and remove.

use std::iter::successors;

use serde_json::value::RawValue;
use tidings_actors::error::{CallError, CommandError};
use tidings_api::{AuditRecord, ScheduleInfo, ScheduleState, TickInfo, time_text};
use tidings_core::cron::Cron;
use tidings_node::handle::NodeHandle;
use tidings_node::handle::cell_calls::CellCall;
use tidings_node::handle::reports::Scope;
use tidings_node::storage::reader::EventReader;
use tidings_state_machine::{CronSchedule, StateMachine};
use tidings_types::cron::{Definition, ScheduleChange, ScheduleRefused, ScheduleRequest};
use tidings_types::filter::EventFilter;
use tidings_types::layout::command::Command;
use tidings_types::name::{GroupName, ScheduleName};

use crate::admin::Admin;
use crate::error::FindError;
use crate::problems::schedule::is_late;
use crate::rpcs::cells::RunSchedule;

/// The due times after the next one that a single schedule shows.
const LATER_TIMES: usize = 4;

/// The facts of the replicated state about one schedule.
struct FoundSchedule {
    name: ScheduleName,
    schedule: CronSchedule,
    group: Option<String>,
    is_pending: bool,
    is_late: bool,
}

impl FoundSchedule {
    fn new(
        state: &StateMachine,
        name: &ScheduleName,
        schedule: &CronSchedule,
        wall_ms: u64,
    ) -> Self {
        let group = schedule.definition.group.and_then(|group| state.groups().topics_of(group));
        Self {
            name: name.clone(),
            schedule: schedule.clone(),
            group: group.map(|(name, _)| name.to_string()),
            is_pending: state.cron().awaits_last_tick(schedule),
            is_late: is_late(state, schedule, wall_ms),
        }
    }
}

/// Manages cron schedules.
#[derive(Clone, Copy)]
pub struct Schedules<'a> {
    admin: &'a Admin,
    node: &'a NodeHandle,
    reader: &'a EventReader,
}

impl Admin {
    pub const fn schedules(&self) -> Schedules<'_> {
        Schedules { admin: self, node: &self.node, reader: &self.reader }
    }
}

impl Schedules<'_> {
    /// All schedules, by name.
    ///
    /// # Errors
    /// If the node has stopped or does not answer.
    pub async fn list(self) -> Result<Vec<ScheduleInfo>, CallError> {
        let wall_ms = self.node.wall_ms();
        let all = self.node.read_state(move |state| {
            let schedules = state.cron().schedules().iter();
            schedules
                .map(|(name, schedule)| FoundSchedule::new(state, name, schedule, wall_ms))
                .collect::<Vec<_>>()
        });
        Ok(all.await?.into_iter().map(|found| self.schedule_info(found, 0)).collect())
    }

    /// One schedule, with some later due times.
    ///
    /// # Errors
    /// If the schedule does not exist, or the node does not reply.
    pub async fn get(self, name: &ScheduleName) -> Result<ScheduleInfo, FindError> {
        let wanted = name.clone();
        let wall_ms = self.node.wall_ms();
        let found = self.node.read_state(move |state| {
            let (name, schedule) = state.cron().schedules().get_key_value(&wanted)?;
            Some(FoundSchedule::new(state, name, schedule, wall_ms))
        });
        let missing = || FindError::NotFound { what: format!("schedule {name}") };
        Ok(self.schedule_info(found.await?.ok_or_else(missing)?, LATER_TIMES))
    }

    /// Creates or changes a schedule. Repeating it changes nothing.
    ///
    /// # Errors
    /// If the schedule is invalid, or the command fails.
    pub async fn set(
        self,
        name: &ScheduleName,
        definition: Definition,
    ) -> Result<ScheduleInfo, FindError> {
        self.node.run(ScheduleRequest::Set { name: name.clone(), definition }).await?;
        self.get(name).await
    }

    /// Publishes an extra tick now. The next due time stays. The schedule of a service ticks in the cell that owns its
    /// key, which then stores the `audit` record too.
    ///
    /// # Errors
    /// If the schedule does not exist, or the command fails.
    pub async fn run(
        self,
        name: &ScheduleName,
        audit: Option<AuditRecord>,
    ) -> Result<ScheduleInfo, FindError> {
        let here = self.run_here(name).await;
        let rpc = RunSchedule { name: name.clone(), audit };
        self.admin.cells().or_call_owner(here, CellCall::once, &rpc).await
    }

    pub(crate) async fn run_here(self, name: &ScheduleName) -> Result<ScheduleInfo, FindError> {
        self.node.run(ScheduleRequest::Run { name: name.clone() }).await?;
        self.get(name).await
    }

    /// Removes a schedule. Returns its last description.
    ///
    /// # Errors
    /// If the schedule does not exist, a running service declares it, or the command fails.
    pub async fn remove(self, name: &ScheduleName) -> Result<ScheduleInfo, FindError> {
        let info = self.get(name).await?;
        let name = name.clone();
        if let Some(group) = info.service.as_ref().and_then(|group| GroupName::new(group).ok()) {
            let found = self.admin.groups().find(&group).await?;
            let ticks = EventFilter::of_ticks(&info.kind);
            let view = self.admin.cluster().view_of(Scope::group(&found.name)).await?;
            if !view.members_with(&found, |it| *it == ticks).is_empty() {
                return Err(CommandError::Refused(
                    ScheduleRefused::Declared { name, group }.into(),
                )
                .into());
            }
        }
        self.node.run(Command::ChangeCron(ScheduleChange::Remove { name })).await?;
        Ok(info)
    }

    fn schedule_info(self, found: FoundSchedule, n_later: usize) -> ScheduleInfo {
        let FoundSchedule { name, schedule, group, is_pending, is_late } = found;
        let Definition { timing, topic, event, .. } = schedule.definition;
        let cron = Cron::parse(&timing).ok();
        let wall_ms = self.node.wall_ms();
        let text =
            |ms| cron.as_ref().and_then(|it| it.local_text(ms)).unwrap_or_else(|| time_text(ms));
        let times =
            successors(Some(schedule.next_ms.max(wall_ms)), |&ms| cron.as_ref()?.next_after(ms));
        let schedule_state = if is_pending && schedule.next_ms <= wall_ms {
            ScheduleState::Waiting
        } else if is_late {
            ScheduleState::Late
        } else {
            ScheduleState::Scheduled
        };
        ScheduleInfo {
            name: name.to_string(),
            cron: timing.expression,
            description: cron.as_ref().map(Cron::describe).unwrap_or_default(),
            zone: timing.zone,
            service: group,
            topic: self.reader.topic_text(topic),
            kind: event.kind,
            key: event.key,
            data: event.data.and_then(|json| RawValue::from_string(json).ok()),
            state: schedule_state,
            next_at: text(schedule.next_ms),
            later: times.skip(1).take(n_later).map(text).collect(),
            last_tick: schedule.last.map(|last| TickInfo {
                due_at: text(last.due_ms),
                topic: self.reader.topic_text(last.topic),
                offset: last.offset.get(),
                is_pending,
            }),
        }
    }
}
