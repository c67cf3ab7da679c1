//! Runs one step: replays its record, or makes its call and records the outcome.
//!
//! An error of the private functions here suspends the attempt. The handler only ever sees a finished record.

use std::convert::Infallible;
use std::future::pending;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::mem;
use std::panic::Location;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tidings_actors::cluster::BoxFuture;
use tidings_core::step_policy::{CallError, StepDecision, StepPolicy};
use tidings_types::layout::acks::cut_message;
use tidings_types::limits::STEP_RESULT_BYTES_MAX;
use tidings_types::seam::SplitMix;
use tidings_types::step::{PATCH_INPUT, Step, StepHistory, StepResult, input_hash, step_key};
use tidings_types::workflow::Operation;
use tidings_workflow::Finished as FinishedOperation;
use tokio::task::yield_now;
use tokio::time::sleep;

use crate::active_steps::ActiveStep;
use crate::codec::renames::{Rename, rewrite};
use crate::codec::{EncodeError, Json, check_unchanged, to_json};
use crate::context::ServiceContext;
use crate::driver::Turn;
use crate::failure::{Failure, FailureAction, Handled, StepFailed};
use crate::metadata::Metadata;
use crate::step::call::{CallSteps, EarlierSteps, unrecordable};
use crate::step::replay::RecordedStep;
use crate::step_probe::StepProbe;

/// How early a retry may be, because the leader times it by another clock.
const RETRY_TOLERANCE_MS: u64 = 50;
/// A workflow's first call that takes longer is recorded as running, so that `patched` knows of its attempt.
const UNRECORDED_CALL_MAX: Duration = Duration::from_millis(200);
/// The largest result that waits for its workflow's ack.
const LAST_STEP_BYTES_MAX: usize = 16 << 10;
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
    pub(super) purpose: Purpose,
}

/// What a step means to a workflow.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Purpose {
    #[default]
    Effect,
    /// An effect that a deploy has added, and that open runs may make up for.
    AddedEffect,
    /// It only records a value, such as the time, so it is never cancelled and compensates nothing.
    Value,
    /// A value that says whether the run takes a deploy's new branch.
    Patch,
    /// A patch whose old branch is gone.
    DeprecatedPatch,
}

/// A finished record, with the original error if its call failed in this attempt.
struct Finished {
    record: Step,
    /// When its result returns.
    turn: Turn,
    cause: Option<Failure>,
}

/// Decides what it means if the handler drops an outermost step.
struct Unreturned<'a> {
    step: &'a PlannedStep<'a>,
    active: &'a ActiveStep<'a>,
    stage: Mutex<Stage>,
}

enum Stage {
    /// It has, or may have, a finished record.
    MayBeFinished,
    /// It has this unfinished record, whether or not that is committed.
    Unfinished(Step),
    /// It replays this abandoned record.
    Abandoned(Step, Turn),
    /// Dropping it means nothing.
    Over,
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
            Err(error) => self.steps.misfit(unfit(error.reason)),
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
            let unreturned = Unreturned { step: self, active, stage: Mutex::new(Stage::MayBeFinished) };
            let finished = match self.finish(active, call, &unreturned).await {
                Ok(finished) if finished.record.is_abandoned() => Err(self.stay_abandoned(finished, &unreturned).await),
                finished => finished,
            };
            let Finished { record, turn, cause } = match finished {
                Ok(finished) => finished,
                Err(reason) => {
                    unreturned.set(Stage::Over);
                    match self.steps.suspend(active, self.own(reason)).await {}
                }
            };
            if let StepResult::Value(json) = &record.result {
                active.turn(turn).await;
                self.note_returned(&record, turn, &unreturned);
                return Ok(json.clone());
            }
            active.wait_for_siblings().await;
            if let Some(reason) = self.steps.active.suspension() {
                match self.steps.suspend(active, reason).await {}
            }
            self.note_returned(&record, turn, &unreturned);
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

    /// Never returns the record of an abandoned call, so that the handler drops the step again. Returns an error if it
    /// does not.
    async fn stay_abandoned(&self, finished: Finished, unreturned: &Unreturned<'_>) -> Failure {
        // A timer that has dropped it takes as long again.
        self.steps.log.extend_timeout(Duration::from_millis(finished.record.duration_ms));
        unreturned.set(Stage::Abandoned(finished.record, finished.turn));
        unreturned.active.set_abandoned();
        sleep(self.steps.log.time_left()).await;
        self.steps.misfit(format!(
            "the step {:?} was abandoned in a race or by a timer, but the handler now waits for it; restore that race, \
             or give the step a new name and its own `timeout`",
            self.name
        ))
    }

    /// Notes that the handler gets the step's outcome now.
    fn note_returned(&self, record: &Step, turn: Turn, unreturned: &Unreturned<'_>) {
        unreturned.set(Stage::Over);
        if let Some(mut replay) = self.steps.replay().filter(|_| !matches!(turn, Turn::Journal(_)))
        {
            replay.finished.push(FinishedOperation::Step { name: self.name.clone() });
        }
        if unreturned.active.is_outermost() {
            self.note_passed(record, turn);
        }
    }

    /// Notes that a workflow's function has got this outermost step's outcome, or has abandoned it.
    fn note_passed(&self, record: &Step, turn: Turn) {
        // An abandoned record is committed later, so an earlier attempt may have come further without it.
        let is_new = !self.steps.is_replayed(&self.name) && !record.is_abandoned();
        let Some(mut replay) = self.steps.replay() else { return };
        if matches!(turn, Turn::Journal(_)) && !replay.is_restarted {
            return;
        }
        let position = &mut replay.position;
        match self.options.purpose {
            Purpose::Effect => {
                position.passed_ms = position.passed_ms.max(record.end_ms());
                position.is_ahead |= is_new;
            }
            Purpose::AddedEffect => position.added.push(record.started_ms..record.end_ms()),
            _ => {}
        }
    }

    /// Finds or produces the step's finished record.
    async fn finish(
        &self,
        active: &ActiveStep<'_>,
        call: StepFn<'a>,
        unreturned: &Unreturned<'_>,
    ) -> Handled<Finished> {
        let Self { steps, name, .. } = self;
        let input_hash = self.input_hash()?;
        let passed_ms = steps.replay().map_or(0, |replay| replay.position.passed_ms);
        steps.use_name(name, Operation::Step)?;
        let mut recorded = None;
        if let Some(mut replay) = steps.replay() {
            if self.has_effect() {
                replay.unhandled.clear();
            }
            recorded = replay.recorded_step(name, active.is_outermost())?;
        }
        if let Some(recorded) = recorded {
            return self.replayed(recorded, input_hash);
        }
        // Steps that start together all run, even if one fails while the others still wait for the journal.
        let suspension = steps.active.suspension();
        let earlier = steps.open().await?;
        if let Some(recorded) = earlier.by_name.get(name).filter(|it| it.step.result.is_finished())
        {
            return self.replayed(recorded.clone(), input_hash);
        }
        let mut record = Step {
            name: name.clone(),
            input_hash,
            result: StepResult::Running { is_after_failure: false },
            started_ms: self.start_ms(),
            duration_ms: 0,
            attempt: self.event.attempt(),
            history: earlier.get(name).map(|record| record.history).unwrap_or_default(),
        };
        unreturned.set(Stage::Unfinished(record.clone()));
        // Inner steps always run, so that their parents can finish.
        let suspension = suspension.filter(|_| active.is_outermost());
        if suspension.is_none() {
            active.turn(Turn::Call).await;
        }
        if active.is_outermost() {
            if let Some(reason) = suspension.or_else(|| steps.admit(earlier).err()) {
                if self.options.purpose == Purpose::Effect && !active.siblings().is_empty() {
                    steps.hold_back(record, earlier, passed_ms).await;
                }
                return Err(reason);
            }
            let is_new_effect =
                self.options.purpose == Purpose::Effect && earlier.get(name).is_none();
            let is_guarded = steps.replay().is_some_and(|it| !it.step_keys.contains_key(name));
            if is_new_effect && is_guarded && !steps.must_cancel(earlier) {
                steps.check_new_step(name, earlier, passed_ms).await?;
            }
        }
        steps.commit_deferred().await?;
        record.started_ms = self.start_ms();
        record.result = StepResult::Running { is_after_failure: steps.has_unhandled_failure() };
        let _running = steps.start(name, record.started_ms, earlier)?;
        let finished = if matches!(self.options.purpose, Purpose::Patch | Purpose::DeprecatedPatch)
        {
            self.decide_patch(record, earlier, passed_ms, unreturned).await?
        } else {
            self.continue_step(call, record, earlier, unreturned).await?
        };
        self.check_input(&finished.record, input_hash)?;
        Ok(finished)
    }

    fn replayed(&self, recorded: RecordedStep, input_hash: Option<u64>) -> Handled<Finished> {
        let RecordedStep { step: record, turn } = recorded;
        self.check_input(&record, input_hash)?;
        if self.options.purpose == Purpose::DeprecatedPatch
            && record.result != StepResult::Value("true".into())
        {
            return Err(self.needs_old_branch());
        }
        Ok(Finished { record, turn, cause: None })
    }

    /// Records whether the run takes a patch's new branch: only if no code has passed this place before.
    async fn decide_patch(
        &self,
        mut record: Step,
        earlier: &EarlierSteps,
        passed_ms: u64,
        unreturned: &Unreturned<'_>,
    ) -> Handled<Finished> {
        let mut is_new = self.steps.has_caught_up(earlier, passed_ms);
        if self.options.purpose == Purpose::DeprecatedPatch && !is_new {
            return Err(self.needs_old_branch());
        }
        if self.options.purpose == Purpose::Patch {
            let delivery = &self.event.delivery;
            let is_first =
                delivery.attempt == 1 && delivery.redrive_tag == 0 && earlier.by_name.is_empty();
            // A test's crashes come right after a record, so they hide no call.
            let hides_nothing = self.context.step_probe().is_some_and(StepProbe::must_crash);
            is_new &= is_first
                || hides_nothing
                || self.steps.replay().is_some_and(|it| it.position.is_ahead);
            // A replay skips inner steps, so it could never reach such a patch.
            record.input_hash =
                (is_new && unreturned.active.is_outermost()).then(|| input_hash(PATCH_INPUT));
        }
        record.history.n_calls += 1;
        self.record_final(record, StepResult::Value(is_new.to_string().into()), None, unreturned)
            .await
    }

    fn needs_old_branch(&self) -> Failure {
        Failure::diverged(format!(
            "it needs the old branch of the patch {:?}; restore that branch until such runs have finished",
            self.name
        ))
    }

    /// Continues an unfinished step from where the journal left it.
    async fn continue_step(
        &self,
        call: StepFn<'a>,
        mut record: Step,
        earlier: &EarlierSteps,
        unreturned: &Unreturned<'_>,
    ) -> Handled<Finished> {
        let active = unreturned.active;
        let policy = self.options.policy;
        if self.has_effect() && self.steps.must_cancel(earlier) {
            record.history.is_outcome_unknown = true;
            return self.record_final(record, StepResult::Cancelled, None, unreturned).await;
        }
        let previous = earlier.get(&self.name);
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
                    return self.record_final(record, result, None, unreturned).await;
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
        let has_start_record = self.has_effect() && self.must_record_start(earlier);
        unreturned.set(Stage::Unfinished(record.clone()));
        if has_start_record {
            let counting = self.steps.record(record.clone(), 0).await?;
            if counting.result.is_finished() {
                unreturned.set(Stage::MayBeFinished);
                return Ok(Finished::new(counting, None));
            }
            stored = Some(counting);
            self.steps.keep_start_record(active.id(), record.clone());
        } else if previous.is_none() && self.steps.replay().is_some() {
            self.steps.commits.lock().note_unrecorded(record.clone());
        }
        let kept_key = self.steps.replay().and_then(|it| it.step_keys.get(&self.name).cloned());
        let key = kept_key.unwrap_or_else(|| step_key(&earlier.key_prefix, &self.name));
        let returned = tokio::select! {
            biased;
            returned = active.scope(self.call(call, key, &mut record.history)) => returned,
            never = self.record_slow_start(earlier) => match never {},
        };
        record.duration_ms = self.now_ms().saturating_sub(record.started_ms);
        let is_suspended = has_start_record && self.steps.take_start_record(active.id()).is_none();
        match returned.map_err(|what| self.forbidden(what))? {
            Ok(encoded) => self.record_result(record, self.value(encoded)?, unreturned).await,
            // A call that times out while it awaits a suspended step is not at fault.
            Err(failure) if is_suspended => Err(self.steps.active.suspension().unwrap_or(failure)),
            Err(failure) => {
                self.record_failure(record, failure, stored.as_ref(), earlier, unreturned).await
            }
        }
    }

    /// Records that a workflow's first call is running, once it has taken a while.
    async fn record_slow_start(&self, earlier: &EarlierSteps) -> Infallible {
        if self.steps.replay().is_some() && self.steps.is_journal_empty(earlier) {
            sleep(UNRECORDED_CALL_MAX).await;
            let starts = self.steps.commits.lock().commit_starts();
            // The step's own record waits for this commit, and reports its error.
            _ = starts.await;
        }
        pending().await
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
        self.steps.log.make_time_for(limit);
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
        unreturned: &Unreturned<'_>,
    ) -> Handled<Finished> {
        let history = &mut record.history;
        let decision = match failure.action() {
            FailureAction::Retry => self.decide(history, CallError::Ordinary),
            FailureAction::Unavailable => self.decide(history, CallError::Unavailable),
            FailureAction::RetryIn(delay) => self.decide(history, CallError::RetryIn(delay)),
            FailureAction::Fatal | FailureAction::StepFailed => StepDecision::Fail,
            FailureAction::Unstorable
            | FailureAction::Diverged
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
                return self
                    .record_final(record, StepResult::Failed(text), Some(failure), unreturned)
                    .await;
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
            self.steps.record(Step { result: StepResult::Retrying(text), ..record }, 0).await?;
        }
        Err(failure.with_action(action))
    }

    /// A workflow's small result may wait for the ack. In a retry it does not, because the function may be crashing.
    async fn record_result(
        &self,
        record: Step,
        result: StepResult,
        unreturned: &Unreturned<'_>,
    ) -> Handled<Finished> {
        let may_wait = self.event.attempt() == 1
            && !self.context.step_probe().is_some_and(StepProbe::must_crash)
            && matches!(&result, StepResult::Value(json) if json.len() <= LAST_STEP_BYTES_MAX)
            && self.steps.active.is_alone()
            && self.steps.commits.lock().is_only_unrecorded(&self.name);
        if !may_wait {
            return self.record_final(record, result, None, unreturned).await;
        }
        unreturned.set(Stage::MayBeFinished);
        Ok(self.finished(self.steps.record_later(Step { result, ..record }, self.now_ms()), None))
    }

    async fn record_final(
        &self,
        mut record: Step,
        result: StepResult,
        cause: Option<Failure>,
        unreturned: &Unreturned<'_>,
    ) -> Handled<Finished> {
        record.history.retry_at_ms = None;
        unreturned.set(Stage::MayBeFinished);
        let record = self.steps.record(Step { result, ..record }, self.now_ms()).await?;
        Ok(self.finished(record, cause))
    }

    fn finished(&self, record: Step, cause: Option<Failure>) -> Finished {
        if let Some(probe) = self.context.step_probe() {
            probe.recorded(self.context.service(), self.event, &record);
        }
        Finished::new(record, cause)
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

    fn has_effect(&self) -> bool {
        matches!(self.options.purpose, Purpose::Effect | Purpose::AddedEffect)
    }

    fn start_ms(&self) -> u64 {
        self.steps.commits.lock().start_ms(self.now_ms())
    }

    fn now_ms(&self) -> u64 {
        self.context.publisher().wall_ms()
    }

    /// A deploy may add or remove the input of a step, so only two hashes can differ.
    fn check_input(&self, record: &Step, input_hash: Option<u64>) -> Handled {
        if record.input_hash.zip(input_hash).is_some_and(|(recorded, given)| recorded != given) {
            return Err(self.steps.misfit(format!(
                "the step {:?} was recorded with a different input, so its result does not belong to this call",
                record.name
            )));
        }
        Ok(())
    }
}

impl Finished {
    /// For a record of this attempt.
    const fn new(record: Step, cause: Option<Failure>) -> Self {
        Self { turn: Turn::Result { end_ms: record.end_ms(), number: usize::MAX }, record, cause }
    }
}

impl Unreturned<'_> {
    fn set(&self, stage: Stage) {
        *self.stage.lock() = stage;
    }
}

/// An inner step may be dropped freely, because its outer step records what came of that.
impl Drop for Unreturned<'_> {
    fn drop(&mut self) {
        let Self { step, active, stage } = self;
        let (record, turn) = match mem::replace(stage.get_mut(), Stage::Over) {
            _ if !active.is_outermost() => return,
            Stage::Over => return,
            Stage::MayBeFinished => return step.steps.note_dropped(active, &step.name),
            Stage::Abandoned(record, turn) => (record, turn),
            Stage::Unfinished(mut record) => {
                record.abandon();
                let (record, _) = step.steps.commits.lock().defer(record, step.now_ms());
                let Finished { record, turn, .. } = Finished::new(record, None);
                (record, turn)
            }
        };
        step.steps.note_abandoned(active, &step.name);
        step.note_passed(&record, turn);
    }
}
