//! The fuzz targets within `cargo test`: on their seeds, on mutated seeds, and on any bytes.
//!
//! The targets themselves come from `tests/fuzz`, which run for longer under libFuzzer. Here each
//! runs for a moment, so that a target never rots and a promise that breaks plainly is seen.

#![expect(clippy::indexing_slicing, clippy::unwrap_used, reason = "a panic is what is looked for")]

#[path = "fuzz/src/lib.rs"]
#[expect(unreachable_pub, reason = "under libFuzzer it is a crate")]
mod targets;

use std::sync::LazyLock;

use proptest::prelude::{Just, ProptestConfig, Strategy, any, prop, proptest};
use proptest::test_runner::RngSeed;

use crate::targets::seeds::Seeds;

/// One change that a fuzzer makes to an input.
#[derive(Clone, Debug)]
enum Change {
    Set(prop::sample::Index, u8),
    Flip(prop::sample::Index, u8),
    Cut(prop::sample::Index),
    Drop(prop::sample::Index),
    Insert(prop::sample::Index, Vec<u8>),
}

fn change() -> impl Strategy<Value = Change> {
    let at = any::<prop::sample::Index>;
    let edge = prop::sample::select(vec![0_u8, 1, 2, 0x7f, 0x80, 0xfe, 0xff]);
    let bytes = prop::collection::vec(any::<u8>(), 1..9);
    proptest::prelude::prop_oneof![
        3 => (at(), edge).prop_map(|(at, byte)| Change::Set(at, byte)),
        3 => (at(), 0_u8..8).prop_map(|(at, bit)| Change::Flip(at, bit)),
        1 => at().prop_map(Change::Cut),
        1 => at().prop_map(Change::Drop),
        1 => (at(), bytes).prop_map(|(at, bytes)| Change::Insert(at, bytes)),
    ]
}

fn changed(mut bytes: Vec<u8>, changes: &[Change]) -> Vec<u8> {
    for change in changes {
        let n_bytes = bytes.len();
        match change {
            _ if n_bytes == 0 => return bytes,
            Change::Set(at, byte) => bytes[at.index(n_bytes)] = *byte,
            Change::Flip(at, bit) => bytes[at.index(n_bytes)] ^= 1 << bit,
            Change::Cut(at) => bytes.truncate(at.index(n_bytes)),
            Change::Drop(at) => drop(bytes.remove(at.index(n_bytes))),
            Change::Insert(at, more) => {
                let at = at.index(n_bytes);
                drop(bytes.splice(at..at, more.iter().copied()));
            }
        }
    }
    bytes
}

fn seeds(target: &str) -> Vec<Vec<u8>> {
    static SEEDS: LazyLock<Seeds> = LazyLock::new(Seeds::make);
    SEEDS.0[target].values().cloned().collect()
}

fn input(target: &str) -> impl Strategy<Value = Vec<u8>> + use<> {
    let changed = (prop::sample::select(seeds(target)), prop::collection::vec(change(), 1..6))
        .prop_map(|(seed, changes)| changed(seed, &changes));
    proptest::prelude::prop_oneof![
        6 => changed,
        1 => prop::collection::vec(any::<u8>(), 0..200),
        1 => Just(Vec::new()),
    ]
}

macro_rules! twins {
    ($($target:ident $n_cases:literal $(seed $seed:literal)?),* $(,)?) => {$(
        #[test]
        fn $target() {
            for seed in seeds(stringify!($target)) {
                targets::$target::run(&seed);
            }
            let config = ProptestConfig {
                failure_persistence: None,
                $(rng_seed: RngSeed::Fixed($seed),)?
                ..ProptestConfig::with_cases($n_cases)
            };
            proptest!(config, |(bytes in input(stringify!($target)))| {
                targets::$target::run(&bytes);
            });
        }
    )*};
}

twins!(
    http_event 500,
    ndjson 500,
    socket 500,
    wire 500,
    names 500,
    entry 500,
    command 500,
    apply 200,
    replica 100,
    frame 100,
    checkpoint 100,
    index 100,
    port 500,
    // This target runs a whole leader, so the search for new inputs is left to libFuzzer.
    instance 100 seed 1,
);
