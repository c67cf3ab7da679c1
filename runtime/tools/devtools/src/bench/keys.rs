//! How the events of a benchmark are distributed over keys.

use std::collections::HashMap;
use std::sync::Arc;

use tidings_types::seam::{Rng, SplitMix};

const ZIPF_KEYS_DEFAULT: u64 = 10_000;
/// The most keys of a Zipf distribution. The table of a Zipf distribution has 8 bytes per key.
const ZIPF_KEYS_MAX: u64 = 10_000_000;

/// The distribution of keys. The key of each event is decided by its number alone, so that runs can be compared.
#[derive(Clone, Debug)]
pub(super) enum Keys {
    /// This many keys, which take turns.
    Uniform(u64),
    /// Key k has the weight 1 / (k + 1). Each entry is the sum of the weights up to its key.
    Zipf(Arc<[f64]>),
}

impl Keys {
    /// Reads `N`, `zipf` or `zipf:N`.
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let number = |digits: &str, max: u64| match digits.parse() {
            Ok(n_keys) if (1..=max).contains(&n_keys) => Ok(n_keys),
            Ok(n_keys) => Err(format!("{n_keys} is not between 1 and {max}")),
            Err(_) => Err("expected a number of keys, `zipf` or `zipf:N`".to_owned()),
        };
        match text.strip_prefix("zipf:") {
            Some(digits) => number(digits, ZIPF_KEYS_MAX).map(Self::zipf),
            None if text == "zipf" => Ok(Self::zipf(ZIPF_KEYS_DEFAULT)),
            None => number(text, u64::MAX).map(Self::Uniform),
        }
    }

    fn zipf(n_keys: u64) -> Self {
        let sums = (1..=n_keys).scan(0.0, |sum, rank| {
            *sum += 1.0 / rank as f64;
            Some(*sum)
        });
        Self::Zipf(sums.collect())
    }

    /// The key of the event with this number.
    pub(super) fn of_event(&self, number: u64) -> u64 {
        match self {
            Self::Uniform(n_keys) => number % n_keys,
            Self::Zipf(sums) => {
                let fraction = SplitMix::new(number).next_u64() as f64 / u64::MAX as f64;
                let point = fraction * self.parallelism();
                sums.partition_point(|sum| *sum < point) as u64
            }
        }
    }

    /// How many workers the keys can keep busy: all events for each event of the hottest key.
    pub(super) fn parallelism(&self) -> f64 {
        match self {
            Self::Uniform(n_keys) => *n_keys as f64,
            Self::Zipf(sums) => *sums.last().expect("there is a key"),
        }
    }

    /// How many of the first `n_events` events have the hottest key.
    pub(super) fn n_of_hottest(&self, n_events: u64) -> u64 {
        let mut counts = HashMap::<u64, u64>::new();
        (0..n_events).for_each(|number| *counts.entry(self.of_event(number)).or_default() += 1);
        counts.into_values().max().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The weights of 10,000 keys add up to 9.79, so the first key has 10.2 % of the events.
    #[test]
    fn zipf_keys_are_as_frequent_as_their_rank_says() {
        let keys = Keys::parse("zipf").unwrap();
        let all: Vec<_> = (0..100_000).map(|number| keys.of_event(number)).collect();
        let n_of = |key| all.iter().filter(|it| **it == key).count() as u64;
        assert!((9_900..10_500).contains(&n_of(0)), "{}", n_of(0));
        assert!((900..1_150).contains(&n_of(9)), "{}", n_of(9));
        assert!((9_900..10_000).contains(all.iter().max().unwrap()));
        assert_eq!(keys.n_of_hottest(100_000), n_of(0));
    }

    #[test]
    fn keys_are_a_number_or_zipf() {
        assert_eq!(Keys::parse("10").unwrap().n_of_hottest(101), 11);
        assert_eq!(Keys::parse("zipf:2").unwrap().parallelism(), 1.5);
        for bad in ["0", "zipf:0", "zipf:10000001", "zipf:", "pareto"] {
            assert!(Keys::parse(bad).is_err(), "{bad}");
        }
    }
}
