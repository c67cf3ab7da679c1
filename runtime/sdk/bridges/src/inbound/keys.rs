//! Keeps a key that the bridge has only guessed away from the state of a service.
//!
//! Without `key_from`, an event has the key that came with its message. If a stateful service would reject that key,
//! the bridge stops before the message, so no wrong key is stored. A service can also start after its events were
//! copied. So each [`UncheckedKey`] is marked, and the libraries compare it with the event's type.

use std::time::Duration;

use thiserror::Error;
use tidings_actors::error::CallError;
use tidings_node::handle::NodeHandle;
use tidings_types::id::TopicId;
use tidings_types::key::UncheckedKey;
use tidings_types::layout::headers;
use tidings_types::name::GroupName;
use tidings_types::schema::TopicReader;
use tokio::time::sleep;

use crate::backoff::wall_ms;
use crate::broker::Bridge;
use crate::message::Received;

/// How often a stopped bridge looks for a new schema, or a removed service.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The message before which a bridge stops. The text quotes no key, because no erasure reaches log lines.
#[derive(Debug, Error)]
#[error(
    "stopped at {position}, whose subject, routing key or Kafka key is not the key field of {kind}: the stateful \
     service {service} would mix the state of different keys. Set the bridge's `key_from` to the field, as in \
     key_from = [\"/customer\"], or to [\"key\"] if the message's own key is right, and restart the node with it. For a \
     local cluster, run `tidings down` and `tidings up --config FILE`. The messages wait at the broker",
    position = .received.position,
    kind = .received.fields.kind,
)]
pub(crate) struct HeldMessage {
    topic: TopicId,
    service: GroupName,
    received: Received,
    unchecked: UncheckedKey,
}

/// Marks the unchecked keys of one batch.
pub(super) struct KeyGuard<'a> {
    bridge: &'a Bridge,
    node: &'a NodeHandle,
    topic: TopicId,
    /// The topic's services, once an event has needed them.
    readers: Option<Vec<TopicReader>>,
}

impl<'a> KeyGuard<'a> {
    pub(super) const fn new(bridge: &'a Bridge, node: &'a NodeHandle, topic: TopicId) -> Self {
        Self { bridge, node, topic, readers: None }
    }

    /// Marks an event's key unless it is certain. `in_field` is the key that its schema finds in the payload. Returns
    /// the message if the bridge must stop before it.
    pub(super) async fn admit(
        &mut self,
        received: &mut Received,
        in_field: Option<&str>,
    ) -> Result<Option<Box<HeldMessage>>, CallError> {
        let Some(unchecked) = unchecked_key(self.bridge, received, in_field) else {
            return Ok(None);
        };
        // An ingress topic has no setting that could end the stop.
        if self.bridge.cell.is_none()
            && !unchecked.fits(received.fields.key.as_bytes(), in_field)
            && let Some(service) = self.stateful_service(&received.fields.kind).await?
        {
            let received = received.clone();
            return Ok(Some(Box::new(HeldMessage {
                topic: self.topic,
                service,
                received,
                unchecked,
            })));
        }
        received.fields.headers = headers::with_unchecked_key(&received.fields.headers, unchecked);
        Ok(None)
    }

    async fn stateful_service(&mut self, event_type: &str) -> Result<Option<GroupName>, CallError> {
        if self.readers.is_none() {
            let topic = self.topic;
            let readers = self.node.read_state(move |state| state.topics().types(topic).readers);
            self.readers = Some(readers.await?);
        }
        let mut readers = self.readers.iter().flatten();
        let found = readers.find(|reader| reader.is_stateful && reader.handles(event_type));
        Ok(found.map(|reader| reader.group.clone()))
    }
}

impl HeldMessage {
    /// Shows the bridge as failing until the message may be stored. It does not reconnect meanwhile, because RabbitMQ
    /// drops a message that is delivered too often.
    pub(super) async fn wait(&self, bridge: &Bridge, node: &NodeHandle) {
        bridge.status.failed(&self.to_string(), wall_ms());
        loop {
            sleep(CHECK_INTERVAL).await;
            if self.is_released(bridge, node).await {
                return;
            }
        }
    }

    /// A node that does not answer releases nothing.
    async fn is_released(&self, bridge: &Bridge, node: &NodeHandle) -> bool {
        let Self { topic, received, unchecked, .. } = self;
        let Ok(keys) = node.keys_from_payloads(*topic, &[received.event_to_check()]).await else {
            return false;
        };
        let in_field = keys.first().map(|(_, key)| key.as_str());
        let mut guard = KeyGuard::new(bridge, node, *topic);
        unchecked.fits(received.fields.key.as_bytes(), in_field)
            || matches!(guard.stateful_service(&received.fields.kind).await, Ok(None))
    }
}

/// Returns `None` if the event has no key, or if the operator or the schema vouches for it.
fn unchecked_key(
    bridge: &Bridge,
    received: &Received,
    in_field: Option<&str>,
) -> Option<UncheckedKey> {
    let key = received.fields.key.as_str();
    if key.is_empty() || in_field == Some(key) || !bridge.config.key_from.is_empty() {
        None
    // The subjects of an ingress topic end in a key by contract.
    } else if received.is_key_an_address && bridge.cell.is_none() {
        Some(UncheckedKey::Address)
    } else {
        Some(UncheckedKey::Producer)
    }
}

#[cfg(test)]
mod tests {
    use tidings_cloudevents::Binding;
    use tidings_config::config::BridgeConfig;
    use tidings_config::mapping::Location;

    use super::*;
    use crate::message::{Defaults, Message};

    fn received(binding: &Binding, key: &str, headers: &[(&str, &str)]) -> Received {
        let headers = headers.iter().map(|&(name, value)| (name.to_owned(), value.to_owned()));
        let message =
            Message { key: key.to_owned(), headers: headers.collect(), ..Message::default() };
        Received::one(&message, binding, Defaults { kind: "a.v1", source: "bridge.in" })
    }

    #[test]
    fn only_a_setting_or_a_schema_vouches_for_a_key() {
        use UncheckedKey::{Address, Producer};
        let plain = Bridge::new("in".to_owned(), BridgeConfig::default());
        let key_from = vec![Location::Key(String::new())];
        let mapped =
            Bridge::new("in".to_owned(), BridgeConfig { key_from, ..BridgeConfig::default() });
        let named = [("ce-partitionkey", "ada")];
        for (event, in_field, expected) in [
            (received(&Binding::NATS, "orders.created", &[]), None, Some(Address)),
            (received(&Binding::NATS, "orders.created", &[]), Some("ada"), Some(Address)),
            (received(&Binding::NATS, "orders.created", &named), None, Some(Producer)),
            (received(&Binding::RABBITMQ, "ada", &[]), None, Some(Address)),
            (received(&Binding::RABBITMQ, "ada", &[]), Some("ada"), None),
            (received(&Binding::RABBITMQ, "ada", &named), None, Some(Producer)),
            (received(&Binding::KAFKA, "order-7", &[]), Some("ada"), Some(Producer)),
            (received(&Binding::KAFKA, "", &[]), None, None),
        ] {
            assert_eq!(unchecked_key(&plain, &event, in_field), expected, "{event:?}");
            assert_eq!(unchecked_key(&mapped, &event, in_field), None);
        }
    }
}
