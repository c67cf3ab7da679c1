//! The names of settings: keys such as `http.port`, and variables such as `TIDINGS_HTTP__PORT`.
//!
//! The keys are the fields of [`Config`]. Users choose the names of bridges, outboxes and webhooks, as in
//! `bridge.orders-in.url`, and of options and headers, as in `broker.options.sasl.mechanism`.

use std::sync::LazyLock;

use crate::config::{BridgeConfig, Config, ConnectionConfig, OutboxConfig, Secret, WebhookConfig};
use crate::file::entries_of;

/// Prefix of all environment variables that are settings.
pub(crate) const VARIABLE_PREFIX: &str = "TIDINGS_";

/// Stands for a name that the user chooses.
const NAME: &str = "NAME";

/// The kinds of tables that users name, as in `[webhook.crm]`.
const NAMED_KINDS: [&str; 3] = ["bridge", "outbox", "webhook"];

/// All keys, each with its default as it is written in a file.
static DEFAULTS: LazyLock<Vec<(String, String)>> = LazyLock::new(|| {
    let options = || [(NAME.to_owned(), Secret::default())].into();
    let connection = ConnectionConfig { options: options(), ..ConnectionConfig::default() };
    let bridge = BridgeConfig { connection: connection.clone(), ..BridgeConfig::default() };
    let webhook = WebhookConfig { headers: options(), ..WebhookConfig::default() };
    let mut config = Config::default();
    config.broker.connection = connection.clone();
    config.cell.connection = connection;
    config.bridges.insert(NAME.to_owned(), bridge);
    config.outboxes.insert(NAME.to_owned(), OutboxConfig::default());
    config.webhooks.insert(NAME.to_owned(), webhook);
    entries_of(&config)
});

/// The environment variable of a setting: `TIDINGS_HTTP__PORT` for `http.port`.
///
/// # Panics
/// If the key does not exist.
pub fn variable(key: &str) -> String {
    assert!(is_setting(key), "{key} is not a setting");
    spell_as_variable(key)
}

/// The key that a variable sets, or else the most similar variable that exists.
pub(crate) fn key_of_variable(name: &str) -> Result<String, String> {
    let key = name.strip_prefix(VARIABLE_PREFIX).unwrap_or(name).to_lowercase().replace("__", ".");
    // The names of tables and of headers have hyphens, which a variable cannot have.
    let key = match named_table(&key) {
        Some(("webhook", _)) if is_option(&key) => key.replace('_', "-"),
        Some((_, table)) => key.replacen(table, &table.replace('_', "-"), 1),
        None => key,
    };
    if is_setting(&key) && spell_as_variable(&key) == name {
        return Ok(key);
    }
    Err(nearest(name, keys_like(&key).map(|key| spell_as_variable(&key))))
}

/// The most similar key that exists.
pub(crate) fn nearest_key(key: &str) -> String {
    nearest(key, keys_like(key))
}

/// The tables that contain a key, and then its name. The name of an option can contain dots.
pub(crate) fn path(key: &str) -> Vec<&str> {
    key.splitn(if named_table(key).is_some() { 4 } else { 3 }, '.').collect()
}

/// The default as it is written in a file; `None` if the key does not exist.
pub(crate) fn default_of(key: &str) -> Option<&'static str> {
    let path = path(key);
    let is_it = |(known, _): &&(String, String)| {
        let known: Vec<_> = known.split('.').collect();
        let is_same = |(known, given): (&&str, &&str)| known == given || *known == NAME;
        known.len() == path.len() && known.iter().zip(&path).all(is_same)
    };
    DEFAULTS.iter().find(is_it).map(|(_, default)| default.as_str())
}

pub(crate) fn is_setting(key: &str) -> bool {
    default_of(key).is_some()
}

/// Whether a table of this name can have settings. The dots in the name of an option make tables,
/// too, unless the name is in quotes.
pub(crate) fn is_table(name: &str) -> bool {
    let prefix = format!("{name}.");
    is_option(name) || keys_like(name).any(|key| key.starts_with(&prefix))
}

/// Whether the value is a [`Secret`].
pub(crate) fn is_secret(key: &str) -> bool {
    match *path(key) {
        [.., "credential" | "token" | "password" | "secret"] | ["outbox" | "webhook", _, "url"] => {
            true
        }
        _ => is_option(key),
    }
}

/// Whether the value is a secret that protects something, or names the file of one.
pub(crate) fn is_credential(key: &str) -> bool {
    matches!(
        *path(key),
        [.., "credential" | "token" | "password" | "secret"]
            | [.., "credential_file" | "credentials_file" | "password_file" | "secret_file"]
    )
}

fn is_option(key: &str) -> bool {
    matches!(
        *path(key),
        ["broker" | "cell", "options", _]
            | ["bridge", _, "options", _]
            | ["webhook", _, "headers", _]
    )
}

/// The kind and the name of the key's table, if users name it.
fn named_table(key: &str) -> Option<(&str, &str)> {
    let mut parts = key.split('.');
    parts.next().filter(|kind| NAMED_KINDS.contains(kind)).zip(parts.next())
}

/// All keys. If `key` belongs to a named table, the keys of that kind of table have its name.
fn keys_like(key: &str) -> impl Iterator<Item = String> {
    let table = named_table(key);
    DEFAULTS.iter().map(move |(known, _)| match table {
        Some((kind, name)) if known.starts_with(kind) => known.replacen(NAME, name, 1),
        _ => known.clone(),
    })
}

fn spell_as_variable(key: &str) -> String {
    format!("{VARIABLE_PREFIX}{}", key.replace('.', "__").replace('-', "_").to_uppercase())
}

/// A name that begins like `name`, or else the name with the smallest edit distance.
fn nearest(name: &str, names: impl Iterator<Item = String>) -> String {
    let distance =
        |other: &String| (!other.starts_with(name), strsim::damerau_levenshtein(name, other));
    names.min_by_key(distance).expect("there is at least one key")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::file::REFERENCE;

    /// `reference.toml` is written by hand, and must match the code.
    #[test]
    fn reference_file_lists_every_key_with_its_variable_and_default() {
        for (key, default) in DEFAULTS.iter().filter(|(key, _)| !is_option(key)) {
            let name = path(key).pop().unwrap();
            let (comment, example) = match named_table(key) {
                Some(("bridge", _)) => ("# ", "orders-in"),
                Some(("outbox", _)) => ("# ", "catalog"),
                Some(_) => ("# ", "crm"),
                None => ("", ""),
            };
            let variable = variable(&key.replace(NAME, example));
            let lines = format!("\n# {variable}\n{comment}{name} = {default}\n");
            assert!(REFERENCE.contains(&lines), "reference.toml lacks:{lines}");
        }
    }

    /// A new field of the type `Secret` must not be printed because its name is unusual.
    #[test]
    fn every_secret_is_known_by_its_key() {
        let secret_fields = include_str!("config.rs").lines().filter(|line| {
            line.starts_with("    pub ")
                && (line.ends_with(" Secret,") || line.ends_with(" Secret>,"))
        });
        // Three tables have the fields of one connection.
        let is_repeated = |key: &str| key.starts_with("broker.") || key.starts_with("cell.");
        let secret_keys = DEFAULTS.iter().filter(|(key, _)| is_secret(key) && !is_repeated(key));
        assert_eq!(secret_fields.count(), secret_keys.count());
    }
}
