//! The text of each type of setting, for `#[serde(with = "value")]`.
//!
//! Variables and flags have only text, so every source gives its values as text. The conversions of
//! the `config` crate are too lenient for that: they would read `port = "no"` as port 0.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use tidings_types::id::NodeId;
use tidings_types::name::CredentialName;
use tidings_types::version::ClusterVersion;

use crate::nodes::{parse_nodes, show_nodes};
use crate::quantity::{parse_duration, parse_size, show_duration, show_size};

/// A type that a setting can have.
pub(crate) trait SettingValue: Sized {
    /// Parses the text of a setting. The error names the text and describes a valid one.
    fn parse(text: &str) -> Result<Self, String>;

    /// The value in a file, which `parse` reads back.
    fn show(&self) -> impl Serialize;
}

pub(crate) fn deserialize<'de, D: Deserializer<'de>, T: SettingValue>(
    deserializer: D,
) -> Result<T, D::Error> {
    T::parse(&String::deserialize(deserializer)?).map_err(D::Error::custom)
}

pub(crate) fn serialize<S: Serializer>(
    value: &impl SettingValue,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    value.show().serialize(serializer)
}

impl SettingValue for bool {
    fn parse(text: &str) -> Result<Self, String> {
        text.parse().map_err(|_| format!("{text:?} is neither true nor false"))
    }

    fn show(&self) -> impl Serialize {
        self
    }
}

impl SettingValue for u16 {
    fn parse(text: &str) -> Result<Self, String> {
        text.parse().map_err(|_| format!("{text:?} is not a whole number up to {}", Self::MAX))
    }

    fn show(&self) -> impl Serialize {
        self
    }
}

/// A size in bytes.
impl SettingValue for u64 {
    fn parse(text: &str) -> Result<Self, String> {
        parse_size(text)
    }

    fn show(&self) -> impl Serialize {
        show_size(*self)
    }
}

impl SettingValue for Duration {
    fn parse(text: &str) -> Result<Self, String> {
        parse_duration(text)
    }

    fn show(&self) -> impl Serialize {
        show_duration(*self)
    }
}

/// A duration, or `forever`.
impl SettingValue for Option<Duration> {
    fn parse(text: &str) -> Result<Self, String> {
        match text {
            "forever" => Ok(None),
            _ => parse_duration(text).map(Some).map_err(|why| format!("{why}; or write forever")),
        }
    }

    fn show(&self) -> impl Serialize {
        self.map_or_else(|| "forever".to_owned(), show_duration)
    }
}

/// A list: `users,orders.*`.
impl SettingValue for Vec<String> {
    fn parse(text: &str) -> Result<Self, String> {
        Ok(items(text).map(str::to_owned).collect())
    }

    fn show(&self) -> impl Serialize {
        self
    }
}

impl SettingValue for Option<CredentialName> {
    fn parse(text: &str) -> Result<Self, String> {
        if text.is_empty() {
            return Ok(None);
        }
        CredentialName::new(text).map(Some).map_err(|error| error.to_string())
    }

    fn show(&self) -> impl Serialize {
        self.as_ref().map_or("", CredentialName::as_str)
    }
}

impl SettingValue for PathBuf {
    fn parse(text: &str) -> Result<Self, String> {
        Ok(text.into())
    }

    fn show(&self) -> impl Serialize {
        self.to_string_lossy()
    }
}

impl SettingValue for NodeId {
    fn parse(text: &str) -> Result<Self, String> {
        text.parse()
    }

    fn show(&self) -> impl Serialize {
        self.get()
    }
}

impl SettingValue for IpAddr {
    fn parse(text: &str) -> Result<Self, String> {
        text.parse().map_err(|_| format!("{text:?} is not an IP address such as 127.0.0.1"))
    }

    fn show(&self) -> impl Serialize {
        self
    }
}

impl SettingValue for Option<ClusterVersion> {
    fn parse(text: &str) -> Result<Self, String> {
        let first = ClusterVersion::FIRST;
        match text.parse().map(ClusterVersion::new) {
            Ok(version) if version >= first => Ok(Some(version)),
            _ if text == "newest" => Ok(None),
            _ => Err(format!("{text:?} is neither a cluster version from {first} on, nor newest")),
        }
    }

    fn show(&self) -> impl Serialize {
        self.map_or_else(|| "newest".to_owned(), |version| version.to_string())
    }
}

/// A socket address. An empty text means no address.
impl SettingValue for Option<SocketAddr> {
    fn parse(text: &str) -> Result<Self, String> {
        let wrong = |_| format!("{text:?} is not an IP address with a port, such as 0.0.0.0:8080");
        (!text.is_empty()).then(|| text.parse().map_err(wrong)).transpose()
    }

    fn show(&self) -> impl Serialize {
        self.map(|address| address.to_string()).unwrap_or_default()
    }
}

/// Nodes with their addresses: `n1=10.0.0.1:7271,n2=10.0.0.2:7271`.
impl SettingValue for BTreeMap<NodeId, String> {
    fn parse(text: &str) -> Result<Self, String> {
        parse_nodes(text)
    }

    fn show(&self) -> impl Serialize {
        show_nodes(self)
    }
}

/// Topics with their names at a broker, where the names differ: `users,orders=ORDERS`.
impl SettingValue for BTreeMap<String, String> {
    fn parse(text: &str) -> Result<Self, String> {
        let names = items(text).map(|item| item.split_once('=').unwrap_or((item, item)));
        Ok(names.map(|(name, there)| (name.trim().to_owned(), there.trim().to_owned())).collect())
    }

    fn show(&self) -> impl Serialize {
        let show = |(name, there): (&String, &String)| {
            if name == there { name.clone() } else { format!("{name}={there}") }
        };
        self.iter().map(show).collect::<Vec<_>>().join(",")
    }
}

pub(crate) fn items(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').map(str::trim).filter(|item| !item.is_empty())
}
