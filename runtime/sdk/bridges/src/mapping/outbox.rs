//! Reads the rows of an outbox that Debezium has captured, in either of two forms.
//!
//! | | the output of Debezium's event router | the change of the table |
//! |---|---|---|
//! | id | the header `id` | the column `id`, or the primary key |
//! | type | the header `type` or `eventType` | the column `type` or `event_type` |
//! | key | the key | the column `aggregateid` |
//! | payload | the value | the column `payload` |

use tidings_config::config::BridgeConfig;
use tidings_types::duplicate::DuplicateCheck;

use crate::mapping::content::{Content, Parts, key_fields, key_of};
use crate::mapping::debezium::{Change, Operation, is_marked_as_mongodb, record_key};
use crate::mapping::json::{Json, Object};
use crate::mapping::mongodb;
use crate::message::Overrides;

/// The header that the event router gives to each message.
const ID_HEADER: &str = "id";
const TYPE_NAMES: [&str; 3] = ["type", "eventType", "event_type"];
const KEY_COLUMN: &str = "aggregateid";

/// Returns `None` for a message that tells how the application has cleaned up its outbox.
pub(super) fn read(content: &Content<'_>, config: &BridgeConfig) -> Result<Option<Parts>, String> {
    if let Some(id) = content.header(ID_HEADER) {
        return Ok(Some(of_routed(content, id)));
    }
    if content.value.bytes.is_empty() {
        return Ok(None);
    }
    let change = Change::parse(&content.value_json()?).ok_or(
        "the message has no header `id`, which Debezium's event router sets, and is not a row change either",
    )?;
    match change.operation {
        Operation::Create | Operation::Read => of_change(content, &change, config).map(Some),
        Operation::Update | Operation::Delete | Operation::Truncate => Ok(None),
    }
}

/// Whether the message comes from Debezium's event router.
pub(super) fn is_routed(content: &Content<'_>) -> bool {
    content.header(ID_HEADER).is_some()
}

/// The key of the event, as far as the message can be read.
pub(super) fn key(content: &Content<'_>) -> Option<String> {
    if is_routed(content) {
        return content.key.json().map(|key| key_of(key_fields(&key)));
    }
    let row = Change::parse(&content.value.json()?)?.row("after")?.object()?;
    column(&row, KEY_COLUMN).map(|key| key_of(key_fields(key)))
}

fn of_routed(content: &Content<'_>, id: String) -> Parts {
    let overrides = Overrides {
        id: Some(id).filter(|id| !id.is_empty()),
        kind: TYPE_NAMES.iter().find_map(|name| content.header(name)).filter(|it| !it.is_empty()),
        key: key(content),
        time_ms: None,
        duplicate_check: Some(DuplicateCheck::Content),
    };
    let mut payload = content.value.json().map(|value| value.unquoted());
    if is_marked_as_mongodb(content) {
        payload = payload.as_ref().map(mongodb::plain);
    }
    // A payload that is already in its final form keeps its content type.
    let payload = payload.filter(|it| *it.bytes() != content.value.bytes);
    Parts { overrides, payload, is_bare: content.is_tombstone() }
}

fn of_change(
    content: &Content<'_>,
    change: &Change,
    config: &BridgeConfig,
) -> Result<Parts, String> {
    let row = change.row("after").and_then(|row| row.object()).ok_or("the change has no row")?;
    let key = column(&row, KEY_COLUMN).map(|key| key_of(key_fields(key)));
    if key.is_none() && config.key_from.is_empty() {
        return Err(format!("the row has no column {KEY_COLUMN}; name another one in key_from"));
    }
    let payload = column(&row, "payload").map(Json::unquoted);
    if payload.is_none() && config.payload_from.is_none() {
        return Err("the row has no column payload; name another one in payload_from".to_owned());
    }
    let primary_key =
        || record_key(content, change.is_of_mongodb()).map(|it| key_of(key_fields(&it)));
    let kind = TYPE_NAMES.iter().find_map(|name| column(&row, name)?.text());
    let overrides = Overrides {
        id: column(&row, "id")
            .and_then(Json::text)
            .or_else(primary_key)
            .filter(|it| !it.is_empty()),
        kind: kind.filter(|it| !it.is_empty()),
        key,
        time_ms: change.time_ms(),
        duplicate_check: Some(DuplicateCheck::Content),
    };
    Ok(Parts { overrides, payload, is_bare: false })
}

/// The value of a column, which may be null. Case and underscores do not count, so `aggregateid` also finds
/// `aggregate_id`, `aggregateId` and `AGGREGATEID`, and `id` finds MongoDB's `_id`.
fn column<'a>(row: &'a Object, name: &str) -> Option<&'a Json> {
    let simplified = |name: &str| name.replace('_', "").to_ascii_lowercase();
    let wanted = simplified(name);
    row.0.iter().find(|(own, _)| simplified(own) == wanted).map(|(_, value)| value)
}
