//! Registered schemas: their owners, and which of them decide about an event.
//!
//! The replicated state keeps a schema as text. `tidings-schema` reads it.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::credential::{Forbidden, Permissions};
use crate::limits::{ID_BYTES_MAX, NAME_BYTES_MAX};
use crate::name::{CredentialName, GroupName, TopicName, service_of};

/// The party that has registered a schema. The order is persisted.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum SchemaOwner {
    /// A service on a node, a credential, or `http`. Its schema is a contract for all publishers.
    Publisher(String),
    /// A group, or a broadcast service. Its schema describes the events that it can decode.
    Consumer(String),
}

impl SchemaOwner {
    /// The owner of the schemas of a group. The groups of a broadcast service share one.
    pub fn of_group(group: &GroupName) -> Self {
        Self::Consumer(service_of(group.as_str()).0.to_owned())
    }

    pub fn name(&self) -> &str {
        let (Self::Publisher(name) | Self::Consumer(name)) = self;
        name
    }

    /// Checks that a credential may have schemas of this owner on a topic.
    ///
    /// # Errors
    /// If no pattern matches the topic. The timer topic of a group is no exception here.
    pub fn check_permission(
        &self,
        credential: &CredentialName,
        permissions: &Permissions,
        topic: &TopicName,
    ) -> Result<(), Forbidden> {
        let is_allowed = match self {
            Self::Publisher(_) => permissions.may_publish(topic),
            Self::Consumer(group) => {
                let patterns = permissions.consume.get(group.as_str());
                patterns.into_iter().flatten().any(|pattern| pattern.matches(topic))
            }
        };
        if is_allowed {
            return Ok(());
        }
        let credential = credential.clone();
        let topic = topic.clone();
        Err(match self {
            Self::Publisher(_) => Forbidden::Publish { credential, topic },
            Self::Consumer(group) => Forbidden::Consume { credential, group: group.clone(), topic },
        })
    }

    pub const fn is_publisher(&self) -> bool {
        matches!(self, Self::Publisher(_))
    }
}

impl fmt::Display for SchemaOwner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let role = if self.is_publisher() { "publisher" } else { "consumer" };
        write!(f, "{role} {}", self.name())
    }
}

/// One version of the schema of an event type.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegisteredSchema {
    pub event_type: String,
    pub owner: SchemaOwner,
    /// A JSON Schema. It may be invalid, because instances are not trusted.
    pub json: Arc<str>,
    /// The credential that has registered it, and with which it ends. The schema counts towards its quotas.
    pub credential: Option<CredentialName>,
}

impl RegisteredSchema {
    /// A schema that belongs to no credential.
    pub const fn new(event_type: String, owner: SchemaOwner, json: Arc<str>) -> Self {
        Self { event_type, owner, json, credential: None }
    }

    /// The bytes of the quotas that it holds: its text, and the most that its names and lengths can take.
    pub fn held_bytes(&self) -> usize {
        self.json.len() + ID_BYTES_MAX + 2 * NAME_BYTES_MAX + 64
    }

    /// Whether both are versions of the same schema.
    pub fn is_version_of(&self, other: &Self) -> bool {
        self.event_type == other.event_type && self.owner == other.owner
    }
}

/// A group that reads a topic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TopicReader {
    pub group: GroupName,
    /// The types that it names for this topic.
    pub types: BTreeSet<String>,
    pub takes_every_type: bool,
    pub is_stateful: bool,
}

impl TopicReader {
    pub fn handles(&self, event_type: &str) -> bool {
        self.takes_every_type || self.types.contains(event_type)
    }
}

/// The facts that the replicated state has about the event types of one topic.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TopicTypes {
    pub readers: Vec<TopicReader>,
    /// The registered schemas, the newest first.
    pub schemas: Vec<RegisteredSchema>,
    /// The credentials that own the topic. It is left empty if there are no schemas.
    pub topic_owners: BTreeSet<CredentialName>,
}

impl TopicTypes {
    /// The schemas of which one must accept an event of this type, the newest first. Without any, every event
    /// is accepted.
    ///
    /// These are the schemas of its publishers. If there are none, the schemas of consumers refuse only events that
    /// no group could decode. So a consumer can neither weaken a contract nor keep events from other groups.
    ///
    /// If the topic has an owner, the schemas of credentials that only publish count for nothing. So these can neither
    /// weaken a contract nor refuse the events of other publishers.
    pub fn enforced(&self, event_type: &str) -> Vec<&RegisteredSchema> {
        let all = || self.schemas.iter().filter(|schema| schema.event_type == event_type);
        let is_overruled = |schema: &RegisteredSchema| {
            !self.topic_owners.is_empty()
                && schema.owner.is_publisher()
                && schema.credential.as_ref().is_some_and(|name| !self.topic_owners.contains(name))
        };
        let of_type = || all().filter(|schema| !is_overruled(schema));
        if of_type().any(|schema| schema.owner.is_publisher()) {
            return of_type().filter(|schema| schema.owner.is_publisher()).collect();
        }
        let handling = self.readers.iter().filter(|reader| reader.handles(event_type));
        let consumers: BTreeSet<_> = handling.map(|it| SchemaOwner::of_group(&it.group)).collect();
        let owners: BTreeSet<_> = of_type().map(|schema| &schema.owner).collect();
        if !consumers.iter().all(|consumer| owners.contains(consumer)) {
            return Vec::new();
        }
        of_type().filter(|schema| consumers.contains(&schema.owner)).collect()
    }
}
