//! Rules for the two tables that have topics at a broker: `[broker]` and `[cell]`.

use std::collections::BTreeMap;

use tidings_types::cell::CELLS_MAX;
use tidings_types::name::TopicName;

use crate::config::{BrokerConfig, CellConfig, Config, ConnectionConfig};
use crate::file::entries_of;
use crate::key::default_of;
use crate::url::check_no_secret;
use crate::validate_bridges::{Check, check_replicas};

const PARTITIONS_MAX: u16 = 256;

/// The violated rules of both tables, each with the key to change.
///
/// A client may lack the broker and the numbers of a cell, because `tidings up` can give them to its nodes.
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
    }
    wrong
}

/// The settings in the table that is not in use, each with the reason. Nothing would read them.
fn ignored_settings(config: &Config, unused: &str, used: &str) -> Vec<(String, String)> {
    let mut wrong = Vec::new();
    for (key, value) in entries_of(config) {
        let Some((table, name)) = key.split_once('.') else { continue };
        if table == unused && default_of(&key) != Some(value.as_str()) {
            let reason = format!("has no effect beside [{used}]: set {used}.{name} instead");
            wrong.push((key, reason));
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
    let &CellConfig { number, count, partitions, .. } = cell;
    if number == 0 && count == 0 {
        let reason =
            "must be set with cell.count: number = 2 and count = 4 mean the second of four cells";
        check("number", is_client, reason.to_owned());
    } else if (1..=CELLS_MAX.min(partitions)).contains(&count) {
        let reason = format!("{number} is not within 1 to {count} (cell.count)");
        check("number", (1..=count).contains(&number), reason);
    } else {
        let reason = format!(
            "{count} is not a possible number of cells: there can be 1 to {CELLS_MAX}, and each needs one of the \
             {partitions} partitions (cell.partitions)"
        );
        check("count", false, reason);
    }
    if cell.connection.url.is_empty() {
        let reason = "must name the broker between the cells, such as nats://10.0.0.9:4222";
        return check("url", is_client, reason.to_owned());
    }
    validate_connection(&cell.connection, cell.replicas, check);
    validate_topics(&cell.topics, partitions, check);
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
