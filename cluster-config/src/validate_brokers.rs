//! Rules for the two tables that have topics at a broker: `[broker]` and `[cell]`.

use std::collections::BTreeMap;
use std::time::Duration;

use tidings_types::cell::{CELLS_MAX, PARTITIONS_MAX};
use tidings_types::name::TopicName;

use crate::config::{BrokerConfig, CellConfig, Config, ConnectionConfig};
use crate::file::entries_of;
use crate::key::default_of;
use crate::url::check_no_secret;
use crate::validate_bridges::{Check, check_replicas};

const CELL_NAME_BYTES_MAX: usize = 64;
/// A message has to outlast a failover of the cell that reads it.
const CELL_RETENTION_MIN: Duration = Duration::from_secs(60);

/// The violated rules of both tables, each with the key to change.
///
/// A client may lack the broker and the number of a cell, because `tidings up` can give them to its nodes.
pub(crate) fn validate_brokers(config: &Config, is_client: bool) -> Vec<(String, String)> {
    let Config { broker, cell, .. } = config;
    let mut wrong = Vec::new();
    let table = if broker.is_set() { "broker" } else { "cell" };
    let check = &mut |key: &str, holds: bool, reason: String| {
        if !holds {
            wrong.push((format!("{table}.{key}"), reason));
        }
    };
    if broker.is_set() && cell.is_set() {
        let key = if broker.connection.url.is_empty() { "topics" } else { "url" };
        let reason = "[broker] and [cell] exclude each other: for a cell, move these settings to [cell] \
                      (TIDINGS_CELL__*); for topics that a broker stores, remove [cell]";
        check(key, false, reason.to_owned());
    } else if broker.is_set() {
        validate_broker(broker, check);
        wrong.extend(ignored_settings(config, "cell", "broker"));
    } else if cell.is_set() {
        validate_cell(cell, is_client, check);
        wrong.extend(ignored_settings(config, "broker", "cell"));
        wrong.extend(bridges_against_cell(config));
    }
    wrong
}

/// The settings in the table that is not in use, each with the reason. Nothing would read them.
fn ignored_settings(config: &Config, unused: &str, used: &str) -> Vec<(String, String)> {
    let mut wrong = Vec::new();
    for (key, value) in entries_of(config) {
        let Some((table, name)) = key.split_once('.') else { continue };
        if table == unused && default_of(&key) != Some(value.as_str()) {
            let reason = format!("has no effect together with [{used}]: set {used}.{name} instead");
            wrong.push((key, reason));
        }
    }
    wrong
}

/// The settings of bridges that a cell cannot have, each with the reason.
fn bridges_against_cell(config: &Config) -> Vec<(String, String)> {
    let cell = &config.cell;
    let mut wrong = Vec::new();
    for (name, bridge) in &config.bridges {
        if name == "cell" {
            let reason = "a cell has its own bridge named cell, so give this one another name";
            wrong.push(("bridge.cell.url".to_owned(), reason.to_owned()));
        }
        let is_same_broker = bridge.connection.url == cell.connection.url;
        if is_same_broker && cell.topics.get(&bridge.topic) == Some(&bridge.write) {
            let reason = format!(
                "{:?} is the ingress topic of this topic, so the cells would read their own events again; write to \
                 another name",
                bridge.write
            );
            wrong.push((format!("bridge.{name}.write"), reason));
        }
    }
    wrong
}

fn validate_broker(broker: &BrokerConfig, check: Check<'_>) {
    if broker.connection.url.is_empty() {
        return check("topics", false, "needs broker.url, too".to_owned());
    }
    validate_connection(&broker.connection, broker.replicas, check);
    validate_topics(&broker.topics, broker.partitions, check);
}

fn validate_cell(cell: &CellConfig, is_client: bool, check: Check<'_>) {
    let &CellConfig { number, founders, partitions, .. } = cell;
    let reason = "must be set: 1 for the first cell, and the next number for each further cell";
    check("number", number > 0 || is_client, reason.to_owned());
    check("number", number <= CELLS_MAX, format!("{number} is not within 1 to {CELLS_MAX}"));
    let reason = format!(
        "{founders} is not a possible number of founders: there can be 1 to {CELLS_MAX}, and each needs one of the \
         {partitions} partitions (cell.partitions)"
    );
    // Without partitions, the mistake is in their number.
    let founders_max = partitions.clamp(1, CELLS_MAX);
    check("founders", (1..=founders_max).contains(&founders), reason);
    let reason = "must be at least 1m, because a message has to outlast a failover of the cell that reads it";
    check("retention", cell.retention >= CELL_RETENTION_MIN, reason.to_owned());
    validate_cell_name(cell, check);
    if cell.connection.url.is_empty() {
        let reason = "must name the broker between the cells, such as nats://10.0.0.9:4222";
        return check("url", is_client, reason.to_owned());
    }
    validate_connection(&cell.connection, cell.replicas, check);
    validate_topics(&cell.topics, partitions, check);
}

fn validate_cell_name(cell: &CellConfig, check: Check<'_>) {
    let name = &cell.name;
    // Both brokers confuse dots with underscores in some names.
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-';
    let is_name = (1..=CELL_NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_allowed);
    let reason = format!("{name:?} is not 1 to {CELL_NAME_BYTES_MAX} letters, digits and hyphens");
    check("name", is_name, reason);
    for there in cell.topics.values() {
        let mut parts = there.split(['.', '_']);
        let is_channel = parts.next() == Some(name.as_str())
            && matches!(parts.next(), None | Some("packs" | "cell" | "moves"));
        let reason = format!(
            "{there:?} is a name that the cells use among themselves; choose another one, or another cell.name"
        );
        check("topics", !is_channel, reason);
    }
}

fn validate_connection(connection: &ConnectionConfig, n_replicas: u16, check: Check<'_>) {
    let scheme = connection.scheme();
    let reason = format!("{scheme:?} is not nats, tls or kafka: only these store topics");
    check("url", ["nats", "tls", "kafka"].contains(&scheme), reason);
    if let Err(reason) = check_no_secret(&connection.url) {
        check("url", false, reason);
    }
    let has_options = scheme == "kafka" || connection.options.is_empty();
    check("options", has_options, "only Kafka has options".to_owned());
    if let Err(reason) = check_replicas(scheme, n_replicas) {
        check("replicas", false, reason);
    }
}

fn validate_topics(topics: &BTreeMap<String, String>, n_partitions: u16, check: Check<'_>) {
    check("topics", !topics.is_empty(), "must name the topics at the broker".to_owned());
    for (topic, there) in topics {
        if let Err(error) = TopicName::new(topic) {
            check("topics", false, format!("{topic:?}: {error}"));
        }
        // Groups and partitions are appended to the name.
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
        let is_name = there.bytes().all(is_allowed) && !there.split('.').any(str::is_empty);
        check("topics", is_name, format!("{there:?} is not a name that brokers allow"));
    }
    let reason = format!("{n_partitions} is not within 1 to {PARTITIONS_MAX}");
    check("partitions", (1..=PARTITIONS_MAX).contains(&n_partitions), reason);
}
