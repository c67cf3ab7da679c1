//! Advances the time of a node in test mode.
//!
//! The clock jumps only while the node is idle, and only as far as its next work. So everything happens in the
//! same order as in real time, and no timeout of running work ends early.

use std::sync::Arc;
use std::time::Duration;

use thiserror::Error;
use tidings_actors::error::CallError;
use tidings_actors::time::skipping_clock::SkippingClock;
use tidings_core::Input;
use tidings_node_core::{NextWork, NodeProcess};
use tidings_types::id::GroupId;
use tidings_types::offset::TopicOffset;
use tidings_types::seam::{Clock, TurnTime};
use tokio::time::{Instant, sleep};

use crate::handle::NodeHandle;
use crate::test_mode::{TestMode, TestSource};

const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// The most time that can be skipped: a hundred years, which keeps all times in the range that the API can show.
const SKIPPED_MAX: Duration = Duration::from_secs(36_525 * 24 * 3_600);
/// The running events that an error names.
const NAMED_EVENTS_MAX: usize = 5;

/// Why the time has not advanced as far as requested.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum AdvanceError {
    #[error("only a node started with `tidings serve --test` can advance its time")]
    NoTestMode,
    #[error("a node can advance by 100 years in total, of which {} ms are left", left.as_millis())]
    TooFar { left: Duration },
    #[error(
        "the node is still busy after {waited:?} of real time, in which its clock has advanced by {} ms: {work}",
        advanced.as_millis()
    )]
    Busy { waited: Duration, advanced: Duration, work: String },
    #[error(transparent)]
    Call(#[from] CallError),
}

impl NodeHandle {
    /// Makes [`NodeHandle::advance_time`] wait for the events of a source. Only the first call has an effect.
    pub fn set_test_source(&self, source: Box<dyn TestSource>) {
        if let Some(test_mode) = &self.parts.test_mode {
            test_mode.source.get_or_init(|| source);
        }
    }

    /// Whether a test has moved this node's clock. Background disk work continues across a jump, so the clock no longer
    /// tells how long that work takes.
    pub fn has_skipped_time(&self) -> bool {
        self.parts.test_mode.as_ref().is_some_and(|it| !it.clock.skipped().is_zero())
    }

    /// Skips this much time, with a stop for each timer, retry and scheduled event. Returns once the node is idle.
    ///
    /// # Errors
    /// [`AdvanceError::Busy`] if that takes more than `timeout` of real time.
    pub async fn advance_time(&self, by: Duration, timeout: Duration) -> Result<(), AdvanceError> {
        let test_mode = self.parts.test_mode.as_ref().ok_or(AdvanceError::NoTestMode)?;
        let allowed = SKIPPED_MAX.saturating_sub(test_mode.clock.skipped());
        if allowed < by {
            return Err(AdvanceError::TooFar { left: allowed });
        }
        let began = Instant::now();
        let mut left = by;
        let mut last_group = None;
        loop {
            // The actor's own timer knows nothing of a jump.
            self.pubsub().tell(Input::Wake);
            let (next, obstacle) = self.skip_towards_work(test_mode, left).await?;
            if next.after.is_zero() {
                sleep(POLL_INTERVAL).await;
            } else if left.is_zero() {
                return Ok(());
            }
            left = left.saturating_sub(next.after);
            last_group = next.group.or(last_group);
            if began.elapsed() >= timeout {
                let work = obstacle.unwrap_or(self.describe_work(last_group).await?);
                return Err(AdvanceError::Busy { waited: timeout, advanced: by - left, work });
            }
        }
    }

    /// Returns the next work, and its description if it lies in the source.
    async fn skip_towards_work(
        &self,
        test_mode: &TestMode,
        limit: Duration,
    ) -> Result<(NextWork, Option<String>), CallError> {
        let skip = |limit: Duration| {
            let clock = Arc::clone(&test_mode.clock);
            self.parts.replica.inspect(move |it| skip_idle_time(it, &clock, limit))
        };
        if let Some(source) = test_mode.source.get() {
            // In this order, the check sees all that the handlers of the stored events have written to the source.
            let name = source.name().to_owned();
            let position = self.read_state(move |state| state.sources().position(&name)).await?;
            let next = skip(Duration::ZERO).await?;
            if next.after.is_zero() {
                return Ok((next, None));
            }
            if let Err(obstacle) = source.check_ends_at(position).await {
                return Ok((NextWork { after: Duration::ZERO, group: None }, Some(obstacle)));
            }
        }
        Ok((skip(limit).await?, None))
    }

    async fn describe_work(&self, group: Option<GroupId>) -> Result<String, CallError> {
        let Some(group) = group else { return Ok("events are still being published".to_owned()) };
        let (running, backlog) = self
            .parts
            .replica
            .inspect(move |it| (it.running_events(group), it.backlog(group).unwrap_or_default()))
            .await?;
        let name = self.catalog().groups.name_of(group);
        let n_events = backlog.n_events + backlog.n_unread;
        let named = running.iter().take(NAMED_EVENTS_MAX);
        let named: Vec<_> = named
            .map(|&TopicOffset { topic, offset }| {
                format!("{}@{offset}", self.catalog().topic_text(topic))
            })
            .collect();
        let cause = if let Some(breaker) = backlog.breakers.first() {
            format!("retries {} without end: {}", breaker.event_type, breaker.last_error)
        } else if !named.is_empty() {
            format!("waits for the outcome of {}", named.join(", "))
        } else if backlog.members.iter().all(|member| member.n_workers == 0) {
            "waits for an instance to ask for events".to_owned()
        } else {
            "gets one event or timer after another".to_owned()
        };
        Ok(format!("service {name} {cause} (unsettled events: {n_events})"))
    }
}

/// Moves the clock towards the next work, and returns that work. It runs between two turns of the process, so no
/// work can begin between the look and the jump.
fn skip_idle_time<R>(process: &NodeProcess<R>, clock: &SkippingClock, limit: Duration) -> NextWork {
    let now = TurnTime { mono: clock.now(), wall_ms: clock.wall_ms() };
    let next = process.next_work(now).unwrap_or(NextWork { after: Duration::MAX, group: None });
    clock.skip(next.after.min(limit));
    next
}
