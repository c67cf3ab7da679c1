//! The typed configuration and its defaults.

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tidings_types::cell::{Cell, Partitioner};
use tidings_types::id::NodeId;
use tidings_types::limits::{DRAIN_TIMEOUT, SCRUB_INTERVAL_DEFAULT, STEP_HISTORY, WIPE_WITHIN};
use tidings_types::name::CredentialName;
use tidings_types::version::ClusterVersion;

use crate::mapping::{Destination, KeyFormat, Location, MessageFormat, ProtobufIndexes};
use crate::nodes::split_address;
use crate::value::{self, SettingValue};

const DAY: Duration = Duration::from_secs(24 * 3_600);

/// Default HTTP port of a node.
#[doc(hidden)]
pub const HTTP_PORT_DEFAULT: u16 = 7270;

/// The usual port of `instances.listen`.
#[doc(hidden)]
pub const INSTANCES_PORT_DEFAULT: u16 = 7272;

/// Default HTTP port of a node with this port for other nodes: the port before it.
#[doc(hidden)]
pub const fn http_port(cluster_port: u16) -> u16 {
    // 0 would mean any free port, which no client could know.
    if cluster_port > 1 { cluster_port - 1 } else { 1 }
}

/// All settings. `Default` has the values that `reference.toml` shows. The serialized form is a
/// configuration file, so it contains the secrets.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct Config {
    /// Where the nodes listen for instances: `host:port`, with commas. If it is set, this process is a service
    /// instance and no node.
    pub connect: String,
    /// The secret of an instance.
    pub credential: Secret,
    /// A file with that secret, instead of `credential`.
    #[serde(with = "value")]
    pub credential_file: PathBuf,
    /// The version of its program that an instance shows to operators; empty: a hash of the executable's size
    /// and time.
    pub program_version: String,
    pub node: NodeConfig,
    pub cluster: ClusterConfig,
    pub instances: InstancesConfig,
    pub http: HttpConfig,
    pub replica: ReplicaConfig,
    pub delivery: DeliveryConfig,
    pub retention: RetentionConfig,
    pub log: LogConfig,
    pub broker: BrokerConfig,
    pub cell: CellConfig,
    /// Settings of the commands that talk to a node.
    #[doc(hidden)]
    pub client: ClientConfig,
    /// The bridges, by name.
    #[serde(rename = "bridge", skip_serializing_if = "BTreeMap::is_empty")]
    #[doc(hidden)]
    pub bridges: BTreeMap<String, BridgeConfig>,
    /// The outboxes, by name.
    #[serde(rename = "outbox", skip_serializing_if = "BTreeMap::is_empty")]
    #[doc(hidden)]
    pub outboxes: BTreeMap<String, OutboxConfig>,
    /// The webhooks, by name.
    #[serde(rename = "webhook", skip_serializing_if = "BTreeMap::is_empty")]
    #[doc(hidden)]
    pub webhooks: BTreeMap<String, WebhookConfig>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct NodeConfig {
    /// Id in the cluster; the name of node 1 is `n1`.
    #[serde(with = "value")]
    pub id: NodeId,
    /// The data directory. For an instance it is empty, unless a source sets it: then its services get a temporary
    /// directory.
    #[serde(with = "value")]
    pub data_dir: PathBuf,
    /// How long shutdown waits for running handlers. With `[broker]`, it also limits each hand-over
    /// of a partition.
    #[serde(with = "value")]
    pub drain_timeout: Duration,
    /// How often the node checks all its files for corruption.
    #[serde(with = "value")]
    pub scrub_interval: Duration,
    /// Bytes of memory that the process should stay within. It sizes all caches and quotas. 0: the memory limit of the
    /// container, or the memory of the machine.
    #[serde(with = "value")]
    pub memory: u64,
    /// Bytes of memory for the write buffer and the cache of the store. 0: about an eighth of `memory`, up to 2 GiB.
    #[serde(with = "value")]
    pub store_memory: u64,
}

/// The nodes that start together, and how they know each other.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct ClusterConfig {
    /// The address, `host:port`, at which each node listens for other nodes, including this node's
    /// address. Empty: a lone node.
    #[serde(with = "value")]
    pub nodes: BTreeMap<NodeId, String>,
    /// Address of this node for the other nodes, if `nodes` does not name it. Then it joins their
    /// cluster.
    pub address: String,
    /// The addresses at which this node dials other nodes instead of their own addresses, such as the
    /// ends of tunnels. They are not passed on to other nodes.
    #[serde(with = "value")]
    pub proxies: BTreeMap<NodeId, String>,
    /// For chaos tests: while this file exists, the nodes that it lists have no links to the others. Empty: off.
    #[serde(with = "value")]
    pub partition_file: PathBuf,
    /// Directory with `ca.crt`, `tls.crt` and `tls.key`.
    #[serde(with = "value")]
    pub certs: PathBuf,
    /// The highest cluster version to which this node agrees; `None`: the newest that it knows.
    #[serde(with = "value")]
    pub version_max: Option<ClusterVersion>,
}

#[doc(hidden)]
impl ClusterConfig {
    /// Where this node listens for the other nodes: `host:port`.
    pub fn own_address(&self, node: NodeId) -> Option<&str> {
        let named = self.nodes.get(&node).unwrap_or(&self.address);
        Some(named.as_str()).filter(|address| !address.is_empty())
    }
}

/// The port on which a node admits service instances.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct InstancesConfig {
    /// The address at which the node listens for instances. `None`: the node admits no instances. All nodes of a
    /// cluster must listen, or none.
    #[serde(with = "value")]
    pub listen: Option<SocketAddr>,
}

/// The HTTP API of a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct HttpConfig {
    /// Address to listen on; addresses other than loopback need a token.
    #[serde(with = "value")]
    pub address: IpAddr,
    /// Port to listen on; 0 takes a free one.
    #[serde(with = "value")]
    pub port: u16,
    /// Bearer token that callers must send; empty: none required.
    pub token: Secret,
    /// PEM file with the certificate chain for HTTPS; empty: plain HTTP.
    #[serde(with = "value")]
    pub tls_cert: PathBuf,
    /// PEM file with the private key of `tls_cert`.
    #[serde(with = "value")]
    pub tls_key: PathBuf,
    /// Serves only the routes of services here, to everybody.
    #[serde(with = "value")]
    pub routes_listen: Option<SocketAddr>,
}

#[doc(hidden)]
impl HttpConfig {
    /// Whether the API is served with TLS.
    pub fn has_tls(&self) -> bool {
        !self.tls_cert.as_os_str().is_empty()
    }
}

/// The Raft replica of a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct ReplicaConfig {
    #[serde(with = "value")]
    pub timeouts: TimeoutProfile,
}

/// Heartbeat and election timeouts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum TimeoutProfile {
    /// A follower starts an election after 500 to 1000 ms without a heartbeat.
    #[default]
    Normal,
    /// Three times longer, for slow or overloaded machines.
    Relaxed,
}

impl SettingValue for TimeoutProfile {
    fn parse(text: &str) -> Result<Self, String> {
        match text {
            "normal" => Ok(Self::Normal),
            "relaxed" => Ok(Self::Relaxed),
            _ => Err(format!("{text:?} is not one of normal, relaxed")),
        }
    }

    fn show(&self) -> impl Serialize {
        format!("{self:?}").to_lowercase()
    }
}

/// Delivery of events to the groups.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct DeliveryConfig {
    /// Memory of the leader for events that wait for a worker or are being handled, over all groups. 0: 64 MiB, or less
    /// if `node.memory` is below 2 GiB.
    #[serde(with = "value")]
    pub bytes: u64,
}

/// How long events are kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct RetentionConfig {
    /// How long events are kept before they may be deleted.
    #[serde(with = "value")]
    pub age: Duration,
    /// Bytes of settled events that the topics without settings of their own share; 0: no limit.
    #[serde(with = "value")]
    pub bytes: u64,
    /// The age at which events move from the log to the archive, where they are compressed better, and can be
    /// compacted.
    #[serde(with = "value")]
    pub archive_after: Duration,
    /// The time in which the bytes of an erasure leave the files of a node. A wipe begins after half of it.
    #[serde(with = "value")]
    pub wipe_within: Duration,
    /// How long the steps of finished jobs stay readable, if the disk has space for them.
    #[serde(with = "value")]
    pub step_history: Duration,
}

/// Logging of the process.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct LogConfig {
    /// A level, or directives such as `info,tidings_node=debug`.
    pub level: String,
    #[serde(with = "value")]
    pub format: LogFormat,
    /// Unix socket that is told when each handler starts and ends; empty: none.
    #[serde(with = "value")]
    pub handlers: PathBuf,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum LogFormat {
    /// Lines of text, for people.
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}

impl SettingValue for LogFormat {
    fn parse(text: &str) -> Result<Self, String> {
        match text {
            "text" => Ok(Self::Text),
            "json" => Ok(Self::Json),
            _ => Err(format!("{text:?} is not one of text, json")),
        }
    }

    fn show(&self) -> impl Serialize {
        format!("{self:?}").to_lowercase()
    }
}

/// Settings of commands that talk to a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[doc(hidden)]
pub struct ClientConfig {
    /// URLs of nodes, with commas; empty: the nodes of this configuration.
    pub server: String,
    /// Token to send; empty: `http.token`.
    pub token: Secret,
    /// PEM file with the authorities that `https` servers are checked against; empty: the system's authorities.
    #[serde(with = "value")]
    pub ca_file: PathBuf,
    /// Timeout of one request.
    #[serde(with = "value")]
    pub timeout: Duration,
    /// How the libraries for Python and TypeScript reach a node. Commands always use plain HTTP.
    #[serde(with = "value")]
    pub transport: ClientTransport,
}

/// How a library sends its requests to a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[doc(hidden)]
#[non_exhaustive]
pub enum ClientTransport {
    /// On one WebSocket, or over plain HTTP if the upgrade does not get through.
    #[default]
    Auto,
    /// Over plain HTTP.
    Http,
}

impl SettingValue for ClientTransport {
    fn parse(text: &str) -> Result<Self, String> {
        match text {
            "auto" => Ok(Self::Auto),
            "http" => Ok(Self::Http),
            _ => Err(format!("{text:?} is not one of auto, http")),
        }
    }

    fn show(&self) -> impl Serialize {
        format!("{self:?}").to_lowercase()
    }
}

/// The address of a broker, and how to log in there. Its settings are written directly into the table that has it, as
/// in `broker.url`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct ConnectionConfig {
    /// The broker's servers, separated by commas; empty if there is no broker.
    pub url: String,
    pub user: String,
    pub password: Secret,
    /// For NATS: a file with a token and a key.
    #[serde(with = "value")]
    pub credentials_file: PathBuf,
    /// PEM file with the authorities that the broker is checked against; empty: the system's authorities.
    #[serde(with = "value")]
    pub ca_file: PathBuf,
    /// Settings of the client for Kafka.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub options: BTreeMap<String, Secret>,
}

#[doc(hidden)]
impl ConnectionConfig {
    /// Names the kind of broker: `kafka` in `kafka://10.0.0.1:9092`.
    pub fn scheme(&self) -> &str {
        self.url.split_once("://").map(|(scheme, _)| scheme).unwrap_or_default()
    }
}

/// A broker that stores some topics in place of the log. Processes without state share their partitions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct BrokerConfig {
    #[serde(flatten)]
    pub connection: ConnectionConfig,
    /// Topics that the broker stores, each with its name at the broker.
    #[serde(with = "value")]
    pub topics: BTreeMap<String, String>,
    /// Partitions of the topics that tidings creates there.
    #[serde(with = "value")]
    pub partitions: u16,
    /// Replicas of the topics that tidings creates there; 0: three in a cluster of NATS, and the default of Kafka.
    #[serde(with = "value")]
    pub replicas: u16,
}

#[doc(hidden)]
impl BrokerConfig {
    /// Whether it names a broker or topics.
    pub fn is_set(&self) -> bool {
        !self.connection.url.is_empty() || !self.topics.is_empty()
    }
}

/// The place of this cluster among several cells, and the broker that carries events between them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct CellConfig {
    /// The number of this cell, from 1 to 64; 0 if this cluster is no cell.
    #[serde(with = "value")]
    pub number: u16,
    /// The number of cells among which the partitions were divided at first.
    #[serde(with = "value")]
    pub founders: u16,
    #[serde(flatten)]
    pub connection: ConnectionConfig,
    /// Begins the names of the streams or topics through which the cells reach each other.
    pub name: String,
    /// Topics whose keys the cells divide, each with the name of its ingress topic at the broker.
    #[serde(with = "value")]
    pub topics: BTreeMap<String, String>,
    /// Partitions among which the keys are divided; at least `founders`.
    #[serde(with = "value")]
    pub partitions: u16,
    /// Replicas of the streams or topics that tidings creates there; 0: three, as far as the broker has servers.
    #[serde(with = "value")]
    pub replicas: u16,
    /// How long those streams or topics keep a message.
    #[serde(with = "value")]
    pub retention: Duration,
}

#[doc(hidden)]
impl CellConfig {
    /// Whether it names a cell, a broker or topics.
    pub fn is_set(&self) -> bool {
        self.number > 0
            || self.founders > 1
            || !self.connection.url.is_empty()
            || !self.topics.is_empty()
    }

    /// The cell; `None` if its numbers are not set or invalid.
    pub fn cell(&self) -> Option<Cell> {
        let cell = Cell {
            number: self.number,
            n_founders: self.founders,
            n_partitions: self.partitions,
            partitioner: Partitioner::of_url(&self.connection.url),
        };
        cell.is_valid().then_some(cell)
    }
}

/// Copies events between a topic and another broker.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[doc(hidden)]
pub struct BridgeConfig {
    #[serde(flatten)]
    pub connection: ConnectionConfig,
    /// Where events are read from. Empty if the bridge writes.
    pub read: String,
    /// Where events are written to. Empty if the bridge reads.
    pub write: String,
    /// The topic in tidings.
    pub topic: String,
    /// Event type of messages that name no type.
    pub r#type: String,
    /// Whether the messages are a stream processor's results, whose inherited attributes are ignored.
    #[serde(with = "value")]
    pub derived: bool,
    /// Name of the consumer at the broker; empty: made from the name of the bridge.
    pub group: String,
    /// Whether missing streams, topics or queues are created at the broker.
    #[serde(with = "value")]
    pub create: bool,
    /// Replicas of the streams or topics that it creates; 0: three in a cluster of NATS, and the default of Kafka.
    #[serde(with = "value")]
    pub replicas: u16,
    /// Subjects of the NATS stream that a reading bridge creates; empty: `READ.>`.
    #[serde(with = "value")]
    pub subjects: Vec<String>,
    /// Whether NATS stores a batch of events completely or not at all.
    #[serde(with = "value")]
    pub atomic: bool,
    /// What `write` names at RabbitMQ.
    #[serde(with = "value")]
    pub write_to: Destination,
    /// The routing key at RabbitMQ, with `{type}` and `{key}` for those of the event; empty: the one with which the
    /// event came, or else its key.
    pub routing_key: String,
    /// Whether an event that no queue of RabbitMQ is bound to counts as done.
    #[serde(with = "value")]
    pub skip_unroutable: bool,
    /// What the queue of a reading bridge is bound to, each as `PATTERN in EXCHANGE`.
    #[serde(with = "value")]
    pub bindings: Vec<String>,
    #[serde(with = "value")]
    pub format: MessageFormat,
    /// Where a message has the type of its event; `None`: where its format has it.
    #[serde(with = "value")]
    pub type_from: Option<Location>,
    /// The same for the id.
    #[serde(with = "value")]
    pub id_from: Option<Location>,
    /// The same for each field of the key.
    #[serde(with = "value")]
    pub key_from: Vec<Location>,
    /// The same for the payload.
    #[serde(with = "value")]
    pub payload_from: Option<Location>,
    /// An extra header, or a field of the envelope, in which a writing bridge sends the event type, without a final `.v1`.
    #[serde(with = "value")]
    pub type_to: Option<Location>,
    /// An extra header, or a field of the envelope, in which a writing bridge sends the event ID.
    #[serde(with = "value")]
    pub id_to: Option<Location>,
    /// The field in which a writing bridge sends the payload, inside an envelope; `None` for no envelope.
    #[serde(with = "value")]
    pub payload_to: Option<Location>,
    /// How the Kafka topic's keys are serialized, for reading and for writing.
    #[serde(with = "value")]
    pub key_format: KeyFormat,
    pub registry: RegistryConfig,
}

impl BridgeConfig {
    /// The parts of each binding. One that names only an exchange takes all its messages.
    pub fn exchanges_with_patterns(&self) -> impl Iterator<Item = (&str, &str)> {
        self.bindings.iter().map(|binding| match binding.rsplit_once(" in ") {
            Some((pattern, exchange)) => (exchange, pattern),
            None => (binding.as_str(), "#"),
        })
    }
}

/// The schema registry with which a bridge decodes records.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[doc(hidden)]
pub struct RegistryConfig {
    /// The base of Confluent's API; empty: the bridge does not decode.
    pub url: String,
    pub user: String,
    pub password: Secret,
    /// A file with that password, instead of `password`. It is read for each connection to the broker.
    #[serde(with = "value")]
    pub password_file: PathBuf,
    /// A bearer token, instead of a user.
    pub token: Secret,
    /// PEM file with the authorities that the registry is checked against; empty: the system's authorities.
    #[serde(with = "value")]
    pub ca_file: PathBuf,
    #[serde(with = "value")]
    pub protobuf_indexes: ProtobufIndexes,
}

/// Publishes the rows that services insert into the outbox of a PostgreSQL database.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[doc(hidden)]
pub struct OutboxConfig {
    /// The URL of the database, as libpq reads it.
    pub url: Secret,
    /// A file with that URL, instead of `url`. It is read for each connection.
    #[serde(with = "value")]
    pub url_file: PathBuf,
    /// The topics that rows may name: names, or prefixes that end in `*`.
    #[serde(with = "value")]
    pub topics: Vec<String>,
    /// The credential whose permissions, quotas and rate apply to the rows; `None`: only `topics` limits them.
    #[serde(with = "value")]
    pub publish_as: Option<CredentialName>,
    /// The longest pause between two looks at an empty outbox.
    #[serde(with = "value")]
    pub poll_interval: Duration,
    /// How long published rows stay in the database.
    #[serde(with = "value")]
    pub retention: Duration,
    /// How long the rows of the inbox stay in the database; `None`: forever.
    #[serde(with = "value")]
    pub inbox_retention: Option<Duration>,
}

/// Sends events to a URL, as signed HTTP requests.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[doc(hidden)]
pub struct WebhookConfig {
    /// The receiver. Its user, path and query can hold credentials.
    pub url: Secret,
    /// The topics whose events are sent: names, or prefixes that end in `*`.
    #[serde(with = "value")]
    pub topics: Vec<String>,
    /// Only these events are sent, each as `TYPE` or `TYPE in TOPIC`; empty: all types.
    #[serde(with = "value")]
    pub types: Vec<String>,
    #[serde(with = "value")]
    pub start: WebhookStart,
    /// The secrets that sign each request, separated by commas or white space.
    pub secret: Secret,
    /// A file with these secrets, instead of `secret`. A change needs no restart.
    #[serde(with = "value")]
    pub secret_file: PathBuf,
    /// Timeout of one request.
    #[serde(with = "value")]
    pub timeout: Duration,
    /// About how long an event is retried before it becomes a dead letter; `None`: forever.
    #[serde(with = "value")]
    pub retry_for: Option<Duration>,
    /// Requests that all nodes together have open at a time.
    #[serde(with = "value")]
    pub concurrency: u16,
    /// Requests that all nodes together start in a second; 0: no limit.
    #[serde(with = "value")]
    pub rate: u16,
    /// PEM file with the authorities that the receiver is checked against; empty: the system's authorities.
    #[serde(with = "value")]
    pub ca_file: PathBuf,
    /// Further headers of each request.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub headers: BTreeMap<String, Secret>,
}

impl WebhookConfig {
    /// Each entry of `types`: its type, and the topic or pattern to which it is limited.
    pub fn types_with_topics(&self) -> impl Iterator<Item = (&str, Option<&str>)> {
        self.types.iter().map(|entry| match entry.split_once(" in ") {
            Some((kind, topic)) => (kind, Some(topic)),
            None => (entry.as_str(), None),
        })
    }
}

/// The first event that a new webhook sends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[doc(hidden)]
pub enum WebhookStart {
    /// The next event that is published.
    Now,
    /// The earliest retained event.
    Earliest,
}

impl SettingValue for WebhookStart {
    fn parse(text: &str) -> Result<Self, String> {
        match text {
            "now" => Ok(Self::Now),
            "earliest" => Ok(Self::Earliest),
            _ => Err(format!("{text:?} is not one of now, earliest")),
        }
    }

    fn show(&self) -> impl Serialize {
        format!("{self:?}").to_lowercase()
    }
}

#[doc(hidden)]
impl Config {
    /// The kind and the name of each table that a node runs as a bridge, such as `("webhook", "crm")`.
    pub fn bridge_tables(&self) -> impl Iterator<Item = (&'static str, &str)> {
        let bridges = self.bridges.keys().map(|name| ("bridge", name.as_str()));
        let outboxes = self.outboxes.keys().map(|name| ("outbox", name.as_str()));
        let webhooks = self.webhooks.keys().map(|name| ("webhook", name.as_str()));
        bridges.chain(outboxes).chain(webhooks)
    }

    /// Removes all bridges, outboxes and webhooks, for a node that must not touch other systems.
    pub fn clear_bridge_tables(&mut self) {
        self.bridges.clear();
        self.outboxes.clear();
        self.webhooks.clear();
    }

    /// Whether this process is a service instance.
    pub const fn is_instance(&self) -> bool {
        !self.connect.is_empty()
    }

    /// The entries of `connect`.
    pub fn connect_addresses(&self) -> Vec<String> {
        self.connect.split(',').map(|address| address.trim().to_owned()).collect()
    }

    /// Socket address of the HTTP API.
    pub fn http_address(&self) -> SocketAddr {
        SocketAddr::new(self.http.address, self.http.port)
    }

    /// Name of the node, such as `n1`.
    pub fn node_name(&self) -> String {
        self.node.id.to_string()
    }

    /// URLs for client commands, without a trailing slash: the URLs in `client.server`, or this
    /// node and then the other nodes of its cluster.
    pub fn server_urls(&self) -> Vec<String> {
        if !self.client.server.is_empty() {
            let urls = self.client.server.split(',');
            return urls.map(|url| url.trim().trim_end_matches('/').to_owned()).collect();
        }
        let address = match self.http.address {
            address if address.is_unspecified() => IpAddr::V4(Ipv4Addr::LOCALHOST),
            address => address,
        };
        let scheme = if self.http.has_tls() { "https" } else { "http" };
        let own = format!("{scheme}://{}", SocketAddr::new(address, self.http.port));
        let others = self.cluster.nodes.iter().filter(|(id, _)| **id != self.node.id);
        let others = others.filter_map(|(_, address)| {
            let (host, cluster_port) = split_address(address)?;
            Some(format!("{scheme}://{host}:{}", http_port(cluster_port)))
        });
        std::iter::once(own).chain(others).collect()
    }

    /// The HTTP origins of the configured nodes, including this one, such as `http://10.0.0.1:7270`. Empty for a lone
    /// node, and if `http.port` is not the default, because the other nodes' ports are then unknown.
    pub fn node_origins(&self) -> Vec<String> {
        let Some(own) = self.cluster.own_address(self.node.id) else { return Vec::new() };
        if split_address(own).is_none_or(|(_, port)| http_port(port) != self.http.port) {
            return Vec::new();
        }
        let scheme = if self.http.has_tls() { "https" } else { "http" };
        let others = self.cluster.nodes.values().map(String::as_str).filter(|other| *other != own);
        let addresses = std::iter::once(own).chain(others).filter_map(split_address);
        addresses.map(|(host, port)| format!("{scheme}://{host}:{}", http_port(port))).collect()
    }

    /// Token for client commands.
    pub const fn client_token(&self) -> &Secret {
        if self.client.token.is_empty() { &self.http.token } else { &self.client.token }
    }
}

impl Default for NodeConfig {
    fn default() -> Self {
        let data_dir = PathBuf::from(".tidings");
        Self {
            id: NodeId::new(1),
            data_dir,
            drain_timeout: DRAIN_TIMEOUT,
            scrub_interval: SCRUB_INTERVAL_DEFAULT,
            memory: 0,
            store_memory: 0,
        }
    }
}

impl Default for HttpConfig {
    fn default() -> Self {
        let address = IpAddr::V4(Ipv4Addr::LOCALHOST);
        Self {
            address,
            port: HTTP_PORT_DEFAULT,
            token: Secret::default(),
            tls_cert: PathBuf::new(),
            tls_key: PathBuf::new(),
            routes_listen: None,
        }
    }
}

impl Default for BrokerConfig {
    fn default() -> Self {
        Self {
            connection: ConnectionConfig::default(),
            topics: BTreeMap::new(),
            partitions: 12,
            replicas: 0,
        }
    }
}

impl Default for CellConfig {
    fn default() -> Self {
        Self {
            number: 0,
            founders: 1,
            connection: ConnectionConfig::default(),
            name: "tidings".to_owned(),
            topics: BTreeMap::new(),
            partitions: 24,
            replicas: 0,
            retention: 7 * DAY,
        }
    }
}

impl Default for OutboxConfig {
    fn default() -> Self {
        Self {
            url: Secret::default(),
            url_file: PathBuf::new(),
            topics: vec!["*".to_owned()],
            publish_as: None,
            poll_interval: Duration::from_millis(50),
            retention: 7 * DAY,
            inbox_retention: None,
        }
    }
}

impl Default for WebhookConfig {
    fn default() -> Self {
        Self {
            url: Secret::default(),
            topics: Vec::new(),
            types: Vec::new(),
            start: WebhookStart::Now,
            secret: Secret::default(),
            secret_file: PathBuf::new(),
            timeout: Duration::from_secs(15),
            retry_for: Some(3 * DAY),
            concurrency: 8,
            rate: 0,
            ca_file: PathBuf::new(),
            headers: BTreeMap::new(),
        }
    }
}

impl Default for RetentionConfig {
    fn default() -> Self {
        Self {
            age: 7 * DAY,
            bytes: 0,
            archive_after: Duration::from_secs(3_600),
            wipe_within: WIPE_WITHIN,
            step_history: STEP_HISTORY,
        }
    }
}

impl Default for LogConfig {
    fn default() -> Self {
        Self { level: "info".to_owned(), format: LogFormat::Text, handlers: PathBuf::new() }
    }
}

impl Default for ClientConfig {
    fn default() -> Self {
        Self {
            server: String::new(),
            token: Secret::default(),
            ca_file: PathBuf::new(),
            timeout: Duration::from_secs(10),
            transport: ClientTransport::Auto,
        }
    }
}

/// A value that is never printed: not by `Debug`, `config show` or an error.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Secret(String);

impl Secret {
    pub fn new(value: impl Into<String>) -> Self {
        Self(value.into())
    }

    /// Reads a file with a secret of one line. The error quotes none of it.
    #[doc(hidden)]
    pub fn read(file: &std::path::Path) -> Result<Self, String> {
        let secret = Self::read_lines(file)?;
        if secret.0.contains('\n') {
            return Err("it must contain only one line, with the secret".to_owned());
        }
        Ok(secret)
    }

    /// Reads a file whose secret may span lines, such as a PEM key, without its outer line breaks.
    #[doc(hidden)]
    pub fn read_lines(file: &std::path::Path) -> Result<Self, String> {
        let text = crate::text_file::read(file).map_err(|error| error.to_string())?;
        let text = text.trim_start_matches(['\r', '\n']).trim_end();
        if text.is_empty() {
            return Err("it is empty, but must contain a secret".to_owned());
        }
        Ok(Self::new(text))
    }

    /// The secret itself. Do not print it.
    pub fn expose(&self) -> &str {
        &self.0
    }

    pub const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.is_empty() { "(not set)" } else { "(set)" })
    }
}
