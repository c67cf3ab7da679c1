//! Makes mimalloc the allocator of the program that links this crate.
//!
//! Every allocation passes through functions that are compiled here. Release builds do not optimize `tidings-cli`, so
//! the allocator has a crate of its own.

use mimalloc::MiMalloc;

/// A node frees most buffers on another thread than the one that has allocated them, which is cheap in mimalloc.
#[global_allocator]
static ALLOCATOR: MiMalloc = MiMalloc;
