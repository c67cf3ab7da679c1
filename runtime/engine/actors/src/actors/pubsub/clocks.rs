//! Compares the clocks of the linked nodes, and sets the agreed time of this process.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use prometheus_client::metrics::gauge::Gauge;
use tidings_types::id::NodeId;
use tidings_types::seam::{Clock, TurnTime};

use crate::messages::peer_message::PeerMessage;
use crate::status::condition::Condition;
use crate::telemetry::metrics::Metrics;
use crate::time::agreed_clock::AgreedClock;
use crate::time::clock_agreement::{ClockAgreement, ClockReading};

/// How often the nodes are asked for their time.
const COMPARE_INTERVAL: Duration = Duration::from_secs(1);

/// The clock of a process, and the clocks with which it is compared.
pub struct Clocks {
    /// The clock of the process, which only this value sets.
    clock: Arc<AgreedClock>,
    agreement: ClockAgreement,
    /// When the nodes are asked for their time again.
    compare_at: Duration,
    condition: Arc<Condition>,
    offset_seconds: Gauge<f64, AtomicU64>,
}

impl Clocks {
    pub(crate) fn new(
        clock: Arc<AgreedClock>,
        condition: Arc<Condition>,
        metrics: &Metrics,
    ) -> Self {
        let agreement = ClockAgreement::new(clock.system_time());
        let offset_seconds = metrics.clock_offset_seconds.clone();
        Self { clock, agreement, compare_at: Duration::ZERO, condition, offset_seconds }
    }

    /// Monotonic time, and the agreed wall time.
    pub fn now(&self) -> TurnTime {
        self.clock.agreed(self.clock.system_time())
    }

    /// Whether the nodes must be asked for their time now.
    pub(crate) fn take_due_comparison(&mut self, now: Duration) -> bool {
        let is_due = now >= self.compare_at;
        if is_due {
            self.compare_at = now + COMPARE_INTERVAL;
        }
        is_due
    }

    /// The answer to [`PeerMessage::AskTime`].
    pub fn tell_time(&self, asked: Duration) -> PeerMessage {
        let system = self.clock.system_time();
        let reading = ClockReading {
            system_ms: system.wall_ms,
            agreed_ms: self.clock.agreed(system).wall_ms,
            evidence: self.agreement.evidence(),
        };
        PeerMessage::Time { asked, reading }
    }

    /// Takes the answer of a node that was asked at this monotonic time.
    pub fn time_told(&mut self, peer: NodeId, asked: Duration, reading: ClockReading) {
        self.agreement.measured(peer, reading, asked..self.clock.now());
    }

    pub(crate) fn forget(&mut self, peer: NodeId) {
        self.agreement.forget(peer);
    }

    /// Decides again which time is agreed. `newest_stored_ms` is when the newest event of the log was stored.
    pub fn agree(&mut self, is_only_voter: bool, newest_stored_ms: Option<u64>) {
        let system = self.clock.system_time();
        self.agreement.update(system, is_only_voter, newest_stored_ms);
        self.clock.set_origin(self.agreement.origin());
        let status = self.agreement.status(system);
        self.offset_seconds.set(status.offset_ms as f64 / 1_000.0);
        self.condition.set_clock_status(status);
    }
}
