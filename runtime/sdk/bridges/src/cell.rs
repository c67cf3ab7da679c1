//! The services that make a cluster a cell: its link to the other cells, and an ingress topic for each shared topic.
//!
//! ```text
//!   other cells ◀──▶ channels at the broker ◀──▶ link ◀──▶ shared topics
//!                                                               ▲
//!   other publishers ──▶ topic at the broker ──▶ ingress topic ──────┘
//! ```

use std::sync::Arc;
use std::time::Duration;

use tidings::{Error, Node, Result};
use tidings_actors::service::{ServiceSpec, TaskSpec};
use tidings_actors::status::bridge::{BridgeStatus, bridge_name};
use tidings_api::{BridgeDirection, BridgeInfo};
use tidings_cells::broker::Broker;
use tidings_config::config::{BridgeConfig, CellConfig};
use tidings_core::supervision::Restart;
use tidings_node::handle::NodeHandle;
use tidings_node::lifecycle::{Extensible, NodeOptions};
use tidings_node::service::node_task;
use tidings_types::cell::{Cell, CellSettings, INGRESS_PREFIX, SENDER_GROUP};
use tidings_types::name::{GroupName, TopicName};
use tokio::time::sleep;

use crate::backoff::{Backoff, wall_ms};
use crate::broker::{Bridge, Reader};
use crate::channels::{CellBroker, LINK_NAME};
use crate::inbound::ingress;
use crate::turns::take_turn;

/// How often the broker is asked whether its warnings still apply.
const WARNINGS_INTERVAL: Duration = Duration::from_secs(60);

/// Makes the cluster of this node a cell. `R` reads its ingress topics.
pub(crate) fn connect<B: CellBroker, R: Reader>(node: Node, config: CellConfig) -> Node {
    node.extend(move |options| add_services::<B, R>(config, options))
}

/// A client for the channels, without a node.
pub(crate) fn client<B: CellBroker>(config: &CellConfig) -> Result<Arc<dyn Broker>> {
    let broker = B::new(config).map_err(|error| Error::Broker { reason: error.to_string() })?;
    Ok(Arc::new(broker))
}

fn add_services<B: CellBroker, R: Reader>(
    config: CellConfig,
    options: &mut NodeOptions,
) -> Result<()> {
    let invalid = |reason| Error::Broker { reason };
    let CellConfig { number, founders, partitions, .. } = &config;
    let cell = config.cell().ok_or_else(|| {
        invalid(format!(
            "cell {number} cannot exist with {founders} founders and {partitions} partitions"
        ))
    })?;
    let settings = options.cell.insert(CellSettings { cell, topics: [].into() });
    for (topic, remote) in &config.topics {
        TopicName::new(format!("{INGRESS_PREFIX}{topic}.refused")).map_err(|error| {
            invalid(format!("the ingress topic of the topic {topic} has no name: {error}"))
        })?;
        let ingress = ingress_bridge(&config, cell, topic, remote);
        settings.topics.insert(ingress.topic());
        options.services.push(ingress::spec::<R>(Arc::new(ingress)));
    }
    options.services.push(link_spec::<B>(Arc::new(config)));
    Ok(())
}

fn ingress_bridge(config: &CellConfig, cell: Cell, topic: &str, remote: &str) -> Bridge {
    let prefix = bridge_name(INGRESS_PREFIX).expect("it begins like the group of every bridge");
    let places = BridgeConfig {
        read: remote.to_owned(),
        topic: topic.to_owned(),
        ..BridgeConfig::default()
    };
    Bridge::of_cell(format!("{prefix}{topic}"), config, cell.n_partitions, places)
}

/// The service whose task runs the link on the leader.
fn link_spec<B: CellBroker>(config: Arc<CellConfig>) -> ServiceSpec {
    let status = Arc::new(BridgeStatus::new(BridgeInfo {
        name: LINK_NAME.to_owned(),
        direction: BridgeDirection::Out,
        url: config.connection.url.clone(),
        remote: config.name.clone(),
        topics: config.topics.keys().cloned().collect(),
        ..BridgeInfo::default()
    }));
    let bridge = Some(Arc::clone(&status));
    let run = node_task(move |node| {
        let config = Arc::clone(&config);
        let status = Arc::clone(&status);
        async move {
            loop {
                let linking = Box::pin(run_link::<B>(&config, &status, &node));
                take_turn(&status, &node, linking).await;
            }
        }
    });
    let group = GroupName::new(SENDER_GROUP).expect("it is a valid name");
    let task = TaskSpec { name: "link", restart: Restart::Permanent, run };
    ServiceSpec { bridge, ..ServiceSpec::of_task(group, task) }
}

/// Never returns. Each turn has its own client, so that followers hold no connections.
async fn run_link<B: CellBroker>(
    config: &CellConfig,
    status: &Arc<BridgeStatus>,
    node: &NodeHandle,
) {
    let mut backoff = Backoff::new();
    let broker = loop {
        match B::new(config) {
            Ok(broker) => break Arc::new(broker),
            Err(error) => status.failed(&error.to_string(), wall_ms()),
        }
        backoff.wait().await;
    };
    let for_link: Arc<dyn Broker> = Arc::<B>::clone(&broker);
    tokio::select! {
        _ = node.run_cell_link(for_link, Arc::clone(status)) => {}
        () = renew_warnings(&*broker) => {}
    }
}

/// Lets a warning end once an operator has removed its cause. Never returns.
async fn renew_warnings(broker: &impl CellBroker) {
    loop {
        sleep(WARNINGS_INTERVAL).await;
        if !broker.warnings().is_empty() {
            broker.check_channels().await;
        }
    }
}
