//! How RabbitMQ's messages become events, and how events are written as messages.
//!
//! Each property becomes a header whose name begins with `amqp-`, and such a header becomes the property.

use lapin::BasicProperties;
use lapin::message::Delivery;
use lapin::types::generation::gen_field_table;
use lapin::types::{AMQPValue, FieldTable, ShortString};
use serde_json::{Map, Value};
use tidings_api::time_text;
use tidings_cloudevents::attribute::TIME;
use tidings_cloudevents::{Binding, Header};
use tidings_config::quantity::TIME_MS_MAX;

use super::values;
use crate::backoff::wall_ms;
use crate::extra_headers::foreign_type;
use crate::lineage::{CHECKSUM, Lineage, Wire};
use crate::marks::AMQP_HEADER_TYPES;
use crate::message::Message;

const BINDING: Binding = Binding::RABBITMQ;

/// The header of a property, and the functions that read and set the property.
type TextProperty = (
    &'static str,
    fn(&BasicProperties) -> &Option<ShortString>,
    fn(BasicProperties, ShortString) -> BasicProperties,
);

const TEXT_PROPERTIES: [TextProperty; 8] = [
    (BINDING.content_type, BasicProperties::content_type, BasicProperties::with_content_type),
    (
        "amqp-content-encoding",
        BasicProperties::content_encoding,
        BasicProperties::with_content_encoding,
    ),
    ("amqp-correlation-id", BasicProperties::correlation_id, BasicProperties::with_correlation_id),
    ("amqp-reply-to", BasicProperties::reply_to, BasicProperties::with_reply_to),
    ("amqp-expiration", BasicProperties::expiration, BasicProperties::with_expiration),
    (TYPE, BasicProperties::kind, BasicProperties::with_type),
    ("amqp-app-id", BasicProperties::app_id, BasicProperties::with_app_id),
    ("amqp-cluster-id", BasicProperties::cluster_id, BasicProperties::with_cluster_id),
];
const TYPE: &str = "amqp-type";
const PRIORITY: &str = "amqp-priority";
const TIMESTAMP: &str = "amqp-timestamp";
/// The header for the property `user_id`. It stays a header on the way out, because the broker refuses any user but the
/// bridge's own.
const USER_ID: &str = "amqp-user-id";
/// The `type` with which the broker says that the body is encoded as in AMQP 1.0. It is no event type.
const AMQP_1_BODY: &str = "amqp-1.0";
/// The headers that the broker adds to one delivery. They are no part of the message.
const OF_DELIVERY: [&str; 3] = ["x-delivery-count", "x-acquired-count", "x-stream-offset"];
/// The headers that are renamed, each with its new name. For the broker, these headers list more routing keys, and it
/// refuses text in them. So they travel under other names.
const RENAMED: [(&str, &str); 2] = [("CC", "tidings-CC"), ("BCC", "tidings-BCC")];
/// A frame with properties, without their texts and their table of headers.
const FRAME_FIXED_BYTES: usize = 41;
/// The delivery mode with which messages survive a restart of the broker.
const PERSISTENT: u8 = 2;

pub(super) fn to_message(delivery: Delivery, position: String) -> Message {
    let properties = &delivery.properties;
    let text = |value: &Option<ShortString>| value.as_ref().map(ToString::to_string);
    let mut headers = properties.headers().as_ref().map(text_headers).unwrap_or_default();
    let texts = TEXT_PROPERTIES.map(|(name, get, _)| (name, text(get(properties))));
    let others = [
        (PRIORITY, properties.priority().map(|priority| priority.to_string())),
        (TIMESTAMP, properties.timestamp().map(|timestamp| timestamp.to_string())),
        (USER_ID, text(properties.user_id())),
    ];
    let own = texts.into_iter().chain(others);
    headers.extend(own.filter_map(|(name, value)| Some((name.to_owned(), value?))));
    let time_ms = properties.timestamp().and_then(timestamp_ms);
    let wire = Wire { address: delivery.routing_key.as_str(), key: b"", payload: &delivery.data };
    let lineage = Lineage::of(&headers, wire);
    // The writer fills this property by itself, so the event needs no header for it.
    if lineage == Lineage::Original && text(properties.kind()) == text_header(properties, "ce-type")
    {
        headers.retain(|(name, _)| name != TYPE);
    }
    Message {
        position,
        lineage,
        id: text(properties.message_id()),
        kind: text(properties.kind()).filter(|kind| !kind.is_empty() && kind != AMQP_1_BODY),
        key: delivery.routing_key.to_string(),
        // The broker does not say when it stored a message.
        time_ms: time_ms.unwrap_or_else(wall_ms),
        has_sender_time: time_ms.is_some(),
        headers,
        payload: delivery.data.into(),
        is_repeated: delivery.redelivered,
        ..Message::default()
    }
}

/// A timestamp in milliseconds since 1970, if it is in range. A timestamp counts seconds, but some senders write
/// milliseconds.
fn timestamp_ms(timestamp: u64) -> Option<u64> {
    [timestamp.saturating_mul(1_000), timestamp].into_iter().find(|ms| *ms <= TIME_MS_MAX)
}

fn text_headers(table: &FieldTable) -> Vec<Header> {
    let mut headers = Vec::new();
    let mut types = Map::new();
    for (name, value) in table.inner().iter().filter(|it| !OF_DELIVERY.contains(&it.0.as_str())) {
        let renamed = RENAMED.iter().find(|(_, sent)| *sent == name.as_str());
        let name = renamed.map_or(name.as_str(), |(own, _)| own).to_owned();
        let time_ms = match value {
            AMQPValue::Timestamp(timestamp) => timestamp_ms(*timestamp),
            AMQPValue::LongLongInt(ms) => u64::try_from(*ms).ok().filter(|ms| *ms <= TIME_MS_MAX),
            _ => None,
        };
        let (text, kind) = match time_ms {
            Some(ms) if BINDING.attribute(&name).is_some_and(|it| it == TIME) => {
                (time_text(ms), values::TEXT.into())
            }
            _ => values::to_text(value),
        };
        if kind != values::TEXT {
            types.insert(name.clone(), kind);
        }
        headers.push((name, text));
    }
    if !types.is_empty() {
        headers.push((AMQP_HEADER_TYPES.to_owned(), Value::Object(types).to_string()));
    }
    headers
}

pub(super) fn text_header(properties: &BasicProperties, name: &str) -> Option<String> {
    Some(values::to_text(properties.headers().as_ref()?.inner().get(name)?).0)
}

/// How a bridge chooses the routing key of a message.
pub(super) enum RoutingKey {
    /// The routing key with which the message came, or else its key.
    Original,
    Fixed(String),
    /// A text in which `{type}` and `{key}` stand for those of the event.
    Template(String),
}

impl RoutingKey {
    /// A long key is cut short. The whole key is an attribute.
    pub(super) fn of(&self, message: &Message) -> ShortString {
        let key = match self {
            Self::Original => {
                BINDING.key_header.and_then(|name| message.header(name)).unwrap_or(&message.key)
            }
            Self::Fixed(key) => key,
            Self::Template(template) => {
                let kind = foreign_type(message.kind.as_deref().unwrap_or_default());
                // In one pass, because a key or a type may itself look like a placeholder.
                let parts = template.split("{key}").map(|part| part.replace("{type}", kind));
                &parts.collect::<Vec<_>>().join(&message.key)
            }
        };
        ShortString::truncated(key.replace('\0', "%00"))
    }
}

/// The properties of a message. Fails with the reason if the broker cannot take them. They must fit into one frame of
/// `frame_max` bytes; 0 means that there is no limit. A header whose value does not suit its property or its type stays
/// text.
pub(super) fn properties_of(
    message: &Message,
    routing_key: &ShortString,
    frame_max: u32,
) -> Result<BasicProperties, String> {
    let mut properties = BasicProperties::default().with_delivery_mode(PERSISTENT);
    let mut n_bytes = FRAME_FIXED_BYTES;
    let short = |text: &str| ShortString::try_new(text).ok().filter(|_| !text.contains('\0'));
    let id = BINDING.id_header.and_then(|name| message.header(name)).or(message.id.as_deref());
    if let Some(id) = id.and_then(short) {
        n_bytes += id.len();
        properties = properties.with_message_id(id);
    }
    let types = message.header(AMQP_HEADER_TYPES).and_then(|json| serde_json::from_str(json).ok());
    let types: Map<String, Value> = types.unwrap_or_default();
    let marks = [Some(AMQP_HEADER_TYPES), BINDING.key_header, BINDING.id_header];
    let mut table = FieldTable::default();
    for (name, value) in message.headers.iter().filter(|it| !marks.contains(&Some(&it.0))) {
        let text_property = TEXT_PROPERTIES.iter().find(|(header, ..)| header == name);
        if let Some(((.., set), value)) = text_property.and_then(|it| Some((it, short(value)?))) {
            n_bytes += value.len();
            properties = set(properties, value);
        } else if let (PRIORITY, Ok(priority)) = (name.as_str(), value.parse()) {
            properties = properties.with_priority(priority);
        } else if let (TIMESTAMP, Ok(timestamp)) = (name.as_str(), value.parse()) {
            properties = properties.with_timestamp(timestamp);
        } else {
            let typed = types.get(name).and_then(|kind| values::from_text(value, kind));
            let name = RENAMED.iter().find(|(own, _)| own == name).map_or(&**name, |it| it.1);
            let name = short(name).ok_or_else(|| {
                format!("the header name {name:.40}… exceeds 255 bytes or has a null character")
            })?;
            table.insert(
                name,
                typed.unwrap_or_else(|| AMQPValue::LongString(value.as_str().into())),
            );
        }
    }
    if properties.kind().is_none()
        && let Some(kind) = message.kind.as_deref().and_then(short)
    {
        n_bytes += kind.len();
        properties = properties.with_type(kind);
    }
    let wire = Wire { address: routing_key.as_str(), key: b"", payload: &message.payload };
    let checksum = message.checksum(wire, id.unwrap_or_default());
    table.insert(CHECKSUM.into(), AMQPValue::LongString(checksum.as_str().into()));
    let encoded = gen_field_table(&table)(Vec::<u8>::new().into());
    n_bytes += encoded.map_err(|error| format!("headers cannot be encoded: {error}"))?.write.len();
    if frame_max > 0 && n_bytes > frame_max as usize {
        return Err(format!(
            "headers of {n_bytes} bytes exceed the broker's frame_max of {frame_max} bytes"
        ));
    }
    Ok(properties.with_headers(table))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use lapin::types::DecimalValue;
    use proptest::collection::{btree_map, vec};
    use proptest::prelude::{Just, Strategy, any, prop_assert_eq, prop_oneof, proptest};
    use proptest::sample::select;
    use proptest::{num, option};

    use super::*;
    use crate::message::{Defaults, Received, pass};

    fn delivered(key: &str, properties: BasicProperties) -> Message {
        let mut delivery = Delivery::mock(1, "mail".into(), key.into(), false, vec![1, 2]);
        delivery.properties = properties;
        to_message(delivery, "p".to_owned())
    }

    /// A message that is sent can be read again, whatever key and headers contain.
    #[test]
    fn messages_survive_the_way_there_and_back() {
        let headers = [
            ("CC", "boss"),
            ("X-Trace", "a\0b"),
            ("amqp-content-type", "text/plain"),
            ("cloudEvents_id", "ü"),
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
        let key = RoutingKey::Original.of(&message);
        assert!(key.len() <= 255 && !key.as_str().contains('\0'));
        let mut read = delivered(key.as_str(), properties_of(&message, &key, 0).unwrap());
        assert_eq!(read.lineage, Lineage::Original);
        read.headers.retain(|(name, _)| name != CHECKSUM);
        read.headers.sort_unstable();
        assert_eq!((read.id, read.headers), (message.id, message.headers));
        assert_eq!(read.payload, message.payload);
    }

    #[test]
    fn a_template_takes_the_type_without_its_first_version_and_the_key_as_they_are() {
        let message = Message {
            kind: Some("order.placed.v1".to_owned()),
            key: "{type}".to_owned(),
            headers: vec![("amqp-routing-key".to_owned(), "other".to_owned())],
            ..Message::default()
        };
        let key = RoutingKey::Template("eu.{type}.{key}".to_owned()).of(&message);
        assert_eq!(key.as_str(), "eu.order.placed.{type}");
        let kind = properties_of(&message, &key, 0).unwrap().kind().clone();
        assert_eq!(kind, Some("order.placed.v1".into()));
    }

    #[test]
    fn each_form_of_a_time_is_understood() {
        let seconds = 1_767_323_045;
        let ms = 1_767_323_045_000;
        let with_time = |name: &str, value| {
            BasicProperties::default().with_headers(BTreeMap::from([(name.into(), value)]).into())
        };
        for properties in [
            with_time("cloudEvents_time", AMQPValue::Timestamp(seconds)),
            with_time("cloudEvents:time", AMQPValue::LongLongInt(1_767_323_045_000)),
            with_time("ce-time", AMQPValue::LongString("2026-01-02T03:04:05Z".into())),
            BasicProperties::default().with_timestamp(seconds),
            BasicProperties::default().with_timestamp(ms),
        ] {
            let received = Received::one(
                &delivered("k", properties),
                &BINDING,
                Defaults { kind: "a", source: "b" },
            );
            assert_eq!(received.event().time_ms, ms, "{received:?}");
        }
    }

    #[test]
    fn the_property_type_is_the_type_of_the_event() {
        for (property, expected) in
            [("order.placed", "order.placed"), (AMQP_1_BODY, "a"), ("", "a")]
        {
            let message = delivered("k", BasicProperties::default().with_type(property.into()));
            assert_eq!(
                Received::one(&message, &BINDING, Defaults { kind: "a", source: "b" }).event().kind,
                expected
            );
        }
    }

    fn table(
        names: impl Strategy<Value = String>,
        values: impl Strategy<Value = AMQPValue>,
    ) -> impl Strategy<Value = FieldTable> {
        btree_map(names.prop_map(ShortString::from), values, 0..5).prop_map(FieldTable::from)
    }

    fn value() -> impl Strategy<Value = AMQPValue> {
        let numbers = prop_oneof![
            any::<i8>().prop_map(AMQPValue::ShortShortInt),
            any::<u8>().prop_map(AMQPValue::ShortShortUInt),
            any::<i16>().prop_map(AMQPValue::ShortInt),
            any::<u16>().prop_map(AMQPValue::ShortUInt),
            any::<i32>().prop_map(AMQPValue::LongInt),
            any::<u32>().prop_map(AMQPValue::LongUInt),
            any::<i64>().prop_map(AMQPValue::LongLongInt),
            any::<u64>().prop_map(AMQPValue::Timestamp),
            any::<f32>().prop_map(AMQPValue::Float),
            (num::f64::NORMAL | num::f64::INFINITE).prop_map(AMQPValue::Double),
        ];
        let scalars = prop_oneof![
            numbers,
            Just(AMQPValue::Void),
            any::<bool>().prop_map(AMQPValue::Boolean),
            any::<(u8, u32)>()
                .prop_map(|(scale, value)| AMQPValue::DecimalValue(DecimalValue { scale, value })),
            "\\PC{0,4}|null|1".prop_map(|text| AMQPValue::LongString(text.into())),
            vec(any::<u8>(), 0..4).prop_map(|bytes| AMQPValue::LongString(bytes.into())),
            vec(any::<u8>(), 0..4).prop_map(|bytes| AMQPValue::ByteArray(bytes.into())),
        ];
        scalars.prop_recursive(3, 12, 3, |inner| {
            prop_oneof![
                vec(inner.clone(), 0..3).prop_map(|items| AMQPValue::FieldArray(items.into())),
                table("\\PC{0,3}", inner).prop_map(AMQPValue::FieldTable),
            ]
        })
    }

    proptest! {
        /// A message that goes in and out through bridges only gains attributes.
        #[test]
        fn a_message_leaves_as_it_came(
            key in "[a-z.]{0,4}",
            plain in table("id|task|source|subject|data|content-type|X Y|cloudEvents_n", value()),
            attributes in select(vec![vec![], vec![("ce-id", "a b"), ("ce-partitionkey", "k")]]),
            id in "[a-z]{1,3}",
            texts in vec(option::of("\\PC{1,4}"), TEXT_PROPERTIES.len()),
            (priority, timestamp) in any::<(u8, u64)>(),
        ) {
            let mut table = plain;
            for (name, value) in attributes {
                table.insert(name.into(), AMQPValue::LongString(value.into()));
            }
            let mut came = BasicProperties::default().with_delivery_mode(PERSISTENT);
            came = came.with_message_id(id.into()).with_priority(priority).with_timestamp(timestamp);
            // A message can gain these two.
            came = came.with_content_type("image/png".into()).with_type("a".into());
            for ((.., set), text) in TEXT_PROPERTIES.into_iter().zip(texts) {
                if let Some(text) = text {
                    came = set(came, text.into());
                }
            }
            let came = came.with_headers(table.clone());

            let message = pass(&delivered(&key, came.clone()), &BINDING);
            let routing_key = RoutingKey::Original.of(&message);
            let left = properties_of(&message, &routing_key, 0).unwrap();
            let mut headers = left.headers().clone().unwrap().inner().clone();
            headers.retain(|name, _| {
                let is_added = BINDING.attribute(name.as_str()).is_some() || [crate::message::TOPIC, CHECKSUM].contains(&name.as_str());
                table.contains_key(name.as_str()) || !is_added
            });
            prop_assert_eq!(left.with_headers(headers.into()), came);
            prop_assert_eq!(routing_key.to_string(), key);
        }
    }
}
