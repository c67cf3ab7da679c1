//! The headers of an event: pairs of names and values.
//!
//! An [`Origin`] or a [`ReplyAddress`], and the name of the publisher, can precede them.
//!
//! ```text
//!   0xffff u16 · partition u32 · offset u64 · session u64 · fence u64   (only in a copy)
//!   0xfffe u16 · asked_ms u64 · ask u16 · idx u32 · priority u8         (only in a request)
//!              · group length u8 · caller length u8 · group · caller
//!   0xfffd u16 · length u8 · publisher                                  (from a named client over HTTP, or scheduled by an instance)
//!   name length u16 · value length u16 · name · value                   (for each header)
//! ```
//!
//! In a cell, a note in parentheses can begin the publisher, and says [how the event has come there](Way).
//! In a bridged event, the mark of an [`UncheckedKey`] can stand in place of the publisher.
//!
//! The publisher sets them. `HEADERS_BYTES_MAX` limits their encoded size, which also counts towards
//! the size of the event. Events that a handler emits get [`CAUSE`] and [`SOURCE`].

use bytes::{Buf, BufMut};

use super::byte_reader::Malformed;
use super::records::{Event, REPLY_ADDRESS_MARK};
use crate::cell::Way;
use crate::cell::mirror::Stamp;
use crate::event::BadEvent;
use crate::key::{UncheckedKey, key_hash};
use crate::limits::HEADERS_BYTES_MAX;
use crate::name::GroupName;
use crate::offset::{EventPosition, GroupEpoch, Offset};
use crate::priority::Priority;

/// Header with the id of the event whose handler emitted this event. Named as in CloudEvents.
pub const CAUSE: &str = "causationid";
/// Header with the group whose handler emitted the event. Named as in CloudEvents.
pub const SOURCE: &str = "source";
/// Header of an emitted event whose handler chose an ID that has the form of a derived one.
pub const CHOSEN_ID: &str = "chosenid";
/// Header of a bridged event whose ID another program has chosen: a hash of its content. It tells apart different
/// records with one ID, however much time lies between them.
pub const RECORD: &str = "tidings-record";
/// Header with the key of a record at Kafka, if that is not the key of its event.
pub const KAFKA_KEY: &str = "kafka-key";
/// Header with the subject of another program's NATS message, if that is not the key of its event.
pub const NATS_SUBJECT: &str = "nats-subject";
/// The headers that keep a message's own key at each kind of broker.
pub const BROKER_KEYS: [&str; 3] = [KAFKA_KEY, NATS_SUBJECT, "amqp-routing-key"];
/// Header that says how a binary key of Kafka has become text.
pub const KEY_ENCODING: &str = "kafka-key-encoding";
/// The only value of [`KEY_ENCODING`].
pub const HEX: &str = "hex";

/// Begins an origin. No name has this length, so a publisher cannot forge an origin.
const ORIGIN_MARK: [u8; 2] = u16::MAX.to_le_bytes();
const ORIGIN_BYTES: usize = 28;

/// Where the original of an event in a [copy](crate::name::TopicName::is_copy) is stored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Origin {
    /// The session in which the event was read. A process gets a new session each time that it takes over a partition,
    /// and no session is ever reused.
    pub session: u64,
    pub position: EventPosition,
    /// The fencing token of the session: the wall time at which it began, in milliseconds since 1970.
    pub fence: u64,
}

impl Origin {
    /// Returns these encoded headers with the origin in front.
    pub fn before(&self, headers: &[u8]) -> Vec<u8> {
        let mut encoded = Vec::with_capacity(ORIGIN_MARK.len() + ORIGIN_BYTES + headers.len());
        encoded.put_slice(&ORIGIN_MARK);
        encoded.put_u32_le(self.position.partition);
        encoded.put_u64_le(self.position.offset.get());
        encoded.put_u64_le(self.session);
        encoded.put_u64_le(self.fence);
        encoded.put_slice(headers);
        encoded
    }

    /// The origin at the start of encoded headers, and the bytes after it.
    fn split(headers: &[u8]) -> Option<(Self, &[u8])> {
        let (mut origin, rest) =
            headers.strip_prefix(&ORIGIN_MARK)?.split_at_checked(ORIGIN_BYTES)?;
        let position = EventPosition::new(origin.get_u32_le(), origin.get_u64_le());
        Some((Self { position, session: origin.get_u64_le(), fence: origin.get_u64_le() }, rest))
    }
}

/// Makes an event a request. It is no header, so an event that is read and published again is no request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplyAddress<'a> {
    /// The group that is asked.
    pub group: &'a str,
    /// The credential that gets the answer. `None` stands for operators and for the programs that are nodes, and is
    /// the only value in the request of an ask.
    pub caller: Option<&'a str>,
    /// The wall time at which it was sent, in milliseconds since 1970. Unlike the time of the event, no author chooses it.
    pub asked_ms: u64,
    /// Present if a handler has asked.
    pub ask: Option<AskPlace>,
}

/// The place of a request in an [ask](super::ask).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AskPlace {
    /// The number of the ask in its handler call, from 1.
    pub number: u16,
    /// The place of the request in the ask, from 0.
    pub idx: u32,
    /// The priority of the asking event.
    pub priority: Priority,
}

/// The size of a reply address between its mark and its names.
const ADDRESS_FIXED_BYTES: usize = 17;

impl<'a> ReplyAddress<'a> {
    /// Returns these encoded headers with the address in front.
    ///
    /// # Panics
    /// If the group or the caller is too long to be a name.
    pub fn before(&self, headers: &[u8]) -> Vec<u8> {
        let names = [self.group, self.caller.unwrap_or_default()];
        let n_bytes = ADDRESS_FIXED_BYTES + names.map(str::len).iter().sum::<usize>();
        let mut encoded = Vec::with_capacity(REPLY_ADDRESS_MARK.len() + n_bytes + headers.len());
        encoded.put_slice(&REPLY_ADDRESS_MARK);
        encoded.put_u64_le(self.asked_ms);
        encoded.put_u16_le(self.ask.map_or(0, |place| place.number));
        encoded.put_u32_le(self.ask.map_or(0, |place| place.idx));
        encoded.put_u8(self.ask.map_or(0, |place| place.priority.to_byte()));
        encoded.extend(names.map(|name| u8::try_from(name.len()).expect("a name is short")));
        names.iter().for_each(|name| encoded.put_slice(name.as_bytes()));
        encoded.put_slice(headers);
        encoded
    }

    /// The address at the start of encoded headers, and the bytes after it.
    fn split(headers: &'a [u8]) -> Option<(Self, &'a [u8])> {
        let (mut fixed, rest) =
            headers.strip_prefix(&REPLY_ADDRESS_MARK)?.split_at_checked(ADDRESS_FIXED_BYTES)?;
        let asked_ms = fixed.get_u64_le();
        let place = AskPlace {
            number: fixed.get_u16_le(),
            idx: fixed.get_u32_le(),
            priority: Priority::from_byte(fixed.get_u8()),
        };
        let (group, rest) = rest.split_at_checked(fixed.get_u8().into())?;
        let (caller, rest) = rest.split_at_checked(fixed.get_u8().into())?;
        let group = str::from_utf8(group).ok()?;
        let caller = Some(str::from_utf8(caller).ok()?).filter(|caller| !caller.is_empty());
        let ask = (place.number > 0).then_some(place);
        Some((Self { group, caller, asked_ms, ask }, rest))
    }
}

/// Begins the name of the publisher. Like a reply address, it is no header, and no header can forge it.
const PUBLISHER_MARK: [u8; 2] = (u16::MAX - 2).to_le_bytes();

/// Begins the stored name of a publisher that has no credential. No name of a credential has this character.
const PROGRAM_PREFIX: char = '~';

/// The stored name of a program that has named itself. A credential with that name does not own its events.
pub fn program_as_publisher(program: &str) -> String {
    format!("{PROGRAM_PREFIX}{program}")
}

/// Returns encoded headers, which name no publisher yet, with the name of their publisher.
///
/// # Panics
/// If `publisher` is too long to be a name.
pub fn with_publisher(encoded: &[u8], publisher: &str) -> Vec<u8> {
    let (address, pairs) = split_address(encoded);
    let length = [u8::try_from(publisher.len()).expect("a name is short")];
    [address, &PUBLISHER_MARK, &length, publisher.as_bytes(), pairs].concat()
}

/// The marks of an [`UncheckedKey`]. No client can have such a name, and releases that don't know them only show them.
const ADDRESS_KEY: &str = "?address";
const PRODUCER_KEY: &str = "?producer";

/// Returns a bridged event's encoded headers with the mark of its [unchecked key](Event::unchecked_key).
pub fn with_unchecked_key(encoded: &[u8], key: UncheckedKey) -> Vec<u8> {
    match key {
        UncheckedKey::Address => with_publisher(encoded, ADDRESS_KEY),
        UncheckedKey::Producer => with_publisher(encoded, PRODUCER_KEY),
    }
}

/// Begins the note of an event that a cell has got through the broker. No client can have such a name.
///
/// ```text
///   (broker)NAME   (broker mirrored)NAME   (broker STAMP STAMP)NAME
/// ```
const NOTE_START: &str = "(broker";
const MIRRORED: &str = " mirrored";
/// The most stamps of an event. These are its first stamp and its last ones.
const STAMPS_MAX: usize = 4;

/// Appends the headers that an event has after its way [through the broker](Event::is_from_broker).
pub fn put_from_broker(encoded: &[u8], target: &mut Vec<u8>) {
    put_with_note(encoded, "", target);
}

/// Appends the headers that an event has in a [mirror](crate::cell::mirror).
pub fn put_mirrored(encoded: &[u8], target: &mut Vec<u8>) {
    put_with_note(encoded, MIRRORED, target);
}

/// Appends the headers that an event has after it has moved away from the place of this stamp.
pub fn put_moved(encoded: &[u8], stamp: Stamp, target: &mut Vec<u8>) {
    let name = split_publisher(encoded).map_or("", |(publisher, _)| split_note(publisher).name);
    let capacity = usize::from(u8::MAX).saturating_sub(NOTE_START.len() + 1 + name.len());
    let mut stamps: Vec<_> = stamps_of(encoded).chain([stamp]).map(|it| format!(" {it}")).collect();
    while stamps.len() > STAMPS_MAX || stamps.len() > 2 && stamps.concat().len() > capacity {
        stamps.remove(1);
    }
    put_with_note(encoded, &stamps.concat(), target);
}

fn put_with_note(encoded: &[u8], note: &str, target: &mut Vec<u8>) {
    let (address, rest) = split_address(encoded);
    let (publisher, pairs) = split_publisher(encoded).unwrap_or(("", rest));
    let name = split_note(publisher).name;
    let n_note_bytes = NOTE_START.len() + note.len() + 1;
    // Only a faulty instance names a publisher that is longer than a name.
    let name = name.get(..name.len().min(usize::from(u8::MAX) - n_note_bytes)).unwrap_or_default();
    target.put_slice(address);
    target.put_slice(&PUBLISHER_MARK);
    target.put_u8((n_note_bytes + name.len()) as u8);
    for text in [NOTE_START, note, ")", name] {
        target.put_slice(text.as_bytes());
    }
    target.put_slice(pairs);
}

/// The parts of a stored publisher.
struct NotedPublisher<'a> {
    /// The text between [`NOTE_START`] and the closing parenthesis.
    note: Option<&'a str>,
    name: &'a str,
}

fn split_note(publisher: &str) -> NotedPublisher<'_> {
    match publisher.strip_prefix(NOTE_START).and_then(|rest| rest.split_once(')')) {
        Some((note, name)) => NotedPublisher { note: Some(note), name },
        None => NotedPublisher { note: None, name: publisher },
    }
}

fn note_of(encoded: &[u8]) -> Option<&str> {
    split_note(split_publisher(encoded)?.0).note
}

fn stamps_of(encoded: &[u8]) -> impl Iterator<Item = Stamp> {
    note_of(encoded).unwrap_or_default().split_ascii_whitespace().filter_map(Stamp::parse)
}

/// The publisher that encoded headers name, and their pairs.
fn split_publisher(encoded: &[u8]) -> Option<(&str, &[u8])> {
    let (&n_bytes, rest) = split_address(encoded).1.strip_prefix(&PUBLISHER_MARK)?.split_first()?;
    let (publisher, pairs) = rest.split_at_checked(n_bytes.into())?;
    Some((str::from_utf8(publisher).ok()?, pairs))
}

/// Splits encoded headers into all that precedes their pairs, and their pairs.
fn split_prefix(encoded: &[u8]) -> (&[u8], &[u8]) {
    // The second byte of each mark has all bits set, and most events have no mark.
    if encoded.get(1) != Some(&u8::MAX) {
        return encoded.split_at(0);
    }
    match split_publisher(encoded) {
        Some((_, pairs)) => encoded.split_at(encoded.len() - pairs.len()),
        None => split_address(encoded),
    }
}

/// Splits encoded headers into their origin or reply address, if they have one, and the rest.
fn split_address(encoded: &[u8]) -> (&[u8], &[u8]) {
    let after_address = || ReplyAddress::split(encoded).map(|(_, pairs)| pairs);
    let pairs = Origin::split(encoded).map(|(_, pairs)| pairs).or_else(after_address);
    encoded.split_at(encoded.len() - pairs.unwrap_or(encoded).len())
}

impl Event {
    /// The credential or the [program](program_as_publisher) that has published the event over HTTP, or scheduled it
    /// from an instance.
    pub fn publisher(&self) -> Option<&str> {
        let (publisher, _) = split_publisher(self.headers())?;
        Some(split_note(publisher).name).filter(|it| !it.is_empty())
    }

    /// Whether the event has come to this [cell](crate::cell) through the broker.
    pub fn is_from_broker(&self) -> bool {
        split_publisher(self.headers()).is_some_and(|(name, _)| name.starts_with(NOTE_START))
    }

    pub fn way(&self) -> Way {
        match note_of(self.headers()) {
            None => Way::Published,
            Some("") => Way::Received,
            Some(MIRRORED) => Way::Mirrored,
            Some(_) => Way::Moved,
        }
    }

    /// Its places in the logs of earlier owners, the oldest first. Only an event that has moved has some.
    pub fn stamps(&self) -> impl Iterator<Item = Stamp> {
        stamps_of(self.headers())
    }

    /// The name under which operators see its [publisher](Self::publisher).
    pub fn shown_publisher(&self) -> Option<&str> {
        if self.unchecked_key().is_some() {
            return None;
        }
        self.publisher().map(|publisher| publisher.trim_start_matches(PROGRAM_PREFIX))
    }

    /// Present if a bridge has given the event a key that nothing has confirmed yet.
    pub fn unchecked_key(&self) -> Option<UncheckedKey> {
        match self.publisher()? {
            ADDRESS_KEY => Some(UncheckedKey::Address),
            PRODUCER_KEY => Some(UncheckedKey::Producer),
            _ => None,
        }
    }

    /// The reply address of the event; `None` unless it is a request.
    pub fn reply_address(&self) -> Option<ReplyAddress<'_>> {
        ReplyAddress::split(self.headers()).map(|(address, _)| address)
    }

    /// The priority of the asking event, if this is a request of an ask.
    pub fn inherited_priority(&self) -> Priority {
        self.reply_address().and_then(|it| it.ask).map_or(Priority::Normal, |it| it.priority)
    }

    /// The first value of the header with exactly this name. Malformed headers count as none.
    pub fn header(&self, name: &str) -> Option<&str> {
        let (_, value) = raw_pairs(self.headers()).find(|pair| pair.0 == name.as_bytes())?;
        str::from_utf8(value).ok()
    }

    /// The values of its [`BROKER_KEYS`]. Messages that inherited the same attributes may differ only in these.
    pub fn broker_keys(&self) -> impl Iterator<Item = &[u8]> {
        broker_keys(self.headers())
    }

    /// Where the original of the event is stored; `None` unless the event is a copy.
    pub fn origin(&self) -> Option<Origin> {
        Origin::split(self.headers()).map(|(origin, _)| origin)
    }

    /// The position by which users know the event that has this offset in the log. A copy has the
    /// position of its original.
    pub fn position(&self, offset: Offset) -> EventPosition {
        self.origin().map_or(offset.into(), |origin| origin.position)
    }

    /// The fencing token of the event in a group with this epoch. A copy has the token of its session.
    pub fn fence(&self, epoch: GroupEpoch) -> u64 {
        self.origin().map_or(epoch.get().into(), |origin| origin.fence)
    }

    /// Whether the event has a part that no publisher may choose: an origin, the mark of the broker, or a hash that
    /// does not belong to its key. With such a hash, the event would overtake the earlier events of its key.
    pub fn is_forged(&self) -> bool {
        self.key_hash != key_hash(self.key(), self.id())
            || self.origin().is_some()
            || self.is_from_broker()
    }
}

/// The values of the [`BROKER_KEYS`] in encoded headers.
pub fn broker_keys(encoded: &[u8]) -> impl Iterator<Item = &[u8]> {
    raw_pairs(encoded)
        .filter(|(name, _)| BROKER_KEYS.iter().any(|key| key.as_bytes() == *name))
        .map(|(_, value)| value)
}

/// Encodes the headers that a publisher has set.
///
/// # Errors
/// If they are too large.
pub fn encode<'a>(
    pairs: impl Iterator<Item = (&'a str, &'a str)> + Clone,
) -> Result<Vec<u8>, BadEvent> {
    let n_bytes = pairs.clone().map(|(name, value)| 4 + name.len() + value.len()).sum();
    if n_bytes > HEADERS_BYTES_MAX {
        return Err(BadEvent::HeadersTooLarge { n_bytes });
    }
    let mut encoded = Vec::with_capacity(n_bytes);
    for (name, value) in pairs {
        put(&mut encoded, name, value);
    }
    Ok(encoded)
}

/// Appends one header. If a text exceeds 64 KiB, only its start is appended, which also exceeds
/// `HEADERS_BYTES_MAX`.
pub fn put(target: &mut Vec<u8>, name: &str, value: &str) {
    let [name, value] = [name, value].map(start_of);
    let length = |text: &str| u16::try_from(text.len()).expect("it was cut");
    target.extend(length(name).to_le_bytes());
    target.extend(length(value).to_le_bytes());
    target.extend(name.as_bytes());
    target.extend(value.as_bytes());
}

/// Returns encoded headers in which these headers have new values, whatever the case of their names. An empty
/// value removes its header. Malformed headers stay as they are.
pub fn replace(encoded: &[u8], new: &[(String, String)]) -> Vec<u8> {
    let Ok(old) = parse(encoded) else { return encoded.to_vec() };
    let mut replaced = split_prefix(encoded).0.to_vec();
    for (name, value) in old {
        if !new.iter().any(|(other, _)| other.eq_ignore_ascii_case(name)) {
            put(&mut replaced, name, value);
        }
    }
    for (name, value) in new.iter().filter(|(_, value)| !value.is_empty()) {
        put(&mut replaced, name, value);
    }
    replaced
}

fn start_of(text: &str) -> &str {
    let ends = (0..=text.len().min(usize::from(u16::MAX) - 1)).rev();
    ends.filter_map(|end| text.get(..end)).next().unwrap_or_default()
}

/// The group that has emitted an event, according to its parsed headers.
pub fn emitter(headers: &[(&str, &str)]) -> Option<GroupName> {
    let get = |name| headers.iter().find(|header| header.0 == name).map(|header| header.1);
    GroupName::new(get(CAUSE).and(get(SOURCE))?).ok()
}

/// All groups that a reader could take for the [`emitter`]. A credential may name only its own groups in this way.
///
/// Some readers ignore the case of names, and some take the last of two headers with one name.
pub fn claimed_emitters(headers: &[(&str, &str)]) -> Vec<GroupName> {
    claimed_sources(headers).filter_map(|source| GroupName::new(source).ok()).collect()
}

/// The texts that [`claimed_emitters`] takes for groups if they are valid names.
pub fn claimed_sources<'a>(headers: &[(&str, &'a str)]) -> impl Iterator<Item = &'a str> {
    let has_cause = headers.iter().any(|(name, _)| name.eq_ignore_ascii_case(CAUSE));
    let sources =
        headers.iter().filter(move |(name, _)| has_cause && name.eq_ignore_ascii_case(SOURCE));
    sources.map(|&(_, value)| value)
}

/// Parses all names and values.
pub fn parse(bytes: &[u8]) -> Result<Vec<(&str, &str)>, Malformed> {
    let (_, mut bytes) = split_prefix(bytes);
    let malformed = |why| Malformed { what: "headers", why };
    let mut headers = Vec::new();
    while !bytes.is_empty() {
        let (name, value) = take_pair(&mut bytes).ok_or(malformed("too short"))?;
        let text = |part| str::from_utf8(part).map_err(|_| malformed("not UTF-8"));
        headers.push((text(name)?, text(value)?));
    }
    Ok(headers)
}

/// The names and values that [`parse`] returns, as bytes and without an allocation. Malformed headers count as none.
pub fn raw_pairs(encoded: &[u8]) -> impl Iterator<Item = (&[u8], &[u8])> {
    let (_, mut bytes) = split_prefix(encoded);
    if !are_well_formed(bytes) {
        bytes = &[];
    }
    std::iter::from_fn(move || take_pair(&mut bytes))
}

fn are_well_formed(mut pairs: &[u8]) -> bool {
    // The check for ASCII is much faster, and usually enough.
    let is_text = |part: &[u8]| part.is_ascii() || str::from_utf8(part).is_ok();
    while let Some((name, value)) = take_pair(&mut pairs) {
        if !is_text(name) || !is_text(value) {
            return false;
        }
    }
    pairs.is_empty()
}

/// The first value of the header with this name, whatever its case. Unlike [`parse`], it allocates nothing.
pub fn find<'a>(encoded: &'a [u8], name: &str) -> Option<&'a [u8]> {
    let (_, mut bytes) = split_prefix(encoded);
    let mut pairs = std::iter::from_fn(|| take_pair(&mut bytes));
    let name = name.as_bytes();
    // The exact comparison is much faster, and usually enough.
    pairs.find(|pair| pair.0 == name || pair.0.eq_ignore_ascii_case(name)).map(|pair| pair.1)
}

fn take_pair<'a>(bytes: &mut &'a [u8]) -> Option<(&'a [u8], &'a [u8])> {
    let (&[n0, n1, v0, v1], rest) = bytes.split_first_chunk()?;
    let (name, rest) = rest.split_at_checked(u16::from_le_bytes([n0, n1]).into())?;
    let (value, rest) = rest.split_at_checked(u16::from_le_bytes([v0, v1]).into())?;
    *bytes = rest;
    Some((name, value))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headers_have_their_golden_bytes() {
        let mut bytes = Vec::new();
        put(&mut bytes, "a", "bc");
        assert_eq!(bytes, b"\x01\0\x02\0abc");
        put(&mut bytes, "d", "");
        assert_eq!(parse(&bytes), Ok(vec![("a", "bc"), ("d", "")]));
        bytes.pop();
        assert!(parse(&bytes).is_err());
    }

    #[test]
    fn raw_pairs_of_malformed_headers_are_none() {
        let mut bytes = encode([("a", "ü"), ("b", "c")].into_iter()).unwrap();
        let pairs: Vec<_> = raw_pairs(&bytes).collect();
        assert_eq!(pairs, [("a".as_bytes(), "ü".as_bytes()), ("b".as_bytes(), "c".as_bytes())]);
        bytes.pop();
        assert_eq!(raw_pairs(&bytes).count(), 0, "they are cut off");
        bytes.push(0xff);
        assert_eq!(raw_pairs(&bytes).count(), 0, "the last value is not UTF-8");
    }

    #[test]
    fn an_origin_has_its_golden_bytes_and_is_no_header() {
        let origin = Origin { session: 5, position: EventPosition::new(3, 17), fence: 9 };
        let headers = b"\x01\0\x02\0abc".as_slice();
        let bytes = origin.before(headers);
        let numbers = [17, 5, 9].map(u64::to_le_bytes);
        assert_eq!(bytes, [b"\xff\xff\x03\0\0\0", numbers.as_flattened(), headers].concat());
        assert_eq!(Origin::split(&bytes), Some((origin, headers)));
        assert_eq!(parse(&bytes), Ok(vec![("a", "bc")]));
    }

    #[test]
    fn replacing_keeps_the_origin_and_the_other_headers() {
        let origin = Origin { session: 5, position: EventPosition::new(3, 17), fence: 9 };
        let encoded = |pairs: &[_]| origin.before(&encode(pairs.iter().copied()).unwrap());
        let new = [("a", "4"), ("c", "")].map(|(name, value)| (name.to_owned(), value.to_owned()));
        let old = encoded(&[("A", "1"), ("b", ""), ("a", "2"), ("c", "3")]);
        assert_eq!(replace(&old, &new), encoded(&[("b", ""), ("a", "4")]));
        assert_eq!(
            ["a", "c", "d"].map(|name| find(&old, name)),
            [Some(&b"1"[..]), Some(&b"3"[..]), None]
        );
    }

    #[test]
    fn a_reply_address_has_its_golden_bytes_and_outlasts_new_headers() {
        let ask = Some(AskPlace { number: 6, idx: 7, priority: Priority::High });
        let address = ReplyAddress { group: "shop", caller: Some("web"), asked_ms: 5, ask };
        let bytes = replace(&address.before(&[]), &[("a".to_owned(), "bc".to_owned())]);
        assert_eq!(
            bytes,
            b"\xfe\xff\x05\0\0\0\0\0\0\0\x06\0\x07\0\0\0\x02\x04\x03shopweb\x01\0\x02\0abc"
        );
        assert_eq!(ReplyAddress::split(&bytes).unwrap().0, address);
        assert_eq!(parse(&bytes), Ok(vec![("a", "bc")]));
        assert!(HEADERS_BYTES_MAX < usize::from(u16::from_le_bytes(REPLY_ADDRESS_MARK)));
    }

    #[test]
    fn a_publisher_has_its_golden_bytes_and_is_no_header() {
        let request =
            ReplyAddress { group: "shop", caller: None, asked_ms: 0, ask: None }.before(&[]);
        let bytes = replace(&with_publisher(&request, "web"), &[("a".to_owned(), "bc".to_owned())]);
        assert_eq!(
            bytes,
            b"\xfe\xff\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\x04\0shop\xfd\xff\x03web\x01\0\x02\0abc"
        );
        assert_eq!(split_publisher(&bytes).unwrap().0, "web");
        assert_eq!(parse(&bytes), Ok(vec![("a", "bc")]));
        assert!(HEADERS_BYTES_MAX < usize::from(u16::from_le_bytes(PUBLISHER_MARK)));
    }

    /// The cell that owns the key checks it, so the mark must survive the way there.
    #[test]
    fn an_unchecked_key_has_its_golden_bytes_and_outlasts_the_way_to_another_cell() {
        use crate::event::NewEvent;
        use crate::id::TopicId;
        use crate::layout::records::{only_event, single_event};

        assert_eq!(with_unchecked_key(b"", UncheckedKey::Address), b"\xfd\xff\x08?address");
        let marked = with_unchecked_key(b"", UncheckedKey::Producer);
        assert_eq!(marked, b"\xfd\xff\x09?producer");
        let mut headers = Vec::new();
        put_from_broker(&marked, &mut headers);
        let headers = &headers;
        let event =
            NewEvent { id: "e", kind: "a.v1", key: b"k", time_ms: 0, headers, payload: b"" };
        let event = only_event(single_event(TopicId::new(1), &event)).unwrap();
        assert_eq!(event.unchecked_key(), Some(UncheckedKey::Producer));
        assert_eq!(event.shown_publisher(), None);
    }

    /// With a forged origin, an event would have a wrong position and a wrong fencing token.
    #[test]
    fn a_publisher_cannot_forge_an_origin() {
        for n_bytes in [0, 1, 255, 65_534, 65_535, 65_536] {
            let mut bytes = Vec::new();
            put(&mut bytes, &"a".repeat(n_bytes), &"b".repeat(ORIGIN_BYTES));
            assert_eq!(Origin::split(&bytes), None, "a name of {n_bytes} bytes");
        }
    }

    /// A later check of the size must find that the headers are too large.
    #[test]
    fn a_header_of_any_length_can_be_put() {
        let mut bytes = Vec::new();
        put(&mut bytes, "a", &"ü".repeat(40_000));
        assert!(bytes.len() > HEADERS_BYTES_MAX);
        assert!(parse(&bytes).is_ok());
    }
}
