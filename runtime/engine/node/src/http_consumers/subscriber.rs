//! The state of a subscription, which gets events only while its client proves that it reads its socket.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::Notify;

use crate::http_consumers::notice::Notifier;
use crate::http_consumers::request::LeaseTerms;

/// The time without a report after which the client's event loop counts as blocked.
const PAUSE_AFTER: Duration = Duration::from_secs(4);
/// The time without a report after which a subscription ends. When the node or a proxy later closes the idle socket,
/// that must not count as a disconnection, which would cut a long `max_silence` short.
const END_AFTER: Duration = Duration::from_secs(30);

/// Tells a subscription that its client is responsive. It is cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Pulse(Arc<AtomicBool>);

impl Pulse {
    /// Notes a report on the subscription's socket.
    pub fn beat(&self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[derive(Debug)]
pub(super) struct Subscriber {
    pub(super) terms: LeaseTerms,
    pub(super) notifier: Notifier,
    pub(super) pulse: Pulse,
    /// Wakes the socket's task.
    pub(super) wake: Arc<Notify>,
    /// Whether the next push is due even without events.
    pub(super) must_push: bool,
    /// Whether its socket has stopped taking pushes.
    pub(super) is_congested: bool,
    /// The time from the last beat to the last check.
    silence: Duration,
    beat_at: Option<Duration>,
}

impl Subscriber {
    pub(super) fn new(terms: LeaseTerms, notifier: Notifier) -> Self {
        Self {
            terms,
            notifier,
            pulse: Pulse::default(),
            wake: Arc::default(),
            must_push: true,
            is_congested: false,
            silence: Duration::ZERO,
            beat_at: None,
        }
    }

    /// Returns whether a report has arrived since the last check.
    pub(super) fn check_pulse(&mut self, now: Duration) -> bool {
        let has_beaten = self.pulse.0.swap(false, Ordering::Relaxed);
        if has_beaten {
            self.beat_at = Some(now);
        }
        self.silence = now.saturating_sub(*self.beat_at.get_or_insert(now));
        has_beaten
    }

    pub(super) fn is_paused(&self) -> bool {
        self.silence >= PAUSE_AFTER
    }

    pub(super) fn has_expired(&self) -> bool {
        self.silence >= END_AFTER
    }

    pub(super) fn wants_events(&self) -> bool {
        self.terms.n_events_max > 0 && !self.is_paused() && !self.is_congested
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_silent_subscriber_gets_no_events_until_its_next_report() {
        let terms = LeaseTerms { n_events_max: 1, wait: Duration::ZERO, duration: END_AFTER };
        let mut subscriber = Subscriber::new(terms, Notifier::channel().0);
        subscriber.check_pulse(Duration::ZERO);
        assert!(subscriber.wants_events());
        subscriber.check_pulse(PAUSE_AFTER);
        assert!(!subscriber.wants_events() && !subscriber.has_expired());
        subscriber.pulse.beat();
        assert!(subscriber.check_pulse(END_AFTER) && subscriber.wants_events());
        subscriber.check_pulse(END_AFTER * 2);
        assert!(subscriber.has_expired());
    }
}
