//! Writes a page of events: one JSON object, one event per line, or a batch of CloudEvents.

use bytes::Bytes;
use serde::Serialize;
use tidings_api::EventInfo;
use tidings_cloudevents::{CloudEvent, json as envelope};
use tidings_types::layout::records::Event;
use tidings_types::name::TopicName;
use tidings_types::offset::Offset;

use crate::limits::{PAGE_BYTES_MAX, UNCOUNTED_BYTES_MAX};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Format {
    /// `{"topic", "events": [..], "next", "cluster"}`.
    Json,
    /// One event per line and nothing else.
    Lines,
    /// A JSON list of CloudEvents.
    CloudEvents,
}

impl Format {
    pub(crate) const fn media_type(self) -> &'static str {
        match self {
            Self::Json => "application/json",
            Self::Lines => "application/x-ndjson",
            Self::CloudEvents => envelope::BATCH,
        }
    }
}

/// A page under construction.
#[derive(Debug)]
pub(crate) struct Page {
    format: Format,
    topic: TopicName,
    bytes: Vec<u8>,
    n_events: usize,
    events_max: usize,
    bytes_max: usize,
    next: Offset,
}

impl Page {
    /// An empty page that starts at this offset.
    pub(crate) fn new(format: Format, topic: &TopicName, from: Offset, events_max: usize) -> Self {
        let bytes = match format {
            // Topic names have no characters that need escaping in JSON.
            Format::Json => format!("{{\"topic\":\"{topic}\",\"events\":[").into(),
            Format::Lines => Vec::new(),
            Format::CloudEvents => b"[".into(),
        };
        Self {
            format,
            topic: topic.clone(),
            bytes,
            n_events: 0,
            events_max,
            bytes_max: PAGE_BYTES_MAX,
            next: from,
        }
    }

    /// Lets the page end early, but not before its first event.
    pub(crate) fn limit_bytes(&mut self, n_bytes: usize) {
        self.bytes_max = n_bytes.clamp(UNCOUNTED_BYTES_MAX / 2, PAGE_BYTES_MAX);
    }

    pub(crate) const fn bytes_max(&self) -> usize {
        self.bytes_max
    }

    pub(crate) fn is_full(&self) -> bool {
        self.n_events >= self.events_max || self.bytes.len() >= self.bytes_max
    }

    /// Number of events that may still be added.
    pub(crate) fn n_left(&self) -> usize {
        self.events_max - self.n_events
    }

    /// Offset at which the next page starts.
    pub(crate) fn next(&self) -> Offset {
        self.next
    }

    /// Moves the start of the next page to `end`, because the offsets before it have no events.
    pub(crate) fn skip_to(&mut self, end: Offset) {
        self.next = self.next.max(end);
    }

    /// Adds an event to the page.
    ///
    /// # Panics
    /// If the page is full, or the event precedes the last event.
    pub(crate) fn push(&mut self, offset: Offset, event: &Event) {
        assert!(!self.is_full(), "a full page takes no event");
        assert!(offset >= self.next, "events come in order");
        if self.format != Format::Lines && self.n_events > 0 {
            self.bytes.push(b',');
        }
        if self.format == Format::CloudEvents {
            let event = CloudEvent::of(&event.as_new(), self.topic.as_str());
            self.bytes.extend(envelope::to_string(event).as_bytes());
        } else {
            append(&mut self.bytes, &EventInfo::new(offset, event));
        }
        if self.format == Format::Lines {
            self.bytes.push(b'\n');
        }
        self.n_events += 1;
        self.next = offset.next();
    }

    /// Ends the page, and returns its bytes. `cluster` is the id of the cluster to which the offsets belong.
    pub(crate) fn finish(mut self, cluster: &str) -> Bytes {
        match self.format {
            Format::Json => {
                let end = format!(r#"],"next":{},"cluster":"{cluster}"}}"#, self.next);
                self.bytes.extend(end.bytes());
            }
            Format::Lines => {}
            Format::CloudEvents => self.bytes.push(b']'),
        }
        self.bytes.into()
    }
}

/// Appends a value as JSON without raw line breaks.
///
/// Published data may have line breaks between its tokens. Strings cannot contain raw line breaks,
/// so replacing them by spaces does not change the value.
pub(crate) fn append(target: &mut Vec<u8>, value: &impl Serialize) {
    let n_before = target.len();
    serde_json::to_writer(&mut *target, value).expect("what a node shows is always JSON");
    for byte in target.iter_mut().skip(n_before) {
        if matches!(byte, b'\n' | b'\r') {
            *byte = b' ';
        }
    }
}

#[cfg(test)]
mod tests {
    use tidings_types::event::NewEvent;
    use tidings_types::id::TopicId;
    use tidings_types::layout::records::{only_event, single_event};

    use super::*;

    fn push(page: &mut Page, offset: u64, data: &str) {
        let payload = data.as_bytes();
        let event = NewEvent { id: "e", kind: "a.v1", key: b"", time_ms: 0, headers: b"", payload };
        page.push(Offset::new(offset), &only_event(single_event(TopicId::new(1), &event)).unwrap());
    }

    fn page(format: Format) -> Page {
        Page::new(format, &TopicName::new("users").unwrap(), Offset::new(4), 3)
    }

    #[test]
    fn pages_are_json_in_both_formats() {
        assert_eq!(page(Format::Lines).finish("c"), "");
        assert_eq!(
            page(Format::Json).finish("c"),
            r#"{"topic":"users","events":[],"next":4,"cluster":"c"}"#
        );

        for format in [Format::Json, Format::Lines] {
            let mut page = page(format);
            push(&mut page, 4, "{\n \"text\":\r\n\"a\\nb\"}");
            push(&mut page, 7, "null");
            assert_eq!((page.next(), page.n_left()), (Offset::new(8), 1));
            let bytes = page.finish("c");
            let text = str::from_utf8(&bytes).unwrap();
            let events: Vec<EventInfo> = if format == Format::Lines {
                assert_eq!(text.matches('\n').count(), 2, "a line for each event: {text}");
                text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
            } else {
                let mut page: serde_json::Value = serde_json::from_str(text).unwrap();
                assert_eq!(page["next"], 8);
                serde_json::from_value(page["events"].take()).unwrap()
            };
            assert_eq!(events.iter().map(|event| event.offset).collect::<Vec<_>>(), [4, 7]);
            let data: serde_json::Value =
                serde_json::from_str(events[0].data.as_ref().unwrap().get()).unwrap();
            assert_eq!(data["text"], "a\nb", "the text inside a string is untouched");
        }
    }

    /// A page is bounded by events and by bytes; readers continue where it ended.
    #[test]
    fn pages_end() {
        let mut page = page(Format::Lines);
        (4..7).for_each(|offset| push(&mut page, offset, "1"));
        assert!(page.is_full());

        let mut page = Page::new(Format::Json, &TopicName::new("t").unwrap(), Offset::ZERO, 10_000);
        let large = format!("\"{}\"", "x".repeat(PAGE_BYTES_MAX / 3));
        for offset in 0..3 {
            assert!(!page.is_full());
            push(&mut page, offset, &large);
        }
        assert!(page.is_full());
        assert_eq!(page.next(), Offset::new(3));
    }
}
