//! Formats events for people.

use tidings::api::{EventInfo, printable};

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
        (None, Some(encoded)) => format!("base64:{encoded}"),
        (None, None) => "null".to_owned(),
    }
}
