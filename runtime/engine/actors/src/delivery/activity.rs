//! The calls that run in one worker, and what their handlers say about them. Only operators see this.
//!
//! A Rust worker notes nothing unless its handler reports progress, because its batches already have the running
//! events. The batch of a client over HTTP has left the inbox, so its running events are noted here.

use std::time::Duration;

use parking_lot::Mutex;
use tidings_api::{PROGRESS_MESSAGE_BYTES_MAX, ProgressInfo};
use tidings_core::worker_batches::Delivery;
use tidings_types::erasure::{quoted_key, quotes_erased};
use tidings_types::limits::STEP_NAME_BYTES_MAX;
use tidings_types::offset::TopicOffset;

/// What a handler has last said about its work.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Activity {
    pub progress: Option<ProgressInfo>,
    /// The name of the newest step that runs.
    pub step: Option<String>,
    /// The wall time at which that step has started.
    pub step_started_ms: Option<u64>,
}

impl Activity {
    /// Cuts the texts to their limits.
    pub fn cut(&mut self) {
        if let Some(message) = self.progress.as_mut().and_then(|it| it.message.as_mut()) {
            cut(message, PROGRESS_MESSAGE_BYTES_MAX);
        }
        if let Some(step) = &mut self.step {
            cut(step, STEP_NAME_BYTES_MAX);
        }
    }
}

fn cut(text: &mut String, n_bytes_max: usize) {
    if text.len() > n_bytes_max {
        let end = (0..=n_bytes_max).rfind(|&end| text.is_char_boundary(end));
        text.truncate(end.unwrap_or_default());
        text.shrink_to_fit();
    }
}

/// An event whose handler runs. The times are monotonic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RunningCall {
    pub event: TopicOffset,
    pub key_hash: u64,
    pub attempt: u32,
    pub since: Duration,
    /// For how long it had run at `since`. The call of a client can be older than the clock of its node.
    pub ran_before: Duration,
    pub activity: Activity,
    /// When the activity has last changed; `None` if the handler has said nothing.
    pub active_at: Option<Duration>,
}

impl RunningCall {
    /// A call whose handler has said nothing yet.
    pub fn new(delivery: &Delivery, since: Duration) -> Self {
        Self {
            event: delivery.address(),
            key_hash: quoted_key(&delivery.event),
            attempt: delivery.attempt,
            since,
            ran_before: Duration::ZERO,
            activity: Activity::default(),
            active_at: None,
        }
    }

    fn is_same_call(&self, other: &Self) -> bool {
        self.event == other.event && self.attempt == other.attempt && self.since == other.since
    }

    /// Replaces the activity. A handler that repeats itself does not count as active.
    fn set_activity(&mut self, mut activity: Activity, now: Duration) {
        activity.cut();
        if self.activity != activity {
            self.activity = activity;
            self.active_at = Some(now);
        }
    }
}

/// The notes on the calls of one worker.
#[derive(Debug, Default)]
pub struct WorkerActivity(Mutex<Calls>);

#[derive(Debug, Default)]
struct Calls {
    /// The last call of a Rust handler that has said something. It may have ended.
    own: Option<RunningCall>,
    /// The calls that run in a client.
    lent: Vec<RunningCall>,
}

impl WorkerActivity {
    /// Changes the activity of the running call of a Rust handler.
    pub(crate) fn change(
        &self,
        call: RunningCall,
        now: Duration,
        change: impl FnOnce(&mut Activity),
    ) {
        let mut calls = self.0.lock();
        calls.own.take_if(|own| !own.is_same_call(&call));
        let own = calls.own.get_or_insert(call);
        let mut activity = own.activity.clone();
        change(&mut activity);
        own.set_activity(activity, now);
    }

    /// Takes a client's word that a call runs. Omitted progress stays as it is, because a watchdog may not know it.
    pub fn note_lent(&self, call: RunningCall, mut activity: Activity, now: Duration) {
        let mut calls = self.0.lock();
        let known = calls.lent.iter().position(|it| it.event == call.event);
        let known = known.map(|idx| calls.lent.swap_remove(idx));
        let RunningCall { since, ran_before, .. } = call;
        let mut call = RunningCall { since, ran_before, ..known.unwrap_or(call) };
        if activity.progress.is_none() {
            activity.progress.clone_from(&call.activity.progress);
        }
        call.set_activity(activity, now);
        calls.lent.push(call);
    }

    /// Ends the calls of a client whose events have their outcomes. If no call is left, the client is taken to run
    /// `next`, because not every client says what it runs.
    pub fn follow_lent(&self, is_open: impl Fn(TopicOffset) -> bool, next: Option<RunningCall>) {
        let mut calls = self.0.lock();
        calls.lent.retain(|call| is_open(call.event));
        if calls.lent.is_empty() {
            calls.lent.extend(next);
        }
    }

    /// All calls of the worker. `own` has the running events of its batches, which all wait for the same call.
    pub(crate) fn calls(&self, mut own: Vec<RunningCall>) -> Vec<RunningCall> {
        let calls = self.0.lock();
        if let Some(noted) = &calls.own
            && own.iter().any(|call| call.is_same_call(noted))
        {
            for call in &mut own {
                call.activity.clone_from(&noted.activity);
                call.active_at = noted.active_at;
            }
        }
        own.extend(calls.lent.iter().cloned());
        own
    }

    /// Forgets the texts that the handlers of erased keys have written.
    pub(crate) fn forget_texts(&self, is_erased: &dyn Fn(u64) -> bool) {
        let Calls { own, lent } = &mut *self.0.lock();
        for call in
            own.iter_mut().chain(lent).filter(|call| quotes_erased(&[call.key_hash], is_erased))
        {
            call.activity.step = None;
            if let Some(progress) = &mut call.activity.progress {
                progress.message = None;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tidings_types::id::TopicId;
    use tidings_types::offset::Offset;

    use super::*;

    fn call(offset: u64, since_s: u64) -> RunningCall {
        RunningCall {
            event: TopicOffset::new(TopicId::new(1), Offset::new(offset)),
            key_hash: offset,
            attempt: 1,
            since: Duration::from_secs(since_s),
            ran_before: Duration::ZERO,
            activity: Activity::default(),
            active_at: None,
        }
    }

    fn saying(message: &str) -> Activity {
        let message = Some(message.to_owned());
        let progress = Some(ProgressInfo { message, ..ProgressInfo::default() });
        Activity { progress, ..Activity::default() }
    }

    #[test]
    fn progress_belongs_to_one_call_and_ends_with_its_key() {
        let worker = WorkerActivity::default();
        let activity_of = |call| worker.calls(vec![call]).remove(0).activity;
        worker.change(call(1, 0), Duration::ZERO, |it| *it = saying(&"€".repeat(100)));
        assert_eq!(activity_of(call(1, 0)), saying(&"€".repeat(85)));
        worker.forget_texts(&|hash| hash == 1);
        assert_eq!(activity_of(call(1, 0)).progress, Some(ProgressInfo::default()));
        assert_eq!(activity_of(call(1, 5)), Activity::default(), "the event was delivered again");
    }

    #[test]
    fn a_client_that_repeats_its_progress_is_not_active() {
        let worker = WorkerActivity::default();
        worker.follow_lent(|_| true, Some(call(1, 0)));
        for now_s in [1, 2] {
            worker.note_lent(call(1, 0), saying("half"), Duration::from_secs(now_s));
        }
        worker.follow_lent(|_| true, Some(call(1, 2)));
        let active_at = Some(Duration::from_secs(1));
        let expected = RunningCall { activity: saying("half"), active_at, ..call(1, 0) };
        assert_eq!(worker.calls(Vec::new()), [expected]);
        worker.follow_lent(|_| false, None);
        assert!(worker.calls(Vec::new()).is_empty());
    }
}
