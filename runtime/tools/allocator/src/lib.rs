//! Makes mimalloc the allocator of the program that links this crate.
//!
//! Every allocation passes through functions that are compiled here. Release builds do not optimize `tidings-cli`, so
//! the allocator has a crate of its own.

use std::time::Duration;
use std::{io, thread};

use mimalloc::MiMalloc;

/// How often unused memory is returned.
const RETURN_INTERVAL: Duration = Duration::from_secs(1);

/// A node frees most buffers on another thread than the one that has allocated them, which is cheap in mimalloc.
#[global_allocator]
static ALLOCATOR: MiMalloc = MiMalloc;

/// Starts a thread that returns unused memory to the operating system for as long as the process runs.
///
/// By itself, mimalloc returns memory only while the program allocates a lot. An idle node would keep the peak of its
/// last burst.
///
/// # Errors
/// If the thread cannot be started.
pub fn return_unused_memory() -> io::Result<()> {
    thread::Builder::new().name("tidings-memory".to_owned()).spawn(|| {
        loop {
            #[expect(clippy::disallowed_methods, reason = "nothing else runs on this thread")]
            thread::sleep(RETURN_INTERVAL);
            mimalloc::collect(false);
        }
    })?;
    Ok(())
}
