//! One attempt's view of the step journal: the earlier records, the names in use, and what the handler has seen.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::fmt;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::try_join_all;
use parking_lot::{Mutex, MutexGuard};
use tidings_actors::delivery::progress::{ProgressReporter, StartedStep};
use tidings_actors::service::steps::{StepLog, StepLogError};
use tidings_types::limits::{EVENT_STEPS_MAX, STEP_NAME_BYTES_MAX};
use tidings_types::step::{Step, StepResult};
use tidings_types::workflow::Operation;
use tokio::sync::{Mutex as AsyncMutex, Notify, OnceCell};

use crate::active_steps::{ActiveStep, ActiveSteps};
use crate::driver::{Driver, Turn};
use crate::failure::{Failure, FailureAction, Handled};
use crate::step::commits::{Commit, Commits};
use crate::step::replay::{RecordedStep, Replay, repeated_name};

/// The part of a drain that is kept for the record of a step and for the report.
const DRAIN_MARGIN: Duration = Duration::from_millis(250);

/// The steps of a handler call. Only its first step creates this.
pub(crate) struct CallSteps {
    pub(super) log: StepLog,
    reporter: ProgressReporter,
    earlier: OnceCell<EarlierSteps>,
    pub(crate) active: ActiveSteps,
    /// Concurrent steps share it. The lock is never held during a call.
    usage: Mutex<Usage>,
    pub(super) commits: Mutex<Commits>,
    /// Notified when the handler uses another name.
    pub(super) named: Notify,
    /// Held by the new step that the guard is checking.
    pub(super) guard: AsyncMutex<()>,
    /// Only a workflow has it.
    replay: Option<Mutex<Replay>>,
}

/// The journal as this attempt found it.
pub(crate) struct EarlierSteps {
    pub(super) key_prefix: String,
    pub(super) by_name: BTreeMap<String, RecordedStep>,
    /// The names of a workflow's patches that answered true.
    pub(super) patches: Vec<String>,
    pub(super) is_cancelling: bool,
}

/// What a handler call has done with its steps.
#[derive(Default)]
struct Usage {
    names: BTreeSet<String>,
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
    /// An outermost step that a timer of the handler has dropped, although a retry may get its outcome.
    dropped: Option<String>,
    /// The steps that were active when a timer abandoned the named one. A replay would return them before that timer.
    overtaken: BTreeMap<u64, String>,
}

/// Lists a step's call as running until it is dropped.
pub(super) struct RunningCall<'a> {
    steps: &'a CallSteps,
    name: &'a str,
}

impl CallSteps {
    pub(crate) fn new(
        log: StepLog,
        reporter: ProgressReporter,
        driver: Arc<Driver>,
        replay: Option<Replay>,
    ) -> Self {
        let active = ActiveSteps::new(driver);
        Self {
            commits: Mutex::new(Commits::new(log.clone())),
            named: Notify::new(),
            guard: AsyncMutex::new(()),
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

    /// The event's recorded steps, if it has any or this attempt has opened them.
    pub(crate) async fn recorded(&self, has_steps: bool) -> Handled<Option<&EarlierSteps>> {
        if has_steps { self.open().await.map(Some) } else { Ok(self.earlier.get()) }
    }

    /// The steps that this attempt has finished or abandoned.
    pub(crate) fn finished(&self) -> Vec<Step> {
        self.commits.lock().finished()
    }

    /// Commits the successful step that was waiting for an ack, if there is one.
    pub(crate) async fn commit_last_step(&self) -> Handled {
        let commit = self.commits.lock().last_step();
        self.wait_for(Vec::from_iter(commit)).await
    }

    pub(super) fn has_reached(&self, name: &str) -> bool {
        self.usage.lock().names.contains(name)
    }

    /// The error for a record that the handler's code does not fit. A workflow's run waits for a deploy.
    pub(super) fn misfit(&self, reason: String) -> Failure {
        if self.replay.is_some() { Failure::diverged(reason) } else { Failure::unstorable(reason) }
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
            if self.record(record, 0).await.is_err() {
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
        let earlier =
            self.earlier.get()?.steps().filter(|it| it.result.is_finished() && !it.is_abandoned());
        let (replayed, others): (Vec<_>, Vec<_>) = earlier.partition(|it| names.contains(&it.name));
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
        let is_repeated = !self.usage.lock().names.insert(name.to_owned());
        self.named.notify_waiters();
        match self.replay() {
            Some(_) if is_repeated => Err(repeated_name(name)),
            Some(replay) => replay.check(name, kind),
            None if is_repeated => Err(Failure::unstorable(format!(
                "the step {name:?} is used twice in one attempt; give each step its own name"
            ))),
            None => Ok(()),
        }
    }

    pub(super) async fn open(&self) -> Handled<&EarlierSteps> {
        let open = || async {
            let opened = self.log.open().await.map_err(|error| refusal(&error))?;
            let mut earlier = EarlierSteps {
                key_prefix: self.replay().map_or(opened.key_prefix, |it| it.key_prefix.clone()),
                by_name: BTreeMap::new(),
                patches: Vec::new(),
                is_cancelling: opened.is_cancelling,
            };
            for (number, step) in opened.steps.into_iter().enumerate() {
                if step.result.is_finished() {
                    self.commits.lock().note_end(&step);
                }
                if step.is_patch() {
                    earlier.patches.push(step.name.clone());
                }
                let turn = Turn::Result { end_ms: step.end_ms(), number };
                earlier.by_name.insert(step.name.clone(), RecordedStep { step, turn });
            }
            Ok::<_, Failure>(earlier)
        };
        self.earlier.get_or_try_init(open).await
    }

    /// Notes that the handler has dropped a step whose outcome a retry may get.
    pub(super) fn note_dropped(&self, step: &ActiveStep<'_>, name: &str) {
        if !self.active.driver.is_drop_repeatable(step.id()) {
            self.usage.lock().dropped = Some(name.to_owned());
        }
    }

    /// Notes that the handler has dropped a step without an outcome.
    pub(super) fn note_abandoned(&self, step: &ActiveStep<'_>, name: &str) {
        let is_timer = !self.active.driver.is_drop_repeatable(step.id());
        let siblings = if is_timer { step.siblings() } else { Vec::new() };
        let overtaken = &mut self.usage.lock().overtaken;
        overtaken.remove(&step.id());
        overtaken.extend(siblings.into_iter().map(|id| (id, name.to_owned())));
    }

    /// Fails if a retry might take another branch, because the handler has dropped a step.
    pub(crate) fn check_none_dropped(&self) -> Handled {
        let usage = self.usage.lock();
        if let Some(name) = usage.overtaken.values().next() {
            return Err(Failure::retryable(format!(
                "a timer dropped the step {name:?} while another was running, and a replay would see them in another \
                 order; use the step's `timeout` option"
            )));
        }
        match &usage.dropped {
            Some(name) => Err(Failure::retryable(format!(
                "the handler dropped the step {name:?} while its outcome was being recorded or replayed, so a retry \
                 decides; use the step's `timeout` option instead of a timer"
            ))),
            None => Ok(()),
        }
    }

    /// Checks that neither a dropped step nor a drain keeps a new outermost step from starting.
    pub(super) fn admit(&self, earlier: &EarlierSteps) -> Handled {
        self.check_none_dropped()?;
        let mut usage = self.usage.lock();
        let Some(time_left) = self.log.drain_time_left() else { return Ok(()) };
        let durations_ms = earlier.steps().map(|it| it.duration_ms);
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
        name: &'a str,
        started_ms: u64,
        earlier: &EarlierSteps,
    ) -> Handled<RunningCall<'a>> {
        let mut usage = self.usage.lock();
        usage.n_new += usize::from(!earlier.by_name.contains_key(name));
        if earlier.by_name.len() + usage.n_new > EVENT_STEPS_MAX {
            let remedy = match self.replay {
                Some(_) => "add a wait between them, such as a short sleep",
                None => "emit an event that continues the work",
            };
            return Err(Failure::unstorable(format!(
                "the step {name:?} was not run, because an event can have only {EVENT_STEPS_MAX} steps; {remedy}"
            )));
        }
        usage.running.push(StartedStep { name: name.to_owned(), started_ms });
        self.reporter.set_step(usage.running.last());
        Ok(RunningCall { steps: self, name })
    }

    /// Commits a record, and returns the record that counts. A finished one ends at `now_ms`.
    pub(super) async fn record(&self, record: Step, now_ms: u64) -> Handled<Step> {
        let name = record.name.clone();
        let has_value = matches!(record.result, StepResult::Value(_));
        let mut handled = BTreeSet::new();
        if matches!(record.result, StepResult::Running { is_after_failure: true }) {
            handled.clone_from(&self.usage.lock().unhandled);
        }
        let commit = self.commits.lock().commit(record, now_ms);
        let mut earlier_results = Vec::new();
        if has_value {
            earlier_results = self.commits.lock().follow_results(commit.clone());
        }
        let counting = commit.await.map_err(|error| match error {
            StepLogError::TooLarge(reason) if has_value => unrecordable(&name, &reason),
            other => refusal(&other),
        })?;
        self.wait_for(earlier_results).await?;
        self.note_recorded(&counting);
        self.usage.lock().unhandled.retain(|name| !handled.contains(name));
        Ok(counting)
    }

    /// Lets a workflow's result wait for the ack. It is committed before the next call, or once the function is idle.
    pub(super) fn record_later(&self, record: Step, now_ms: u64) -> Step {
        let (record, commit) = self.commits.lock().defer(record, now_ms);
        self.active.driver.run_when_idle(commit.map(drop).boxed());
        self.note_recorded(&record);
        record
    }

    /// Commits what must be durable before the next call.
    pub(super) async fn commit_deferred(&self) -> Handled {
        let deferred = self.commits.lock().deferred();
        self.wait_for(deferred).await
    }

    async fn wait_for(&self, commits: Vec<Commit>) -> Handled {
        try_join_all(commits).await.map(drop).map_err(|error| refusal(&error))
    }

    fn note_recorded(&self, record: &Step) {
        let mut usage = self.usage.lock();
        usage.has_recorded = true;
        usage.longest_ms = usage.longest_ms.max(record.duration_ms);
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
        record.is_some_and(|record| record.step.result.is_finished())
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

impl EarlierSteps {
    pub(crate) fn steps(&self) -> impl Iterator<Item = &Step> {
        self.by_name.values().map(|recorded| &recorded.step)
    }

    pub(super) fn get(&self, name: &str) -> Option<&Step> {
        self.by_name.get(name).map(|recorded| &recorded.step)
    }
}

impl Drop for RunningCall<'_> {
    fn drop(&mut self) {
        let mut usage = self.steps.usage.lock();
        usage.running.retain(|step| step.name != self.name);
        self.steps.reporter.set_step(usage.running.last());
    }
}

/// Whether a step may be nested in another step, as far as their attempts and times tell.
fn ran_inside(inner: &Step, outer: &Step) -> bool {
    // The call of the outer step may have failed after the inner step, which a later attempt has then replayed.
    if inner.attempt < outer.attempt {
        return true;
    }
    inner.attempt == outer.attempt
        && (outer.started_ms..outer.end_ms()).contains(&inner.started_ms)
        && inner.end_ms() <= outer.end_ms()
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
