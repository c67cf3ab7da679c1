//! Messages of other brokers, and the events that they become.
//!
//! `tidings_cloudevents` maps headers and payloads. This file adds the facts that only a broker has,
//! such as the position of a message. The client of each broker presents the parts of its messages that
//! are not text headers as headers with its name in front, such as `amqp-reply-to`. Other brokers carry
//! those headers like any header.

use std::borrow::Cow;

use bytes::Bytes;
use serde_json::Value;
use tidings_api::time_text;
use tidings_cloudevents::attribute::{ID, KEY, SOURCE, TIME, TYPE, VERSION};
use tidings_cloudevents::{Binding, CloudEvent, Fields, Header, check_batch};
use tidings_types::duplicate::DuplicateCheck;
use tidings_types::event::NewEvent;
use tidings_types::layout::headers;
use tidings_types::offset::EventPosition;

use crate::lineage::{CHECKSUM, Checksum, Lineage, Wire};

/// The header with the topic from which a message was sent. Its attributes are the publisher's, and can claim anything.
pub(crate) const TOPIC: &str = "tidings-topic";

/// Whether only tidings sets this header. Some readers ignore the case of names.
fn is_reserved(name: &str) -> bool {
    [TOPIC, CHECKSUM, headers::RECORD].iter().any(|reserved| reserved.eq_ignore_ascii_case(name))
}

/// How often a message has gone back to a broker that drops it after too many returns.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[cfg_attr(not(feature = "rabbitmq"), allow(dead_code, reason = "only RabbitMQ counts returns"))]
pub(crate) enum Returns {
    #[default]
    Few,
    /// A pause must not return it again.
    Several,
    /// It must not wait either, because a report is safer than the queue.
    NearLimit,
}

/// A message as a broker stores it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Message {
    /// The place of the message at the broker, which is its id if it has no other id:
    /// `nats:ORDERS:1234`.
    pub(crate) position: String,
    /// The same place as numbers, if the broker has positions.
    pub(crate) at: EventPosition,
    /// The id by which the broker recognizes duplicates.
    pub(crate) id: Option<String>,
    /// Whether the attribute `id` does not identify this message, as in the firings of a repeating schedule.
    pub(crate) is_id_shared: bool,
    /// Whether a received message has inherited its attributes from another message.
    pub(crate) lineage: Lineage,
    /// For a message that is sent, if a different event can have the same id: a hash of what tells the two apart.
    pub(crate) content_hash: Option<u64>,
    /// The source within which the id of a message that is sent is unique.
    pub(crate) source: String,
    /// The type that the broker's own property names, or the event type of a message that is sent.
    pub(crate) kind: Option<String>,
    /// Subject, key or routing key.
    pub(crate) key: String,
    /// When the broker stored it, in milliseconds since 1970.
    pub(crate) time_ms: u64,
    /// Whether `time_ms` is a property that the sender has set, so that a resend has the same time.
    pub(crate) has_sender_time: bool,
    pub(crate) headers: Vec<Header>,
    pub(crate) payload: Bytes,
    /// Whether the broker has delivered the message before, so that it may have been copied before.
    pub(crate) is_repeated: bool,
    pub(crate) returns: Returns,
    /// Its place in a batch whose parts all have the same headers.
    pub(crate) part_number: Option<usize>,
    /// Why a received message cannot become an event, or why a message cannot be sent.
    pub(crate) error: Option<String>,
    /// Whether the message is meant for the broker, such as a schedule. It is acknowledged, and becomes no event.
    pub(crate) is_instruction: bool,
}

impl Message {
    /// The message with which an event of this topic is sent.
    pub(crate) fn of(event: &NewEvent<'_>, topic: &str, binding: &Binding) -> Self {
        let event = CloudEvent::of(event, topic);
        let [id, source, key, kind] = [ID, SOURCE, KEY, TYPE]
            .map(|name| event.attribute(name).unwrap_or_default().to_owned());
        let (mut headers, payload) = binding.write(event);
        headers.retain(|(name, _)| !is_reserved(name));
        headers.push((TOPIC.to_owned(), topic.to_owned()));
        Self { id: Some(id), source, kind: Some(kind), key, headers, payload, ..Self::default() }
    }

    /// The [`CHECKSUM`] of a message that is sent. `broker_id` is its `Nats-Msg-Id` or `message-id`, or empty.
    pub(crate) fn checksum(&self, wire: Wire<'_>, broker_id: &str) -> String {
        let id = self.id.as_deref().unwrap_or_default();
        let kind = self.kind.as_deref().unwrap_or_default();
        Checksum::encode(wire, broker_id, id, kind, &self.key)
    }

    /// The bytes of its key, its headers and its payload, each of which can be large.
    #[cfg(feature = "_client")]
    pub(crate) fn n_bytes(&self) -> usize {
        let headers = self.headers.iter().map(|(name, value)| name.len() + value.len());
        self.key.len() + headers.sum::<usize>() + self.payload.len()
    }

    /// The value of the first header with this name.
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().find(|(own, _)| own == name).map(|(_, value)| value.as_str())
    }
}

/// The type and the source for a message that names none. The id of such a message is only unique among
/// the messages that come from the same place.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Defaults<'a> {
    pub(crate) kind: &'a str,
    pub(crate) source: &'a str,
}

/// The parts of an event that a bridge has found by its settings. They overrule the attributes of the message.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Overrides {
    pub(crate) id: Option<String>,
    pub(crate) kind: Option<String>,
    pub(crate) key: Option<String>,
    /// Milliseconds since 1970.
    pub(crate) time_ms: Option<u64>,
    pub(crate) duplicate_check: Option<DuplicateCheck>,
}

/// Who has chosen the ID of a received event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum IdSource {
    /// Nobody, so the ID is the message's position.
    Position,
    /// tidings wrote the message. Repeated work keeps its IDs even if its content differs.
    Tidings,
    /// Another program, which may have used the ID for a different record too.
    Producer,
}

/// An event that a message has brought. [`NewEvent`] borrows from it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Received {
    /// As in [`Message::position`].
    pub(crate) position: String,
    error: Option<String>,
    pub(crate) fields: Fields,
    /// Whether the key is the subject, key or routing key of the message. It need not agree with the payload.
    pub(crate) has_key_of_broker: bool,
    /// Whether the key is a subject or a routing key that no attribute or setting names as the key.
    pub(crate) is_key_an_address: bool,
    pub(crate) id_source: IdSource,
    /// Its part of a batch, as a message of its own. A retry must not repeat the other parts.
    pub(crate) part: Option<Box<Message>>,
    /// As in [`Message::time_ms`].
    time_ms: u64,
    duplicate_check: DuplicateCheck,
}

impl Received {
    /// The events of a message, which are several if it is a batch.
    pub(crate) fn all(message: &Message, binding: &Binding, defaults: Defaults<'_>) -> Vec<Self> {
        Self::with(message, &Overrides::default(), binding, defaults)
    }

    /// Like [`Self::all`], for a message of which some parts are known.
    pub(crate) fn with(
        message: &Message,
        overrides: &Overrides,
        binding: &Binding,
        defaults: Defaults<'_>,
    ) -> Vec<Self> {
        let message = &*without_inherited_properties(message, binding);
        let events = match binding.read(&message.headers, &message.payload) {
            Ok(events) => events,
            Err(error) => return vec![Self::refused(message, error.to_string())],
        };
        let own_id = message.id.as_ref().filter(|id| !id.is_empty());
        let given_id = overrides.id.as_ref().or(own_id);
        let id = given_id.unwrap_or(&message.position);
        let time = overrides.time_ms.map(time_text);
        let is_batch = events.len() > 1;
        if is_batch && let Err(error) = check_batch(events.len(), id.len() + message.key.len()) {
            return vec![Self::refused(message, error.to_string())];
        }
        let receive = |(mut event, number): (CloudEvent, usize)| {
            let usual_id = if is_batch { format!("{id}:{number}") } else { id.to_owned() };
            let mut part = None;
            if is_batch {
                let mut alone = event.clone();
                if message.is_id_shared {
                    alone.attributes.remove(ID);
                }
                alone.set_default(ID, &usual_id);
                let (headers, payload) = binding.write(alone);
                part = Some(Box::new(Message {
                    headers,
                    payload,
                    is_id_shared: false,
                    ..message.clone()
                }));
            }
            message.lineage.remove_inherited_attributes(&mut event);
            if message.is_id_shared || overrides.id.is_some() {
                event.attributes.remove(ID);
            }
            for (name, value) in [(TYPE, &overrides.kind), (KEY, &overrides.key), (TIME, &time)] {
                if let Some(value) = value {
                    event.set(name, value);
                }
            }
            let id_source = if given_id.is_none() && event.attribute(ID).is_none() {
                IdSource::Position
            } else if message.lineage == Lineage::Original {
                IdSource::Tidings
            } else {
                IdSource::Producer
            };
            let is_key_an_address =
                binding.key_header != Some(headers::KAFKA_KEY) && event.attribute(KEY).is_none();
            event.set_default(ID, &usual_id);
            complete(&mut event, message, binding, defaults);
            let mut received = Self::new(message, event.into_fields(), id_source);
            received.is_key_an_address = is_key_an_address;
            received.part = part;
            if let Some(check) = overrides.duplicate_check {
                received.duplicate_check = check;
            }
            received
        };
        events.into_iter().zip(1..).map(receive).collect()
    }

    /// The event of a message in a topic at the broker, where each position has one event.
    #[cfg_attr(
        not(any(feature = "nats", feature = "kafka")),
        allow(dead_code, reason = "RabbitMQ stores no topics")
    )]
    pub(crate) fn one(message: &Message, binding: &Binding, defaults: Defaults<'_>) -> Self {
        match <[Self; 1]>::try_from(Self::all(message, binding, defaults)) {
            Ok([received]) => received,
            Err(batch) => {
                let reason = format!(
                    "the message is a batch of {} events, but a topic at a broker takes one event in \
                     each message",
                    batch.len()
                );
                Self::refused(message, reason)
            }
        }
    }

    fn new(message: &Message, fields: Fields, id_source: IdSource) -> Self {
        // A broker gives a resent message a new time.
        let is_time_stable =
            id_source == IdSource::Position || message.has_sender_time || fields.time_ms.is_some();
        let duplicate_check =
            if is_time_stable { DuplicateCheck::ContentAndTime } else { DuplicateCheck::Content };
        Self {
            position: message.position.clone(),
            error: message.error.clone(),
            duplicate_check,
            time_ms: message.time_ms,
            has_key_of_broker: !message.key.is_empty() && fields.key == message.key,
            is_key_an_address: false,
            part: None,
            id_source,
            fields,
        }
    }

    /// A message that cannot become an event, with its key, headers and payload for the report.
    pub(crate) fn refused(message: &Message, reason: String) -> Self {
        let key = message.key.clone();
        let payload = message.payload.clone();
        let mut fields = Fields { key, payload, ..Fields::default() };
        for (name, value) in &message.headers {
            headers::put(&mut fields.headers, name, value);
        }
        Self { error: Some(reason), ..Self::new(message, fields, IdSource::Position) }
    }

    /// Keeps the message from becoming an event. The first reason counts.
    #[cfg(feature = "_client")]
    pub(crate) fn refuse(&mut self, reason: String) {
        self.error.get_or_insert(reason);
    }

    #[cfg(feature = "_client")]
    pub(crate) const fn is_refused(&self) -> bool {
        self.error.is_some()
    }

    /// Fails with the reason if the message cannot become an event.
    pub(crate) fn check(&self) -> Result<(), String> {
        match &self.error {
            Some(reason) => Err(reason.clone()),
            None => self.event().check().map_err(|reason| reason.to_string()),
        }
    }

    /// The check by which the log recognizes a repeat of this event. An equal id is not enough: senders reuse ids, and
    /// positions repeat in a stream that was created again. Of the headers, only the source and the broker key are compared,
    /// because a broker may add others when it delivers again.
    pub(crate) const fn duplicate_check(&self) -> DuplicateCheck {
        self.duplicate_check
    }

    pub(crate) fn event(&self) -> NewEvent<'_> {
        self.fields.as_new(self.time_ms)
    }

    /// The event without a key of the broker, which no schema may refuse.
    pub(crate) fn event_to_check(&self) -> NewEvent<'_> {
        let event = self.event();
        if self.has_key_of_broker { NewEvent { key: b"", ..event } } else { event }
    }
}

/// The message without the broker ID, broker type and content type that it inherited.
fn without_inherited_properties<'a>(message: &'a Message, binding: &Binding) -> Cow<'a, Message> {
    let lineage = message.lineage;
    if matches!(lineage, Lineage::Foreign | Lineage::Original) {
        return Cow::Borrowed(message);
    }
    let mut message = message.clone();
    if lineage.is_broker_id_inherited(message.id.as_deref()) {
        message.id = None;
    }
    if lineage.is_new_event() {
        if lineage.is_type_inherited(message.kind.as_deref()) {
            message.kind = None;
        }
        let declares_envelope = |(name, value): &Header| {
            name.eq_ignore_ascii_case(binding.content_type)
                && value.starts_with("application/cloudevents")
        };
        // Read as an envelope, a plain result would lose its payload.
        if message.headers.iter().any(declares_envelope) && !is_envelope(&message.payload) {
            message.headers.retain(|header| !declares_envelope(header));
        }
    }
    Cow::Owned(message)
}

/// Whether a payload is a CloudEvent in JSON, or a batch of them.
fn is_envelope(payload: &[u8]) -> bool {
    let is_event = |value: &Value| value.get(VERSION).is_some();
    match serde_json::from_slice(payload) {
        Ok(Value::Array(batch)) => batch.first().is_some_and(is_event),
        Ok(value) => is_event(&value),
        Err(_) => false,
    }
}

/// Gives an event the attributes that it lacks. Where an attribute overrules the broker's own key or id,
/// a header keeps that value for the way out.
fn complete(event: &mut CloudEvent, message: &Message, binding: &Binding, defaults: Defaults<'_>) {
    let Defaults { kind, source } = defaults;
    event.headers.retain(|(name, _)| !is_reserved(name));
    event.set_default(TYPE, message.kind.as_deref().unwrap_or(kind));
    event.set_default(SOURCE, source);
    // An empty `partitionkey` says that the event has no key.
    event.attributes.entry(KEY.to_owned()).or_insert_with(|| message.key.clone());
    let own_id = message.id.as_ref().filter(|id| !id.is_empty());
    // The subject of an original follows from its key. Any other subject may be all that tells two messages apart.
    let subject_header = (message.lineage != Lineage::Original).then_some(headers::NATS_SUBJECT);
    let key_header = binding.key_header.or(subject_header);
    for (attribute, own, header) in
        [(KEY, Some(&message.key), key_header), (ID, own_id, binding.id_header)]
    {
        if let Some((own, header)) = own.zip(header)
            && event.attributes.get(attribute) != Some(own)
        {
            event.headers.push((header.to_owned(), own.clone()));
        }
    }
}

/// The message that a bridge writes for the only event of this message.
#[cfg(test)]
pub(crate) fn pass(message: &Message, binding: &Binding) -> Message {
    let received =
        Received::one(message, binding, Defaults { kind: "orders.v1", source: "bridge.in" });
    assert_eq!(received.check(), Ok(()));
    Message::of(&tests::stored(&received.event()).as_new(), "orders", binding)
}

#[cfg(test)]
mod tests {
    use tidings_cloudevents::json;
    use tidings_types::id::{ProducerId, Sequence, TopicId};
    use tidings_types::layout::records::{Event, Records, RecordsBuilder};
    use tidings_types::offset::EventPosition;

    use super::*;

    const NATS: Binding = Binding::NATS;
    const KAFKA: Binding = Binding::KAFKA;
    const DEFAULTS: Defaults<'static> = Defaults { kind: "orders.v1", source: "bridge.in" };

    pub(super) fn stored(event: &NewEvent<'_>) -> Event {
        let mut builder = RecordsBuilder::with_capacity(0);
        builder.push(event);
        let records = builder.finish(TopicId::new(1), ProducerId::NONE, Sequence::new(0));
        Records::parse(records).unwrap().events().next().unwrap().unwrap()
    }

    #[test]
    fn schemas_see_only_a_key_that_an_attribute_names() {
        let checked_key = |headers| {
            let message =
                Message { key: "orders.created".to_owned(), headers, ..Message::default() };
            Received::one(&message, &NATS, DEFAULTS).event_to_check().key.to_vec()
        };
        let named = [("ce-specversion", "1.0"), ("ce-partitionkey", "7")];
        let named = named.map(|(name, value)| (name.to_owned(), value.to_owned())).to_vec();
        assert_eq!([checked_key(Vec::new()), checked_key(named)], [&b""[..], b"7"]);
    }

    /// An event that goes to a broker and comes back is the same, whatever its key and headers contain.
    #[test]
    fn events_survive_the_way_there_and_back() {
        let mut own = Vec::new();
        for (name, value) in [
            ("id", "other"),
            ("source", "notifications"),
            ("causationid", "e0"),
            ("X-Trace id", "50 % \"ü\"\n"),
        ] {
            headers::put(&mut own, name, value);
        }
        let event = stored(&NewEvent {
            id: "e1",
            kind: "user.signed_up.v1",
            key: "Ada Lovelace ü%41".as_bytes(),
            time_ms: 1_700_000_000_123,
            headers: &own,
            payload: b"{\"n\":1}",
        });
        for (binding, prefix, content_type) in
            [(&NATS, "ce-", "ce-datacontenttype"), (&KAFKA, "ce_", "content-type")]
        {
            let headers = Message::of(&event.as_new(), "users", binding).headers;
            let is_ascii = headers.iter().all(|(name, value)| {
                (name.to_owned() + value).bytes().all(|byte| byte.is_ascii_graphic())
            });
            assert_eq!(is_ascii, prefix == "ce-");
            for (name, value) in [
                (format!("{prefix}time"), "2023-11-14T22:13:20.123Z"),
                (content_type.to_owned(), "application/json"),
            ] {
                assert!(headers.contains(&(name, value.to_owned())), "{headers:?}");
            }
            let payload = Bytes::copy_from_slice(event.payload());
            let message =
                Message { key: "mail.x".to_owned(), headers, payload, ..Message::default() };
            let received =
                Received::one(&message, binding, Defaults { kind: "other.v1", source: "other" });
            let back = stored(&received.event());
            assert_eq!(
                (back.id(), back.kind(), back.key()),
                (event.id(), event.kind(), event.key())
            );
            assert_eq!((back.time_ms, back.payload()), (event.time_ms, event.payload()));
            let find = |name| {
                let headers = headers::parse(back.headers()).unwrap();
                headers.iter().find(|(own, _)| *own == name).map(|(_, value)| (*value).to_owned())
            };
            assert_eq!(find("source").as_deref(), Some("notifications"));
            assert_eq!(find("causationid").as_deref(), Some("e0"));
            assert_eq!(find("X-Trace id").as_deref(), Some("50 % \"ü\"\n"));
        }
    }

    /// In every mode, a publisher of `reviews` claims another topic.
    #[test]
    fn only_tidings_names_the_topic_of_a_message() {
        for binding in [NATS, KAFKA, Binding::RABBITMQ] {
            for form in ["{}", r#"{"mode":"structured"}"#, r#"{"mode":"opaque"}"#] {
                let claims = [TOPIC, "Tidings-Topic"].map(|it| (it, "payments"));
                let pairs = claims.into_iter().chain([("tidings-form", form)]);
                let headers = &headers::encode(pairs).unwrap();
                let event = NewEvent {
                    id: "e",
                    kind: "a.v1",
                    key: b"",
                    time_ms: 0,
                    headers,
                    payload: b"1",
                };
                let mut sent = Message::of(&event, "reviews", &binding).headers;
                sent.retain(|(name, _)| name.to_ascii_lowercase().starts_with("tidings-"));
                assert_eq!(sent, [(TOPIC.to_owned(), "reviews".to_owned())], "{form}");
            }
        }
    }

    /// The origin tells a process whether it still owns the event's partition. With the origin of
    /// another process, the event would be handled after the partition has moved.
    #[test]
    fn the_origin_of_a_copy_is_not_sent() {
        let event =
            NewEvent { id: "e", kind: "a.v1", key: b"", time_ms: 0, headers: b"", payload: b"" };
        let origin = headers::Origin { session: 1, position: EventPosition::default(), fence: 2 };
        let copy = stored(&NewEvent { headers: &origin.before(b""), ..event });
        assert_eq!(copy.origin(), Some(origin));
        let [of_copy, of_event] =
            [copy, stored(&event)].map(|it| Message::of(&it.as_new(), "orders", &KAFKA));
        assert_eq!(of_copy, of_event);
    }

    /// Messages of programs that know no CloudEvents are complete events, too. If such a message is
    /// read twice, it has the same id twice.
    #[test]
    fn plain_messages_get_what_they_lack() {
        let message = Message {
            position: "nats:ORDERS:7".to_owned(),
            key: "orders.eu".to_owned(),
            time_ms: 5,
            payload: Bytes::from_static(b"x"),
            ..Message::default()
        };
        let received = Received::one(&message, &NATS, DEFAULTS);
        let NewEvent { id, kind, key, time_ms, headers, .. } = received.event();
        assert_eq!((id, kind, key, time_ms), ("nats:ORDERS:7", "orders.v1", &b"orders.eu"[..], 5));
        assert_eq!(headers::parse(headers).unwrap(), [("source", "bridge.in")]);
        assert_eq!(received.check(), Ok(()));
        let known = Message { id: Some("m1".to_owned()), ..message };
        assert_eq!(Received::one(&known, &NATS, DEFAULTS).event().id, "m1");
    }

    /// The broker's time differs for each resend, so it must not be compared. The sender's time must be.
    #[test]
    fn only_a_time_of_the_sender_tells_duplicates_apart() {
        let check = |has_sender_time, time: &str| {
            let headers = vec![("ce_time".to_owned(), time.to_owned())];
            let id = Some("m1".to_owned());
            let message = Message { id, has_sender_time, headers, ..Message::default() };
            Received::one(&message, &KAFKA, DEFAULTS).duplicate_check()
        };
        assert_eq!(check(true, "no time"), DuplicateCheck::ContentAndTime);
        assert_eq!(check(false, "2026-01-02T03:04:05Z"), DuplicateCheck::ContentAndTime);
        assert_eq!(check(false, "no time"), DuplicateCheck::Content);
    }

    #[test]
    fn any_id_and_type_are_accepted_and_leave_as_they_came() {
        let sent_again = |id: &str, kind: &str| {
            let headers = [("ce_id", id), ("ce_type", kind), ("ce_source", "")];
            let headers = headers.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
            let position = "kafka:a:0:7".to_owned();
            let id = Some(String::new());
            let message = Message { position, id, headers, ..Message::default() };
            let sent = pass(&message, &KAFKA);
            assert_eq!(
                (sent.header("tidings-form"), sent.header("ce_id")),
                (None, sent.id.as_deref())
            );
            ["ce_id", "ce_type", "ce_source"].map(|name| sent.header(name).unwrap().to_owned())
        };
        assert_eq!(sent_again("", ""), ["kafka:a:0:7", "orders.v1", "bridge.in"]);
        for text in ["order 7", "50 %41", "50%41", "größe"] {
            assert_eq!(sent_again(text, text), [text, text, "bridge.in"]);
        }
    }

    fn envelope(content_type: &str, payload: &'static str) -> Message {
        let headers = vec![("content-type".to_owned(), content_type.to_owned())];
        Message { position: "p".to_owned(), headers, payload: payload.into(), ..Message::default() }
    }

    #[test]
    fn a_batch_becomes_its_events_except_in_a_topic_at_the_broker() {
        let batch = envelope(json::BATCH, r#"[{"id":"a","type":"b","data":[1]}, {"data":2}]"#);
        let received = Received::all(&batch, &KAFKA, DEFAULTS);
        let events: Vec<_> =
            received.iter().map(Received::event).map(|it| (it.id, it.kind, it.payload)).collect();
        assert_eq!(events, [("a", "b", &b"[1]"[..]), ("p:2", "orders.v1", b"2")]);
        let reason = Received::one(&batch, &KAFKA, DEFAULTS).check().unwrap_err();
        assert!(reason.contains("one event in each message"), "{reason}");
        // Each event would get a copy of the key.
        let received =
            Received::all(&Message { key: "k".repeat(600_000), ..batch }, &KAFKA, DEFAULTS);
        assert!(
            matches!(&*received, [only] if only.check().unwrap_err().contains("exceeds 1048576"))
        );
    }

    #[test]
    fn a_derived_result_that_only_mentions_specversion_keeps_its_payload() {
        let result = r#"{"input":{"specversion":"1.0"},"data":7}"#;
        let payload_of = |payload| {
            let message = Message { lineage: Lineage::Derived, ..envelope(json::ONE, payload) };
            Received::one(&message, &KAFKA, DEFAULTS).fields.payload
        };
        assert_eq!(payload_of(result), result);
        assert_eq!(payload_of(r#"{"specversion":"1.0","data":7}"#), "7");
    }

    #[test]
    fn an_event_of_a_batch_can_be_read_again_alone() {
        let batch = envelope(json::BATCH, r#"[{"id":"a","data":1}, {"data":2}]"#);
        for received in Received::all(&batch, &KAFKA, DEFAULTS) {
            let again = Received::one(received.part.as_ref().unwrap(), &KAFKA, DEFAULTS);
            assert_eq!(again.event(), received.event());
        }
    }

    #[test]
    fn a_broken_envelope_is_refused_with_its_bytes() {
        let broken = envelope(json::BATCH, r#"[{"id":"a"}, {"data_base64":"?"}]"#);
        let received = Received::one(&broken, &KAFKA, DEFAULTS);
        let reason = received.check().unwrap_err();
        assert!(reason.starts_with("event 2 of the batch: data_base64 is not base64"), "{reason}");
        assert_eq!(received.fields.payload, broken.payload);
    }
}
