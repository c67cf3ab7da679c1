//! Topics that live at a broker, as the setting `[broker]` says.
//!
//! ```text
//!   publish ──▶ publisher ──▶ broker ──▶ feed: a copy for each group ──▶ workers
//!                               ▲                                            │ emit
//!                               └────────── outbound bridge ◀── the log ◀────┘
//! ```
//!
//! The broker decides which process gets the events of a partition, and has the only position that counts.
//! So any number of processes can share the work, and each of them can lose its data.

use std::collections::BTreeMap;
use std::mem;
use std::sync::Arc;

use tidings::{Error, Node, Result};
use tidings_config::config::{BridgeConfig, BrokerConfig};
use tidings_node::broker_topics::BrokerTopics;
use tidings_node::service::ServiceSpec;
use tidings_types::name::{GroupName, TopicName};

use crate::broker::{Bridge, Writer};
use crate::outbound;
use crate::topics::feed::{Feed, Feeds, PartitionReader};

pub(crate) mod feed;

pub(crate) mod partitions;

mod publisher;

/// The prefix of the names of the bridges that are created here.
const PREFIX: &str = "broker";

/// Stores the configured topics at the broker.
pub(crate) fn connect<W: Writer, P: PartitionReader>(node: Node, config: BrokerConfig) -> Node {
    let name =
        |(name, there): (&String, &String)| Some((TopicName::new(name).ok()?, there.clone()));
    let names: BTreeMap<_, _> = config.topics.iter().filter_map(name).collect();
    let mut publishers = BTreeMap::new();
    let mut topics = Vec::new();
    for (name, there) in &names {
        let (publisher, batches) = tokio::sync::mpsc::unbounded_channel();
        publishers.insert(name.clone(), publisher);
        topics.push((name.clone(), there.clone(), batches));
    }
    let broker = BrokerTopics { url: config.url.clone(), publishers };
    let add = move |services: Vec<ServiceSpec>| {
        let mut added = Vec::new();
        for (topic, there, batches) in topics {
            let bridge = Arc::new(writing(&config, &topic, there));
            let publish = publisher::task::<W>(Arc::clone(&bridge), batches);
            added.push(ServiceSpec { tasks: vec![publish], ..outbound::spec::<W>(bridge) });
        }
        for mut service in services {
            added.extend(add_feeds::<W, P>(&config, &names, &mut service)?);
            added.push(service);
        }
        Ok(added)
    };
    node.broker(broker, add)
}

/// Lets a service read copies of its topics at the broker. Returns the services that make these
/// copies, and the services that send its dead letters there.
fn add_feeds<W: Writer, P: PartitionReader>(
    config: &BrokerConfig,
    names: &BTreeMap<TopicName, String>,
    service: &mut ServiceSpec,
) -> Result<Vec<ServiceSpec>> {
    let emitted: Vec<_> = names.keys().map(|it| (bridge_of(it.as_str()), it.clone())).collect();
    let (mut added, mut feeds) = (Vec::new(), Vec::new());
    for topic in mem::take(&mut service.topics) {
        let Some(there) = names.get(&topic) else {
            service.topics.push(topic);
            continue;
        };
        check(service, &topic)?;
        let copy = copy(&topic, &service.group)?;
        let dead = copy.dead_letter_topic().ok_or_else(|| too_long(&topic, &service.group))?;
        let dead_there = [there, service.group.as_str(), "dead"].join(&P::SEPARATOR.to_string());
        added.push(outbound::spec::<W>(Arc::new(writing(config, &dead, dead_there.clone()))));
        let mut emitted = emitted.clone();
        emitted.push((bridge_of(dead.as_str()), dead));
        let bridge = reading(config, (&topic, there), &copy, &service.group);
        let feed = Arc::new(Feed::<P>::new(bridge, service, copy.clone(), dead_there, emitted));
        added.push(feed.spec());
        feeds.push(feed);
        service.topics.push(copy);
    }
    if !feeds.is_empty() {
        service.source = Some(Arc::new(Feeds(feeds)));
    }
    Ok(added)
}

/// A key that waits for an operator would hold back its partition for days.
fn check(service: &ServiceSpec, topic: &TopicName) -> Result<()> {
    match service.pausing_topics.contains(topic) {
        false => Ok(()),
        true => Err(Error::Broker {
            reason: format!(
                "service {} pauses keys of the topic {topic}, which the broker stores; use \
                 .on_max_attempts(DeadLetter)",
                service.group
            ),
        }),
    }
}

fn copy(topic: &TopicName, group: &GroupName) -> Result<TopicName> {
    topic.copy_for(group).map_err(|_| too_long(topic, group))
}

fn too_long(topic: &TopicName, group: &GroupName) -> Error {
    Error::Broker { reason: format!("names are too long together: topic {topic}, group {group}") }
}

fn bridge_name(topic: &str) -> String {
    format!("{PREFIX}.{topic}")
}

/// The group that sends the events that handlers emit to a topic.
fn bridge_of(topic: &str) -> GroupName {
    let group = tidings_node::bridge_status::bridge_group(&bridge_name(topic));
    GroupName::new(group).expect("a topic has room for this")
}

fn writing(config: &BrokerConfig, topic: &TopicName, write: String) -> Bridge {
    let topic = topic.to_string();
    let bridge = BridgeConfig { write, topic, create: true, ..config.connection() };
    let name = bridge_name(&bridge.topic);
    Bridge { n_partitions: config.partitions, ..Bridge::new(name, bridge) }
}

fn reading(
    config: &BrokerConfig,
    (topic, there): (&TopicName, &str),
    copy: &TopicName,
    group: &GroupName,
) -> Bridge {
    let (read, copy) = (there.to_owned(), copy.to_string());
    let bridge = BridgeConfig { read, topic: copy, create: true, ..config.connection() };
    let name = bridge_name(&format!("{topic}.{group}"));
    Bridge { n_partitions: config.partitions, ..Bridge::new(name, bridge) }
}
