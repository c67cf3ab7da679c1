//! Runs one step: replays its record, or makes its call and records the outcome.
//!
//! An error of the private functions here suspends the attempt. The handler only ever sees a finished record.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::panic::Location;
use std::time::Duration;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tidings_actors::cluster::BoxFuture;
use tidings_core::step_policy::{CallError, StepDecision, StepPolicy};
use tidings_types::layout::acks::cut_message;
use tidings_types::limits::STEP_RESULT_BYTES_MAX;
use tidings_types::seam::SplitMix;
use tidings_types::step::{Step, StepHistory, StepResult, step_key};
use tidings_types::workflow::Operation;
use tokio::task::yield_now;
use tokio::time::sleep;

use crate::active_steps::ActiveStep;
use crate::codec::renames::{Rename, rewrite};
use crate::codec::{EncodeError, Json, check_unchanged, to_json};
use crate::context::ServiceContext;
use crate::failure::{Failure, FailureAction, Handled, StepFailed};
use crate::metadata::Metadata;
use crate::step::call::{CallSteps, EarlierSteps, unrecordable};

/// How early a retry may be, because the leader times it by another clock.
const RETRY_TOLERANCE_MS: u64 = 50;
const INTERRUPTED: &str = "the call was interrupted by a crash or by the handler's timeout";

/// A call's value as JSON.
pub(crate) type Encoded = Result<Vec<u8>, EncodeError>;

/// A step's call, which takes the idempotency key.
pub(crate) type StepFn<'a> = Box<dyn FnOnce(String) -> BoxFuture<'a, Handled<Encoded>> + Send + 'a>;

/// A step's name and options, and the attempt that it belongs to.
pub(crate) struct PlannedStep<'a> {
    pub(crate) steps: &'a CallSteps,
    pub(crate) context: &'a ServiceContext,
    pub(crate) event: &'a Metadata,
    pub(crate) is_in_reaction: bool,
    pub(crate) name: String,
    /// The line of the handler that has the step.
    pub(crate) place: &'static Location<'static>,
    pub(crate) options: StepOptions,
}

#[derive(Default)]
pub(crate) struct StepOptions {
    /// An error if the input cannot be encoded.
    pub(super) input_hash: Option<Result<u64, EncodeError>>,
    pub(super) policy: StepPolicy,
    pub(super) timeout: Option<Duration>,
    /// Whether it only records a value, such as a workflow's time.
    pub(super) is_value: bool,
}

/// A finished record, with the original error if its call failed in this attempt.
struct Finished {
    record: Step,
    cause: Option<Failure>,
}

/// Encodes a call's value, and checks that it round-trips.
pub(crate) fn encode<T: Serialize + DeserializeOwned>(value: &T) -> Encoded {
    let mut json = Vec::new();
    Json::encode(value, &mut json)?;
    let decoded: T = Json::decode(&json).map_err(EncodeError::undecodable)?;
    check_unchanged(&json, &to_json(&decoded)?)?;
    Ok(json)
}

impl<'a> PlannedStep<'a> {
    /// Returns the recorded outcome, and makes the call first if there is none.
    pub(super) async fn run<T: Serialize + DeserializeOwned>(self, call: StepFn<'a>) -> Handled<T> {
        let active = self.steps.active.enter();
        let json = self.outcome(&active, call).await?;
        let name = &self.name;
        let unfit = |reason: String| {
            format!("the recorded result of the step {name:?} does not match its type: {reason}")
        };
        let failure = match Json::decode(&json) {
            Ok(value) if !self.steps.is_replayed(name) => return Ok(value),
            Ok(value) => match Rename::find(&json, rewrite::<T>) {
                // During a rolling deploy, another instance may know both fields.
                Some(rename) => Failure::retryable(unfit(format!("{rename}; add an alias"))),
                None => return Ok(value),
            },
            Err(error) => Failure::unstorable(unfit(error.reason)),
        };
        match self.steps.suspend(&active, self.own(failure)).await {}
    }

    /// The recorded JSON or failure. The box keeps this code out of users' crates.
    fn outcome<'b>(
        &'b self,
        active: &'b ActiveStep<'_>,
        call: StepFn<'a>,
    ) -> BoxFuture<'b, Handled<Bytes>> {
        Box::pin(active.track(async move {
            if self.is_in_reaction {
                return Err(Failure::unstorable(
                    "a dead-letter handler cannot run steps; have it emit an event that the service handles",
                ));
            }
            let Finished { record, cause } = match self.finish(active, call).await {
                Ok(finished) => finished,
                Err(reason) => match self.steps.suspend(active, self.own(reason)).await {},
            };
            if let StepResult::Value(json) = record.result {
                return Ok(json);
            }
            active.wait_for_siblings().await;
            if let Some(reason) = self.steps.active.suspension() {
                match self.steps.suspend(active, reason).await {}
            }
            self.steps.note_failure_seen(&record);
            let failed = StepFailed {
                text: record.result.error().unwrap_or_default().to_owned(),
                is_outcome_unknown: record.history.is_outcome_unknown,
                is_cancelled: record.result == StepResult::Cancelled,
                name: record.name,
            };
            if let Some(mut replay) = self.steps.replay().filter(|_| active.is_outermost()) {
                replay.note_failure_seen(&failed);
            }
            Err(self.own(Failure::of_step(failed, cause)))
        }))
    }

    /// Finds or produces the step's finished record.
    async fn finish(&self, active: &ActiveStep<'_>, call: StepFn<'a>) -> Handled<Finished> {
        let Self { steps, name, .. } = self;
        let input_hash = self.input_hash()?;
        steps.use_name(name, Operation::Step)?;
        if let Some(mut replay) = steps.replay() {
            if !self.options.is_value {
                replay.unhandled.clear();
            }
            if let Some(record) = replay.recorded_step(name, active.is_outermost())? {
                check_input(&record, input_hash)?;
                return Ok(Finished { record, cause: None });
            }
        }
        // Steps that start together all run, even if one fails while the others still wait for the journal.
        let suspension = steps.active.suspension();
        let earlier = steps.open(active, name).await?;
        let previous = earlier.by_name.get(name);
        if let Some(record) = previous.filter(|record| record.result.is_finished()) {
            check_input(record, input_hash)?;
            return Ok(Finished { record: record.clone(), cause: None });
        }
        // Inner steps always run, so that their parents can finish.
        if active.is_outermost() {
            if let Some(reason) = suspension {
                return Err(reason);
            }
            steps.admit(earlier)?;
        }
        let record = Step {
            name: name.clone(),
            input_hash,
            result: StepResult::Running { is_after_failure: steps.has_unhandled_failure() },
            started_ms: self.now_ms(),
            duration_ms: 0,
            attempt: self.event.attempt(),
            history: previous.map(|record| record.history).unwrap_or_default(),
        };
        let running = steps.start(active, name, record.started_ms, earlier)?;
        let finished = self.continue_step(active, call, record, earlier).await;
        running.finish();
        let finished = finished?;
        check_input(&finished.record, input_hash)?;
        Ok(finished)
    }

    /// Continues an unfinished step from where the journal left it.
    async fn continue_step(
        &self,
        active: &ActiveStep<'_>,
        call: StepFn<'a>,
        mut record: Step,
        earlier: &EarlierSteps,
    ) -> Handled<Finished> {
        let policy = self.options.policy;
        if !self.options.is_value && self.steps.must_cancel(earlier) {
            record.history.is_outcome_unknown = true;
            return self.record_final(record, StepResult::Cancelled, None).await;
        }
        let previous = earlier.by_name.get(&self.name);
        if let Some(previous) = previous
            && matches!(previous.result, StepResult::Running { .. })
        {
            record.history.is_outcome_unknown = true;
            let n_failures = record.history.n_failures.saturating_add(1);
            // The `Running` record stays, so every attempt stops here until an operator's redrive replaces it.
            if policy.is_out_of_attempts(&StepHistory { n_failures, ..record.history }) {
                return Err(Failure::unstorable(format!(
                    "the step {:?} was interrupted in its last attempt, and may have taken effect; check that, and \
                     then retry or redrive the event to call it again",
                    self.name
                )));
            }
            if previous.attempt == record.attempt {
                // A deploy returns its event under the same number. It uses a call, but not the time of `retry_for`.
                record.history.n_failures = n_failures;
            } else if policy.is_bounded() {
                let decision = self.decide(&mut record.history, CallError::Ordinary);
                record.history.retry_at_ms = None;
                if decision == StepDecision::Fail {
                    let result = StepResult::Failed(INTERRUPTED.to_owned());
                    return self.record_final(record, result, None).await;
                }
            }
        }
        let wait_ms = record.history.retry_at_ms.take().unwrap_or(0).saturating_sub(self.now_ms());
        if wait_ms > RETRY_TOLERANCE_MS {
            // Siblings that are due start first.
            yield_now().await;
            let error = previous.and_then(|it| it.result.error()).unwrap_or_default();
            let action = FailureAction::RetryStep(Duration::from_millis(wait_ms));
            return Err(Failure::from(error).with_action(action));
        }

        record.history.n_calls += 1;
        let mut stored = previous.cloned();
        let has_start_record = !self.options.is_value && self.must_record_start(earlier);
        if has_start_record {
            let counting = self.steps.record(record.clone()).await?;
            if counting.result.is_finished() {
                return Ok(Finished { record: counting, cause: None });
            }
            stored = Some(counting);
            self.steps.keep_start_record(active.id(), record.clone());
        }
        let key = step_key(&earlier.key_prefix, &self.name);
        let returned = active.scope(self.call(call, key, &mut record.history)).await;
        record.duration_ms = self.now_ms().saturating_sub(record.started_ms);
        let is_suspended = has_start_record && self.steps.take_start_record(active.id()).is_none();
        match returned.map_err(|what| self.forbidden(what))? {
            Ok(encoded) => self.record_final(record, self.value(encoded)?, None).await,
            // A call that times out while it awaits a suspended step is not at fault.
            Err(failure) if is_suspended => Err(self.steps.active.suspension().unwrap_or(failure)),
            Err(failure) => self.record_failure(record, failure, stored.as_ref(), earlier).await,
        }
    }

    /// Most steps cost one write. A second is needed to count interrupted calls, to pin the failure that is being
    /// compensated, and to show that work has begun, in case of a cancellation or of repeated crashes.
    fn must_record_start(&self, earlier: &EarlierSteps) -> bool {
        let must_show_work = self.context.has_cancellable_handler || self.event.attempt() > 1;
        self.options.policy.is_bounded()
            || self.steps.has_unhandled_failure()
            || (must_show_work && self.steps.is_journal_empty(earlier))
    }

    async fn call(
        &self,
        call: StepFn<'a>,
        key: String,
        history: &mut StepHistory,
    ) -> Handled<Encoded> {
        if let Some(probe) = self.context.step_probe() {
            probe.called(self.context.service(), self.event, &self.name);
            probe.inject_failure(&self.name, self.now_ms())?;
        }
        let Some(limit) = self.options.timeout else { return call(key).await };
        let blocking_calls = &self.context.blocking_calls;
        let timed_out = async {
            sleep(limit).await;
            blocking_calls.extend_timeout(self.context.service(), limit).await;
        };
        tokio::select! {
            biased;
            returned = call(key) => return returned,
            () = timed_out => {}
        }
        // A compensation must not overlap a call that still runs on its thread.
        blocking_calls.finished().await;
        history.is_outcome_unknown = true;
        Err(format!("the step {:?} timed out after {limit:?}", self.name).into())
    }

    /// Records a failed call, as final if the error or the policy says so. `stored` is what the journal holds.
    async fn record_failure(
        &self,
        mut record: Step,
        failure: Failure,
        stored: Option<&Step>,
        earlier: &EarlierSteps,
    ) -> Handled<Finished> {
        let history = &mut record.history;
        let decision = match failure.action() {
            FailureAction::Retry => self.decide(history, CallError::Ordinary),
            FailureAction::Unavailable => self.decide(history, CallError::Unavailable),
            FailureAction::RetryIn(delay) => self.decide(history, CallError::RetryIn(delay)),
            FailureAction::Fatal | FailureAction::StepFailed => StepDecision::Fail,
            FailureAction::Unstorable
            | FailureAction::RetryStep(_)
            | FailureAction::WaitForCapacity
            | FailureAction::Skip => return Err(failure),
        };
        history.is_outcome_unknown |= failure.step_failed().is_some_and(|it| it.is_outcome_unknown);
        let text = cut_message(&failure.to_string()).to_owned();
        let action = match decision {
            StepDecision::Fail => {
                // Only bounded steps record every start, so an earlier attempt's call may have left no trace.
                let is_resumed = self.event.attempt() > 1 || !earlier.by_name.is_empty();
                history.is_outcome_unknown |= is_resumed && !self.options.policy.is_bounded();
                return self.record_final(record, StepResult::Failed(text), Some(failure)).await;
            }
            StepDecision::FollowEvent => failure.action(),
            StepDecision::RetryBounded(delay) => FailureAction::RetryStep(delay),
            StepDecision::RetryUnbounded(delay) => FailureAction::RetryIn(delay),
        };
        // An outage need not write the same record again at every attempt.
        let is_known = stored.is_some_and(|stored| {
            matches!(stored.result, StepResult::Retrying(_))
                && stored.history.is_outcome_unknown == record.history.is_outcome_unknown
        });
        if !is_known || decision != StepDecision::FollowEvent {
            self.steps.record(Step { result: StepResult::Retrying(text), ..record }).await?;
        }
        Err(failure.with_action(action))
    }

    async fn record_final(
        &self,
        mut record: Step,
        result: StepResult,
        cause: Option<Failure>,
    ) -> Handled<Finished> {
        record.history.retry_at_ms = None;
        let record = self.steps.record(Step { result, ..record }).await?;
        if let Some(probe) = self.context.step_probe() {
            probe.recorded(self.context.service(), self.event, &record);
        }
        Ok(Finished { record, cause })
    }

    fn decide(&self, history: &mut StepHistory, error: CallError) -> StepDecision {
        // The jitter differs between events, and is the same each time that a test runs.
        let seed = (self.event.offset(), &self.name, history.n_calls);
        let mut rng = SplitMix::new(BuildHasherDefault::<DefaultHasher>::new().hash_one(seed));
        self.options.policy.after_failure(history, error, self.now_ms(), &mut rng)
    }

    fn value(&self, encoded: Encoded) -> Handled<StepResult> {
        let json = encoded.map_err(|error| unrecordable(&self.name, &error.reason))?;
        if json.len() > STEP_RESULT_BYTES_MAX {
            let reason =
                format!("it has {} bytes; the limit is {STEP_RESULT_BYTES_MAX}", json.len());
            return Err(unrecordable(&self.name, &reason));
        }
        Ok(StepResult::Value(json.into()))
    }

    fn input_hash(&self) -> Handled<Option<u64>> {
        let name = &self.name;
        let unfit = |error| Failure::unstorable(format!("the input of the step {name:?}: {error}"));
        self.options.input_hash.clone().transpose().map_err(unfit)
    }

    fn forbidden(&self, what: &str) -> Failure {
        Failure::unstorable(format!(
            "the step {:?} uses {what}, which commits with the ack, so a retry would lose the change; return a value \
             from the step, and make the change after it",
            self.name
        ))
    }

    /// Adds this step to a failure's trace.
    fn own(&self, failure: Failure) -> Failure {
        failure.in_step(&self.name, self.place)
    }

    fn now_ms(&self) -> u64 {
        self.context.publisher().wall_ms()
    }
}

/// A deploy may add or remove the input of a step, so only two hashes can differ.
fn check_input(record: &Step, input_hash: Option<u64>) -> Handled {
    if record.input_hash.zip(input_hash).is_some_and(|(recorded, given)| recorded != given) {
        return Err(Failure::unstorable(format!(
            "the step {:?} was recorded with a different input, so its result does not belong to this call",
            record.name
        )));
    }
    Ok(())
}
