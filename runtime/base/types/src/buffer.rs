//! Large buffers that live only briefly, such as the contents of a file before it is written.
//!
//! When the allocator of glibc frees a block of at most 32 MiB, each of its arenas may keep twice that much free memory
//! from then on. Any thread may write a file, so a node would keep hundreds of MiB. A larger block always returns to the
//! system, and its unused part takes no memory. Source: `M_MMAP_THRESHOLD` in mallopt(3).

/// The size below which the memory that the arenas keep does not matter.
const SMALL_BYTES: usize = 1 << 20;
/// A size that glibc never takes from an arena.
const ALWAYS_MAPPED_BYTES: usize = 33 << 20;

/// An empty buffer with capacity for at least `n_bytes`. If it is large, its memory returns to the system when it is dropped.
pub fn transient(n_bytes: usize) -> Vec<u8> {
    let is_small = n_bytes < SMALL_BYTES;
    Vec::with_capacity(if is_small { n_bytes } else { n_bytes.max(ALWAYS_MAPPED_BYTES) })
}
