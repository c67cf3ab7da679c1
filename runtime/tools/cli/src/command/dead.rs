//! `tidings dead`: list, show, edit, redrive, discard and export dead letters.

mod selection;

mod bulk;

use clap::{Subcommand, ValueEnum};
use serde::Serialize;
use tidings::api::routes::{
    EditDeadLetter, ListDeadLetters, ListServiceDeadLetters, ShowDeadLetter,
};
use tidings::api::{
    DeadLetterInfo, DeadLetterList, DeadLetterQuery, DeadLetterReason, DiscardInfo, EventRef,
    NewPayload, RedriveInfo, StepInfo, StepState, StepsChoice,
};
use tidings_command::context::Context;
use tidings_command::error::CliError;
use tidings_command::output::{Output, count_noun};

use crate::command::answers::FirstAnswers;
use crate::command::dead::bulk::Action;
use crate::command::dead::selection::{DeadLetterArgs, DeadLetterFilterArgs};
use crate::command::event::tell;
use crate::command::event_text;
use crate::command::publish::{content, given};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// List dead letters
    Ls {
        /// List only this service's dead letters
        #[arg(value_name = "SERVICE")]
        group: Option<String>,
        #[command(flatten)]
        filter: DeadLetterFilterArgs,
        /// Maximum number of dead letters to list
        #[arg(long, default_value_t = 100)]
        limit: usize,
    },
    /// Show one dead letter with its event and attempts
    Show {
        /// Name of the service
        #[arg(value_name = "SERVICE")]
        group: String,
        /// The event, as TOPIC@OFFSET
        event: EventRef,
    },
    /// Replace the payload for the next redrive; the original is kept
    Edit {
        /// Name of the service
        #[arg(value_name = "SERVICE")]
        group: String,
        /// The event, as TOPIC@OFFSET
        event: EventRef,
        /// The new payload as JSON, or - for standard input
        payload: String,
        /// Read the payload as base64, for data that is not JSON
        #[arg(long)]
        base64: bool,
        /// What to do with the recorded steps; required if the dead letter has any
        #[arg(long, value_enum)]
        steps: Option<StepsArg>,
    },
    /// Deliver dead letters again, ahead of queued events of the same key
    Redrive {
        /// Name of the service
        #[arg(value_name = "SERVICE")]
        group: String,
        #[command(flatten)]
        selection: DeadLetterArgs,
        /// Only count them
        #[arg(long)]
        dry_run: bool,
        /// Maximum events per second
        #[arg(long, value_parser = clap::value_parser!(u32).range(1..), conflicts_with = "dry_run")]
        rate: Option<u32>,
    },
    /// Delete dead letters permanently; the service never handles these events
    Discard {
        /// Name of the service
        #[arg(value_name = "SERVICE")]
        group: String,
        #[command(flatten)]
        selection: DeadLetterArgs,
        /// Only count them
        #[arg(long)]
        dry_run: bool,
    },
    /// Write dead letters to standard output, one JSON object per line
    Export {
        /// Name of the service
        #[arg(value_name = "SERVICE")]
        group: String,
        #[command(flatten)]
        filter: DeadLetterFilterArgs,
    },
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum StepsArg {
    /// A redrive reuses their results
    Keep,
    /// A redrive repeats their calls, with new idempotency keys
    Discard,
}

impl From<StepsArg> for StepsChoice {
    fn from(choice: StepsArg) -> Self {
        match choice {
            StepsArg::Keep => Self::Keep,
            StepsArg::Discard => Self::Discard,
        }
    }
}

/// A dead letter, and the answers if its event stands for some.
#[derive(Serialize)]
struct Found {
    #[serde(flatten)]
    dead_letter: DeadLetterInfo,
    #[serde(skip_serializing_if = "Option::is_none")]
    answers: Option<FirstAnswers>,
}

const HEADER: [&str; 7] = ["SERVICE", "EVENT", "TYPE", "REASON", "ATTEMPTS", "SINCE", "MESSAGE"];
const MESSAGE_CHARS_SHOWN: usize = 60;

pub(crate) async fn run(context: &Context, command: Command) -> Result<(), CliError> {
    let server = context.client()?;
    let output = &context.output;
    match command {
        Command::Ls { group, filter, limit } => {
            let query = DeadLetterQuery { service: group, limit: Some(limit), ..filter.query() };
            list(output, &server.call(ListDeadLetters::request(&query)).await?)?;
        }
        Command::Show { group, event } => {
            let offset = event.position().to_string();
            let dead_letter =
                server.call(ShowDeadLetter::request(&group, &event.topic, &offset)).await?;
            let answers = FirstAnswers::of(&server, &dead_letter.topic, &dead_letter.event).await;
            let found = Found { dead_letter, answers };
            output.one(&found, |Found { dead_letter, answers }| match answers {
                Some(answers) => format!("{}\n\n{}", show(dead_letter), answers.text()),
                None => show(dead_letter),
            })?;
            output.next(&[&remedy(&found.dead_letter)]);
        }
        Command::Edit { group, event, payload, base64, steps } => {
            let offset = event.position().to_string();
            let body = edit_body(&payload, base64, steps.map(StepsChoice::from))?;
            let dead_letter =
                server.call(EditDeadLetter::request(&group, &event.topic, &offset, &body)).await?;
            output.one(&dead_letter, show)?;
            output.next(&[&format!("tidings dead redrive {group} {event}")]);
        }
        Command::Redrive { group, selection, dry_run, rate } => {
            let redriven =
                bulk::run(context, &group, Action::Redrive, selection.body(dry_run)?, rate).await?;
            let done = RedriveInfo { redriven, dry_run, cursor: None };
            output.one(&done, |done| {
                if done.dry_run {
                    format!("{} would be redriven to {group}", done.redriven)
                } else {
                    format!("{} redriven to {group}", done.redriven)
                }
            })?;
            output.next(&[&format!("tidings service show {group}"), "tidings dead ls"]);
        }
        Command::Discard { group, selection, dry_run } => {
            let discarded =
                bulk::run(context, &group, Action::Discard, selection.body(dry_run)?, None).await?;
            let done = DiscardInfo { discarded, dry_run, cursor: None };
            output.one(&done, |done| {
                if done.dry_run {
                    format!(
                        "{} of {group} would be deleted, with any recorded steps and answers",
                        done.discarded
                    )
                } else {
                    format!("{} of {group} deleted", done.discarded)
                }
            })?;
            output.next(&["tidings dead ls"]);
        }
        Command::Export { group, filter } => {
            let mut query = filter.query();
            loop {
                let DeadLetterList { dead_letters, next, .. } =
                    server.call(ListServiceDeadLetters::request(&group, &query)).await?;
                dead_letters.iter().try_for_each(|dead_letter| output.json_line(dead_letter))?;
                let Some(next) = next else { break };
                query.after = Some(next);
            }
        }
    }
    Ok(())
}

fn list(output: &Output, page: &DeadLetterList) -> Result<(), CliError> {
    let DeadLetterList { dead_letters, more, has_uncounted, .. } = page;
    output.list(dead_letters, &HEADER, cells)?;
    let advice = "use --limit to list more, or `dead export` for all";
    match (more, has_uncounted) {
        (0, false) if dead_letters.is_empty() => output.hint("no dead letters"),
        (0, false) => {}
        (0, true) => output.hint("not all dead letters were searched; `dead export` searches all"),
        (_, false) => output.hint(&format!("and {more} more; {advice}")),
        (_, true) => output.hint(&format!("and at least {more} more; {advice}")),
    }
    if let Some(dead_letter) = dead_letters.first() {
        let group = &dead_letter.service;
        let event_ref = place_of(dead_letter);
        output.next(&[&format!("tidings dead show {group} {event_ref}"), &remedy(dead_letter)]);
    }
    Ok(())
}

/// The command that helps. A compensated saga or an event in a wrong topic would fail again with each redrive.
fn remedy(dead_letter: &DeadLetterInfo) -> String {
    let group = &dead_letter.service;
    let event_ref = place_of(dead_letter);
    if dead_letter.reason == DeadLetterReason::WrongTopic || looks_compensated(dead_letter) {
        format!("tidings dead discard {group} {event_ref} --dry-run")
    } else {
        format!("tidings dead redrive {group} {event_ref}")
    }
}

/// Whether the handler caught a step failure, finished all later steps, and then gave up by itself.
fn looks_compensated(DeadLetterInfo { reason, steps, .. }: &DeadLetterInfo) -> bool {
    *reason == DeadLetterReason::Fatal
        && steps.iter().any(|step| step.handled)
        && steps.iter().all(|step| step.handled || step.state == StepState::Succeeded)
}

fn place_of(dead_letter: &DeadLetterInfo) -> EventRef {
    EventRef::new(&dead_letter.topic, dead_letter.event.partition, dead_letter.event.offset)
}

fn cells(dead_letter: &DeadLetterInfo) -> Vec<String> {
    vec![
        dead_letter.service.clone(),
        place_of(dead_letter).to_string(),
        dead_letter.event.kind.clone(),
        dead_letter.reason.to_string(),
        dead_letter.attempts.to_string(),
        dead_letter.dead_at.clone(),
        dead_letter.message.chars().take(MESSAGE_CHARS_SHOWN).collect(),
    ]
}

fn show(dead_letter: &DeadLetterInfo) -> String {
    let DeadLetterInfo { service: group, reason, message, attempts, dead_at, .. } = dead_letter;
    let event = event_text::event(&dead_letter.topic, &dead_letter.event);
    let attempts = count_noun((*attempts).into(), "attempt");
    let mut text = format!(
        "{group} dead-lettered it at {dead_at} after {attempts}: {reason}\n{message}\n\n{event}"
    );
    if let Some(original) = &dead_letter.original {
        text.push_str(&format!(
            "\nedited; originally published as\n{}",
            event_text::content(original)
        ));
    }
    for step in &dead_letter.steps {
        text.push_str(&format!("\n  {}", step_line(step)));
    }
    if looks_compensated(dead_letter) {
        text.push_str("\n  no step is left to retry; if these steps completed the compensation, discard the dead letter");
    }
    for attempt in &dead_letter.attempt_history {
        text.push_str(&format!("\n  {}", tell(attempt)));
    }
    if let Some(trace) = &dead_letter.trace {
        text.push_str("\n\nstack trace of the last attempt:");
        text.extend(trace.lines().map(|line| format!("\n  {line}")));
    }
    text
}

fn step_line(step: &StepInfo) -> String {
    let StepInfo { name, result, error, duration_ms, attempt, .. } = step;
    if step.state == StepState::Running {
        return format!("step {name} of attempt {attempt} started, and its outcome is unknown");
    }
    let (verb, text) = match error {
        Some(error) if step.handled => ("was handled after failing with", error.as_str()),
        Some(error) => ("failed with", error.as_str()),
        None => ("returned", result.as_ref().map_or("a large result", |json| json.get())),
    };
    let shown: String = text.chars().take(MESSAGE_CHARS_SHOWN).collect();
    let rest = if shown.len() < text.len() { "…" } else { "" };
    format!("step {name} of attempt {attempt} took {duration_ms} ms and {verb} {shown}{rest}")
}

fn edit_body(
    payload: &str,
    is_base64: bool,
    steps: Option<StepsChoice>,
) -> Result<NewPayload, CliError> {
    if is_base64 {
        // The `base64` command wraps its lines.
        let text: String = given(payload)?.split_ascii_whitespace().collect();
        return Ok(NewPayload { data: None, data_is_null: false, data_base64: Some(text), steps });
    }
    let data = content(payload)?;
    let data_is_null = data.get() == "null";
    Ok(NewPayload { data: Some(data), data_is_null, data_base64: None, steps })
}
