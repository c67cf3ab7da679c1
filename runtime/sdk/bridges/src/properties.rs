//! The guarantees of each broker, from which `docs/recipes/bridges.md` and the acceptance checks follow.

/// The guarantees in which brokers differ.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BrokerProperties {
    /// Whether several nodes read in order per key, regardless of how the source is configured.
    pub order: bool,
    /// Whether a new consumer gets the messages that other consumers have acknowledged.
    pub replay: bool,
    /// Whether the broker drops a message whose id it has seen recently.
    pub deduplication: bool,
}

impl BrokerProperties {
    const NATS: Self = Self { order: true, replay: true, deduplication: true };
    const KAFKA: Self = Self { order: true, replay: true, deduplication: false };
    const RABBITMQ: Self = Self { order: false, replay: false, deduplication: false };

    /// The properties of the broker with this URL scheme.
    pub fn of(scheme: &str) -> Option<Self> {
        match scheme {
            "nats" | "tls" => Some(Self::NATS),
            "kafka" => Some(Self::KAFKA),
            "amqp" | "amqps" => Some(Self::RABBITMQ),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_docs_have_a_row_for_each_broker() {
        for (name, scheme) in [("NATS", "nats"), ("Kafka", "kafka"), ("RabbitMQ", "amqp")] {
            let BrokerProperties { order, replay, deduplication } =
                BrokerProperties::of(scheme).unwrap();
            let cells = [order, replay, deduplication].map(|has| if has { "yes" } else { "no" });
            let row = format!("| {name} | {} |", cells.join(" | "));
            assert!(
                include_str!("../../../../docs/recipes/bridges.md").contains(&row),
                "missing: {row}"
            );
        }
    }
}
