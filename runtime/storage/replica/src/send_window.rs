//! Send window: limits the bytes of entries that a follower has not acknowledged.
//!
//! raft-rs counts only messages, whose size is between a few bytes and the largest entry. So its limit is set
//! anew before it can send: to the messages in flight, and a few more while the window has capacity.

use std::collections::VecDeque;

use tidings_types::limits::ENTRIES_IN_FLIGHT_MAX;

use crate::options::{MESSAGE_BYTES_MAX, MESSAGES_AT_ONCE};

/// The bytes that may be in flight to one follower. This fills a network of 200 MiB/s with round trips of 20 ms.
const WINDOW_BYTES: usize = 4 << 20;
/// The window for a follower whose heartbeats are delayed. Heartbeats queue behind entries. On a slow network, the
/// whole window would delay them beyond the leader lease.
const SLOW_WINDOW_BYTES: usize = 1 << 20;

/// The messages in flight to one follower: the index of the last entry, and the size.
#[derive(Debug, Default)]
pub(crate) struct SendWindow(VecDeque<(u64, usize)>);

impl SendWindow {
    pub(crate) fn sent(&mut self, last: u64, n_bytes: usize) {
        self.0.push_back((last, n_bytes));
    }

    /// The limit of messages for raft-rs, which counts `n_in_flight` and is about to learn that the follower
    /// has the entries up to `acked`.
    pub(crate) fn limit(&mut self, n_in_flight: usize, acked: u64, is_slow: bool) -> usize {
        self.0.drain(..self.0.len().saturating_sub(n_in_flight));
        let open = self.0.iter().filter(|&&(last, _)| last > acked);
        let (n_open, n_bytes) =
            open.fold((0, 0), |(n_open, sum), (_, n_bytes)| (n_open + 1, sum + n_bytes));
        let capacity =
            if is_slow { SLOW_WINDOW_BYTES } else { WINDOW_BYTES }.saturating_sub(n_bytes);
        (n_open + capacity.div_ceil(MESSAGE_BYTES_MAX).min(MESSAGES_AT_ONCE))
            .min(ENTRIES_IN_FLIGHT_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fill(n_bytes: usize, is_slow: bool) -> SendWindow {
        let mut window = SendWindow::default();
        while window.0.len() < window.limit(window.0.len(), 0, is_slow) {
            window.sent(window.0.len() as u64 + 1, n_bytes);
        }
        window
    }

    #[test]
    fn window_holds_many_small_messages_or_few_large_ones() {
        assert_eq!(fill(100, false).0.len(), ENTRIES_IN_FLIGHT_MAX);
        assert_eq!(fill(1 << 20, false).0.len(), 4);
        assert_eq!(fill(1 << 20, true).0.len(), 1);
    }

    /// The next entries can be large.
    #[test]
    fn one_ack_for_many_messages_releases_only_a_few() {
        assert_eq!(
            fill(100, false).limit(ENTRIES_IN_FLIGHT_MAX, u64::MAX, false),
            MESSAGES_AT_ONCE
        );
    }
}
