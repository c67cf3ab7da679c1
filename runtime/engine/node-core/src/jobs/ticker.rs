//! Ticker: decides which cron schedules tick next, and keeps the schedules of services equal to their declarations.
//!
//! It is the part of the leader that computes times. A tick and the next due time are one command, which the log
//! takes only for the revision that the leader has seen. So each tick comes once, whoever leads and whenever.
//!
//! A schedule that could not tick for a while ticks once, for its latest due time.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tidings_core::cron::{Cron, parse_named, timestamp};
use tidings_state_machine::{CronSchedule, StateMachine};
use tidings_types::cron::{
    Advance, DeclaredSchedules, Definition, MISSED_SINCE, ScheduleChange, ScheduleRefused,
    ScheduleRequest, TickData, TickEvent, Timing,
};
use tidings_types::effect::Refused;
use tidings_types::event::{EventTiming, NewEvent};
use tidings_types::id::GroupId;
use tidings_types::layout::command::Command;
use tidings_types::layout::headers;
use tidings_types::layout::records::single_event;
use tidings_types::name::ScheduleName;
use tracing::{error, info};

use crate::dispatcher::Dispatcher;
use crate::jobs::job::{Job, JobContext, JobOutput, JobWork};

/// The maximum number of ticks in one round, so that a midnight does not hold up the heartbeats.
const ROUND_TICKS_MAX: usize = 64;
/// How often the schedules are compared with the declarations.
const REVIEW_INTERVAL: Duration = Duration::from_secs(1);
/// The time for which its service must have run without a schedule before that is removed. During a deploy, the only
/// process that declares it may be restarting.
const UNDECLARED_MAX: Duration = Duration::from_secs(60);
/// How far the clock of an earlier leader may have been ahead without being wrong.
const CLOCK_SKEW_MS: u64 = 10_000;

#[derive(Debug, Default)]
pub(crate) struct Ticker {
    review_at: Duration,
    /// The schedules that no running member declares, and since when.
    undeclared: BTreeMap<ScheduleName, Duration>,
    /// The revisions for which this process cannot compute a time, for example because their zone is newer.
    unreadable: BTreeSet<u64>,
}

impl Job for Ticker {
    fn due(&self, cx: &JobContext<'_>) -> Option<Duration> {
        let JobContext { now, state, dispatcher, .. } = *cx;
        let able = state.cron().schedules().values().filter(|it| self.can_tick(it, state));
        let differs = changed(state, dispatcher).next().is_some()
            || undeclared(state, dispatcher).next().is_some();
        let review = differs.then(|| self.review_at.saturating_sub(now.mono));
        able.map(|it| cx.until(it.next_ms)).chain(review).min()
    }

    fn start(&mut self, cx: &JobContext<'_>, out: &mut JobOutput) {
        let JobContext { now, state, dispatcher, .. } = *cx;
        if cx.append_bytes_max == 0 {
            return;
        }
        self.propose_ticks(now.wall_ms, state, out);
        if now.mono >= self.review_at {
            self.review_at = now.mono + REVIEW_INTERVAL;
            out.proposals.extend(changed(state, dispatcher).map(|it| (JobWork::Cron, it.into())));
            self.propose_removals(cx, out);
        }
    }
}

impl Ticker {
    fn can_tick(&self, schedule: &CronSchedule, state: &StateMachine) -> bool {
        !state.cron().awaits_last_tick(schedule)
            && state.cron().makes_ticks(&schedule.definition)
            && state
                .disk()
                .disk_quotas()
                .check_topic(schedule.definition.topic, EventTiming::Immediate)
                .is_ok()
            && !self.unreadable.contains(&schedule.revision)
    }

    fn propose_ticks(&mut self, wall_ms: u64, state: &StateMachine, out: &mut JobOutput) {
        let schedules = state.cron().schedules().iter();
        let mut due: Vec<_> =
            schedules.filter(|(_, it)| it.next_ms <= wall_ms && self.can_tick(it, state)).collect();
        due.sort_by_key(|(_, schedule)| schedule.next_ms);
        for (name, schedule) in due.into_iter().take(ROUND_TICKS_MAX) {
            match due_tick(name, schedule, wall_ms) {
                Ok(tick) => out.proposals.push((JobWork::Cron, Command::from(tick).into())),
                Err(error) => {
                    error!(%error, "a schedule cannot tick while this node leads");
                    self.unreadable.insert(schedule.revision);
                }
            }
        }
    }

    fn propose_removals(&mut self, cx: &JobContext<'_>, out: &mut JobOutput) {
        let now = cx.now.mono;
        let since = |name: &ScheduleName| self.undeclared.get(name).copied().unwrap_or(now);
        self.undeclared =
            undeclared(cx.state, cx.dispatcher).map(|name| (name.clone(), since(name))).collect();
        for (name, _) in self.undeclared.iter().filter(|&(_, &since)| since + UNDECLARED_MAX <= now)
        {
            info!(schedule = %name, "removing a schedule that its service no longer declares");
            let command = Command::from(ScheduleChange::Remove { name: name.clone() });
            out.proposals.push((JobWork::Cron, command.into()));
        }
    }
}

/// The schedules whose service runs, but in no version that declares them.
fn undeclared<'a>(
    state: &'a StateMachine,
    dispatcher: &'a Dispatcher,
) -> impl Iterator<Item = &'a ScheduleName> {
    state.cron().schedules().iter().filter_map(|(name, schedule)| {
        let versions = dispatcher.declared_schedules(schedule.definition.group?)?;
        versions.iter().all(|version| !version.contains_key(name.short())).then_some(name)
    })
}

/// The declared schedules that are missing, or whose timing no running version declares. So two versions never take
/// turns at changing a schedule, and the version that remains decides, also after a rollback.
fn changed<'a>(
    state: &'a StateMachine,
    dispatcher: &'a Dispatcher,
) -> impl Iterator<Item = ScheduleRequest> {
    dispatcher.groups_with_schedules().flat_map(move |group| {
        let versions = dispatcher.declared_schedules(group).unwrap_or_default();
        let declared: BTreeMap<_, _> = versions.iter().copied().flatten().collect();
        declared.into_iter().filter_map(move |(short, timing)| {
            let (name, definition) = of_service(state, group, short, timing).ok()?;
            let stored = state.cron().schedules().get(&name).map(|it| &it.definition.timing);
            let is_current = stored.is_some() && versions.iter().any(|it| it.get(short) == stored);
            (!is_current).then_some(ScheduleRequest::Set { name, definition })
        })
    })
}

/// The change that fulfils a request at this wall time. `None` if nothing has to change.
pub(crate) fn plan(
    request: ScheduleRequest,
    wall_ms: u64,
    state: &StateMachine,
) -> Result<Option<ScheduleChange>, Refused> {
    let definitions = match request {
        ScheduleRequest::Declare { group, schedules } => missing(state, group, &schedules)?,
        ScheduleRequest::Set { name, definition } => vec![(name, definition)],
        ScheduleRequest::Run { name } => {
            let schedule = state.cron().schedule(&name)?;
            state.cron().check_tick(&schedule.definition).map_err(Refused::ForeignKey)?;
            return Ok(Some(extra_tick(&name, schedule, wall_ms)?));
        }
    };
    let mut schedules = Vec::new();
    for (name, definition) in definitions {
        // The clock of an earlier leader may have been ahead.
        let last = state.cron().schedules().get(&name).and_then(|it| it.last);
        let after_ms = last.map_or(wall_ms, |last| last.due_ms.max(wall_ms));
        let first_ms = parse_named(&name, &definition.timing)?.next_after(after_ms);
        let first_ms = first_ms.ok_or_else(|| never_due(&name))?;
        schedules.push((name, definition, first_ms));
    }
    Ok((!schedules.is_empty()).then_some(ScheduleChange::Store { wall_ms, schedules }))
}

/// The declared schedules that do not exist. A timing that will replace another one later is checked now.
fn missing(
    state: &StateMachine,
    group: GroupId,
    schedules: &DeclaredSchedules,
) -> Result<Vec<(ScheduleName, Definition)>, Refused> {
    let mut missing = Vec::new();
    for (short, timing) in schedules {
        let (name, definition) = of_service(state, group, short, timing)?;
        match state.cron().schedules().get(&name) {
            Some(stored) if stored.definition.timing == *timing => {}
            Some(_) => drop(parse_named(&name, timing)?),
            None => missing.push((name, definition)),
        }
    }
    Ok(missing)
}

fn of_service(
    state: &StateMachine,
    group: GroupId,
    short: &ScheduleName,
    timing: &Timing,
) -> Result<(ScheduleName, Definition), Refused> {
    let (group_name, _) = state.groups().topics_of(group).ok_or(Refused::NoSuchGroup { group })?;
    let name = ScheduleName::of(Some(group_name), short.as_str())?;
    let topic = group_name.tick_topic().ok().and_then(|topic| state.topic_id(&topic));
    let topic = topic.ok_or(Refused::Malformed)?;
    let event = TickEvent::of(&name);
    Ok((name, Definition { timing: timing.clone(), topic, group: Some(group), event }))
}

fn due_tick(
    name: &ScheduleName,
    schedule: &CronSchedule,
    wall_ms: u64,
) -> Result<ScheduleChange, ScheduleRefused> {
    let cron = parse_named(name, &schedule.definition.timing)?;
    let due_ms = cron.last_until(wall_ms).unwrap_or_default().max(schedule.next_ms);
    let next_ms = cron.next_after(wall_ms).ok_or_else(|| never_due(name))?;
    tick(name, schedule, &cron, due_ms, Some(Advance { revision: schedule.revision, next_ms }))
}

/// An operator's tick. It also brings back a schedule that a wrong clock has moved into the future.
fn extra_tick(
    name: &ScheduleName,
    schedule: &CronSchedule,
    wall_ms: u64,
) -> Result<ScheduleChange, ScheduleRefused> {
    let cron = parse_named(name, &schedule.definition.timing)?;
    let earlier_ms = cron.next_after(wall_ms + CLOCK_SKEW_MS).filter(|&it| it < schedule.next_ms);
    let advance = earlier_ms.map(|next_ms| Advance { revision: schedule.revision, next_ms });
    tick(name, schedule, &cron, wall_ms, advance)
}

/// The tick with this due time. Without `advance`, the next due time stays.
fn tick(
    name: &ScheduleName,
    schedule: &CronSchedule,
    cron: &Cron,
    due_ms: u64,
    advance: Option<Advance>,
) -> Result<ScheduleChange, ScheduleRefused> {
    let local_text = |wall_ms| cron.local_text(wall_ms).ok_or_else(|| never_due(name));
    let utc = timestamp(due_ms).ok_or_else(|| never_due(name))?;
    let id = match advance {
        Some(_) => format!("{name}:{utc}"),
        None => format!("{name}:manual:{utc}"),
    };
    let mut encoded_headers = Vec::new();
    if advance.is_some() && schedule.next_ms < due_ms {
        headers::put(&mut encoded_headers, MISSED_SINCE, &local_text(schedule.next_ms)?);
    }
    let usual = TickData { name: name.short().to_owned(), due: local_text(due_ms)?, due_ms };
    let usual = serde_json::to_string(&usual).expect("it has only texts and a number");
    let TickEvent { kind, key, data } = &schedule.definition.event;
    let event = NewEvent {
        id: &id,
        kind,
        key: key.as_bytes(),
        time_ms: due_ms,
        headers: &encoded_headers,
        payload: data.as_ref().unwrap_or(&usual).as_bytes(),
    };
    event.check().map_err(|error| ScheduleRefused::invalid(name.as_str(), &error))?;
    let records = single_event(schedule.definition.topic, &event).into();
    Ok(ScheduleChange::Tick { name: name.clone(), advance, records })
}

fn never_due(name: &ScheduleName) -> ScheduleRefused {
    ScheduleRefused::invalid(name.as_str(), &"it has no further due time in its zone")
}
