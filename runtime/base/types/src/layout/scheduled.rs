//! The two rows that a scheduled event has in the store.
//!
//! Keys are big-endian, so that the store keeps them in the order of their numbers.
//!
//! ```text
//!   Table::Scheduled      at_ms u64 · sequence u64                    a records section with the event
//!   Table::ScheduledIds   id len u8 · id · at_ms u64 · sequence u64   size of the event u32 · sender
//! ```
//!
//! The sender is `p` and the name of the publisher, or `g` and the name of the group that has emitted the event, or
//! empty. With it, a credential finds its own events without reading any event.

use std::ops::Range;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::byte_reader::Malformed;
use super::headers;
use super::records::{Event, Records, single_event};
use crate::credential::Permissions;
use crate::id::TopicId;
use crate::name::{CredentialName, GroupName};
use crate::store::{KeyRange, StoreWrite, Table};

const KEY_BYTES: usize = 16;
const SIZE_BYTES: usize = size_of::<u32>();
const PUBLISHER_TAG: u8 = b'p';
const GROUP_TAG: u8 = b'g';
/// The bytes of both rows besides the event and its id, rounded up.
const OVERHEAD_BYTES: u64 = 96;

/// The place of an event in the order in which scheduled events are appended to their topics.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ScheduleKey {
    /// When the event is due: wall time in milliseconds since 1970.
    pub at_ms: u64,
    /// Counts the scheduled events of all topics, from 1.
    pub sequence: u64,
}

impl ScheduleKey {
    /// Comes before the key of every event.
    pub const MIN: Self = Self { at_ms: 0, sequence: 0 };

    /// Includes the key of every event.
    pub const ALL: Range<Self> = Self::MIN..Self::after(u64::MAX);

    /// Comes after the key of every event that is due at this wall time.
    pub const fn after(wall_ms: u64) -> Self {
        Self { at_ms: wall_ms, sequence: u64::MAX }
    }

    /// The smallest key after the key of an event.
    #[must_use]
    pub const fn next(self) -> Self {
        Self { sequence: self.sequence.saturating_add(1), ..self }
    }

    /// The key in [`Table::Scheduled`].
    pub fn encode(self) -> Bytes {
        [self.at_ms.to_be_bytes(), self.sequence.to_be_bytes()].concat().into()
    }

    /// Parses a key of [`Table::Scheduled`].
    pub fn parse(bytes: &[u8]) -> Result<Self, Malformed> {
        let key = u128::from_be_bytes(bytes.try_into().map_err(|_| malformed("invalid key"))?);
        Ok(Self { at_ms: (key >> u64::BITS) as u64, sequence: key as u64 })
    }
}

/// Names the rows of a scheduled event. The state machine can remove them with these fields alone.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScheduledRef {
    pub topic: TopicId,
    pub key: ScheduleKey,
    pub id: String,
    /// Size of the event in a records section.
    pub event_bytes: u32,
}

impl ScheduledRef {
    pub fn new(topic: TopicId, key: ScheduleKey, event: &Event) -> Self {
        let event_bytes = u32::try_from(event.encoded_bytes()).expect("an event fits an entry");
        Self { topic, key, id: event.id().to_owned(), event_bytes }
    }

    /// Parses a row of [`Table::Scheduled`], and checks the crc of its event.
    pub fn parse_row(topic: TopicId, key: &[u8], value: Bytes) -> Result<(Self, Event), Malformed> {
        let records = Records::parse(value)?;
        records.check()?;
        let event = records.events().next().ok_or(malformed("no event"))??;
        Ok((Self::new(topic, ScheduleKey::parse(key)?, &event), event))
    }

    /// The keys in [`Table::ScheduledIds`] of the events with this id in a range. `None` if no id is that long.
    pub fn keys_of_id(id: &str, keys: &Range<ScheduleKey>) -> Option<KeyRange> {
        Some(KeyRange { start: id_key(id, keys.start)?, end: Some(id_key(id, keys.end)?) })
    }

    /// Parses a row of [`Table::ScheduledIds`].
    pub fn parse_id_row(topic: TopicId, key: &[u8], value: &[u8]) -> Result<Self, Malformed> {
        let parts = key.get(1..).and_then(<[u8]>::split_last_chunk::<KEY_BYTES>);
        let (id, key) = parts.ok_or(malformed("invalid key"))?;
        let id = str::from_utf8(id).map_err(|_| malformed("id is not UTF-8"))?.to_owned();
        let size = *value.first_chunk::<SIZE_BYTES>().ok_or(malformed("invalid size"))?;
        Ok(Self { topic, key: ScheduleKey::parse(key)?, id, event_bytes: u32::from_le_bytes(size) })
    }

    /// Whether the value of a row of [`Table::ScheduledIds`] says that this credential has scheduled the event, or that
    /// one of its groups has emitted it.
    pub fn is_sent_by(
        value: &[u8],
        credential: &CredentialName,
        permissions: &Permissions,
    ) -> bool {
        match value.get(SIZE_BYTES..).and_then(<[u8]>::split_first) {
            Some((&PUBLISHER_TAG, name)) => name == credential.as_str().as_bytes(),
            Some((&GROUP_TAG, name)) => {
                let group = str::from_utf8(name).ok().and_then(|name| GroupName::new(name).ok());
                group.is_some_and(|group| permissions.may_join(&group))
            }
            _ => false,
        }
    }

    /// The bytes that the event takes of its topic's quota.
    pub fn n_bytes(&self) -> u64 {
        u64::from(self.event_bytes) + self.id.len() as u64 + OVERHEAD_BYTES
    }

    /// The writes that store the event.
    pub fn puts(&self, event: &Event) -> impl Iterator<Item = StoreWrite> {
        let mut by_id = self.event_bytes.to_le_bytes().to_vec();
        put_sender(&mut by_id, event);
        let rows = self.keys().zip([single_event(self.topic, &event.as_new()), by_id.into()]);
        rows.map(|((table, key), value)| StoreWrite::Put { table, key, value })
    }

    /// The writes that remove the event.
    pub fn deletes(&self) -> impl Iterator<Item = StoreWrite> {
        self.keys().map(|(table, key)| StoreWrite::Delete { table, key })
    }

    fn keys(&self) -> impl Iterator<Item = (Table, Bytes)> {
        let by_id = id_key(&self.id, self.key).map(|key| (Table::ScheduledIds(self.topic), key));
        [(Table::Scheduled(self.topic), self.key.encode())].into_iter().chain(by_id)
    }
}

fn put_sender(target: &mut Vec<u8>, event: &Event) {
    let emitter = || headers::emitter(&headers::parse(event.headers()).ok()?);
    if let Some(publisher) = event.publisher() {
        target.push(PUBLISHER_TAG);
        target.extend(publisher.as_bytes());
    } else if let Some(group) = emitter() {
        target.push(GROUP_TAG);
        target.extend(group.as_str().as_bytes());
    }
}

/// The key of an event in [`Table::ScheduledIds`]. The length comes first, so that no id is the beginning of another
/// id.
fn id_key(id: &str, key: ScheduleKey) -> Option<Bytes> {
    let len = [u8::try_from(id.len()).ok()?];
    Some([&len, id.as_bytes(), &key.encode()].concat().into())
}

const fn malformed(why: &'static str) -> Malformed {
    Malformed { what: "scheduled event", why }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::event::NewEvent;
    use crate::layout::records::only_event;

    const TOPIC: TopicId = TopicId::new(7);

    #[test]
    fn rows_have_their_golden_bytes() {
        let new =
            NewEvent { id: "ab", kind: "t", key: b"", time_ms: 258, headers: b"", payload: b"p" };
        let section = single_event(TOPIC, &new);
        let event = only_event(section.clone()).unwrap();
        let scheduled = ScheduledRef::new(TOPIC, ScheduleKey { at_ms: 258, sequence: 3 }, &event);
        let by_time = (Bytes::from_static(b"\0\0\0\0\0\0\x01\x02\0\0\0\0\0\0\0\x03"), section);
        let id_key = Bytes::from([b"\x02ab", &by_time.0[..]].concat());
        let by_id = (id_key.clone(), Bytes::from_static(b"\x20\0\0\0"));
        let put = |table, (key, value): (Bytes, Bytes)| StoreWrite::Put { table, key, value };
        assert!(scheduled.puts(&event).eq([
            put(Table::Scheduled(TOPIC), by_time.clone()),
            put(Table::ScheduledIds(TOPIC), by_id.clone()),
        ]));
        assert_eq!(ScheduledRef::parse_id_row(TOPIC, &by_id.0, &by_id.1).as_ref(), Ok(&scheduled));
        assert_eq!(ScheduledRef::parse_row(TOPIC, &by_time.0, by_time.1), Ok((scheduled, event)));

        let finds = |id: &str| {
            ScheduledRef::keys_of_id(id, &ScheduleKey::ALL).is_some_and(|it| it.contains(&id_key))
        };
        assert!(finds("ab"));
        assert!(!["", "a", "ab\0", "abc", &"a".repeat(258)].into_iter().any(finds));
    }

    #[test]
    fn an_event_belongs_to_its_publisher_or_else_to_its_emitter() {
        let shop = CredentialName::new("shop").unwrap();
        let consume = [(GroupName::new("carts").unwrap(), Default::default())].into();
        let permissions = Permissions { consume, ..Permissions::default() };
        let is_own = |headers: &[u8]| {
            let new = NewEvent { id: "a", kind: "t", key: b"", time_ms: 0, headers, payload: b"" };
            let mut value = vec![0; SIZE_BYTES];
            put_sender(&mut value, &only_event(single_event(TOPIC, &new)).unwrap());
            ScheduledRef::is_sent_by(&value, &shop, &permissions)
        };
        let emitted_by = |group| {
            headers::encode([(headers::CAUSE, "1"), (headers::SOURCE, group)].into_iter()).unwrap()
        };
        assert!(is_own(&headers::with_publisher(&[], "shop")) && is_own(&emitted_by("carts")));
        assert!(!is_own(&headers::with_publisher(&[], &headers::program_as_publisher("shop"))));
        assert!(!is_own(&[]) && !is_own(&emitted_by("shop")));
        assert!(!is_own(&headers::with_publisher(&emitted_by("carts"), "other")));
    }

    proptest! {
        #[test]
        fn encoded_keys_keep_their_order(numbers in any::<[(u64, u64); 2]>()) {
            let [left, right] = numbers.map(|(at_ms, sequence)| ScheduleKey { at_ms, sequence });
            prop_assert_eq!(left.encode().cmp(&right.encode()), left.cmp(&right));
            prop_assert_eq!(ScheduleKey::parse(&left.encode()), Ok(left));
        }

        #[test]
        fn parsing_arbitrary_rows_never_panics(key in any::<Vec<u8>>(), value in any::<Vec<u8>>()) {
            let _ = ScheduledRef::parse_id_row(TOPIC, &key, &value);
            let _ = ScheduledRef::parse_row(TOPIC, &key, value.into());
        }
    }
}
