//! An activation: one call of a workflow's function, from its top to its first unfinished wait.
//!
//! An error from a method here ends the activation, and the function never sees it. The function only sees failures
//! that are part of a finished record.

mod ending;
mod waits;

use std::collections::BTreeMap;
use std::sync::OnceLock;

use parking_lot::MutexGuard;
use tidings_types::layout::reply::ReplyBody;
use tidings_types::limits::{REPLY_BYTES_MAX, STEP_RESULT_BYTES_MAX};
use tidings_types::workflow::{Cancellation, Operation, Outcome, Record, Run};

use crate::codec::EncodeError;
use crate::cx::Cx;
use crate::failure::{Failure, FailureAction, Handled, StepFailed};
use crate::outgoing::Outgoing;
use crate::step::call::CallSteps;
use crate::step::replay::Replay;
use crate::step::run::Encoded;
use crate::workflow::journal::{Journal, new_record, step_of_record, value_of};
use crate::workflow::routing::{Trigger, Waking};
use crate::workflow::store::{CANCELLED, RunStore};

pub(super) use waits::{Deadline, NewAsk, SignalFilter};

pub(crate) struct Activation {
    pub(crate) store: RunStore,
    /// Its `wait` is taken when the function reaches it, and its `cancellation` stays as stored until the end.
    pub(crate) run: Run,
    pub(super) key: String,
    trigger: Trigger,
    journal: Journal,
    /// The journal's records that the function has yet to reach, except steps.
    recorded: BTreeMap<String, Record>,
    /// The operations that this activation has finished, except steps.
    finished: Vec<Record>,
    /// The wait or `once` that has begun and not returned.
    entered: Option<String>,
    /// Set by a wait or by `continue_as_new`. It overrides whatever the function does afterwards.
    suspended: Option<Ending>,
    n_received: usize,
}

/// How an activation that is acked leaves its run.
pub(crate) enum Ending {
    Waiting,
    /// The next generation's input.
    Continued(String),
    Completed(Vec<u8>),
    Failed(Failure),
    Cancelled,
    Terminated,
}

impl Activation {
    pub(crate) fn new(mut store: RunStore, waking: Waking) -> Self {
        let Waking { run, trigger, is_cancel_pending, .. } = waking;
        let replay = Replay {
            key_prefix: format!("{}/{}", run.seed, run.generation),
            kinds: run.wait.iter().map(|wait| (wait.name.clone(), wait.kind)).collect(),
            is_before_open_wait: run.wait.is_some(),
            cancellation: run.cancellation.or(is_cancel_pending.then_some(Cancellation::Requested)),
            ..Replay::default()
        };
        store.cx.steps = OnceLock::from(store.cx.new_steps(Some(replay)));
        Self {
            key: String::from_utf8_lossy(store.cx.key()).into_owned(),
            journal: store.journal(&run),
            store,
            run,
            trigger,
            recorded: BTreeMap::new(),
            finished: Vec::new(),
            entered: None,
            suspended: None,
            n_received: 0,
        }
    }

    /// Reads the run's journal.
    pub(crate) async fn load(&mut self) -> Handled {
        for record in self.journal.load(&self.run).await? {
            let name = record.name.clone();
            self.replay().kinds.insert(name.clone(), record.kind);
            if record.kind == Operation::Step {
                self.replay().steps.insert(name, step_of_record(record));
            } else {
                self.recorded.insert(name, record);
            }
        }
        Ok(())
    }

    /// The function's argument, as JSON.
    pub(crate) fn input(&self) -> Handled<String> {
        self.journal.text(&self.run.input)
    }

    pub(super) fn steps(&self) -> &CallSteps {
        self.store.cx.steps.get().expect("an activation creates its steps")
    }

    pub(super) fn replay(&self) -> MutexGuard<'_, Replay> {
        self.steps().replay().expect("an activation's steps belong to a run")
    }

    /// Whether the function has come further than in any earlier activation or attempt. Only a step may call this.
    pub(super) fn is_on_new_ground(&self) -> bool {
        self.run.wait.is_none() && self.steps().unreached().is_none_or(|names| names.is_empty())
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
        let json = checked(encoded, &format!("the result of {name:?}"), STEP_RESULT_BYTES_MAX)?;
        self.store.cx.apply()?;
        let record = Record {
            value: value_of(&json),
            ..new_record(name.to_owned(), Operation::Once, self.store.now_ms())
        };
        self.finished.push(record.clone());
        Ok(record)
    }

    /// Runs a built-in `once` that has no result.
    fn effect(&mut self, name: &str, effect: impl FnOnce(&mut Self) -> Handled) {
        let result = self.enter(name, Operation::Once).and_then(|record| {
            if record.is_none() {
                effect(self)?;
                let now_ms = self.store.now_ms();
                self.finished.push(new_record(name.to_owned(), Operation::Once, now_ms));
            }
            Ok(())
        });
        self.try_leave(result);
    }

    pub(super) fn emit(&mut self, name: &str, event: &dyn Outgoing) {
        self.effect(name, |activation| {
            let Cx { emitted, metadata, context, .. } = activation.store.event_cx();
            emitted.push(event, None, metadata, context);
            Ok(())
        });
    }

    /// Answers a received signal's caller, if one still waits.
    pub(super) fn reply(&mut self, receive_name: &str, ticket: Option<&str>, reply: Encoded) {
        self.effect(&format!("{receive_name}/reply"), |Self { run, store, .. }| {
            let tickets = &mut run.signal_tickets;
            if let Some(idx) = tickets.iter().position(|open| Some(open.as_str()) == ticket) {
                let json = checked(reply, "the reply to a signal", REPLY_BYTES_MAX)?;
                store.answer(&tickets.remove(idx), ReplyBody::Json(str::from_utf8(&json)?.into()));
            }
            Ok(())
        });
    }

    /// Fails if the function has arrived at `place` without passing the run's open wait.
    fn check_reached_open_wait(&self, place: &str) -> Handled {
        let Some(open) = &self.run.wait else { return Ok(()) };
        Err(Failure::unstorable(format!(
            "it is waiting at {:?}, but the function reached {place} without that wait; restore the wait, and guard the \
             change with `patched`",
            open.name
        )))
    }
}

/// The JSON of `subject`, unless it cannot be stored.
fn checked(encoded: Encoded, subject: &str, n_bytes_max: usize) -> Handled<Vec<u8>> {
    let json = encoded.map_err(|EncodeError { reason }| {
        Failure::unstorable(format!("{subject} cannot be encoded: {reason}"))
    })?;
    if json.len() > n_bytes_max {
        return Err(Failure::unstorable(format!(
            "{subject} has {} bytes, and the limit is {n_bytes_max}; store it elsewhere, and pass a reference",
            json.len()
        )));
    }
    Ok(json)
}

/// The rule error for a recorded value that a deploy can no longer decode.
pub(crate) fn unfit(name: &str, reason: &str) -> Failure {
    Failure::unstorable(format!(
        "the recorded value of {name:?} does not match its type: {reason}; deploy a type that can read it"
    ))
}
