//! A row of the outbox, and the event that it becomes.

use std::collections::BTreeMap;

use bytes::Bytes;
use tidings_cloudevents::Fields;
use tidings_config::quantity::TIME_MS_MAX;
use tidings_types::event::{BadEvent, NewEvent};
use tidings_types::layout::headers;
use tidings_types::limits::EVENT_BYTES_MAX;

use crate::outbox::progress::RowQueue;
use crate::refusal;

const CHAIN_HEADERS: [&str; 3] = [headers::CAUSE, headers::SOURCE, "correlationid"];

/// The columns of `tidings.outbox_log`, unchecked. They may be cut if the row is larger than an event.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Columns<'a> {
    pub(super) position: u64,
    /// The size of all columns before they were cut.
    pub(super) n_bytes: usize,
    pub(super) id: &'a [u8],
    pub(super) topic: &'a [u8],
    pub(super) kind: &'a [u8],
    pub(super) key: &'a [u8],
    pub(super) headers: Option<&'a [u8]>,
    pub(super) data: &'a [u8],
    /// `deliver_at` if the row has it, otherwise `time`. Milliseconds since 1970, possibly infinite.
    pub(super) time_ms: f64,
    pub(super) is_scheduled: bool,
    pub(super) was_refused: bool,
    pub(super) committed_ms: u64,
}

#[derive(Debug, Default)]
pub(super) struct Row {
    pub(super) position: u64,
    pub(super) topic: String,
    pub(super) fields: Fields,
    pub(super) is_scheduled: bool,
    /// Why the row cannot become an event.
    pub(super) refusal: Option<String>,
    /// Whether the database notes an earlier refusal, whose report this cluster does not have.
    pub(super) was_refused: bool,
    pub(super) n_bytes: usize,
    /// Milliseconds since 1970, by the clock of the database.
    pub(super) committed_ms: u64,
}

impl Row {
    /// The row with these columns. `source` is for an event whose headers name no source.
    pub(super) fn new(columns: &Columns<'_>, source: &str) -> Self {
        let &Columns {
            position, n_bytes, time_ms, is_scheduled, was_refused, committed_ms, ..
        } = columns;
        let [id, topic, kind, key] = [columns.id, columns.topic, columns.kind, columns.key]
            .map(|text| String::from_utf8_lossy(text).into_owned());
        let time_ms = (0.0..=TIME_MS_MAX as f64).contains(&time_ms).then_some(time_ms as u64);
        let (headers, header_error) = match encode_headers(columns.headers, source) {
            Ok(headers) => (headers, None),
            Err(error) => (Vec::new(), Some(error)),
        };
        let payload = Bytes::copy_from_slice(columns.data);
        let fields = Fields { id, kind, key, time_ms, headers, payload };
        let refusal = if n_bytes > EVENT_BYTES_MAX {
            Some(BadEvent::TooLarge { n_bytes }.to_string())
        } else if let Some(error) = header_error {
            Some(format!("headers must be a JSON object whose values are strings: {error}"))
        } else if time_ms.is_none() {
            let column = if is_scheduled { "deliver_at" } else { "time" };
            Some(format!("{column} is not within the years 1970 to 9999"))
        } else if fields.key.as_bytes() != columns.key {
            Some("key is not UTF-8".to_owned())
        } else {
            fields.as_new(0).check().err().map(|error| error.to_string())
        };
        Self { position, topic, fields, is_scheduled, refusal, was_refused, n_bytes, committed_ms }
    }

    pub(super) fn queue(&self) -> RowQueue {
        RowQueue { topic: self.topic.clone(), is_scheduled: self.is_scheduled }
    }

    pub(super) fn event(&self) -> NewEvent<'_> {
        self.fields.as_new(0)
    }

    pub(super) fn headers(&self) -> Vec<(&str, &str)> {
        headers::parse(&self.fields.headers).unwrap_or_default()
    }

    /// The headers that put the report about this row into the chain of the row's cause.
    pub(super) fn report_headers(&self) -> Vec<u8> {
        let of_chain = self.headers().into_iter().filter(|it| CHAIN_HEADERS.contains(&it.0));
        headers::encode(of_chain).unwrap_or_default()
    }

    /// The payload of the report about this row, if it is refused.
    pub(super) fn report(&self) -> Option<String> {
        let reason = self.refusal.as_ref()?;
        let mut report =
            refusal::report(&position_text(self.position), &self.topic, reason, &self.fields);
        let members = report.as_object_mut().expect("a report is an object");
        members.insert("bytes".to_owned(), self.n_bytes.into());
        Some(report.to_string())
    }
}

/// A position of `tidings.outbox_log`, as operators see it.
pub(super) fn position_text(position: u64) -> String {
    format!("postgres:{position}")
}

fn encode_headers(json: Option<&[u8]>, source: &str) -> serde_json::Result<Vec<u8>> {
    let pairs: Option<BTreeMap<String, String>> = json.map_or(Ok(None), serde_json::from_slice)?;
    let pairs = pairs.unwrap_or_default();
    let mut encoded = Vec::new();
    if !pairs.contains_key(headers::SOURCE) {
        headers::put(&mut encoded, headers::SOURCE, source);
    }
    pairs.iter().for_each(|(name, value)| headers::put(&mut encoded, name, value));
    Ok(encoded)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn good() -> Columns<'static> {
        Columns { id: b"1", topic: b"prices", kind: b"price.v1", data: b"{}", ..Columns::default() }
    }

    #[test]
    fn the_outbox_is_the_source_unless_the_row_names_another() {
        for (json, source) in
            [(None, "shop"), (Some("null"), "shop"), (Some(r#"{"source":"cart"}"#), "cart")]
        {
            let row = Row::new(&Columns { headers: json.map(str::as_bytes), ..good() }, "shop");
            assert_eq!(headers::parse(&row.fields.headers), Ok(vec![("source", source)]));
            assert_eq!(row.report(), None);
        }
    }

    #[test]
    fn a_report_names_the_column_that_is_wrong() {
        for (columns, reason) in [
            (Columns { n_bytes: 5_000_000, ..good() }, "event of 5000000 bytes"),
            (Columns { headers: Some(br#"{"a":1}"#), ..good() }, "headers must be"),
            (Columns { time_ms: -1.0, ..good() }, "time is not"),
            (Columns { time_ms: f64::INFINITY, is_scheduled: true, ..good() }, "deliver_at is not"),
            (Columns { key: b"\xe4", ..good() }, "key is not UTF-8"),
            (Columns { kind: b"a b", ..good() }, "invalid type"),
        ] {
            let report = Row::new(&columns, "shop").report().unwrap();
            assert!(report.contains(reason) && report.contains("prices"), "{report}");
        }
    }
}
