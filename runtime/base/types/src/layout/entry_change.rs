//! The part of a [key transaction](super::key_transactions) that changes the [entries](super::entries) of its key.
//!
//! ```text
//!   change   totals before · totals after · clears all u8 · n_maps u8 · [runs before · runs after] · map …
//!   totals   n_entries u64 · n_bytes u64
//!   runs     n_open u32 · n_queued u32 · n_failed u32 · n_finished u32; only if the highest bit of n_maps is set
//!   map      name len u8 · name · clears u8 · n_writes u32 · write …
//!   write    name len u16 · name · value len u32 · value, or no bytes for a removal
//! ```
//!
//! Maps and writes are in the order of their names. The state machine cannot read the store, so the leader reads the
//! sizes of the [replaced entries](replaced_entries), and counts.

use std::collections::BTreeMap;

use bytes::{BufMut, BytesMut};

use super::byte_reader::{ByteReader, Malformed};
use super::entries::{EntryWrites, MapEntry, MapWrites, store_key_bytes};
use super::row::MapTotals;
use crate::workflow::{FAILED_MAP, OPEN_RUN_MAP, QUEUE_MAP, RUNS_MAP, RunTotals};

const CHANGE_FIXED_BYTES: usize = 34;
const RUNS_BYTES: usize = 32;
/// The bit in the number of maps which says that the key has or had workflow runs.
const RUNS_BIT: u8 = 0x80;
const MAP_FIXED_BYTES: usize = 6;
const WRITE_FIXED_BYTES: usize = 6;

/// Writes to the entries of a key, with their effect on its size.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EntryChange {
    pub before: EntryTotals,
    pub after: EntryTotals,
    /// Here, `clears_all` removes every entry. It is never set if a reserved map must stay.
    pub writes: EntryWrites,
}

/// The size of all maps of a key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EntryTotals {
    pub n_entries: u64,
    /// The bytes of the store keys and the values of the entries.
    pub n_bytes: u64,
    pub runs: RunTotals,
}

impl RunTotals {
    /// The runs of a key with these maps.
    pub fn of(maps: &[MapTotals]) -> Self {
        let len =
            |name: &str| maps.iter().find(|map| map.name == name).map_or(0, |map| map.n_entries);
        let n_queued = len(QUEUE_MAP);
        Self {
            n_open: len(OPEN_RUN_MAP),
            n_queued,
            n_failed: len(FAILED_MAP),
            n_finished: len(RUNS_MAP).saturating_sub(n_queued),
        }
    }

    fn put(self, bytes: &mut BytesMut) {
        for n_runs in [self.n_open, self.n_queued, self.n_failed, self.n_finished] {
            bytes.put_u32_le(n_runs.try_into().unwrap_or(u32::MAX));
        }
    }

    fn read(reader: &mut ByteReader) -> Result<Self, Malformed> {
        Ok(Self {
            n_open: reader.u32()?.into(),
            n_queued: reader.u32()?.into(),
            n_failed: reader.u32()?.into(),
            n_finished: reader.u32()?.into(),
        })
    }
}

impl EntryTotals {
    pub fn of(maps: &[MapTotals]) -> Self {
        Self {
            n_entries: maps.iter().map(|map| map.n_entries).sum(),
            n_bytes: maps.iter().map(|map| map.n_bytes).sum(),
            runs: RunTotals::of(maps),
        }
    }
}

/// The map and the name of each write that may replace an entry of a key with these maps.
pub fn replaced_entries<'a>(
    maps: &'a [MapTotals],
    writes: &'a EntryWrites,
) -> impl Iterator<Item = (&'a str, &'a str)> {
    let stored = writes.maps.iter().filter(move |(map, _)| {
        !writes.hides(map) && maps.iter().any(|totals| totals.name == **map)
    });
    stored.flat_map(|(map, of_map)| {
        of_map.entries.keys().map(move |name| (map.as_str(), name.as_str()))
    })
}

/// The maps of a key after these writes, in the order of their names. `old_sizes` has the size of the value of each
/// [replaced entry](replaced_entries), or 0 if that entry does not exist. `None` if a size is missing.
pub(super) fn maps_after(
    key: &[u8],
    mut maps: Vec<MapTotals>,
    writes: &EntryWrites,
    old_sizes: &[u32],
) -> Option<Vec<MapTotals>> {
    let mut old_sizes = old_sizes.iter();
    maps.retain(|totals| !writes.hides(&totals.name));
    for (map, of_map) in &writes.maps {
        let stored = maps.iter().position(|totals| totals.name == *map).map(|idx| maps.remove(idx));
        let is_stored = stored.is_some();
        let mut totals =
            stored.unwrap_or_else(|| MapTotals { name: map.clone(), n_entries: 0, n_bytes: 0 });
        for (name, entry) in &of_map.entries {
            let key_bytes = store_key_bytes(key, map, name) as u64;
            let old_size = if is_stored { *old_sizes.next()? } else { 0 };
            if let Some(entry) = entry {
                totals.n_entries += 1;
                totals.n_bytes += key_bytes + entry.encoded_bytes() as u64;
            }
            if old_size > 0 {
                totals.n_entries = totals.n_entries.saturating_sub(1);
                totals.n_bytes = totals.n_bytes.saturating_sub(key_bytes + u64::from(old_size));
            }
        }
        if totals.n_entries > 0 {
            maps.push(totals);
        }
    }
    maps.sort_unstable_by(|a, b| a.name.cmp(&b.name));
    Some(maps)
}

impl EntryChange {
    fn has_runs(&self) -> bool {
        [self.before.runs, self.after.runs] != [RunTotals::default(); 2]
    }

    pub(super) fn encoded_bytes(&self) -> usize {
        let mut n_bytes = CHANGE_FIXED_BYTES + if self.has_runs() { RUNS_BYTES } else { 0 };
        for (map, of_map) in &self.writes.maps {
            n_bytes += MAP_FIXED_BYTES + map.len();
            for (name, entry) in &of_map.entries {
                n_bytes += WRITE_FIXED_BYTES
                    + name.len()
                    + entry.as_ref().map_or(0, MapEntry::encoded_bytes);
            }
        }
        n_bytes
    }

    /// Encodes a change whose writes were [checked](EntryWrites::check).
    pub(super) fn put(&self, bytes: &mut BytesMut) {
        let long = |n: usize| u32::try_from(n).expect("the size of a section limits it");
        for EntryTotals { n_entries, n_bytes, .. } in [self.before, self.after] {
            bytes.put_u64_le(n_entries);
            bytes.put_u64_le(n_bytes);
        }
        bytes.put_u8(self.writes.clears_all.into());
        let n_maps = u8::try_from(self.writes.maps.len()).expect("a key has few maps");
        if self.has_runs() {
            bytes.put_u8(n_maps | RUNS_BIT);
            self.before.runs.put(bytes);
            self.after.runs.put(bytes);
        } else {
            bytes.put_u8(n_maps);
        }
        for (map, MapWrites { clears, entries }) in &self.writes.maps {
            bytes.put_u8(u8::try_from(map.len()).expect("a checked name is short"));
            bytes.put_slice(map.as_bytes());
            bytes.put_u8(u8::from(*clears));
            bytes.put_u32_le(long(entries.len()));
            for (name, entry) in entries {
                bytes.put_u16_le(u16::try_from(name.len()).expect("a checked name is short"));
                bytes.put_slice(name.as_bytes());
                bytes.put_u32_le(long(entry.as_ref().map_or(0, MapEntry::encoded_bytes)));
                if let Some(MapEntry { version, json }) = entry {
                    bytes.put_u32_le(*version);
                    bytes.put_slice(json);
                }
            }
        }
    }

    pub(super) fn read(reader: &mut ByteReader) -> Result<Self, Malformed> {
        let runs = RunTotals::default();
        let mut before = EntryTotals { n_entries: reader.u64()?, n_bytes: reader.u64()?, runs };
        let mut after = EntryTotals { n_entries: reader.u64()?, n_bytes: reader.u64()?, runs };
        let mut writes = EntryWrites { clears_all: read_flag(reader)?, maps: BTreeMap::new() };
        let n_maps = reader.u8()?;
        if n_maps & RUNS_BIT != 0 {
            before.runs = RunTotals::read(reader)?;
            after.runs = RunTotals::read(reader)?;
            // Otherwise the size of the change would differ from its bytes.
            if [before.runs, after.runs] == [runs; 2] {
                return Err(reader.malformed("run totals are present but empty"));
            }
        }
        for _ in 0..(n_maps & !RUNS_BIT) {
            let map = read_next_name(reader.u8()?.into(), &writes.maps, reader)?;
            let mut of_map = MapWrites { clears: read_flag(reader)?, entries: BTreeMap::new() };
            for _ in 0..reader.u32()? {
                let name = read_next_name(reader.u16()?.into(), &of_map.entries, reader)?;
                let value = Some(reader.length_prefixed()?).filter(|value| !value.is_empty());
                of_map.entries.insert(name, value.map(MapEntry::parse).transpose()?);
            }
            writes.maps.insert(map, of_map);
        }
        Ok(Self { before, after, writes })
    }
}

fn read_flag(reader: &mut ByteReader) -> Result<bool, Malformed> {
    match reader.u8()? {
        0 => Ok(false),
        1 => Ok(true),
        _ => Err(reader.malformed("flag is neither 0 nor 1")),
    }
}

/// Reads a name that follows all earlier names. With a repeated name, the size of a change would differ from its bytes.
fn read_next_name<T>(
    n_bytes: usize,
    earlier: &BTreeMap<String, T>,
    reader: &mut ByteReader,
) -> Result<String, Malformed> {
    let name = String::from_utf8(reader.bytes(n_bytes)?.to_vec());
    let name = name.map_err(|_| reader.malformed("a name is not UTF-8"))?;
    if earlier.last_key_value().is_some_and(|(last, _)| *last >= name) {
        return Err(reader.malformed("names are out of order"));
    }
    Ok(name)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::layout::entries::store_key;
    use crate::seam::{Rng, SplitMix};

    const MAPS: [&str; 3] = ["a", "ab", "c"];

    fn random_writes(rng: &mut SplitMix) -> EntryWrites {
        let mut writes = EntryWrites::default();
        for _ in 0..rng.below(6) {
            let map = MAPS[rng.below(3) as usize];
            let name = "n".repeat(rng.below(4) as usize);
            let entry = MapEntry { version: 1, json: vec![b'1'; rng.below(9) as usize].into() };
            match rng.below(30) {
                0 => writes.clear_all(),
                1..3 => writes.clear(map),
                3..14 => writes.set(map, name, None),
                _ => writes.set(map, name, Some(entry)),
            }
        }
        writes
    }

    /// The totals follow from the sizes of the replaced entries alone, and must equal a count of all entries.
    #[test]
    fn totals_equal_a_count_of_the_entries() {
        let mut rng = SplitMix::new(1);
        let mut stored: BTreeMap<(String, String), usize> = BTreeMap::new();
        let mut maps = Vec::new();
        for _ in 0..2_000 {
            let writes = random_writes(&mut rng);
            let old_sizes: Vec<_> = replaced_entries(&maps, &writes)
                .map(|(map, name)| {
                    stored.get(&(map.to_owned(), name.to_owned())).map_or(0, |it| *it as u32)
                })
                .collect();
            maps = maps_after(b"key", maps, &writes, &old_sizes).unwrap();

            stored.retain(|(map, _), _| !writes.hides(map));
            for (map, of_map) in &writes.maps {
                for (name, entry) in &of_map.entries {
                    let place = (map.clone(), name.clone());
                    match entry {
                        Some(entry) => stored.insert(place, entry.encode().len()),
                        None => stored.remove(&place),
                    };
                }
            }
            let counted = MAPS.map(|map| {
                let entries = stored.iter().filter(|((of, _), _)| of == map);
                let sizes: Vec<_> = entries
                    .map(|((_, name), size)| {
                        (store_key(b"key", map, name.as_bytes()).len() + size) as u64
                    })
                    .collect();
                MapTotals {
                    name: map.to_owned(),
                    n_entries: sizes.len() as u64,
                    n_bytes: sizes.iter().sum(),
                }
            });
            assert_eq!(maps, Vec::from_iter(counted.into_iter().filter(|it| it.n_entries > 0)));
        }
    }

    #[test]
    fn change_is_read_back_and_keeps_the_size_of_its_writes() {
        let mut rng = SplitMix::new(2);
        for _ in 0..200 {
            let [n_open, n_queued, n_failed, n_finished] = [(); 4].map(|()| rng.below(2));
            let runs = RunTotals { n_open, n_queued, n_failed, n_finished };
            let before = EntryTotals { n_entries: 1, n_bytes: 2, runs };
            let change = EntryChange {
                before,
                after: EntryTotals::default(),
                writes: random_writes(&mut rng),
            };
            let mut bytes = BytesMut::new();
            change.put(&mut bytes);
            assert_eq!(bytes.len(), change.encoded_bytes());
            assert!(bytes.len() <= CHANGE_FIXED_BYTES + RUNS_BYTES + change.writes.n_bytes(&[]));
            assert_eq!(
                EntryChange::read(&mut ByteReader::new("change", bytes.freeze())),
                Ok(change)
            );
        }
    }
}
