//! How the records of Kafka become messages, and back. No I/O.
//!
//! Keys and header values of Kafka are any bytes or null, while an event has only text. Headers whose
//! names begin with `kafka-` keep the difference. They are never written to Kafka.

use std::collections::VecDeque;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use tidings_api::payload::TOMBSTONE;
use tidings_cloudevents::{Binding, Header};
use tidings_config::mapping::KeyFormat;
use tidings_types::layout::headers::{HEX, KEY_ENCODING};

use crate::key_format::{self, from_hex};
use crate::lineage::Wire;
use crate::marks::{BASE64, HEADER_TYPES, HeaderTypes, NULL, types_header, types_of};
use crate::message::Message;

/// The timestamp of the record, in milliseconds since 1970.
const TIMESTAMP: &str = "kafka-timestamp";
/// The type of a header value that needs no encoding.
const TEXT: &str = "text";

/// A record as Kafka stores it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Record {
    pub(super) key: Option<Vec<u8>>,
    pub(super) payload: Option<Bytes>,
    /// The timestamp in milliseconds since 1970. A record that is sent without a time gets the time of sending.
    pub(super) time_ms: Option<i64>,
    pub(super) headers: Vec<(String, Option<Vec<u8>>)>,
}

impl Record {
    /// The parts that the checksum covers if the record is in this topic.
    pub(super) fn wire<'a>(&'a self, topic: &'a str) -> Wire<'a> {
        Wire {
            address: topic,
            key: self.key.as_deref().unwrap_or_default(),
            payload: self.payload.as_deref().unwrap_or_default(),
        }
    }

    pub(super) fn into_message(self) -> Message {
        let mut headers = text_headers(self.headers);
        let mut mark = |name: &str, value: &str| headers.push((name.to_owned(), value.to_owned()));
        let key = self.key.map(|key| {
            if key_format::is_text(&key) {
                return String::from_utf8(key).expect("it is text");
            }
            mark(KEY_ENCODING, HEX);
            const_hex::encode(key)
        });
        if self.payload.is_none() {
            mark(TOMBSTONE, "true");
        }
        Message {
            key: key.unwrap_or_default(),
            time_ms: self.time_ms.and_then(|ms| ms.try_into().ok()).unwrap_or(0),
            headers,
            payload: self.payload.unwrap_or_default(),
            ..Message::default()
        }
    }

    /// The record for a message. A mark that does not fit its value has no effect.
    /// Fails if a text key does not fit `format`. A key that arrived as bytes leaves as the same bytes.
    pub(super) fn of(message: &Message, format: KeyFormat) -> Result<Self, String> {
        let key_header = Binding::KAFKA.key_header;
        let key = key_header.and_then(|name| message.header(name)).unwrap_or(&message.key);
        let binary_key = (message.header(KEY_ENCODING) == Some(HEX)).then(|| from_hex(key));
        let key = match binary_key.flatten() {
            Some(bytes) => Some(bytes),
            None if key.is_empty() => None,
            None => Some(key_format::encode(format, key)?),
        };
        let is_tombstone = message.payload.is_empty() && message.header(TOMBSTONE).is_some();
        let mut types = types_of(&message.headers);
        let is_mark = |name: &str| {
            [KEY_ENCODING, TOMBSTONE, TIMESTAMP, HEADER_TYPES].contains(&name)
                || key_header == Some(name)
        };
        let restore = |(name, value): &Header| {
            let value = match types.get_mut(name).and_then(VecDeque::pop_front) {
                Some(NULL) if value.is_empty() => None,
                Some(BASE64) => Some(BASE64_STANDARD.decode(value).unwrap_or(value.clone().into())),
                _ => Some(value.clone().into()),
            };
            (name.clone(), value)
        };
        Ok(Self {
            key,
            payload: (!is_tombstone).then(|| message.payload.clone()),
            time_ms: message.header(TIMESTAMP).and_then(|ms| ms.parse().ok()).filter(|ms| *ms > 0),
            headers: message.headers.iter().filter(|it| !is_mark(&it.0)).map(restore).collect(),
        })
    }
}

/// Keeps the timestamp of a record for a bridge that writes it again. Other events get the time of
/// sending, because Kafka's retention would delete an event with an old time at once.
pub(super) fn with_timestamp(mut message: Message) -> Message {
    if message.time_ms > 0 {
        message.headers.push((TIMESTAMP.to_owned(), message.time_ms.to_string()));
    }
    message
}

fn text_headers(own: Vec<(String, Option<Vec<u8>>)>) -> Vec<Header> {
    let is_text =
        |value: &Option<Vec<u8>>| value.as_ref().is_some_and(|it| str::from_utf8(it).is_ok());
    let not_text = own.iter().filter(|(_, value)| !is_text(value));
    let mut types: HeaderTypes<'_> = not_text.map(|(name, _)| (name.clone(), [].into())).collect();
    let mut headers = Vec::with_capacity(own.len());
    for (name, value) in own {
        let (kind, text) = match value.map(String::from_utf8) {
            Some(Ok(text)) => (TEXT, text),
            Some(Err(binary)) => (BASE64, BASE64_STANDARD.encode(binary.as_bytes())),
            None => (NULL, String::new()),
        };
        if let Some(of_name) = types.get_mut(&name) {
            of_name.push_back(kind);
        }
        headers.push((name, text));
    }
    headers.extend(types_header(&types));
    headers
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::option;
    use proptest::prelude::{Strategy, any, prop_assert_eq, prop_oneof, proptest};
    use proptest::sample::select;

    use super::*;
    use crate::message::pass;

    fn record_of(message: &Message) -> Record {
        Record::of(message, KeyFormat::Text).unwrap()
    }

    fn marked(name: &str, value: &str) -> Message {
        Message { headers: vec![(name.to_owned(), value.to_owned())], ..Message::default() }
    }

    /// Keys of Kafka can be any bytes, and keys of events are text.
    #[test]
    fn keys_that_are_not_text_come_back_as_they_were() {
        let key_of =
            |key: &str, message| record_of(&Message { key: key.to_owned(), ..message }).key;
        assert_eq!(key_of("ff00", marked(KEY_ENCODING, HEX)), Some(vec![0xff, 0]));
        for key in ["ff0", "fü", "mail"] {
            assert_eq!(key_of(key, marked(KEY_ENCODING, HEX)), Some(key.into()));
        }
        assert_eq!(key_of("ff00", Message::default()), Some(b"ff00".into()));
    }

    /// Only a message without a payload deletes its key from a compacted topic.
    #[test]
    fn a_deletion_is_not_an_empty_payload() {
        let deletion = marked(TOMBSTONE, "true");
        assert_eq!(record_of(&Message::default()).payload, Some(Bytes::new()));
        assert_eq!(record_of(&deletion).payload, None);
        assert!(record_of(&Message { payload: vec![1].into(), ..deletion }).payload.is_some());
    }

    fn bytes() -> impl Strategy<Value = Option<Vec<u8>>> {
        option::of(prop_oneof![vec(any::<u8>(), 0..9), "\\PC{0,4}".prop_map(Vec::from)])
    }

    proptest! {
            /// A record that goes in and out through bridges only gains attributes.
            #[test]
            fn a_record_leaves_as_it_came(
                (key, payload) in (bytes(), bytes()),
                time_ms in 1..4_000_000_000_000_i64,
                plain in vec((select(vec!["count", "source", "data", "X Y", ""]), bytes()), 0..6),
                attributes in select(vec![
                    vec![],
                    vec![("ce_id", "a b"), ("ce_partitionkey", "k"), ("ce_time", "2020-01-02T03:04:05.678Z")],
                ]),
            ) {
                let attributes = attributes.into_iter().map(|(name, value)| (name, Some(value.into())));
                let headers = attributes.chain(plain).map(|(name, value)| (name.to_owned(), value));
                let payload = payload.map(Bytes::from);
    let time_ms = Some(time_ms);
                let mut came = Record { key, payload, time_ms, headers: headers.collect() };
                let message = with_timestamp(came.clone().into_message());
                let message = Message { position: "p".to_owned(), ..message };
                let mut left = record_of(&pass(&message, &Binding::KAFKA));
                left.headers.retain(|(name, _)| came.headers.iter().any(|(own, _)| own == name));
                for record in [&mut left, &mut came] {
                    record.headers.sort_by(|(left, _), (right, _)| left.cmp(right));
                }
                prop_assert_eq!(left, came);
            }
        }
}
