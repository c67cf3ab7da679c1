//! A cell: a cluster with two bridges for each topic that it shares with other cells.
//!
//! ```text
//!   publish, emit ──▶ topic ──▶ sender ──▶ partition of the key ──▶ reader of its cell ──▶ topic
//!                       │                                                                    │
//!                       ▼ keys of this cell                                                  ▼
//!                     groups                                                               groups
//! ```

use std::sync::Arc;

use tidings::{Error, Node, Result};
use tidings_config::config::{BridgeConfig, BrokerConfig};
use tidings_node::lifecycle::node::{Extensible, NodeOptions};
use tidings_node::shared::bridge_status::bridge_name;
use tidings_types::cell::{Cell, CellSettings, READER_PREFIX, SENDER_PREFIX};
use tidings_types::name::TopicName;

use crate::broker::{Bridge, Reader, Writer};
use crate::{inbound, outbound};

/// Makes the cluster of this node a cell.
pub(crate) fn connect<R: Reader, W: Writer>(node: Node, config: BrokerConfig) -> Node {
    node.extend(move |options| add_bridges::<R, W>(&config, options))
}

fn add_bridges<R: Reader, W: Writer>(
    config: &BrokerConfig,
    options: &mut NodeOptions,
) -> Result<()> {
    let invalid = |reason| Error::Broker { reason };
    let cell =
        config.cell().ok_or_else(|| invalid(format!("{:?} is not a valid cell", config.cell)))?;
    let settings = options.cell.insert(CellSettings { cell, topics: [].into() });
    for (topic, remote) in &config.topics {
        TopicName::new(format!("{SENDER_PREFIX}{topic}.refused")).map_err(|error| {
            invalid(format!("the bridges of the topic {topic} have no name: {error}"))
        })?;
        let both = BridgeConfig { topic: topic.clone(), create: true, ..config.connection() };
        let sender =
            bridge(cell, SENDER_PREFIX, BridgeConfig { write: remote.clone(), ..both.clone() });
        let reader = bridge(cell, READER_PREFIX, BridgeConfig { read: remote.clone(), ..both });
        settings.topics.insert(reader.topic());
        options
            .services
            .extend([outbound::spec::<W>(Arc::new(sender)), inbound::spec::<R>(reader)]);
    }
    Ok(())
}

fn bridge(cell: Cell, group_prefix: &str, config: BridgeConfig) -> Bridge {
    let prefix = bridge_name(group_prefix).expect("it begins like the group of every bridge");
    let name = format!("{prefix}{}", config.topic);
    Bridge { n_partitions: cell.n_partitions, cell: Some(cell), ..Bridge::new(name, config) }
}
