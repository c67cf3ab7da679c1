//! The report about a message or a row that cannot become an event.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Value, json};
use tidings_api::time_text;
use tidings_cloudevents::Fields;
use tidings_types::erasure::REPORT_TYPE;
use tidings_types::event::NewEvent;
use tidings_types::layout::acks::cut_message;
use tidings_types::layout::headers;

/// How much of a payload a report has.
pub(crate) const REFUSED_BYTES_MAX: usize = 64 << 10;
const REFUSED_HEADERS_MAX: usize = 64;

/// The payload of a report, which is a JSON object. It always fits into an event. `topic` is the one that the
/// original was meant for.
pub(crate) fn report(position: &str, topic: &str, reason: &str, fields: &Fields) -> Value {
    let Fields { id, kind, key, time_ms, headers, payload } = fields;
    let start = payload.get(..REFUSED_BYTES_MAX).unwrap_or(payload);
    let is_text = str::from_utf8(payload).is_ok();
    let headers = headers::parse(headers).unwrap_or_default().into_iter();
    let headers = headers.map(|(name, value)| (cut_message(name), cut_message(value)));
    json!({
        "position": position,
        "topic": cut_message(topic),
        "reason": cut_message(reason),
        "id": cut_message(id),
        "type": cut_message(kind),
        "key": cut_message(key),
        "time": time_ms.map(time_text),
        "headers": headers.take(REFUSED_HEADERS_MAX).collect::<Vec<_>>(),
        "bytes": payload.len(),
        "start": is_text.then(|| String::from_utf8_lossy(start)),
        "start_base64": (!is_text).then(|| BASE64_STANDARD.encode(start)),
    })
}

/// The event that carries the report about `refused`.
pub(crate) fn event<'a>(
    id: &'a str,
    time_ms: u64,
    report: &'a str,
    refused: &'a Fields,
) -> NewEvent<'a> {
    let key = key_of(refused);
    let payload = report.as_bytes();
    NewEvent { id, kind: REPORT_TYPE, key, time_ms, headers: b"", payload }
}

/// The key of each copy of a refused row or message, by which an erasure finds the copy. It is empty if no event can
/// have the key of the original.
pub(crate) fn key_of(refused: &Fields) -> &[u8] {
    let key = refused.key.as_bytes();
    let example =
        NewEvent { id: "1", kind: REPORT_TYPE, key, time_ms: 0, headers: b"", payload: b"" };
    if example.check().is_ok() { key } else { b"" }
}
