//! Tells apart a client that is alive, one that has disconnected, and one that is silent.
//!
//! Native code that holds Python's GIL stops the heartbeats of all services in its process. Such a client keeps its
//! leases for as long as that handler's `max_silence` allows.

use std::collections::BTreeMap;
use std::time::Duration;

/// One client's signs of life, shared by all its services. All times are monotonic.
#[derive(Debug, Default)]
pub(super) struct Presence {
    heard_at: Duration,
    reported_at: Duration,
    /// Whether a request or subscription was cut off since `heard_at`, as when a process exits.
    is_disconnected: bool,
    /// Whether operators should see the current silence.
    is_missed: bool,
    /// For each task, the longest silence that the handlers of its leased events allow.
    allowed: BTreeMap<u32, Duration>,
}

impl Presence {
    pub(super) const fn note_request(&mut self, now: Duration) {
        self.heard_at = now;
        self.is_disconnected = false;
        self.is_missed = false;
    }

    pub(super) const fn note_report(&mut self, now: Duration) {
        self.note_request(now);
        self.reported_at = now;
    }

    pub(super) const fn note_disconnection(&mut self) {
        self.is_disconnected = true;
    }

    /// Notes that a heartbeat is overdue. That needs no explanation if the client has closed its connection.
    pub(super) const fn note_missed(&mut self) {
        self.is_missed |= !self.is_disconnected;
    }

    pub(super) const fn is_disconnected(&self) -> bool {
        self.is_disconnected
    }

    pub(super) const fn reported_at(&self) -> Duration {
        self.reported_at
    }

    pub(super) fn allow_silence(&mut self, task: u32, max_silence: Option<Duration>) {
        match max_silence {
            Some(max_silence) => self.allowed.insert(task, max_silence),
            None => self.allowed.remove(&task),
        };
    }

    pub(super) const fn silence(&self, now: Duration) -> Duration {
        now.saturating_sub(self.heard_at)
    }

    /// Whether a handler can explain the silence.
    pub(super) fn is_excused(&self, now: Duration) -> bool {
        !self.is_disconnected && self.allowed.values().any(|&max| self.silence(now) < max)
    }

    /// The silence that operators see.
    pub(super) fn missed_for(&self, now: Duration) -> Option<Duration> {
        self.is_missed.then(|| self.silence(now))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn max_silence_counts_from_the_last_sign_of_life_and_ends_with_the_connection() {
        let mut presence = Presence::default();
        presence.allow_silence(1, Some(SECOND * 30));
        presence.allow_silence(2, Some(SECOND));
        presence.note_report(SECOND * 600);
        assert!(presence.is_excused(SECOND * 629));
        assert!(!presence.is_excused(SECOND * 630));
        presence.note_disconnection();
        assert!(!presence.is_excused(SECOND * 601));
    }

    #[test]
    fn only_a_connected_client_is_missed_and_only_until_it_returns() {
        let mut presence = Presence::default();
        presence.note_missed();
        assert_eq!(presence.missed_for(SECOND), Some(SECOND));
        presence.note_request(SECOND);
        presence.note_disconnection();
        presence.note_missed();
        assert_eq!(presence.missed_for(SECOND * 9), None);
    }
}
