//! Bridges copy events between topics and other brokers, in both directions.
//!
//! ```text
//!   broker ──▶ inbound: a task of the node ──▶ topic      acknowledged to the broker once it is stored
//!   topic  ──▶ outbound: a consumer group  ──▶ broker     acknowledged to tidings once it is confirmed
//! ```
//!
//! Both deliver at least once, in order per key. Each node of a cluster runs all bridges: one node reads,
//! and the group shares the events among the nodes.
//!
//! ```no_run
//! # use tidings::prelude::*;
//! use tidings_bridges::Bridges;
//!
//! # #[tokio::main]
//! # async fn main() -> tidings::Result<()> {
//! Node::from_env()?.bridges()?.run().await
//! # }
//! ```
//!
//! The `README.md` of this crate explains how cells and topics at a broker work.
//!
//! # Stability
//!
//! The trait [`Bridges`] and the features without a leading underscore follow semantic versioning, with the same
//! promise and the same version as the crate `tidings`. Hidden items may change in any version.

// In reading order.
mod properties;

#[cfg(any(test, feature = "_client"))]
mod lineage;

#[cfg(any(test, feature = "_client"))]
mod message;

#[cfg(test)]
mod lineage_test;

#[cfg(any(feature = "_client", feature = "postgres"))]
mod backoff;

#[cfg(any(feature = "_client", feature = "postgres"))]
mod refusal;

#[cfg(any(feature = "_client", feature = "postgres"))]
mod turns;

#[cfg(feature = "_client")]
mod marks;

#[cfg(feature = "_client")]
mod key_format;

#[cfg(feature = "_client")]
mod extra_headers;

#[cfg(feature = "_client")]
mod envelope;

#[cfg(feature = "_client")]
mod mapping;

#[cfg(feature = "_client")]
#[cfg_attr(not(feature = "kafka"), allow(dead_code, reason = "only Kafka searches landmarks"))]
mod landmarks;

#[cfg(feature = "_client")]
#[cfg_attr(not(feature = "kafka"), allow(dead_code, reason = "only Kafka needs all of it"))]
mod source_offsets;

#[cfg(feature = "_client")]
mod record_ids;

#[cfg(feature = "rabbitmq")]
mod full_queues;

#[cfg(feature = "_client")]
mod window;

#[cfg(feature = "_client")]
mod flow;

#[cfg(feature = "_client")]
mod broker;

#[cfg(feature = "_client")]
mod inbound;

#[cfg(feature = "_client")]
mod outbound;

#[cfg(any(feature = "nats", feature = "kafka"))]
mod topics;

#[cfg(any(feature = "nats", feature = "kafka"))]
mod channels;

#[cfg(any(feature = "nats", feature = "kafka"))]
mod cell;

#[cfg(feature = "nats")]
mod nats;

#[cfg(feature = "kafka")]
mod kafka;

#[cfg(feature = "rabbitmq")]
mod rabbitmq;

#[cfg(feature = "postgres")]
mod outbox;

#[cfg(feature = "webhooks")]
mod webhook;

use std::future::pending;
use std::mem;
use std::sync::Arc;

use tidings::{Error, Node, Result};
use tidings_actors::service::ServiceSpec;
use tidings_cells::broker::Broker;
use tidings_config::config::{BridgeConfig, BrokerConfig, CellConfig, OutboxConfig, WebhookConfig};
use tidings_node::lifecycle::Extensible;

#[doc(hidden)]
pub use crate::properties::BrokerProperties;

/// Adds the configured bridges to a node, and the broker that stores some of its topics or connects its cell.
pub trait Bridges: Sized {
    /// Runs each `[bridge.NAME]`, `[outbox.NAME]` and `[webhook.NAME]` of the configuration, and connects to the
    /// broker of its `[broker]` or `[cell]`.
    ///
    /// # Errors
    /// [`Error::Bridge`] or [`Error::Broker`] if the settings do not suit the broker, or if this program
    /// was built without the client of a broker that is needed.
    fn bridges(self) -> Result<Self>;
}

impl Bridges for Node {
    fn bridges(mut self) -> Result<Self> {
        // The node does not start with settings of bridges or a broker that nobody has taken.
        let config = self.config_mut();
        let bridges = mem::take(&mut config.bridges);
        let broker = mem::take(&mut config.broker);
        let cell = mem::take(&mut config.cell);
        let specs = bridges.into_iter().map(|(name, bridge)| spec(name, bridge));
        let outboxes = mem::take(&mut config.outboxes).into_iter();
        let specs = specs.chain(outboxes.map(|(name, outbox)| outbox_spec(&name, outbox)));
        let webhooks = mem::take(&mut config.webhooks);
        let specs = specs.chain(webhooks.iter().map(|(name, webhook)| webhook_spec(name, webhook)));
        let mut specs = specs.collect::<Result<Vec<_>>>()?;
        if cell.number > 1 {
            specs.iter_mut().filter(|it| !it.is_subscriber()).for_each(leave_to_first_cell);
        }
        let node = self.extend(move |options| {
            options.services.extend(specs);
            Ok(())
        });
        match (broker.is_set(), cell.is_set()) {
            (false, false) => Ok(node),
            (true, false) => store_topics(node, broker),
            (false, true) => join_cells(node, cell),
            (true, true) => {
                let reason = "[broker] and [cell] exclude each other; a cell needs only [cell]";
                Err(Error::Broker { reason: reason.to_owned() })
            }
        }
    }
}

/// Stores topics at a broker, with the client that its URL asks for.
fn store_topics(node: Node, config: BrokerConfig) -> Result<Node> {
    match config.connection.scheme() {
        #[cfg(feature = "nats")]
        "nats" | "tls" => Ok(topics::connect::<nats::NatsWriter, nats::NatsReader>(node, config)),
        #[cfg(feature = "kafka")]
        "kafka" => {
            kafka::check(&config.connection).map_err(|reason| Error::Broker { reason })?;
            Ok(topics::connect::<kafka::KafkaWriter, kafka::KafkaReader>(node, config))
        }
        scheme => {
            let _ = node;
            Err(Error::Broker { reason: missing_client(scheme) })
        }
    }
}

/// Makes the cluster a cell, with the client that the URL of its broker asks for.
fn join_cells(node: Node, config: CellConfig) -> Result<Node> {
    match config.connection.scheme() {
        #[cfg(feature = "nats")]
        "nats" | "tls" => Ok(cell::connect::<nats::NatsBroker, nats::NatsIngress>(node, config)),
        #[cfg(feature = "kafka")]
        "kafka" => {
            kafka::check(&config.connection).map_err(|reason| Error::Broker { reason })?;
            Ok(cell::connect::<kafka::KafkaBroker, kafka::KafkaReader>(node, config))
        }
        scheme => {
            let _ = node;
            Err(Error::Broker { reason: missing_client(scheme) })
        }
    }
}

/// The client with which a cell reaches its channels, for tests.
///
/// # Errors
/// If the settings do not suit the broker, or if this program was built without its client.
#[doc(hidden)]
pub fn cell_broker(config: &CellConfig) -> Result<Arc<dyn Broker>> {
    match config.connection.scheme() {
        #[cfg(feature = "nats")]
        "nats" | "tls" => cell::client::<nats::NatsBroker>(config),
        #[cfg(feature = "kafka")]
        "kafka" => cell::client::<kafka::KafkaBroker>(config),
        scheme => Err(Error::Broker { reason: missing_client(scheme) }),
    }
}

/// Makes the tasks of a source do nothing, because only the first cell reads it. Cells have the same settings, and each
/// of them would publish all events of an outbox or an inbound bridge.
fn leave_to_first_cell(source: &mut ServiceSpec) {
    source.bridge.iter().for_each(|status| status.set_note("Only cell 1 reads this source."));
    source.tasks.iter_mut().for_each(|task| task.run = Arc::new(|_| Box::pin(pending())));
}

fn missing_client(scheme: &str) -> String {
    missing_feature(match scheme {
        "kafka" => "kafka",
        "amqp" | "amqps" => "rabbitmq",
        _ => "nats",
    })
}

fn missing_feature(feature: &str) -> String {
    format!("this program was built without the feature {feature:?}")
}

fn outbox_spec(name: &str, config: OutboxConfig) -> Result<ServiceSpec> {
    #[cfg(feature = "postgres")]
    let spec = outbox::spec(name, config);
    #[cfg(not(feature = "postgres"))]
    let spec = {
        drop(config);
        Err(missing_feature("postgres"))
    };
    spec.map_err(|reason| Error::Bridge { table: format!("outbox.{name}"), reason })
}

fn webhook_spec(name: &str, config: &WebhookConfig) -> Result<ServiceSpec> {
    #[cfg(feature = "webhooks")]
    let spec = webhook::spec(name, config);
    #[cfg(not(feature = "webhooks"))]
    let spec = {
        let _ = config;
        Err(missing_feature("webhooks"))
    };
    spec.map_err(|reason| Error::Bridge { table: format!("webhook.{name}"), reason })
}

/// The service that runs a bridge, with the client that its URL asks for.
fn spec(name: String, config: BridgeConfig) -> Result<ServiceSpec> {
    #[cfg(feature = "_client")]
    inbound::decoder::check(&config)
        .map_err(|reason| Error::Bridge { table: format!("bridge.{name}"), reason })?;
    match config.connection.scheme() {
        #[cfg(feature = "nats")]
        "nats" | "tls" => Ok(bridge_service::<nats::NatsReader, nats::NatsWriter>(name, config)),
        #[cfg(feature = "kafka")]
        "kafka" => match kafka::check(&config.connection) {
            Ok(()) => Ok(bridge_service::<kafka::KafkaReader, kafka::KafkaWriter>(name, config)),
            Err(reason) => Err(Error::Bridge { table: format!("bridge.{name}"), reason }),
        },
        #[cfg(feature = "rabbitmq")]
        "amqp" | "amqps" => {
            Ok(bridge_service::<rabbitmq::RabbitReader, rabbitmq::RabbitWriter>(name, config))
        }
        scheme => {
            Err(Error::Bridge { table: format!("bridge.{name}"), reason: missing_client(scheme) })
        }
    }
}

#[cfg(feature = "_client")]
fn bridge_service<R: broker::Reader, W: broker::Writer>(
    name: String,
    config: BridgeConfig,
) -> ServiceSpec {
    let bridge = broker::Bridge::new(name, config);
    if bridge.config.read.is_empty() {
        outbound::spec::<W>(bridge.into())
    } else {
        inbound::spec::<R>(bridge.into())
    }
}
