//! Topics.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::fields::null_as_default;
use crate::open_enum::open_enum;
use crate::side_effects::SideEffectInfo;

/// A topic.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct TopicInfo {
    pub name: String,
    /// The first retained offset.
    pub start: u64,
    /// The offset of the next event.
    pub end: u64,
    /// The retained events. Compacted and erased events stop counting soon after their bytes are removed.
    pub events: u64,
    /// The disk space that the retained events use on one node, in the log and the archive. Retention limits apply to
    /// this size.
    pub bytes: u64,
    /// Uncompressed size of the retained events in bytes, including their IDs, types, keys and headers.
    pub uncompressed_bytes: u64,
    /// How long the topic keeps events.
    pub retention: RetentionInfo,
    /// Address of the broker that stores the topic. Such a topic has no offsets here.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub broker: Option<String>,
    pub overrun: OverrunPolicy,
    /// Services that subscribe to the topic.
    pub services: Vec<String>,
    /// The services and clients that have published to the topic since their nodes started. An HTTP client is listed by
    /// its credential's name, or else its program's. `http` stands for unnamed clients, and for additional clients once
    /// a node knows 32 publishers.
    pub publishers: Vec<String>,
    /// The rate of published events, over about 10 s.
    pub published_per_second: f64,
}

open_enum! {
    /// How a topic's retention treats events that a service has not settled.
    pub enum OverrunPolicy {
        Keep = "keep",
        Drop = "drop",
    }
}

/// The limits beyond which retention deletes a topic's oldest events.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RetentionInfo {
    /// The age limit: a duration such as `7d`, or `forever`.
    pub age: String,
    /// Whether `age` comes from the `retention.age` setting rather than the topic's own settings.
    pub is_default_age: bool,
    /// The topic's own limit in bytes.
    pub bytes: Option<u64>,
    /// The `retention.bytes` setting, if the topic shares that limit with other topics.
    pub shared_bytes: Option<u64>,
    /// Whether settled events are removed once their key has a newer event.
    pub compact: bool,
}

/// A topic with its new settings, and the events that those settings delete immediately.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct TopicChangeInfo {
    #[serde(flatten)]
    pub topic: TopicInfo,
    pub expired_events: u64,
    /// Their size in bytes.
    pub expired_bytes: u64,
    /// Everything else that the command discards.
    pub also_discards: Vec<SideEffectInfo>,
}

/// A topic to create.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct NewTopic {
    pub name: String,
}

/// A topic's new settings. Omitted settings are left unchanged.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct TopicSettings {
    /// The age limit: a duration such as `30d`, `forever` or `default`.
    pub age: Option<String>,
    /// The size limit: a size such as `10GiB`, or `default`.
    pub bytes: Option<String>,
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Overrun>))]
    pub overrun: Option<String>,
    /// Whether settled events are removed once their key has a newer event. Then only the topic's own `age` and
    /// `bytes` apply.
    pub compact: Option<bool>,
}

/// The `OverrunPolicy` that a request can choose.
#[derive(Clone, Debug, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum Overrun {
    Keep,
    Drop,
}

/// Corrupted events in one topic, as the `no_good_copy` problem lists them.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct LostEvents {
    /// At most 100 ranges, in ascending order.
    pub offsets: Vec<OffsetSpan>,
    /// Proceeds even though unresponsive nodes may have the events.
    #[serde(default, deserialize_with = "null_as_default")]
    pub force: bool,
    /// Validates the request without changing anything.
    #[serde(default, deserialize_with = "null_as_default")]
    pub dry_run: bool,
}

/// The offsets from `first` to `last`, inclusive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct OffsetSpan {
    pub first: u64,
    pub last: u64,
}

/// The events that were given up, or for a dry run, that would be.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct GivenUpEvents {
    pub topic: String,
    /// The number of offsets. Some of them may have been gaps before.
    pub events: u64,
    /// How many of them each service had not settled. Services that had settled them all are omitted.
    pub unhandled: BTreeMap<String, u64>,
    /// The nodes that did not respond and may have the events. Empty without `force`.
    pub silent_nodes: Vec<String>,
}

/// A removed topic, as it was before.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RemovedTopicInfo {
    #[serde(flatten)]
    pub topic: TopicInfo,
    /// Everything else that the command discards.
    pub also_discards: Vec<SideEffectInfo>,
}
