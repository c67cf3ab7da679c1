//! Decides from seed, event and attempt how a handler ends, also across restarts.

use std::time::Duration;

use tidings_types::seam::{Rng, SplitMix};

use crate::harness::key_class::KeyClass;

/// Attempts per event.
pub const ATTEMPTS_MAX: u32 = 5;
/// The number of events of the hot key among which only one can fail. With more back-offs, its backlog would grow
/// throughout a run, and no process could hand over its partition of a broker in time.
const HOT_EVENTS_PER_SCRIPTED: u64 = 8;
/// Approximate number of dead letters of ordinary keys in a run, and their size. Failing keys have as
/// many. The node lists at most a thousand at a time, and 4 MiB.
const DEAD_LETTERS_AIM: u64 = 200;
const DEAD_LETTERS_BYTES_AIM: u64 = 512 << 10;
/// Size of a dead letter without its payload.
const DEAD_LETTER_BYTES: u64 = 512;
const DEAD_EVERY_MIN: u64 = 250;
/// The first event that may wait more often than it has attempts. The checker cannot see why an attempt did not count,
/// and accepts that only after several events have failed.
const LONG_WAITS_FROM: u64 = 200;

/// One event in this many has a failing key, and one in this many of the other events becomes a
/// dead letter.
pub fn dead_every(n_events: u64, event_bytes: u64) -> u64 {
    let dead_letters = DEAD_LETTERS_BYTES_AIM / (event_bytes + DEAD_LETTER_BYTES);
    (n_events / dead_letters.clamp(1, DEAD_LETTERS_AIM)).max(DEAD_EVERY_MIN)
}

/// How one attempt ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ScriptedOutcome {
    Done,
    /// Returns a retryable error.
    Again,
    /// Asks to be called again later, which uses no attempt.
    Wait,
    Panic,
    /// Returns a fatal error, which makes the event a dead letter.
    Fatal,
}

/// Decides how each attempt ends.
#[derive(Clone, Copy, Debug)]
pub struct HandlerScript {
    seed: u64,
    dead_every: u64,
    slow_key_time: Duration,
}

impl HandlerScript {
    /// Creates the script of a run. In the failing group, one event in `dead_every` becomes a dead letter. In the slow
    /// group, each event of a slow key takes `slow_key_time`.
    pub fn new(seed: u64, dead_every: u64, slow_key_time: Duration) -> Self {
        Self { seed, dead_every: dead_every.max(1), slow_key_time }
    }

    /// The outcome of an attempt in the failing group.
    pub fn flaky(self, event: u64, key: KeyClass, attempt: u32) -> ScriptedOutcome {
        if key == KeyClass::Failing {
            return ScriptedOutcome::Again;
        }
        let mut rng = self.of(event);
        if key == KeyClass::Hot && rng.below(HOT_EVENTS_PER_SCRIPTED) != 0 {
            return ScriptedOutcome::Done;
        }
        if rng.below(self.dead_every) == 0 {
            // Half of them fail fatally at once, the other half until all attempts are used.
            let is_given_up = rng.below(2) == 0 && attempt > 1;
            return if is_given_up { ScriptedOutcome::Fatal } else { ScriptedOutcome::Again };
        }
        let n_failing = 1 + rng.below(2) as u32;
        match rng.below(100) {
            0 if attempt == 1 => ScriptedOutcome::Panic,
            1..=12 if attempt <= n_failing => ScriptedOutcome::Again,
            13 | 14 if attempt <= n_failing => ScriptedOutcome::Wait,
            15 if event >= LONG_WAITS_FROM && attempt <= ATTEMPTS_MAX + 1 => ScriptedOutcome::Wait,
            _ => ScriptedOutcome::Done,
        }
    }

    /// Handling time of an event in the slow group.
    pub fn slow(self, event: u64, key: KeyClass) -> Option<Duration> {
        if key == KeyClass::Slow {
            return Some(self.slow_key_time);
        }
        let mut rng = self.of(event);
        (rng.below(4) == 0).then(|| Duration::from_millis(2 + rng.below(10)))
    }

    fn of(self, event: u64) -> SplitMix {
        SplitMix::new(self.seed ^ event.wrapping_mul(0xA24B_AED4_963E_E407))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Ten thousand events produce every kind of failure, and few dead letters: a group's quota for
    /// them is limited.
    #[test]
    fn all_fates_come_and_dead_letters_are_few() {
        let script = HandlerScript::new(8_123, 250, Duration::ZERO);
        let mut n_failed = 0;
        let mut n_panics = 0;
        let mut n_fatal = 0;
        let mut n_exhausted = 0;
        let mut n_waits = 0;
        for event in 0..10_000 {
            for attempt in 1..=ATTEMPTS_MAX {
                match script.flaky(event, KeyClass::Ordinary, attempt) {
                    ScriptedOutcome::Done => break,
                    ScriptedOutcome::Again => n_failed += 1,
                    ScriptedOutcome::Wait => {
                        n_waits += 1;
                        continue;
                    }
                    ScriptedOutcome::Panic => n_panics += 1,
                    ScriptedOutcome::Fatal => {
                        n_fatal += 1;
                        break;
                    }
                }
                n_exhausted += u32::from(attempt == ATTEMPTS_MAX);
            }
        }
        assert!((1_000..3_000).contains(&n_failed), "{n_failed}");
        assert!((500..1_200).contains(&n_waits), "{n_waits}");
        assert!((50..200).contains(&n_panics), "{n_panics}");
        assert!((5..50).contains(&n_fatal) && (5..50).contains(&n_exhausted), "{n_fatal}");
    }
}
