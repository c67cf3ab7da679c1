//! Rules for the tables that a node runs as bridges: `[bridge.NAME]`, `[outbox.NAME]` and `[webhook.NAME]`.

use std::ops::RangeInclusive;
use std::path::Path;
use std::time::Duration;

use tidings_types::credential::TopicPattern;
use tidings_types::id::NodeId;
use tidings_types::key::KEY_FIELDS_MAX;
use tidings_types::limits::ID_BYTES_MAX;
use tidings_types::name::TopicName;

use crate::config::{BridgeConfig, Config, OutboxConfig, RegistryConfig, Secret, WebhookConfig};
use crate::mapping::{Destination, KeyFormat, Location, MessageFormat};
use crate::quantity::show_duration;
use crate::url::{check_no_secret, quoted_url};

const BRIDGE_NAME_BYTES_MAX: usize = 32;
/// The limit for names at the broker. Positions that contain these names are ids of events.
const REMOTE_NAME_BYTES_MAX: usize = 200;
/// How URLs of brokers can begin.
const SCHEMES: [&str; 5] = ["nats", "tls", "kafka", "amqp", "amqps"];
/// The most replicas that NATS allows for a stream.
const NATS_REPLICAS_MAX: u16 = 5;
const POLL_INTERVALS: RangeInclusive<Duration> = Duration::from_millis(1)..=Duration::from_secs(60);
const WEBHOOK_TIMEOUTS: RangeInclusive<Duration> =
    Duration::from_millis(10)..=Duration::from_secs(300);
/// The most requests that a webhook may have open at a time. Each open request takes a worker and a socket.
const CONCURRENCY_MAX: u16 = 256;
/// Lowercase prefixes of the headers that tidings, CloudEvents or a broker interprets.
const RESERVED_HEADER_PREFIXES: [&str; 8] =
    ["tidings-", "ce-", "ce_", "cloudevents", "content-type", "nats-", "kafka-", "amqp-"];

/// Takes a key of one table, whether its rule holds, and the reason if it does not.
pub(crate) type Check<'a> = &'a mut dyn FnMut(&str, bool, String);

/// The violated rules of all these tables, each with the key to change.
pub(crate) fn validate_bridges(config: &Config) -> Vec<(String, String)> {
    let mut wrong = Vec::new();
    for (kind, name) in config.bridge_tables() {
        let check = &mut |key: &str, holds: bool, reason: String| {
            if !holds {
                wrong.push((format!("{kind}.{name}.{key}"), reason));
            }
        };
        validate_name(config, kind, name, check);
        let bridge = config.bridges.get(name);
        match (kind, bridge, config.outboxes.get(name), config.webhooks.get(name)) {
            ("bridge", Some(bridge), _, _) => validate_bridge(bridge, check),
            ("outbox", _, Some(outbox), _) => validate_outbox(config, outbox, check),
            ("webhook", _, _, Some(webhook)) => validate_webhook(webhook, check),
            _ => unreachable!("{kind}.{name} is one of the tables"),
        }
    }
    wrong
}

fn validate_name(config: &Config, kind: &str, name: &str, check: Check<'_>) {
    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    // Groups that end in the name of a node belong to that node.
    let is_node = name.parse::<NodeId>().is_ok();
    let is_name = (1..=BRIDGE_NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_allowed);
    let expected =
        format!("1 to {BRIDGE_NAME_BYTES_MAX} of a to z, 0 to 9 and hyphens, and not a node");
    check("url", is_name && !is_node, format!("{name:?} is not a name: {expected}"));
    if let Some((first, _)) = config.bridge_tables().find(|(_, other)| *other == name) {
        check(
            "url",
            first == kind,
            format!("[{first}.{name}] has the same name; rename one of them"),
        );
    }
}

fn validate_outbox(config: &Config, outbox: &OutboxConfig, check: Check<'_>) {
    check(
        "url",
        is_one_set(&outbox.url, &outbox.url_file),
        "set either url or url_file".to_owned(),
    );
    let reason = "an outbox publishes to the log of tidings, so it cannot run beside [broker]";
    check("url", !config.broker.is_set(), reason.to_owned());
    validate_topics(&outbox.topics, check);
    validate_duration("poll_interval", outbox.poll_interval, &POLL_INTERVALS, check);
    let reason = "an inbox that keeps no rows recognises no duplicates; write forever for no limit";
    check("inbox_retention", outbox.inbox_retention != Some(Duration::ZERO), reason.to_owned());
}

fn validate_webhook(webhook: &WebhookConfig, check: Check<'_>) {
    let is_url = matches!(webhook.url.expose().split_once("://"), Some(("http" | "https", _)));
    check("url", is_url, "must be a URL such as https://example.com/hooks".to_owned());
    validate_topics(&webhook.topics, check);
    for (kind, topic) in webhook.types_with_topics() {
        let reason = format!(
            "{kind:?} is not an event type such as \"order.paid.v1\" or \"order.paid.v1 in orders\""
        );
        check("types", is_type(kind) && !kind.contains('*'), reason);
        if let Some(topic) = topic {
            let is_listed = topic.parse::<TopicPattern>().is_ok()
                && webhook.topics.iter().any(|listed| TopicPattern::text_includes(listed, topic));
            check(
                "types",
                is_listed,
                format!("the topic {topic:?} of {kind} is not among `topics`"),
            );
        }
    }
    let reason = "set either secret or secret_file; `tidings bridge webhook-secret` makes a secret";
    check("secret", is_one_set(&webhook.secret, &webhook.secret_file), reason.to_owned());
    validate_duration("timeout", webhook.timeout, &WEBHOOK_TIMEOUTS, check);
    check(
        "concurrency",
        (1..=CONCURRENCY_MAX).contains(&webhook.concurrency),
        format!("{} is not within 1 to {CONCURRENCY_MAX}", webhook.concurrency),
    );
}

fn validate_topics(topics: &[String], check: Check<'_>) {
    let reason = "needs a topic such as orders, or a pattern such as orders.*";
    check("topics", !topics.is_empty(), reason.to_owned());
    for topic in topics {
        if let Err(error) = topic.parse::<TopicPattern>() {
            check("topics", false, format!("{topic:?}: {error}"));
        }
    }
}

fn validate_duration(
    key: &str,
    value: Duration,
    range: &RangeInclusive<Duration>,
    check: Check<'_>,
) {
    let [shown, min, max] = [value, *range.start(), *range.end()].map(show_duration);
    check(key, range.contains(&value), format!("{shown} is not within {min} to {max}"));
}

fn validate_bridge(bridge: &BridgeConfig, check: Check<'_>) {
    let connection = &bridge.connection;
    let scheme = connection.scheme();
    let is_url = |url: &str| {
        // Kafka's servers are usually listed after one scheme.
        let server = url.strip_prefix(scheme).and_then(|rest| rest.strip_prefix("://"));
        server.or((scheme == "kafka").then_some(url)).is_some_and(|server| !server.is_empty())
    };
    let has_url =
        SCHEMES.contains(&scheme) && connection.url.split(',').all(|url| is_url(url.trim()));
    let url = quoted_url(&connection.url);
    check("url", has_url, format!("{url} is not a URL such as nats://host:port"));
    if let Err(reason) = check_no_secret(&connection.url) {
        check("url", false, reason);
    }
    let reads = !bridge.read.is_empty();
    let writes = !bridge.write.is_empty();
    check("read", reads != writes, "set either read or write".to_owned());
    for (key, name) in [("read", &bridge.read), ("write", &bridge.write)] {
        if let Err(expected) = check_remote_name(scheme, key == "read", name) {
            check(key, false, format!("{name:?} is not {expected}"));
        }
    }
    let is_nats_out = ["nats", "tls"].contains(&scheme) && writes;
    check(
        "atomic",
        is_nats_out || !bridge.atomic,
        "applies only to bridges that write to NATS".to_owned(),
    );
    if let Err(reason) = check_replicas(scheme, bridge.replicas) {
        check("replicas", false, reason);
    }
    let reason = "applies only to a stream or topic that the bridge creates; set create = true";
    check("replicas", bridge.create || bridge.replicas == 0, reason.to_owned());
    let has_credentials = !["kafka", "amqp", "amqps"].contains(&scheme);
    check(
        "credentials_file",
        has_credentials || connection.credentials_file.as_os_str().is_empty(),
        "applies only to bridges to NATS; set user and password".to_owned(),
    );
    let has_options = scheme == "kafka" || connection.options.is_empty();
    check("options", has_options, "only bridges to Kafka have options".to_owned());
    check("type", is_type(&bridge.r#type), format!("{:?} is not an event type", bridge.r#type));
    let topic = TopicName::new(&bridge.topic);
    let reason = match topic.err() {
        Some(_) if bridge.topic.is_empty() => "must be set: the topic in tidings".to_owned(),
        error => error.map(|it| it.to_string()).unwrap_or_default(),
    };
    check("topic", reason.is_empty(), reason);
    let reason = "applies only to Kafka, because other brokers' keys are always text";
    check(
        "key_format",
        scheme == "kafka" || bridge.key_format == KeyFormat::Text,
        reason.to_owned(),
    );
    validate_subjects(bridge, check);
    validate_routing(bridge, check);
    validate_extra_headers(bridge, check);
    validate_envelope(bridge, check);
    validate_mapping(bridge, check);
    validate_registry(&bridge.registry, check);
}

fn validate_subjects(bridge: &BridgeConfig, check: Check<'_>) {
    if bridge.subjects.is_empty() {
        return;
    }
    let reads_nats =
        ["nats", "tls"].contains(&bridge.connection.scheme()) && bridge.write.is_empty();
    check("subjects", reads_nats, "applies only to a bridge that reads from NATS".to_owned());
    let reason = "applies only to a stream that the bridge creates; set create = true";
    check("subjects", bridge.create, reason.to_owned());
    let is_token = |token: &str| {
        let is_special = |it: char| it.is_whitespace() || it == '*' || it == '>';
        token == "*" || !(token.is_empty() || token.contains(is_special))
    };
    for subject in &bridge.subjects {
        let is_valid = subject.strip_suffix(".>").unwrap_or(subject).split('.').all(is_token);
        let reason =
            format!("{subject:?} is not a subject such as shop.placed, shop.*.paid or shop.>");
        check("subjects", is_valid, reason);
    }
}

fn validate_routing(bridge: &BridgeConfig, check: Check<'_>) {
    let is_rabbitmq = ["amqp", "amqps"].contains(&bridge.connection.scheme());
    let writes = is_rabbitmq && bridge.read.is_empty();
    let has_exchange = bridge.write_to == Destination::Exchange;
    check(
        "write_to",
        writes || has_exchange,
        "applies only to a bridge that writes to RabbitMQ".to_owned(),
    );
    for (key, is_set) in [
        ("routing_key", !bridge.routing_key.is_empty()),
        ("skip_unroutable", bridge.skip_unroutable),
    ] {
        let reason = "applies only to a bridge that writes to an exchange of RabbitMQ";
        check(key, !is_set || (writes && has_exchange), reason.to_owned());
    }
    let text = bridge.routing_key.replace("{type}", "").replace("{key}", "");
    let reason = "may have only the placeholders {type} and {key}, in at most 200 bytes";
    let is_valid = !text.contains(['{', '}']) && bridge.routing_key.len() <= REMOTE_NAME_BYTES_MAX;
    check("routing_key", is_valid, reason.to_owned());
    for (exchange, pattern) in bridge.exchanges_with_patterns() {
        let reason = "applies only to a bridge that reads from RabbitMQ";
        check("bindings", is_rabbitmq && bridge.write.is_empty(), reason.to_owned());
        let is_valid = !exchange.is_empty()
            && !exchange.contains(['*', '#'])
            && exchange.len().max(pattern.len()) <= REMOTE_NAME_BYTES_MAX;
        let reason = format!(
            "{exchange:?} is not an exchange; write \"PATTERN in EXCHANGE\", as in \"order.* in shop\""
        );
        check("bindings", is_valid, reason);
    }
}

fn validate_extra_headers(bridge: &BridgeConfig, check: Check<'_>) {
    let mut taken = None;
    for (key, location) in [("type_to", &bridge.type_to), ("id_to", &bridge.id_to)] {
        let Some(location) = location else { continue };
        check(key, bridge.read.is_empty(), "applies only to a bridge that writes".to_owned());
        let Location::Header(name) = location else {
            let reason = "must be header:NAME, or a field such as /type if payload_to is set";
            check(
                key,
                location.field().is_some() && bridge.payload_to.is_some(),
                reason.to_owned(),
            );
            continue;
        };
        let is_valid = name.len() <= REMOTE_NAME_BYTES_MAX
            && name.bytes().all(|byte| byte.is_ascii_graphic() && byte != b':');
        check(key, is_valid, format!("{name:?} is not a valid header name"));
        let lowercase = name.to_ascii_lowercase();
        let is_reserved = RESERVED_HEADER_PREFIXES.iter().any(|it| lowercase.starts_with(it));
        check(key, !is_reserved, format!("the header {name:?} is reserved; choose another name"));
        check(
            key,
            taken.as_ref() != Some(&lowercase),
            "names the same header as type_to".to_owned(),
        );
        taken = Some(lowercase);
    }
}

fn validate_envelope(bridge: &BridgeConfig, check: Check<'_>) {
    let Some(location) = &bridge.payload_to else { return };
    check("payload_to", bridge.read.is_empty(), "applies only to a bridge that writes".to_owned());
    let reason = "must be a field at the top of the envelope, such as /data";
    check("payload_to", location.field().is_some(), reason.to_owned());
    let mut taken = vec![location];
    for (key, location) in [("type_to", &bridge.type_to), ("id_to", &bridge.id_to)] {
        if let Some(field @ Location::Value(_)) = location {
            check(key, !taken.contains(&field), format!("the field {field} is taken already"));
            taken.push(field);
        }
    }
}

fn validate_mapping(bridge: &BridgeConfig, check: Check<'_>) {
    let has_format = bridge.format != MessageFormat::Plain;
    let has_registry = !bridge.registry.url.is_empty();
    let only_reading = "applies only to bridges that read";
    let reads = bridge.write.is_empty();
    check("derived", reads || !bridge.derived, only_reading.to_owned());
    check("format", reads || !has_format, only_reading.to_owned());
    check("registry.url", reads || !has_registry, only_reading.to_owned());
    for (key, locations) in [
        ("type_from", bridge.type_from.as_slice()),
        ("id_from", bridge.id_from.as_slice()),
        ("key_from", bridge.key_from.as_slice()),
        ("payload_from", bridge.payload_from.as_slice()),
    ] {
        check(key, reads || locations.is_empty(), only_reading.to_owned());
        if locations.contains(&Location::SchemaName) {
            check(key, key == "type_from", "a schema name can only be used as the type".to_owned());
            let reason = "only records with a schema have such a name; set registry.url, or format";
            check(key, has_registry || has_format, reason.to_owned());
        }
    }
    let is_in_value = matches!(bridge.payload_from, None | Some(Location::Value(_)));
    let reason = "must be a JSON pointer such as /data, or value for the whole value";
    check("payload_from", is_in_value, reason.to_owned());
    let n_fields = bridge.key_from.len();
    let reason = format!("{n_fields} fields exceed the {KEY_FIELDS_MAX} fields of a key");
    check("key_from", n_fields <= KEY_FIELDS_MAX, reason);
    let is_typed = bridge.format == MessageFormat::Debezium;
    let reason = "has no effect, because each change has a type such as TABLE.updated.v1";
    check("type", !is_typed || bridge.r#type.is_empty(), reason.to_owned());
}

fn validate_registry(registry: &RegistryConfig, check: Check<'_>) {
    if *registry == RegistryConfig::default() {
        return;
    }
    let is_url = matches!(registry.url.split_once("://"), Some(("http" | "https", _)));
    check("registry.url", is_url, "must be a URL such as https://registry:8081".to_owned());
    if let Err(reason) = check_no_secret(&registry.url) {
        check("registry.url", false, reason);
    }
    let has_user = !registry.user.is_empty();
    if has_user {
        let has_password = is_one_set(&registry.password, &registry.password_file);
        check("registry.password", has_password, "set either password or password_file".to_owned());
    } else {
        let has_password =
            !registry.password.is_empty() || !registry.password_file.as_os_str().is_empty();
        check("registry.user", !has_password, "a password needs a user".to_owned());
    }
    let reason = "set either user or token";
    check("registry.token", !has_user || registry.token.is_empty(), reason.to_owned());
}

/// Checks that the kind of broker can have this many replicas.
pub(crate) fn check_replicas(scheme: &str, n_replicas: u16) -> Result<(), String> {
    match scheme {
        "nats" | "tls" if n_replicas > NATS_REPLICAS_MAX => {
            Err(format!("{n_replicas} exceeds the {NATS_REPLICAS_MAX} replicas that NATS allows"))
        }
        "amqp" | "amqps" if n_replicas > 0 => {
            Err("RabbitMQ chooses the replicas of a quorum queue itself".to_owned())
        }
        _ => Ok(()),
    }
}

/// Checks the name of a stream, topic, subject, queue or exchange, or describes a valid name.
fn check_remote_name(scheme: &str, is_read: bool, name: &str) -> Result<(), &'static str> {
    let is_short = name.len() <= REMOTE_NAME_BYTES_MAX && !name.contains('\0');
    let is_graphic = name.bytes().all(|byte| byte.is_ascii_graphic());
    let has_any = |chars: &[char]| name.contains(chars);
    let (is_valid, expected) = match scheme {
        "kafka" => {
            let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
            (name.bytes().all(is_allowed), "a Kafka topic")
        }
        "amqp" | "amqps" => (true, "the name of a queue or an exchange"),
        _ if is_read => {
            (is_graphic && !has_any(&['.', '/', '\\', '*', '>']), "the name of a stream")
        }
        _ => {
            let has_empty_token = !name.is_empty() && name.split('.').any(str::is_empty);
            (is_graphic && !has_any(&['*', '>']) && !has_empty_token, "a subject")
        }
    };
    if is_valid && is_short { Ok(()) } else { Err(expected) }
}

fn is_type(text: &str) -> bool {
    text.len() <= ID_BYTES_MAX && text.bytes().all(|byte| byte.is_ascii_graphic())
}

fn is_one_set(value: &Secret, file: &Path) -> bool {
    value.is_empty() != file.as_os_str().is_empty()
}
