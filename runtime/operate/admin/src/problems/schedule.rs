//! The problems of work for later: a topic without room for scheduled events, and an overdue cron schedule.

use tidings_api::{ProblemInfo, time_text};
use tidings_config::quantity::show_rounded_size;
use tidings_state_machine::{CronSchedule, StateMachine};
use tidings_types::limits::TOPIC_SCHEDULED_BYTES_MAX;
use tidings_types::name::ScheduleName;

use crate::problems::text::problem;

/// A tick may be this late, which is longer than an election or the restart of a service.
const LATE_MS: u64 = 60_000;
/// Many overdue schedules have one cause.
const OVERDUE_SHOWN_MAX: usize = 10;

pub(crate) fn schedule_full(topic: &str) -> ProblemInfo {
    ProblemInfo {
        detail: format!(
            "Its scheduled events have reached the quota of {}. Until some are due or cancelled, publishers \
             that schedule an event get an error, and such handlers are retried. Other topics are not affected.",
            show_rounded_size(TOPIC_SCHEDULED_BYTES_MAX)
        ),
        command: format!("tidings scheduled ls --topic {topic}"),
        ..problem(3, "schedule_full", format!("No more events can be scheduled for {topic}"))
    }
}

/// Whether a tick is long overdue, although its group has settled the last tick.
pub(crate) fn is_late(state: &StateMachine, schedule: &CronSchedule, wall_ms: u64) -> bool {
    schedule.next_ms + LATE_MS < wall_ms && !state.awaits_last_tick(schedule)
}

/// The cron schedules whose tick is long overdue.
pub(crate) fn overdue_schedules(state: &StateMachine, wall_ms: u64) -> Vec<ProblemInfo> {
    let overdue = state.cron_schedules().iter().filter(|(_, it)| it.next_ms + LATE_MS < wall_ms);
    let describe = |(name, schedule): (&ScheduleName, &CronSchedule)| {
        let room = state.disk_shares().check_topic(schedule.definition.topic, false);
        let cause = match room {
            _ if state.awaits_last_tick(schedule) => {
                "its service has not finished the last tick".to_owned()
            }
            Err(refused) => refused.to_string(),
            Ok(()) => {
                "there is no leader, or its disk is full, or its log lines name an error".to_owned()
            }
        };
        let group =
            schedule.definition.group.and_then(|it| Some(state.group_topics(it)?.0.to_string()));
        ProblemInfo {
            detail: format!(
                "Its tick is not published, because {cause}. Afterwards, one tick stands for all missed times."
            ),
            since: Some(time_text(schedule.next_ms)),
            service: group.clone(),
            group,
            command: format!("tidings schedule show {name}"),
            ..problem(2, "schedule_overdue", format!("The schedule {name} is overdue"))
        }
    };
    overdue.take(OVERDUE_SHOWN_MAX).map(describe).collect()
}
