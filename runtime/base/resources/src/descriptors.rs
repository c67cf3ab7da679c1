//! Spare file descriptors, with which a node goes on after its services have taken all the rest.
//!
//! A reserve holds `/dev/null` open several times. When a call fails for lack of a descriptor, the
//! reserve closes one of them and repeats the call. It takes the descriptor back as soon as that is
//! closed. Another thread can be faster in both moments, so callers must still expect the error.

use std::fs::File;
use std::io;
use std::task::Poll;

use parking_lot::{Mutex, MutexGuard};
use rustix::io::Errno;
use rustix::process::{self, Rlimit, getrlimit, setrlimit};

use crate::shortage::Resource;

/// The reserve for the files in the data directory.
pub static LOG: Reserve = Reserve::new();
/// The reserve for HTTP connections.
pub static HTTP: Reserve = Reserve::new();
/// The reserve for connections between nodes.
pub static LINKS: Reserve = Reserve::new();

/// The size of each reserve as a fraction of the limit of open files: 1/16, within the bounds below.
const LIMIT_SHARE: usize = 16;
const SPARES_MIN: usize = 2;
const SPARES_MAX: usize = 16;
/// Spare descriptors that one call may use up, if other threads take them first.
const TRIES: usize = 3;

/// Whether the error says that the process (`EMFILE`) or the system (`ENFILE`) has no free file
/// descriptor. Such a call has changed nothing, and can be repeated later.
pub fn is_exhausted(error: &io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::MFILE | Errno::NFILE))
}

/// The most file descriptors that this process may have: its soft `RLIMIT_NOFILE`.
pub fn limit() -> usize {
    let limit = getrlimit(process::Resource::Nofile).current;
    limit.and_then(|limit| limit.try_into().ok()).unwrap_or(usize::MAX)
}

/// Raises the soft limit as far as a node needs and the hard limit allows. Shells often start with 256 or 1,024.
pub fn raise_limit() {
    /// Older versions of macOS reject more than the second of these, whatever their hard limit.
    const WANTED: [u64; 2] = [65_536, 10_240];
    let Rlimit { current, maximum } = getrlimit(process::Resource::Nofile);
    for wanted in WANTED.map(|wanted| wanted.min(maximum.unwrap_or(u64::MAX))) {
        let raised = Rlimit { current: Some(wanted), maximum };
        if current.is_none_or(|current| current >= wanted)
            || setrlimit(process::Resource::Nofile, raised).is_ok()
        {
            return;
        }
    }
}

/// Fills all reserves as far as possible, and notes a shortage if no descriptor is free afterwards.
/// The reserves are empty until the first call.
pub fn fill_reserves() {
    let size = (limit() / LIMIT_SHARE).clamp(SPARES_MIN, SPARES_MAX);
    for reserve in [&LOG, &HTTP, &LINKS] {
        let mut spares = reserve.lock();
        spares.size = spares.size.max(size);
        spares.refill();
    }
    if open_spare().is_err_and(|error| is_exhausted(&error)) {
        Resource::FileDescriptors.note_shortage();
    }
}

/// Opens a spare descriptor. It is a file of its own and no duplicate, so that closing it also helps against `ENFILE`.
fn open_spare() -> io::Result<File> {
    File::open("/dev/null")
}

/// The spare descriptors for one purpose. Each purpose has its own, so that a flood of connections
/// cannot take the descriptors of the log.
#[derive(Debug)]
pub struct Reserve {
    spares: Mutex<Spares>,
}

#[derive(Debug)]
struct Spares {
    files: Vec<File>,
    size: usize,
}

impl Spares {
    fn refill(&mut self) {
        let n_missing = self.size - self.files.len();
        self.files.extend(std::iter::from_fn(|| open_spare().ok()).take(n_missing));
    }
}

impl Reserve {
    const fn new() -> Self {
        Self { spares: Mutex::new(Spares { files: Vec::new(), size: 0 }) }
    }

    /// Runs a call that needs one new descriptor, with a spare one if no other is free.
    ///
    /// # Errors
    /// The error of the call. It [is exhausted](is_exhausted) only if the reserve did not help.
    pub fn open<T>(&self, mut open: impl FnMut() -> io::Result<T>) -> io::Result<T> {
        let mut result = open();
        if !result.as_ref().is_err_and(is_exhausted) {
            return result;
        }
        Resource::FileDescriptors.note_shortage();
        let mut spares = self.lock();
        for _ in 0..TRIES {
            let Some(spare) = spares.files.pop() else { break };
            drop(spare);
            result = open();
            if !result.as_ref().is_err_and(is_exhausted) {
                break;
            }
        }
        // The call may not have kept the descriptor.
        spares.refill();
        result
    }

    /// As [`Reserve::open`], for polling a listener. Linux lets `accept` fail for lack of a descriptor
    /// even if no client waits.
    pub fn poll_open<T>(
        &self,
        mut poll: impl FnMut() -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        self.open(|| Ok(poll()?))?.map(Ok)
    }

    /// Refills the reserve when the result is dropped. Drop it right after a descriptor from
    /// [`Reserve::open`], before a leak can take that.
    pub const fn refill_on_drop(&'static self) -> Refill {
        Refill(self)
    }

    /// How many spare descriptors the reserve has now, and how many it has when it is full.
    pub fn level(&self) -> (usize, usize) {
        let spares = self.lock();
        (spares.files.len(), spares.size)
    }

    fn lock(&self) -> MutexGuard<'_, Spares> {
        self.spares.lock()
    }
}

/// Refills a reserve when it is dropped.
#[derive(Debug)]
#[must_use]
pub struct Refill(&'static Reserve);

impl Drop for Refill {
    fn drop(&mut self) {
        self.0.lock().refill();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How often a call is made that fails with this error until its third time.
    fn n_calls(size: usize, errno: Errno) -> (usize, bool) {
        let reserve = Reserve { spares: Mutex::new(Spares { files: Vec::new(), size }) };
        reserve.lock().refill();
        let mut n_calls = 0;
        let result = reserve.open(|| {
            n_calls += 1;
            if n_calls < 3 { Err(errno.into()) } else { Ok(()) }
        });
        assert_eq!(reserve.level(), (size, size), "it is refilled");
        (n_calls, result.is_ok())
    }

    #[test]
    fn only_a_lack_of_descriptors_repeats_a_call_and_only_with_a_spare_one() {
        assert_eq!(n_calls(4, Errno::MFILE), (3, true));
        assert_eq!(n_calls(4, Errno::NFILE), (3, true));
        assert_eq!(n_calls(1, Errno::MFILE), (2, false));
        assert_eq!(n_calls(4, Errno::IO), (1, false));
    }
}
