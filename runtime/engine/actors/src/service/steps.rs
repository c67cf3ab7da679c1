//! The steps of a running attempt: opens them at the leader, and records their results.
//!
//! A [`StepClient`] speaks to the leader for one attempt. A [`StepLog`] adds what the worker of a Rust handler has to do
//! around that; for a client over HTTP, its lease does the same.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use thiserror::Error;
use tidings_core::worker_batches::{Delivery, RunningEvent};
use tidings_types::derived_id::{event_identity, event_tag};
use tidings_types::effect::{CommandReply, Refused};
use tidings_types::id::GroupId;
use tidings_types::layout::acks::cut_message;
use tidings_types::limits::{STEP_OVERHEAD_BYTES, STEP_PAGE_BYTES};
use tidings_types::offset::TopicOffset;
pub use tidings_types::step::OpenSteps;
use tidings_types::step::{Step, StepAction, StepRefused, StepRequest};
use tokio::time::{sleep, timeout};
use tracing::warn;

use crate::delivery::blocking_calls::EXTENSION_MIN;
use crate::error::{CallError, CommandError};
use crate::messages::pubsub_client::RETRY_INTERVAL;
use crate::process::ProcessHandle;
use crate::service::worker_events::{WorkerEvents, WorkerParts};
use crate::telemetry::incidents::IncidentKind;
use crate::telemetry::metrics::ServiceLabel;

/// The most time that a handler keeps to end its call before its timeout, if no leader replies.
const TIMEOUT_MARGIN_MAX: Duration = Duration::from_secs(1);
/// Keeps a step's timeout of `Duration::MAX` from overflowing a deadline.
const EXTENDED_MAX: Duration = Duration::from_secs(365 * 24 * 3_600);
/// The unreached steps that a log line names.
const NAMED_STEPS_MAX: usize = 20;

/// Why steps were not opened, or a step was not recorded.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum StepLogError {
    /// The attempt no longer counts.
    #[error("{}", StepRefused::Fenced)]
    Fenced,
    /// The steps of the group have used up their memory or disk quota.
    #[error("{0}")]
    NoCapacity(String),
    /// The step exceeds a fixed limit, so it can never be recorded.
    #[error("{0}")]
    TooLarge(String),
    /// No leader has replied in time. The step may be recorded.
    #[error("{0}")]
    Unavailable(String),
}

impl From<StepRefused> for StepLogError {
    fn from(refused: StepRefused) -> Self {
        match refused {
            StepRefused::Fenced => Self::Fenced,
            StepRefused::NoCapacity => Self::NoCapacity(refused.to_string()),
            StepRefused::AlreadyRecorded { .. } | StepRefused::Unreadable => unavailable(&refused),
            StepRefused::BadName
            | StepRefused::ResultTooLarge { .. }
            | StepRefused::TooMany
            | StepRefused::TooLarge { .. } => Self::TooLarge(refused.to_string()),
        }
    }
}

/// The steps of an attempt that a worker runs. It is cheap to make and to clone.
#[derive(Clone)]
pub struct StepLog {
    parts: Arc<WorkerParts>,
    event: TopicOffset,
    attempt: u32,
}

impl WorkerEvents {
    /// The steps of the running event.
    pub fn step_log(&self, delivery: &Delivery) -> StepLog {
        StepLog { parts: self.shared_parts(), event: delivery.address(), attempt: delivery.attempt }
    }
}

impl StepLog {
    /// Returns the recorded steps, once the earlier events of the key are committed. The worker reports the finished
    /// events of its batch for that, and returns the unstarted events.
    ///
    /// # Errors
    /// No step may run.
    pub async fn open(&self) -> Result<OpenSteps, StepLogError> {
        let running = self.running()?;
        let WorkerParts { inbox, reports, worker, clock, .. } = &*self.parts;
        // The report is sent under the lock, like every report, so that reports keep their order.
        inbox.with_batches(|batches| {
            batches.note_steps(self.event);
            if let Some(report) = batches.report_others(clock.now()) {
                reports.send(*worker, report);
            }
        });
        let patience = self.patience(&running);
        let client = self.client(running);
        let mut opened = client.open(0, patience).await?;
        while let Some(from_step) = opened.next_step {
            let page = client.open(from_step, self.patience(&self.running()?)).await?;
            opened.steps.extend(page.steps);
            opened.next_step = page.next_step;
        }
        Ok(opened)
    }

    /// Commits a step, and returns the step of its name that counts. A newly finished step makes this attempt the first
    /// one for the retry policy.
    ///
    /// # Errors
    /// The step is not recorded, except perhaps after [`StepLogError::Unavailable`].
    pub async fn record(&self, step: Step) -> Result<Step, StepLogError> {
        let running = self.running()?;
        let patience = self.patience(&running);
        let client = self.client(running);
        let step = Step { attempt: self.attempt, ..step };
        let earlier = client.record(step.clone(), patience).await?;
        if step.result.is_finished()
            && client.is_renewed_by(earlier.as_ref())
            && self.running().is_ok()
        {
            self.parts.inbox.with_batches(|batches| batches.renew_attempts(self.event));
        }
        Ok(earlier.unwrap_or(step))
    }

    /// The time until shortly before the handler's timeout.
    pub fn time_left(&self) -> Duration {
        self.running().map_or(Duration::ZERO, |running| self.patience(&running))
    }

    /// Postpones the handler's timeout if a step's own would outlast it.
    pub fn make_time_for(&self, step_timeout: Duration) {
        let needed = step_timeout.min(EXTENDED_MAX) + TIMEOUT_MARGIN_MAX;
        let time_left = self.time_left();
        if step_timeout > time_left {
            self.extend_timeout(needed.saturating_sub(time_left));
        }
    }

    /// Postpones the handler's timeout.
    pub fn extend_timeout(&self, by: Duration) {
        let by = by.min(EXTENDED_MAX + TIMEOUT_MARGIN_MAX);
        self.parts.inbox.with_batches(|batches| batches.extend_timeout(self.event, by));
    }

    /// The time until the stop of this process interrupts the handler; `None` if no drain has begun.
    pub fn drain_time_left(&self) -> Option<Duration> {
        self.parts.process.condition().drain_time_left()
    }

    /// Lets the worker drop the handler at its next await point, and return the event without using an attempt.
    pub fn give_back(&self) {
        let WorkerParts { inbox, reports, worker, clock, .. } = &*self.parts;
        inbox.give_back(self.event, clock.now(), |report| reports.send(*worker, report));
    }

    /// Reports recorded steps that a successful handler has not reached. Without names, it has never opened its steps.
    pub fn note_unreached(&self, names: &[String]) {
        let WorkerParts { process, publisher, slot, .. } = &*self.parts;
        let topic = publisher.topic_name(self.event.topic);
        let topic = topic.as_ref().map_or("", |name| name.shown());
        let position = self.running().map_or(self.event.offset.into(), |it| it.delivery.position());
        let event = format!("{topic}@{position}");
        note_unreached(process, &publisher.group_name(slot.group), &event, names);
    }

    /// The attempt, unless the worker has ended it.
    fn running(&self) -> Result<RunningEvent, StepLogError> {
        let is_this = |it: &RunningEvent| {
            it.delivery.address() == self.event && it.delivery.attempt == self.attempt
        };
        let running = self.parts.inbox.with_batches(|batches| batches.running().cloned());
        running.filter(is_this).ok_or(StepLogError::Fenced)
    }

    /// How long a request may take. It ends shortly before the timeout of the handler, which would use an attempt.
    fn patience(&self, running: &RunningEvent) -> Duration {
        let allowed = self.parts.policy_of(&running.delivery).timeout + running.extension;
        let margin = TIMEOUT_MARGIN_MAX.min(allowed / 10);
        let elapsed = self.parts.clock.now().saturating_sub(running.since);
        if elapsed > allowed {
            // A blocking call has extended the timeout.
            return allowed.max(EXTENSION_MIN).saturating_sub(margin);
        }
        allowed.saturating_sub(elapsed + margin).max(margin)
    }

    fn client(&self, running: RunningEvent) -> StepClient {
        StepClient::new(self.parts.process.clone(), self.parts.slot.group, running.delivery)
    }
}

impl fmt::Debug for StepLog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StepLog").field("event", &self.event).finish_non_exhaustive()
    }
}

/// Sends the requests of one attempt to the leader, and repeats them while there is none.
pub struct StepClient {
    process: ProcessHandle,
    group: GroupId,
    delivery: Delivery,
}

impl StepClient {
    /// A client for a delivery that is in flight at this process.
    pub const fn new(process: ProcessHandle, group: GroupId, delivery: Delivery) -> Self {
        Self { process, group, delivery }
    }

    /// Returns a page of the recorded steps. The process must have reported the earlier events of the batch.
    ///
    /// # Errors
    /// If the leader refuses, or has not replied within `patience`.
    pub async fn open(
        &self,
        from_step: u16,
        patience: Duration,
    ) -> Result<OpenSteps, StepLogError> {
        let action = StepAction::Open { identity: event_identity(&self.delivery.event), from_step };
        let has_steps = self.delivery.has_steps();
        let reply_bytes = if has_steps { STEP_PAGE_BYTES } else { STEP_OVERHEAD_BYTES };
        match self.ask(action, reply_bytes, patience).await?? {
            CommandReply::StepsOpened(opened) => Ok(*opened),
            _ => Err(unavailable(&CommandError::Unknown)),
        }
    }

    /// Commits a step. Returns the step that counts instead, if its name has another record already.
    ///
    /// # Errors
    /// If the leader refuses, or has not replied within `patience`.
    pub async fn record(
        &self,
        step: Step,
        patience: Duration,
    ) -> Result<Option<Step>, StepLogError> {
        // A larger step might not fit into a message.
        step.check()?;
        let n_bytes = step.n_bytes();
        let tag = event_tag(&self.delivery.event);
        match self.ask(StepAction::Record { step, tag }, n_bytes, patience).await? {
            Ok(CommandReply::StepRecorded { earlier }) => Ok(earlier.map(|step| *step)),
            Ok(_) => Err(unavailable(&CommandError::Unknown)),
            Err(StepRefused::AlreadyRecorded { number }) => {
                let earlier = self.open(number, patience).await?.steps.into_iter().next();
                earlier.map(Some).ok_or(StepLogError::Fenced)
            }
            Err(refused) => Err(refused.into()),
        }
    }

    /// Whether a [record](Self::record) with this result has renewed attempts that had failed before.
    pub fn is_renewed_by(&self, earlier: Option<&Step>) -> bool {
        let attempt = self.delivery.attempt;
        attempt > 1 && earlier.is_none_or(|step| step.attempt == attempt)
    }

    /// Sends a request that takes about `n_bytes` on the link, until the leader replies or refuses it.
    async fn ask(
        &self,
        action: StepAction,
        n_bytes: usize,
        patience: Duration,
    ) -> Result<Result<CommandReply, StepRefused>, StepLogError> {
        let Self { process, group, delivery } = self;
        let request = StepRequest {
            group: *group,
            event: delivery.address(),
            attempt: delivery.attempt,
            action,
        };
        let replied = async {
            let permit = process.step_bytes().acquire_many(n_bytes as u32).await;
            let _permit = permit.expect("the semaphore is never closed");
            loop {
                match process.pubsub().run(request.clone()).await {
                    Ok(reply) => return Ok(Ok(reply)),
                    Err(CommandError::Refused(Refused::Step(refused))) => {
                        return Ok(Err(refused));
                    }
                    Err(
                        error @ (CommandError::Refused(_) | CommandError::Call(CallError::Stopped)),
                    ) => return Err(unavailable(&error)),
                    Err(_) => sleep(RETRY_INTERVAL).await,
                }
            }
        };
        timeout(patience, replied).await.unwrap_or_else(|_| {
            Err(unavailable(&"there is no leader, or it is busy, or a node is out of disk space"))
        })
    }
}

impl fmt::Debug for StepClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StepClient").field("group", &self.group).finish_non_exhaustive()
    }
}

/// Reports that the handler of an event has succeeded without reaching these recorded steps, or without opening them.
pub fn note_unreached(process: &ProcessHandle, group: &str, event: &str, names: &[String]) {
    // A client over HTTP can send names of any length.
    let steps: Vec<_> = names.iter().take(NAMED_STEPS_MAX).map(|name| cut_message(name)).collect();
    warn!(
        service = group,
        event,
        ?steps,
        "the handler has succeeded without reaching recorded steps"
    );
    let label = ServiceLabel { service: group.to_owned() };
    process.metrics().steps_unreached.get_or_create(&label).inc();
    // Names can have personal data, which no erasure would find in an incident.
    let count = if names.is_empty() { "any".to_owned() } else { names.len().to_string() };
    let message = format!(
        "{group} has handled {event} without reaching {count} of its recorded steps; a renamed step repeats its call"
    );
    process.note_incident(IncidentKind::StepsUnreached, Some(group), message);
}

fn unavailable(reason: &dyn fmt::Display) -> StepLogError {
    StepLogError::Unavailable(format!("the event's steps are unavailable: {reason}"))
}
