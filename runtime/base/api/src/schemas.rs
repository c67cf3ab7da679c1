//! The event types of topics, and their schemas.

use std::fmt;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use serde_json::value::RawValue;

use crate::open_enum::open_enum;

/// The event types of a topic, and the services on both sides of it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct TopicTypesInfo {
    pub topic: String,
    /// The owners of publishers' schemas, and the publishers that the running nodes have seen.
    pub publishers: Vec<String>,
    /// The services that read the topic. A broadcast service appears once.
    pub consumers: Vec<String>,
    /// The event types of the topic, by name. A type without a schema is missing if all its services read several topics.
    pub types: Vec<TopicTypeInfo>,
}

/// An event type on a topic.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct TopicTypeInfo {
    #[serde(rename = "type")]
    pub event_type: String,
    /// The consumers of the topic that handle this type.
    pub consumers: Vec<String>,
    /// The registered schemas of the type, the newest first.
    pub schemas: Vec<SchemaInfo>,
}

/// One registered version of a schema.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(as = RegisteredSchema))]
pub struct SchemaInfo {
    pub role: SchemaRole,
    /// The name of a service or a credential, or `http` for operators.
    pub owner: String,
    /// Whether it is the version that its owner has registered last.
    pub is_newest: bool,
    /// Whether it is among the schemas of which one must accept an event.
    pub is_enforced: bool,
    /// A JSON Pointer to the field of the payload that has the event's key. The pointers of a key with several fields
    /// are separated by a comma and a space.
    pub key: Option<String>,
    /// The JSON Schema; `null` if the registered text is not JSON.
    pub schema: Value,
}

open_enum! {
    /// The side of a topic from which a schema comes.
    pub enum SchemaRole {
        Publisher = "publisher",
        Consumer = "consumer",
    }
}

/// A JSON Schema, as text.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(value_type = Value))]
pub struct JsonSchema(pub Box<RawValue>);

/// Says whether a schema belongs to a service or to a publisher.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct RegisterQuery {
    /// The schema describes the events that this service can decode.
    pub service: Option<String>,
    /// Registers it in all cells. A service leaves this out, so that it can start while another cell is down.
    #[serde(default)]
    pub all_cells: bool,
}

/// The result of registering a schema.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RegistrationInfo {
    pub owner: String,
    pub topic: String,
    #[serde(rename = "type")]
    pub kind: String,
    /// The parts of the schema that are not checked, or that may refuse later events. Absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// The cells in which it was registered. Absent if the cluster is no cell.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub cells: Vec<u16>,
}

/// Selects among the schemas of an event type.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct RemoveSchemasQuery {
    /// Only the schemas of this owner.
    pub owner: Option<String>,
    /// Each owner keeps its newest version.
    #[serde(default)]
    pub keep_newest: bool,
    /// Only in the asked cell.
    #[serde(default)]
    pub this_cell: bool,
}

/// The result of a removal of schemas.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RemovedSchemasInfo {
    /// The number of removed versions, of all cells together.
    pub removed: u32,
}

/// A wrong field of an event, in the form of the example in section 3 of RFC 9457.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct FieldError {
    /// `#`, and a JSON Pointer into the event: `#/data/items/0/grams` or `#/key`. For a refused schema, it points into
    /// that schema.
    pub pointer: String,
    /// What is wrong with the field, such as `is required`.
    pub detail: String,
}

impl fmt::Display for FieldError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.pointer, self.detail)
    }
}
