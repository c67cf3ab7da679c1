//! Reads Debezium's change events.
//!
//! After a crash, Debezium sends its last changes again, in their order. All these repeats are stored, so each row ends
//! with its newest change. Ids from the positions in the database would break that: a topic forgets its oldest ids
//! first, so it could store the older repeats of a row, and drop the newer ones.

use std::collections::BTreeMap;

use tidings_config::config::BridgeConfig;
use tidings_config::quantity::TIME_MS_MAX;
use tidings_types::limits::KEY_BYTES_MAX;

use crate::mapping::content::{Content, Parts, key_fields, key_of};
use crate::mapping::json::{Json, Object};
use crate::mapping::mongodb;
use crate::message::Overrides;

/// The header in which Debezium 3.3 and newer names the connector.
const CONNECTOR_HEADER: &str = "__debezium.context.connectorName";

/// The envelope `{"before": …, "after": …, "source": …, "op": …}`.
pub(super) struct Change {
    envelope: Object,
    source: Object,
    connector: String,
    pub(super) operation: Operation,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Operation {
    Create,
    Update,
    Delete,
    /// The row was found by a snapshot.
    Read,
    Truncate,
}

/// Reads the changes of one connection to the broker, in the order of each partition.
#[derive(Debug, Default)]
pub(super) struct Changes {
    /// For each partition, the parts of the tombstone that follows its last delete.
    next_tombstones: BTreeMap<u32, Overrides>,
}

impl Changes {
    /// Returns `None` for an empty message that is no tombstone, and so names no row.
    pub(super) fn read(
        &mut self,
        content: &Content<'_>,
        config: &BridgeConfig,
    ) -> Result<Option<Parts>, String> {
        if content.is_tombstone() {
            return Ok(Some(self.tombstone(content, config)));
        }
        if content.value.bytes.is_empty() {
            return Ok(None);
        }
        let change = Change::parse(&content.value_json()?).ok_or(
            "the value is not a row change: it lacks `source`, or an `op` of c, u, d, r or t; if a transformation \
             has unwrapped it, set format = \"connect\"",
        )?;
        let table = change.source.text("table").or_else(|| change.source.text("collection"));
        let table = table.ok_or("the change names no table in `source`")?;
        let key = record_key(content, change.is_of_mongodb());
        let overrides = Overrides {
            kind: Some(change.operation.event_type(&table)),
            key: key.as_ref().map(|key| key_of(key_fields(key))),
            time_ms: change.time_ms(),
            ..Overrides::default()
        };
        let payload = match change.operation {
            Operation::Create | Operation::Update | Operation::Read => change.row("after"),
            Operation::Delete => {
                self.expect_tombstone(content, &overrides);
                change.row("before").or(key)
            }
            Operation::Truncate => Some(Json::empty_object()),
        };
        if payload.is_none() && config.payload_from.is_none() {
            return Err("the change has no row, as after an update of a document that has since been deleted; to get \
                 such changes, set payload_from = \"value\""
                .to_owned());
        }
        Ok(Some(Parts { overrides, payload, is_bare: change.operation == Operation::Truncate }))
    }

    fn expect_tombstone(&mut self, content: &Content<'_>, delete: &Overrides) {
        // No event can have a longer key, so the memory for a partition is bounded.
        if delete.key.as_ref().is_some_and(|key| key.len() <= KEY_BYTES_MAX) {
            self.next_tombstones.insert(content.message.at.partition, delete.clone());
        }
    }

    fn tombstone(&mut self, content: &Content<'_>, config: &BridgeConfig) -> Parts {
        let key = key(content);
        let expected = self.next_tombstones.remove(&content.message.at.partition);
        let overrides = expected.filter(|it| it.key == key).unwrap_or_else(|| {
            // Compaction has removed the delete. The name of Debezium's topic ends in the table.
            let table = config.read.rsplit('.').next().unwrap_or_default();
            Overrides {
                kind: Some(Operation::Delete.event_type(table)),
                key,
                ..Overrides::default()
            }
        });
        Parts { overrides, payload: None, is_bare: true }
    }
}

impl Change {
    pub(super) fn parse(value: &Json) -> Option<Self> {
        let envelope = value.object()?;
        let operation = match envelope.text("op")?.as_str() {
            "c" => Operation::Create,
            "u" => Operation::Update,
            "d" => Operation::Delete,
            "r" => Operation::Read,
            "t" => Operation::Truncate,
            _ => return None,
        };
        let source = envelope.get("source")?.object()?;
        let connector = source.text("connector")?;
        Some(Self { envelope, source, connector, operation })
    }

    /// The row `before` or `after` the change.
    pub(super) fn row(&self, name: &str) -> Option<Json> {
        let row = self.envelope.get(name)?;
        Some(if self.is_of_mongodb() { mongodb::plain(&row.unquoted()) } else { row.clone() })
    }

    /// When the database has made the change, in milliseconds since 1970.
    pub(super) fn time_ms(&self) -> Option<u64> {
        self.source.text("ts_ms")?.parse().ok().filter(|ms| (1..=TIME_MS_MAX).contains(ms))
    }

    pub(super) fn is_of_mongodb(&self) -> bool {
        self.connector == mongodb::CONNECTOR
    }
}

impl Operation {
    fn event_type(self, table: &str) -> String {
        let verb = match self {
            Self::Create => "created",
            Self::Update => "updated",
            Self::Delete => "deleted",
            Self::Read => "read",
            Self::Truncate => "truncated",
        };
        format!("{table}.{verb}.v1")
    }
}

/// The key of the row that a message is about, if the message has one. Its value need not be readable.
pub(super) fn key(content: &Content<'_>) -> Option<String> {
    record_key(content, is_marked_as_mongodb(content)).map(|key| key_of(key_fields(&key)))
}

/// Whether the header names MongoDB's connector. Without that header, the form of the key decides.
pub(super) fn is_marked_as_mongodb(content: &Content<'_>) -> bool {
    match content.header(CONNECTOR_HEADER) {
        Some(connector) => connector == mongodb::CONNECTOR,
        None => {
            document_id(content).is_some_and(|id| matches!(id.bytes().first(), Some(b'{' | b'"')))
        }
    }
}

/// The columns of the primary key.
pub(super) fn record_key(content: &Content<'_>, is_of_mongodb: bool) -> Option<Json> {
    match is_of_mongodb.then(|| document_id(content)).flatten() {
        Some(id) => {
            let id = mongodb::plain(&id);
            Json::parse(&[br#"{"_id":"#.as_slice(), id.bytes().as_ref(), b"}"].concat().into())
        }
        None => content.key.json().filter(|key| !key.is_null()),
    }
}

/// MongoDB's connector writes the `_id` of a document as JSON within the string `id`.
fn document_id(content: &Content<'_>) -> Option<Json> {
    Json::parse(&content.key.json()?.object()?.text("id")?.into())
}
