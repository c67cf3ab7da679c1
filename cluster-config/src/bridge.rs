//! The settings of a bridge: `[bridge.NAME]`, with a name that the user chooses.

use tidings_types::id::NodeId;
use tidings_types::limits::ID_BYTES_MAX;
use tidings_types::name::TopicName;

use crate::config::{BridgeConfig, Secret};
use crate::key::{Key, ValueKind, put};

const NAME_BYTES_MAX: usize = 32;
/// The limit for names at the broker. Positions that contain these names are ids of events.
const REMOTE_NAME_BYTES_MAX: usize = 200;
/// How URLs of brokers can begin.
const SCHEMES: [&str; 5] = ["nats", "tls", "kafka", "amqp", "amqps"];

/// All settings of a bridge, in the order of `reference.toml`.
pub const BRIDGE_KEYS: &[Key<BridgeConfig>] = &[
    Key {
        name: "url",
        doc: "Servers of the broker: \"nats://10.0.0.1:4222,nats://10.0.0.2:4222\", or with tls://,\n\
              kafka://, amqp:// (RabbitMQ) or amqps://.",
        kind: ValueKind::Text,
        set: |bridge, text| put(&mut bridge.url, Ok(text.to_owned())),
        show: |bridge| bridge.url.clone(),
    },
    Key {
        name: "read",
        doc: "Copies the events of this stream (NATS), topic (Kafka) or queue (RabbitMQ) to the\n\
              topic in tidings. Either read or write is set.",
        kind: ValueKind::Text,
        set: |bridge, text| put(&mut bridge.read, Ok(text.to_owned())),
        show: |bridge| bridge.read.clone(),
    },
    Key {
        name: "write",
        doc: "Copies the events of the topic in tidings to this topic (Kafka) or exchange (RabbitMQ),\n\
              or to subjects of NATS that are this, a dot and the key.",
        kind: ValueKind::Text,
        set: |bridge, text| put(&mut bridge.write, Ok(text.to_owned())),
        show: |bridge| bridge.write.clone(),
    },
    Key {
        name: "topic",
        doc: "The topic in tidings. It is created if it does not exist.",
        kind: ValueKind::Text,
        set: |bridge, text| put(&mut bridge.topic, Ok(text.to_owned())),
        show: |bridge| bridge.topic.clone(),
    },
    Key {
        name: "type",
        doc: "Event type of messages that name none. Empty: TOPIC.v1.",
        kind: ValueKind::Text,
        set: |bridge, text| put(&mut bridge.r#type, Ok(text.to_owned())),
        show: |bridge| bridge.r#type.clone(),
    },
    Key {
        name: "group",
        doc: "Name of the consumer at the broker. Empty: tidings-NAME.",
        kind: ValueKind::Text,
        set: |bridge, text| put(&mut bridge.group, Ok(text.to_owned())),
        show: |bridge| bridge.group.clone(),
    },
    Key {
        name: "create",
        doc: "Creates what is missing at the broker.",
        kind: ValueKind::Plain,
        set: |bridge, text| put(&mut bridge.create, parse_bool(text)),
        show: |bridge| bridge.create.to_string(),
    },
    Key {
        name: "atomic",
        doc: "NATS stores a batch of events completely or not at all. Faster if it syncs each write to\n\
              disk, and slower if not. The stream must allow it.",
        kind: ValueKind::Plain,
        set: |bridge, text| put(&mut bridge.atomic, parse_bool(text)),
        show: |bridge| bridge.atomic.to_string(),
    },
    Key {
        name: "user",
        doc: "User name at the broker.",
        kind: ValueKind::Text,
        set: |bridge, text| put(&mut bridge.user, Ok(text.to_owned())),
        show: |bridge| bridge.user.clone(),
    },
    Key {
        name: "password",
        doc: "Password of the user.",
        kind: ValueKind::Secret,
        set: |bridge, text| put(&mut bridge.password, Ok(Secret::new(text))),
        show: |bridge| bridge.password.expose().to_owned(),
    },
    Key {
        name: "credentials_file",
        doc: "File with credentials, instead of user and password.",
        kind: ValueKind::Text,
        set: |bridge, text| put(&mut bridge.credentials_file, Ok(text.into())),
        show: |bridge| bridge.credentials_file.display().to_string(),
    },
    Key {
        name: "ca_file",
        doc: "Certificates of the authorities that sign the broker's certificate. Empty: those of\n\
              the system.",
        kind: ValueKind::Text,
        set: |bridge, text| put(&mut bridge.ca_file, Ok(text.into())),
        show: |bridge| bridge.ca_file.display().to_string(),
    },
];

/// All violated rules, each with the key to change.
pub(crate) fn validate(name: &str, bridge: &BridgeConfig) -> Vec<(&'static str, String)> {
    let mut wrong = Vec::new();
    let mut check = |key, holds: bool, reason: String| {
        if !holds {
            wrong.push((key, reason));
        }
    };
    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    // Groups that end in the name of a node belong to that node.
    let is_node = name.parse::<NodeId>().is_ok();
    let is_name = (1..=NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_allowed);
    let is_name = is_name && !is_node;
    let expected = format!("1 to {NAME_BYTES_MAX} of a to z, 0 to 9 and hyphens, and not a node");
    check("url", is_name, format!("{name:?} is not a name of a bridge: {expected}"));
    let scheme = bridge.scheme();
    let is_url = |url: &str| {
        // Kafka's servers are usually listed after one scheme.
        let server = url.strip_prefix(scheme).and_then(|rest| rest.strip_prefix("://"));
        server.or((scheme == "kafka").then_some(url)).is_some_and(|server| !server.is_empty())
    };
    let has_url = SCHEMES.contains(&scheme) && bridge.url.split(',').all(|url| is_url(url.trim()));
    let url = if bridge.url.contains('@') { "a URL with a password" } else { &bridge.url };
    check("url", has_url, format!("{url:?} is not a URL such as nats://host:port"));
    let has_secret = bridge.url.contains('@');
    check(
        "url",
        !has_secret,
        "set user and password by themselves, so that they stay secret".to_owned(),
    );
    let (reads, writes) = (!bridge.read.is_empty(), !bridge.write.is_empty());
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
        "only bridges that write to NATS have it".to_owned(),
    );
    let has_credentials = !["kafka", "amqp", "amqps"].contains(&scheme);
    check(
        "credentials_file",
        has_credentials || bridge.credentials_file.as_os_str().is_empty(),
        "only bridges to NATS have it; set user and password".to_owned(),
    );
    let has_options = scheme == "kafka" || bridge.options.is_empty();
    check("options", has_options, "only bridges to Kafka have options".to_owned());
    let is_type = bridge.r#type.len() <= ID_BYTES_MAX;
    let is_type = is_type && bridge.r#type.bytes().all(|byte| byte.is_ascii_graphic());
    check("type", is_type, format!("{:?} is not an event type", bridge.r#type));
    let topic = TopicName::new(&bridge.topic);
    let reason = match topic.err() {
        Some(_) if bridge.topic.is_empty() => "must be set: the topic in tidings".to_owned(),
        error => error.map(|it| it.to_string()).unwrap_or_default(),
    };
    check("topic", reason.is_empty(), reason);
    wrong
}

/// Checks the name of a stream, topic, subject, queue or exchange, or describes a valid name.
fn check_remote_name(scheme: &str, is_read: bool, name: &str) -> Result<(), &'static str> {
    let is_short = name.len() <= REMOTE_NAME_BYTES_MAX && !name.contains('\0');
    let is_graphic = name.bytes().all(|byte| byte.is_ascii_graphic());
    let has_any = |chars: &[char]| name.contains(chars);
    let (is_valid, expected) = match scheme {
        "kafka" => {
            let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
            (name.bytes().all(is_allowed), "a topic of Kafka")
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

fn parse_bool(text: &str) -> Result<bool, String> {
    text.parse().map_err(|_| format!("{text:?} is neither true nor false"))
}
