//! The list of all settings except bridge settings: name, meaning, parsing and printing.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use crate::config::{Config, LogFormat, Secret, TimeoutProfile};
use crate::nodes::{parse_nodes, show_nodes};
use crate::quantity::{parse_duration, parse_size, show_duration, show_size};

/// One setting of a configuration, or of a part of it.
#[derive(Debug)]
pub struct Key<C: 'static = Config> {
    /// Table and name: `http.port`.
    pub name: &'static str,
    /// Description; each line has at most 90 characters.
    pub doc: &'static str,
    /// How the value is written in a file.
    pub kind: ValueKind,
    /// Parses text into the configuration.
    pub(crate) set: fn(&mut C, &str) -> Result<(), String>,
    /// Formats the value so that `set` can parse it.
    pub(crate) show: fn(&C) -> String,
}

/// How a value is written in a TOML file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ValueKind {
    /// Without quotes: a number, `true` or `false`.
    Plain,
    /// In quotes.
    Text,
    /// In quotes, and never printed.
    Secret,
}

impl<C> Key<C> {
    /// The value as in a file, with secrets hidden.
    pub fn show(&self, config: &C) -> String {
        let text = (self.show)(config);
        match self.kind {
            ValueKind::Plain => text,
            ValueKind::Text => format!("{text:?}"),
            ValueKind::Secret if text.is_empty() => "\"\"".to_owned(),
            ValueKind::Secret => "(set)".to_owned(),
        }
    }

    /// The line of a file that sets it, secrets included.
    pub(crate) fn line(&self, name: &str, config: &C) -> String {
        match (self.kind, (self.show)(config)) {
            (ValueKind::Plain, text) => format!("{name} = {text}\n"),
            (_, text) => format!("{name} = {}\n", toml::Value::String(text)),
        }
    }

    /// The description of the key, as comments.
    pub(crate) fn comment(&self) -> String {
        self.doc.lines().map(|line| format!("# {line}\n")).collect()
    }
}

/// The environment variable of a setting: `TIDINGS_HTTP__PORT` of `http.port`.
pub fn variable(name: &str) -> String {
    let name = name.replace('.', "__").replace('-', "_");
    format!("{VARIABLE_PREFIX}{}", name.to_uppercase())
}

/// Prefix of all environment variables that are settings.
pub const VARIABLE_PREFIX: &str = "TIDINGS_";

/// All settings, in the order of `reference.toml`.
pub const KEYS: &[Key] = &[
    Key {
        name: "node.id",
        doc: "Id of this node in its cluster, from 1; node 1 is named n1.\n\
              Never reuse the id of another node.",
        kind: ValueKind::Plain,
        set: |config, text| put(&mut config.node.id, text.parse()),
        show: |config| config.node.id.get().to_string(),
    },
    Key {
        name: "node.data_dir",
        doc: "Data directory. Only one process at a time can use it. {node} stands for the node's\n\
              name, so that several nodes can share a file.",
        kind: ValueKind::Text,
        set: |config, text| put(&mut config.node.data_dir, parse_path(text)),
        show: |config| config.node.data_dir.display().to_string(),
    },
    Key {
        name: "node.drain_timeout",
        doc: "How long shutdown waits for running handlers.",
        kind: ValueKind::Text,
        set: |config, text| put(&mut config.node.drain_timeout, parse_duration(text)),
        show: |config| show_duration(config.node.drain_timeout),
    },
    Key {
        name: "cluster.nodes",
        doc: "The nodes that start together, with their addresses for each other, such as\n\
              \"n1=10.0.0.1:7271,n2=10.0.0.2:7271,n3=10.0.0.3:7271\". Empty: a node of its own.",
        kind: ValueKind::Text,
        set: |config, text| put(&mut config.cluster.nodes, parse_nodes(text)),
        show: |config| show_nodes(&config.cluster.nodes),
    },
    Key {
        name: "cluster.address",
        doc: "Address of this node for the others, such as \"10.0.0.4:7271\". Only needed if\n\
              cluster.nodes does not name this node: then it joins the cluster of those nodes,\n\
              of which one is enough.",
        kind: ValueKind::Text,
        set: |config, text| put(&mut config.cluster.address, Ok(text.trim().to_owned())),
        show: |config| config.cluster.address.clone(),
    },
    Key {
        name: "cluster.certs",
        doc: "Directory with ca.crt, tls.crt and tls.key, by which the nodes know each other.\n\
              {node} stands for the node's name.",
        kind: ValueKind::Text,
        set: |config, text| put(&mut config.cluster.certs, Ok(text.into())),
        show: |config| config.cluster.certs.display().to_string(),
    },
    Key {
        name: "http.address",
        doc: "Address that the HTTP API listens on. Addresses other than loopback need http.token.",
        kind: ValueKind::Text,
        set: |config, text| put(&mut config.http.address, parse_address(text)),
        show: |config| config.http.address.to_string(),
    },
    Key {
        name: "http.port",
        doc: "Port of the HTTP API. 0: a free port. If cluster.nodes is set, the default is the port\n\
              before the node's port there.",
        kind: ValueKind::Plain,
        set: |config, text| put(&mut config.http.port, parse_number(text)),
        show: |config| config.http.port.to_string(),
    },
    Key {
        name: "http.token",
        doc: "Bearer token that HTTP callers must send; empty: none required.\n\
              At least 16 visible ASCII characters.",
        kind: ValueKind::Secret,
        set: |config, text| put(&mut config.http.token, Ok(Secret::new(text))),
        show: |config| config.http.token.expose().to_owned(),
    },
    Key {
        name: "http.routes_listen",
        doc: "Also serves the routes of services at this address, such as \"0.0.0.0:8080\":\n\
              without a token, for every host name, and without the node's own API. Empty: off.",
        kind: ValueKind::Text,
        set: |config, text| put(&mut config.http.routes_listen, parse_listen(text)),
        show: |config| {
            config.http.routes_listen.map_or_else(String::new, |address| address.to_string())
        },
    },
    Key {
        name: "replica.timeouts",
        doc: "Heartbeat and election timeouts: normal, or relaxed (3x) for slow or overloaded machines.",
        kind: ValueKind::Text,
        set: |config, text| put(&mut config.replica.timeouts, parse_word(text, &TIMEOUT_PROFILES)),
        show: |config| show_word(config.replica.timeouts, &TIMEOUT_PROFILES),
    },
    Key {
        name: "delivery.bytes",
        doc: "Memory of the leader for events that wait for a worker or are being handled. One group\n\
              uses at most half of it. Raise it to handle more large events at the same time.",
        kind: ValueKind::Text,
        set: |config, text| put(&mut config.delivery.bytes, parse_size(text)),
        show: |config| show_size(config.delivery.bytes),
    },
    Key {
        name: "retention.age",
        doc: "Older events are deleted. An event that a group has not settled is kept longer.",
        kind: ValueKind::Text,
        set: |config, text| put(&mut config.retention.age, parse_duration(text)),
        show: |config| show_duration(config.retention.age),
    },
    Key {
        name: "retention.bytes",
        doc: "Maximum size of the log: the oldest events beyond it are deleted, except for those that\n\
              a group has not settled. \"0 B\": no limit.",
        kind: ValueKind::Text,
        set: |config, text| put(&mut config.retention.bytes, parse_size(text)),
        show: |config| show_size(config.retention.bytes),
    },
    Key {
        name: "retention.idle_group",
        doc: "A group that no node has run for this time no longer keeps its events. It loses those\n\
              that retention deletes.",
        kind: ValueKind::Text,
        set: |config, text| put(&mut config.retention.idle_group, parse_duration(text)),
        show: |config| show_duration(config.retention.idle_group),
    },
    Key {
        name: "log.level",
        doc: "Log level: error, warn, info, debug, trace, or directives such as\n\
              \"info,tidings_node=debug\".",
        kind: ValueKind::Text,
        set: |config, text| put(&mut config.log.level, Ok(text.to_owned())),
        show: |config| config.log.level.clone(),
    },
    Key {
        name: "log.format",
        doc: "Log format: \"text\" or \"json\".",
        kind: ValueKind::Text,
        set: |config, text| put(&mut config.log.format, parse_word(text, &FORMATS)),
        show: |config| show_word(config.log.format, &FORMATS),
    },
    Key {
        name: "log.handlers",
        doc: "Unix socket that is told when each handler starts and ends, for tests. The node exits\n\
              when nobody reads it. Empty: none.",
        kind: ValueKind::Text,
        set: |config, text| put(&mut config.log.handlers, Ok(text.into())),
        show: |config| config.log.handlers.display().to_string(),
    },
    Key {
        name: "broker.url",
        doc: "Broker that stores the topics below: \"nats://10.0.0.1:4222\" or\n\
              \"kafka://10.0.0.1:9092,10.0.0.2:9092\". docs/broker.md explains it. Empty: none.",
        kind: ValueKind::Text,
        set: |config, text| put(&mut config.broker.url, Ok(text.to_owned())),
        show: |config| config.broker.url.clone(),
    },
    Key {
        name: "broker.topics",
        doc: "Topics that the broker stores, such as [\"orders\", \"users\"]. With another name there:\n\
              \"orders=ORDERS\". All others stay in the log of each node.",
        kind: ValueKind::Text,
        set: |config, text| put(&mut config.broker.topics, Ok(parse_names(text))),
        show: |config| show_names(&config.broker.topics),
    },
    Key {
        name: "broker.partitions",
        doc: "Partitions of topics that do not exist yet. At most this many processes can share\n\
              the events of a group.",
        kind: ValueKind::Plain,
        set: |config, text| put(&mut config.broker.partitions, parse_number(text)),
        show: |config| config.broker.partitions.to_string(),
    },
    Key {
        name: "broker.user",
        doc: "User name at the broker.",
        kind: ValueKind::Text,
        set: |config, text| put(&mut config.broker.user, Ok(text.to_owned())),
        show: |config| config.broker.user.clone(),
    },
    Key {
        name: "broker.password",
        doc: "Password at the broker.",
        kind: ValueKind::Secret,
        set: |config, text| put(&mut config.broker.password, Ok(Secret::new(text))),
        show: |config| config.broker.password.expose().to_owned(),
    },
    Key {
        name: "broker.credentials_file",
        doc: "For NATS: a file with a token and a key, as `nsc` writes it.",
        kind: ValueKind::Text,
        set: |config, text| put(&mut config.broker.credentials_file, Ok(text.into())),
        show: |config| config.broker.credentials_file.display().to_string(),
    },
    Key {
        name: "broker.ca_file",
        doc: "Certificate of the authority that signed the broker's certificate.",
        kind: ValueKind::Text,
        set: |config, text| put(&mut config.broker.ca_file, Ok(text.into())),
        show: |config| config.broker.ca_file.display().to_string(),
    },
    Key {
        name: "client.server",
        doc: "URL of the node that client commands connect to, as http://host:port. If several are\n\
              listed, with commas, the next one is asked when one does not answer. Empty: the nodes\n\
              of `tidings up`, else those of this configuration.",
        kind: ValueKind::Text,
        set: |config, text| put(&mut config.client.server, Ok(text.to_owned())),
        show: |config| config.client.server.clone(),
    },
    Key {
        name: "client.token",
        doc: "Bearer token that client commands send; empty: http.token.",
        kind: ValueKind::Secret,
        set: |config, text| put(&mut config.client.token, Ok(Secret::new(text))),
        show: |config| config.client.token.expose().to_owned(),
    },
    Key {
        name: "client.timeout",
        doc: "Timeout of one request of a client command.",
        kind: ValueKind::Text,
        set: |config, text| put(&mut config.client.timeout, parse_duration(text)),
        show: |config| show_duration(config.client.timeout),
    },
];

/// Finds a setting by name.
pub fn find(name: &str) -> Option<&'static Key> {
    KEYS.iter().find(|key| key.name == name)
}

const TIMEOUT_PROFILES: [(&str, TimeoutProfile); 2] =
    [("normal", TimeoutProfile::Normal), ("relaxed", TimeoutProfile::Relaxed)];
const FORMATS: [(&str, LogFormat); 2] = [("text", LogFormat::Text), ("json", LogFormat::Json)];

pub(crate) fn put<T>(target: &mut T, value: Result<T, String>) -> Result<(), String> {
    *target = value?;
    Ok(())
}

fn parse_number<N: TryFrom<u64>>(text: &str) -> Result<N, String> {
    let number: u64 = text.parse().map_err(|_| format!("{text:?} is not a whole number"))?;
    N::try_from(number).map_err(|_| format!("{number} is too large"))
}

fn parse_names(text: &str) -> BTreeMap<String, String> {
    let items = text.split(',').map(str::trim).filter(|item| !item.is_empty());
    let names = items.map(|item| item.split_once('=').unwrap_or((item, item)));
    names.map(|(name, there)| (name.trim().to_owned(), there.trim().to_owned())).collect()
}

fn show_names(names: &BTreeMap<String, String>) -> String {
    let show = |(name, there): (&String, &String)| match name == there {
        true => name.clone(),
        false => format!("{name}={there}"),
    };
    names.iter().map(show).collect::<Vec<_>>().join(",")
}

fn parse_address(text: &str) -> Result<IpAddr, String> {
    text.parse().map_err(|_| format!("{text:?} is not an IP address such as 127.0.0.1"))
}

fn parse_listen(text: &str) -> Result<Option<SocketAddr>, String> {
    if text.is_empty() {
        return Ok(None);
    }
    let wrong = |_| format!("{text:?} is not an IP address with a port, such as 0.0.0.0:8080");
    text.parse().map(Some).map_err(wrong)
}

fn parse_path(text: &str) -> Result<PathBuf, String> {
    if text.is_empty() {
        return Err("a path is needed".to_owned());
    }
    Ok(PathBuf::from(text))
}

fn parse_word<T: Copy>(text: &str, words: &[(&str, T)]) -> Result<T, String> {
    let found = words.iter().find(|(word, _)| *word == text);
    found.map(|(_, value)| *value).ok_or_else(|| {
        let words: Vec<_> = words.iter().map(|(word, _)| *word).collect();
        format!("{text:?} is not one of {}", words.join(", "))
    })
}

fn show_word<T: Copy + PartialEq>(value: T, words: &[(&str, T)]) -> String {
    let found = words.iter().find(|(_, of_word)| *of_word == value);
    found.expect("every value has a name").0.to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Every printed value parses back to the same value, so a printed configuration can be used.
    #[test]
    fn each_key_reads_what_it_shows() {
        for key in KEYS {
            let mut config = Config::default();
            (key.set)(&mut config, &(key.show)(&Config::default())).unwrap();
            assert_eq!(config, Config::default(), "{}", key.name);
        }
    }

    /// Tokens must not reach a terminal: nothing that is printed contains one.
    #[test]
    fn secrets_are_not_shown() {
        let mut config = Config::default();
        config.http.token = Secret::new("open-sesame-open-sesame");
        let shown: Vec<_> = KEYS.iter().map(|key| key.show(&config)).collect();
        assert!(!format!("{shown:?} {config:?}").contains("sesame"));
        assert!(shown.iter().any(|text| text == "(set)"));
    }
}
