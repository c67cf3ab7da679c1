//! How RabbitMQ's messages become events, and how events are written as messages.

use lapin::BasicProperties;
use lapin::message::Delivery;
use lapin::types::{AMQPValue, FieldTable, ShortString};

use crate::broker::wall_ms;
use crate::message::{HeaderStyle, Message};

/// The names that CloudEvents has for AMQP.
pub(super) const HEADERS: HeaderStyle =
    HeaderStyle { prefix: "cloudEvents_", content_type: "content-type", is_ascii: false };
/// Every message that a bridge writes has these two.
pub(super) const ID: &str = "cloudEvents_id";
pub(super) const SOURCE: &str = "cloudEvents_source";
/// For the broker, these headers list more routing keys, and it refuses text in them. So they travel under
/// other names.
const RENAMED: [(&str, &str); 2] = [("CC", "tidings-CC"), ("BCC", "tidings-BCC")];
/// A frame with properties, without the texts in it.
const FRAME_FIXED_BYTES: usize = 29;
/// The type of a header and the lengths of its name and value.
const HEADER_FIXED_BYTES: usize = 6;
/// The prefix that older programs write. Some clients do not support its colon.
const OLD_PREFIX: &str = "cloudEvents:";
/// Messages survive a restart of the broker.
const PERSISTENT: u8 = 2;

pub(super) fn to_message(delivery: Delivery, position: String) -> Message {
    let properties = &delivery.properties;
    let text = |value: &Option<ShortString>| value.as_ref().map(ToString::to_string);
    let mut headers = Vec::new();
    for (name, value) in properties.headers().iter().flat_map(|table| table.inner()) {
        let name = match name.as_str().strip_prefix(OLD_PREFIX) {
            Some(attribute) => format!("{}{attribute}", HEADERS.prefix),
            None => {
                let renamed = RENAMED.iter().find(|(_, sent)| *sent == name.as_str());
                renamed.map_or(name.as_str(), |(own, _)| own).to_owned()
            }
        };
        if let Some(value) = text_of(value) {
            headers.push((name, value));
        }
    }
    if let Some(content_type) = text(properties.content_type()) {
        headers.push((HEADERS.content_type.to_owned(), content_type));
    }
    Message {
        position,
        id: text(properties.message_id()),
        key: delivery.routing_key.to_string(),
        // The broker does not say when it stored a message.
        time_ms: match properties.timestamp() {
            Some(secs) => secs.saturating_mul(1_000),
            None => wall_ms(),
        },
        is_time_unknown: properties.timestamp().is_none(),
        headers,
        payload: delivery.data.into(),
        is_repeated: delivery.redelivered,
        ..Message::default()
    }
}

/// Tables and lists, such as the history of a message, stay at the broker.
fn text_of(value: &AMQPValue) -> Option<String> {
    match value {
        AMQPValue::LongString(text) => Some(String::from_utf8_lossy(text.as_bytes()).into_owned()),
        AMQPValue::ShortString(text) => Some(text.to_string()),
        AMQPValue::Boolean(value) => Some(value.to_string()),
        AMQPValue::ShortShortInt(value) => Some(value.to_string()),
        AMQPValue::ShortShortUInt(value) => Some(value.to_string()),
        AMQPValue::ShortInt(value) => Some(value.to_string()),
        AMQPValue::ShortUInt(value) => Some(value.to_string()),
        AMQPValue::LongInt(value) => Some(value.to_string()),
        AMQPValue::LongUInt(value) => Some(value.to_string()),
        AMQPValue::LongLongInt(value) => Some(value.to_string()),
        AMQPValue::Float(value) => Some(value.to_string()),
        AMQPValue::Double(value) => Some(value.to_string()),
        AMQPValue::Timestamp(value) => Some(value.to_string()),
        _ => None,
    }
}

pub(super) fn text_header(properties: &BasicProperties, name: &str) -> Option<String> {
    let headers = properties.headers().as_ref()?;
    headers.inner().iter().find(|(found, _)| found.as_str() == name).and_then(|(_, it)| text_of(it))
}

/// The start of the key. The whole key is in a header.
pub(super) fn routing_key_of(key: &str) -> ShortString {
    ShortString::truncated(key.replace('\0', "%00"))
}

/// Fails with the reason if the broker cannot take them. They must fit into one frame of `frame_max` bytes; 0 means
/// that there is no limit.
pub(super) fn properties_of(message: &Message, frame_max: u32) -> Result<BasicProperties, String> {
    let mut properties = BasicProperties::default().with_delivery_mode(PERSISTENT);
    let mut n_bytes = FRAME_FIXED_BYTES;
    let short = |text: &str| ShortString::try_new(text).ok().filter(|_| !text.contains('\0'));
    if let Some(id) = message.id.as_deref().and_then(short) {
        n_bytes += id.len();
        properties = properties.with_message_id(id);
    }
    let mut headers = FieldTable::default();
    for (name, value) in &message.headers {
        if name == HEADERS.content_type
            && let Some(value) = short(value)
        {
            n_bytes += value.len();
            properties = properties.with_content_type(value);
            continue;
        }
        let name = RENAMED.iter().find(|(own, _)| own == name).map_or(&**name, |(_, sent)| sent);
        n_bytes += HEADER_FIXED_BYTES + name.len() + value.len();
        let name = short(name).ok_or_else(|| {
            format!("the name of the header {name:.40}… exceeds 255 bytes or has a null character")
        })?;
        headers.insert(name, AMQPValue::LongString(value.as_str().into()));
    }
    if 0 < frame_max && (frame_max as usize) < n_bytes {
        return Err(format!(
            "headers of {n_bytes} bytes exceed the broker's frame_max of {frame_max} bytes"
        ));
    }
    Ok(properties.with_headers(headers))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A message that is sent can be read again, whatever key and headers contain.
    #[test]
    fn messages_survive_the_way_there_and_back() {
        let headers = [
            ("CC", "boss"),
            ("X-Trace", "a\0b"),
            ("cloudEvents_id", "ü"),
            ("content-type", "text/plain"),
        ];
        let headers = headers.map(|(name, value)| (name.to_owned(), value.to_owned()));
        let message = Message {
            position: "p".to_owned(),
            id: Some("e1".to_owned()),
            key: "ü\0".repeat(100),
            headers: headers.to_vec(),
            payload: vec![1, 2].into(),
            ..Message::default()
        };
        let key = routing_key_of(&message.key);
        assert!(key.len() <= 255 && !key.as_str().contains('\0'));
        let mut delivery = Delivery::mock(1, "mail".into(), key, false, message.payload.to_vec());
        delivery.properties = properties_of(&message, 0).unwrap();
        let mut read = to_message(delivery, "p".to_owned());
        read.headers.sort_unstable();
        assert_eq!((read.id, read.headers), (message.id, message.headers));
        assert_eq!(read.payload, message.payload);
    }
}
