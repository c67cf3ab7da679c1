//! Whether a silent client over HTTP may only be stalled by one of its handlers.
//!
//! Native code that holds Python's GIL stops all threads of its process, and so the heartbeats of all its services. Such
//! a client has not crashed, and keeps its leases for as long as that handler may take.

use std::collections::BTreeMap;
use std::time::Duration;

/// The signs of life of one client, which the tasks of its consumers share. All times are monotonic.
#[derive(Debug, Default)]
pub(crate) struct ClientStall {
    heard_at: Duration,
    /// Whether a waiting request was cut off since then, as at the end of a process.
    is_disconnected: bool,
    /// For each task, until when the handlers of its leased events may stall the client.
    allowed_until: BTreeMap<u64, Duration>,
}

impl ClientStall {
    pub(crate) const fn note_request(&mut self, now: Duration) {
        self.heard_at = now;
        self.is_disconnected = false;
    }

    pub(crate) const fn note_disconnection(&mut self) {
        self.is_disconnected = true;
    }

    pub(crate) const fn is_disconnected(&self) -> bool {
        self.is_disconnected
    }

    pub(crate) fn allow(&mut self, task: u64, until: Option<Duration>) {
        match until {
            Some(until) => self.allowed_until.insert(task, until),
            None => self.allowed_until.remove(&task),
        };
    }

    /// For how long the client has been silent, if a handler can explain that.
    pub(crate) fn excused_silence(&self, now: Duration) -> Option<Duration> {
        let is_allowed = self.allowed_until.values().any(|&until| now < until);
        (is_allowed && !self.is_disconnected).then(|| now.saturating_sub(self.heard_at))
    }
}
