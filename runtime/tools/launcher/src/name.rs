//! The names of the processes of a cluster on this machine: `n1` and `billing.2`.

use std::fmt;

use serde::{Serialize, Serializer};
use tidings_types::id::NodeId;
use tidings_types::name::CredentialName;

/// A node or an instance. In JSON it is one field: `"node":"n1"` or `"instance":"billing.2"`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ProcessName {
    Node(NodeId),
    Instance(InstanceName),
}

/// An instance of a project. The name outlasts a restart, unlike the id that the cluster assigns.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct InstanceName {
    pub service: CredentialName,
    /// The number of the instance, counted from 1.
    pub number: u16,
}

impl ProcessName {
    /// Whether a user means this process by `text`. The name of a service means all its instances.
    pub fn matches(&self, text: &str) -> bool {
        match self {
            Self::Node(id) => text.parse() == Ok(*id),
            Self::Instance(name) => name.service.as_str() == text || name.to_string() == text,
        }
    }
}

impl InstanceName {
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (service, number) = text.split_once('.')?;
        Some(Self { service: CredentialName::new(service).ok()?, number: number.parse().ok()? })
    }
}

impl fmt::Display for ProcessName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Node(id) => id.fmt(f),
            Self::Instance(name) => name.fmt(f),
        }
    }
}

impl fmt::Display for InstanceName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.service, self.number)
    }
}

impl Serialize for ProcessName {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let kind = if matches!(self, Self::Node(_)) { "node" } else { "instance" };
        serializer.collect_map([(kind, self.to_string())])
    }
}
