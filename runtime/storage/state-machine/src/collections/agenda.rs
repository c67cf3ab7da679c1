//! A set of items by their due times, whose clones share their memory.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The span of the times in one chunk: about four minutes. A change after a clone copies one chunk.
const CHUNK_MS: u64 = 1 << 18;

/// No chunk is empty, so agendas with equal items are equal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Agenda<T> {
    chunks: BTreeMap<u64, Arc<BTreeSet<(u64, T)>>>,
}

/// The default of an item must be the least item.
impl<T: Copy + Default + Ord> Agenda<T> {
    pub(crate) fn insert(&mut self, due_ms: u64, item: T) {
        Arc::make_mut(self.chunks.entry(due_ms / CHUNK_MS).or_default()).insert((due_ms, item));
    }

    pub(crate) fn remove(&mut self, due_ms: u64, item: T) {
        let Some(chunk) = self.chunks.get_mut(&(due_ms / CHUNK_MS)) else { return };
        Arc::make_mut(chunk).remove(&(due_ms, item));
        if chunk.is_empty() {
            self.chunks.remove(&(due_ms / CHUNK_MS));
        }
    }

    /// The items that are due at this time, the earliest first.
    pub(crate) fn due(&self, now_ms: u64) -> impl Iterator<Item = T> {
        let all = self.chunks.values().flat_map(|chunk| chunk.iter());
        all.take_while(move |&&(due_ms, _)| due_ms <= now_ms).map(|&(_, item)| item)
    }

    /// The items that are due at exactly this time.
    pub(crate) fn at(&self, due_ms: u64) -> impl Iterator<Item = T> {
        let chunk = self.chunks.get(&(due_ms / CHUNK_MS));
        let from_then = chunk.into_iter().flat_map(move |it| it.range((due_ms, T::default())..));
        from_then.take_while(move |&&(at_ms, _)| at_ms == due_ms).map(|&(_, item)| item)
    }

    /// The earliest time after this time.
    pub(crate) fn next_after(&self, now_ms: u64) -> Option<u64> {
        let from_ms = now_ms.checked_add(1)?;
        let mut chunks = self.chunks.range(from_ms / CHUNK_MS..);
        chunks
            .find_map(|(_, chunk)| chunk.range((from_ms, T::default())..).next())
            .map(|&(at, _)| at)
    }
}

impl<T> Default for Agenda<T> {
    fn default() -> Self {
        Self { chunks: BTreeMap::new() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn items_are_due_in_the_order_of_their_times_across_chunks() {
        let mut agenda = Agenda::<u8>::default();
        let items = [(3 * CHUNK_MS, 1), (CHUNK_MS - 1, 2), (CHUNK_MS, 3), (CHUNK_MS, 0)];
        items.iter().for_each(|&(due_ms, item)| agenda.insert(due_ms, item));
        assert_eq!(Vec::from_iter(agenda.due(CHUNK_MS)), [2, 0, 3]);
        let next = [0, CHUNK_MS - 1, CHUNK_MS, 3 * CHUNK_MS].map(|now| agenda.next_after(now));
        assert_eq!(next, [Some(CHUNK_MS - 1), Some(CHUNK_MS), Some(3 * CHUNK_MS), None]);
        items.iter().for_each(|&(due_ms, item)| agenda.remove(due_ms, item));
        assert_eq!(agenda, Agenda::default());
    }
}
