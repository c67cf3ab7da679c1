//! Draws a chain as a tree: below each event its groups, and below each group the events that it has emitted.
//!
//! Timers and answers stand below the group that waits for them. Groups that did nothing with an event share one line.

use std::collections::BTreeMap;
use std::time::Duration;

use tidings::api::{
    AttemptOutcome, ChainAnswersInfo, ChainEventInfo, ChainInfo, ChainRequestInfo,
    ServiceDeliveryInfo, SettledAs, printable,
};
use tidings_command::output::count_noun;
use tidings_types::offset::EventPosition;

use crate::command::event_text::status_line;

/// The tree of a chain, and its gaps. The event with the topic and the id in `marked` gets an arrow.
pub(crate) fn chain(chain: &ChainInfo, marked: Option<(&str, &str)>) -> String {
    let roots = chain.events.iter().enumerate().filter(|(_, event)| event.cause.is_none());
    let trees = roots.flat_map(|(idx, root)| event_lines(chain, idx, root, marked));
    let gaps = chain.gaps.iter().map(|gap| format!("incomplete: {gap}"));
    trees.chain(gaps).collect::<Vec<_>>().join("\n")
}

fn event_lines(
    chain: &ChainInfo,
    idx: usize,
    event: &ChainEventInfo,
    marked: Option<(&str, &str)>,
) -> Vec<String> {
    let emitted = || {
        let later = chain.events.iter().enumerate().skip(idx + 1);
        later.filter_map(|it| Some((it.1.cause.as_ref().filter(|cause| cause.index == idx)?, it)))
    };
    let (passive, active): (Vec<_>, Vec<_>) = event.services.iter().partition(|group| {
        passive_word(group).is_some() && emitted().all(|(cause, _)| cause.service != group.service)
    });
    let mut groups: Vec<_> = active.iter().map(|it| (&it.service, group_line(it))).collect();
    for (cause, _) in emitted() {
        if groups.iter().all(|(name, _)| **name != cause.service) {
            groups.push((
                &cause.service,
                format!("{}: not subscribed now", printable(&cause.service)),
            ));
        }
    }
    // A group without consequences stays next to its event, however long the rest of the chain is.
    groups.sort_by_key(|(name, _)| emitted().any(|(cause, _)| cause.service == **name));
    let branches = groups.into_iter().map(|(name, line)| {
        let of_group = emitted().filter(|(cause, _)| cause.service == *name);
        let events = of_group.map(|(_, (idx, event))| event_lines(chain, idx, event, marked));
        let timers = event.pending_timers.iter().filter(|timer| timer.service == *name);
        let timers =
            timers.map(|it| vec![format!("timer {}  fires at {}", printable(&it.name), it.due_at)]);
        tree(line, events.chain(timers).collect())
    });
    let arrow = if marked == Some((&event.topic, &event.id)) { "  ◀" } else { "" };
    let passive = (!passive.is_empty()).then(|| vec![passive_line(&passive)]);
    tree(event_line(event) + arrow, passive.into_iter().chain(branches).collect())
}

/// The word for how the group has settled the event, if that had no effect.
fn passive_word(group: &ServiceDeliveryInfo) -> Option<&'static str> {
    match group.settled_as.as_ref()? {
        SettledAs::Skipped => Some("skipped"),
        SettledAs::Ignored => Some("ignored"),
        SettledAs::OtherCell => Some("left to another cell"),
        SettledAs::Handled
        | SettledAs::DeadLettered
        | SettledAs::NeverDelivered
        | SettledAs::Cancelled
        | SettledAs::Unknown
        | SettledAs::Other(_) => None,
    }
}

/// One line for the groups on which an event had no effect, such as `ignored by basket, mail; skipped by payment`.
fn passive_line(groups: &[&ServiceDeliveryInfo]) -> String {
    let mut by_word = BTreeMap::<_, Vec<_>>::new();
    for group in groups {
        by_word.entry(passive_word(group).unwrap_or_default()).or_default().push(&*group.service);
    }
    let parts = by_word.iter().map(|(word, names)| format!("{word} by {}", names.join(", ")));
    parts.collect::<Vec<_>>().join("; ")
}

fn event_line(event: &ChainEventInfo) -> String {
    let ChainEventInfo { topic, id, kind, stored_at, .. } = event;
    let position = EventPosition::new(event.partition, event.offset);
    let key = event.key.as_ref().map(|key| format!("  key={}", printable(key))).unwrap_or_default();
    let time = match &event.cause {
        Some(cause) if cause.after_ms < 1_000 => format!("+{}ms", cause.after_ms),
        Some(cause) => format!("+{:.1?}", Duration::from_millis(cause.after_ms)),
        None => stored_at.clone(),
    };
    let publisher = event.published_by.as_ref().map(|it| format!("  by {it}")).unwrap_or_default();
    let request = event.request.as_ref().map(request_text).unwrap_or_default();
    match (&event.timer, &event.answers) {
        (Some(timer), _) => format!("timer {}{key}  {time}  id {id}", printable(timer)),
        (None, Some(answers)) => format!("{}{key}  {time}  id {id}", answers_text(answers)),
        (None, None) => {
            format!("{topic} @{position}{key}  {kind}  {time}{publisher}{request}  id {id}")
        }
    }
}

fn request_text(
    ChainRequestInfo { service: group, ticket_expires_at }: &ChainRequestInfo,
) -> String {
    let ticket = ticket_expires_at.as_ref().map(|at| format!(", whose ticket is open until {at}"));
    format!("  asks {}{}", printable(group), ticket.unwrap_or_default())
}

fn answers_text(answers: &ChainAnswersInfo) -> String {
    let kind = printable(&answers.request_type);
    let requests = count_noun(answers.requests.into(), "request");
    if answers.late > 0 {
        format!("{} to {kind}", count_noun(answers.late.into(), "late answer"))
    } else if answers.timed_out {
        format!("answers to {kind} ({requests}, timed out)")
    } else {
        format!("answers to {kind} ({requests})")
    }
}

fn group_line(group: &ServiceDeliveryInfo) -> String {
    // An earlier attempt says nothing about these states.
    if group.instance.is_some() || group.cancelled_at.is_some() {
        return status_line(group);
    }
    let last =
        group.attempt_history.last().filter(|attempt| attempt.outcome != AttemptOutcome::Ignored);
    let detail = match (group.error.as_ref().or(last.and_then(|it| it.message.as_ref())), last) {
        (Some(error), _) => format!(": {}", printable(error)),
        (None, Some(last)) => {
            let duration = Duration::from_micros(last.duration_us);
            let attempt = (last.attempt > 1).then(|| format!(" at attempt {}", last.attempt));
            format!(" by {} in {duration:.1?}{}", last.node, attempt.unwrap_or_default())
        }
        (None, None) => String::new(),
    };
    status_line(group) + &detail
}

/// A line, and below it these branches.
pub(super) fn tree(line: String, branches: Vec<Vec<String>>) -> Vec<String> {
    let mut lines = vec![line];
    let n_branches = branches.len();
    for (number, branch) in (1..).zip(branches) {
        let (first, further) =
            if number < n_branches { ("├─ ", "│  ") } else { ("└─ ", "   ") };
        let indents = std::iter::once(first).chain(std::iter::repeat(further));
        lines.extend(indents.zip(branch).map(|(indent, line)| format!("{indent}{line}")));
    }
    lines
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn event(topic: &str, cause: Value, groups: Value) -> Value {
        json!({"topic": topic, "offset": 0, "id": "e", "type": "a.v1", "stored_at": "noon", "cause": cause, "services": groups})
    }

    fn group(name: &str, state: &str, attempts: Value) -> Value {
        let settled_as = (state == "settled").then_some("handled");
        json!({"service": name, "base_service": name, "state": state, "settled_as": settled_as, "failed_attempts": 0, "uncounted_attempts": 0, "emitted": [], "attempt_history": attempts})
    }

    #[test]
    fn timers_are_steps_and_skips_share_a_line() {
        let settled = |(name, how): (&str, &str)| {
            let mut group = group(name, "settled", json!([]));
            group["settled_as"] = json!(how);
            group
        };
        let groups = [("a", "skipped"), ("saga", "handled"), ("b", "ignored"), ("c", "skipped")];
        let mut placed = event("orders", json!(null), json!(groups.map(settled)));
        placed["published_by"] = json!("web");
        placed["pending_timers"] =
            json!([{"service": "saga", "name": "unpaid", "due_at": "night"}]);
        let cause = json!({"index": 0, "service": "saga", "after_ms": 2_000});
        let mut fired = event("tidings.timers.saga", cause, json!([]));
        fired["timer"] = json!("grace");
        let info = serde_json::from_value(json!({"events": [placed, fired], "gaps": []})).unwrap();
        let expected = [
            "orders @0  a.v1  noon  by web  id e",
            "├─ ignored by b; skipped by a, c",
            "└─ saga: handled",
            "   ├─ timer grace  +2.0s  id e",
            "   └─ timer unpaid  fires at night",
        ];
        assert_eq!(chain(&info, None), expected.join("\n"));
    }

    #[test]
    fn requests_and_answers_stand_below_the_group_that_asks() {
        let cause = json!({"index": 0, "service": "orders", "after_ms": 5});
        let mut request = event("stock", cause.clone(), json!([]));
        request["request"] = json!({"service": "stock", "ticket_expires_at": "night"});
        let answers = |late: u32| {
            let mut answers = event("tidings.timers.orders", cause.clone(), json!([]));
            answers["answers"] =
                json!({"request_type": "a.v1", "requests": 2, "timed_out": true, "late": late});
            answers
        };
        let placed = event("orders", json!(null), json!([group("orders", "settled", json!([]))]));
        let events = [placed, request, answers(0), answers(1)];
        let info = serde_json::from_value(json!({"events": events, "gaps": []})).unwrap();
        let expected = [
            "orders @0  a.v1  noon  id e",
            "└─ orders: handled",
            "   ├─ stock @0  a.v1  +5ms  asks stock, whose ticket is open until night  id e",
            "   ├─ answers to a.v1 (2 requests, timed out)  +5ms  id e",
            "   └─ 1 late answer to a.v1  +5ms  id e",
        ];
        assert_eq!(chain(&info, None), expected.join("\n"));
    }

    /// The group `old` has emitted an event and was removed since. That event must still be shown.
    #[test]
    fn emitted_events_stand_below_their_group() {
        let attempt = |outcome, message: Value| json!([{"at": "", "attempt": 2, "node": "i7", "worker": 0, "duration_us": 1_500, "outcome": outcome, "message": message}]);
        let done = attempt("done", json!(null));
        let dead = attempt("dead", json!("no\nluck"));
        let cause = |group| json!({"index": 0, "service": group, "after_ms": 10});
        let events = [
            event(
                "users",
                json!(null),
                json!([group("mailer", "settled", done), group("crm", "dead", dead)]),
            ),
            event("mail", cause("mailer"), json!([group("counts", "pending", json!([]))])),
            event("audit", cause("old"), json!([])),
        ];
        let info = serde_json::from_value(json!({"events": events, "gaps": ["a reason"]})).unwrap();
        let expected = [
            "users @0  a.v1  noon  id e",
            "├─ crm: dead: no\\nluck",
            "├─ mailer: handled by i7 in 1.5ms at attempt 2",
            "│  └─ mail @0  a.v1  +10ms  id e  ◀",
            "│     └─ counts: pending",
            "└─ old: not subscribed now",
            "   └─ audit @0  a.v1  +10ms  id e",
            "incomplete: a reason",
        ];
        assert_eq!(chain(&info, Some(("mail", "e"))), expected.join("\n"));
    }
}
