//! `tidings event`: the delivery history of one event.

use tidings::api::{
    AttemptInfo, DeliveryHistoryInfo, GroupDeliveryInfo, RelatedEventInfo, SettledAs, printable,
};
use tidings_client::ClientError;
use tidings_client::{NodeClient, segment};
use tidings_command::context::Context;
use tidings_command::error::CliError;
use tidings_command::output::{count, count_noun};
use tidings_types::name::TopicName;
use tidings_types::offset::EventPosition;

use crate::command::event_ref::EventRef;
use crate::command::event_text;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Id of the event, or TOPIC@OFFSET unless a broker stores the topic
    id: String,
}

pub(crate) async fn run(context: &Context, args: Args) -> Result<(), CliError> {
    let (server, output) = (context.client()?, &context.output);
    let history = find(&server, &args.id).await?;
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

/// Asks for a position first, because that needs no search. An id can look like a position, too.
async fn find(server: &NodeClient, id: &str) -> Result<DeliveryHistoryInfo, CliError> {
    if let Ok(EventRef { topic, partition: 0, offset }) = id.parse()
        && TopicName::new(&topic).is_ok()
    {
        match server.get(&format!("/v1/topics/{topic}/events/{offset}")).await {
            Err(ClientError::Refused(problem)) if problem.status == 404 => {}
            history => return Ok(history?),
        }
    }
    Ok(server.get(&format!("/v1/events/{}", segment(id))).await?)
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
            text.push_str(&format!("\n  {}", printable(error)));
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
    let uncounted = match history.uncounted_attempts {
        0 => String::new(),
        n_uncounted => format!(" ({n_uncounted} not counted)"),
    };
    let waits = history.waits_for.as_ref().map(|wait| format!("; waits for {}", wait.text));
    let waits = waits.unwrap_or_default();
    format!("{}: {}{failed}{uncounted}{next}{waits}", history.group, word_for(history))
}

fn word_for(history: &GroupDeliveryInfo) -> &str {
    match history.settled_as {
        None => &history.state,
        Some(SettledAs::Handled) => "handled",
        Some(SettledAs::Skipped) => "skipped",
        Some(SettledAs::Ignored) => "ignored (no handler for this type)",
        Some(SettledAs::ProbablyIgnored) => {
            "probably ignored (no attempt is remembered, and it has no handler for this type now)"
        }
        Some(SettledAs::Unknown) => "settled (it is not known whether a handler finished it)",
    }
}

pub(crate) fn tell(attempt: &AttemptInfo) -> String {
    let AttemptInfo { at, attempt: number, node, worker, duration_us, outcome, message } = attempt;
    let message =
        message.as_ref().map(|message| format!(": {}", printable(message))).unwrap_or_default();
    let duration = match outcome.as_str() {
        "ignored" => String::new(),
        _ => format!(" in {} µs", count(*duration_us)),
    };
    format!("{at}  attempt {number}  {node} worker {worker}  {outcome}{duration}{message}")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(state: &str, settled_as: Option<SettledAs>, failed_attempts: u32) -> String {
        status_line(&GroupDeliveryInfo {
            group: "mail".to_owned(),
            service: "mail".to_owned(),
            state: state.to_owned(),
            settled_as,
            failed_attempts,
            uncounted_attempts: 0,
            error: None,
            waits_for: None,
            next_attempt_at: None,
            attempt_history: Vec::new(),
            emitted: Vec::new(),
        })
    }

    /// An event that no handler finished must not look as if it had been handled.
    #[test]
    fn only_a_handled_event_is_called_handled() {
        let settled = |how| line("settled", Some(how), 0);
        assert_eq!(settled(SettledAs::Handled), "mail: handled");
        assert_eq!(settled(SettledAs::Skipped), "mail: skipped");
        assert_eq!(settled(SettledAs::Ignored), "mail: ignored (no handler for this type)");
        for forgotten in [SettledAs::ProbablyIgnored, SettledAs::Unknown] {
            assert!(!settled(forgotten).contains("handled"), "{}", settled(forgotten));
        }
        assert_eq!(line("retrying", None, 1), "mail: retrying, 1 failed attempt");
    }
}
