//! A cell: a cluster with two bridges for each topic that it shares with other cells.
//!
//! ```text
//!   publish, emit ──▶ topic ──▶ sender ──▶ partition of the key ──▶ reader of its cell ──▶ topic
//!                       │                                                                    │
//!                       ▼ keys of this cell                                                  ▼
//!                     groups                                                               groups
//! ```

use std::sync::Arc;
use std::time::Duration;

use tidings::{Error, Node, Result};
use tidings_actors::service::{ServiceSpec, TaskSpec};
use tidings_actors::status::bridge::bridge_name;
use tidings_config::config::{BridgeConfig, CellConfig};
use tidings_core::supervision::Restart;
use tidings_node::handle::NodeHandle;
use tidings_node::lifecycle::{Extensible, NodeOptions};
use tidings_node::service::node_task;
use tidings_types::cell::{Cell, CellSettings, READER_PREFIX, SENDER_PREFIX};
use tidings_types::event::EventTiming;
use tidings_types::name::TopicName;
use tokio::time::sleep;

use crate::broker::{Bridge, Writer};
use crate::claim::Claim;
use crate::shared_topic::SharedTopic;
use crate::topics::feed::{Rebalancing, wait_for_consumer};
use crate::turns::take_turn;
use crate::{inbound, outbound};

/// How often the leader looks whether a reader has to catch up, and whether it can.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// Makes the cluster of this node a cell.
pub(crate) fn connect<R: Rebalancing, W: Writer>(node: Node, config: CellConfig) -> Node {
    node.extend(move |options| add_bridges::<R, W>(&config, options))
}

fn add_bridges<R: Rebalancing, W: Writer>(
    config: &CellConfig,
    options: &mut NodeOptions,
) -> Result<()> {
    let invalid = |reason| Error::Broker { reason };
    let CellConfig { number, count, partitions, .. } = config;
    let cell = config.cell().ok_or_else(|| {
        invalid(format!("there can be no cell {number} of {count} with {partitions} partitions"))
    })?;
    let settings = options.cell.insert(CellSettings { cell, topics: [].into() });
    for (topic, remote) in &config.topics {
        TopicName::new(format!("{SENDER_PREFIX}{topic}.refused")).map_err(|error| {
            invalid(format!("the bridges of the topic {topic} have no name: {error}"))
        })?;
        let both = BridgeConfig {
            connection: config.connection.clone(),
            topic: topic.clone(),
            create: true,
            replicas: config.replicas,
            ..BridgeConfig::default()
        };
        let sender =
            bridge(cell, SENDER_PREFIX, BridgeConfig { write: remote.clone(), ..both.clone() });
        let reader = bridge(cell, READER_PREFIX, BridgeConfig { read: remote.clone(), ..both });
        settings.topics.insert(reader.topic());
        options.services.extend([outbound::spec::<W>(Arc::new(sender)), reader_spec::<R>(reader)]);
    }
    Ok(())
}

fn bridge(cell: Cell, group_prefix: &str, config: BridgeConfig) -> Bridge {
    let prefix = bridge_name(group_prefix).expect("it begins like the group of every bridge");
    let name = format!("{prefix}{}", config.topic);
    Bridge { n_partitions: cell.n_partitions, cell: Some(cell), ..Bridge::new(name, config) }
}

/// The service that reads a shared topic. Its second task tells read models when the log has the backlog.
fn reader_spec<R: Rebalancing>(bridge: Bridge) -> ServiceSpec {
    let bridge = Arc::new(bridge);
    let mut spec = inbound::spec::<R>(Arc::clone(&bridge));
    let run = node_task(move |node| {
        let bridge = Arc::clone(&bridge);
        async move {
            loop {
                let following = Box::pin(follow_backlog::<R>(&bridge, &node));
                take_turn(&bridge.status, &node, following).await;
            }
        }
    });
    spec.tasks.push(TaskSpec { name: "backlog", restart: Restart::Permanent, run });
    spec
}

/// At the start of a turn and after each failure of the reader, finds out when it has caught up. Never returns.
async fn follow_backlog<R: Rebalancing>(bridge: &Bridge, node: &NodeHandle) {
    loop {
        if !bridge.status.has_caught_up()
            && let Some(claim) = find_claim(bridge, node).await
        {
            let consumer = claim.to_string();
            tokio::select! {
                () = wait_for_consumer::<R>(bridge, &consumer) => {}
                // Only the services that wait for a read model could make room for the rest of the backlog.
                () = wait_until_full(bridge, node) => {}
            }
            bridge.status.set_caught_up();
        }
        sleep(CHECK_INTERVAL).await;
    }
}

/// `None` without a leader, and until the log has recorded this cell and the topic.
async fn find_claim(bridge: &Bridge, node: &NodeHandle) -> Option<Claim> {
    let cell = bridge.cell?;
    let topic = bridge.topic();
    node.catch_up().await.ok()?;
    let found =
        node.read_state(move |state| SharedTopic::find(state, cell, state.topic_id(&topic)?));
    Some(found.await.ok()??.claim())
}

/// Waits until the topic of a bridge has used up its share of the disk.
async fn wait_until_full(bridge: &Bridge, node: &NodeHandle) {
    let publisher = node.publisher();
    let name = bridge.topic();
    while publisher
        .known_topic(&name)
        .is_none_or(|it| publisher.check_room(it, EventTiming::Immediate).is_ok())
    {
        sleep(CHECK_INTERVAL).await;
    }
}
