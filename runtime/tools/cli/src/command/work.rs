//! `tidings service work`: lists the events of a service that run, wait, have failed or are done.

use std::time::Duration;

use tidings::api::routes::ListWork;
use tidings::api::{EventRef, WorkCounts, WorkInfo, WorkList, WorkPart, WorkQuery, WorkState};
use tidings_command::context::Context;
use tidings_command::error::CliError;
use tidings_command::output::{count, count_noun, show_event_command, table};

use crate::command::event_text::{activity, duration, excerpt};

const HEADER: [&str; 8] =
    ["EVENT", "TYPE", "KEY", "STATE", "INSTANCE", "ATTEMPT", "TIME", "DETAIL"];

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Name of the service
    #[arg(value_name = "SERVICE")]
    group: String,
    /// List only events in this state
    #[arg(long, value_enum)]
    state: Option<State>,
    /// List at most this many events in each state, up to 500
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u16).range(1..=500))]
    limit: u16,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum State {
    Running,
    Waiting,
    Failed,
    Done,
}

impl From<State> for WorkPart {
    fn from(state: State) -> Self {
        match state {
            State::Running => Self::Running,
            State::Waiting => Self::Waiting,
            State::Failed => Self::Failed,
            State::Done => Self::Done,
        }
    }
}

pub(crate) async fn run(context: &Context, args: Args) -> Result<(), CliError> {
    let query = WorkQuery { state: args.state.map(WorkPart::from), limit: Some(args.limit.into()) };
    let list = context.client()?.call(ListWork::request(&args.group, &query)).await?;
    context.output.one(&list, show)?;
    let next = match list.items.first() {
        Some(item) => show_event_command(&item.id),
        None => format!("tidings service show {}", args.group),
    };
    context.output.next(&[&next]);
    Ok(())
}

fn show(list: &WorkList) -> String {
    let WorkCounts { running, waiting, failed } = list.counts;
    let counts = format!(
        "{} running   {} waiting   {} failed",
        count(running),
        count(waiting),
        count(failed)
    );
    if list.items.is_empty() {
        return counts;
    }
    format!("{counts}\n\n{}", table(&HEADER, list.items.iter().map(cells)))
}

fn cells(item: &WorkInfo) -> Vec<String> {
    let or_dash = |cell: Option<String>| cell.unwrap_or_else(|| "-".to_owned());
    let exact = item.duration_us.map(Duration::from_micros);
    let time = exact.or(item.duration_ms.map(Duration::from_millis));
    vec![
        EventRef::new(&item.topic, item.partition, item.offset).to_string(),
        item.kind.clone(),
        or_dash(item.key.as_deref().map(excerpt)),
        item.state.to_string(),
        or_dash(item.instance.clone()),
        or_dash(item.attempt.map(|attempt| attempt.to_string())),
        or_dash(time.map(duration)),
        detail(item),
    ]
}

fn detail(item: &WorkInfo) -> String {
    let mut parts = activity(item.progress.as_ref(), item.step.as_deref());
    if item.recorded_steps > 0 {
        let steps = count_noun(item.recorded_steps.into(), "step");
        parts.push(if item.state == WorkState::Done { steps } else { format!("{steps} done") });
    }
    parts.extend(item.waits_for.iter().map(|wait| format!("waits for {}", wait.text)));
    parts.extend(item.error.as_deref().map(excerpt));
    parts.join("; ")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn each_event_says_how_far_it_is_or_why_it_waits() {
        let running = json!({
            "topic": "exports", "offset": 0, "id": "a", "type": "a.v1", "key": "ann", "state": "running",
            "instance": "i1", "attempt": 2, "duration_ms": 61_250, "step": "zip", "recorded_steps": 2,
            "progress": {"done": 3, "total": 4, "message": "\u{1b}pages"},
        });
        let waiting = json!({
            "topic": "exports", "offset": 1, "id": "b", "type": "a.v1", "state": "waiting",
            "waits_for": {"reason": "free_worker", "text": "a free worker"},
        });
        let counts = json!({"running": 1, "waiting": 1, "failed": 0});
        let list = json!({"counts": counts, "items": [running, waiting]}).to_string();
        let shown = show(&serde_json::from_str(&list).unwrap());
        let words = |line: &str| line.split_whitespace().collect::<Vec<_>>().join(" ");
        let expected = [
            "1 running 1 waiting 0 failed",
            "",
            "EVENT TYPE KEY STATE INSTANCE ATTEMPT TIME DETAIL",
            r"exports@0 a.v1 ann running i1 2 1m 1s 3 of 4; \u{1b}pages; in step zip; 2 steps done",
            "exports@1 a.v1 - waiting - - - waits for a free worker",
        ];
        assert_eq!(shown.lines().map(words).collect::<Vec<_>>(), expected);
    }
}
