//! Decides what a socket must do next if nothing happens, and when.

use tidings_http::limits::{BODY_TIMEOUT, IDLE_TIMEOUT};
use tokio::time::Instant;

use crate::limits::SOCKET_PING_INTERVAL;

/// The times from which the deadlines of a socket follow.
#[derive(Clone, Copy, Debug)]
pub(super) struct Times {
    /// When the last byte from the client has arrived.
    pub(super) heard_at: Instant,
    pub(super) pinged_at: Instant,
    /// When the first byte of an incomplete message has arrived.
    pub(super) unfinished_since: Option<Instant>,
    /// When the oldest queued response to a lazy request must be written.
    pub(super) lazy_until: Option<Instant>,
    /// When a closing socket stops waiting for its requests.
    pub(super) closing_until: Option<Instant>,
}

/// The next thing that is due.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Deadline {
    pub(super) at: Instant,
    pub(super) action: Action,
}

/// What is done at a deadline. Of two that are due together, the earlier variant comes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Action {
    FinishClosing,
    CloseStalled,
    CloseSilent,
    Ping,
    Flush,
}

impl Times {
    pub(super) fn next_deadline(self) -> Deadline {
        let ping_at = self.heard_at.max(self.pinged_at) + SOCKET_PING_INTERVAL;
        let others = [
            (Action::FinishClosing, self.closing_until),
            (Action::CloseStalled, self.unfinished_since.map(|since| since + BODY_TIMEOUT)),
            (Action::CloseSilent, Some(self.heard_at + IDLE_TIMEOUT)),
            (Action::Flush, self.lazy_until),
        ];
        let others =
            others.into_iter().filter_map(|(action, at)| Some(Deadline { at: at?, action }));
        others.fold(Deadline { at: ping_at, action: Action::Ping }, Deadline::min)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn idle_since(start: Instant) -> Times {
        Times {
            heard_at: start,
            pinged_at: start,
            unfinished_since: None,
            lazy_until: None,
            closing_until: None,
        }
    }

    #[test]
    fn a_silent_client_gets_three_pings_and_is_closed_after_two_minutes() {
        let start = Instant::now();
        let mut times = idle_since(start);
        for (n_seconds, action) in
            [(30, Action::Ping), (60, Action::Ping), (90, Action::Ping), (120, Action::CloseSilent)]
        {
            let at = start + Duration::from_secs(n_seconds);
            assert_eq!(times.next_deadline(), Deadline { at, action });
            times.pinged_at = at;
        }
    }

    #[test]
    fn single_bytes_do_not_prolong_the_time_for_a_message() {
        let start = Instant::now();
        let heard_at = start + BODY_TIMEOUT - Duration::from_secs(1);
        let times = Times { heard_at, unfinished_since: Some(start), ..idle_since(start) };
        let expected = Deadline { at: start + BODY_TIMEOUT, action: Action::CloseStalled };
        assert_eq!(times.next_deadline(), expected);
    }
}
