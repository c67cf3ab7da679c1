//! The settings `type_to` and `id_to`: repeats an event's type and ID where another framework looks for them. No I/O.

use serde_json::{Map, Value};
use tidings_config::config::BridgeConfig;
use tidings_config::mapping::Location;
use tidings_types::event::kind_without_version;

use crate::marks::{AMQP_HEADER_TYPES, remove_headers};
use crate::message::Message;

/// Adds the configured headers to an outgoing message.
pub(crate) fn add_extra_headers(message: &mut Message, config: &BridgeConfig) {
    if let Some(Location::Header(name)) = &config.type_to {
        let kind = foreign_type(message.kind.as_deref().unwrap_or_default()).to_owned();
        replace_header(message, name, kind);
    }
    if let Some(Location::Header(name)) = &config.id_to {
        let id = message.id.clone().unwrap_or_default();
        replace_header(message, name, id);
    }
}

/// The inverse of `type_from`, which appends `.v1` to an unversioned type.
pub(crate) fn foreign_type(kind: &str) -> &str {
    match kind.strip_suffix(".v1") {
        Some(base) if kind_without_version(base) == base => base,
        _ => kind,
    }
}

/// The event may have inherited a header with this name. Its value is stale, and so is its recorded binary type.
fn replace_header(message: &mut Message, name: &str, value: String) {
    remove_headers(&mut message.headers, |(own, _)| own.eq_ignore_ascii_case(name));
    if let Some((_, json)) = message.headers.iter_mut().find(|(own, _)| own == AMQP_HEADER_TYPES)
        && let Ok(mut types) = serde_json::from_str::<Map<String, Value>>(json)
        && types.remove(name).is_some()
    {
        *json = Value::Object(types).to_string();
    }
    message.headers.push((name.to_owned(), value));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::marks::HEADER_TYPES;

    #[test]
    fn only_a_version_that_type_from_would_append_is_removed() {
        assert_eq!(foreign_type("com.acme.OrderPlaced.v1"), "com.acme.OrderPlaced");
        for kind in ["OrderPlaced", "order.v2", "order.v11", "order.v2.v1"] {
            assert_eq!(foreign_type(kind), kind);
        }
    }

    #[test]
    fn the_type_and_id_replace_inherited_headers() {
        let config = BridgeConfig {
            type_to: Some(Location::Header("name".to_owned())),
            id_to: Some(Location::Header("uuid".to_owned())),
            ..BridgeConfig::default()
        };
        let owned = |(name, value): (&str, &str)| (name.to_owned(), value.to_owned());
        let inherited = [
            ("Name", "OrderPlaced"),
            ("uuid", "/w=="),
            (HEADER_TYPES, r#"{"uuid":["base64"]}"#),
            (AMQP_HEADER_TYPES, r#"{"uuid":"i32"}"#),
        ];
        let mut message = Message {
            id: Some("1234".to_owned()),
            kind: Some("OrderPaid.v1".to_owned()),
            headers: inherited.map(owned).into(),
            ..Message::default()
        };
        add_extra_headers(&mut message, &config);
        let expected = [(AMQP_HEADER_TYPES, "{}"), ("name", "OrderPaid"), ("uuid", "1234")];
        assert_eq!(message.headers, expected.map(owned));
    }
}
