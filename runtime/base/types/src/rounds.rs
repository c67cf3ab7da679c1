//! Counts how often a chain of events has passed the same step, which shows a cycle.
//!
//! A step is a group that emits a type. The count travels in a header, so it needs no state and no search:
//!
//! ```text
//!   causationrounds: 9c02f1aa:3,04be77d1:2       the hash and the count of each step, the newest step first
//! ```

use std::fmt::Write;

use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// The name of the header. The first emitted event of a chain goes without it, because most chains end there.
pub const ROUNDS: &str = "causationrounds";
/// The most steps in a header. A cycle of more steps is not noticed.
const STEPS_MAX: usize = 32;

/// The header of an event of the type `kind` that `group` emits. `before` is the header of its cause, or empty.
pub fn after_step(before: &str, group: &str, kind: &str) -> String {
    let own = xxh3_64_with_seed(kind.as_bytes(), xxh3_64(group.as_bytes())) as u32;
    let n_before = steps(before).find(|step| step.0 == own).map_or(0, |step| step.1);
    let others = steps(before).filter(|step| step.0 != own);
    let all = [(own, n_before.saturating_add(1))].into_iter().chain(others).take(STEPS_MAX);
    let mut header = String::with_capacity(before.len() + ",00000000:1".len());
    for (step, count) in all {
        let separator = if header.is_empty() { "" } else { "," };
        write!(header, "{separator}{step:08x}:{count}").expect("a string takes any text");
    }
    header
}

/// How often the chain has passed the step that has emitted the event with this header.
pub fn n_rounds(header: &str) -> u32 {
    steps(header).next().map_or(0, |(_, count)| count)
}

/// The steps in a header, each as its hash and its count. A publisher can send any text, so this stops at the first
/// invalid step.
fn steps(header: &str) -> impl Iterator<Item = (u32, u32)> {
    header.split(',').take(STEPS_MAX).map_while(|step| {
        let (hash, count) = step.split_once(':')?;
        Some((u32::from_str_radix(hash, 16).ok()?, count.parse().ok()?))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A saga passes its group many times, with another type each time.
    #[test]
    fn only_a_step_that_repeats_has_several_rounds() {
        let chain = |n_types: usize| {
            let step =
                |header: String, n: usize| after_step(&header, "saga", &(n % n_types).to_string());
            (0..96).fold("invalid".to_owned(), step)
        };
        assert_eq!([1, 2, STEPS_MAX, 96].map(|n_types| n_rounds(&chain(n_types))), [96, 48, 3, 1]);
        assert_eq!(n_rounds(&after_step(&chain(1), "audit", "0")), 1, "it only watches the cycle");
        assert_eq!(chain(96).split(',').count(), STEPS_MAX);
    }
}
