//! Kafka and compatible brokers: settings, and the code that readers and writers share.

use std::time::Duration;

use rdkafka::ClientConfig;
use rdkafka::config::RDKafkaLogLevel;
use rdkafka::error::KafkaError;
use tidings_config::config::ConnectionConfig;

use crate::broker::BrokerError;

// In reading order.
mod health;

mod reports;

mod topic;

mod record;

mod cursor;

mod member;

mod probe;

mod assignment;

mod inbound;

mod buffer;

mod changes;

mod backlog;

mod partitions;

mod writer;

mod incidents;

mod channel_reader;

mod channels;

pub(crate) use channels::KafkaBroker;
pub(crate) use inbound::KafkaReader;
use reports::Reports;
pub(crate) use writer::KafkaWriter;

const BATCH_MESSAGES: usize = 2_000;
const POLL_TIMEOUT: Duration = Duration::from_millis(50);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Settings that keep events in order and lose none. The user's settings come last.
const COMMON: [(&str, &str); 5] = [
    ("client.id", "tidings"),
    // A frozen broker keeps its connections open. By default, the client would wait a minute for it.
    ("socket.timeout.ms", "10000"),
    ("socket.connection.setup.timeout.ms", "10000"),
    ("topic.metadata.refresh.interval.ms", "10000"),
    // A producer would create a topic whose name is misspelled, or that an operator has deleted.
    ("allow.auto.create.topics", "false"),
];
/// The client drops a response that takes longer than `socket.timeout.ms`, and asks for the same again. Other requests
/// wait behind it.
const FETCH_BYTES: (&str, &str) = ("fetch.max.bytes", "2097152");
/// The broker cuts the batch that reaches a limit, and sends it again. With equal limits, that happens once in a fetch.
const PARTITION_FETCH_BYTES: (&str, &str) = ("max.partition.fetch.bytes", FETCH_BYTES.1);
const CONSUMER: [(&str, &str); 11] = [
    FETCH_BYTES,
    PARTITION_FETCH_BYTES,
    ("auto.offset.reset", "earliest"),
    ("check.crcs", "true"),
    // Positions are stored here once the events are stored, and the client commits them.
    ("enable.auto.offset.store", "false"),
    ("enable.auto.commit", "true"),
    ("auto.commit.interval.ms", "20"),
    // A node that cannot store events for this long leaves them to other nodes.
    ("max.poll.interval.ms", "30000"),
    ("queued.max.messages.kbytes", "16384"),
    // After that much was read ahead, the client would wait a second before it reads more.
    ("fetch.queue.backoff.ms", "20"),
    // How often the client reports how it is doing.
    ("statistics.interval.ms", "2000"),
];
/// With `group.protocol=consumer`, the broker decides these settings, and the client refuses them.
const CLASSIC_GROUP: [(&str, &str); 3] = [
    ("partition.assignment.strategy", "cooperative-sticky"),
    ("session.timeout.ms", "6000"),
    ("heartbeat.interval.ms", "1000"),
];
const PRODUCER: [(&str, &str); 9] = [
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
    ("statistics.interval.ms", "2000"),
];

/// The settings with two names: first the one that tidings uses, and then the other.
const ALIASES: [(&str, &str); 11] = [
    ("bootstrap.servers", "metadata.broker.list"),
    ("max.in.flight", "max.in.flight.requests.per.connection"),
    ("sasl.mechanism", "sasl.mechanisms"),
    ("sasl.oauthbearer.client.id", "sasl.oauthbearer.client.credentials.client.id"),
    ("sasl.oauthbearer.client.secret", "sasl.oauthbearer.client.credentials.client.secret"),
    ("max.partition.fetch.bytes", "fetch.message.max.bytes"),
    ("linger.ms", "queue.buffering.max.ms"),
    ("retries", "message.send.max.retries"),
    ("compression.type", "compression.codec"),
    ("acks", "request.required.acks"),
    ("message.timeout.ms", "delivery.timeout.ms"),
];

/// The client applies its settings in any order, so a setting must have only one name there.
fn own_name(option: &str) -> &str {
    ALIASES.iter().find(|(_, other)| *other == option).map_or(option, |(own, _)| own)
}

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
        client.set(own_name(name), value.expose());
    }
    // The client rejects a fetch size below the size of a message, and a producer's options can raise that.
    let number = |value: &str| value.parse::<u64>().ok();
    if own.contains(&FETCH_BYTES)
        && !options.contains_key(FETCH_BYTES.0)
        && let Some(message_bytes) = options.get("message.max.bytes")
        && number(message_bytes.expose()) > number(FETCH_BYTES.1)
    {
        client.set(FETCH_BYTES.0, message_bytes.expose());
    }
    client
}

/// All settings of a consumer of this group.
fn consumer_config(connection: &ConnectionConfig, group: &str) -> ClientConfig {
    let mut client = client_config(connection, &CONSUMER);
    if client.get("group.protocol").is_none_or(|it| it.eq_ignore_ascii_case("classic")) {
        client = client_config(connection, &[CONSUMER.as_slice(), &CLASSIC_GROUP].concat());
    }
    // Only its debug lines tell that a topic was created again; see `Reports::log`.
    let debug = client.get("debug").map_or_else(|| "topic".to_owned(), |it| format!("{it},topic"));
    client.set("debug", debug).set_log_level(RDKafkaLogLevel::Debug).set("group.id", group);
    client
}

/// Whether the client can be created with these settings.
pub(crate) fn check(connection: &ConnectionConfig) -> Result<(), String> {
    let is_set = |name: &str| connection.options.contains_key(name);
    if let Some((own, other)) = ALIASES.iter().find(|(own, other)| is_set(own) && is_set(other)) {
        return Err(format!("options: {own} and {other} are the same setting; remove one"));
    }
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

fn unreachable(error: KafkaError) -> BrokerError {
    BrokerError::Unreachable(error.to_string())
}

#[cfg(test)]
mod tests {
    use tidings_config::config::Secret;

    use super::*;

    #[test]
    fn an_option_overrides_ours_under_either_name() {
        for (other, own, value) in [
            ("request.required.acks", "acks", "1"),
            ("queue.buffering.max.ms", "linger.ms", "7"),
            ("delivery.timeout.ms", "message.timeout.ms", "9"),
            ("sasl.mechanisms", "sasl.mechanism", "SCRAM-SHA-512"),
        ] {
            let mut connection = ConnectionConfig::default();
            connection.user = "ada".to_owned();
            connection.options.insert(other.to_owned(), Secret::new(value));
            let config = client_config(&connection, &PRODUCER);
            assert_eq!((config.get(own), config.get(other)), (Some(value), None));
            connection.options.insert(own.to_owned(), Secret::new(value));
            assert!(check(&connection).unwrap_err().contains("the same setting"));
        }
    }

    #[test]
    fn a_fetch_can_hold_the_largest_message_of_the_options() {
        for (message_bytes, fetch_bytes) in [("9000000", "9000000"), ("5000", FETCH_BYTES.1)] {
            let mut connection = ConnectionConfig::default();
            connection.options.insert("message.max.bytes".to_owned(), Secret::new(message_bytes));
            assert_eq!(consumer_config(&connection, "g").get(FETCH_BYTES.0), Some(fetch_bytes));
        }
    }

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
