//! An activation: one call of a workflow's function, from its top to its first unfinished wait.
//!
//! An error from a method here ends the activation, and the function never sees it. The function only sees failures
//! that are part of a finished record.

mod ending;
mod waits;

use std::collections::BTreeMap;
use std::sync::OnceLock;

use parking_lot::{Mutex, MutexGuard};
use tidings_types::limits::STEP_RESULT_BYTES_MAX;
use tidings_types::step::{Step, StepHistory, StepResult};
use tidings_types::workflow::{Operation, Outcome, Record, Value, Wait};
use tidings_workflow::{Candidate, Finished, NewWait, RecordPlace, SignalPlace, SignalReply};

use crate::codec::EncodeError;
use crate::cx::Cx;
use crate::failure::{Failure, FailureAction, Handled, StepFailed};
use crate::outgoing::Outgoing;
use crate::step::call::CallSteps;
use crate::step::replay::Replay;
use crate::step::run::Encoded;
use crate::workflow::host::Host;
use crate::workflow::new_ask::NewAsk;

pub(super) use waits::SignalFilter;

const CANCELLED: &str = "the run was cancelled";

pub(crate) struct Activation {
    pub(crate) host: Host,
    pub(crate) engine: tidings_workflow::Activation,
    pub(super) key: String,
    /// The wait at which the run has stopped, until the function reaches it.
    open_wait: Option<Wait>,
    /// The journal's records that the function has yet to reach, except steps.
    recorded: BTreeMap<String, Record>,
    /// The signals that were read and not received, and where the others begin.
    signals: Vec<Candidate>,
    next_signals: Option<SignalPlace>,
    /// The operations that this activation has finished, except steps.
    finished: Vec<Finished>,
    replies: Vec<SignalReply>,
    /// The ask to send. The mutex is never locked. It lets steps share a workflow, although a request need not be `Sync`.
    pub(crate) new_ask: Mutex<Option<NewAsk>>,
    /// The wait or `once` that has begun and not returned.
    entered: Option<String>,
    /// Set by a wait or by `continue_as_new`. It overrides whatever the function does afterwards.
    suspended: Option<Ending>,
    n_received: usize,
}

/// How an activation that is acked leaves its run.
pub(crate) enum Ending {
    Waiting(NewWait),
    /// The next generation's input.
    Continued(String),
    Completed(String),
    Failed(Failure),
    Cancelled,
}

impl Activation {
    pub(crate) fn new(mut host: Host, engine: tidings_workflow::Activation) -> Self {
        let run = engine.run();
        let replay = Replay {
            key_prefix: run.key_prefix(),
            kinds: run.wait.iter().map(|wait| (wait.name.clone(), wait.kind)).collect(),
            is_before_open_wait: run.wait.is_some(),
            cancellation: run.cancellation,
            ..Replay::default()
        };
        host.cx.steps = OnceLock::from(host.cx.new_steps(Some(replay)));
        Self {
            key: String::from_utf8_lossy(host.cx.key()).into_owned(),
            open_wait: run.wait.clone(),
            host,
            engine,
            recorded: BTreeMap::new(),
            signals: Vec::new(),
            next_signals: Some(SignalPlace::default()),
            finished: Vec::new(),
            replies: Vec::new(),
            new_ask: Mutex::default(),
            entered: None,
            suspended: None,
            n_received: 0,
        }
    }

    /// Reads the run's journal, and returns the function's argument as JSON.
    pub(crate) async fn load(&mut self) -> Handled<String> {
        let all =
            self.engine.records(self.host.context(), RecordPlace::default(), usize::MAX).await;
        for record in all.map_err(|error| self.host.fail(error))?.items {
            let name = record.name.clone();
            self.replay().kinds.insert(name.clone(), record.kind);
            if record.kind == Operation::Step {
                self.replay().steps.insert(name, step_of_record(record));
            } else {
                self.recorded.insert(name, record);
            }
        }
        let input = self.engine.input(self.host.context()).await;
        input.map_err(|error| self.host.fail(error))
    }

    pub(super) fn steps(&self) -> &CallSteps {
        self.host.cx.steps.get().expect("an activation creates its steps")
    }

    pub(super) fn replay(&self) -> MutexGuard<'_, Replay> {
        self.steps().replay().expect("an activation's steps belong to a run")
    }

    /// Whether the function has come further than in any earlier activation or attempt. Only a step may call this.
    pub(super) fn is_on_new_ground(&self) -> bool {
        self.open_wait.is_none() && self.steps().unreached().is_none_or(|names| names.is_empty())
    }

    /// Fails if the activation has ended, or if the function has abandoned an operation.
    pub(super) fn check_running(&self) -> Handled {
        if let Some(reason) = self.steps().active.suspension() {
            return Err(reason);
        }
        match &self.entered {
            Some(name) => Err(Failure::unstorable(format!(
                "the function dropped {name:?} before it finished, which a replay cannot repeat; use the wait's own \
                 `timeout` instead of a race"
            ))),
            None => Ok(()),
        }
    }

    /// Begins a wait or a `once`, and returns its record if an earlier activation has finished it.
    fn enter(&mut self, name: &str, kind: Operation) -> Handled<Option<Record>> {
        self.check_running()?;
        self.steps().check_none_dropped()?;
        self.steps().use_name(name, kind)?;
        self.replay().unhandled.clear();
        self.entered = Some(name.to_owned());
        Ok(self.recorded.remove(name))
    }

    /// Returns an operation's value to the function. After an error it never returns, and the function is dropped.
    pub(super) async fn leave<T>(&mut self, result: Handled<T>) -> T {
        match self.try_leave(result) {
            Some(value) => value,
            None => match self.steps().active.stop_handler().await {},
        }
    }

    /// After an error the function runs on until its next await, but has no further effect.
    fn try_leave<T>(&mut self, result: Handled<T>) -> Option<T> {
        self.entered = None;
        result.map_err(|reason| self.steps().active.suspend(reason)).ok()
    }

    fn suspend(&mut self, ending: Ending) -> Failure {
        self.suspended = Some(ending);
        Failure::retryable("the run is suspended")
    }

    /// Notes that the function is about to see an operation's recorded failure, and returns that failure.
    pub(super) fn raise(&self, failed: StepFailed, cause: Failure) -> Failure {
        self.replay().note_failure_seen(&failed);
        let message = cause.to_string();
        Failure::of_step(failed, Some(cause)).with_message(message)
    }

    /// Fails if a sleep or a receive was cancelled. Unlike other errors here, this one is for the function.
    pub(super) fn raise_if_cancelled(&self, record: &Record) -> Handled {
        if record.outcome != Outcome::Cancelled {
            return Ok(());
        }
        let failed = StepFailed {
            name: record.name.clone(),
            text: CANCELLED.to_owned(),
            is_outcome_unknown: false,
            is_cancelled: true,
        };
        Err(self.raise(failed, format!("{CANCELLED} at {:?}", record.name).into()))
    }

    /// Without a record, the caller runs the code and then calls [`finish_once`](Self::finish_once).
    pub(super) fn enter_once(&mut self, name: &str) -> Handled<Option<Record>> {
        let record = self.enter(name, Operation::Once)?;
        self.replay().is_in_once = record.is_none();
        Ok(record)
    }

    pub(super) fn finish_once(
        &mut self,
        name: &str,
        returned: Handled<Encoded>,
    ) -> Handled<Record> {
        self.replay().is_in_once = false;
        let encoded = returned.map_err(|failure| match failure.action() {
            // Ending the run is an ack, which would commit half of the change.
            FailureAction::Fatal | FailureAction::StepFailed | FailureAction::Skip => {
                Failure::unstorable(format!(
                    "the `once` {name:?} cannot end the run; return a value from it, and fail afterwards: {failure}"
                ))
            }
            _ => failure,
        })?;
        let json = checked(encoded, &format!("the result of {name:?}"))?;
        // Later steps must not act on a result that the engine would reject.
        if json.len() > STEP_RESULT_BYTES_MAX {
            return Err(Failure::unstorable(format!(
                "the result of {name:?} has {} bytes, and the limit is {STEP_RESULT_BYTES_MAX}; store it elsewhere, \
                 and pass a reference",
                json.len()
            )));
        }
        self.host.cx.apply()?;
        self.finished.push(Finished::Once { name: name.to_owned(), json: json.clone() });
        let record = self.new_record(name, Operation::Once, Outcome::Succeeded);
        Ok(Record { value: Value::of_json(json), ..record })
    }

    /// What the function sees of an operation that has just finished.
    fn new_record(&self, name: &str, kind: Operation, outcome: Outcome) -> Record {
        Record { outcome, ..Record::new(name.to_owned(), kind, self.host.now_ms()) }
    }

    /// Runs a built-in `once` that has no result.
    fn effect(&mut self, name: &str, effect: impl FnOnce(&mut Self) -> Handled) {
        let result = self.enter(name, Operation::Once).and_then(|record| {
            if record.is_none() {
                effect(self)?;
                self.finished
                    .push(Finished::Once { name: name.to_owned(), json: "null".to_owned() });
            }
            Ok(())
        });
        self.try_leave(result);
    }

    pub(super) fn emit(&mut self, name: &str, event: &dyn Outgoing) {
        self.effect(name, |activation| {
            let Cx { emitted, metadata, context, .. } = activation.host.event_cx();
            emitted.push(event, None, metadata, context);
            Ok(())
        });
    }

    /// Answers a received signal's caller, if one still waits.
    pub(super) fn reply(&mut self, receive_name: &str, ticket: Option<&str>, reply: Encoded) {
        self.effect(&format!("{receive_name}/reply"), |activation| {
            if let Some(ticket) = ticket {
                let json = checked(reply, "the reply to a signal")?;
                activation.replies.push(SignalReply { ticket: ticket.to_owned(), json });
            }
            Ok(())
        });
    }

    /// Fails if the function has arrived at `place` without passing the run's open wait.
    fn check_reached_open_wait(&self, place: &str) -> Handled {
        self.open_wait
            .as_ref()
            .map_or(Ok(()), |open| Err(Failure::unstorable(open.missed_at(place))))
    }
}

/// The JSON of `subject`, unless it could not be encoded.
fn checked(encoded: Encoded, subject: &str) -> Handled<String> {
    let json = encoded.map_err(|EncodeError { reason }| {
        Failure::unstorable(format!("{subject} cannot be encoded: {reason}"))
    })?;
    Ok(String::from_utf8(json)?)
}

fn step_of_record(record: Record) -> Step {
    let result = match record.outcome {
        Outcome::Succeeded => StepResult::Value(record.json().to_owned().into()),
        Outcome::Cancelled => StepResult::Cancelled,
        Outcome::Failed | Outcome::TimedOut => StepResult::Failed(record.step_error()),
    };
    Step {
        name: record.name,
        input_hash: record.input_hash.and_then(|hash| u64::from_str_radix(&hash, 16).ok()),
        result,
        started_ms: record.started_ms,
        duration_ms: record.duration_ms,
        attempt: 1,
        history: StepHistory {
            is_outcome_unknown: record.outcome_unknown,
            is_handled: true,
            ..StepHistory::default()
        },
    }
}

/// The rule error for a recorded value that a deploy can no longer decode.
pub(crate) fn unfit(name: &str, reason: &str) -> Failure {
    Failure::unstorable(format!(
        "the recorded value of {name:?} does not match its type: {reason}; deploy a type that can read it"
    ))
}
