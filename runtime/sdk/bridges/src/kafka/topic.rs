//! Creates a topic of Kafka, and finds the settings and the faults that put its messages at risk.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use rdkafka::admin::{AdminClient, AdminOptions, NewTopic, ResourceSpecifier, TopicReplication};
use rdkafka::client::DefaultClientContext;
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode as Code};
use rdkafka::metadata::Metadata;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::{POLL_TIMEOUT, REQUEST_TIMEOUT, Reports, client_config, unreachable};
use crate::broker::{Bridge, BrokerError, REPLICAS_FOR_MAJORITY};

/// How often the brokers are asked for a new topic. They learn of it after the controller has confirmed it.
const APPEAR_INTERVAL: Duration = Duration::from_millis(50);
/// How long a connection waits for the settings of its topic. It can do without them, and a publish may be waiting.
const SETTINGS_TIMEOUT: Duration = Duration::from_secs(2);
/// Kafka deletes only whole segments. With this many, a message outlasts its retention by a small part of it.
const SEGMENTS_IN_RETENTION: u128 = 8;

/// The settings of a topic. It has none of their values if the user may not read them.
#[derive(Debug, Default)]
pub(super) struct Settings {
    values: BTreeMap<String, String>,
    pub(super) placement: Placement,
}

impl Settings {
    /// The number of bytes that the topic accepts in one request.
    pub(super) fn batch_bytes_max(&self) -> Option<&str> {
        self.get("max.message.bytes")
    }

    pub(super) fn is_compacted(&self) -> Option<bool> {
        self.get("cleanup.policy").map(|policy| policy.contains("compact"))
    }

    /// The replicas that must be in sync, or the topic refuses messages.
    pub(super) fn in_sync_min(&self) -> Option<usize> {
        self.get("min.insync.replicas")?.parse().ok()
    }

    /// How long the topic can keep a message, which goes only with its segment. `None` if it has no limit of age.
    pub(super) fn retention(&self) -> Option<Duration> {
        let time = |name| self.get(name)?.parse().ok().map(Duration::from_millis);
        Some(time("retention.ms")?.saturating_add(time("segment.ms").unwrap_or_default()))
    }

    fn get(&self, name: &str) -> Option<&str> {
        self.values.get(name).map(String::as_str)
    }
}

/// Where a topic is stored.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Placement {
    /// 0 if the topic does not exist.
    pub(super) n_partitions: usize,
    /// The replicas of the partition with the fewest.
    pub(super) n_replicas: usize,
    /// The brokers that run in the whole cluster.
    n_brokers: usize,
}

/// Creates a missing topic if the bridge has the setting `create`, and warns of risky settings. Without `create` it
/// never fails, because the client that reads or writes then reports the fault.
pub(super) async fn prepare(bridge: &Bridge, name: &str) -> Result<Settings, BrokerError> {
    let placement = match find(bridge, name).await {
        Ok(placement) if placement.n_partitions > 0 => placement,
        _ if !bridge.config.create => return Ok(Settings::default()),
        Ok(missing) => create(bridge, name, missing.n_brokers).await?,
        Err(error) => return Err(error),
    };
    let values = read_settings(bridge, name).await.unwrap_or_default();
    let settings = Settings { values, placement };
    warn_of_risks(bridge, name, &settings);
    Ok(settings)
}

/// Why a partition in this metadata takes no messages, if the metadata tells.
pub(super) fn find_fault(metadata: &Metadata, in_sync_min: Option<usize>) -> Option<String> {
    let topic = metadata.topics().first()?;
    topic.partitions().iter().find_map(|partition| {
        let name = format!("partition {} of {}", partition.id(), topic.name());
        let replicas = partition.replicas();
        let n_in_sync = partition.isr().len();
        if partition.leader() < 0 {
            return Some(format!("{name} has no leader; start the brokers {replicas:?}"));
        }
        // Without the setting, every missing replica can be the reason.
        (n_in_sync < in_sync_min.unwrap_or(replicas.len())).then(|| {
            let setting = in_sync_min.map_or("may ask for more".to_owned(), |n| format!("is {n}"));
            format!(
                "{name} has {n_in_sync} of {} replicas in sync, and min.insync.replicas {setting}; start the \
                 brokers {replicas:?}, or lower that setting",
                replicas.len()
            )
        })
    })
}

fn warn_of_risks(bridge: &Bridge, name: &str, settings: &Settings) {
    let Placement { n_replicas, n_brokers, .. } = settings.placement;
    let warn_if = |applies: bool, cause: &'static str, risk: &str| {
        bridge.status.set_warning(cause, applies.then(|| format!("The topic {name} {risk}")));
    };
    let writes = !bridge.config.write.is_empty();
    // The channels of a cell have one warning for all of them.
    let is_channel = writes && bridge.cell.is_some();
    warn_if(
        n_replicas == 1 && n_brokers > 1 && !is_channel,
        "replicas",
        "has one replica in a cluster. A partition stops while its broker is down, and is lost with that disk. Add \
         replicas with kafka-reassign-partitions.",
    );
    warn_if(
        is_channel && n_replicas > 1 && settings.in_sync_min() >= Some(n_replicas),
        "all in sync",
        "needs all of its replicas in sync, so it stops while one broker is down. Lower its min.insync.replicas.",
    );
    warn_if(
        writes && n_replicas >= REPLICAS_FOR_MAJORITY && settings.in_sync_min() == Some(1),
        "in sync",
        "has min.insync.replicas=1, so Kafka can confirm a message that only one broker has. Set it to 2.",
    );
    warn_if(
        n_replicas > 1 && settings.get("unclean.leader.election.enable") == Some("true"),
        "elections",
        "has unclean.leader.election.enable=true, so Kafka can lose messages that it has confirmed. Set it to false.",
    );
    warn_if(
        bridge.cell.is_some() && settings.is_compacted() == Some(true),
        "compaction",
        "is compacted, so a cell that is behind misses events. Set cleanup.policy=delete.",
    );
}

async fn find(bridge: &Bridge, name: &str) -> Result<Placement, BrokerError> {
    let reports = Reports::new(bridge, None);
    let client = client_config(&bridge.config.connection, &[]).create_with_context(reports.clone());
    let client: BaseConsumer<Reports> = client.map_err(unreachable)?;
    let topic = name.to_owned();
    let ask = move || -> KafkaResult<Placement> {
        let found = client.fetch_metadata(Some(&topic), REQUEST_TIMEOUT);
        if found.is_err() {
            // Only now does the client report why it cannot connect.
            client.poll(POLL_TIMEOUT);
        }
        let metadata = found?;
        let error = metadata.topics().iter().find_map(|topic| topic.error()).map(Code::from);
        if let Some(code @ Code::TopicAuthorizationFailed) = error {
            return Err(KafkaError::MetadataFetch(code));
        }
        let n_brokers = metadata.brokers().len();
        let partitions = metadata.topics().iter().flat_map(|topic| topic.partitions());
        let replicas: Vec<_> = partitions.map(|partition| partition.replicas().len()).collect();
        let n_replicas = replicas.iter().copied().min().unwrap_or_default();
        Ok(Placement { n_partitions: replicas.len(), n_replicas, n_brokers })
    };
    let found = spawn_blocking(ask).await.expect("it does not panic");
    found.map_err(|error| BrokerError::Unreachable(reports.describe(&error)))
}

/// Creates a topic, and waits until a broker knows it.
async fn create(bridge: &Bridge, name: &str, n_brokers: usize) -> Result<Placement, BrokerError> {
    let model = match &bridge.dead_letters_of {
        Some(topic) => find(bridge, topic).await?,
        None => Placement::default(),
    };
    let n_replicas = match bridge.config.replicas {
        _ if model.n_partitions > 0 => model.n_replicas,
        // The default of Kafka is one replica, even in a cluster.
        0 if bridge.cell.is_some() => n_brokers.min(REPLICAS_FOR_MAJORITY),
        chosen => usize::from(chosen),
    };
    // Numbers below zero: the defaults of the broker.
    let n_partitions = if bridge.n_partitions == 0 { -1 } else { bridge.n_partitions.into() };
    let replication = i32::try_from(n_replicas).ok().filter(|n| *n > 0).unwrap_or(-1);
    let majority = (n_replicas / 2 + 1).to_string();
    let retention_ms = bridge.retention.map(|it| it.as_millis());
    let ages = retention_ms.map(|ms| [ms, ms / SEGMENTS_IN_RETENTION].map(|it| it.to_string()));
    let mut topic = NewTopic::new(name, n_partitions, TopicReplication::Fixed(replication));
    if n_replicas >= REPLICAS_FOR_MAJORITY {
        topic = topic.set("min.insync.replicas", &majority);
    }
    if let Some([retention_ms, segment_ms]) = &ages {
        topic = topic.set("cleanup.policy", "delete");
        topic = topic.set("retention.ms", retention_ms).set("segment.ms", segment_ms);
    }
    let admin = admin_client(bridge).map_err(unreachable)?;
    let options = AdminOptions::new().request_timeout(Some(REQUEST_TIMEOUT));
    let created = admin.create_topics([&topic], &options).await;
    close(admin);
    let refusal = match created {
        Ok(results) => results.into_iter().find_map(Result::err).map(|(_, code)| code),
        Err(KafkaError::AdminOp(code)) => Some(code),
        Err(error) => return Err(unreachable(error)),
    };
    if let Some(code) = refusal.filter(|code| *code != Code::TopicAlreadyExists) {
        let remedy = match code {
            Code::TopicAuthorizationFailed => "create it, or allow the user to Create it",
            Code::InvalidReplicationFactor => "start more brokers, or lower the replicas setting",
            Code::OperationTimedOut | Code::RequestTimedOut => {
                "check that a majority of Kafka's controllers are running"
            }
            _ => "create it with Kafka's tools",
        };
        let reason = format!("topic {name} cannot be created: {code}; {remedy}");
        return Err(BrokerError::Unreachable(reason));
    }
    let began = Instant::now();
    while began.elapsed() < REQUEST_TIMEOUT {
        let placement = find(bridge, name).await?;
        if placement.n_partitions > 0 {
            return Ok(placement);
        }
        sleep(APPEAR_INTERVAL).await;
    }
    Err(BrokerError::Unreachable(format!("the brokers do not know the new topic {name} yet")))
}

async fn read_settings(bridge: &Bridge, name: &str) -> Option<BTreeMap<String, String>> {
    let admin = admin_client(bridge).ok()?;
    let options = AdminOptions::new().request_timeout(Some(SETTINGS_TIMEOUT));
    let found = admin.describe_configs(&[ResourceSpecifier::Topic(name)], &options).await;
    close(admin);
    let entries = found.ok()?.into_iter().next()?.ok()?.entries;
    Some(entries.into_iter().filter_map(|it| Some((it.name, it.value?))).collect())
}

fn admin_client(bridge: &Bridge) -> KafkaResult<AdminClient<DefaultClientContext>> {
    client_config(&bridge.config.connection, &[]).create()
}

/// Drops the client elsewhere, because that waits for its thread.
fn close(admin: AdminClient<DefaultClientContext>) {
    spawn_blocking(move || drop(admin));
}
