//! A records section: one published batch of one topic.
//!
//! ```text
//!    0 topic u32      4 count u32     8 producer 16 B
//!   24 sequence u64  32 codec u8     33 flags u8      34 0 u16
//!   36 crc32c u32 over the uncompressed events
//!   40 events, each:
//!        len u32 (of the rest) · key hash u64 · time u64 · id len u8 · type len u8
//!        key len u16 · headers len u16 · duplicate check u8 · publish mark u8
//!        id · type · key · headers · payload
//! ```
//!
//! The crc is computed when a batch is encoded and checked by every reader. The crc of a frame
//! protects only one disk; this crc protects the events end to end.
//!
//! With codec 1, the events are one compressed block. They are decompressed when somebody first asks for them, so a
//! replica that only stores a section never pays for that.

use std::ops::Range;
use std::sync::{Arc, OnceLock};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::byte_reader::{ByteReader, Malformed};
use super::compression::{Compressed, compress};
use crate::duplicate::{DuplicateCheck, PublishMark};
pub use crate::event::EVENT_FIXED_BYTES;
use crate::event::{EventTiming, NewEvent};
use crate::id::{ProducerId, Sequence, TopicId, TypeHash};
use crate::key::key_hash;
use crate::limits::{COMPRESSED_BYTES_MIN, SECTION_BYTES_MAX};

/// Size of the section header.
pub const RECORDS_HEADER_BYTES: usize = 40;
const EVENTS_BYTES_MAX: usize = SECTION_BYTES_MAX - RECORDS_HEADER_BYTES;
/// Position of the codec in the header.
const CODEC_AT: usize = 32;
/// Position of the [`PublishMark`] in an event.
const MARK_AT: usize = EVENT_FIXED_BYTES - 1;
const CODEC_NONE: u8 = 0;
const CODEC_LZ4: u8 = 1;
/// Flag: some events have a [`DuplicateCheck`]. Without it, the state machine reads only the header.
pub const FLAG_DUPLICATE_CHECKS: u8 = 1;
/// Flag: each event is appended to the topic later, at its time. Until then it is
/// [in the store](super::scheduled).
pub const FLAG_SCHEDULED: u8 = 2;
/// Flag: some events have a [reply address](super::headers::ReplyAddress).
pub const FLAG_REQUESTS: u8 = 4;
/// Flag: the section is a [reply](super::reply), and nothing is appended to its topic.
pub const FLAG_REPLY: u8 = 8;
/// Flag: the section is an [ask](super::ask), and has no topic.
pub const FLAG_ASK: u8 = 16;
/// The section is an [emitted dead letter](super::emitted_dead_letter).
pub const FLAG_DEAD_LETTER: u8 = 32;
/// Sections with these flags are never compressed: every replica copies their events into its store or its state.
const UNCOMPRESSED_FLAGS: u8 = FLAG_SCHEDULED | FLAG_REPLY | FLAG_ASK | FLAG_DEAD_LETTER;

/// Begins a reply address. A name of this length exceeds `HEADERS_BYTES_MAX`, so no header can forge an address.
pub(super) const REPLY_ADDRESS_MARK: [u8; 2] = (u16::MAX - 1).to_le_bytes();

/// Encodes events into one section without intermediate copies.
#[derive(Debug)]
pub struct RecordsBuilder {
    bytes: BytesMut,
    n_events: u32,
    flags: u8,
}

/// A section with a single event and without a producer, as in a dead letter.
pub fn single_event(topic: TopicId, event: &NewEvent<'_>) -> Bytes {
    let mut records = RecordsBuilder::with_capacity(RECORDS_HEADER_BYTES + event.encoded_bytes());
    records.push(event);
    records.finish(topic, ProducerId::NONE, Sequence::new(0))
}

/// The reverse of [`single_event`]. `None` if the section is malformed or empty.
pub fn only_event(records: Bytes) -> Option<Event> {
    Records::parse(records).ok()?.events().next()?.ok()
}

impl RecordsBuilder {
    /// An empty section with `capacity` bytes reserved.
    pub fn with_capacity(capacity: usize) -> Self {
        let mut bytes = BytesMut::with_capacity(capacity.max(RECORDS_HEADER_BYTES));
        bytes.put_bytes(0, RECORDS_HEADER_BYTES);
        Self { bytes, n_events: 0, flags: 0 }
    }

    /// Appends an event that passed [`NewEvent::check`], and that never counts as a duplicate.
    pub fn push(&mut self, event: &NewEvent<'_>) {
        self.push_with(event, DuplicateCheck::Off);
    }

    /// Appends the events of one publish, which passed [`NewEvent::check`]. `checks` has an item for each event, or is
    /// empty if all ids are generated. If one event reuses an ID, the log rejects them all.
    pub fn push_all(&mut self, events: &[NewEvent<'_>], checks: &[DuplicateCheck]) {
        let has_chosen_id = checks.contains(&DuplicateCheck::Id);
        for (idx, event) in events.iter().enumerate() {
            let mark = match idx {
                _ if !has_chosen_id => PublishMark::Unmarked,
                0 => PublishMark::First,
                _ => PublishMark::Next,
            };
            self.push_marked(event, checks.get(idx).copied().unwrap_or(DuplicateCheck::Off), mark);
        }
    }

    /// Appends an event that passed [`NewEvent::check`]. If it reuses an ID, the log stores it anyway.
    pub fn push_with(&mut self, event: &NewEvent<'_>, check: DuplicateCheck) {
        self.push_marked(event, check, PublishMark::Unmarked);
    }

    fn push_marked(&mut self, event: &NewEvent<'_>, check: DuplicateCheck, mark: PublishMark) {
        let len = event.encoded_bytes() - 4;
        let bytes = &mut self.bytes;
        bytes.reserve(len + 4);
        bytes.put_u32_le(u32::try_from(len).expect("a checked event is below 1 MiB"));
        bytes.put_u64_le(key_hash(event.key, event.id));
        bytes.put_u64_le(event.time_ms);
        bytes.put_u8(u8::try_from(event.id.len()).expect("a checked id is short"));
        bytes.put_u8(u8::try_from(event.kind.len()).expect("a checked type is short"));
        bytes.put_u16_le(u16::try_from(event.key.len()).expect("a checked key is short"));
        bytes.put_u16_le(u16::try_from(event.headers.len()).expect("checked headers are short"));
        bytes.put_slice(&[check as u8, mark as u8]);
        bytes.put_slice(event.id.as_bytes());
        bytes.put_slice(event.kind.as_bytes());
        bytes.put_slice(event.key);
        bytes.put_slice(event.headers);
        bytes.put_slice(event.payload);
        self.n_events += 1;
        if check != DuplicateCheck::Off {
            self.flags |= FLAG_DUPLICATE_CHECKS;
        }
        if event.headers.starts_with(&REPLY_ADDRESS_MARK) {
            self.flags |= FLAG_REQUESTS;
        }
    }

    /// Appends the events of a section for which [`joinable_topic`] has a topic.
    pub fn join(&mut self, section: &[u8]) {
        let (mut header, events) = section.split_at(RECORDS_HEADER_BYTES);
        header.advance(size_of::<u32>());
        self.n_events += header.get_u32_le();
        self.bytes.put_slice(events);
    }

    pub(super) fn mark_reply(&mut self) {
        self.flags |= FLAG_REPLY;
    }

    pub(super) fn mark_ask(&mut self) {
        self.flags |= FLAG_ASK;
    }

    pub(super) const fn mark_dead_letter(&mut self) {
        self.flags |= FLAG_DEAD_LETTER;
    }

    /// Marks the section as scheduled: its events are appended to their topic later, each at its time.
    pub fn mark_scheduled(&mut self) {
        self.flags |= FLAG_SCHEDULED;
    }

    /// Number of events so far.
    pub const fn n_events(&self) -> u32 {
        self.n_events
    }

    /// Size so far, including the header.
    pub fn n_bytes(&self) -> usize {
        self.bytes.len()
    }

    /// Completes the header. Producer and sequence are only known now, when the batch is sent.
    pub fn finish(mut self, topic: TopicId, producer: ProducerId, sequence: Sequence) -> Bytes {
        let crc = crc32c::crc32c(self.bytes.get(RECORDS_HEADER_BYTES..).unwrap_or_default());
        let header = encode_header(topic, self.n_events, producer, sequence, self.flags, crc);
        self.bytes.split_at_mut(RECORDS_HEADER_BYTES).0.copy_from_slice(&header);
        self.bytes.freeze()
    }

    /// Completes a section without a producer, and compresses it if that pays. This takes about 2 ms for each MiB, so it
    /// must not run on the PubSub thread of a node.
    pub fn finish_compressed(self, topic: TopicId) -> Bytes {
        let may_compress = self.flags & UNCOMPRESSED_FLAGS == 0
            && (COMPRESSED_BYTES_MIN..=SECTION_BYTES_MAX).contains(&self.n_bytes());
        let section = self.finish(topic, ProducerId::NONE, Sequence::new(0));
        let (header, events) = section.split_at(RECORDS_HEADER_BYTES);
        let Some(mut compressed) = may_compress.then(|| compress(header, events)).flatten() else {
            return section;
        };
        *compressed.get_mut(CODEC_AT).expect("it begins with the header") = CODEC_LZ4;
        compressed.into()
    }
}

/// The header of an uncompressed section.
fn encode_header(
    topic: TopicId,
    n_events: u32,
    producer: ProducerId,
    sequence: Sequence,
    flags: u8,
    crc: u32,
) -> [u8; RECORDS_HEADER_BYTES] {
    let mut header = [0; RECORDS_HEADER_BYTES];
    let mut rest = header.as_mut_slice();
    rest.put_u32_le(topic.get());
    rest.put_u32_le(n_events);
    rest.put_slice(&producer.get());
    rest.put_u64_le(sequence.get());
    rest.put_slice(&[CODEC_NONE, flags, 0, 0]);
    rest.put_u32_le(crc);
    header
}

/// [`Records::n_bytes`] of an encoded section, without parsing it. A malformed section counts with its length.
pub fn records_bytes(section: &[u8]) -> usize {
    let is_compressed = section.get(CODEC_AT) == Some(&CODEC_LZ4);
    let body = section.get(RECORDS_HEADER_BYTES..).filter(|_| is_compressed);
    let compressed = body.and_then(|body| Compressed::parse(body, EVENTS_BYTES_MAX).ok());
    compressed.map_or(section.len(), |it| RECORDS_HEADER_BYTES + it.uncompressed_bytes)
}

/// Whether an encoded section has one of these flags, without parsing it.
pub fn has_flag(section: &[u8], flags: u8) -> bool {
    section.get(CODEC_AT + 1).is_some_and(|found| found & flags != 0)
}

/// The topic of an encoded section whose events can [join](RecordsBuilder::join) those of other sections: it is
/// uncompressed, and has no flags.
pub fn joinable_topic(section: &[u8]) -> Option<TopicId> {
    let mut header = section.get(..RECORDS_HEADER_BYTES)?;
    if header.get(CODEC_AT..CODEC_AT + 2)? != [CODEC_NONE, 0] {
        return None;
    }
    Some(TopicId::new(header.get_u32_le()))
}

/// The uncompressed size of the sections that a handler has emitted.
pub fn emitted_bytes(sections: &[Bytes]) -> usize {
    sections.iter().map(|section| records_bytes(section)).sum()
}

/// Gives a batch another producer and sequence. Only for a batch that is certainly not in the log,
/// or its events would be stored twice.
pub fn renumber(section: Bytes, producer: ProducerId, sequence: Sequence) -> Bytes {
    let mut bytes = BytesMut::from(section);
    let mut header = bytes.get_mut(8..32).expect("a finished section has a header");
    header.put_slice(&producer.get());
    header.put_u64_le(sequence.get());
    bytes.freeze()
}

/// Gives a section to another topic. Topics have other ids in other cells.
///
/// # Panics
/// If the section has no header.
pub fn with_topic(section: Bytes, topic: TopicId) -> Bytes {
    let mut bytes = BytesMut::from(section);
    bytes.get_mut(..4).expect("a finished section has a header").put_u32_le(topic.get());
    bytes.freeze()
}

/// Describes a section in the log, so that it can be read and verified without the rest of its entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoredSection {
    /// See [`Records::stored_bytes`].
    pub n_bytes: u32,
    /// The crc of the fields in its header, which include the crc of its events.
    pub header_crc: u32,
}

/// A parsed records section. Its clones share the decompressed events. The codec does not affect equality.
#[derive(Clone, Debug)]
pub struct Records {
    pub topic: TopicId,
    pub n_events: u32,
    /// The producer of the batch; [`ProducerId::NONE`] in a transaction.
    pub producer: ProducerId,
    pub sequence: Sequence,
    /// A combination of the `FLAG_` constants.
    pub flags: u8,
    crc: u32,
    /// The events as they are stored.
    body: Bytes,
    /// The cache for the decompressed events; `None` unless the body is compressed.
    decompressed: Option<Arc<Decompressed>>,
}

#[derive(Debug)]
struct Decompressed {
    n_bytes: usize,
    events: OnceLock<Result<Bytes, Malformed>>,
}

impl PartialEq for Records {
    fn eq(&self, other: &Self) -> bool {
        self.header() == other.header() && self.uncompressed() == other.uncompressed()
    }
}

impl Eq for Records {}

impl Records {
    /// Parses the header. The events are only checked by [`Records::check`].
    pub fn parse(section: Bytes) -> Result<Self, Malformed> {
        let mut reader = ByteReader::new("records section", section);
        let topic = TopicId::new(reader.u32()?);
        let n_events = reader.u32()?;
        let producer = ProducerId::new(reader.array()?);
        let sequence = Sequence::new(reader.u64()?);
        let codec = reader.u8()?;
        let flags = reader.u8()?;
        reader.u16()?;
        let crc = reader.u32()?;
        let body = reader.rest();
        let decompressed = match codec {
            CODEC_NONE => None,
            CODEC_LZ4 if flags & UNCOMPRESSED_FLAGS == 0 => {
                let n_bytes = Compressed::parse(&body, EVENTS_BYTES_MAX)?.uncompressed_bytes;
                Some(Arc::new(Decompressed { n_bytes, events: OnceLock::new() }))
            }
            _ => return Err(Malformed { what: "records section", why: "invalid codec" }),
        };
        Ok(Self { topic, n_events, producer, sequence, flags, crc, body, decompressed })
    }

    /// The encoded events. The first call decompresses them.
    fn uncompressed(&self) -> Result<&Bytes, Malformed> {
        let Some(decompressed) = &self.decompressed else { return Ok(&self.body) };
        let decompress = || Compressed::parse(&self.body, EVENTS_BYTES_MAX)?.decompress();
        decompressed.events.get_or_init(decompress).as_ref().map_err(|malformed| *malformed)
    }

    /// Takes over the events that `other` has decompressed, if both have the same compressed bytes.
    pub fn share_events_of(&self, other: &Self) {
        if let Some((own, others)) = self.decompressed.as_ref().zip(other.decompressed.as_ref())
            && let Some(events) = others.events.get()
            && self.body == other.body
        {
            own.events.get_or_init(|| events.clone());
        }
    }

    /// Whether both have the same header, and so almost certainly the same events.
    pub fn has_header_of(&self, other: &Self) -> bool {
        self.crc == other.crc && self.header() == other.header()
    }

    /// The header of the uncompressed section.
    fn header(&self) -> [u8; RECORDS_HEADER_BYTES] {
        encode_header(self.topic, self.n_events, self.producer, self.sequence, self.flags, self.crc)
    }

    pub const fn is_compressed(&self) -> bool {
        self.decompressed.is_some()
    }

    /// Whether its events are appended to the topic later.
    pub const fn is_scheduled(&self) -> bool {
        self.flags & FLAG_SCHEDULED != 0
    }

    /// When its events enter the topic.
    pub const fn timing(&self) -> EventTiming {
        EventTiming::of(self.is_scheduled())
    }

    /// Whether any of its events asks for a reply.
    pub const fn has_requests(&self) -> bool {
        self.flags & FLAG_REQUESTS != 0
    }

    /// Whether it is the [reply](super::reply) to an event of its topic.
    pub const fn is_reply(&self) -> bool {
        self.flags & FLAG_REPLY != 0
    }

    /// Whether it is an [ask](super::ask).
    pub const fn is_ask(&self) -> bool {
        self.flags & FLAG_ASK != 0
    }

    /// Whether it has [`FLAG_DEAD_LETTER`].
    pub const fn is_dead_letter(&self) -> bool {
        self.flags & FLAG_DEAD_LETTER != 0
    }

    /// Whether any of its events can be a duplicate.
    pub const fn has_duplicate_checks(&self) -> bool {
        self.flags & FLAG_DUPLICATE_CHECKS != 0
    }

    /// Checks the crc, the number of events and the layout of each event.
    pub fn check(&self) -> Result<(), Malformed> {
        let malformed = |why| Malformed { what: "records section", why };
        let mut rest: &[u8] = self.uncompressed()?;
        if crc32c::crc32c(rest) != self.crc {
            return Err(malformed("crc does not match"));
        }
        let mut n_events = 0;
        while !rest.is_empty() {
            rest.advance(EVENT_FIXED_BYTES + EventHead::parse(rest)?.body_bytes);
            n_events += 1;
        }
        if n_events == self.n_events {
            Ok(())
        } else {
            Err(malformed("number of events does not match"))
        }
    }

    /// Iterates over the events without copying them. Stops after the first malformed event.
    pub fn events(&self) -> Events {
        Events { rest: self.uncompressed().cloned() }
    }

    /// The mark of each event in a section that passed [`Records::check`].
    pub fn marks(&self) -> impl Iterator<Item = PublishMark> {
        let mut rest = self.uncompressed().map_or(&[][..], |events| events);
        std::iter::from_fn(move || {
            let mark = *rest.get(MARK_AT)?;
            let len = rest.get_u32_le() as usize;
            rest = rest.get(len..)?;
            Some(PublishMark::from_number(mark))
        })
    }

    /// A new, uncompressed section with a run of `n_events` consecutive events. `bytes` counts from the first event
    /// of this section.
    ///
    /// # Panics
    /// If `bytes` exceeds [`Records::events_bytes`], or the section does not decompress.
    pub fn run(&self, bytes: Range<usize>, n_events: u32) -> Bytes {
        let mut run = RecordsBuilder::with_capacity(RECORDS_HEADER_BYTES + bytes.len());
        let events = self.uncompressed().ok().and_then(|events| events.get(bytes));
        run.bytes.put_slice(events.expect("the run is part of the section"));
        run.n_events = n_events;
        run.flags = self.flags;
        run.finish(self.topic, self.producer, self.sequence)
    }

    /// An uncompressed copy that does not keep the rest of its log entry in memory.
    #[must_use]
    pub fn detached(&self) -> Self {
        let body = match self.uncompressed() {
            Ok(events) if self.is_compressed() => events.clone(),
            Ok(events) => Bytes::copy_from_slice(events),
            Err(_) => return self.clone(),
        };
        Self { body, decompressed: None, ..*self }
    }

    /// A copy that does not keep the rest of its log entry in memory, and stays compressed if it is.
    #[must_use]
    pub fn copied(&self) -> Self {
        Self {
            body: Bytes::copy_from_slice(&self.body),
            decompressed: self.decompressed.clone(),
            ..*self
        }
    }

    /// Appends the uncompressed section. If this section fails [`Records::check`], so does the result.
    pub fn encode(&self, bytes: &mut Vec<u8>) {
        bytes.put_slice(&self.header());
        bytes.put_slice(self.uncompressed().unwrap_or(&self.body));
    }

    /// A copy of the section as it is stored, for a reader that must not learn its producer.
    pub fn without_producer(&self) -> Bytes {
        let Self { topic, n_events, flags, crc, .. } = *self;
        let mut header =
            encode_header(topic, n_events, ProducerId::NONE, Sequence::new(0), flags, crc);
        header[CODEC_AT] = if self.is_compressed() { CODEC_LZ4 } else { CODEC_NONE };
        [header.as_slice(), &self.body].concat().into()
    }

    /// Uncompressed size of the section.
    pub fn n_bytes(&self) -> usize {
        RECORDS_HEADER_BYTES + self.events_bytes()
    }

    /// Uncompressed size of all events.
    pub fn events_bytes(&self) -> usize {
        self.decompressed.as_ref().map_or(self.body.len(), |it| it.n_bytes)
    }

    /// The further memory that it takes once its events have been read; 0 unless it is compressed.
    pub fn decompressed_bytes(&self) -> usize {
        self.decompressed.as_ref().map_or(0, |it| it.n_bytes)
    }

    /// Size of the bytes that [`Records::parse`] has read, which may be compressed.
    pub fn stored_bytes(&self) -> usize {
        RECORDS_HEADER_BYTES + self.body.len()
    }

    /// Describes the bytes that [`Records::parse`] has read.
    pub fn stored(&self) -> StoredSection {
        let n_bytes = u32::try_from(self.stored_bytes()).expect("a section fits a frame");
        StoredSection { n_bytes, header_crc: crc32c::crc32c(&self.header()) }
    }
}

#[derive(Debug)]
pub struct Events {
    /// The events that are not read yet, or an error if the section does not decompress.
    rest: Result<Bytes, Malformed>,
}

impl Iterator for Events {
    type Item = Result<Event, Malformed>;

    fn next(&mut self) -> Option<Self::Item> {
        let event = match &mut self.rest {
            Ok(rest) if rest.is_empty() => return None,
            Ok(rest) => Event::read(rest),
            Err(malformed) => Err(*malformed),
        };
        if event.is_err() {
            self.rest = Ok(Bytes::new());
        }
        Some(event)
    }
}

/// The fixed fields of an event whose layout is valid. Parsing them touches no reference count.
struct EventHead {
    body_bytes: usize,
    key_hash: u64,
    time_ms: u64,
    check: DuplicateCheck,
    /// Where the id, the type, the key and the headers end in the body.
    ends: [u32; 4],
}

impl EventHead {
    /// Parses the event at the start of these bytes.
    #[inline]
    fn parse(bytes: &[u8]) -> Result<Self, Malformed> {
        let mut fixed = bytes.get(..EVENT_FIXED_BYTES).ok_or(TOO_SHORT)?;
        let encoded_bytes = (fixed.get_u32_le() as usize).saturating_add(size_of::<u32>());
        let key_hash = fixed.get_u64_le();
        let time_ms = fixed.get_u64_le();
        let lengths = PartLengths {
            id: fixed.get_u8(),
            kind: fixed.get_u8(),
            key: fixed.get_u16_le(),
            headers: fixed.get_u16_le(),
        };
        let body = bytes.get(EVENT_FIXED_BYTES..encoded_bytes).ok_or(TOO_SHORT)?;
        Self::new(key_hash, time_ms, fixed.get_u8(), lengths, body)
    }

    #[inline]
    fn new(
        key_hash: u64,
        time_ms: u64,
        check: u8,
        lengths: PartLengths,
        body: &[u8],
    ) -> Result<Self, Malformed> {
        let id_end = u32::from(lengths.id);
        let kind_end = id_end + u32::from(lengths.kind);
        let key_end = kind_end + u32::from(lengths.key);
        let headers_end = key_end + u32::from(lengths.headers);
        if body.len() < headers_end as usize {
            return Err(TOO_SHORT);
        }
        // Ids and types are visible ASCII, so splitting them anywhere gives valid UTF-8.
        if !body.get(..kind_end as usize).unwrap_or_default().is_ascii() {
            return Err(Malformed { what: "event", why: "id or type is not UTF-8" });
        }
        let ends = [id_end, kind_end, key_end, headers_end];
        let check = DuplicateCheck::from_number(check);
        Ok(Self { body_bytes: body.len(), key_hash, time_ms, check, ends })
    }

    /// The event with the body that was validated.
    fn with_body(self, body: Bytes) -> Event {
        let Self {
            key_hash, time_ms, check, ends: [id_end, kind_end, key_end, headers_end], ..
        } = self;
        let id_end = id_end as u8; // It was read from a field of this width.
        Event { key_hash, time_ms, check, id_end, kind_end, key_end, headers_end, body }
    }
}

const TOO_SHORT: Malformed = Malformed { what: "event", why: "too short" };

/// A stored event; shares the memory of its section.
///
/// An event from another process is validated on receipt, and shares the memory of its message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    /// The hash of the key, or of the id if the event has no key. Events with equal hashes are handled in order.
    pub key_hash: u64,
    /// The publisher's wall time in milliseconds since 1970.
    pub time_ms: u64,
    /// The check with which it was published.
    pub check: DuplicateCheck,
    id_end: u8,
    kind_end: u32,
    key_end: u32,
    headers_end: u32,
    /// Id, type, key, headers, payload.
    body: Bytes,
}

impl Event {
    /// Takes the first event off these bytes.
    fn read(bytes: &mut Bytes) -> Result<Self, Malformed> {
        let head = EventHead::parse(bytes)?;
        bytes.advance(EVENT_FIXED_BYTES);
        let body = bytes.split_to(head.body_bytes);
        Ok(head.with_body(body))
    }

    fn part(&self, start: u32, end: u32) -> &[u8] {
        self.body.get(start as usize..end as usize).expect("validated by EventHead")
    }

    pub fn id(&self) -> &str {
        str::from_utf8(self.part(0, u32::from(self.id_end))).expect("validated by EventHead")
    }

    pub fn kind(&self) -> &str {
        str::from_utf8(self.part(u32::from(self.id_end), self.kind_end))
            .expect("validated by EventHead")
    }

    /// Whether the event has this type. This is faster than a comparison with [`kind`](Self::kind).
    pub fn is_kind(&self, kind: &str) -> bool {
        self.part(u32::from(self.id_end), self.kind_end) == kind.as_bytes()
    }

    /// The hash of its type. This is faster than hashing [`kind`](Self::kind), which validates the text again.
    pub fn type_hash(&self) -> TypeHash {
        TypeHash::of_bytes(self.part(u32::from(self.id_end), self.kind_end))
    }

    /// The ordering key; empty if the event has no key.
    pub fn key(&self) -> &[u8] {
        self.part(self.kind_end, self.key_end)
    }

    /// The key, sharing the section's memory.
    pub fn key_bytes(&self) -> Bytes {
        self.body.slice(self.kind_end as usize..self.key_end as usize)
    }

    /// The headers, encoded as in [`headers`](super::headers).
    pub fn headers(&self) -> &[u8] {
        self.part(self.key_end, self.headers_end)
    }

    pub fn payload(&self) -> &[u8] {
        self.body.get(self.headers_end as usize..).expect("validated by EventHead")
    }

    /// The payload, sharing the section's memory.
    pub fn payload_bytes(&self) -> Bytes {
        self.body.slice(self.headers_end as usize..)
    }

    /// A copy that does not keep the rest of its section in memory.
    #[must_use]
    pub fn detached(&self) -> Self {
        Self { body: Bytes::copy_from_slice(&self.body), ..*self }
    }

    /// A copy with other encoded headers. `None` if it would break a limit.
    pub fn with_headers(&self, headers: &[u8]) -> Option<Self> {
        NewEvent { headers, ..self.as_new() }.check().ok()?;
        let body = [self.part(0, self.key_end), headers, self.payload()].concat().into();
        Some(Self { headers_end: self.key_end + u32::try_from(headers.len()).ok()?, body, ..*self })
    }

    /// A copy in the free space of an empty buffer. It keeps the whole buffer in memory.
    #[must_use]
    pub fn copied_into(&self, buffer: &mut BytesMut) -> Self {
        buffer.put_slice(&self.body);
        Self { body: buffer.split().freeze(), ..*self }
    }

    /// Size in a records section.
    pub fn encoded_bytes(&self) -> usize {
        EVENT_FIXED_BYTES + self.body.len()
    }

    /// The same event, ready to be encoded again.
    pub fn as_new(&self) -> NewEvent<'_> {
        NewEvent {
            id: self.id(),
            kind: self.kind(),
            key: self.key(),
            time_ms: self.time_ms,
            headers: self.headers(),
            payload: self.payload(),
        }
    }
}

impl Serialize for Event {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        // Each length was read from a field of this width.
        let lengths = PartLengths {
            id: self.id_end,
            kind: (self.kind_end - u32::from(self.id_end)) as u8,
            key: (self.key_end - self.kind_end) as u16,
            headers: (self.headers_end - self.key_end) as u16,
        };
        ((self.key_hash, self.time_ms, self.check as u8), lengths, &self.body).serialize(serializer)
    }
}

/// The lengths of the id, the type, the key and the headers of an event.
#[derive(Clone, Copy, Serialize, Deserialize)]
struct PartLengths {
    id: u8,
    kind: u8,
    key: u16,
    headers: u16,
}

impl<'de> Deserialize<'de> for Event {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        struct Body(#[serde(deserialize_with = "crate::codec::shared_bytes")] Bytes);

        let ((key_hash, time_ms, check), lengths, Body(body)) =
            Deserialize::deserialize(deserializer)?;
        let head =
            EventHead::new(key_hash, time_ms, check, lengths, &body).map_err(D::Error::custom)?;
        Ok(head.with_body(body))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn event<'a>(id: &'a str, key: &'a [u8], payload: &'a [u8]) -> NewEvent<'a> {
        NewEvent { id, kind: "t.v1", key, time_ms: 9, headers: b"", payload }
    }

    #[test]
    fn section_has_its_golden_bytes() {
        let mut builder = RecordsBuilder::with_capacity(0);
        builder.push(&event("i", b"k", b"pp"));
        let section = builder.finish(TopicId::new(1), ProducerId::new([7; 16]), Sequence::new(2));
        let mut golden = b"\x01\0\0\0\x01\0\0\0".to_vec();
        golden.extend([7; 16]);
        golden.extend(b"\x02\0\0\0\0\0\0\0\0\0\0\0");
        golden.extend(&section[36..40]);
        golden.extend(b"\x20\0\0\0");
        golden.extend(key_hash(b"k", "i").to_le_bytes());
        golden.extend(b"\x09\0\0\0\0\0\0\0\x01\x04\x01\0\0\0\0\0it.v1kpp");
        assert_eq!(section, golden);
        assert_eq!(section[36..40], crc32c::crc32c(&section[40..]).to_le_bytes());
    }

    #[test]
    fn type_hash_covers_only_the_type() {
        let section = single_event(TopicId::new(1), &event("i", b"k", b"pp"));
        assert_eq!(only_event(section).unwrap().type_hash(), TypeHash::of("t.v1"));
    }

    /// A run must have the same bytes as a section that never had the other events, with the checks.
    #[test]
    fn run_equals_a_section_of_its_events() {
        let events = [event("a", b"", b"1"), event("b", b"k", b"22"), event("c", b"", b"333")];
        let checks = [DuplicateCheck::Off, DuplicateCheck::Id, DuplicateCheck::ContentAndTime];
        let section = |from: usize| {
            let mut builder = RecordsBuilder::with_capacity(0);
            for (event, check) in events.iter().zip(checks).skip(from) {
                builder.push_with(event, check);
            }
            builder.finish(TopicId::new(1), ProducerId::new([7; 16]), Sequence::new(2))
        };
        let whole = Records::parse(section(0)).unwrap();
        assert!(whole.has_duplicate_checks());
        assert!(whole.events().map(|event| event.unwrap().check).eq(checks));
        assert_eq!(whole.run(events[0].encoded_bytes()..whole.events_bytes(), 2), section(1));
    }

    /// A renumbered batch must have the same bytes as one encoded with the new number.
    #[test]
    fn renumbered_section_equals_a_newly_encoded_one() {
        let sealed = |producer, sequence| {
            let mut builder = RecordsBuilder::with_capacity(0);
            builder.push(&event("i", b"k", b"pp"));
            builder.finish(TopicId::new(1), ProducerId::new(producer), Sequence::new(sequence))
        };
        let other = renumber(sealed([7; 16], 2), ProducerId::new([8; 16]), Sequence::new(3));
        assert_eq!(other, sealed([8; 16], 3));
    }

    fn similar_events() -> RecordsBuilder {
        let mut builder = RecordsBuilder::with_capacity(0);
        (0..20).for_each(|id| builder.push(&event(&id.to_string(), b"k", b"the same payload")));
        builder
    }

    #[test]
    fn compressed_section_reads_like_the_uncompressed_one() {
        let plain = similar_events().finish(TopicId::new(1), ProducerId::NONE, Sequence::new(0));
        let section = similar_events().finish_compressed(TopicId::new(1));
        let records = Records::parse(section.clone()).unwrap();
        assert!(records.stored_bytes() < plain.len() / 2);
        assert_eq!([records.n_bytes(), records_bytes(&section)], [plain.len(); 2]);
        assert_eq!(records.check(), Ok(()));
        assert_eq!(records.run(0..records.events_bytes(), 20), plain);
        let mut encoded = Vec::new();
        records.encode(&mut encoded);
        assert_eq!(encoded, plain);
    }

    #[test]
    fn clones_share_one_decompression() {
        let records = Records::parse(similar_events().finish_compressed(TopicId::new(1))).unwrap();
        let copies = [records.clone(), records.detached(), records];
        let events = copies.map(|records| records.events().next().unwrap().unwrap());
        assert!(events.iter().all(|it| it.payload().as_ptr() == events[0].payload().as_ptr()));
    }

    #[test]
    fn scheduled_events_are_never_compressed() {
        let mut builder = similar_events();
        builder.mark_scheduled();
        assert!(
            !Records::parse(builder.finish_compressed(TopicId::new(1))).unwrap().is_compressed()
        );
        let mut forged = similar_events().finish_compressed(TopicId::new(1)).to_vec();
        forged[CODEC_AT + 1] = FLAG_SCHEDULED;
        assert!(Records::parse(forged.into()).is_err());
    }

    proptest! {
        /// Events must be read back in order, and any flipped bit must be detected.
        #[test]
        fn sections_round_trip_and_detect_bit_flips(
            parts in prop::collection::vec(("[a-z]{1,9}", "[a-z]{0,9}", any::<Vec<u8>>()), 0..9),
            flip in any::<prop::sample::Index>(),
        ) {
            let mut builder = RecordsBuilder::with_capacity(64);
            for (id, key, payload) in &parts {
                builder.push(&event(id, key.as_bytes(), payload));
            }
            let section = builder.finish(TopicId::new(1), ProducerId::NONE, Sequence::new(0));
            let records = Records::parse(section.clone()).unwrap();
            prop_assert_eq!(records.check(), Ok(()));
            let events: Vec<_> = records.events().map(Result::unwrap).collect();
            prop_assert_eq!(events.len(), parts.len());
            for (stored, (id, key, payload)) in events.iter().zip(&parts) {
                prop_assert_eq!(stored.as_new(), event(id, key.as_bytes(), payload));
                prop_assert_eq!(stored.encoded_bytes(), stored.as_new().encoded_bytes());
            }

            let n_event_bytes = section.len() - RECORDS_HEADER_BYTES;
            if n_event_bytes > 0 {
                let mut flipped = section.to_vec();
                flipped[RECORDS_HEADER_BYTES + flip.index(n_event_bytes)] ^= 1;
                let records = Records::parse(flipped.into()).unwrap();
                prop_assert!(records.check().is_err());
            }
        }

        /// An event must be equal on the receiving node, and no bytes from there may be trusted.
        #[test]
        fn sent_events_round_trip(
            id in "[a-z]{1,9}",
            key in "[a-z]{0,9}",
            bytes in any::<Vec<u8>>(),
        ) {
            let mut builder = RecordsBuilder::with_capacity(0);
            builder.push(&event(&id, key.as_bytes(), &bytes));
            let section = builder.finish(TopicId::new(1), ProducerId::NONE, Sequence::new(0));
            let sent = Records::parse(section).unwrap().events().next().unwrap().unwrap();
            let mut encoded = crate::codec::encode(&sent);
            prop_assert_eq!(crate::codec::decode::<Event>(&encoded), Ok(sent));
            encoded.pop();
            prop_assert!(crate::codec::decode::<Event>(&encoded).is_err());
            let _ = crate::codec::decode::<Event>(&bytes).map(|event| event.payload().len());
        }

        #[test]
        fn parsing_arbitrary_bytes_never_panics(bytes in any::<Vec<u8>>()) {
            if let Ok(records) = Records::parse(bytes.into()) {
                let _ = records.check();
            }
        }
    }
}
