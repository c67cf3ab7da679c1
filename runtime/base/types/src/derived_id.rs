//! Ids that derive from their cause, so that work which is repeated gives its events the same ids.
//!
//! Work is repeated after a restore, after a seek, and by another process that reads a broker. Offsets, topic ids
//! and clocks differ then, so none of them goes into an id. The log does not check derived ids for duplicates: a
//! replay is stored and delivered.
//!
//! If the id of the cause has a time, a derived id is a UUIDv7 with that time, which narrows the search for the
//! event. Otherwise it is a UUIDv8. Other systems remember these ids, so the derivation must never change.

use std::borrow::Cow;
use std::collections::BTreeMap;

use bytes::Bytes;
use uuid::{Builder, Uuid};
use xxhash_rust::xxh3::xxh3_128;

use crate::event::{ID_BYTES, id_time_ms};
use crate::layout::headers::{CAUSE, CHOSEN_ID, HEX, KAFKA_KEY, KEY_ENCODING, SOURCE};
use crate::layout::records::Event;
use crate::layout::row::RowTimer;
use crate::name::topic_before_renames;
use crate::step::{EventIdentity, EventTag};
use crate::timer::TIMER_TYPE;
use crate::workflow::WORKFLOW_TIMER_TYPE;

/// The ids of the events that one handler call emits.
#[derive(Debug)]
pub struct DerivedIds {
    seed: u128,
    time_ms: Option<u64>,
    /// The events so far, by the hash of their topic and type. So an event of another type that is added or left
    /// out changes no id.
    counts: BTreeMap<u128, u32>,
    /// The same for the first type, which is not in the map. Most calls emit no other, and so allocate nothing.
    first_count: Option<(u128, u32)>,
}

impl DerivedIds {
    /// For the call in which a group handles the event `cause` of `topic`. `group` is the group's
    /// [original name](crate::name::FormerNames::original).
    pub fn new(group: &str, topic: &str, cause: &Event) -> Self {
        let is_timer = cause.is_kind(TIMER_TYPE) || cause.is_kind(WORKFLOW_TIMER_TYPE);
        let source = cause.header(SOURCE).unwrap_or_default();
        // The group names its timer topic already.
        let topic = if is_timer { Cow::Borrowed("") } else { topic_before_renames(topic, group) };
        let mut seed =
            hash(0, &[group, &topic, source, cause.id(), cause.kind()].map(str::as_bytes));
        // Publishers reuse ids for other content. A derived id stays the same even if its content has a new time.
        if !is_timer && !cause.has_derived_id() {
            seed = hash(seed, &[cause.key(), cause.payload()]);
        }
        // A broker delivers an event again with its time, whereas a publisher sends it again with a new time.
        let time_ms = id_time_ms(cause.id()).or_else(|| cause.origin().map(|_| cause.time_ms));
        Self { seed, time_ms, counts: BTreeMap::new(), first_count: None }
    }

    /// For a workflow's operation. Which event has woken its run may differ after a restore, so that does not count.
    pub fn of_operation(id_prefix: &str, name: &str) -> Self {
        let seed = hash(0, &[id_prefix, name].map(str::as_bytes));
        Self { seed, time_ms: None, counts: BTreeMap::new(), first_count: None }
    }

    /// For the reaction to a dead letter. The events of a later redrive must not look like its duplicates.
    #[must_use]
    pub fn for_dead_letter(self) -> Self {
        Self { seed: hash(self.seed, &[b"dead letter"]), ..self }
    }

    /// Writes the id of the next event with this topic and type into `buffer`.
    pub fn make<'b>(&mut self, topic: &str, kind: &str, buffer: &'b mut [u8; ID_BYTES]) -> &'b str {
        let of_type = hash(self.seed, &[topic, kind].map(str::as_bytes));
        let count = match self.first_count.get_or_insert((of_type, 0)) {
            (first, count) if *first == of_type => count,
            _ => self.counts.entry(of_type).or_default(),
        };
        *count += 1;
        write(hash(of_type, &[&count.to_le_bytes()]), self.time_ms, buffer)
    }
}

/// What the idempotency keys of an event's steps take from the event. Like a derived id, it differs between two events
/// for which a publisher has used the same id.
pub fn event_identity(event: &Event) -> EventIdentity {
    EventIdentity(DerivedIds::new("", "", event).seed.to_le_bytes())
}

/// The tag under which an event's steps are stored.
pub fn event_tag(event: &Event) -> EventTag {
    let has_key = !event.key().is_empty();
    let id = event.id().as_bytes();
    EventTag {
        time_ms: event.time_ms,
        id_hash: hash(0, &[id]) as u32,
        has_key,
        partition_key: Bytes::copy_from_slice(if has_key { event.key() } else { id }),
    }
}

/// The [`RowTimer::token`] of the timers that `group` sets while it handles the event `cause` of `topic`.
pub fn timer_token(group: &str, topic: &str, cause: &Event) -> u64 {
    let token = DerivedIds::new(group, topic, cause).seed as u64;
    // Beside `kafka-key`, the encoding describes that header, and not the key of the event.
    let is_hex = cause.header(KEY_ENCODING) == Some(HEX) && cause.header(KAFKA_KEY).is_none();
    if is_hex { token | RowTimer::HEX_KEY_BIT } else { token & !RowTimer::HEX_KEY_BIT }
}

/// Writes the id of the event of a key's timer into `buffer`. A timer that is set again by the same cause has
/// another time, and the same id.
pub fn timer_id<'b>(timer: &RowTimer, key: &[u8], buffer: &'b mut [u8; ID_BYTES]) -> &'b str {
    write(hash(timer.token.into(), &[timer.name.as_bytes(), key]), None, buffer)
}

/// Writes the id of the queued request at this place of an ask into `buffer`. `ask_id` is the id of the ask's event.
pub fn queued_request_id<'b>(ask_id: &str, idx: u32, buffer: &'b mut [u8; ID_BYTES]) -> &'b str {
    write(hash(0, &[ask_id.as_bytes(), b"request", &idx.to_le_bytes()]), id_time_ms(ask_id), buffer)
}

/// Writes the id of the event with the late answers from the number `first` on into `buffer`.
pub fn late_answers_id<'b>(ask_id: &str, first: u32, buffer: &'b mut [u8; ID_BYTES]) -> &'b str {
    write(hash(0, &[ask_id.as_bytes(), b"late", &first.to_le_bytes()]), id_time_ms(ask_id), buffer)
}

/// Whether an ID has the form of a derived one.
pub fn looks_derived(id: &str) -> bool {
    Uuid::try_parse(id).is_ok_and(|id| matches!(id.get_version_num(), 7 | 8))
}

impl Event {
    /// Whether it was emitted, and its handler did not choose its ID.
    pub fn has_derived_id(&self) -> bool {
        self.header(CAUSE).is_some() && looks_derived(self.id()) && self.header(CHOSEN_ID).is_none()
    }

    /// The key that tells it apart from other events with its ID and type. It is empty for a derived ID, because
    /// repeated work may choose another key, such as a random one.
    pub fn identifying_key(&self) -> &[u8] {
        if self.has_derived_id() { &[] } else { self.key() }
    }

    /// A hash of its type and its [identifying key](Self::identifying_key). It is stored, so it must never change.
    pub fn type_and_key_hash(&self) -> u64 {
        hash(0, &[self.kind().as_bytes(), self.identifying_key()]) as u64
    }
}

fn hash(seed: u128, fields: &[&[u8]]) -> u128 {
    fields.iter().fold(seed, |seed, field| {
        xxh3_128([seed, xxh3_128(field)].map(u128::to_le_bytes).as_flattened())
    })
}

fn write(hash: u128, time_ms: Option<u64>, buffer: &mut [u8; ID_BYTES]) -> &str {
    let all @ [short @ .., _, _, _, _, _, _] = hash.to_le_bytes();
    let builder = match time_ms {
        Some(time_ms) => Builder::from_unix_timestamp_millis(time_ms, &short),
        None => Builder::from_custom_bytes(all),
    };
    builder.into_uuid().hyphenated().encode_lower(buffer)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::event::NewEvent;
    use crate::id::TopicId;
    use crate::layout::headers;
    use crate::layout::records::{only_event, single_event};

    const ORDER: NewEvent<'_> = NewEvent {
        id: "order-7",
        kind: "a.v1",
        key: b"k",
        time_ms: 1,
        headers: b"",
        payload: b"1",
    };

    fn ids(group: &str, topic: &str, cause: NewEvent<'_>) -> DerivedIds {
        DerivedIds::new(group, topic, &only_event(single_event(TopicId::new(1), &cause)).unwrap())
    }

    fn next(ids: &mut DerivedIds) -> String {
        ids.make("out", "b.v1", &mut [0; ID_BYTES]).to_owned()
    }

    fn first(cause: NewEvent<'_>) -> String {
        next(&mut ids("g", "in", cause))
    }

    #[test]
    fn repeated_work_gets_the_same_ids() {
        assert_eq!(first(ORDER), "3f5417b5-2933-89a7-846e-e3f872ef72ec");
        assert_eq!(first(ORDER), first(NewEvent { time_ms: 2, ..ORDER }));
        let mut with_another_type = ids("g", "in", ORDER);
        with_another_type.make("out", "c.v1", &mut [0; ID_BYTES]);
        assert_eq!(next(&mut with_another_type), first(ORDER));

        let headers = headers::encode([(CAUSE, "e")].into_iter()).unwrap();
        let emitted =
            NewEvent { id: "01a2b4e4-b6f9-7581-917b-16545c0c6905", headers: &headers, ..ORDER };
        assert_eq!(first(emitted), first(NewEvent { time_ms: 2, payload: b"2", ..emitted }));
        assert_eq!(id_time_ms(&first(emitted)), Some(0x01a2_b4e4_b6f9));

        let headers = headers::encode([(CAUSE, "e"), (CHOSEN_ID, "true")].into_iter()).unwrap();
        let chosen = NewEvent { headers: &headers, ..emitted };
        assert_ne!(first(chosen), first(NewEvent { key: b"other", ..chosen }));
    }

    #[test]
    fn a_timer_token_says_whether_the_key_is_hexadecimal() {
        let is_hex = |id: &str, pairs: &[(&str, &str)]| {
            let headers = headers::encode(pairs.iter().copied()).unwrap();
            let cause = NewEvent { id, headers: &headers, ..ORDER };
            let cause = only_event(single_event(TopicId::new(1), &cause)).unwrap();
            timer_token("g", "in", &cause) & RowTimer::HEX_KEY_BIT != 0
        };
        for number in 0..20 {
            let id = format!("order-{number}");
            assert!(is_hex(&id, &[(KEY_ENCODING, HEX)]));
            assert!(!is_hex(&id, &[]));
            assert!(!is_hex(&id, &[(KEY_ENCODING, HEX), (KAFKA_KEY, "ff")]));
        }
    }

    /// An inbox would drop one of two events with the same id.
    #[test]
    fn other_work_gets_other_ids() {
        let mut same = ids("g", "in", ORDER);
        let source = headers::encode([(SOURCE, "s")].into_iter()).unwrap();
        let all = [
            next(&mut same),
            next(&mut same),
            next(&mut ids("h", "in", ORDER)),
            next(&mut ids("g", "other", ORDER)),
            next(&mut ids("g", "in", ORDER).for_dead_letter()),
            first(NewEvent { id: "order-8", ..ORDER }),
            first(NewEvent { headers: &source, ..ORDER }),
            first(NewEvent { payload: b"2", ..ORDER }),
        ];
        assert_eq!(BTreeSet::from(all.clone()).len(), all.len(), "{all:?}");
    }
}
