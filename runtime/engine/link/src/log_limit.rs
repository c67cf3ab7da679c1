//! Keeps strangers from filling the log.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// The time after which the same line is logged again.
const REPEAT_AFTER: Duration = Duration::from_secs(60);
/// The most different lines that are logged within that time.
const LINES_MAX: usize = 32;

/// Remembers which lines were logged lately.
#[derive(Debug)]
pub struct LogLimit<K> {
    logged: Mutex<BTreeMap<K, Instant>>,
}

impl<K: Ord> LogLimit<K> {
    pub fn new() -> Self {
        Self { logged: Mutex::new(BTreeMap::new()) }
    }

    /// Whether this line should be logged now.
    pub fn is_due(&self, line: K) -> bool {
        let mut logged = self.logged.lock();
        logged.retain(|_, at| at.elapsed() < REPEAT_AFTER);
        let is_due = logged.len() < LINES_MAX && !logged.contains_key(&line);
        if is_due {
            logged.insert(line, Instant::now());
        }
        is_due
    }
}

impl<K: Ord> Default for LogLimit<K> {
    fn default() -> Self {
        Self::new()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_line_is_logged_once_and_there_are_few() {
        let limit = LogLimit::new();
        assert!(limit.is_due(0));
        assert!(!limit.is_due(0));
        assert_eq!((0..1_000).filter(|line| limit.is_due(*line)).count(), LINES_MAX - 1);
    }
}
