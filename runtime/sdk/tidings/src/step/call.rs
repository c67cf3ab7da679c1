//! One attempt's view of the step journal: the earlier records, the names in use, and what the handler has seen.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::fmt;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tidings_actors::delivery::progress::{ProgressReporter, StartedStep};
use tidings_actors::service::steps::{StepLog, StepLogError};
use tidings_types::limits::{EVENT_STEPS_MAX, STEP_NAME_BYTES_MAX};
use tidings_types::step::{Step, StepResult};
use tidings_types::workflow::Operation;
use tokio::sync::OnceCell;

use crate::active_steps::{ActiveStep, ActiveSteps, StopSignal};
use crate::failure::{Failure, FailureAction, Handled};
use crate::step::replay::{Replay, repeated_name};

/// The part of a drain that is kept for the record of a step and for the report.
const DRAIN_MARGIN: Duration = Duration::from_millis(250);

/// The steps of a handler call. Only its first step creates this.
pub(crate) struct CallSteps {
    log: StepLog,
    reporter: ProgressReporter,
    earlier: OnceCell<EarlierSteps>,
    pub(crate) active: ActiveSteps,
    /// Concurrent steps share it. The lock is never held during a call.
    usage: Mutex<Usage>,
    /// Only a workflow has it.
    replay: Option<Mutex<Replay>>,
}

/// The journal as this attempt found it.
pub(super) struct EarlierSteps {
    pub(super) key_prefix: String,
    pub(super) by_name: BTreeMap<String, Step>,
    pub(super) is_cancelling: bool,
}

/// What a handler call has done with its steps.
#[derive(Default)]
struct Usage {
    /// The names in use, each with its position in the call.
    names: BTreeMap<String, usize>,
    /// The steps whose calls run, the newest last.
    running: Vec<StartedStep>,
    /// The committed `Running` records whose calls have not ended, by [`ActiveStep::id`].
    start_records: BTreeMap<u64, Step>,
    /// The started steps that had no earlier record.
    n_new: usize,
    has_recorded: bool,
    /// The duration of the longest step that this call has recorded.
    longest_ms: u64,
    /// Whether a drain has suspended the attempt, which then returns its event without a failure.
    is_giving_back: bool,
    has_seen_failure: bool,
    /// The failures that the handler has seen, and that no step has followed yet.
    unhandled: BTreeSet<String>,
    /// An outermost step that the handler dropped before its outcome was recorded.
    dropped: Option<String>,
}

/// Lists a step's call as running until it is dropped.
pub(super) struct RunningCall<'a> {
    steps: &'a CallSteps,
    name: &'a str,
    /// An inner step may be dropped, because the outer step records what came of that.
    may_be_dropped: bool,
}

/// Notices an outermost step that the handler drops while the journal is opened, as its timeout may during a failover.
struct Opening<'a> {
    steps: &'a CallSteps,
    name: &'a str,
    may_be_dropped: bool,
}

impl CallSteps {
    pub(crate) fn new(
        log: StepLog,
        reporter: ProgressReporter,
        stop: Arc<StopSignal>,
        replay: Option<Replay>,
    ) -> Self {
        let active = ActiveSteps::new(stop);
        Self {
            log,
            reporter,
            earlier: OnceCell::new(),
            active,
            usage: Mutex::default(),
            replay: replay.map(Mutex::new),
        }
    }

    pub(crate) fn replay(&self) -> Option<MutexGuard<'_, Replay>> {
        self.replay.as_ref().map(Mutex::lock)
    }

    /// The steps that all attempts of a workflow's event have finished, by name.
    pub(crate) async fn finished(&self, has_steps: bool) -> Handled<BTreeMap<String, Step>> {
        let earlier = if has_steps { Some(self.earlier().await?) } else { self.earlier.get() };
        let mut steps = earlier.map(|earlier| earlier.by_name.clone()).unwrap_or_default();
        steps.retain(|_, step| step.result.is_finished());
        if let Some(mut replay) = self.replay() {
            steps.extend(replay.finished.drain(..).map(|step| (step.name.clone(), step)));
        }
        Ok(steps)
    }

    /// Sorts names in the order in which this call has used them, and unused ones last.
    pub(crate) fn position(&self, name: &str) -> usize {
        self.usage.lock().names.get(name).copied().unwrap_or(usize::MAX)
    }

    /// The attempt's result, given what its handler returned.
    pub(crate) fn conclude<T>(&self, handled: Handled<T>) -> Handled<T> {
        if let Some(suspension) = self.active.suspension() {
            return Err(suspension);
        }
        let Err(failure) = handled else { return handled };
        // A handler that compensates and then passes the failure on has decided on a dead letter.
        if let Some(failed) = failure.step_failed()
            && failure.action() == FailureAction::StepFailed
            && (failed.is_cancelled || !self.usage.lock().unhandled.contains(&failed.name))
        {
            return Err(failure.with_action(FailureAction::Fatal));
        }
        Err(failure)
    }

    /// Ends the attempt, once the other steps have recorded their outcomes.
    pub(super) async fn suspend(&self, step: &ActiveStep<'_>, reason: Failure) -> Infallible {
        let is_broken_rule = reason.action() == FailureAction::Unstorable;
        self.active.suspend(reason);
        if !is_broken_rule {
            self.suspend_enclosing(step).await;
        }
        step.wait_for_siblings().await;
        if self.usage.lock().is_giving_back {
            self.log.give_back();
            return pending().await;
        }
        self.active.stop_handler().await
    }

    /// Replaces the enclosing steps' `Running` records, which the next attempt would mistake for crashes.
    async fn suspend_enclosing(&self, step: &ActiveStep<'_>) {
        for id in step.enclosing() {
            let Some(mut record) = self.take_start_record(id) else { continue };
            record.result = StepResult::Retrying("the call is waiting for another step".to_owned());
            record.history.is_outcome_unknown = true;
            if self.record(record).await.is_err() {
                return;
            }
        }
    }

    pub(super) fn keep_start_record(&self, id: u64, record: Step) {
        self.usage.lock().start_records.insert(id, record);
    }

    /// Returns `None` if the step has no such record, or an inner step's suspension has replaced it.
    pub(super) fn take_start_record(&self, id: u64) -> Option<Step> {
        self.usage.lock().start_records.remove(&id)
    }

    /// The recorded steps that this call has not reached; `None` if it has not opened its steps.
    pub(crate) fn unreached(&self) -> Option<Vec<String>> {
        let names = &self.usage.lock().names;
        let earlier = self.earlier.get()?.by_name.values().filter(|it| it.result.is_finished());
        let (replayed, others): (Vec<_>, Vec<_>) =
            earlier.partition(|it| names.contains_key(&it.name));
        // The steps inside a replayed step are not reached either.
        let unreached =
            others.iter().filter(|it| !replayed.iter().any(|outer| ran_inside(it, outer)));
        Some(unreached.map(|it| it.name.clone()).collect())
    }

    pub(crate) fn use_name(&self, name: &str, kind: Operation) -> Handled {
        // A reply's name extends that of its receive, which may already be at the limit.
        let chosen =
            name.strip_suffix("/reply").filter(|_| kind == Operation::Once).unwrap_or(name);
        if !(1..=STEP_NAME_BYTES_MAX).contains(&chosen.len()) {
            return Err(Failure::unstorable(format!(
                "the name of a step has {} bytes; it needs 1 to {STEP_NAME_BYTES_MAX}",
                name.len()
            )));
        }
        let names = &mut self.usage.lock().names;
        let is_repeated = names.insert(name.to_owned(), names.len()).is_some();
        match self.replay() {
            Some(_) if is_repeated => Err(repeated_name(name)),
            Some(replay) => replay.check(name, kind),
            None if is_repeated => Err(Failure::unstorable(format!(
                "the step {name:?} is used twice in one attempt; give each step its own name"
            ))),
            None => Ok(()),
        }
    }

    pub(super) async fn open(&self, step: &ActiveStep<'_>, name: &str) -> Handled<&EarlierSteps> {
        let opening = Opening { steps: self, name, may_be_dropped: !step.is_outermost() };
        let opened = self.earlier().await;
        opening.finish();
        opened
    }

    async fn earlier(&self) -> Handled<&EarlierSteps> {
        let open = || async {
            let opened = self.log.open().await.map_err(|error| refusal(&error))?;
            let by_name = opened.steps.into_iter().map(|it| (it.name.clone(), it)).collect();
            Ok::<_, Failure>(EarlierSteps {
                key_prefix: self.replay().map_or(opened.key_prefix, |it| it.key_prefix.clone()),
                by_name,
                is_cancelling: opened.is_cancelling,
            })
        };
        self.earlier.get_or_try_init(open).await
    }

    /// Fails if the handler has dropped a step, which a later attempt might see succeed.
    pub(crate) fn check_none_dropped(&self) -> Handled {
        match &self.usage.lock().dropped {
            Some(name) => Err(Failure::retryable(format!(
                "the handler dropped the step {name:?} while it ran, and then started another step; use the step's \
                 `timeout` option, or wrap the race in a step"
            ))),
            None => Ok(()),
        }
    }

    /// Checks that neither a dropped step nor a drain keeps a new outermost step from starting.
    pub(super) fn admit(&self, earlier: &EarlierSteps) -> Handled {
        self.check_none_dropped()?;
        let mut usage = self.usage.lock();
        let Some(time_left) = self.log.drain_time_left() else { return Ok(()) };
        let durations_ms = earlier.by_name.values().map(|it| it.duration_ms);
        let longest = Duration::from_millis(durations_ms.fold(usage.longest_ms, u64::max));
        if time_left < longest * 2 + DRAIN_MARGIN {
            usage.is_giving_back = true;
            return Err(Failure::unavailable(
                "the process is stopping, so it cannot start another step",
            ));
        }
        Ok(())
    }

    /// Takes one of the event's steps for a call that is about to run.
    pub(super) fn start<'a>(
        &'a self,
        step: &ActiveStep<'_>,
        name: &'a str,
        started_ms: u64,
        earlier: &EarlierSteps,
    ) -> Handled<RunningCall<'a>> {
        let mut usage = self.usage.lock();
        usage.n_new += usize::from(!earlier.by_name.contains_key(name));
        if earlier.by_name.len() + usage.n_new > EVENT_STEPS_MAX {
            return Err(Failure::unstorable(format!(
                "the step {name:?} was not run, because an event can have only {EVENT_STEPS_MAX} steps; \
                 emit an event that continues the work"
            )));
        }
        usage.running.push(StartedStep { name: name.to_owned(), started_ms });
        self.reporter.set_step(usage.running.last());
        Ok(RunningCall { steps: self, name, may_be_dropped: !step.is_outermost() })
    }

    /// Commits a record, and returns the record that counts.
    pub(super) async fn record(&self, record: Step) -> Handled<Step> {
        let name = record.name.clone();
        let has_value = matches!(record.result, StepResult::Value(_));
        let mut handled = BTreeSet::new();
        if matches!(record.result, StepResult::Running { is_after_failure: true }) {
            handled.clone_from(&self.usage.lock().unhandled);
        }
        let counting = self.log.record(record).await.map_err(|error| match error {
            StepLogError::TooLarge(reason) if has_value => unrecordable(&name, &reason),
            other => refusal(&other),
        })?;
        if let Some(mut replay) = self.replay().filter(|_| counting.result.is_finished()) {
            replay.finished.push(counting.clone());
        }
        let mut usage = self.usage.lock();
        usage.has_recorded = true;
        usage.longest_ms = usage.longest_ms.max(counting.duration_ms);
        usage.unhandled.retain(|name| !handled.contains(name));
        Ok(counting)
    }

    /// Notes that the handler is about to see this failed step.
    pub(super) fn note_failure_seen(&self, record: &Step) {
        let mut usage = self.usage.lock();
        usage.has_seen_failure = true;
        if !record.history.is_handled {
            usage.unhandled.insert(record.name.clone());
        }
    }

    /// Whether an earlier attempt or activation finished this step.
    pub(super) fn is_replayed(&self, name: &str) -> bool {
        let record = self.earlier.get().and_then(|earlier| earlier.by_name.get(name));
        record.is_some_and(|record| record.result.is_finished())
            || self.replay().is_some_and(|replay| replay.steps.contains_key(name))
    }

    /// Whether a step without a finished record must fail as cancelled.
    pub(super) fn must_cancel(&self, earlier: &EarlierSteps) -> bool {
        match self.replay() {
            Some(replay) => replay.must_cancel(),
            // Steps after a failure may be its compensation, which must run.
            None => earlier.is_cancelling && !self.usage.lock().has_seen_failure,
        }
    }

    pub(super) fn has_unhandled_failure(&self) -> bool {
        !self.usage.lock().unhandled.is_empty()
    }

    pub(super) fn is_journal_empty(&self, earlier: &EarlierSteps) -> bool {
        earlier.by_name.is_empty() && !self.usage.lock().has_recorded
    }
}

impl fmt::Debug for CallSteps {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CallSteps").finish_non_exhaustive()
    }
}

impl Opening<'_> {
    fn finish(mut self) {
        self.may_be_dropped = true;
    }
}

impl Drop for Opening<'_> {
    fn drop(&mut self) {
        if !self.may_be_dropped && !self.steps.earlier.initialized() {
            self.steps.usage.lock().dropped = Some(self.name.to_owned());
        }
    }
}

impl RunningCall<'_> {
    /// Ends a call that the handler has not cut short.
    pub(super) fn finish(mut self) {
        self.may_be_dropped = true;
    }
}

impl Drop for RunningCall<'_> {
    fn drop(&mut self) {
        let mut usage = self.steps.usage.lock();
        usage.running.retain(|step| step.name != self.name);
        self.steps.reporter.set_step(usage.running.last());
        if !self.may_be_dropped {
            usage.dropped = Some(self.name.to_owned());
        }
    }
}

/// Whether a step may be nested in another step, as far as their attempts and times tell.
fn ran_inside(inner: &Step, outer: &Step) -> bool {
    let end_ms = |step: &Step| step.started_ms.saturating_add(step.duration_ms);
    // The call of the outer step may have failed after the inner step, which a later attempt has then replayed.
    if inner.attempt < outer.attempt {
        return true;
    }
    inner.attempt == outer.attempt
        && (outer.started_ms..end_ms(outer)).contains(&inner.started_ms)
        && end_ms(inner) <= end_ms(outer)
}

pub(super) fn unrecordable(name: &str, reason: &str) -> Failure {
    Failure::unstorable(format!(
        "the step {name:?} ran and took effect, but its result cannot be recorded: {reason}"
    ))
}

/// The failure for a request that the log has not taken.
fn refusal(error: &StepLogError) -> Failure {
    let text = error.to_string();
    match error {
        StepLogError::TooLarge(_) => Failure::unstorable(text),
        StepLogError::NoCapacity(_) => Failure::without_capacity(text),
        StepLogError::Fenced | StepLogError::Unavailable(_) => Failure::unavailable(text),
    }
}
