//! Topics.

use serde::{Deserialize, Serialize};

/// A topic.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct TopicInfo {
    pub name: String,
    /// The first retained offset.
    pub start: u64,
    /// The offset of the next event.
    pub end: u64,
    /// Address of the broker that stores the topic. Then the topic has no offsets here.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub broker: Option<String>,
    /// How retention treats events that a group has not settled: `keep` or `drop`.
    #[serde(default)]
    pub overrun: String,
    /// Groups that subscribe to the topic.
    pub groups: Vec<String>,
    /// Services that have published to the topic since their nodes started, and `http` for clients
    /// of the HTTP API.
    #[serde(default)]
    pub publishers: Vec<String>,
    /// Over about 10 s.
    #[serde(default)]
    pub published_per_second: f64,
}
