//! Reads Debezium's change events.
//!
//! After a crash, Debezium sends its last changes again, in their order. Either all repeats of a row must count as
//! duplicates, or none: a repeat that passes would otherwise undo a later change whose repeat is dropped. So a table's
//! changes get ids only if each of them can get one, and a tombstone gets its id from the delete before it.

use std::collections::BTreeMap;

use tidings_config::config::BridgeConfig;
use tidings_config::quantity::TIME_MS_MAX;
use tidings_types::duplicate::DuplicateCheck;
use tidings_types::limits::KEY_BYTES_MAX;
use xxhash_rust::xxh3::Xxh3;

use crate::mapping::content::{Content, Parts, key_fields, key_of};
use crate::mapping::json::{Json, Object};
use crate::mapping::mongodb;
use crate::message::Overrides;

/// The name of PostgreSQL's connector, as its messages have it.
const POSTGRESQL: &str = "postgresql";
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
            "the value is no change of a row: it lacks `source`, or an `op` of c, u, d, r or t; if a transformation \
             has unwrapped it, set format = \"connect\"",
        )?;
        let table = change.source.text("table").or_else(|| change.source.text("collection"));
        let table = table.ok_or("the change names no table in `source`")?;
        let key = record_key(content, change.is_of_mongodb());
        let id = change.id(content, key.as_ref());
        let overrides = Overrides {
            kind: Some(change.operation.event_type(&table)),
            key: key.as_ref().map(|key| key_of(key_fields(key))),
            time_ms: change.time_ms(),
            // The time of processing differs in a repeat, and the payload has it if it is the whole envelope.
            duplicate_check: id.is_some().then_some(DuplicateCheck::Id),
            id,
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
            return Err("the change has no row, as after an update of a document that is deleted by now; to get \
                 such changes, set payload_from = \"value\""
                .to_owned());
        }
        Ok(Some(Parts { overrides, payload, is_bare: change.operation == Operation::Truncate }))
    }

    fn expect_tombstone(&mut self, content: &Content<'_>, delete: &Overrides) {
        // No event can have a longer key, so the memory for a partition is bounded.
        if delete.key.as_ref().is_some_and(|key| key.len() <= KEY_BYTES_MAX) {
            let id = delete.id.as_ref().map(|id| format!("{id}:tombstone"));
            let tombstone = Overrides { id, ..delete.clone() };
            self.next_tombstones.insert(content.message.at.partition, tombstone);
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

    /// An id that only the repeats of this change share, if there is one.
    fn id(&self, content: &Content<'_>, key: Option<&Json>) -> Option<String> {
        // At MongoDB, all changes of a transaction have one position. So they do at MySQL, if it has compressed the
        // transaction, which no message tells.
        if self.connector != POSTGRESQL || self.source.get("lsn").is_none() {
            return None;
        }
        let is_distinct = match self.operation {
            // The rows of one COPY share a position, so equal rows without a primary key look like repeats.
            Operation::Create | Operation::Update | Operation::Delete => key.is_some(),
            // A subject or a routing key in place of a null key shows that the rows have no keys either.
            Operation::Truncate => content.message.key.is_empty(),
            // A snapshot that runs again reads newer rows.
            Operation::Read => false,
        };
        if !is_distinct {
            return None;
        }
        // A restored database uses its positions again, at another time.
        let of_source =
            ["lsn", "name", "db", "schema", "table", "ts_ms"].map(|name| self.source.get(name));
        let of_envelope = ["op", "before", "after"].map(|name| self.envelope.get(name));
        let mut hash = Xxh3::new();
        for value in of_source.into_iter().chain(of_envelope).chain([key]) {
            hash.update(value.map_or(&[][..], |it| it.bytes().as_ref()));
            // No JSON has this byte.
            hash.update(&[0]);
        }
        Some(format!("{POSTGRESQL}:{:032x}", hash.digest128()))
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
