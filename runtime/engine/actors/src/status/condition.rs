//! The condition of a process as a whole: whether it has a leader, is stopping, or has failed.

use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tidings_core::Leader;
use tidings_types::seam::Clock;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::status::blockage::Blockage;
use crate::status::failure::ServiceFailure;
use crate::time::clock_agreement::ClockStatus;

/// How long the explanation of a stall counts. Nodes repeat it several times in each second, so it ends by itself
/// when the cluster commits again, or when its node is gone.
const STALL_KEPT: Duration = Duration::from_secs(2);

/// The latest failed attempt, crash of a worker, or refusal by the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastError {
    /// Wall time, in milliseconds since 1970.
    pub at_ms: u64,
    pub message: String,
}

/// Why a node gets nothing committed, and the way out.
struct StallReport {
    explanation: String,
    /// The monotonic time at which it has arrived.
    at: Duration,
}

/// The facts about a process that change while it runs. They can be read while its actors are stuck.
pub struct Condition {
    clock: Arc<dyn Clock>,
    leader: Mutex<Leader>,
    stall: Mutex<Option<StallReport>>,
    clock_status: Mutex<ClockStatus>,
    /// The result of the last check for blocked handlers.
    blockage: Mutex<Blockage>,
    is_draining: watch::Sender<bool>,
    /// When the drain gives up, once it has begun.
    drain_deadline: OnceLock<Instant>,
    is_drained: AtomicBool,
    is_disk_outlier: AtomicBool,
    is_caught_up: AtomicBool,
    /// Whether the log has the events that ran when the last process crashed.
    is_crash_reported: watch::Sender<bool>,
    last_error: Mutex<Option<LastError>>,
    erased_at_ms: AtomicU64,
    /// The first failure that must end the process.
    failure: watch::Sender<Option<ServiceFailure>>,
}

impl Condition {
    pub(crate) fn new(clock: Arc<dyn Clock>, has_crash_to_report: bool) -> Self {
        Self {
            clock,
            leader: Mutex::new(Leader::Unknown),
            stall: Mutex::default(),
            clock_status: Mutex::default(),
            blockage: Mutex::default(),
            is_draining: watch::Sender::new(false),
            drain_deadline: OnceLock::new(),
            is_drained: AtomicBool::new(false),
            is_disk_outlier: AtomicBool::new(false),
            is_caught_up: AtomicBool::new(false),
            is_crash_reported: watch::Sender::new(!has_crash_to_report),
            last_error: Mutex::default(),
            erased_at_ms: AtomicU64::new(0),
            failure: watch::Sender::new(None),
        }
    }

    /// Which node leads.
    pub fn leader(&self) -> Leader {
        *self.leader.lock()
    }

    pub(crate) fn set_leader(&self, leader: Leader) {
        *self.leader.lock() = leader;
    }

    /// Why nothing is committed, and the way out, if a node has just reported that. The text has full sentences.
    pub fn stall(&self) -> Option<String> {
        let report = self.stall.lock();
        let current = report.as_ref().filter(|it| self.clock.now() < it.at + STALL_KEPT);
        current.map(|it| it.explanation.clone())
    }

    pub fn note_stall(&self, explanation: String) {
        *self.stall.lock() = Some(StallReport { explanation, at: self.clock.now() });
    }

    pub fn clock_status(&self) -> ClockStatus {
        *self.clock_status.lock()
    }

    pub(crate) fn set_clock_status(&self, status: ClockStatus) {
        *self.clock_status.lock() = status;
    }

    /// The result of the last check for blocked handlers.
    pub fn blockage(&self) -> Blockage {
        self.blockage.lock().clone()
    }

    pub(crate) fn set_blockage(&self, blockage: Blockage) {
        *self.blockage.lock() = blockage;
    }

    /// Whether the disk of this node is much slower than the disks of a majority. Its work then moves to other nodes.
    pub fn is_disk_outlier(&self) -> bool {
        self.is_disk_outlier.load(Ordering::Relaxed)
    }

    pub fn set_disk_outlier(&self, is_outlier: bool) {
        self.is_disk_outlier.store(is_outlier, Ordering::Relaxed);
    }

    /// Whether this node has applied everything that the cluster had committed a few seconds ago.
    pub fn is_caught_up(&self) -> bool {
        self.is_caught_up.load(Ordering::Relaxed)
    }

    pub fn set_caught_up(&self, is_caught_up: bool) {
        self.is_caught_up.store(is_caught_up, Ordering::Relaxed);
    }

    /// Whether the process takes no new work, because it is drained, stops or has halted.
    pub fn is_draining(&self) -> bool {
        *self.is_draining.borrow()
    }

    /// Makes `/readyz` fail, so that load balancers stop sending requests.
    pub fn set_draining(&self) {
        self.is_draining.send_replace(true);
    }

    /// Waits until the process [drains](Self::is_draining).
    pub async fn wait_for_draining(&self) {
        let mut draining = self.is_draining.subscribe();
        draining.wait_for(|is_draining| *is_draining).await.expect("the sender is still here");
    }

    /// The time that running handlers have left; `None` if no drain has begun.
    pub(crate) fn drain_time_left(&self) -> Option<Duration> {
        self.drain_deadline.get().map(|at| at.saturating_duration_since(Instant::now()))
    }

    /// Notes when the drain gives up. Only the first deadline counts.
    pub(crate) fn set_drain_deadline(&self, deadline: Instant) {
        self.drain_deadline.get_or_init(|| deadline);
    }

    /// Whether all events of its services are settled, and it has handed over.
    pub fn is_drained(&self) -> bool {
        self.is_drained.load(Ordering::Relaxed)
    }

    /// Notes that the process is drained, and returns whether that is new.
    pub(crate) fn set_drained(&self) -> bool {
        !self.is_drained.swap(true, Ordering::Relaxed)
    }

    pub(crate) fn set_crash_reported(&self) {
        self.is_crash_reported.send_replace(true);
    }

    /// Waits until the log has counted the last crash of this process for the events that ran at that time.
    pub async fn wait_for_crash_report(&self) {
        let mut reported = self.is_crash_reported.subscribe();
        reported.wait_for(|is_reported| *is_reported).await.expect("the sender is still here");
    }

    pub(crate) fn last_error(&self) -> Option<LastError> {
        self.last_error.lock().clone()
    }

    /// Keeps the latest error, which an instance reports. Returns whether the message differs from the last one.
    pub fn note_error(&self, message: String) -> bool {
        let mut last = self.last_error.lock();
        let is_new = last.as_ref().is_none_or(|last| last.message != message);
        *last = Some(LastError { at_ms: self.clock.wall_ms(), message });
        is_new
    }

    /// Wall time of the last erasure that this process has learned of, or 0.
    pub fn erased_at_ms(&self) -> u64 {
        self.erased_at_ms.load(Ordering::Relaxed)
    }

    /// Notes an erasure at this wall time, and forgets the last error, which may quote an erased event.
    pub(crate) fn note_erasure(&self, at_ms: u64) {
        *self.last_error.lock() = None;
        self.erased_at_ms.store(at_ms, Ordering::Relaxed);
    }

    /// Asks the program to end the process.
    pub fn fail(&self, failure: ServiceFailure) {
        self.failure.send_modify(|first| *first = first.take().or(Some(failure)));
    }

    /// The first failure that must end the process.
    pub fn failure(&self) -> Option<ServiceFailure> {
        self.failure.borrow().clone()
    }

    pub(crate) async fn wait_for_failure(&self) -> ServiceFailure {
        wait_for_value(&self.failure).await
    }
}

/// Waits until a cell has a value.
pub(crate) async fn wait_for_value<T: Clone>(cell: &watch::Sender<Option<T>>) -> T {
    let mut changes = cell.subscribe();
    let value = changes.wait_for(Option::is_some).await.expect("the sender is borrowed");
    value.clone().expect("it was waited for")
}

impl fmt::Debug for Condition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Condition").finish_non_exhaustive()
    }
}
