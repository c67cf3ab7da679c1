//! Hash of event keys, by which delivery keeps the order per key.
//!
//! xxh3 with seed 0, because it is stable across versions and machines. Hashers of maps are not.

use xxhash_rust::xxh3::xxh3_64;

/// Hash of an event's key, or of its id if it has no key.
pub fn key_hash(key: &[u8], id: &str) -> u64 {
    if key.is_empty() { xxh3_64(id.as_bytes()) } else { xxh3_64(key) }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Every stored event contains this hash and it decides the order per key, so it must never
    /// change.
    #[test]
    fn hash_never_changes() {
        assert_eq!(key_hash(b"user-1", "x"), xxh3_64(b"user-1"));
        assert_eq!(key_hash(b"", "user-1"), xxh3_64(b"user-1"));
        assert_eq!(xxh3_64(b""), 0x2d06_8005_38d3_94c2);
    }
}
