//! The signed request for an event, by <https://www.standardwebhooks.com>.

use aws_lc_rs::digest::{self, SHA256};
use aws_lc_rs::hmac::{self, Key};
use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD, Engine};
use reqwest::header::HeaderMap;
use tidings_cloudevents::attribute::{ID, SOURCE, TOPIC, TRACE_CONTEXT};
use tidings_cloudevents::{CloudEvent, json};
use tidings_types::duplicate::DuplicateCheck;
use tidings_types::layout::headers::RECORD;
use tidings_types::layout::records::Event;

#[derive(Debug)]
pub(super) struct Request {
    pub(super) headers: HeaderMap,
    /// The CloudEvent in JSON, also if its data is binary: the official libraries expect JSON.
    pub(super) body: String,
}

impl Request {
    /// The signed request for an event. `now_secs` is the time of this attempt, since 1970. Each key adds a signature.
    pub(super) fn new(event: &Event, topic: &str, keys: &[Key], now_secs: u64) -> Self {
        let type_and_key = (event.check == DuplicateCheck::Id).then(|| event.type_and_key_hash());
        let record = event.header(RECORD);
        let mut event = CloudEvent::of(&event.as_new(), topic);
        let mut headers = HeaderMap::new();
        for name in TRACE_CONTEXT {
            if let Some(Ok(value)) = event.attribute(name).map(str::parse) {
                headers.insert(name, value);
            }
        }
        let id = message_id(&event, topic, type_and_key, record);
        name_topic(&mut event, topic);
        let body = json::to_string(event);
        let signed = format!("{id}.{now_secs}.{body}");
        let sign =
            |key| format!("v1,{}", BASE64_STANDARD.encode(hmac::sign(key, signed.as_bytes())));
        let signatures = keys.iter().map(sign).collect::<Vec<_>>().join(" ");
        headers.insert("webhook-id", id.parse().expect("base64 is ASCII"));
        headers.insert("webhook-timestamp", now_secs.into());
        headers.insert("webhook-signature", signatures.parse().expect("base64 is ASCII"));
        Self { headers, body }
    }
}

/// Names the topic in the attributes of an event. The signature vouches for the body, so a publisher must not make its
/// event look like one of another topic. Many receivers route by `source`, and recognize a repeat by `source` and `id`,
/// so the source begins with the topic too. No name of a topic has a slash.
fn name_topic(event: &mut CloudEvent, topic: &str) {
    let source = match event.attribute(SOURCE) {
        Some(own) if own != topic => format!("{topic}/{own}"),
        _ => topic.to_owned(),
    };
    event.set(SOURCE, &source);
    event.set(TOPIC, topic);
}

/// The id of the request for an event. Receivers drop a request whose id they know. The id of an event is unique only
/// within its topic and its source, and it can contain dots, which separate the signed parts. An id that a publisher
/// has chosen may also name events of other types or keys, so it comes with `type_and_key`. An id from a broker
/// comes with the hash of its `record`.
fn message_id(
    event: &CloudEvent,
    topic: &str,
    type_and_key: Option<u64>,
    record: Option<&str>,
) -> String {
    let [source, id] = [SOURCE, ID].map(|name| event.attribute(name).unwrap_or_default());
    let mut hash = digest::Context::new(&SHA256);
    for part in [topic, source, id].into_iter().chain(record) {
        hash.update(&(part.len() as u64).to_be_bytes());
        hash.update(part.as_bytes());
    }
    if let Some(type_and_key) = type_and_key {
        hash.update(&type_and_key.to_be_bytes());
    }
    format!("msg_{}", BASE64_URL_SAFE_NO_PAD.encode(hash.finish()))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::time::UNIX_EPOCH;

    use serde_json::{Value, json};
    use standardwebhooks::{Webhook, WebhookError};
    use tidings_types::event::NewEvent;
    use tidings_types::id::TopicId;
    use tidings_types::layout::headers;
    use tidings_types::layout::records::{only_event, single_event};

    use super::*;

    fn stored(event: &NewEvent<'_>) -> Event {
        only_event(single_event(TopicId::new(1), event)).unwrap()
    }

    fn id_of([topic, source, id]: [&str; 3]) -> String {
        let mut event = CloudEvent::default();
        event.set_default(SOURCE, source);
        event.set_default(ID, id);
        message_id(&event, topic, None, None)
    }

    #[test]
    fn a_chosen_id_is_told_apart_by_its_type_and_key() {
        let id_of = |kind, key: &str, payload: &str| {
            let [key, payload] = [key, payload].map(str::as_bytes);
            let event = NewEvent { id: "order-7", kind, key, time_ms: 0, headers: b"", payload };
            let mut event = stored(&event);
            event.check = DuplicateCheck::Id;
            Request::new(&event, "orders", &[], 0).headers["webhook-id"].clone()
        };
        let placed = id_of("placed.v1", "ada", "1");
        assert_eq!(placed, id_of("placed.v1", "ada", "2"));
        assert_ne!(placed, id_of("paid.v1", "ada", "1"));
        assert_ne!(placed, id_of("placed.v1", "bob", "1"));
    }

    #[test]
    fn bridged_records_that_share_an_id_are_told_apart() {
        let id_of = |record| {
            let headers = &headers::encode([(RECORD, record)].into_iter()).unwrap();
            let event =
                NewEvent { id: "e1", kind: "a.v1", key: b"", time_ms: 0, headers, payload: b"1" };
            Request::new(&stored(&event), "orders", &[], 0).headers["webhook-id"].clone()
        };
        assert_eq!(id_of("a"), id_of("a"));
        assert_ne!(id_of("a"), id_of("b"));
    }

    #[test]
    fn the_id_tells_topics_and_sources_apart() {
        let events = [["a", "b", "1.1"], ["x", "b", "1.1"], ["a", "x", "1.1"], ["a", "b1", ".1"]];
        assert_eq!(BTreeSet::from(events.map(id_of)).len(), events.len());
    }

    /// A publisher of `reviews` tries each header that could make its event pass for an event of `payments`.
    #[test]
    fn no_header_changes_the_topic_or_the_start_of_the_source() {
        let named = |topic, pairs: &[(&str, &str)]| {
            let headers = &headers::encode(pairs.iter().copied()).unwrap();
            let event =
                NewEvent { id: "1", kind: "paid.v1", key: b"", time_ms: 0, headers, payload: b"1" };
            let body: Value = Request::new(&stored(&event), topic, &[], 0).body.parse().unwrap();
            json!([body[TOPIC], body[SOURCE]])
        };
        assert_eq!(named("payments", &[]), json!(["payments", "payments"]));
        let form = |json| ("tidings-form", json);
        for (pairs, source) in [
            (vec![(SOURCE, "payments")], "reviews/payments"),
            (vec![(TOPIC, "payments")], "reviews"),
            (vec![(TOPIC, "payments"), form(r#"{"attributes":["tidingstopic"]}"#)], "reviews"),
            (vec![(SOURCE, "payments"), form(r#"{"plain":["source"]}"#)], "reviews"),
            (vec![(SOURCE, "payments"), form(r#"{"mode":"opaque"}"#)], "reviews/payments"),
        ] {
            assert_eq!(named("reviews", &pairs), json!(["reviews", source]), "{pairs:?}");
        }
        // As a literal, this name of a topic would be a number.
        let literals = form(r#"{"literals":["source","tidingstopic"]}"#);
        assert_eq!(named("7", &[literals]), json!(["7", "7"]));
    }

    #[test]
    fn an_escaped_type_does_not_pass_for_another_type() {
        let form = [("tidings-form", r#"{"encoded":["type"]}"#)];
        let headers = &headers::encode(form.into_iter()).unwrap();
        let event =
            NewEvent { id: "1", kind: "paid%2Ev1", key: b"", time_ms: 0, headers, payload: b"1" };
        let body: Value = Request::new(&stored(&event), "payments", &[], 0).body.parse().unwrap();
        assert_eq!(body["type"], "paid%2Ev1");
    }

    /// Receivers store these ids, so an upgrade must not change them.
    #[test]
    fn the_id_is_stable_and_has_no_dot() {
        assert_eq!(id_of(["a", "b", "1.1"]), "msg_JEGbEO-_a0W82BDhtQfzS86BiqoMoxZtcmsWfdPdsqA");
    }

    #[test]
    fn standardwebhooks_1_0_1_refuses_a_binary_body_but_verifies_an_event_with_binary_data() {
        let payload = b"\xff\x00\xfe";
        let event = NewEvent { id: "1", kind: "a.v1", key: b"", time_ms: 0, headers: b"", payload };
        let keys = [1, 2].map(|byte| Key::new(hmac::HMAC_SHA256, &[byte; 32]));
        let now_secs = UNIX_EPOCH.elapsed().unwrap().as_secs();
        let Request { headers, body } = Request::new(&stored(&event), "files", &keys, now_secs);
        assert!(body.contains(r#""data_base64":"/wD+""#), "{body}");

        let verify =
            |byte, body| Webhook::from_bytes(vec![byte; 32]).unwrap().verify(body, &headers);
        verify(1, body.as_bytes()).unwrap();
        verify(2, body.as_bytes()).unwrap();
        assert!(matches!(verify(3, body.as_bytes()), Err(WebhookError::InvalidSignature)));
        assert!(matches!(verify(1, payload), Err(WebhookError::InvalidPayload)));
    }
}
