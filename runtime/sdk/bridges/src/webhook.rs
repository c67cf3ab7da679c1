//! Webhooks: consumer groups whose handler sends each event to a URL, as Standard Webhooks says.
//!
//! Order per key, limits, retries, the circuit breaker and dead letters work as in every other group. Each webhook
//! has its own workers and connections, so a slow receiver holds up no other.

// In dependency order: each module uses only the modules above it.
mod secrets;

mod request;

mod receiver;

mod redaction;

mod http;

mod sender;

#[cfg(test)]
mod delivery_test;

use std::collections::BTreeSet;
use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

use tidings_actors::service::{HandlerPolicy, ServiceSpec};
use tidings_actors::status::bridge::{BridgeStatus, bridge_group};
use tidings_api::{BridgeDirection, BridgeInfo};
use tidings_config::config::{WebhookConfig, WebhookStart};
use tidings_core::declaration::{Declaration, Limit, Period, Rate};
use tidings_core::retry::RetryPolicy;
use tidings_core::supervision::Strategy;
use tidings_node::service::node_handler;
use tidings_types::credential::TopicPattern;
use tidings_types::filter::{ANY_TYPE, EventFilter};
use tidings_types::layout::command::GroupStart;
use tidings_types::name::GroupName;

use self::http::HttpReceiver;
use self::receiver::Receiver;
use self::secrets::Secrets;
use self::sender::{Sender, Webhook};

const RETRY_DELAY_MIN: Duration = Duration::from_secs(1);
/// The longest delay between two attempts. After an outage of any length, every event is due within this time.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(60);
/// The time that an attempt may take beside its request, to read the secrets or to pause the group.
const TIMEOUT_MARGIN: Duration = Duration::from_secs(30);

/// The group of a webhook. The error begins with the setting that is wrong.
pub(crate) fn spec(name: &str, config: &WebhookConfig) -> Result<ServiceSpec, String> {
    spec_for(name, config, HttpReceiver::new(config)?)
}

fn spec_for(
    name: &str,
    config: &WebhookConfig,
    receiver: impl Receiver,
) -> Result<ServiceSpec, String> {
    let parse = |topic: &String| topic.parse().map_err(|error| format!("topics: {error}"));
    let topics = config.topics.iter().map(parse).collect::<Result<Vec<TopicPattern>, _>>()?;
    let declaration = declaration(&topics, config)?;
    // A type can be limited to one topic of a pattern.
    let of_types = declaration.handled.iter().flat_map(|it| it.iter()).map(|filter| &filter.topic);
    let names: BTreeSet<_> = topics.iter().chain(of_types).filter_map(TopicPattern::name).collect();
    let status = Arc::new(BridgeStatus::new(BridgeInfo {
        name: name.to_owned(),
        direction: BridgeDirection::Out,
        url: receiver.address(),
        topics: config.topics.clone(),
        ..BridgeInfo::default()
    }));
    let secrets = Secrets::new(config)?;
    let webhook = Arc::new(Webhook::new(
        receiver,
        secrets,
        declaration.clone(),
        Arc::clone(&status),
        config.retry_for,
    ));
    let policy = HandlerPolicy {
        retry: retry_policy(config.retry_for),
        timeout: config.timeout + TIMEOUT_MARGIN,
        // A receiver that asks for patience has not refused the event.
        wait_limit: Duration::MAX,
        ..HandlerPolicy::default()
    };
    Ok(ServiceSpec {
        group: GroupName::new(bridge_group(name)).map_err(|error| error.to_string())?,
        topics: names.into_iter().collect(),
        declaration,
        schemas: Vec::new(),
        start: match config.start {
            WebhookStart::Now => GroupStart::Now,
            WebhookStart::Earliest => GroupStart::Earliest,
        },
        is_broadcast: false,
        workers: config.concurrency.into(),
        tasks: Vec::new(),
        actors: Vec::new(),
        strategy: Strategy::OneForOne,
        escalate_after: None,
        new_handler: node_handler(move |node, env| {
            Sender::new(Arc::clone(&webhook), node, env.group.clone())
        }),
        policy: Arc::new(move |_, _| policy),
        bridge: Some(status),
        pausing_topics: Vec::new(),
        source: None,
    })
}

fn declaration(topics: &[TopicPattern], config: &WebhookConfig) -> Result<Declaration, String> {
    let filters = |kind: &str| -> Vec<_> {
        topics.iter().map(|topic| EventFilter::new(topic.clone(), kind)).collect()
    };
    let mut listed = Vec::new();
    for (kind, topic) in config.types_with_topics() {
        match topic.map(str::parse::<TopicPattern>).transpose() {
            Ok(Some(topic)) => listed.push(EventFilter::new(topic, kind)),
            Ok(None) => listed.extend(filters(kind)),
            Err(error) => return Err(format!("types: {error}")),
        }
    }
    let (handled, ignored) = if config.types.is_empty() {
        (filters(ANY_TYPE), Vec::new())
    } else {
        // Otherwise a type that is taken off the list would wait for a node that still sends it.
        (listed, filters(ANY_TYPE))
    };
    Ok(Declaration {
        handled: Some(handled.into()),
        ignored: ignored.into(),
        limit: Limit {
            concurrency: NonZeroU32::new(config.concurrency.into()),
            rate: Rate::new(config.rate.into(), Period::Second),
        },
        ..Declaration::default()
    })
}

/// A policy whose attempts last about this long. A deadline would also run during an outage, whose failures use no
/// attempts.
fn retry_policy(retry_for: Option<Duration>) -> RetryPolicy {
    let mut left = retry_for.unwrap_or(Duration::MAX);
    let mut bound = RETRY_DELAY_MIN;
    let mut attempts = 1;
    // On average, a delay is half of its bound.
    while !left.is_zero() && bound < RETRY_DELAY_MAX {
        left = left.saturating_sub(bound / 2);
        bound *= 2;
        attempts += 1;
    }
    attempts += left.as_secs().div_ceil(RETRY_DELAY_MAX.as_secs() / 2);
    let attempts = Some(attempts.try_into().unwrap_or(u32::MAX));
    RetryPolicy { min: RETRY_DELAY_MIN, max: RETRY_DELAY_MAX, attempts }
}
