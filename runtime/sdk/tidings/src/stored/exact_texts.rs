//! Remembers the stored texts that their type writes again byte for byte.
//!
//! Such a text has no unknown field and lacks none, and it stands for the unchanged value. Finding that out takes an
//! encoding, which the next event of the key is spared if any worker of this process gets it. Forgetting a text only
//! costs that encoding, so the table has a fixed size, and a new hash replaces the one in its slot.

use std::any::Any;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::atomic::{AtomicU64, Ordering};

use xxhash_rust::xxh3::xxh3_64;

const N_SLOTS: usize = 1 << 16;

static HASHES: [AtomicU64; N_SLOTS] = [const { AtomicU64::new(0) }; N_SLOTS];

/// The hash of a text and of the type that decodes it.
#[derive(Clone, Copy)]
pub(super) struct TextHash(u64);

impl TextHash {
    pub(super) fn of(value: &dyn Any, json: &[u8]) -> Self {
        let of_type = BuildHasherDefault::<DefaultHasher>::default().hash_one(value.type_id());
        Self(of_type ^ xxh3_64(json))
    }

    pub(super) fn is_exact(self) -> bool {
        self.slot().load(Ordering::Relaxed) == self.0
    }

    pub(super) fn mark_exact(self) {
        self.slot().store(self.0, Ordering::Relaxed);
    }

    fn slot(self) -> &'static AtomicU64 {
        HASHES.get(self.0 as usize % N_SLOTS).expect("a remainder is a slot")
    }
}
