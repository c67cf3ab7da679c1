//! The problems of work for later: a topic without capacity for scheduled events, and a cron schedule that does not tick.

use tidings_api::{ProblemInfo, ProblemKind, Severity, time_text};
use tidings_config::quantity::show_rounded_size;
use tidings_state_machine::{CronSchedule, StateMachine};
use tidings_types::event::EventTiming;
use tidings_types::limits::TOPIC_SCHEDULED_BYTES_MAX;
use tidings_types::name::ScheduleName;

use crate::problems::text::problem;

/// How late a tick may be, which is longer than an election or the restart of a service.
const LATE_MS: u64 = 60_000;
/// The most schedules for which one kind of problem is shown. If many schedules have a problem, it has one cause.
const SCHEDULES_SHOWN_MAX: usize = 10;

pub(crate) fn schedule_full(topic: &str) -> ProblemInfo {
    ProblemInfo {
        detail: format!(
            "Its scheduled events have reached the quota of {}. Until some are due or cancelled, publishers that \
             schedule an event get an error, and handlers that schedule one are retried. Other topics are not \
             affected.",
            show_rounded_size(TOPIC_SCHEDULED_BYTES_MAX)
        ),
        command: format!("tidings event scheduled --topic {topic}"),
        ..problem(
            Severity::Error,
            ProblemKind::ScheduleFull,
            format!("No more events can be scheduled for {topic}"),
        )
    }
}

/// Whether a tick is long overdue, although its group has settled the last tick.
pub(crate) fn is_late(state: &StateMachine, schedule: &CronSchedule, wall_ms: u64) -> bool {
    wall_ms > schedule.next_ms + LATE_MS
        && !state.cron().awaits_last_tick(schedule)
        && state.cron().makes_ticks(&schedule.definition)
}

/// The cron schedules whose tick is long overdue.
pub(crate) fn overdue_schedules(state: &StateMachine, wall_ms: u64) -> Vec<ProblemInfo> {
    let own =
        state.cron().schedules().iter().filter(|(_, it)| state.cron().makes_ticks(&it.definition));
    let overdue = own.filter(|(_, it)| wall_ms > it.next_ms + LATE_MS);
    let describe = |(name, schedule): (&ScheduleName, &CronSchedule)| {
        let capacity = state
            .disk()
            .disk_quotas()
            .check_topic(schedule.definition.topic, EventTiming::Immediate);
        let cause = match capacity {
            _ if state.cron().awaits_last_tick(schedule) => {
                "its service has not finished the last tick".to_owned()
            }
            Err(refused) => refused.to_string(),
            Ok(()) => {
                "there is no leader, or its disk is full, or its logs show an error".to_owned()
            }
        };
        let group = schedule
            .definition
            .group
            .and_then(|it| Some(state.groups().topics_of(it)?.0.to_string()));
        ProblemInfo {
            detail: format!(
                "Its tick is not published, because {cause}. Once it resumes, a single tick covers all missed ones."
            ),
            since: Some(time_text(schedule.next_ms)),
            base_service: group.clone(),
            service: group,
            command: format!("tidings schedule show {name}"),
            ..problem(
                Severity::Warning,
                ProblemKind::ScheduleOverdue,
                format!("The schedule {name} is overdue"),
            )
        }
    };
    overdue.take(SCHEDULES_SHOWN_MAX).map(describe).collect()
}

/// The cron schedules that have ticked while the clock was ahead.
pub(crate) fn schedules_ahead(state: &StateMachine, wall_ms: u64) -> Vec<ProblemInfo> {
    let is_ahead = |it: &CronSchedule| it.last.is_some_and(|last| last.due_ms > wall_ms + LATE_MS);
    let describe = |(name, schedule): (&ScheduleName, &CronSchedule)| ProblemInfo {
        detail: format!(
            "Its last tick is in the future, so it does not tick before {}. If the clock is now correct, trigger an \
             extra tick to reset the schedule.",
            time_text(schedule.next_ms)
        ),
        command: format!("tidings schedule run {name}"),
        ..problem(
            Severity::Warning,
            ProblemKind::ScheduleAhead,
            format!("The schedule {name} is ahead of the clock"),
        )
    };
    state
        .cron()
        .schedules()
        .iter()
        .filter(|(_, it)| is_ahead(it))
        .take(SCHEDULES_SHOWN_MAX)
        .map(describe)
        .collect()
}
