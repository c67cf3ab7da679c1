//! The steps of one handler call: which names it has used, and how one step is replayed or run and recorded.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::future::pending;
use std::panic::Location;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tidings_actors::cluster::BoxFuture;
use tidings_actors::delivery::progress::{ProgressReporter, StartedStep};
use tidings_actors::service::steps::{StepLog, StepLogError};
use tidings_types::layout::acks::cut_message;
use tidings_types::limits::{EVENT_STEPS_MAX, STEP_NAME_BYTES_MAX, STEP_RESULT_BYTES_MAX};
use tidings_types::step::{Step, StepResult, step_key};
use tokio::sync::OnceCell;

use crate::codec::{Json, to_json};
use crate::context::ServiceContext;
use crate::failure::{Failure, FailureAction, Handled, StepFailed};
use crate::metadata::Metadata;

/// The part of a drain that is kept for the record of a step and for the report.
const DRAIN_MARGIN: Duration = Duration::from_millis(250);

tokio::task_local! {
    /// Set while the call of a step runs.
    static IN_STEP: ();
}

/// The call of a step, which takes the idempotency key.
pub(crate) type StepFn<'a, T> = Box<dyn FnOnce(String) -> BoxFuture<'a, Handled<T>> + Send + 'a>;

/// The steps of a call. Only its first step creates this.
pub(crate) struct CallSteps {
    log: StepLog,
    reporter: ProgressReporter,
    earlier: OnceCell<EarlierSteps>,
    /// Concurrent steps share it. The lock is never held during a call.
    usage: Mutex<Usage>,
}

/// The steps that were recorded before this call.
struct EarlierSteps {
    key_prefix: String,
    by_name: BTreeMap<String, Step>,
}

/// What a call has done with its steps.
#[derive(Default)]
struct Usage {
    names: BTreeSet<String>,
    /// The steps whose calls run, the newest last.
    running: Vec<StartedStep>,
    n_recorded: usize,
    /// The duration of the longest step that this call has recorded.
    longest_ms: u64,
    /// Whether a drain has kept a step from starting. The event is given back as soon as no step runs.
    is_giving_back: bool,
    /// The first broken rule, or refusal of the log. It fails the call, even if the handler has swallowed its error.
    problem: Option<Failure>,
}

/// A step that has not started.
pub(crate) struct PlannedStep<'a, T> {
    pub(crate) steps: &'a CallSteps,
    pub(crate) context: &'a ServiceContext,
    pub(crate) event: &'a Metadata,
    pub(crate) name: String,
    /// The line of the handler that has the step.
    pub(crate) place: &'static Location<'static>,
    /// An error if the input cannot be encoded.
    pub(crate) input_hash: Handled<Option<u64>>,
    pub(crate) call: StepFn<'a, T>,
}

/// Lists a step as running until it is dropped.
struct RunningStep<'a> {
    steps: &'a CallSteps,
    name: &'a str,
}

impl<T: Serialize + DeserializeOwned + Send> PlannedStep<'_, T> {
    /// Returns the recorded result, and runs the call first if there is none.
    pub(crate) async fn run(self) -> Handled<T> {
        let Self { steps, context, event, name, place, input_hash, call } = self;
        let own = |failure: Failure| failure.in_step(&name, place);
        let refuse = |problem: Failure| steps.refuse(own(problem));
        let input_hash = input_hash.map_err(refuse)?;
        steps.check()?;
        steps.use_name(&name).map_err(refuse)?;
        let earlier = steps.open().await.map_err(refuse)?;

        let mut cause = None;
        let record = match earlier.by_name.get(&name) {
            Some(record) => record.clone(),
            None => {
                steps.check()?;
                if steps.is_too_late(earlier) {
                    steps.give_back().await;
                }
                let started_ms = context.publisher().wall_ms();
                let running = steps.start(&name, started_ms, earlier).map_err(refuse)?;
                let probe = context.step_probe();
                if let Some(probe) = probe {
                    probe.called(context.service(), event, &name);
                }
                let called = call(step_key(&earlier.key_prefix, &name));
                let returned = IN_STEP.scope((), called).await;
                // The call may have swallowed the problem of a step inside it, and then its result is a fallback.
                steps.check()?;
                let result = match returned {
                    Ok(value) => encode(&name, &value).map_err(refuse)?,
                    Err(failure) if failure.action() == FailureAction::Fatal => {
                        let text = cut_message(&failure.to_string()).to_owned();
                        cause = Some(failure);
                        StepResult::Failed(text)
                    }
                    Err(failure) => return Err(own(failure)),
                };
                // The call may have caught the refusal of an inner step, and then its result is a makeshift.
                steps.check()?;
                let record = Step {
                    name: name.clone(),
                    input_hash,
                    result,
                    started_ms,
                    duration_ms: context.publisher().wall_ms().saturating_sub(started_ms),
                    attempt: event.attempt(),
                };
                let record = running.record(record).await.map_err(refuse)?;
                if let Some(probe) = probe {
                    probe.recorded(context.service(), event, &record);
                }
                record
            }
        };

        check_input(&record, input_hash).map_err(refuse)?;
        match record.result {
            StepResult::Value(json) => Json::decode(&json).map_err(|error| {
                refuse(Failure::unstorable(format!(
                    "the recorded result of the step {name:?} does not fit its type: {}",
                    error.reason
                )))
            }),
            StepResult::Failed(text) => {
                Err(own(Failure::of_step(StepFailed { name: name.clone(), text }, cause)))
            }
        }
    }
}

impl CallSteps {
    pub(crate) fn new(log: StepLog, reporter: ProgressReporter) -> Self {
        Self { log, reporter, earlier: OnceCell::new(), usage: Mutex::default() }
    }

    /// Fails if a step of this call has met a problem.
    pub(crate) fn check(&self) -> Handled {
        self.usage().problem.as_ref().map_or(Ok(()), |problem| Err(problem.copy_for_event()))
    }

    /// As [`Self::check`], for a handler that has returned. It may have ended a step that a drain has kept from starting,
    /// for example with a timeout. Its result then does not count, and uses no attempt.
    pub(crate) fn check_end(&self) -> Handled {
        self.check()?;
        if self.usage().is_giving_back {
            return Err(Failure::unavailable(
                "the process stops, and has no time for another step",
            ));
        }
        Ok(())
    }

    /// Makes a problem the result of the call and of its later steps, unless it has one. Returns it for the handler.
    pub(crate) fn refuse(&self, problem: Failure) -> Failure {
        self.usage().problem.get_or_insert_with(|| problem.copy_for_event());
        problem
    }

    /// The recorded steps that this call has not reached; `None` if it has not opened its steps.
    pub(crate) fn unreached(&self) -> Option<Vec<String>> {
        let names = &self.usage().names;
        let earlier = self.earlier.get()?.by_name.values();
        let (replayed, others): (Vec<_>, Vec<_>) = earlier.partition(|it| names.contains(&it.name));
        // The steps inside a replayed step are not reached either.
        let unreached =
            others.iter().filter(|it| !replayed.iter().any(|outer| ran_inside(it, outer)));
        Some(unreached.map(|it| it.name.clone()).collect())
    }

    fn use_name(&self, name: &str) -> Handled {
        if !(1..=STEP_NAME_BYTES_MAX).contains(&name.len()) {
            return Err(Failure::unstorable(format!(
                "the name of a step has {} bytes; it needs 1 to {STEP_NAME_BYTES_MAX}",
                name.len()
            )));
        }
        if !self.usage().names.insert(name.to_owned()) {
            return Err(Failure::unstorable(format!(
                "the step {name:?} is used twice in one attempt; give each step its own name"
            )));
        }
        Ok(())
    }

    async fn open(&self) -> Handled<&EarlierSteps> {
        let open = || async {
            let opened = self.log.open().await.map_err(|error| refusal(&error))?;
            let by_name = opened.steps.into_iter().map(|it| (it.name.clone(), it)).collect();
            Ok::<_, Failure>(EarlierSteps { key_prefix: opened.key_prefix, by_name })
        };
        self.earlier.get_or_try_init(open).await
    }

    /// Whether the end of a drain would probably interrupt a new outermost step.
    fn is_too_late(&self, earlier: &EarlierSteps) -> bool {
        let Some(time_left) = self.log.drain_time_left() else { return false };
        let own_ms = self.usage().longest_ms;
        let longest_ms = earlier.by_name.values().map(|it| it.duration_ms).fold(own_ms, u64::max);
        let is_outermost = IN_STEP.try_with(|_| ()).is_err();
        is_outermost && time_left < Duration::from_millis(longest_ms) * 2 + DRAIN_MARGIN
    }

    /// Interrupts the handler once the running steps have recorded their results. It never returns.
    async fn give_back(&self) {
        self.usage().is_giving_back = true;
        self.give_back_if_due();
        pending::<()>().await;
    }

    fn give_back_if_due(&self) {
        let usage = self.usage();
        if usage.is_giving_back && usage.running.is_empty() {
            self.log.give_back();
        }
    }

    /// Takes one of the event's steps for a call that is about to run.
    fn start<'a>(
        &'a self,
        name: &'a str,
        started_ms: u64,
        earlier: &EarlierSteps,
    ) -> Handled<RunningStep<'a>> {
        let mut usage = self.usage();
        if earlier.by_name.len() + usage.n_recorded + usage.running.len() >= EVENT_STEPS_MAX {
            return Err(Failure::unstorable(format!(
                "the step {name:?} was not run, because an event can have only {EVENT_STEPS_MAX} steps; \
                 emit an event that continues the work"
            )));
        }
        usage.running.push(StartedStep { name: name.to_owned(), started_ms });
        self.reporter.set_step(usage.running.last());
        Ok(RunningStep { steps: self, name })
    }

    fn usage(&self) -> MutexGuard<'_, Usage> {
        self.usage.lock()
    }
}

impl Usage {
    fn note_recorded(&mut self, duration_ms: u64) {
        self.n_recorded += 1;
        self.longest_ms = self.longest_ms.max(duration_ms);
    }
}

impl fmt::Debug for CallSteps {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CallSteps").finish_non_exhaustive()
    }
}

impl RunningStep<'_> {
    /// Commits the record, and returns the record that counts.
    async fn record(self, record: Step) -> Handled<Step> {
        let counting = self.steps.log.record(record).await.map_err(|error| match error {
            StepLogError::TooLarge(reason) => unrecordable(self.name, &reason),
            other => refusal(&other),
        })?;
        self.steps.usage().note_recorded(counting.duration_ms);
        Ok(counting)
    }
}

impl Drop for RunningStep<'_> {
    fn drop(&mut self) {
        let mut usage = self.steps.usage();
        usage.running.retain(|step| step.name != self.name);
        self.steps.reporter.set_step(usage.running.last());
        drop(usage);
        self.steps.give_back_if_due();
    }
}

/// Encodes a result, and checks that a later attempt can decode it.
fn encode<T: Serialize + DeserializeOwned>(name: &str, value: &T) -> Handled<StepResult> {
    let json = to_json(value).map_err(|error| unrecordable(name, &error.reason))?;
    if json.len() > STEP_RESULT_BYTES_MAX {
        let reason = format!("it has {} bytes; the limit is {STEP_RESULT_BYTES_MAX}", json.len());
        return Err(unrecordable(name, &reason));
    }
    let undecodable =
        |reason| unrecordable(name, &format!("its own type cannot decode it: {reason}"));
    Json::decode::<T>(&json).map_err(|error| undecodable(error.reason))?;
    Ok(StepResult::Value(json.into()))
}

/// A deploy may add or remove the input of a step, so only two hashes can differ.
fn check_input(record: &Step, input_hash: Option<u64>) -> Handled {
    if record.input_hash.zip(input_hash).is_some_and(|(recorded, given)| recorded != given) {
        return Err(Failure::unstorable(format!(
            "the step {:?} was recorded with another input, so its result does not belong to this call",
            record.name
        )));
    }
    Ok(())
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

fn unrecordable(name: &str, reason: &str) -> Failure {
    Failure::unstorable(format!(
        "the step {name:?} has run and its effect has happened, but its result cannot be recorded: {reason}"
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
