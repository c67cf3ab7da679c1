//! Turns the change of a key's entries into writes to the store.

use tidings_types::effect::Effect;
use tidings_types::id::GroupId;
use tidings_types::layout::entries::{EntryWrites, keys_of_key, keys_of_map, store_key};
use tidings_types::store::{StoreWrite, Table};

/// Writes entries of a key. Emptying a map is one write, however many entries it has.
pub(crate) fn write_entries(
    group: GroupId,
    key: &[u8],
    writes: &EntryWrites,
    effects: &mut Vec<Effect>,
) {
    let table = Table::Entries(group);
    if writes.clears_all {
        effects.push(Effect::Write(StoreWrite::DeleteRange { table, keys: keys_of_key(key) }));
    }
    for (map, of_map) in &writes.maps {
        if of_map.clears {
            effects.push(Effect::Write(StoreWrite::DeleteRange {
                table,
                keys: keys_of_map(key, map),
            }));
        }
        for (name, entry) in &of_map.entries {
            let key = store_key(key, map, name.as_bytes());
            effects.push(Effect::Write(match entry {
                Some(entry) => StoreWrite::Put { table, key, value: entry.encode() },
                None => StoreWrite::Delete { table, key },
            }));
        }
    }
}
