//! Slots: a table that gives each value an index, and keeps values side by side that were inserted one after another.
//!
//! The dispatcher visits its events in nearly the same order when it reads, delivers and settles them, and thousands of
//! others in between. A slab reuses the index that was freed last, which soon scatters them, so each visit would wait for
//! memory. Here the search for a free index goes round the table, and the processor can fetch the next values ahead.

use std::num::NonZeroU32;

use crate::dispatcher::fairness::budget::ENTRIES_KEPT;

const WORD_BITS: usize = u64::BITS as usize;

/// An index in four bytes, even as an [`Option`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SlotId(NonZeroU32);

impl SlotId {
    pub(crate) fn of(idx: usize) -> Self {
        let number = u32::try_from(idx + 1).ok().and_then(NonZeroU32::new);
        Self(number.expect("a group's events are bounded"))
    }

    pub(crate) const fn idx(self) -> usize {
        self.0.get() as usize - 1
    }
}

/// Values by their index. The table grows only when it is full.
#[derive(Debug)]
pub(crate) struct Slots<T> {
    values: Vec<Option<T>>,
    /// One bit for each index, which is set if that index is free.
    free_bits: Vec<u64>,
    n_free: usize,
    /// The word of `free_bits` in which the next search starts.
    next_word: usize,
}

impl<T> Default for Slots<T> {
    fn default() -> Self {
        Self { values: Vec::new(), free_bits: Vec::new(), n_free: 0, next_word: 0 }
    }
}

impl<T> Slots<T> {
    pub(crate) const fn len(&self) -> usize {
        self.values.len() - self.n_free
    }

    pub(crate) fn get(&self, idx: usize) -> Option<&T> {
        self.values.get(idx)?.as_ref()
    }

    pub(crate) fn get_mut(&mut self, idx: usize) -> Option<&mut T> {
        self.values.get_mut(idx)?.as_mut()
    }

    /// The values with their indexes.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (usize, &T)> {
        self.values.iter().enumerate().filter_map(|(idx, value)| Some((idx, value.as_ref()?)))
    }

    /// Adds a value, and returns its index.
    pub(crate) fn insert(&mut self, value: T) -> usize {
        if self.n_free == 0 {
            self.values.push(Some(value));
            self.free_bits.resize(self.values.len().div_ceil(WORD_BITS), 0);
            return self.values.len() - 1;
        }
        let idx = self.take_free_idx();
        *self.values.get_mut(idx).expect("a free index is in the table") = Some(value);
        idx
    }

    /// Takes a value out. A large table gives its memory back with its last value.
    ///
    /// # Panics
    /// If the index is free.
    pub(crate) fn remove(&mut self, idx: usize) -> T {
        let value = self.values.get_mut(idx).and_then(Option::take).expect("the index is in use");
        *self.word_mut(idx / WORD_BITS) |= 1 << (idx % WORD_BITS);
        self.n_free += 1;
        if self.len() == 0 && self.values.capacity() > ENTRIES_KEPT {
            *self = Self::default();
        }
        value
    }

    fn take_free_idx(&mut self) -> usize {
        let mut round = (self.next_word..self.free_bits.len()).chain(0..self.next_word);
        let word_idx = round.find(|&it| self.free_bits.get(it).is_some_and(|&word| word > 0));
        let word_idx = word_idx.expect("each free index has its bit");
        let word = self.word_mut(word_idx);
        let bit = word.trailing_zeros() as usize;
        *word &= !(1 << bit);
        self.n_free -= 1;
        self.next_word = word_idx;
        word_idx * WORD_BITS + bit
    }

    fn word_mut(&mut self, word_idx: usize) -> &mut u64 {
        self.free_bits.get_mut(word_idx).expect("each index has its bit")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filled(n_values: usize) -> Slots<usize> {
        let mut slots = Slots::default();
        for value in 0..n_values {
            assert_eq!(slots.insert(value), value);
        }
        slots
    }

    #[test]
    fn values_lie_side_by_side_in_whatever_order_their_indexes_were_freed() {
        let mut slots = filled(1_000);
        for idx in (0..1_000).map(|number| number * 373 % 1_000) {
            assert_eq!(slots.remove(idx), idx);
        }
        let indexes: Vec<_> = (0..1_001).map(|value| slots.insert(value)).collect();
        assert_eq!(indexes, Vec::from_iter(0..1_001));
    }

    #[test]
    fn the_search_goes_round_the_table_before_it_grows() {
        let mut slots = filled(200);
        slots.remove(100);
        assert_eq!(slots.insert(1_000), 100);
        slots.remove(3);
        slots.remove(199);
        assert_eq!(slots.get(3), None);
        assert_eq!(slots.len(), 198);
        assert_eq!(slots.iter().nth(3), Some((4, &4)));
        assert_eq!([1_001, 1_002, 1_003].map(|value| slots.insert(value)), [199, 3, 200]);
        assert_eq!(slots.get(3), Some(&1_002));
    }

    #[test]
    fn a_large_table_gives_its_memory_back() {
        let mut slots = filled(ENTRIES_KEPT + 1);
        for idx in 0..=ENTRIES_KEPT {
            slots.remove(idx);
        }
        assert_eq!(slots.values.capacity(), 0);
        assert_eq!(slots.insert(7), 0);
    }
}
