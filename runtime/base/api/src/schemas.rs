//! The event types of topics, and their schemas.

use std::fmt;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use serde_json::value::RawValue;

use crate::open_enum::open_enum;

/// A topic's event types, and the services that publish and read it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct TopicTypesInfo {
    pub topic: String,
    /// The owners of publisher schemas, and the publishers that the running nodes have seen.
    pub publishers: Vec<String>,
    /// The services that read the topic. A broadcast service appears once.
    pub consumers: Vec<String>,
    /// The topic's event types, by name. A type without a schema is omitted if all its services read several topics.
    pub types: Vec<TopicTypeInfo>,
}

/// An event type on a topic.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct TopicTypeInfo {
    #[serde(rename = "type")]
    pub event_type: String,
    /// The services that handle this type on the topic.
    pub consumers: Vec<String>,
    /// The type's registered schemas, newest first.
    pub schemas: Vec<SchemaInfo>,
}

/// One registered version of a schema.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(as = RegisteredSchema))]
pub struct SchemaInfo {
    pub role: SchemaRole,
    /// The name of a service or a credential, or `http` for operators.
    pub owner: String,
    /// Whether it is its owner's most recently registered version.
    pub is_newest: bool,
    /// Whether it is enforced. An event must match at least one enforced schema.
    pub is_enforced: bool,
    /// A JSON Pointer to the payload field that holds the event's key. For a composite key, the pointers are separated
    /// by a comma and a space.
    pub key: Option<String>,
    /// The JSON Schema; `null` if the registered text is not JSON.
    pub schema: Value,
}

open_enum! {
    /// Whether a schema comes from a topic's publishing or reading side.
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
    /// Registers the schema in all cells. Services omit this, so that they can start while another cell is down.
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
    /// The parts of the schema that are not checked, or that may reject later events. Absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// The cells in which it was registered. Absent if the cluster is not a cell.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub cells: Vec<u16>,
}

/// Selects among an event type's schemas.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct RemoveSchemasQuery {
    /// The owner whose schemas are removed, or `*` for all owners. Required if the type has several.
    pub owner: Option<String>,
    /// Each owner keeps its newest version.
    #[serde(default)]
    pub keep_newest: bool,
    /// Applies only to the cell that receives the request.
    #[serde(default)]
    pub this_cell: bool,
}

/// The result of removing schemas.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RemovedSchemasInfo {
    /// The number of versions removed, across all cells.
    pub removed: u32,
}

/// An invalid event field, in the format of the example in section 3 of RFC 9457.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct FieldError {
    /// `#` followed by a JSON Pointer into the event: `#/data/items/0/grams` or `#/key`. For a rejected schema, it
    /// points into that schema.
    pub pointer: String,
    /// What is wrong with the field, such as `is required`.
    pub detail: String,
}

impl fmt::Display for FieldError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.pointer, self.detail)
    }
}
