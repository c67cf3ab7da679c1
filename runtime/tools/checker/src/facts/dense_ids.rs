//! Maps sparse numbers to dense indexes, so that tables can be plain vectors.

/// Distinct numbers in order, with a fast lookup of their positions.
#[derive(Debug, Default)]
pub(crate) struct DenseIds {
    numbers: Vec<u64>,
    /// Positions by distance from the first number; empty if the numbers are too sparse.
    table: Vec<u32>,
}

const NONE: u32 = u32::MAX;

/// Most table entries per number.
const SPREAD_MAX: u64 = 8;

impl DenseIds {
    /// Accepts numbers in any order, and duplicates.
    pub(crate) fn of(mut seen: Vec<u64>) -> Self {
        let (Some(first), Some(last)) = (seen.iter().min().copied(), seen.iter().max().copied())
        else {
            return Self::default();
        };
        let n_table = (seen.len() as u64).saturating_mul(SPREAD_MAX).min(u64::from(NONE));
        if last - first > n_table {
            seen.sort_unstable();
            seen.dedup();
            return Self { numbers: seen, table: Vec::new() };
        }
        let mut table = vec![NONE; (last - first) as usize + 1];
        for number in &seen {
            if let Some(entry) = table.get_mut((number - first) as usize) {
                *entry = 0;
            }
        }
        let mut numbers = Vec::new();
        for (distance, entry) in table.iter_mut().enumerate().filter(|(_, entry)| **entry == 0) {
            *entry = numbers.len() as u32;
            numbers.push(first + distance as u64);
        }
        Self { numbers, table }
    }

    pub(crate) fn len(&self) -> usize {
        self.numbers.len()
    }

    /// Position of a number.
    pub(crate) fn idx(&self, number: u64) -> Option<usize> {
        if self.table.is_empty() {
            return self.numbers.binary_search(&number).ok();
        }
        let distance = number.checked_sub(*self.numbers.first()?)?;
        let entry = self.table.get(usize::try_from(distance).ok()?)?;
        (*entry != NONE).then_some(*entry as usize)
    }

    /// Number at a position; 0 if there is none.
    pub(crate) fn number(&self, idx: usize) -> u64 {
        self.numbers.get(idx).copied().unwrap_or_default()
    }

    /// Position of the first number that is not less than `number`.
    pub(crate) fn lower_bound(&self, number: u64) -> usize {
        match self.idx(number) {
            Some(idx) => idx,
            None => self.numbers.partition_point(|of_seen| *of_seen < number),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::{any, prop, prop_assert_eq, proptest};

    use super::DenseIds;

    proptest! {
        /// Dense or sparse, each number is found at its own position, and no other number is.
        #[test]
        fn finds_each_at_its_place(
            numbers in prop::collection::vec(0u64..40, 0..20),
            far in prop::collection::vec(any::<u64>(), 0..3),
            probe in 0u64..50,
        ) {
            let seen: Vec<u64> = numbers.into_iter().chain(far).collect();
            let mut sorted = seen.clone();
            sorted.sort_unstable();
            sorted.dedup();
            let ids = DenseIds::of(seen);
            prop_assert_eq!(ids.len(), sorted.len());
            for (idx, number) in sorted.iter().enumerate() {
                prop_assert_eq!(ids.idx(*number), Some(idx));
                prop_assert_eq!(ids.number(idx), *number);
            }
            prop_assert_eq!(ids.idx(probe), sorted.binary_search(&probe).ok());
            prop_assert_eq!(ids.lower_bound(probe), sorted.partition_point(|n| *n < probe));
        }
    }
}
