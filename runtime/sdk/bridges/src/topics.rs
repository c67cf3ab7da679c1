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
use tidings_actors::service::ServiceSpec;
use tidings_config::config::{BridgeConfig, BrokerConfig};
use tidings_node::lifecycle::{Extensible, NodeOptions};
use tidings_types::name::{GroupName, TopicName};

use crate::broker::{Bridge, Writer};
use crate::outbound;
use crate::topics::feed::{Feed, Rebalancing};
use crate::topics::store::{BrokerStore, Feeds};

// In reading order.
mod publisher;

pub(crate) mod partitions;

pub(crate) mod hand_over;

mod copies;

mod dead_letter;

pub(crate) mod feed;

mod store;

/// The prefix of the names of the bridges that are created here.
const PREFIX: &str = "broker";

/// Stores the configured topics at the broker.
pub(crate) fn connect<W: Writer, P: Rebalancing>(node: Node, config: BrokerConfig) -> Node {
    node.extend(move |options| add_store::<W, P>(&config, options))
}

/// Gives the node its store, and the services that connect the store to the broker.
fn add_store<W: Writer, P: Rebalancing>(
    config: &BrokerConfig,
    options: &mut NodeOptions,
) -> Result<()> {
    let name =
        |(name, there): (&String, &String)| Some((TopicName::new(name).ok()?, there.clone()));
    let names: BTreeMap<_, _> = config.topics.iter().filter_map(name).collect();
    let mut publishers = BTreeMap::new();
    let mut feeds = Vec::new();
    let services = mem::take(&mut options.services);
    for (topic, there) in &names {
        let bridge = Arc::new(writing(config, topic, there.clone()));
        let (publisher, task) = publisher::new::<W>(Arc::clone(&bridge));
        publishers.insert(topic.clone(), publisher);
        options.services.push(ServiceSpec { tasks: vec![task], ..outbound::spec::<W>(bridge) });
    }
    for mut service in services {
        feeds.extend(add_feeds::<W, P>(config, &names, &mut service, options)?);
        options.services.push(service);
    }
    options.store =
        Some(Arc::new(BrokerStore { url: config.connection.url.clone(), publishers, feeds }));
    Ok(())
}

/// Lets a service read copies of its topics at the broker. Returns the feeds that fill these copies. Adds the
/// services that run the feeds, and the services that send its dead letters to the broker.
fn add_feeds<W: Writer, P: Rebalancing>(
    config: &BrokerConfig,
    names: &BTreeMap<TopicName, String>,
    service: &mut ServiceSpec,
    options: &mut NodeOptions,
) -> Result<Vec<Arc<Feed<P>>>> {
    names.keys().try_for_each(|topic| check_patterns(service, topic))?;
    let emitted: Vec<_> = names.keys().map(|it| (bridge_of(it.as_str()), it.clone())).collect();
    let copies = Arc::default();
    let mut feeds = Vec::new();
    for topic in mem::take(&mut service.topics) {
        let Some(there) = names.get(&topic) else {
            service.topics.push(topic);
            continue;
        };
        check(service, &topic)?;
        let copy = topic.copy_for(&service.group).map_err(|_| too_long(&topic, &service.group))?;
        let dead = copy.dead_letter_topic().ok_or_else(|| too_long(&topic, &service.group))?;
        let dead_there = [there, service.group.as_str(), "dead"].join(&P::SEPARATOR.to_string());
        let dead_letters = Arc::new(Bridge {
            dead_letters_of: Some(there.clone()),
            ..writing(config, &dead, dead_there)
        });
        options.services.push(outbound::spec::<W>(Arc::clone(&dead_letters)));
        let bridge = reading(config, &topic, there, &service.group);
        let feed = Arc::new(Feed::new(
            bridge,
            service,
            copy.clone(),
            Arc::clone(&copies),
            dead_letters,
            emitted.clone(),
            options.drain_timeout,
        ));
        options.services.push(feed.spec());
        feeds.push(feed);
        service.topics.push(copy);
    }
    if !feeds.is_empty() {
        service.source = Some(Arc::new(Feeds { feeds: feeds.clone(), copies }));
    }
    Ok(feeds)
}

/// Refuses a service that pauses keys of a topic at the broker. A key that waits for an operator would hold back its
/// partition for days.
fn check(service: &ServiceSpec, topic: &TopicName) -> Result<()> {
    // The node rejects workflows itself, with better advice.
    if service.pausing_topics.contains(topic) && service.declaration.workflows.is_empty() {
        Err(Error::Broker {
            reason: format!(
                "service {} pauses keys of the topic {topic}, which the broker stores; use \
                 .on_max_attempts(DeadLetter)",
                service.group
            ),
        })
    } else {
        Ok(())
    }
}

/// Refuses a service with a pattern that matches a topic at the broker. A pattern follows the topics of the log, which
/// has only the emitted events of a topic at the broker.
fn check_patterns(service: &ServiceSpec, topic: &TopicName) -> Result<()> {
    let mut patterns = service.declaration.handled.iter().flat_map(|it| it.patterns());
    let Some(pattern) = patterns.find(|it| it.matches(topic)) else { return Ok(()) };
    Err(Error::Broker {
        reason: format!(
            "the pattern {pattern} of the service {} matches the topic {topic}, which the broker stores; name \
             such topics one by one, as in .on_any(\"{topic}\", …)",
            service.group
        ),
    })
}

fn too_long(topic: &TopicName, group: &GroupName) -> Error {
    Error::Broker { reason: format!("names are too long together: topic {topic}, service {group}") }
}

fn bridge_name(topic: &str) -> String {
    format!("{PREFIX}.{topic}")
}

/// The group that sends the events that handlers emit to a topic.
fn bridge_of(topic: &str) -> GroupName {
    let group = tidings_actors::status::bridge::bridge_group(&bridge_name(topic));
    GroupName::new(group).expect("a topic has capacity for this")
}

fn writing(config: &BrokerConfig, topic: &TopicName, write: String) -> Bridge {
    let bridge = BridgeConfig { write, ..bridge_config(config, topic) };
    Bridge { n_partitions: config.partitions, ..Bridge::new(bridge_name(topic.as_str()), bridge) }
}

fn reading(config: &BrokerConfig, topic: &TopicName, there: &str, group: &GroupName) -> Bridge {
    let name = bridge_name(&format!("{topic}.{group}"));
    let bridge = BridgeConfig { read: there.to_owned(), ..bridge_config(config, topic) };
    Bridge { n_partitions: config.partitions, ..Bridge::new(name, bridge) }
}

/// The settings that the bridges of both directions have.
fn bridge_config(config: &BrokerConfig, topic: &TopicName) -> BridgeConfig {
    BridgeConfig {
        connection: config.connection.clone(),
        topic: topic.to_string(),
        create: true,
        replicas: config.replicas,
        ..BridgeConfig::default()
    }
}
