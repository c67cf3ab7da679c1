//! The status of a bridge on this node, and whether operators have paused it.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use parking_lot::Mutex;
use tidings_api::{BridgeDirection, BridgeInfo, BridgeState, time_text};
use tidings_types::erasure::ERASED_TEXT;
use tidings_types::name::BRIDGE_PREFIX;
use tidings_types::retention::LOSS_SHOWN_FOR;
use tokio::sync::watch;
use tokio::time::Instant;
use tracing::warn;

use crate::status::flushes::Flushes;
use crate::status::retries::Retries;

/// Seconds over which the rate is averaged.
const RATE_SAMPLES: usize = 10;
const RATE_INTERVAL_MS: u64 = 1_000;
/// The time within which two failures count as having the same cause. It is longer than the pause between two attempts.
const RECURRENCE_MS: u64 = 10_000;

/// The group of a bridge. Operators pause it like any other.
pub fn bridge_group(name: &str) -> String {
    format!("{BRIDGE_PREFIX}{name}")
}

/// The bridge of a group.
pub fn bridge_name(group: &str) -> Option<&str> {
    group.strip_prefix(BRIDGE_PREFIX)
}

/// The status of a bridge, which the bridge updates and the API shows. Times are wall times in milliseconds.
#[derive(Debug)]
pub struct BridgeStatus {
    report: Mutex<Report>,
    is_paused: watch::Sender<bool>,
    /// Only an outbox has them.
    flushes: Option<Arc<Flushes>>,
    retries: Retries,
}

#[derive(Debug, Default)]
struct Report {
    info: BridgeInfo,
    /// How much was copied when: one sample for each second with events.
    samples: VecDeque<Sample>,
    /// The warnings by their cause.
    warnings: BTreeMap<&'static str, String>,
    /// The last loss of messages, and when it was noticed.
    loss: Option<(String, Instant)>,
    /// The time before which failures are recurrences of the last failure.
    recurs_until_ms: u64,
    /// Whether something has succeeded since the last failure.
    has_succeeded: bool,
    /// Whether the last failure keeps recurring. Successes do not end this failure: for example, the bridge can connect
    /// but cannot read, or only one of its partitions fails. It ends when it no longer recurs.
    is_recurring: bool,
    /// See [`BridgeStatus::has_caught_up`].
    has_caught_up: bool,
    /// See [`BridgeStatus::set_oldest_unread`].
    oldest_unread_ms: Option<u64>,
}

/// How many events a bridge had copied at a wall time.
#[derive(Debug)]
struct Sample {
    at_ms: u64,
    n_copied: u64,
}

impl BridgeStatus {
    /// Takes the facts that are known before the bridge runs: name, direction, places and notes.
    pub fn new(info: BridgeInfo) -> Self {
        let info = BridgeInfo { state: BridgeState::Idle, ..info };
        let report = Mutex::new(Report { info, ..Report::default() });
        Self {
            report,
            is_paused: watch::Sender::new(false),
            flushes: None,
            retries: Retries::default(),
        }
    }

    /// The status of an outbox, whose relay serves these flushes.
    pub fn of_outbox(info: BridgeInfo, flushes: Arc<Flushes>) -> Self {
        Self { flushes: Some(flushes), ..Self::new(info) }
    }

    /// The flushes of an outbox; `None` for any other bridge.
    pub fn flushes(&self) -> Option<&Flushes> {
        self.flushes.as_deref()
    }

    /// The requests to retry its rejected messages.
    pub const fn retries(&self) -> &Retries {
        &self.retries
    }

    /// Notes that the broker answers. The number of events to copy that it reported earlier may be out of date.
    pub fn connected(&self, wall_ms: u64) {
        let mut report = self.report.lock();
        report.info.lag = None;
        report.succeed(wall_ms);
    }

    /// Notes that this node leaves the copying to another node, so its own state no longer describes the bridge.
    pub fn stand_by(&self, wall_ms: u64) {
        let mut report = self.report.lock();
        report.info.lag = None;
        report.has_succeeded = false;
        report.is_recurring = false;
        report.oldest_unread_ms = None;
        report.has_caught_up = false;
        report.set_state(BridgeState::Idle, wall_ms);
    }

    /// Notes that the broker cannot be reached, or fails a request.
    pub fn failed(&self, reason: &str, wall_ms: u64) {
        let mut report = self.report.lock();
        if report.info.state != BridgeState::Failing
            || report.info.last_error.as_deref() != Some(reason)
        {
            warn!(bridge = report.info.name, reason, "bridge is failing; retrying");
        }
        let has_recurred = wall_ms < report.recurs_until_ms;
        report.is_recurring = has_recurred && (report.is_recurring || report.has_succeeded);
        report.recurs_until_ms = wall_ms + RECURRENCE_MS;
        report.has_succeeded = false;
        report.info.lag = None;
        report.has_caught_up = false;
        report.set_error(reason, wall_ms);
        report.set_state(BridgeState::Failing, wall_ms);
    }

    /// Whether the link or an ingress topic of a cell has stored the messages that gathered at the broker before its turn, or
    /// during its last failure. Read models wait for that.
    pub fn has_caught_up(&self) -> bool {
        self.report.lock().has_caught_up
    }

    /// Lets [`Self::has_caught_up`] return `true`, until the bridge fails or stands by.
    pub fn set_caught_up(&self) {
        self.report.lock().has_caught_up = true;
    }

    /// Notes that the broker has refused an event. The group of the bridge knows whether that event is still retried.
    pub fn event_failed(&self, reason: &str, wall_ms: u64) {
        self.report.lock().set_error(reason, wall_ms);
    }

    /// Shows a remark that needs no action.
    pub fn set_note(&self, note: &str) {
        self.report.lock().info.note = Some(note.to_owned());
    }

    /// Shows a warning in place of the last warning with the same cause. `None` withdraws it.
    pub fn set_warning(&self, cause: &'static str, warning: Option<String>) {
        let mut report = self.report.lock();
        let Some(warning) = warning else {
            report.warnings.remove(cause);
            return;
        };
        if !report.warnings.contains_key(cause) {
            warn!(bridge = report.info.name, "{warning}");
        }
        report.warnings.insert(cause, warning);
    }

    /// Notes that the broker has deleted messages before the bridge could read them. The sentence also stays as a
    /// warning.
    pub fn lost(&self, sentence: String) {
        self.set_warning("loss", Some(sentence.clone()));
        self.report.lock().loss = Some((sentence, Instant::now()));
    }

    /// Counts copied events. `remote_position` is the position of the last event at the broker, and `offset` is its
    /// offset in the topic.
    pub fn copied(
        &self,
        n_events: u64,
        remote_position: Option<String>,
        offset: Option<u64>,
        wall_ms: u64,
    ) {
        let mut report = self.report.lock();
        report.succeed(wall_ms);
        let info = &mut report.info;
        info.copied += n_events;
        info.last_copied_at = Some(time_text(wall_ms));
        info.remote_position = remote_position.or(info.remote_position.take());
        info.offset = offset.or(info.offset);
        let copied = info.copied;
        let is_new = |last: &Sample| wall_ms >= last.at_ms + RATE_INTERVAL_MS;
        if report.samples.back().is_none_or(is_new) {
            report.samples.push_back(Sample { at_ms: wall_ms, n_copied: copied - n_events });
            if report.samples.len() > RATE_SAMPLES {
                report.samples.pop_front();
            }
        }
    }

    /// Counts copied events that may be duplicates. If the broker can tell, this is called with 0 at first.
    pub fn repeated(&self, n_events: u64) {
        *self.report.lock().info.repeated.get_or_insert(0) += n_events;
    }

    /// Counts events that no queue was bound to.
    pub fn skipped(&self, n_events: u64) {
        self.report.lock().info.skipped += n_events;
    }

    /// Counts a message that cannot become an event.
    pub fn refused(&self) {
        self.report.lock().info.refused += 1;
    }

    /// Replaces that count, for a source that keeps its refused messages until an operator deals with them.
    pub fn set_refused(&self, n_messages: u64) {
        self.report.lock().info.refused = n_messages;
    }

    /// Notes that this many of the refused messages need no more attention.
    pub fn set_retried(&self, n_messages: u64) {
        self.report.lock().info.retried = n_messages;
    }

    /// Sets the number of messages to copy, as the broker reports it. `None` if another node copies
    /// them.
    pub fn set_lag(&self, n_messages: Option<u64>) {
        let mut report = self.report.lock();
        report.info.lag = n_messages;
        if n_messages == Some(0) {
            report.oldest_unread_ms = None;
        }
    }

    /// Notes the time of the oldest message that is not stored yet. It counts until the lag is zero, also while the
    /// bridge is failing.
    pub fn set_oldest_unread(&self, wall_ms: u64) {
        self.report.lock().oldest_unread_ms = Some(wall_ms);
    }

    /// Waits until an operator has paused the bridge or, if `is_paused` is false, until it is not
    /// paused.
    pub async fn wait_until(&self, is_paused: bool) {
        let mut changes = self.is_paused.subscribe();
        changes
            .wait_for(|paused| *paused == is_paused)
            .await
            .expect("it sends as long as it lives");
    }

    pub fn is_paused(&self) -> bool {
        *self.is_paused.borrow()
    }

    pub fn set_paused(&self, is_paused: bool) {
        self.is_paused.send_replace(is_paused);
    }

    /// Forgets the last error of an outbound bridge after an erasure. The receiver of an outbound bridge may have
    /// quoted an event in its refusal. The next failure brings a text back. A webhook that its receiver has paused has
    /// no next failure, so it keeps the first line. That line is the reason in our own words, and the receiver's answer
    /// follows it.
    pub fn forget_error_text(&self) {
        let is_paused = *self.is_paused.borrow();
        let info = &mut self.report.lock().info;
        let is_paused_webhook = is_paused && info.remote.is_empty();
        let Some(text) = info.last_error.as_mut().filter(|_| info.direction != BridgeDirection::In)
        else {
            return;
        };
        if !is_paused_webhook {
            *text = ERASED_TEXT.to_owned();
        } else if let Some((reason, _)) = text.split_once('\n') {
            *text = format!("{reason}\n{ERASED_TEXT}");
        }
    }

    pub fn info(&self, wall_ms: u64) -> BridgeInfo {
        let mut report = self.report.lock();
        if report.has_succeeded {
            report.succeed(wall_ms);
        }
        let oldest_ms = wall_ms.saturating_sub(RATE_SAMPLES as u64 * RATE_INTERVAL_MS);
        let first = report.samples.iter().find(|sample| sample.at_ms >= oldest_ms);
        let per_second = first.map_or(0.0, |&Sample { at_ms, n_copied }| {
            let elapsed_ms = wall_ms.saturating_sub(at_ms).max(RATE_INTERVAL_MS);
            (report.info.copied - n_copied) as f64 * 1_000.0 / elapsed_ms as f64
        });
        let warnings = report.warnings.values().cloned().collect();
        let mut info =
            BridgeInfo { copied_per_second: per_second, warnings, ..report.info.clone() };
        info.lag_age_ms = report.oldest_unread_ms.map(|it| wall_ms.saturating_sub(it));
        let loss = report.loss.as_ref().filter(|(_, at)| at.elapsed() < LOSS_SHOWN_FOR);
        info.recent_loss = loss.map(|(sentence, _)| sentence.clone());
        if *self.is_paused.borrow() {
            info.state = BridgeState::Paused;
        }
        info
    }
}

impl Report {
    fn succeed(&mut self, wall_ms: u64) {
        self.has_succeeded = true;
        if !self.is_recurring || wall_ms >= self.recurs_until_ms {
            self.set_state(BridgeState::Running, wall_ms);
        }
    }

    fn set_error(&mut self, reason: &str, wall_ms: u64) {
        self.info.last_error = Some(reason.to_owned());
        self.info.last_error_at = Some(time_text(wall_ms));
    }

    fn set_state(&mut self, state: BridgeState, wall_ms: u64) {
        if self.info.state != state {
            self.info.state = state;
            self.info.state_since = Some(time_text(wall_ms));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A steady bridge shows its rate, and a bridge that has stopped shows none.
    #[test]
    fn the_rate_is_that_of_the_last_seconds() {
        let status = BridgeStatus::new(BridgeInfo::default());
        for second in 0..30 {
            status.copied(500, None, None, second * 1_000);
        }
        let rate = status.info(30_000).copied_per_second;
        assert!((450.0..=550.0).contains(&rate), "{rate}");
        assert!(status.info(60_000).copied_per_second.abs() < f64::EPSILON);
        assert_eq!(status.info(60_000).copied, 15_000);
    }

    /// A bridge that connects again and again, or copies another partition, has not recovered.
    #[test]
    fn a_recurring_failure_outlasts_successes() {
        let status = BridgeStatus::new(BridgeInfo::default());
        for at_ms in [0, 5_000, 10_000] {
            status.failed("refused", at_ms);
            status.connected(at_ms + 100);
            status.copied(1, None, None, at_ms + 200);
        }
        let info = status.info(19_999);
        assert_eq!((info.state, info.state_since), (BridgeState::Failing, Some(time_text(5_000))));
        assert_eq!(status.info(20_000).state, BridgeState::Running);
        status.failed("refused", 30_000);
        assert_eq!(status.info(90_000).state, BridgeState::Failing, "nothing has succeeded since");
    }

    /// A full topic makes an ingress topic fail, and that is when its messages grow old.
    #[test]
    fn the_oldest_unread_message_ages_until_the_lag_is_zero() {
        let status = BridgeStatus::new(BridgeInfo::default());
        status.set_oldest_unread(1_000);
        status.set_lag(Some(7));
        status.failed("the topic is full", 2_000);
        assert_eq!(status.info(61_000).lag_age_ms, Some(60_000));
        status.set_lag(Some(0));
        assert_eq!(status.info(62_000).lag_age_ms, None);
    }

    /// An error stays visible after the bridge has recovered.
    #[test]
    fn the_last_error_is_kept() {
        let status = BridgeStatus::new(BridgeInfo::default());
        status.failed("refused", 1_000);
        status.failed("refused", 2_000);
        let info = status.info(3_000);
        assert_eq!((info.state, info.state_since), (BridgeState::Failing, Some(time_text(1_000))));
        status.connected(4_000);
        let info = status.info(5_000);
        assert_eq!(
            (info.state, info.last_error.as_deref()),
            (BridgeState::Running, Some("refused"))
        );
    }
}
