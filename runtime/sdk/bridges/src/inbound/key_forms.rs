//! Keeps a binary Kafka key and the text that spells its hex digits from becoming one key.
//!
//! Stored state depends on both spellings, so neither can change. Instead, a topic takes such keys of each length in only
//! one form: the one that came first. The log remembers these forms as the source offsets of a source without events.

use std::collections::BTreeMap;

use bytes::Bytes;
use tidings_actors::error::CommandError;
use tidings_config::mapping::KeyFormat;
use tidings_node::handle::NodeHandle;
use tidings_node::handle::sources::SourceBatch;
use tidings_types::id::TopicId;
use tidings_types::layout::headers::{self, KAFKA_KEY, KEY_ENCODING};

use crate::broker::Bridge;
use crate::key_format::{from_hex, is_text};
use crate::message::Received;

/// The log stores these two texts.
const BINARY: &str = "binary";
const TEXT: &str = "text";

/// Rejects the events whose keys could be taken for keys of the other form.
pub(super) async fn reject_lookalikes(
    bridge: &Bridge,
    node: &NodeHandle,
    topic: TopicId,
    events: &mut [&mut Received],
) -> Result<(), CommandError> {
    let config = &bridge.config;
    let mixes_forms = config.connection.scheme() == "kafka"
        && config.key_format == KeyFormat::Text
        && config.key_from.is_empty();
    if !mixes_forms || !events.iter().any(|received| form_of(received).is_some()) {
        return Ok(());
    }
    let name = format!("kafka keys {}", topic.get());
    let wanted = name.clone();
    let known = node.read_state(move |state| state.sources().get_or_default(&wanted)).await?;
    let new = admit(&known.source_offsets, events);
    if !new.is_empty() {
        let mut batch = SourceBatch::after(known.position);
        batch.end_at(known.position + 1, new);
        node.append_from_source(&name, batch).await?;
    }
    Ok(())
}

/// Takes the known forms by the length of their keys, and returns the new ones.
fn admit(known: &BTreeMap<u32, Bytes>, events: &mut [&mut Received]) -> BTreeMap<u32, Bytes> {
    let mut new = BTreeMap::new();
    for received in events {
        let Some(form) = form_of(received) else { continue };
        let length = received.fields.key.len() as u32;
        let first = match known.get(&length) {
            Some(first) => first,
            None => new.entry(length).or_insert_with(|| Bytes::from(form)),
        };
        if first != form {
            let other = if form == TEXT { BINARY } else { TEXT };
            received.refuse(format!(
                "the key is {form}, but the topic has {other} keys that also appear as {length} hex digits, so two \
                 keys could become one; set the bridge's key_format or key_from"
            ));
        }
    }
    new
}

/// Returns `None` if no key of the other form can have the same spelling.
fn form_of(received: &Received) -> Option<&'static str> {
    let has = |name| headers::find(&received.fields.headers, name).is_some();
    if !received.has_key_of_broker || is_text(&from_hex(&received.fields.key)?) {
        None
    } else if has(KEY_ENCODING) && !has(KAFKA_KEY) {
        Some(BINARY)
    } else {
        Some(TEXT)
    }
}

#[cfg(test)]
mod tests {
    use tidings_cloudevents::Binding;

    use super::*;
    use crate::message::{Defaults, Message};

    fn received(key: &str, form: &str) -> Received {
        let mut message = Message { key: key.to_owned(), ..Message::default() };
        if form == BINARY {
            message.headers.push((KEY_ENCODING.to_owned(), headers::HEX.to_owned()));
        }
        Received::one(&message, &Binding::KAFKA, Defaults { kind: "a.v1", source: "in" })
    }

    #[test]
    fn each_length_keeps_the_form_that_came_first() {
        let known = [(2, Bytes::from(TEXT))].into();
        let keys =
            [("ff00", BINARY), ("ff00", TEXT), ("FF00", TEXT), ("6162", TEXT), ("10", BINARY)];
        let mut events = keys.map(|(key, form)| received(key, form));
        let new = admit(&known, &mut events.each_mut());
        assert_eq!(events.each_ref().map(Received::is_refused), [false, true, false, false, true]);
        assert_eq!(new, [(4, Bytes::from(BINARY))].into());
    }
}
