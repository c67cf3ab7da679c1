//! Interfaces for time and randomness, so that the simulator can control both.
//!
//! Cores receive the current time as a [`Duration`] since a fixed moment; their caller reads the
//! clock. Only code that generates ids or jitter needs an [`Rng`].

use std::time::Duration;

pub trait Clock: Send + Sync + 'static {
    /// Monotonic time since a fixed moment of this process. Includes time in which the machine
    /// sleeps.
    fn now(&self) -> Duration;

    /// Wall time in milliseconds since 1970. It can jump, so timeouts and leases never use it.
    fn wall_ms(&self) -> u64;
}

/// The time of a turn, read by the driver.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TurnTime {
    /// Monotonic time of this process.
    pub mono: Duration,
    /// Wall time in milliseconds since 1970. Cluster time follows it slowly.
    pub wall_ms: u64,
}

/// A duration in whole milliseconds.
pub fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// A source of random numbers: unpredictable, or reproducible from a seed.
pub trait Rng: Send {
    fn next_u64(&mut self) -> u64;

    /// A random number below `end`.
    ///
    /// # Panics
    /// If `end` is 0.
    fn below(&mut self, end: u64) -> u64 {
        assert!(end > 0, "`end` must be positive");
        // The high half of the product; its bias is below end / 2^64.
        ((u128::from(self.next_u64()) * u128::from(end)) >> 64) as u64
    }
}

/// A small generator of good quality (SplitMix64, Steele and others, 2014). Not for secrets.
#[derive(Clone, Debug)]
pub struct SplitMix {
    state: u64,
}

impl SplitMix {
    /// A generator with this seed. Equal seeds give equal numbers.
    pub const fn new(seed: u64) -> Self {
        Self { state: seed }
    }
}

impl Rng for SplitMix {
    fn next_u64(&mut self) -> u64 {
        self.state = self.state.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut z = self.state;
        z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        z ^ (z >> 31)
    }
}

/// Random text that needs no escapes in JSON, and is the same at each call. Unlike repeated padding, it takes its full
/// size in the log, so tests can fill a disk with it.
pub fn noise(n_bytes: usize) -> String {
    let mut rng = SplitMix::new(0);
    // The quotation mark comes before this range.
    let bytes = (0..n_bytes).map(|_| b'#' + rng.below((b'~' - b'#').into()) as u8);
    bytes.map(|byte| if byte == b'\\' { '~' } else { byte.into() }).collect()
}
