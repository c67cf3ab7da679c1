//! Writes configuration files: `reference.toml`, and the settings of a running program.

use toml::de::{DeTable, DeValue};

use crate::config::Config;

/// Each key with its description, variable and default, as a configuration file.
pub const REFERENCE: &str = include_str!("../reference.toml");

/// Content of a file with all settings of this configuration, secrets included.
pub fn file_of(config: &Config) -> String {
    toml::to_string(config).expect("settings are texts, small numbers and booleans")
}

/// The keys of [`file_of`] in their order, each with its value as it is written there.
pub(crate) fn entries_of(config: &Config) -> Vec<(String, String)> {
    let text = file_of(config);
    let root = DeTable::parse(&text).expect("it was just written").into_inner();
    let mut tables = vec![(String::new(), &root)];
    let mut entries = Vec::new();
    while let Some((prefix, table)) = tables.pop() {
        for (name, value) in table {
            let key = format!("{prefix}{}", name.get_ref());
            match value.get_ref() {
                DeValue::Table(inner) => tables.push((key + ".", inner)),
                _ => entries.push((key, value.span())),
            }
        }
    }
    entries.sort_by_key(|(_, span)| span.start);
    entries.into_iter().map(|(key, span)| (key, text[span].to_owned())).collect()
}
