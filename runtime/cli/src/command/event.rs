//! `tidings event`: the delivery history of one event.

use crate::client::{NodeClient, segment};
use crate::command::event_text;
use crate::context::Context;
use crate::error::CliError;
use crate::output::{count, count_noun};
use tidings::api::{
    AttemptInfo, DeliveryHistoryInfo, EventInfo, GroupDeliveryInfo, RelatedEventInfo,
};
use tidings_types::offset::EventPosition;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Id of the event, or TOPIC@OFFSET unless a broker stores the topic
    id: String,
}

pub(crate) async fn run(context: &Context, args: Args) -> Result<(), CliError> {
    let (server, output) = (context.client()?, &context.output);
    let path = format!("/v1/events/{}", segment(&args.id));
    let history: DeliveryHistoryInfo = match (server.get(&path).await, args.id.rsplit_once('@')) {
        // Ids may contain an @ too, so the id goes first.
        (Err(CliError::Refused(problem)), Some((topic, offset))) if problem.status == 404 => {
            let Some(id) = id_at(&server, topic, offset).await else {
                return Err(CliError::Refused(problem));
            };
            server.get(&format!("/v1/events/{}", segment(&id))).await?
        }
        (history, _) => history?,
    };
    output.one(&history, show)?;
    let place = format!("{}@{}", history.topic, history.event.position());
    let emitted = history.groups.iter().flat_map(|group| &group.emitted).next();
    let dead = history.groups.iter().find(|group| group.state == "dead");
    match dead {
        Some(GroupDeliveryInfo { group, .. }) => output.next(&[
            &format!("tidings dead show {group} {place}"),
            &format!("tidings dead redrive {group} {place}"),
        ]),
        None => match emitted.or(history.caused_by.as_ref()) {
            Some(related) => output.next(&[&format!("tidings event {}", related.id)]),
            None => output.next(&["tidings group ls"]),
        },
    }
    Ok(())
}

async fn id_at(server: &NodeClient, topic: &str, offset: &str) -> Option<String> {
    let offset: u64 = offset.parse().ok()?;
    let path = format!("/v1/topics/{}/events?from={offset}&limit=1", segment(topic));
    let events: Vec<EventInfo> = server.lines(&path).await.ok()?;
    events.into_iter().find(|event| event.offset == offset).map(|event| event.id)
}

fn show(history: &DeliveryHistoryInfo) -> String {
    let mut text = event_text::event(&history.topic, &history.event);
    for (name, value) in &history.event.headers {
        text.push_str(&format!("\n  {name}: {value}"));
    }
    if let Some(cause) = &history.caused_by {
        text.push_str(&format!("\nemitted by {} for {}", cause.service, related(cause)));
    }
    if history.groups.is_empty() {
        text.push_str("\nno group subscribes to this topic");
    }
    for group in &history.groups {
        text.push_str(&format!("\n{}", status_line(group)));
        // After a restart, the attempts are no longer known.
        if let Some(error) = group.error.as_ref().filter(|_| group.attempt_history.is_empty()) {
            text.push_str(&format!("\n  {error}"));
        }
        for attempt in &group.attempt_history {
            text.push_str(&format!("\n  {}", tell(attempt)));
        }
        for emitted in &group.emitted {
            text.push_str(&format!("\n  emitted {}", related(emitted)));
        }
    }
    if !history.note.is_empty() {
        text.push_str(&format!("\n({})", history.note));
    }
    text
}

fn related(event: &RelatedEventInfo) -> String {
    let RelatedEventInfo { topic, id, kind, .. } = event;
    let position = EventPosition::new(event.partition, event.offset);
    format!("{topic} @{position} {kind} {id}")
}

fn status_line(history: &GroupDeliveryInfo) -> String {
    let failed = match history.failed_attempts {
        0 => String::new(),
        n_failed => format!(", {}", count_noun(n_failed.into(), "failed attempt")),
    };
    let next = history.next_attempt_at.as_ref();
    let next = next.map(|at| format!(", next attempt at {at}")).unwrap_or_default();
    format!("{}: {}{failed}{next}", history.group, word_for(history))
}

/// In the log skipped events are settled like handled ones; only the attempt shows the difference.
fn word_for(history: &GroupDeliveryInfo) -> &str {
    match history.attempt_history.as_slice() {
        [only] if history.state == "settled" && only.outcome == "skipped" => "skipped",
        _ => &history.state,
    }
}

pub(crate) fn tell(attempt: &AttemptInfo) -> String {
    let AttemptInfo { at, attempt: number, node, worker, duration_us, outcome, message } = attempt;
    let message = message.as_ref().map(|message| format!(": {message}")).unwrap_or_default();
    let duration_us = count(*duration_us);
    format!(
        "{at}  attempt {number}  {node} worker {worker}  {outcome} in {duration_us} µs{message}"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn attempt(number: u32, outcome: &str) -> AttemptInfo {
        AttemptInfo {
            at: "2026-01-02T03:04:05.678Z".to_owned(),
            attempt: number,
            node: "n1".to_owned(),
            worker: 0,
            duration_us: 12,
            outcome: outcome.to_owned(),
            message: None,
        }
    }

    fn history(
        standing: &str,
        failed_attempts: u32,
        attempts: Vec<AttemptInfo>,
    ) -> GroupDeliveryInfo {
        let (group, standing) = ("mail".to_owned(), standing.to_owned());
        GroupDeliveryInfo {
            service: "mail".to_owned(),
            error: None,
            group,
            state: standing,
            failed_attempts,
            next_attempt_at: None,
            attempt_history: attempts,
            emitted: Vec::new(),
        }
    }

    /// A skipped event must not look as if it had been handled.
    #[test]
    fn what_was_skipped_is_not_called_settled() {
        let skipped = history("settled", 0, vec![attempt(1, "skipped")]);
        assert_eq!(status_line(&skipped), "mail: skipped");
        let done = history("settled", 0, vec![attempt(1, "done")]);
        assert_eq!(status_line(&done), "mail: settled");
        let retried = history("settled", 1, vec![attempt(1, "failed"), attempt(2, "skipped")]);
        assert_eq!(status_line(&retried), "mail: settled, 1 failed attempt");
        let again = history("redriven", 0, vec![attempt(1, "skipped")]);
        assert_eq!(status_line(&again), "mail: redriven");
    }
}
