//! Formats events for people.

use std::time::Duration;

use serde_json::value::RawValue;
use tidings::api::{EventInfo, ProgressInfo, ServiceDeliveryInfo, SettledAs, printable};
use tidings_command::output::count_noun;
use tidings_config::quantity::show_duration;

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

/// A run time or a wait, in whole seconds from ten seconds on.
pub(crate) fn duration(time: Duration) -> String {
    match time.as_secs() {
        ..10 => format!("{time:.1?}"),
        seconds => show_duration(Duration::from_secs(seconds)),
    }
}

/// What a running handler has said about its work, in parts that are safe to print.
pub(crate) fn activity(progress: Option<&ProgressInfo>, step: Option<&str>) -> Vec<String> {
    let mut parts = Vec::new();
    if let Some(ProgressInfo { done, total, message }) = progress {
        parts.extend(done.iter().map(|done| match total {
            Some(total) => format!("{done} of {total}"),
            None => format!("{done} done"),
        }));
        parts.extend(message.as_deref().map(printable));
    }
    parts.extend(step.map(|step| format!("in step {}", printable(step))));
    parts
}

/// The state of an event in one group.
pub(crate) fn status_line(history: &ServiceDeliveryInfo) -> String {
    let ServiceDeliveryInfo {
        service: group, instance, attempt, duration_ms, cancelled_at, ..
    } = history;
    let cancelling = if history.is_cancelling { "cancelling, " } else { "" };
    if let (Some(instance), Some(attempt), Some(ms)) = (instance, attempt, duration_ms) {
        let time = duration(Duration::from_millis(*ms));
        let mut parts = vec![format!(
            "{group}: {cancelling}running on {instance} for {time}, attempt {attempt}"
        )];
        parts.extend(activity(history.progress.as_ref(), history.step.as_deref()));
        return parts.join("; ");
    }
    if let Some(at) = cancelled_at {
        let by = history.cancelled_by.as_ref().map(|name| format!(" by {name}"));
        return format!("{group}: cancelled{} at {at}", by.unwrap_or_default());
    }
    if let Some(status) = &history.run_status {
        return format!("{group}: started a workflow run ({status})");
    }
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
    let wait = history.waits_for.as_ref();
    let waits = wait.map(|wait| format!("; waits for {}", wait.text)).unwrap_or_default();
    format!("{group}: {cancelling}{}{failed}{uncounted}{next}{waits}", word_for(history))
}

fn word_for(history: &ServiceDeliveryInfo) -> &str {
    match &history.settled_as {
        None => history.state.as_str(),
        Some(SettledAs::Other(word)) => word,
        Some(SettledAs::Handled) => "handled",
        Some(SettledAs::Cancelled) => "cancelled",
        Some(SettledAs::Skipped) => "skipped",
        Some(SettledAs::OtherCell) => "left to another cell (ask the cell that owns its key)",
        Some(SettledAs::Ignored) => "ignored (no handler for this type)",
        Some(SettledAs::DeadLettered) => "dead-lettered (the dead letter was since removed)",
        Some(SettledAs::NeverDelivered) => {
            "never delivered (the service started later, or a seek passed it)"
        }
        Some(SettledAs::Unknown) => "unknown (the service no longer remembers this outcome)",
    }
}

#[cfg(test)]
mod tests {
    use tidings::api::{WaitInfo, WaitReason};

    use super::*;

    fn line(state: &str, settled_as: Option<SettledAs>, failed_attempts: u32) -> String {
        status_line(&ServiceDeliveryInfo {
            service: "mail".to_owned(),
            base_service: "mail".to_owned(),
            state: state.into(),
            settled_as,
            failed_attempts,
            ..ServiceDeliveryInfo::default()
        })
    }

    #[test]
    fn a_running_event_says_where_it_runs_and_how_far_it_is() {
        let running = ServiceDeliveryInfo {
            service: "mail".to_owned(),
            instance: Some("i1".to_owned()),
            attempt: Some(2),
            duration_ms: Some(61_250),
            progress: Some(ProgressInfo { done: Some(7.into()), ..ProgressInfo::default() }),
            step: Some("a\nb".to_owned()),
            ..ServiceDeliveryInfo::default()
        };
        let expected = r"mail: running on i1 for 1m 1s, attempt 2; 7 done; in step a\nb";
        assert_eq!(status_line(&running), expected);
    }

    #[test]
    fn the_next_attempt_is_named_once() {
        let line = |reason| {
            status_line(&ServiceDeliveryInfo {
                service: "mail".to_owned(),
                state: "retrying".into(),
                next_attempt_at: Some("noon".to_owned()),
                waits_for: Some(WaitInfo::new(reason, None)),
                ..ServiceDeliveryInfo::default()
            })
        };
        assert_eq!(
            line(WaitReason::Retry),
            "mail: retrying, next attempt at noon; waits for the end of a retry delay"
        );
        assert!(line(WaitReason::FreeWorker).ends_with("noon; waits for a free worker"));
    }

    /// An event that no handler finished must not look as if it had been handled.
    #[test]
    fn only_a_handled_event_is_called_handled() {
        let settled = |how| line("settled", Some(how), 0);
        assert_eq!(settled(SettledAs::Handled), "mail: handled");
        assert_eq!(settled(SettledAs::Skipped), "mail: skipped");
        assert_eq!(settled(SettledAs::Ignored), "mail: ignored (no handler for this type)");
        for unhandled in [SettledAs::DeadLettered, SettledAs::NeverDelivered, SettledAs::Unknown] {
            let shown = settled(unhandled);
            assert!(!shown.contains("handled"), "{shown}");
        }
        assert_eq!(line("retrying", None, 1), "mail: retrying, 1 failed attempt");
    }
}
