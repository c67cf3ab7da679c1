//! Events as messages of other brokers: CloudEvents 1.0 in binary mode, which other tools understand.
//!
//! The payload stays as it is. Id, type, key and time are headers whose names depend on the broker,
//! such as `ce-id`. Other headers of an event are sent as attributes if their names allow it.

use bytes::Bytes;
use tidings_config::quantity::parse_time_ms;
use tidings_types::duplicate::DuplicateCheck;
use tidings_types::event::NewEvent;
use tidings_types::layout::headers;
use tidings_types::layout::records::Event;

/// How the attributes of CloudEvents are written as headers of a broker.
#[derive(Debug)]
pub(crate) struct HeaderStyle {
    /// The prefix of header names: `ce-` in `ce-id`.
    pub(crate) prefix: &'static str,
    /// The whole name of `datacontenttype`.
    pub(crate) content_type: &'static str,
    /// Whether values can only have visible ASCII. The rest is then escaped.
    pub(crate) is_ascii: bool,
}

impl HeaderStyle {
    fn name(&self, attribute: &str) -> String {
        match attribute {
            CONTENT_TYPE => self.content_type.to_owned(),
            _ => format!("{}{attribute}", self.prefix),
        }
    }

    /// The attribute of a header, in lower case.
    fn attribute(&self, name: &str) -> Option<String> {
        if name.eq_ignore_ascii_case(self.content_type) {
            return Some(CONTENT_TYPE.to_owned());
        }
        let (start, rest) = name.split_at_checked(self.prefix.len())?;
        start.eq_ignore_ascii_case(self.prefix).then(|| rest.to_ascii_lowercase())
    }

    /// Escapes the characters that a header cannot contain, as CloudEvents does over HTTP.
    fn encode(&self, text: &str) -> String {
        if self.is_ascii { escape(text, |byte| byte != b'"') } else { text.to_owned() }
    }

    fn decode(&self, text: &str) -> String {
        if self.is_ascii { decode(text) } else { text.to_owned() }
    }
}

/// A message as a broker stores it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Message {
    /// The place of the message at the broker, which is its id if it has no other id:
    /// `nats:ORDERS:1234`.
    pub(crate) position: String,
    /// The id by which the broker recognizes duplicates.
    pub(crate) id: Option<String>,
    /// Subject, key or routing key.
    pub(crate) key: String,
    /// When the broker stored it, in milliseconds since 1970.
    pub(crate) time_ms: u64,
    /// The broker does not say that time, so `time_ms` is the time of reading.
    pub(crate) is_time_unknown: bool,
    pub(crate) headers: Vec<(String, String)>,
    pub(crate) payload: Bytes,
    /// The broker has delivered the message before, so it may have been copied before.
    pub(crate) is_repeated: bool,
    /// Why the message cannot become an event, if the client has found a reason.
    pub(crate) error: Option<String>,
    /// The message is meant for the broker, such as a schedule. It is acknowledged, and becomes no
    /// event.
    pub(crate) is_instruction: bool,
}

impl Message {
    /// The message with which an event of this topic is sent.
    pub(crate) fn of(event: &Event, topic: &str, style: &HeaderStyle) -> Self {
        let mut own = headers::parse(event.headers()).unwrap_or_default();
        let id = restore(event.id(), ID_ENCODING, &mut own);
        let kind = restore(event.kind(), TYPE_ENCODING, &mut own);
        Self {
            id: Some(id.clone()),
            key: String::from_utf8_lossy(event.key()).into_owned(),
            headers: headers_of(event, (id, kind), &own, topic, style),
            payload: event.payload_bytes(),
            ..Self::default()
        }
    }

    /// The value of the first header with this name.
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().find(|(own, _)| own == name).map(|(_, value)| value.as_str())
    }
}

/// The fields that an event gets from a message. [`NewEvent`] borrows all of them.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Received {
    /// As in [`Message::position`].
    pub(crate) position: String,
    error: Option<String>,
    id: String,
    kind: String,
    pub(crate) key: String,
    time_ms: u64,
    is_time_unknown: bool,
    pub(crate) headers: Vec<u8>,
    pub(crate) payload: Bytes,
}

impl Received {
    /// A message without a type gets `kind`, and a message without a source gets `source`: its id
    /// is only unique among the messages that come from the same place. An empty id, type or source
    /// counts as missing.
    pub(crate) fn new(message: Message, style: &HeaderStyle, (kind, source): (&str, &str)) -> Self {
        let Message {
            position, id, key, time_ms, is_time_unknown, headers, payload, error, ..
        } = message;
        let mut event = Self {
            id: id.filter(|id| !id.is_empty()).unwrap_or_else(|| position.clone()),
            position,
            error,
            kind: kind.to_owned(),
            key,
            time_ms,
            is_time_unknown,
            headers: Vec::new(),
            payload,
        };
        let mut has_source = false;
        for (name, value) in headers {
            let Some(attribute) = style.attribute(&name) else {
                has_source |= name == headers::SOURCE;
                event.put(&name, &value);
                continue;
            };
            let value = style.decode(&value);
            match attribute.as_str() {
                "id" | "type" | headers::SOURCE if value.is_empty() => {}
                headers::SOURCE => {
                    has_source = true;
                    event.put(&attribute, &value);
                }
                "id" => event.id = value,
                "type" => event.kind = value,
                "partitionkey" => event.key = value,
                "time" => {
                    let own_ms = parse_time(&value);
                    event.time_ms = own_ms.unwrap_or(time_ms);
                    event.is_time_unknown = is_time_unknown && own_ms.is_none();
                }
                "specversion" => {}
                _ => event.put(&attribute, &value),
            }
        }
        if !has_source {
            event.put(headers::SOURCE, source);
        }
        for (text, encoding) in [(&mut event.id, ID_ENCODING), (&mut event.kind, TYPE_ENCODING)] {
            // Otherwise `a b` and `a%20b` would become one id.
            if !text.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'%') {
                *text = escape(text, |_| true);
                headers::put(&mut event.headers, encoding, PERCENT);
            }
        }
        event
    }

    fn put(&mut self, name: &str, value: &str) {
        headers::put(&mut self.headers, name, value);
    }

    /// Fails with the reason if the message cannot become an event.
    pub(crate) fn check(&self) -> Result<(), String> {
        match &self.error {
            Some(reason) => Err(reason.clone()),
            None => self.event().check().map_err(|reason| reason.to_string()),
        }
    }

    /// An equal id is not enough: senders reuse ids, and positions repeat in a stream that was created
    /// again. Headers are not compared, because a broker may add some when it delivers again.
    pub(crate) const fn duplicate_check(&self) -> DuplicateCheck {
        if self.is_time_unknown { DuplicateCheck::Content } else { DuplicateCheck::ContentAndTime }
    }

    pub(crate) fn event(&self) -> NewEvent<'_> {
        NewEvent {
            id: &self.id,
            kind: &self.kind,
            key: self.key.as_bytes(),
            time_ms: self.time_ms,
            headers: &self.headers,
            payload: &self.payload,
        }
    }
}

/// An id or a type as it arrived. Removes the header that says how it was encoded.
fn restore(text: &str, encoding: &str, headers: &mut Vec<(&str, &str)>) -> String {
    let n_marks = headers.extract_if(.., |header| *header == (encoding, PERCENT)).count();
    if n_marks == 0 { text.to_owned() } else { decode(text) }
}

/// The attributes of an event, and its `own` headers.
fn headers_of(
    event: &Event,
    (id, kind): (String, String),
    own: &[(&str, &str)],
    topic: &str,
    style: &HeaderStyle,
) -> Vec<(String, String)> {
    let find = |name: &str| own.iter().find(|(own, _)| *own == name).map(|(_, value)| *value);
    let mut attributes = vec![
        ("specversion", "1.0".to_owned()),
        ("id", id),
        ("type", kind),
        ("source", find(headers::SOURCE).unwrap_or(topic).to_owned()),
        ("time", tidings_api::time_text(event.time_ms)),
    ];
    let key = String::from_utf8_lossy(event.key());
    if !key.is_empty() {
        attributes.push(("partitionkey", key.into_owned()));
    }
    if find(CONTENT_TYPE).is_none()
        && serde_json::from_slice::<&serde_json::value::RawValue>(event.payload()).is_ok()
    {
        attributes.push((CONTENT_TYPE, "application/json".to_owned()));
    }
    let attributes = attributes.into_iter();
    let mut headers: Vec<_> =
        attributes.map(|(name, value)| (style.name(name), style.encode(&value))).collect();
    // An event can have a header with the name that an attribute gets here.
    let is_taken = |name: &str| style.attribute(name).is_some_and(|it| !is_attribute(&it));
    let own = own.iter().filter(|(name, _)| *name != headers::SOURCE && !is_taken(name));
    for (name, value) in own {
        let name = if is_attribute(name) { style.name(name) } else { style.encode(name) };
        headers.push((name, style.encode(value)));
    }
    headers
}

const CONTENT_TYPE: &str = "datacontenttype";
/// Ids and types of CloudEvents can be any text, but an event only takes visible ASCII. These headers say that
/// the other characters were escaped.
const ID_ENCODING: &str = "idencoding";
const TYPE_ENCODING: &str = "typeencoding";
const PERCENT: &str = "percent";

/// Whether a header of an event can be an attribute. The attributes that every event has keep their
/// meaning.
fn is_attribute(name: &str) -> bool {
    let is_own = ["specversion", "id", "type", "time", "partitionkey"].contains(&name);
    !is_own
        && !name.is_empty()
        && name.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit())
}

pub(crate) fn parse_time(text: &str) -> Option<u64> {
    parse_time_ms(text).ok()
}

/// Replaces each byte that is not visible ASCII or not allowed by `%` and its value.
pub(crate) fn escape(text: &str, is_allowed: impl Fn(u8) -> bool) -> String {
    let mut escaped = String::with_capacity(text.len());
    for byte in text.bytes() {
        if byte.is_ascii_graphic() && byte != b'%' && is_allowed(byte) {
            escaped.push(byte.into());
        } else {
            escaped.push_str(&format!("%{byte:02X}"));
        }
    }
    escaped
}

/// Text that is not escaped correctly stays as it is.
fn decode(text: &str) -> String {
    let mut decoded = Vec::with_capacity(text.len());
    let mut rest = text.as_bytes();
    while let Some((&byte, after)) = rest.split_first() {
        let digits = after.get(..2).filter(|_| byte == b'%').and_then(|it| str::from_utf8(it).ok());
        match digits.and_then(|digits| u8::from_str_radix(digits, 16).ok()) {
            Some(escaped) => {
                decoded.push(escaped);
                rest = after.get(2..).unwrap_or_default();
            }
            None => {
                decoded.push(byte);
                rest = after;
            }
        }
    }
    String::from_utf8(decoded).unwrap_or_else(|_| text.to_owned())
}

#[cfg(test)]
mod tests {
    use tidings_types::id::{ProducerId, Sequence, TopicId};
    use tidings_types::layout::records::{Records, RecordsBuilder};
    use tidings_types::offset::EventPosition;

    use super::*;

    const NATS: HeaderStyle =
        HeaderStyle { prefix: "ce-", content_type: "ce-datacontenttype", is_ascii: true };
    const KAFKA: HeaderStyle =
        HeaderStyle { prefix: "ce_", content_type: "content-type", is_ascii: false };

    const DEFAULTS: (&str, &str) = ("orders.v1", "bridge.in");

    fn stored(event: &NewEvent<'_>) -> Event {
        let mut builder = RecordsBuilder::with_capacity(0);
        builder.push(event);
        let records = builder.finish(TopicId::new(1), ProducerId::NONE, Sequence::new(0));
        Records::parse(records).unwrap().events().next().unwrap().unwrap()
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
        for style in [&NATS, &KAFKA] {
            let headers = Message::of(&event, "users", style).headers;
            let is_ascii = headers.iter().all(|(name, value)| {
                (name.to_owned() + value).bytes().all(|byte| byte.is_ascii_graphic())
            });
            assert_eq!(is_ascii, style.is_ascii);
            for (name, value) in [
                (format!("{}time", style.prefix), "2023-11-14T22:13:20.123Z"),
                (style.content_type.to_owned(), "application/json"),
            ] {
                assert!(headers.contains(&(name, value.to_owned())), "{headers:?}");
            }
            let payload = Bytes::copy_from_slice(event.payload());
            let message =
                Message { key: "mail.x".to_owned(), headers, payload, ..Message::default() };
            let received = Received::new(message, style, ("other.v1", "other"));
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
            [copy, stored(&event)].map(|it| Message::of(&it, "orders", &KAFKA));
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
        let received = Received::new(message.clone(), &NATS, DEFAULTS);
        let NewEvent { id, kind, key, time_ms, headers, .. } = received.event();
        assert_eq!((id, kind, key, time_ms), ("nats:ORDERS:7", "orders.v1", &b"orders.eu"[..], 5));
        assert_eq!(headers::parse(headers).unwrap(), [("source", "bridge.in")]);
        assert_eq!(received.check(), Ok(()));
        let known = Message { id: Some("m1".to_owned()), ..message };
        assert_eq!(Received::new(known, &NATS, DEFAULTS).event().id, "m1");
    }

    /// The time of reading differs each time, so it must not be compared. Every other time must be.
    #[test]
    fn only_a_time_of_the_message_tells_duplicates_apart() {
        let check = |is_time_unknown, time: &str| {
            let headers = vec![("ce_time".to_owned(), time.to_owned())];
            let message = Message { is_time_unknown, headers, ..Message::default() };
            Received::new(message, &KAFKA, DEFAULTS).duplicate_check()
        };
        assert_eq!(check(false, "no time"), DuplicateCheck::ContentAndTime);
        assert_eq!(check(true, "2026-01-02T03:04:05Z"), DuplicateCheck::ContentAndTime);
        assert_eq!(check(true, "no time"), DuplicateCheck::Content);
    }

    #[test]
    fn any_id_and_type_are_accepted_and_leave_as_they_came() {
        let sent_again = |id: &str, kind: &str| {
            let headers = [("ce_id", id), ("ce_type", kind), ("ce_source", "")];
            let headers = headers.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
            let (position, id) = ("kafka:a:0:7".to_owned(), Some(String::new()));
            let message = Message { position, id, headers, ..Message::default() };
            let received = Received::new(message, &KAFKA, DEFAULTS);
            assert_eq!(received.check(), Ok(()));
            let sent = Message::of(&stored(&received.event()), "orders", &KAFKA);
            assert_eq!(
                (sent.header("ce_idencoding"), sent.header("ce_id")),
                (None, sent.id.as_deref())
            );
            ["ce_id", "ce_type", "ce_source"].map(|name| sent.header(name).unwrap().to_owned())
        };
        assert_eq!(sent_again("", ""), ["kafka:a:0:7", "orders.v1", "bridge.in"]);
        for text in ["order 7", "50 %41", "50%41", "größe"] {
            assert_eq!(sent_again(text, text), [text, text, "bridge.in"]);
        }
    }
}
