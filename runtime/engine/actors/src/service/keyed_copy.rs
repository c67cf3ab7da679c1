//! Makes the [keyed copy](tidings_types::layout::keyed_copy) of an event, for a handler in any language.

use bytes::Bytes;
use tidings_core::worker_batches::Delivery;
use tidings_types::derived_id::DerivedIds;
use tidings_types::event::{ID_BYTES, NewEvent, keyed_type};
use tidings_types::id::TopicId;
use tidings_types::layout::headers::{self, CAUSE, CHOSEN_ID, KAFKA_KEY, KEY_ENCODING, SOURCE};
use tidings_types::layout::keyed_copy::{COPIED_FROM, copied_from};
use tidings_types::layout::records::single_event;
use tidings_types::layout::stored_time::{FIRST_STORED, UNKNOWN};
use tidings_types::name::GroupName;

use crate::catalog::Catalog;

/// The headers that describe the original's cause or key, and so are wrong for its copy.
const NOT_COPIED: [&str; 7] =
    [CAUSE, SOURCE, CHOSEN_ID, KAFKA_KEY, KEY_ENCODING, COPIED_FROM, FIRST_STORED];

/// The topic that takes the copies of a group.
///
/// # Errors
/// The reason why its events with `key_by` have to wait.
pub fn topic_of(group: &GroupName, catalog: &Catalog) -> Result<TopicId, String> {
    catalog.check_upgraded("key_by")?;
    let topic = group.keyed_topic().ok().and_then(|name| catalog.topics.readable_id(&name));
    topic.ok_or_else(|| "the service's topic for key_by is not known yet".to_owned())
}

/// The section that a group emits to get an event again under another key.
///
/// # Errors
/// The text for a dead letter, if the key is empty or the copy exceeds a limit.
pub fn section(
    original: &Delivery,
    stored_ms: Option<u64>,
    key: &str,
    group: &str,
    keyed_topic: TopicId,
    ids: &mut DerivedIds,
) -> Result<Bytes, String> {
    if key.is_empty() {
        return Err("the handler's key function returned an empty key".to_owned());
    }
    let event = original.event.as_new();
    let stored = stored_ms.map_or_else(|| UNKNOWN.to_owned(), |stored_ms| stored_ms.to_string());
    let mut encoded = Vec::new();
    headers::put(&mut encoded, CAUSE, event.id);
    headers::put(&mut encoded, SOURCE, group);
    headers::put(&mut encoded, COPIED_FROM, &copied_from(event.key));
    headers::put(&mut encoded, FIRST_STORED, &stored);
    for (name, value) in headers::parse(event.headers).unwrap_or_default() {
        if !NOT_COPIED.iter().any(|other| other.eq_ignore_ascii_case(name)) {
            headers::put(&mut encoded, name, value);
        }
    }
    let kind = keyed_type(event.kind);
    let mut id = [0; ID_BYTES];
    let id = ids.make("", &kind, &mut id);
    let copy = NewEvent { id, kind: &kind, key: key.as_bytes(), headers: &encoded, ..event };
    copy.check().map_err(|error| format!("the event cannot get its new key: {error}"))?;
    Ok(single_event(keyed_topic, &copy))
}
