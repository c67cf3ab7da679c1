//! `tidings schedule`: list, show, set, run and remove cron schedules.

use clap::Subcommand;
use serde_json::value::RawValue;
use tidings::api::routes::{ListSchedules, RemoveSchedule, RunSchedule, SetSchedule, ShowSchedule};
use tidings::api::{Empty, NewSchedule, ScheduleInfo, ScheduleState, TickInfo, printable};
use tidings_command::context::Context;
use tidings_command::error::CliError;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// List the schedules, with their next and last ticks
    Ls,
    /// Show a schedule and its next due times
    Show {
        /// Name of the schedule; SERVICE.NAME if a service declares it
        name: String,
    },
    /// Create or change a schedule that publishes an event each time it is due
    ///
    /// Example: tidings schedule set report '0 2 * * MON-FRI' --zone Europe/Berlin --topic reports --type report.due.v1
    ///
    /// The command is idempotent. To schedule a single event, see `tidings publish --help`.
    Set {
        /// Name of the schedule, without a dot
        name: String,
        /// Minute, hour, day, month and weekday, in quotes: '0 2 * * *'
        cron: String,
        /// Time zone of the expression, such as Europe/Berlin; UTC by default
        #[arg(long)]
        zone: Option<String>,
        /// Topic to publish to; created if necessary
        #[arg(long)]
        topic: String,
        /// Event type
        #[arg(long = "type", value_name = "TYPE")]
        kind: String,
        /// Event key; defaults to the schedule's name
        #[arg(long)]
        key: Option<String>,
        /// Event payload as JSON; defaults to the name and the due time
        #[arg(long, value_parser = parse_json)]
        data: Option<Box<RawValue>>,
    },
    /// Publish an extra tick now, without changing the next due time
    Run {
        /// Name of the schedule; SERVICE.NAME if a service declares it
        name: String,
    },
    /// Remove a schedule that no running service declares
    Rm {
        /// Name of the schedule
        name: String,
    },
}

const HEADER: [&str; 6] = ["NAME", "CRON", "ZONE", "STATE", "NEXT", "LAST"];

pub(crate) async fn run(context: &Context, command: Command) -> Result<(), CliError> {
    let server = context.client()?;
    let output = &context.output;
    match command {
        Command::Ls => {
            let schedules = server.call(ListSchedules::request()).await?;
            output.list(&schedules, &HEADER, cells)?;
            if let Some(first) = schedules.first() {
                output.next(&[&format!("tidings schedule show {}", first.name)]);
            } else {
                output.hint(
                    "no cron schedules; `tidings event scheduled` lists one-off scheduled events",
                );
                output.next(&["tidings schedule set --help"]);
            }
        }
        Command::Show { name } => {
            let schedule = server.call(ShowSchedule::request(&name)).await?;
            output.one(&schedule, details)?;
            output.next(&[&next_command(&schedule)]);
        }
        Command::Set { name, cron, zone, topic, kind, key, data } => {
            let data_is_null = data.as_ref().is_some_and(|data| data.get() == "null");
            let body = NewSchedule { cron, zone, topic, kind, key, data, data_is_null };
            let schedule = server.call(SetSchedule::request(&name, &body)).await?;
            output.one(&schedule, details)?;
            output.next(&[&next_command(&schedule)]);
        }
        Command::Run { name } => {
            let schedule = server.call(RunSchedule::request(&name, &Empty {})).await?;
            output.one(&schedule, |it| {
                format!("published an extra tick of {name}; the next one is due at {}", it.next_at)
            })?;
            output.next(&[&next_command(&schedule)]);
        }
        Command::Rm { name } => {
            let schedule = server.call(RemoveSchedule::request(&name)).await?;
            output.one(&schedule, |_| format!("schedule {name} removed"))?;
            output.next(&["tidings schedule ls"]);
        }
    }
    Ok(())
}

fn parse_json(text: &str) -> serde_json::Result<Box<RawValue>> {
    serde_json::from_str(text)
}

fn cells(schedule: &ScheduleInfo) -> Vec<String> {
    let ScheduleInfo { name, cron, zone, state, next_at, last_tick, .. } = schedule.clone();
    vec![
        name,
        cron,
        zone,
        state.to_string(),
        next_at,
        last_tick.map_or_else(|| "-".to_owned(), |it| it.due_at),
    ]
}

fn details(schedule: &ScheduleInfo) -> String {
    let ScheduleInfo { name, cron, description, zone, topic, kind, key, next_at, .. } = schedule;
    let owner = schedule.service.as_ref().map(|group| format!(", declared by the service {group}"));
    let delay = match schedule.state {
        ScheduleState::Waiting => ", waits until the last tick is handled",
        ScheduleState::Late => ", late; see `tidings status`",
        _ => "",
    };
    let last = schedule.last_tick.as_ref().map(|TickInfo { due_at, is_pending, .. }| {
        format!("{due_at}{}", if *is_pending { ", not handled yet" } else { "" })
    });
    let mut lines = vec![
        format!("schedule  {name}{}", owner.unwrap_or_default()),
        format!("cron      {cron} in {zone}: {description}"),
        format!("event     {kind} in {topic}, with the key {key}"),
    ];
    lines.extend(schedule.data.iter().map(|data| format!("data      {data}")));
    lines.push(format!("last      {}", last.as_deref().unwrap_or("none yet")));
    lines.push(format!("next      {next_at}{delay}"));
    lines.extend(schedule.later.iter().map(|time| format!("          {time}")));
    lines.iter().map(|line| printable(line)).collect::<Vec<_>>().join("\n")
}

fn next_command(schedule: &ScheduleInfo) -> String {
    match &schedule.last_tick {
        Some(TickInfo { topic, offset, .. }) => format!("tidings event show {topic}@{offset}"),
        None => format!("tidings schedule run {}", schedule.name),
    }
}
