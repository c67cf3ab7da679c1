//! Finds the setting that a name in a file or a variable stands for.

use std::collections::BTreeMap;

use crate::bridge::BRIDGE_KEYS;
use crate::config::{BridgeConfig, Config, Secret};
use crate::key::{KEYS, Key, find, variable};

/// Table with one table for each bridge.
pub(crate) const BRIDGES: &str = "bridge";

/// Table of a bridge, with names that only the client for its broker knows.
pub(crate) const OPTIONS: &str = "options";

/// The same table of the broker that stores topics.
pub(crate) const BROKER_OPTIONS: &str = "broker.options";

/// A setting of the node, or of one bridge.
#[derive(Clone, Debug)]
pub(crate) enum Setting {
    Node(&'static Key),
    Bridge(String, &'static Key<BridgeConfig>),
    /// An entry in the bridge's table of options.
    Option(String, String),
    BrokerOption(String),
}

impl Setting {
    /// Finds a setting by its name in a file: `http.port` or `bridge.orders-in.url`.
    pub(crate) fn named(name: &str) -> Option<Self> {
        if let Some(key) = find(name) {
            return Some(Self::Node(key));
        }
        let option = name.strip_prefix(BROKER_OPTIONS).and_then(|it| it.strip_prefix('.'));
        if let Some(option) = option {
            return Some(Self::BrokerOption(option.to_owned()));
        }
        let (table, rest) = name.split_once('.')?;
        let (bridge, name) = rest.split_once('.').filter(|_| table == BRIDGES)?;
        if let Some((OPTIONS, option)) = name.split_once('.') {
            return Some(Self::Option(bridge.to_owned(), option.to_owned()));
        }
        let key = BRIDGE_KEYS.iter().find(|key| key.name == name)?;
        Some(Self::Bridge(bridge.to_owned(), key))
    }

    /// Finds a setting by its environment variable: `TIDINGS_BRIDGE__ORDERS_IN__URL`.
    pub(crate) fn of_variable(name: &str) -> Option<Self> {
        if let Some(key) = KEYS.iter().find(|key| variable(key.name) == name) {
            return Some(Self::Node(key));
        }
        let option =
            name.strip_prefix(&variable(BROKER_OPTIONS)).and_then(|it| it.strip_prefix("__"));
        if let Some(option) = option {
            return Some(Self::BrokerOption(option.to_lowercase().replace("__", ".")));
        }
        let (bridge, key) =
            name.strip_prefix(&variable(BRIDGES))?.strip_prefix("__")?.split_once("__")?;
        let bridge = bridge.to_lowercase().replace('_', "-");
        let key = key.to_lowercase().replace("__", ".");
        let setting = Self::named(&format!("{BRIDGES}.{bridge}.{key}"))?;
        (variable(&setting.name()) == name).then_some(setting)
    }

    pub(crate) fn name(&self) -> String {
        match self {
            Self::Node(key) => key.name.to_owned(),
            Self::Bridge(bridge, key) => format!("{BRIDGES}.{bridge}.{}", key.name),
            Self::Option(bridge, option) => format!("{BRIDGES}.{bridge}.{OPTIONS}.{option}"),
            Self::BrokerOption(option) => format!("{BROKER_OPTIONS}.{option}"),
        }
    }

    pub(crate) fn set(&self, config: &mut Config, text: &str) -> Result<(), String> {
        match self {
            Self::Node(key) => (key.set)(config, text),
            Self::Bridge(bridge, key) => {
                (key.set)(config.bridges.entry(bridge.clone()).or_default(), text)
            }
            Self::Option(bridge, option) => {
                let bridge = config.bridges.entry(bridge.clone()).or_default();
                bridge.options.insert(option.clone(), Secret::new(text));
                Ok(())
            }
            Self::BrokerOption(option) => {
                config.broker.options.insert(option.clone(), Secret::new(text));
                Ok(())
            }
        }
    }

    /// The value as in a file, with secrets hidden.
    pub(crate) fn show(&self, config: &Config) -> String {
        match self {
            Self::Node(key) => key.show(config),
            Self::Bridge(bridge, key) => {
                key.show(config.bridges.get(bridge).unwrap_or(&BridgeConfig::default()))
            }
            Self::Option(bridge, option) => {
                show_option(config.bridges.get(bridge).map(|it| &it.options), option)
            }
            Self::BrokerOption(option) => show_option(Some(&config.broker.options), option),
        }
    }

    /// All settings of this configuration.
    pub(crate) fn all(config: &Config) -> impl Iterator<Item = Self> {
        let of_bridge = |(name, bridge): (&String, &BridgeConfig)| {
            let keys = BRIDGE_KEYS.iter().map(|key| Self::Bridge(name.clone(), key));
            let options = bridge.options.keys();
            keys.chain(options.map(|it| Self::Option(name.clone(), it.clone()))).collect::<Vec<_>>()
        };
        let of_broker = config.broker.options.keys().cloned().map(Self::BrokerOption);
        let of_bridges = config.bridges.iter().flat_map(of_bridge);
        KEYS.iter().map(Self::Node).chain(of_broker).chain(of_bridges)
    }
}

fn show_option(options: Option<&BTreeMap<String, Secret>>, name: &str) -> String {
    let is_set = options.is_some_and(|options| options.contains_key(name));
    if is_set { "(set)".to_owned() } else { "\"\"".to_owned() }
}
