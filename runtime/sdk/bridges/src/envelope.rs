//! The setting `payload_to`: wraps a payload in the JSON envelope that another framework expects. No I/O.

use std::collections::BTreeMap;

use serde_json::value::{RawValue, to_raw_value};
use tidings_cloudevents::attribute::{CONTENT_TYPE, ID, TYPE};
use tidings_cloudevents::{Binding, CloudEvent, FORM};
use tidings_config::config::BridgeConfig;
use tidings_config::mapping::Location;
use tidings_types::event::NewEvent;
use tidings_types::layout::headers;

use crate::extra_headers::foreign_type;
use crate::message::Message;

/// The message for an event, with an envelope if the settings ask for one. It has an error if its payload is not JSON.
pub(crate) fn message_of(
    event: &NewEvent<'_>,
    config: &BridgeConfig,
    binding: &Binding,
) -> Message {
    let Some(field) = config.payload_to.as_ref().and_then(Location::field) else {
        return Message::of(event, &config.topic, binding);
    };
    let Ok(payload) = serde_json::from_slice::<&RawValue>(event.payload) else {
        let reason = "payload_to needs a payload in JSON".to_owned();
        return Message { error: Some(reason), ..Message::of(event, &config.topic, binding) };
    };
    let mut envelope = BTreeMap::from([(field, payload.to_owned())]);
    let attributes = CloudEvent::of(event, &config.topic);
    let [kind, id] = [TYPE, ID].map(|name| attributes.attribute(name).unwrap_or_default());
    for (location, text) in [(&config.type_to, foreign_type(kind)), (&config.id_to, id)] {
        if let Some(field) = location.as_ref().and_then(Location::field) {
            envelope.insert(field, to_raw_value(text).expect("a string is always JSON"));
        }
    }
    let payload = &serde_json::to_vec(&envelope).expect("all its values are JSON");
    // These describe the bare payload. An event that came in a CloudEvents envelope would leave in a second one.
    let removed = [FORM, CONTENT_TYPE, "dataschema"].map(|name| (name.to_owned(), String::new()));
    let headers = &headers::replace(event.headers, &removed);
    Message::of(&NewEvent { headers, payload, ..*event }, &config.topic, binding)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wrapped(headers: &[u8], payload: &[u8]) -> Message {
        let config = BridgeConfig {
            payload_to: "/data".parse().ok(),
            type_to: "/pattern".parse().ok(),
            id_to: "header:id".parse().ok(),
            ..BridgeConfig::default()
        };
        let event = NewEvent { id: "e", kind: "a.b.v1", key: b"", time_ms: 0, headers, payload };
        message_of(&event, &config, &Binding::RABBITMQ)
    }

    #[test]
    fn the_envelope_has_the_type_and_every_digit_of_the_payload() {
        let structured = headers::encode([(FORM, r#"{"mode":"structured"}"#)].into_iter()).unwrap();
        for headers in [&[][..], &structured] {
            let message = wrapped(headers, b"[1.123456789012345678]");
            assert_eq!(message.payload, r#"{"data":[1.123456789012345678],"pattern":"a.b"}"#);
            assert_eq!(message.header("amqp-content-type"), Some("application/json"));
        }
    }

    #[test]
    fn a_payload_that_is_not_json_cannot_be_sent() {
        assert!(wrapped(b"", b"<a/>").error.is_some_and(|reason| reason.contains("payload_to")));
    }
}
