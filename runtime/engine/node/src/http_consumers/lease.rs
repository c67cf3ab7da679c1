//! A lease: the open events that were granted together, and their deadline.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use tidings_types::claim::ClaimKind;

use crate::http_consumers::request::{Holder, LeasedEvent};
use crate::http_consumers::token::Token;

/// How long a lease outlasts its client's connection. A client with workers sends a heartbeat every second.
pub(super) const GRACE_MIN: Duration = Duration::from_secs(3);
/// The same for a long job, which is more expensive to restart than to wait for.
const GRACE_MAX: Duration = Duration::from_secs(15);
/// The runtime from which a job is held for its client if this node goes silent. Shorter jobs are cheaper to repeat.
const LONG_JOB: Duration = Duration::from_secs(1);
/// The least time for which it is held. A client notices a silent node only when a request times out.
const HOLD_MIN: Duration = Duration::from_secs(7);

#[derive(Debug)]
pub(super) struct Lease {
    /// The events without an outcome, in the order of their grant.
    pub(super) events: VecDeque<OpenEvent>,
    pub(super) holder: Holder,
    pub(super) duration: Duration,
    pub(super) expires_at: Duration,
    /// Whether the client has named one of its tokens, which proves that it has read the grant.
    pub(super) is_received: bool,
    opened_at: Duration,
    /// The longest handler runtime that the client has reported. It includes the time at earlier hosts.
    longest_runtime: Duration,
}

#[derive(Debug)]
pub(super) struct OpenEvent {
    pub(super) event: Arc<LeasedEvent>,
    pub(super) is_cancelled: bool,
}

impl Lease {
    pub(super) fn new(holder: Holder, duration: Duration, now: Duration) -> Self {
        Self {
            events: VecDeque::new(),
            holder,
            duration,
            expires_at: now + duration,
            is_received: false,
            opened_at: now,
            longest_runtime: Duration::ZERO,
        }
    }

    pub(super) fn insert(&mut self, event: Arc<LeasedEvent>) {
        let idx =
            self.events.partition_point(|it| it.event.token.place.idx < event.token.place.idx);
        self.events.insert(idx, OpenEvent { event, is_cancelled: false });
    }

    pub(super) fn get(&self, token: &Token) -> Option<&Arc<LeasedEvent>> {
        self.events.get(self.position(token)?).map(|it| &it.event)
    }

    pub(super) fn remove(&mut self, token: &Token) -> Option<OpenEvent> {
        self.events.remove(self.position(token)?)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &LeasedEvent> {
        self.events.iter().map(|it| &*it.event)
    }

    pub(super) fn extend(&mut self, now: Duration) {
        self.expires_at = now + self.duration;
        self.is_received = true;
    }

    pub(super) fn note_runtime(&mut self, runtime: Duration) {
        self.longest_runtime = self.longest_runtime.max(runtime);
    }

    /// Shortens the lease after a disconnection, to about as long as its jobs have run.
    pub(super) fn start_grace(&mut self, timeout_factor: u32, now: Duration) {
        let grace = self.runtime(now).min(GRACE_MAX).max(GRACE_MIN * timeout_factor);
        self.expires_at = self.expires_at.min(now + grace);
    }

    /// How its events wait for their client if this node goes silent; `None` if they don't.
    pub(super) fn hold(&self, now: Duration) -> Option<ClaimKind> {
        let runtime = self.runtime(now);
        let seconds = runtime.clamp(HOLD_MIN, GRACE_MAX).as_secs() as u8;
        (runtime >= LONG_JOB).then_some(ClaimKind::Hold { seconds })
    }

    fn runtime(&self, now: Duration) -> Duration {
        now.saturating_sub(self.opened_at).max(self.longest_runtime)
    }

    /// Whether the lease expired while its client was silent. A client that still reports on other leases has not
    /// crashed: it has lost a response, or has had no time to read it.
    pub(super) fn is_abandoned(&self, reported_at: Duration) -> bool {
        reported_at + self.duration.min(GRACE_MIN) / 2 < self.expires_at
    }

    fn position(&self, token: &Token) -> Option<usize> {
        let idx = self.events.partition_point(|it| it.event.token.place.idx < token.place.idx);
        (self.events.get(idx)?.event.token == *token).then_some(idx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_job_gets_a_longer_grace_than_a_short_one() {
        let grace_secs = |age, reported| {
            let mut lease = Lease::new(None, Duration::from_secs(600), Duration::ZERO);
            lease.note_runtime(Duration::from_secs(reported));
            lease.start_grace(1, Duration::from_secs(age));
            lease.expires_at.as_secs() - age
        };
        assert_eq!([0, 8, 120, 599].map(|age| grace_secs(age, 0)), [3, 8, 15, 1]);
        assert_eq!(grace_secs(0, 120), 15, "the job was reclaimed");
    }
}
