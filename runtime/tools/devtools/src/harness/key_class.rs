//! The keys that make trouble in a run of our own services: a hot key, slow keys and failing keys.

use tidings_types::seam::Rng;

const HOT_KEY: &str = "hot";
const SLOW_PREFIX: &str = "slow-";
const FAILING_PREFIX: &str = "failing-";
const N_SLOW_KEYS: u64 = 32;
const N_FAILING_KEYS: u64 = 8;
/// Events per second of the hot key, and of all slow keys together. A key has one handler at a time,
/// so these do not grow with the rate of the run.
const HOT_RATE_MAX: u64 = 50;
const SLOW_RATE_MAX: u64 = 25;

/// How the services treat the events of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyClass {
    /// Each event has its own fate.
    Ordinary,
    /// The key has many events. Few of them fail, so that one handler keeps up.
    Hot,
    /// The slow group takes long for every event.
    Slow,
    /// The failing group fails for every event.
    Failing,
}

impl KeyClass {
    pub fn of(key: &[u8]) -> Self {
        if key.starts_with(SLOW_PREFIX.as_bytes()) {
            Self::Slow
        } else if key.starts_with(FAILING_PREFIX.as_bytes()) {
            Self::Failing
        } else if key == HOT_KEY.as_bytes() {
            Self::Hot
        } else {
            Self::Ordinary
        }
    }
}

/// The key of an event, if the event has a key that makes trouble. The run has `rate` events per
/// second, and one in `failing_every` has a failing key.
pub(super) fn pick(rng: &mut impl Rng, rate: u64, failing_every: u64) -> Option<String> {
    if rng.below(failing_every) == 0 {
        Some(format!("{FAILING_PREFIX}{}", rng.below(N_FAILING_KEYS)))
    } else if rng.below((rate / HOT_RATE_MAX).max(10)) == 0 {
        Some(HOT_KEY.to_owned())
    } else if rng.below((rate / SLOW_RATE_MAX).max(20)) == 0 {
        Some(format!("{SLOW_PREFIX}{}", rng.below(N_SLOW_KEYS)))
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use tidings_types::seam::SplitMix;

    use super::*;

    /// Otherwise a fast run would end with a backlog that one handler needs hours for.
    #[test]
    fn hot_and_slow_keys_have_the_same_rates_in_fast_runs() {
        for rate in [500, 5_000] {
            let mut rng = SplitMix::new(7);
            let keys: Vec<_> = (0..rate * 100).filter_map(|_| pick(&mut rng, rate, rate)).collect();
            let n_of =
                |class| keys.iter().filter(|it| KeyClass::of(it.as_bytes()) == class).count();
            let counts = [KeyClass::Hot, KeyClass::Slow, KeyClass::Failing].map(n_of);
            assert!(matches!(counts, [4_700..5_300, 2_000..2_700, 60..140]), "{counts:?}");
        }
    }
}
