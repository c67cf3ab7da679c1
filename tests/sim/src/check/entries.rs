//! I46: the model of the entries of one key.
//!
//! It is one plain map, which knows no revisions, no layers of writes and no pages.

use std::collections::BTreeMap;

use bytes::Bytes;
use tidings_core::worker_batches::entry_view::NameRange;
use tidings_types::layout::entries::{MapEntry, store_key};
use tidings_types::layout::row::MapTotals;

use crate::workers::EntryOp;

/// The entries of one key, by their map and their name.
#[derive(Clone, Debug, Default)]
pub(crate) struct Entries(BTreeMap<(&'static str, &'static str), MapEntry>);

impl Entries {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Applies a write, or checks a read.
    pub(crate) fn apply(&mut self, op: &EntryOp) -> Result<(), String> {
        let mut is_right = true;
        match op {
            EntryOp::Set { map, name, entry } => _ = self.0.insert((*map, *name), entry.clone()),
            EntryOp::Remove { map, name } => _ = self.0.remove(&(*map, *name)),
            EntryOp::Clear { map } => self.0.retain(|(of, _), _| of != map),
            EntryOp::ClearAll => self.0.clear(),
            EntryOp::Get { map, name, found } => {
                is_right = self.0.get(&(*map, *name)) == found.as_ref();
            }
            EntryOp::Range { map, range, found } => is_right = self.range(map, range) == *found,
            EntryOp::Count { map, found } => {
                is_right = self.0.keys().filter(|(of, _)| of == map).count() as u64 == *found;
            }
        }
        if is_right { Ok(()) } else { Err(format!("{op:?}, but the key has {self:?}")) }
    }

    fn range(&self, map: &str, range: &NameRange) -> Vec<(String, MapEntry)> {
        let mut found = Vec::new();
        for (&(of, name), entry) in &self.0 {
            if of == map
                && range.from.as_deref().is_none_or(|from| name >= from)
                && range.to.as_deref().is_none_or(|to| name < to)
            {
                found.push((name.to_owned(), entry.clone()));
            }
        }
        if range.is_reversed {
            found.reverse();
        }
        found.truncate(range.limit);
        found
    }

    /// The keys and the values that a store must have for these entries of a key.
    pub(crate) fn stored(&self, key: &[u8]) -> Vec<(Bytes, Bytes)> {
        let entries = self.0.iter();
        entries
            .map(|(&(map, name), entry)| (store_key(key, map, name.as_bytes()), entry.encode()))
            .collect()
    }

    /// The totals that the row of a key with these entries must have.
    pub(crate) fn totals(&self, key: &[u8]) -> Vec<MapTotals> {
        let mut maps: Vec<MapTotals> = Vec::new();
        for (&(map, _), (store_key, value)) in self.0.keys().zip(self.stored(key)) {
            let n_bytes = (store_key.len() + value.len()) as u64;
            if let Some(totals) = maps.last_mut().filter(|totals| totals.name == map) {
                totals.n_entries += 1;
                totals.n_bytes += n_bytes;
            } else {
                maps.push(MapTotals { name: map.to_owned(), n_entries: 1, n_bytes });
            }
        }
        maps
    }
}
