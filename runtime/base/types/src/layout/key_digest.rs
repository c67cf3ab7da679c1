//! The digest by which an erasure names a key without keeping it.

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::key::key_hash;

/// The seed of the second hash in a digest. Digests are persisted, so it must never change.
const CHECK_SEED: u64 = 0x9e37_79b9_7f4a_7c15;

/// Identifies a key by 128 bits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct KeyDigest {
    /// The [`key_hash`] that each event of the key contains.
    pub hash: u64,
    pub(super) check: u64,
}

impl KeyDigest {
    pub fn of(key: &[u8]) -> Self {
        Self { hash: key_hash(key, ""), check: xxh3_64_with_seed(key, CHECK_SEED) }
    }
}

impl From<KeyDigest> for u128 {
    fn from(KeyDigest { hash, check }: KeyDigest) -> Self {
        (Self::from(hash) << 64) | Self::from(check)
    }
}

impl From<u128> for KeyDigest {
    fn from(both: u128) -> Self {
        Self { hash: (both >> 64) as u64, check: both as u64 }
    }
}
