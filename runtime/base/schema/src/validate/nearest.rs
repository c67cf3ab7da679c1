//! Finds the known event type that a misspelled type resembles most, with bounded work.

use std::cmp::Reverse;

use tidings_types::limits::ID_BYTES_MAX;

/// The most known types that are looked at.
const KNOWN_MAX: usize = 1_000;
/// The most pairs of characters that one search compares. An edit distance compares each character of one name with
/// each character of the other. This allows one pair of the longest names, or a hundred pairs of usual names.
const COMPARISONS_MAX: usize = ID_BYTES_MAX * ID_BYTES_MAX;

/// The nearest other name, and its edit distance.
pub(crate) fn nearest<'a>(
    name: &str,
    known: impl Iterator<Item = &'a String>,
) -> Option<(usize, &'a String)> {
    candidates(name, known).map(|it| (strsim::osa_distance(it, name), it)).min()
}

/// The names that have most in common with `name` at their two ends, as many as can be compared.
fn candidates<'a>(
    name: &str,
    known: impl Iterator<Item = &'a String>,
) -> impl Iterator<Item = &'a String> {
    let mut others: Vec<_> = known.take(KNOWN_MAX).filter(|known| *known != name).collect();
    others.sort_by_cached_key(|other| {
        let is_same = |(a, b): &(u8, u8)| a == b;
        let n_first = name.bytes().zip(other.bytes()).take_while(is_same).count();
        let n_last = name.bytes().rev().zip(other.bytes().rev()).take_while(is_same).count();
        Reverse(n_first + n_last)
    });
    let mut n_comparisons = 0;
    others.into_iter().take_while(move |other| {
        n_comparisons += name.len() * other.len();
        n_comparisons <= COMPARISONS_MAX
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn of_a_thousand_long_names_only_the_most_promising_is_compared() {
        let name = |number, end| format!("{number:03}{}{end}", "x".repeat(240));
        let known: Vec<_> = (0..1_000).map(|number| name(number, ".booked.v1")).collect();
        let misspelled = name(765, ".boked.v1");
        assert_eq!(candidates(&misspelled, known.iter()).count(), 1);
        assert_eq!(nearest(&misspelled, known.iter()), Some((1, &known[765])));
    }
}
