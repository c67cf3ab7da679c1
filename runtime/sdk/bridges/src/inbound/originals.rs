//! Keeps the whole original of a rejected message in the topic for reports, and reads it back. No I/O.
//!
//! ```text
//!   ID     tidings.message_refused.v1    the report, with `original` and the number of `parts` that follow
//!   ID:1   tidings.refused_original.v1   `original` in parts, only if the report has no capacity for it
//!   ID:2   tidings.refused_payload.v1    the message's value in parts, unless the report's `start` is all of it
//! ```
//!
//! All have the same key, so an erasure takes them together. Later releases must still read this JSON.

use std::collections::BTreeMap;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tidings_cloudevents::{Fields, Header};
use tidings_types::erasure::{REPORT_TYPE, UNKNOWN_KEY_PREFIX};
use tidings_types::event::NewEvent;
use tidings_types::limits::EVENT_BYTES_MAX;

use crate::lineage::Lineage;
use crate::message::{Message, Received};
use crate::refusal::{self, REFUSED_BYTES_MAX};

const ORIGINAL_TYPE: &str = "tidings.refused_original.v1";
const PAYLOAD_TYPE: &str = "tidings.refused_payload.v1";
/// The payload of one event. The rest is for the longest key, the ID and a trace context.
const PART_BYTES: usize = EVENT_BYTES_MAX - (2 << 10);

/// A message as its broker's client has read it, without its value.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct Original {
    position: String,
    id: Option<String>,
    r#type: Option<String>,
    key: String,
    time_ms: u64,
    headers: Vec<Header>,
    bytes: usize,
    lineage: Lineage,
    has_sender_time: bool,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    is_id_shared: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    part_number: Option<usize>,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
}

/// An event that has been rejected, and the message that has brought it.
pub(super) struct Rejection<'a> {
    pub(super) reason: String,
    pub(super) received: Received,
    pub(super) message: &'a Message,
}

impl Rejection<'_> {
    /// The report with this ID, and its parts. `topic` is the one that the message was meant for.
    pub(super) fn into_events(self, topic: &str, id: &str) -> Vec<Fields> {
        let Received { position, mut fields, part, .. } = self.received;
        let message = part.as_deref().unwrap_or(self.message);
        // A message without a key may still have the data of a key. Erasures name its report, and this key lets an
        // operator erase it.
        if fields.key.is_empty() {
            fields.key = format!("{UNKNOWN_KEY_PREFIX}{position}");
        }
        let mut report = refusal::report(&position, topic, &self.reason, &fields);
        let original = json!(Original::of(message));
        let original_text = Bytes::from(original.to_string());
        let mut parts = Vec::new();
        let mut additions = serde_json::Map::new();
        if report.to_string().len() + original_text.len() + 100 <= PART_BYTES {
            additions.insert("original".to_owned(), original);
        } else {
            parts.extend(split(ORIGINAL_TYPE, &original_text));
        }
        if message.payload.len() > REFUSED_BYTES_MAX || message.payload != fields.payload {
            parts.extend(split(PAYLOAD_TYPE, &message.payload));
        }
        additions.insert("parts".to_owned(), parts.len().into());
        report.as_object_mut().expect("a report is an object").extend(additions);

        let key = String::from_utf8_lossy(refusal::key_of(&fields));
        let event = |id, kind: &str, payload| Fields {
            id,
            kind: kind.to_owned(),
            key: key.to_string(),
            payload,
            ..Fields::default()
        };
        let mut events = vec![event(id.to_owned(), REPORT_TYPE, report.to_string().into())];
        for (number, (kind, payload)) in (1..).zip(parts) {
            events.push(event(format!("{id}:{number}"), kind, payload));
        }
        events
    }
}

fn split(kind: &'static str, bytes: &Bytes) -> impl Iterator<Item = (&'static str, Bytes)> {
    bytes.chunks(PART_BYTES).map(move |part| (kind, bytes.slice_ref(part)))
}

impl Original {
    fn of(message: &Message) -> Self {
        Self {
            position: message.position.clone(),
            id: message.id.clone(),
            r#type: message.kind.clone(),
            key: message.key.clone(),
            time_ms: message.time_ms,
            headers: message.headers.clone(),
            bytes: message.payload.len(),
            lineage: message.lineage,
            has_sender_time: message.has_sender_time,
            is_id_shared: message.is_id_shared,
            part_number: message.part_number,
            error: message.error.clone(),
        }
    }

    fn with_payload(self, payload: Bytes) -> Message {
        Message {
            position: self.position,
            id: self.id,
            kind: self.r#type,
            key: self.key,
            time_ms: self.time_ms,
            headers: self.headers,
            payload,
            lineage: self.lineage,
            has_sender_time: self.has_sender_time,
            is_id_shared: self.is_id_shared,
            part_number: self.part_number,
            error: self.error,
            ..Message::default()
        }
    }
}

/// A stored report, which collects its parts.
#[derive(Debug, Deserialize)]
pub(super) struct Report {
    original: Option<Original>,
    start: Option<String>,
    start_base64: Option<String>,
    #[serde(rename = "parts")]
    n_parts: usize,
    #[serde(skip)]
    originals: BTreeMap<usize, Vec<u8>>,
    #[serde(skip)]
    payloads: BTreeMap<usize, Vec<u8>>,
}

impl Report {
    /// Returns `None` for a report without an original: that of a loss, or of an earlier release.
    pub(super) fn parse(payload: &[u8]) -> Option<Self> {
        serde_json::from_slice(payload).ok()
    }

    /// The ID of the report to which an event would belong, if it is a part.
    pub(super) fn id_for<'a>(part: &NewEvent<'a>) -> Option<&'a str> {
        Some(part.id.rsplit_once(':')?.0)
    }

    pub(super) fn add(&mut self, part: &NewEvent<'_>) {
        let Some(Ok(number)) = part.id.rsplit(':').next().map(str::parse) else { return };
        match part.kind {
            ORIGINAL_TYPE => self.originals.insert(number, part.payload.to_vec()),
            PAYLOAD_TYPE => self.payloads.insert(number, part.payload.to_vec()),
            _ => None,
        };
    }

    pub(super) fn is_complete(&self) -> bool {
        self.originals.len() + self.payloads.len() >= self.n_parts
    }

    /// Returns `None` if something is missing.
    pub(super) fn into_message(self) -> Option<Message> {
        let join = |parts: BTreeMap<_, Vec<u8>>| parts.into_values().collect::<Vec<_>>().concat();
        let original = match self.original {
            Some(original) => original,
            None => serde_json::from_slice(&join(self.originals)).ok()?,
        };
        let payload = if original.bytes == 0 || !self.payloads.is_empty() {
            join(self.payloads)
        } else if let Some(text) = self.start {
            text.into_bytes()
        } else {
            BASE64_STANDARD.decode(self.start_base64?).ok()?
        };
        (payload.len() == original.bytes).then(|| original.with_payload(payload.into()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(header_bytes: usize, payload: Vec<u8>) -> Message {
        Message {
            position: "rabbitmq:1-7".to_owned(),
            id: Some("m7".to_owned()),
            kind: Some("order.placed".to_owned()),
            key: "k".repeat(1_024),
            time_ms: 5,
            has_sender_time: true,
            headers: vec![("note".to_owned(), "\u{1}".repeat(header_bytes))],
            payload: payload.into(),
            ..Message::default()
        }
    }

    fn events(message: &Message, mapped: Option<&'static str>) -> Vec<Fields> {
        let mut received = Received::refused(message, String::new());
        if let Some(mapped) = mapped {
            received.fields.payload = mapped.into();
        }
        Rejection { reason: "why".to_owned(), received, message }.into_events("orders", "r")
    }

    fn read(events: &[Fields]) -> Report {
        let mut report = Report::parse(&events[0].payload).unwrap();
        for part in events[1..].iter().map(|part| part.as_new(0)) {
            assert_eq!(Report::id_for(&part), Some("r"));
            report.add(&part);
        }
        report
    }

    #[test]
    fn a_message_of_any_size_comes_back_whole() {
        for (message, mapped, n_events) in [
            (message(600, b"{}".to_vec()), None, 1),
            (message(0, vec![0xff; REFUSED_BYTES_MAX]), None, 1),
            (message(0, Vec::new()), Some("{}"), 1),
            (message(0, br#"{"data":7}"#.to_vec()), Some("7"), 2),
            (message(0, vec![0; 3 * EVENT_BYTES_MAX]), None, 5),
            (message(200_000, b"{}".to_vec()), None, 3),
        ] {
            let events = events(&message, mapped);
            assert_eq!(events.len(), n_events);
            assert!(events.iter().all(|event| event.as_new(0).check().is_ok()));
            assert!(read(&events).into_message() == Some(message));
            if n_events > 1 {
                assert!(!read(&events[..n_events - 1]).is_complete());
            }
        }
    }

    #[test]
    fn stored_reports_stay_readable() {
        let stored = br#"{"start":"{}","start_base64":null,"parts":0,"original":{"position":"p",
            "id":"m","type":"t","key":"k","time_ms":5,"headers":[["a","b"]],"bytes":2,
            "lineage":{"forwarded":{"address":1,"content":2,"broker_id":3,"id":4,"kind":5,"key":6}},
            "has_sender_time":true}}"#;
        let message = Report::parse(stored).unwrap().into_message().unwrap();
        assert_eq!((message.header("a"), message.kind.as_deref()), (Some("b"), Some("t")));
        assert!(matches!(message.lineage, Lineage::Forwarded(_)));
        assert!(Report::parse(br#"{"position":"p","start":"{}","bytes":2}"#).is_none());
    }
}
