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
    /// The bytes that the retained events take on the disk of a node, in the log and in the archive. Retention
    /// counts these bytes.
    pub bytes: u64,
    /// Size of the retained events in bytes without compression, with their ids, types, keys and headers.
    pub uncompressed_bytes: u64,
    /// How long the topic keeps events.
    pub retention: RetentionInfo,
    /// Address of the broker that stores the topic. Then the topic has no offsets here.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub broker: Option<String>,
    pub overrun: OverrunPolicy,
    /// Services that subscribe to the topic.
    pub services: Vec<String>,
    /// The services and clients that have published to the topic since their nodes started. A client over HTTP has the
    /// name of its credential, or else of its program. `http` stands for clients without a name, and for further
    /// clients once a node knows 32 publishers.
    pub publishers: Vec<String>,
    /// The rate of published events, over about 10 s.
    pub published_per_second: f64,
}

open_enum! {
    /// How the retention of a topic treats events that a service has not settled.
    pub enum OverrunPolicy {
        Keep = "keep",
        Drop = "drop",
    }
}

/// The limits by which retention deletes the oldest events of a topic.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RetentionInfo {
    /// The age limit: a duration such as `7d`, or `forever`.
    pub age: String,
    /// Whether `age` is the setting `retention.age`, and not a setting of the topic.
    pub is_default_age: bool,
    /// The topic's own limit in bytes.
    pub bytes: Option<u64>,
    /// The setting `retention.bytes`, if the topic shares that limit with other topics.
    pub shared_bytes: Option<u64>,
    /// Whether settled events are removed once their key has a newer event.
    pub compact: bool,
}

/// A topic with new settings, and the events that these settings delete at once.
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

/// New settings of a topic. Settings that are missing stay as they are.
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

/// Corrupted events of one topic, as the problem `no_good_copy` names them.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct LostEvents {
    /// At most 100 ranges, in ascending order.
    pub offsets: Vec<OffsetSpan>,
    /// Goes on although nodes that do not answer may have the events.
    #[serde(default, deserialize_with = "null_as_default")]
    pub force: bool,
    /// Only checks, and changes nothing.
    #[serde(default, deserialize_with = "null_as_default")]
    pub dry_run: bool,
}

/// The offsets from `first` to `last`, with both of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct OffsetSpan {
    pub first: u64,
    pub last: u64,
}

/// The events that were given up, or that would be after a dry run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct GivenUpEvents {
    pub topic: String,
    /// The number of offsets. Some of them may have been gaps before.
    pub events: u64,
    /// How many of them each service had not settled. A service that had settled all is left out.
    pub unhandled: BTreeMap<String, u64>,
    /// The nodes that did not answer, and may have the events. It is empty without `force`.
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
