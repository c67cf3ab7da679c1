//! Checks the events of a bridge before they are stored.

use serde_json::Value;
use tidings_actors::error::CommandError;
use tidings_api::FieldError;
use tidings_cloudevents::Fields;
use tidings_node::handle::NodeHandle;
use tidings_types::id::TopicId;
use tidings_types::layout::headers;

use crate::broker::Bridge;
use crate::inbound::copied_types::CopiedTypes;
use crate::inbound::failure::Failure;
use crate::inbound::key_forms::reject_lookalikes;
use crate::inbound::keys::KeyGuard;
use crate::mapping::content::advice_to_decode;
use crate::message::Received;

/// Refuses the events that do not match their schema, fills in missing keys, and marks unchecked ones.
pub(super) async fn check_schemas(
    bridge: &Bridge,
    node: &NodeHandle,
    topic: TopicId,
    types: &CopiedTypes,
    mut events: Vec<&mut Received>,
) -> Result<(), Failure> {
    events.retain(|received| received.check().is_ok());
    reject_lookalikes(bridge, node, topic, &mut events).await?;
    let unchecked: Vec<_> = events.iter().map(|received| received.event_to_check()).collect();
    let checked = node.check_events(topic, &unchecked, usize::MAX, None).await?;
    let mut has_noted = false;
    for (idx, key) in &checked.keys {
        let received = events.get_mut(*idx).expect("it was checked");
        if !received.has_key_of_broker {
            received.fields.key.clone_from(key);
        } else if !has_noted && received.fields.key != *key {
            types.note_other_key(received);
            has_noted = true;
        }
    }
    for (idx, refusal) in checked.refused {
        let received = events.get_mut(idx).expect("it was checked");
        // An empty payload may mark a deletion, which must reach the other side.
        let is_exempt = received.fields.payload.is_empty()
            || (refusal.is_about_key() && received.has_key_of_broker);
        if !is_exempt {
            let mut reason = with_advice(refusal.to_string(), &received.fields);
            if let Some(advice) = advice_for_null(&refusal.errors, &received.fields.payload) {
                reason = format!("{reason}. {advice}");
            }
            received.refuse(reason);
        }
    }
    let mut guard = KeyGuard::new(bridge, node, topic);
    let mut keys = checked.keys.into_iter().peekable();
    for (idx, received) in events.into_iter().enumerate() {
        let in_field = keys.next_if(|(key_idx, _)| *key_idx == idx).map(|(_, key)| key);
        if received.is_refused() {
            continue;
        }
        let held = guard.admit(received, in_field.as_deref()).await.map_err(CommandError::from)?;
        if let Some(held) = held {
            return Err(Failure::Key(held));
        }
    }
    Ok(())
}

/// Adds to the reason of a refusal how the payload could have been decoded.
fn with_advice(reason: String, fields: &Fields) -> String {
    let pairs = headers::parse(&fields.headers).unwrap_or_default().into_iter();
    let pairs: Vec<_> = pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
    match advice_to_decode(&pairs, &fields.payload) {
        Some(advice) => format!("{advice}: {reason}"),
        None => reason,
    }
}

/// Names the remedy if a rejected field is null, which Go and Java write for values that were never set.
fn advice_for_null(errors: &[FieldError], payload: &[u8]) -> Option<String> {
    let payload: Value = serde_json::from_slice(payload).ok()?;
    let error = errors.iter().find(|error| {
        let pointer = error.pointer.strip_prefix("#/data").filter(|it| !it.is_empty());
        pointer.and_then(|it| payload.pointer(it)).is_some_and(Value::is_null)
    })?;
    Some(format!(
        "{} is null: make the field nullable, or give it a default and let the sender omit it \
         (in Go, tag a nil slice or map with omitempty)",
        error.pointer
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_rejected_null_gets_advice() {
        let errors = [FieldError { pointer: "#/data/tags".to_owned(), detail: String::new() }];
        let advice = advice_for_null(&errors, br#"{"tags":null}"#).unwrap();
        assert!(advice.starts_with("#/data/tags is null"), "{advice}");
        for payload in [r#"{"tags":1,"note":null}"#, "{}", "<a/>"] {
            assert_eq!(advice_for_null(&errors, payload.as_bytes()), None);
        }
    }
}
