//! Events as rows of the `tidings.outbox` table, for any PostgreSQL driver.
//!
//! The `postgres` feature inserts these rows for you. For other drivers, such as sqlx, `docs/recipes/inbox.md` has the
//! SQL.

use std::time::{Duration, SystemTime};

use serde::Serializer;
use serde::de::IgnoredAny;
use tidings_types::event::NewEvent;
use tidings_types::layout::headers;

/// The column values of one event's `tidings.outbox` row.
///
/// It comes from [`Publisher::outbox_row`](crate::publish::Publisher::outbox_row) or from
/// [`Cx::take_outbox_rows`](crate::cx::Cx::take_outbox_rows).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct OutboxRow {
    /// ID of the event.
    pub id: String,
    /// Topic of the event.
    pub topic: &'static str,
    /// Type of the event, for the column `type`.
    pub event_type: String,
    /// Key of the event; `None` if it is unordered.
    pub key: Option<String>,
    /// The payload, if it is JSON.
    pub data: Option<String>,
    /// The payload, if it is not JSON.
    pub binary_data: Option<Vec<u8>>,
    /// The headers, as a serialized JSON object.
    pub headers: String,
    /// When to publish the event, if it is scheduled.
    pub deliver_at: Option<SystemTime>,
}

impl OutboxRow {
    /// Inserts one row. Its parameters are the fields, in their order.
    pub const INSERT: &str = "insert into tidings.outbox (id, topic, type, key, data, binary_data, headers, deliver_at) \
        values ($1, $2, $3, $4, $5::text::json, $6, $7::text::json, $8)";

    pub(crate) fn new(topic: &'static str, event: &NewEvent<'_>, is_scheduled: bool) -> Self {
        let text = str::from_utf8(event.payload).ok();
        let json = text.filter(|text| serde_json::from_str::<IgnoredAny>(text).is_ok());
        Self {
            id: event.id.to_owned(),
            topic,
            event_type: event.kind.to_owned(),
            key: (!event.key.is_empty()).then(|| String::from_utf8_lossy(event.key).into_owned()),
            data: json.map(str::to_owned),
            binary_data: json.is_none().then(|| event.payload.to_vec()),
            headers: json_object(headers::parse(event.headers).unwrap_or_default()),
            deliver_at: is_scheduled
                .then(|| SystemTime::UNIX_EPOCH + Duration::from_millis(event.time_ms)),
        }
    }
}

/// The text of a JSON object with these members. Unlike a map, this keeps the order of the pairs.
fn json_object(pairs: Vec<(&str, &str)>) -> String {
    let mut serializer = serde_json::Serializer::new(Vec::new());
    serializer.collect_map(pairs).expect("every text can be encoded");
    String::from_utf8(serializer.into_inner()).expect("JSON is UTF-8")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// PostgreSQL would refuse other content in a column of the type `json`.
    #[test]
    fn only_json_becomes_data() {
        let columns = |payload| {
            let event =
                NewEvent { id: "1", kind: "a.v1", key: b"", time_ms: 0, headers: b"", payload };
            let row = OutboxRow::new("t", &event, false);
            (row.data, row.binary_data)
        };
        assert_eq!(columns(b"[1e20, -0.0]".as_slice()), (Some("[1e20, -0.0]".to_owned()), None));
        for payload in [b"".as_slice(), b"text", b"\"\xff\""] {
            assert_eq!(columns(payload), (None, Some(payload.to_vec())));
        }
    }
}
