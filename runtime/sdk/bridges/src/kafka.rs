//! Kafka and compatible brokers: settings, and the code that readers and writers share.

use std::time::Duration;

use rdkafka::ClientConfig;
use rdkafka::admin::{AdminClient, AdminOptions, NewTopic, TopicReplication};
use rdkafka::client::DefaultClientContext;
use rdkafka::config::RDKafkaLogLevel;
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode as Code};
use tidings_config::config::ConnectionConfig;
use tokio::task::spawn_blocking;

use crate::broker::{Bridge, BrokerError};

// In reading order.
mod reports;

mod record;

mod member;

mod assignment;

mod inbound;

mod buffer;

mod changes;

mod backlog;

mod partitions;

mod writer;

pub(crate) use inbound::KafkaReader;
use reports::Reports;
pub(crate) use writer::KafkaWriter;

const BATCH_MESSAGES: usize = 2_000;
const POLL_TIMEOUT: Duration = Duration::from_millis(50);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Settings that keep events in order and lose none. The user's settings come last.
const COMMON: [(&str, &str); 2] =
    [("client.id", "tidings"), ("topic.metadata.refresh.interval.ms", "30000")];
const CONSUMER: [(&str, &str); 11] = [
    ("auto.offset.reset", "earliest"),
    ("partition.assignment.strategy", "cooperative-sticky"),
    // Positions are stored here once the events are stored, and the client commits them.
    ("enable.auto.offset.store", "false"),
    ("enable.auto.commit", "true"),
    ("auto.commit.interval.ms", "20"),
    ("session.timeout.ms", "6000"),
    ("heartbeat.interval.ms", "1000"),
    // A node that cannot store events for this long leaves them to other nodes.
    ("max.poll.interval.ms", "30000"),
    ("queued.max.messages.kbytes", "16384"),
    // After that much was read ahead, the client would wait a second before it reads more.
    ("fetch.queue.backoff.ms", "20"),
    // How often the client reports how it is doing.
    ("statistics.interval.ms", "2000"),
];
const PRODUCER: [(&str, &str); 8] = [
    ("enable.idempotence", "true"),
    ("acks", "all"),
    // A refused request ends the producer. Otherwise, later events would be stored before its retry.
    ("enable.gapless.guarantee", "true"),
    // Java producers choose the same partition for the same key.
    ("partitioner", "murmur2_random"),
    // The client never gives up by itself.
    ("message.timeout.ms", "0"),
    ("linger.ms", "2"),
    // More than the largest event. The broker decides which messages are too large.
    ("message.max.bytes", "2000000"),
    // A topic that the brokers still do not know after this time counts as missing.
    ("topic.metadata.propagation.max.ms", "5000"),
];

/// All settings of a client. Later ones override earlier ones.
fn client_config(connection: &ConnectionConfig, own: &[(&str, &str)]) -> ClientConfig {
    let ConnectionConfig { url, user, password, ca_file, options, .. } = connection;
    let mut client = ClientConfig::new();
    // By default, the client would keep its warnings to itself.
    client.set_log_level(RDKafkaLogLevel::Info);
    let servers: Vec<_> =
        url.split(',').map(|it| it.trim().trim_start_matches("kafka://")).collect();
    client.set("bootstrap.servers", servers.join(","));
    for (name, value) in COMMON.iter().chain(own) {
        client.set(*name, *value);
    }
    let has_ca = !ca_file.as_os_str().is_empty();
    if has_ca {
        client.set("ssl.ca.location", ca_file.display().to_string());
    }
    if !user.is_empty() {
        client.set("sasl.mechanism", "PLAIN").set("sasl.username", user);
        client.set("sasl.password", password.expose());
    }
    client.set(
        "security.protocol",
        match (user.is_empty(), has_ca) {
            (true, false) => "plaintext",
            (true, true) => "ssl",
            // A password is never sent in plain text, unless the options say so.
            (false, _) => "sasl_ssl",
        },
    );
    for (name, value) in options {
        client.set(name, value.expose());
    }
    client
}

/// Whether the client can be created with these settings.
pub(crate) fn check(connection: &ConnectionConfig) -> Result<(), String> {
    let config = client_config(connection, &[]).create_native_config();
    config.map(drop).map_err(|error| match error {
        KafkaError::ClientConfig(_, reason, ..)
            if reason.contains("at build time") && reason.contains("OpenSSL") =>
        {
            "TLS needs the feature \"kafka-tls\"; a user or a ca_file turns TLS on".to_owned()
        }
        // The whole text has the value, which can be a password.
        KafkaError::ClientConfig(_, reason, name, _) => format!("options: {name}: {reason}"),
        error => error.to_string(),
    })
}

/// Creates a topic unless it exists: the user may not have the right to create topics. Warns of a single replica.
async fn create_topic(bridge: &Bridge, name: &str) -> Result<(), BrokerError> {
    let mut found = find_topic(bridge, name).await?;
    if found.is_none() {
        add_topic(bridge, name).await?;
        found = find_topic(bridge, name).await?;
    }
    let warning = found.filter(|it| it.n_replicas == 1 && it.n_brokers > 1).map(|_| {
        format!(
            "The topic {name} has one replica in a cluster. A partition stops while its broker is down, and is \
             lost with that disk. Add replicas with kafka-reassign-partitions."
        )
    });
    bridge.status.set_warning("replicas", warning);
    Ok(())
}

/// Where a topic is stored.
struct Placement {
    /// The replicas of the partition with the fewest.
    n_replicas: usize,
    /// The brokers in the whole cluster.
    n_brokers: usize,
}

/// Where a topic is stored; `None` if it does not exist.
async fn find_topic(bridge: &Bridge, name: &str) -> Result<Option<Placement>, BrokerError> {
    let reports = Reports::new(bridge);
    let client = client_config(&bridge.config.connection, &[]).create_with_context(reports.clone());
    let client: BaseConsumer<Reports> = client.map_err(unreachable)?;
    let topic = name.to_owned();
    let find = move || -> KafkaResult<Option<Placement>> {
        let found = client.fetch_metadata(Some(&topic), REQUEST_TIMEOUT);
        if found.is_err() {
            // Only now does the client report why it cannot connect.
            client.poll(POLL_TIMEOUT);
        }
        let metadata = found?;
        let n_brokers = metadata.brokers().len();
        let partitions = metadata.topics().iter().flat_map(|topic| topic.partitions());
        let n_replicas = partitions.map(|partition| partition.replicas().len()).min();
        Ok(n_replicas.map(|n_replicas| Placement { n_replicas, n_brokers }))
    };
    let found = spawn_blocking(find).await.expect("it does not panic");
    let reason = |error: KafkaError| match reports.last_error().as_str() {
        "" => BrokerError::Unreachable(format!("topic {name}: {error}")),
        reason => BrokerError::Unreachable(reason.to_owned()),
    };
    found.map_err(reason)
}

async fn add_topic(bridge: &Bridge, name: &str) -> Result<(), BrokerError> {
    let model = match &bridge.dead_letters_of {
        Some(topic) => find_topic(bridge, topic).await?,
        None => None,
    };
    let n_replicas = model.map_or(usize::from(bridge.config.replicas), |it| it.n_replicas);
    let admin: AdminClient<DefaultClientContext> =
        client_config(&bridge.config.connection, &[]).create().map_err(unreachable)?;
    // Numbers below zero: the defaults of the broker.
    let n_partitions = if bridge.n_partitions == 0 { -1 } else { bridge.n_partitions.into() };
    let n_replicas = i32::try_from(n_replicas).ok().filter(|n| *n > 0).unwrap_or(-1);
    let topic = NewTopic::new(name, n_partitions, TopicReplication::Fixed(n_replicas));
    let options = AdminOptions::new().request_timeout(Some(REQUEST_TIMEOUT));
    let created = admin.create_topics([&topic], &options).await.map_err(unreachable)?;
    match created.into_iter().next() {
        Some(Err((_, code))) if code != Code::TopicAlreadyExists => {
            Err(BrokerError::Unreachable(format!("topic {name} cannot be created: {code}")))
        }
        _ => Ok(()),
    }
}

fn unreachable(error: KafkaError) -> BrokerError {
    BrokerError::Unreachable(error.to_string())
}

#[cfg(test)]
mod tests {
    use tidings_config::config::Secret;

    use super::*;

    #[test]
    fn settings_of_the_client_are_checked_at_the_start() {
        let option = |name: &str| {
            let mut connection = ConnectionConfig::default();
            connection.options.insert(name.to_owned(), Secret::new("5"));
            connection
        };
        assert_eq!(check(&option("fetch.min.bytes")), Ok(()));
        assert!(check(&option("fetch.min.beans")).unwrap_err().contains("fetch.min.beans"));
        let mut with_user = ConnectionConfig::default();
        with_user.user = "ada".to_owned();
        let names_feature = check(&with_user).is_err_and(|reason| reason.contains("kafka-tls"));
        assert_eq!(names_feature, !cfg!(feature = "kafka-tls"));
    }
}
