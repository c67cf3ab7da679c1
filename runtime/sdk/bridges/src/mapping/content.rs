//! A message whose key and value are decoded, and the parts of an event that are found in it.

use std::sync::Arc;

use bytes::Bytes;
use tidings_api::payload::TOMBSTONE;
use tidings_cloudevents::Header;
use tidings_registry::{Framed, VALUE_SCHEMA_HEADER};
use tidings_types::key::join_key;

use crate::mapping::json::Json;
use crate::marks::header_bytes;
use crate::message::{Message, Overrides};

/// A message with its key and its value.
pub(crate) struct Content<'a> {
    pub(crate) message: &'a Message,
    pub(crate) key: Body,
    pub(crate) value: Body,
}

/// The key or the value of a message.
#[derive(Clone, Debug, Default)]
pub(crate) struct Body {
    pub(crate) bytes: Bytes,
    /// Whether the bytes are the JSON that a schema has made of the original bytes.
    pub(crate) is_decoded: bool,
    /// The name that this schema gives to the record.
    pub(crate) name: Option<Arc<str>>,
}

/// What a format or the settings say about an event. For the other parts, the usual rules apply.
#[derive(Debug, Default)]
pub(super) struct Parts {
    pub(super) overrides: Overrides,
    pub(super) payload: Option<Json>,
    /// Whether the message has no row or value, as a tombstone. Then it need not have the places that settings name.
    pub(super) is_bare: bool,
}

impl Body {
    pub(crate) const fn raw(bytes: Bytes) -> Self {
        Self { bytes, is_decoded: false, name: None }
    }

    pub(super) fn json(&self) -> Option<Json> {
        Json::parse(&self.bytes)
    }
}

impl Content<'_> {
    pub(super) fn is_tombstone(&self) -> bool {
        is_tombstone(self.message)
    }

    /// The value, which must be JSON.
    pub(super) fn value_json(&self) -> Result<Json, String> {
        self.value.json().ok_or_else(|| {
            let advice = advice_to_decode(&self.message.headers, &self.value.bytes);
            advice.unwrap_or_else(|| "the value is not JSON".to_owned())
        })
    }

    /// The text of a header. Its name may differ in case, unless another header matches exactly.
    pub(super) fn header(&self, name: &str) -> Option<String> {
        let headers = &self.message.headers;
        let exact = headers.iter().find(|(own, _)| own == name);
        let (name, _) =
            exact.or_else(|| headers.iter().find(|it| it.0.eq_ignore_ascii_case(name)))?;
        let bytes = Bytes::from(header_bytes(headers, name)?);
        // Spring writes the values of its headers as JSON strings.
        let quoted = Json::parse(&bytes).filter(|json| json.bytes().starts_with(b"\""));
        quoted.map_or_else(|| String::from_utf8(bytes.to_vec()).ok(), |json| json.text())
    }
}

pub(crate) fn is_tombstone(message: &Message) -> bool {
    message.payload.is_empty() && message.header(TOMBSTONE).is_some()
}

/// The fields of a key: each value of an object, or else the value itself. Their names are left out, so that the key is
/// short, and survives a change of the schema.
pub(super) fn key_fields(key: &Json) -> Vec<String> {
    let text = |value: &Json| match value.text() {
        Some(text) => text,
        None if value.is_null() => String::new(),
        None => String::from_utf8_lossy(value.bytes()).into_owned(),
    };
    match key.object() {
        Some(object) => object.0.iter().map(|(_, value)| text(value)).collect(),
        None => vec![text(key)],
    }
}

/// The key that an event type with these key fields has.
pub(super) fn key_of(fields: Vec<String>) -> String {
    match <[String; 1]>::try_from(fields) {
        Ok([only]) => only,
        Err(fields) => join_key(fields),
    }
}

/// Names the format of a payload that only a further setting can decode, and that setting.
pub(crate) fn advice_to_decode(headers: &[Header], payload: &[u8]) -> Option<String> {
    let header = header_bytes(headers, VALUE_SCHEMA_HEADER);
    if let Ok(Framed { id, body, .. }) = Framed::parse(payload, header.as_deref()) {
        let is_json = Json::parse(&Bytes::copy_from_slice(body)).is_some();
        let format = if is_json { "JSON" } else { "Avro or Protobuf" };
        return Some(format!(
            "the value is {format} with {id} of a schema registry; set the bridge's registry.url to decode it"
        ));
    }
    payload.starts_with(br#"{"schema":{"#).then(|| {
        "the value is a Kafka Connect envelope; set the bridge's format to connect or debezium"
            .to_owned()
    })
}
