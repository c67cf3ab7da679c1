//! The headers that say which bytes the key and the headers of a Kafka record had, before they became text.
//!
//! Other brokers carry these marks like any header, so they can be in the messages of each broker.

use std::collections::{BTreeMap, VecDeque};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use tidings_cloudevents::Header;

/// For each header that is not only text, the types of its values as JSON: `{"count":["base64"]}`.
pub(crate) const HEADER_TYPES: &str = "kafka-header-types";
/// The type of each RabbitMQ header that is not text, as a JSON object.
pub(crate) const AMQP_HEADER_TYPES: &str = "amqp-header-types";
pub(crate) const BASE64: &str = "base64";
pub(crate) const NULL: &str = "null";

pub(crate) type HeaderTypes<'a> = BTreeMap<String, VecDeque<&'a str>>;

/// The bytes of the last header with this name, which is the one that Kafka's clients read. `None` if it is null.
pub(crate) fn header_bytes(headers: &[Header], name: &str) -> Option<Vec<u8>> {
    let (_, value) = headers.iter().rfind(|(own, _)| own == name)?;
    match types_of(headers).get(name).and_then(VecDeque::back).copied() {
        Some(NULL) => None,
        Some(BASE64) => BASE64_STANDARD.decode(value).ok(),
        _ => Some(value.clone().into_bytes()),
    }
}

/// Removes headers together with their marks.
pub(crate) fn remove_headers(headers: &mut Vec<Header>, is_removed: impl Fn(&Header) -> bool) {
    let n_headers = headers.len();
    headers.retain(|header| !is_removed(header));
    if headers.len() == n_headers {
        return;
    }
    let mut types = types_of(headers);
    types.retain(|name, _| headers.iter().any(|(own, _)| own == name));
    let mark = types_header(&types);
    headers.retain(|(name, _)| name != HEADER_TYPES);
    headers.extend(mark);
}

/// The header [`HEADER_TYPES`], unless all headers are text.
pub(crate) fn types_header(types: &HeaderTypes<'_>) -> Option<Header> {
    let json = || serde_json::to_string(types).expect("strings are always JSON");
    (!types.is_empty()).then(|| (HEADER_TYPES.to_owned(), json()))
}

/// The content of the header [`HEADER_TYPES`]. An invalid mark has no effect.
pub(crate) fn types_of(headers: &[Header]) -> HeaderTypes<'_> {
    let mark = headers.iter().find(|(name, _)| name == HEADER_TYPES);
    mark.and_then(|(_, json)| serde_json::from_str(json).ok()).unwrap_or_default()
}
