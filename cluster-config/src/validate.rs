//! Rules between settings, whatever their origin.

use std::time::Duration;

use tidings_types::limits::{
    DRAIN_TIMEOUT_MAX, EVENT_BYTES_MAX, SEGMENT_BYTES, STORE_MEMORY_BYTES_MIN, TOKEN_BYTES_MIN,
};
use tidings_types::memory_scale::MEMORY_BUDGET_BYTES_MIN;

use crate::config::{Config, HttpConfig, NodeConfig, Secret};
use crate::nodes::split_address;
use crate::quantity::{show_duration, show_size};
use crate::url::quoted_url;

const TIMEOUT_MIN: Duration = Duration::from_millis(10);
const RETENTION_AGE_MIN: Duration = Duration::from_secs(60);
const ARCHIVE_AFTER_MIN: Duration = Duration::from_secs(1);
/// The smallest pool of memory for delivery. A group caches waiting events in an eighth of the pool, and the largest
/// event must fit there.
const DELIVERY_BYTES_MIN: u64 = 8 * EVENT_BYTES_MAX as u64;
/// The smallest limit on retained bytes. The log is purged in steps of about a segment, so a smaller limit would save
/// no space.
const RETENTION_BYTES_MIN: u64 = SEGMENT_BYTES;
const MEMORY_MIN: u64 = MEMORY_BUDGET_BYTES_MIN as u64;
const STORE_MEMORY_MIN: u64 = STORE_MEMORY_BYTES_MIN as u64;
const SCRUB_INTERVAL_MIN: Duration = Duration::from_secs(1);

/// All violated rules, each with the key to change.
pub(crate) fn validate(config: &Config) -> Vec<(&'static str, String)> {
    let mut wrong = Vec::new();
    let mut check = |key, holds: bool, reason: String| {
        if !holds {
            wrong.push((key, reason));
        }
    };
    let too_short =
        |time, min| format!("{} is less than {}", show_duration(time), show_duration(min));
    let too_small = |size, min| format!("{} is less than {}", show_size(size), show_size(min));
    let NodeConfig { data_dir, drain_timeout, .. } = &config.node;
    check(
        "node.data_dir",
        config.is_instance() || !data_dir.as_os_str().is_empty(),
        "a path is required".to_owned(),
    );
    check(
        "node.drain_timeout",
        *drain_timeout <= DRAIN_TIMEOUT_MAX,
        format!("{} exceeds {}", show_duration(*drain_timeout), show_duration(DRAIN_TIMEOUT_MAX)),
    );
    let http = &config.http;
    for (key, token) in [("http.token", &http.token), ("client.token", &config.client.token)] {
        let wanted = format!("needs at least {TOKEN_BYTES_MIN} visible ASCII characters");
        check(key, is_token(token), wanted);
    }
    // An error about that file would print its name.
    check(
        "credential_file",
        !config.credential_file.to_string_lossy().starts_with("tidings:"),
        "is a secret, not a path; set credential instead".to_owned(),
    );
    check(
        "delivery.bytes",
        config.delivery.bytes == 0 || config.delivery.bytes >= DELIVERY_BYTES_MIN,
        too_small(config.delivery.bytes, DELIVERY_BYTES_MIN),
    );
    check(
        "node.scrub_interval",
        config.node.scrub_interval >= SCRUB_INTERVAL_MIN,
        too_short(config.node.scrub_interval, SCRUB_INTERVAL_MIN),
    );
    check(
        "node.memory",
        config.node.memory == 0 || config.node.memory >= MEMORY_MIN,
        too_small(config.node.memory, MEMORY_MIN),
    );
    check(
        "node.store_memory",
        config.node.store_memory == 0 || config.node.store_memory >= STORE_MEMORY_MIN,
        too_small(config.node.store_memory, STORE_MEMORY_MIN),
    );
    check(
        "node.store_memory",
        config.node.memory == 0 || config.node.store_memory < config.node.memory,
        "must be less than node.memory, which includes it".to_owned(),
    );
    let retention = &config.retention;
    check(
        "retention.age",
        retention.age >= RETENTION_AGE_MIN,
        too_short(retention.age, RETENTION_AGE_MIN),
    );
    check(
        "retention.archive_after",
        retention.archive_after >= ARCHIVE_AFTER_MIN,
        too_short(retention.archive_after, ARCHIVE_AFTER_MIN),
    );
    check(
        "retention.bytes",
        retention.bytes == 0 || retention.bytes >= RETENTION_BYTES_MIN,
        too_small(retention.bytes, RETENTION_BYTES_MIN) + ", one segment",
    );
    check(
        "log.level",
        !config.log.level.trim().is_empty(),
        "needs a level such as info, or off".to_owned(),
    );
    let servers = config.client.server.as_str();
    let wrong_server = servers.split(',').map(str::trim).find(|server| !is_server(server));
    check(
        "client.server",
        servers.is_empty() || wrong_server.is_none(),
        format!(
            "{} is not a URL such as http://host:port",
            quoted_url(wrong_server.unwrap_or_default())
        ),
    );
    check(
        "client.timeout",
        config.client.timeout >= TIMEOUT_MIN,
        too_short(config.client.timeout, TIMEOUT_MIN),
    );
    validate_tls(http, &mut check);
    wrong
}

fn validate_tls(http: &HttpConfig, check: &mut impl FnMut(&'static str, bool, String)) {
    let has_key = !http.tls_key.as_os_str().is_empty();
    check("http.tls_key", has_key || !http.has_tls(), "is required with http.tls_cert".to_owned());
    check("http.tls_cert", http.has_tls() || !has_key, "is required with http.tls_key".to_owned());
}

/// The rule for a process that serves HTTP. Client commands often run with a server's settings, as in its image.
pub(crate) fn validate_server(config: &Config) -> Option<(&'static str, String)> {
    let http = &config.http;
    // An instance has no API that a token would protect.
    if http.address.is_loopback() || !http.token.is_empty() || config.is_instance() {
        return None;
    }
    let reason =
        format!("{} is reachable from other machines, so http.token must be set", http.address);
    Some(("http.address", reason))
}

/// The rules for a process that is an instance, or has the settings of one.
pub(crate) fn validate_instance(config: &Config) -> Vec<(&'static str, String)> {
    let has_value = !config.credential.is_empty();
    let has_file = !config.credential_file.as_os_str().is_empty();
    if !config.is_instance() {
        // Otherwise a deployment that has lost one variable would silently start a bus of its own.
        let reason = "is needed with a credential; set TIDINGS_CONNECT, or neither to run a node";
        return (has_value || has_file)
            .then(|| ("connect", reason.to_owned()))
            .into_iter()
            .collect();
    }
    let addresses = config.connect_addresses();
    let invalid = addresses.iter().find(|address| split_address(address).is_none());
    let only_for_nodes =
        || "is only for nodes, and `connect` makes this process an instance".to_owned();
    let rules = [
        (
            invalid.is_some(),
            "connect",
            format!(
                "{} is not host:port, such as tidings:7272",
                quoted_url(invalid.map_or("", String::as_str))
            ),
        ),
        (
            !has_value && !has_file,
            "credential",
            "is required with `connect`; create one with `tidings credential create`".to_owned(),
        ),
        (
            has_value && has_file,
            "credential_file",
            "cannot be set together with `credential`".to_owned(),
        ),
        (!config.cluster.nodes.is_empty(), "cluster.nodes", only_for_nodes()),
        (config.instances.listen.is_some(), "instances.listen", only_for_nodes()),
        (config.broker.is_set(), "broker.url", only_for_nodes()),
        (config.cell.is_set(), "cell.url", only_for_nodes()),
        (
            config.bridge_tables().next().is_some(),
            "connect",
            "makes this process an instance, and bridges, outboxes and webhooks run only on nodes"
                .to_owned(),
        ),
    ];
    rules
        .into_iter()
        .filter(|(is_broken, ..)| *is_broken)
        .map(|(_, key, reason)| (key, reason))
        .collect()
}

/// The violated rules that only matter to a process that runs a node.
pub(crate) fn validate_node(config: &Config, is_id_set: bool) -> Vec<(&'static str, String)> {
    let node = config.node.id;
    let nodes = &config.cluster.nodes;
    if nodes.is_empty() {
        return Vec::new();
    }
    let mut wrong = Vec::new();
    if config.broker.is_set() {
        let reason = "processes that share a broker are no cluster: unset cluster.nodes, and start \
                      the program several times; or, for one of several cells, write [cell] in place of [broker]";
        wrong.push(("broker.url", reason.to_owned()));
    }
    let names: Vec<_> = nodes.keys().map(ToString::to_string).collect();
    let names = names.join(", ");
    let address = config.cluster.address.as_str();
    let is_named = nodes.contains_key(&node);
    if nodes.len() > 1 && !is_id_set {
        wrong.push(("node.id", format!("must be set to one of {names}, here or with --node")));
    } else if !is_named && address.is_empty() {
        let reason = format!(
            "{node} is not in cluster.nodes: {names}; if it joins them, set cluster.address, too"
        );
        wrong.push(("node.id", reason));
    }
    if !address.is_empty() && split_address(address).is_none() {
        let reason = format!("{address:?} is not an address such as 10.0.0.4:7271");
        wrong.push(("cluster.address", reason));
    }
    if is_named && nodes.len().is_multiple_of(2) {
        let n_nodes = nodes.len();
        let fewer = nodes.len() - 1;
        let reason =
            format!("{n_nodes} nodes tolerate no more failures than {fewer}: use an odd number");
        wrong.push(("cluster.nodes", reason));
    }
    if config.cluster.certs.as_os_str().is_empty() {
        let reason =
            "must be set with cluster.nodes; create certificates with `tidings node certs create`";
        wrong.push(("cluster.certs", reason.to_owned()));
    }
    let own_address = config.cluster.own_address(node);
    let own_host = own_address.and_then(split_address).map(|(host, _)| host);
    let is_http = |address: &str| {
        split_address(address)
            .is_some_and(|(host, port)| Some(host) == own_host && port == config.http.port)
    };
    if let Some((other, _)) = nodes.iter().find(|(_, address)| is_http(address)) {
        let reason = format!("{} is the port of {other} in cluster.nodes", config.http.port);
        wrong.push(("http.port", reason));
    }
    wrong
}

fn is_token(token: &Secret) -> bool {
    let token = token.expose();
    let is_long = token.len() >= TOKEN_BYTES_MIN;
    token.is_empty() || (is_long && token.bytes().all(|byte| byte.is_ascii_graphic()))
}

fn is_server(url: &str) -> bool {
    // Behind a reverse proxy, a path can follow the host.
    let rest = url.strip_prefix("http://").or_else(|| url.strip_prefix("https://"));
    rest.is_some_and(|rest| {
        !rest.is_empty() && !rest.starts_with('/') && !rest.contains(['?', '#', ' ', '@'])
    })
}
