//! Formats events for people.

use serde_json::value::RawValue;
use tidings::api::{EventInfo, GroupDeliveryInfo, SettledAs, printable};
use tidings_command::output::count_noun;

/// Characters of a value in a list.
const EXCERPT_CHARS: usize = 80;

/// Two lines: one about the event, one with its payload.
pub(crate) fn event(topic: &str, event: &EventInfo) -> String {
    let key = event.key.as_ref().map(|key| format!("  key={}", printable(key))).unwrap_or_default();
    let EventInfo { kind, time, id, .. } = event;
    let position = event.position();
    format!("{topic} @{position}{key}  {kind}  {time}  id {id}\n{}", content(event))
}

/// The payload on one line, in base64 if it is not JSON.
pub(crate) fn content(event: &EventInfo) -> String {
    match (&event.data, &event.data_base64) {
        (Some(data), _) => data.get().to_owned(),
        (None, Some(_)) if event.is_tombstone() => "(tombstone)".to_owned(),
        (None, Some(encoded)) => format!("base64:{encoded}"),
        (None, None) => "null".to_owned(),
    }
}

/// Puts JSON on one line, because the output has one value on each line. JSON can have line breaks only between its
/// tokens.
pub(crate) fn on_one_line(json: &RawValue) -> Box<RawValue> {
    RawValue::from_string(json.get().replace(['\n', '\r'], " "))
        .expect("only white space has changed")
}

/// The start of a text, for a cell of a list.
pub(crate) fn excerpt(text: &str) -> String {
    let start: String = text.chars().take(EXCERPT_CHARS).collect();
    if start.len() < text.len() { start + "…" } else { start }
}

/// The state of an event in one group.
pub(crate) fn status_line(history: &GroupDeliveryInfo) -> String {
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
    match &history.settled_as {
        None => history.state.as_str(),
        Some(SettledAs::Other(word)) => word,
        Some(SettledAs::Handled) => "handled",
        Some(SettledAs::Skipped) => "skipped",
        Some(SettledAs::Ignored) => "ignored (no handler for this type)",
        Some(SettledAs::ProbablyIgnored) => {
            "probably ignored (no attempt is remembered, and it has no handler for this type now)"
        }
        Some(SettledAs::Unknown) => "settled (it is not known whether a handler finished it)",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(state: &str, settled_as: Option<SettledAs>, failed_attempts: u32) -> String {
        status_line(&GroupDeliveryInfo {
            group: "mail".to_owned(),
            service: "mail".to_owned(),
            state: state.into(),
            settled_as,
            failed_attempts,
            uncounted_attempts: 0,
            error: None,
            waits_for: None,
            next_attempt_at: None,
            attempt_history: Vec::new(),
            emitted: Vec::new(),
            duplicates: Vec::new(),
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
            let shown = settled(forgotten);
            assert!(!shown.contains("handled"), "{shown}");
        }
        assert_eq!(line("retrying", None, 1), "mail: retrying, 1 failed attempt");
    }
}
