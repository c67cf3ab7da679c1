//! The history of a key: its numbered changes, and the state that each commit of changes has left.
//!
//! Both are [entries](super::entries) of the map [`HISTORY_MAP`], so whatever copies, moves or deletes a key takes its
//! history along. The key's row has the [`HistoryHead`], so appending reads nothing.
//!
//! ```text
//!   head                     id u64 · first u64 · last u64 · digest u64 · state hash u64
//!   entry c<number, in hex>  digest u64 · time_ms u64 · the change as JSON
//!   entry s<number, in hex>  the state after the call whose last change has this number, as a state delta
//! ```
//!
//! The numbers form blocks of [`BLOCK_CHANGES`]. The first state in a block is whole, and each later one is a
//! [delta](super::state_delta) to the one before it. So one block is enough to rebuild any state.

use bytes::{BufMut, Bytes};
use serde::{Deserialize, Serialize};
use thiserror::Error;
use xxhash_rust::xxh3::{Xxh3, xxh3_64};

use super::byte_reader::{ByteReader, Malformed};
use super::entries::{EntryWrites, MapEntry};
use super::state_delta;
use crate::limits::CHANGE_BYTES_MAX;

/// Unlike the maps of workflows, it is deleted with the state.
pub const HISTORY_MAP: &str = "tidings:history";
/// The numbers that share one whole state.
pub const BLOCK_CHANGES: u64 = 32;
/// How many more changes a call trims than it appends. A lowered limit takes effect in such steps.
const EXTRA_TRIMMED_MAX: u64 = 128;
/// No history gets this far, and JavaScript can count up to it.
const NUMBER_END: u64 = 1 << 53;

/// What a row says about the history of its key. A history has at least one change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HistoryHead {
    /// Tells it from the histories that the key had before a deletion or a reset.
    pub id: u64,
    /// The number of the oldest change that is kept.
    pub first: u64,
    pub last: u64,
    /// The [digest](Change::digest) of the last change.
    pub digest: u64,
    /// The hash of the state that the last change has left. Another handler or an operator may have replaced that state.
    state_hash: u64,
}

/// A change in a history.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    /// Counts from 1.
    pub number: u64,
    /// A hash of this change and of all before it. After a restore, a number may stand for another change.
    pub digest: u64,
    /// The time of the event whose handler has appended it, in milliseconds since 1970.
    pub time_ms: u64,
    pub value: MapEntry,
}

/// The changes that one handler call appends.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NewChanges {
    pub values: Vec<MapEntry>,
    /// How many of the newest changes stay. `None` keeps all.
    pub keep: Option<u64>,
}

/// The call that appends changes.
#[derive(Clone, Copy, Debug)]
pub struct AppendingCall<'a> {
    /// The [`HistoryHead::id`] of a history that this call begins.
    pub new_id: u64,
    pub time_ms: u64,
    pub state_before: &'a [u8],
    pub state_after: &'a [u8],
    pub state_version: u32,
}

/// Why changes cannot be appended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum BadChange {
    #[error("a change has {n_bytes} bytes; the limit is {CHANGE_BYTES_MAX}")]
    TooLarge { n_bytes: usize },
    #[error("a history must keep at least one change")]
    KeepsNothing,
}

impl HistoryHead {
    pub(super) const BYTES: usize = 40;

    pub(super) fn put(self, bytes: &mut impl BufMut) {
        for number in [self.id, self.first, self.last, self.digest, self.state_hash] {
            bytes.put_u64_le(number);
        }
    }

    pub(super) fn read(reader: &mut ByteReader) -> Result<Self, Malformed> {
        let head = Self {
            id: reader.u64()?,
            first: reader.u64()?,
            last: reader.u64()?,
            digest: reader.u64()?,
            state_hash: reader.u64()?,
        };
        if head.first == 0 || head.first > head.last || head.last >= NUMBER_END {
            return Err(reader.malformed("the numbers of the history are out of range"));
        }
        Ok(head)
    }

    /// Whether it still has the change with this number.
    pub fn contains(self, number: u64) -> bool {
        (self.first..=self.last).contains(&number)
    }
}

impl Change {
    /// Parses the entry with the name [`change_name`].
    pub fn parse(number: u64, MapEntry { version, json }: MapEntry) -> Result<Self, Malformed> {
        let mut reader = ByteReader::new("change", json);
        let digest = reader.u64()?;
        let time_ms = reader.u64()?;
        Ok(Self { number, digest, time_ms, value: MapEntry { version, json: reader.rest() } })
    }

    /// Whether the change before it has this digest.
    pub fn follows(&self, digest: u64) -> bool {
        self.digest == next_digest(digest, self.time_ms, &self.value)
    }

    fn entry(&self) -> MapEntry {
        let head = [self.digest, self.time_ms].map(u64::to_le_bytes);
        let json = [head.as_flattened(), &self.value.json].concat().into();
        MapEntry { version: self.value.version, json }
    }
}

impl NewChanges {
    /// Adds the changes to the history with this head, and returns its new head.
    pub fn append(
        self,
        before: Option<HistoryHead>,
        call: AppendingCall<'_>,
        writes: &mut EntryWrites,
    ) -> Result<Option<HistoryHead>, BadChange> {
        if self.values.is_empty() {
            return Ok(before);
        }
        let keep = self.keep.unwrap_or(u64::MAX);
        if keep == 0 {
            return Err(BadChange::KeepsNothing);
        }
        let id = call.new_id;
        let before =
            before.unwrap_or(HistoryHead { id, first: 1, last: 0, digest: id, state_hash: 0 });
        let mut head = HistoryHead { state_hash: xxh3_64(call.state_after), ..before };
        for value in self.values {
            if value.json.len() > CHANGE_BYTES_MAX {
                return Err(BadChange::TooLarge { n_bytes: value.json.len() });
            }
            head.last += 1;
            head.digest = next_digest(head.digest, call.time_ms, &value);
            let change =
                Change { number: head.last, digest: head.digest, time_ms: call.time_ms, value };
            writes.set(HISTORY_MAP, change_name(change.number), Some(change.entry()));
        }

        let has_base = before.last >= block_start(head.last)
            && before.state_hash == xxh3_64(call.state_before);
        let json = state_delta::encode(has_base.then_some(call.state_before), call.state_after);
        let state = MapEntry { version: call.state_version, json };
        writes.set(HISTORY_MAP, state_name(head.last), Some(state));

        let first_max = before.first + (head.last - before.last) + EXTRA_TRIMMED_MAX;
        head.first = (head.last + 1).saturating_sub(keep).clamp(before.first, first_max);
        let changes = (before.first..head.first).map(change_name);
        let states = (block_start(before.first)..block_start(head.first)).map(state_name);
        for name in changes.chain(states) {
            writes.set(HISTORY_MAP, name, None);
        }
        Ok(Some(head))
    }
}

pub fn change_name(number: u64) -> String {
    format!("c{number:014x}")
}

pub fn state_name(number: u64) -> String {
    format!("s{number:014x}")
}

/// The reverse of [`change_name`] and [`state_name`].
pub fn name_number(name: &[u8]) -> Result<u64, Malformed> {
    let digits = name.get(1..).and_then(|digits| str::from_utf8(digits).ok());
    let number = digits.and_then(|digits| u64::from_str_radix(digits, 16).ok());
    number.ok_or(Malformed { what: "history", why: "the name of an entry has no number" })
}

/// The first number in the block of a change.
pub const fn block_start(number: u64) -> u64 {
    number - number.saturating_sub(1) % BLOCK_CHANGES
}

/// The state that an entry with a [`state_name`] holds, given the state of the previous such entry in its block.
pub fn next_state(previous: &[u8], entry: &MapEntry) -> Result<Bytes, Malformed> {
    state_delta::decode(previous, entry.json.clone())
}

fn next_digest(previous: u64, time_ms: u64, value: &MapEntry) -> u64 {
    let mut hasher = Xxh3::with_seed(previous);
    hasher.update([time_ms, value.version.into()].map(u64::to_le_bytes).as_flattened());
    hasher.update(&value.json);
    hasher.digest()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::seam::{Rng, SplitMix, noise};

    fn changes(n_changes: u64, keep: Option<u64>) -> NewChanges {
        let values = (0..n_changes).map(|n| MapEntry { version: 1, json: n.to_string().into() });
        NewChanges { values: values.collect(), keep }
    }

    fn call<'a>(state_before: &'a str, state_after: &'a str) -> AppendingCall<'a> {
        let [state_before, state_after] = [state_before, state_after].map(str::as_bytes);
        AppendingCall { new_id: 7, time_ms: 9, state_before, state_after, state_version: 2 }
    }

    #[test]
    fn entries_have_their_golden_bytes() {
        let mut writes = EntryWrites::default();
        let head = changes(1, None).append(None, call("", "{}"), &mut writes).unwrap().unwrap();
        assert_eq!((head.id, head.first, head.last), (7, 1, 1));
        let entries = &writes.maps[HISTORY_MAP].entries;
        let change = [&head.digest.to_le_bytes()[..], b"\x09\0\0\0\0\0\0\0", b"0"].concat();
        assert_eq!(entries["c00000000000001"], Some(MapEntry { version: 1, json: change.into() }));
        assert_eq!(entries["s00000000000001"], Some(MapEntry { version: 2, json: "{}".into() }));
        assert_eq!(entries.len(), 2);
    }

    /// Calls append up to 70 changes, others replace the state without a change, and the limit moves.
    #[test]
    fn each_kept_change_has_its_state_and_nothing_older_than_its_block_stays() {
        let mut rng = SplitMix::new(1);
        let mut stored: BTreeMap<String, MapEntry> = BTreeMap::new();
        let mut expected = BTreeMap::new();
        let mut head = None;
        let mut state = String::new();
        let filler = noise(300);
        for round in 0..600 {
            if rng.below(9) == 0 {
                state = format!("[{round}]");
            }
            let after = format!(r#"{{"a":{round},"b":"{filler}","c":{}}}"#, rng.below(1_000));
            let n_changes = if rng.below(20) == 0 { 70 } else { 1 + rng.below(3) };
            let keep = [None, Some(1), Some(50)][round / 100 % 3];
            let mut writes = EntryWrites::default();
            head =
                changes(n_changes, keep).append(head, call(&state, &after), &mut writes).unwrap();
            for (name, entry) in writes.maps.remove(HISTORY_MAP).unwrap().entries {
                match entry {
                    Some(entry) => stored.insert(name, entry),
                    None => stored.remove(&name),
                };
            }
            state = after;
            let HistoryHead { first, last, .. } = head.unwrap();
            expected.insert(last, state.clone());

            let kept = stored.keys().filter(|name| name.starts_with('c'));
            assert!(kept.cloned().eq((first..=last).map(change_name)));
            let mut rebuilt = Bytes::new();
            for (name, entry) in stored.range(state_name(0)..) {
                let number = name_number(name.as_bytes()).unwrap();
                assert!(number >= block_start(first));
                let is_first = expected.range(block_start(number)..number).next().is_none();
                rebuilt = next_state(if is_first { b"" } else { &rebuilt }, entry).unwrap();
                assert_eq!(rebuilt, expected[&number]);
            }
        }
        assert_eq!(head.map(|head| head.last + 1 - head.first), Some(50));
    }

    #[test]
    fn a_change_follows_only_the_changes_that_were_before_it() {
        let second_after = |first: &'static str| {
            let values = [first, "2"].map(|json| MapEntry { version: 1, json: json.into() }).into();
            let mut writes = EntryWrites::default();
            NewChanges { values, keep: None }.append(None, call("", ""), &mut writes).unwrap();
            let entries = &writes.maps[HISTORY_MAP].entries;
            [1, 2].map(|n| Change::parse(n, entries[&change_name(n)].clone().unwrap()).unwrap())
        };
        let [first, second] = second_after("1");
        let [other_first, _] = second_after("9");
        assert!(second.follows(first.digest) && !second.follows(other_first.digest));
    }
}
