//! Makes the [keyed copy](tidings_types::layout::keyed_copy) of an event, for a handler in any language.

use bytes::Bytes;
use tidings_core::worker_batches::Delivery;
use tidings_types::derived_id::DerivedIds;
use tidings_types::erasure::KeyDigest;
use tidings_types::event::{ID_BYTES, NewEvent, keyed_type};
use tidings_types::id::TopicId;
use tidings_types::layout::headers::{self, CAUSE, CHOSEN_ID, KAFKA_KEY, KEY_ENCODING, SOURCE};
use tidings_types::layout::keyed_copy::{COPIED_FROM, CopiedFrom};
use tidings_types::layout::records::single_event;

/// The headers that describe the original's cause or key, and so are wrong for its copy.
const NOT_COPIED: [&str; 6] = [CAUSE, SOURCE, CHOSEN_ID, KAFKA_KEY, KEY_ENCODING, COPIED_FROM];

/// The section that a group emits to get an event again under another key.
///
/// # Errors
/// The text for a dead letter, if the key is empty or the copy exceeds a limit.
pub fn section(
    original: &Delivery,
    key: &str,
    group: &str,
    timer_topic: TopicId,
    ids: &mut DerivedIds,
) -> Result<Bytes, String> {
    if key.is_empty() {
        return Err("the handler's key function returned an empty key".to_owned());
    }
    let event = original.event.as_new();
    let from = CopiedFrom { position: original.address(), key: KeyDigest::of(event.key) };
    let mut encoded = Vec::new();
    for (name, value) in [(CAUSE, event.id), (SOURCE, group), (COPIED_FROM, &from.to_string())] {
        headers::put(&mut encoded, name, value);
    }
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
    Ok(single_event(timer_topic, &copy))
}
