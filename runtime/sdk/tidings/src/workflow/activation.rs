//! An activation: one call of a workflow's function, from its top to its first unfinished wait.

mod ending;

use std::sync::{Arc, OnceLock};

use tidings_types::limits::STEP_RESULT_BYTES_MAX;
use tidings_types::step::{Step, StepHistory, StepResult};
use tidings_types::workflow::{Operation, Outcome, Record, SIGNALS_MAP, Value};
use tidings_workflow::{Finished, RecordPlace, SignalReply};

use crate::codec::EncodeError;
use crate::cx::Cx;
use crate::driver::Turn;
use crate::failure::{Failure, FailureAction, Handled};
use crate::outgoing::Outgoing;
use crate::step::replay::{RecordedStep, Replay};
use crate::step::run::Encoded;
use crate::workflow::host::Host;
use crate::workflow::waits::Waits;

pub(crate) use ending::Ending;

pub(crate) struct Activation {
    pub(crate) host: Host,
    pub(crate) engine: tidings_workflow::Activation,
    pub(crate) waits: Arc<Waits>,
    pub(super) key: String,
    replies: Vec<SignalReply>,
}

impl Activation {
    pub(crate) fn new(mut host: Host, engine: tidings_workflow::Activation) -> Self {
        let run = engine.run();
        let open = run.awaited().chain(&run.losing_asks);
        let replay = Replay {
            key_prefix: run.key_prefix(),
            step_keys: run.step_keys.clone(),
            // Any other run without a wait has no records.
            is_restarted: run.wait.is_none(),
            kinds: open.map(|wait| (wait.name.clone(), wait.kind)).collect(),
            open_wait: run.wait.clone(),
            cancellation: run.cancellation,
            ..Replay::default()
        };
        let steps = host.cx.new_steps(Some(replay));
        host.cx.steps = OnceLock::from(Arc::clone(&steps));
        Self {
            waits: Arc::new(Waits::new(steps, &engine, host.cx.raw_map(SIGNALS_MAP))),
            key: String::from_utf8_lossy(host.cx.key()).into_owned(),
            host,
            engine,
            replies: Vec::new(),
        }
    }

    /// Reads the run's journal, and returns the function's argument as JSON.
    pub(crate) async fn load(&mut self) -> Handled<String> {
        let all =
            self.engine.records(self.host.context(), RecordPlace::default(), usize::MAX).await;
        for (idx, record) in
            all.map_err(|error| self.host.fail(error))?.items.into_iter().enumerate()
        {
            self.add_record(record, Turn::Journal(idx));
        }
        let input = self.engine.input(self.host.context()).await;
        input.map_err(|error| self.host.fail(error))
    }

    fn add_record(&self, record: Record, turn: Turn) {
        let name = record.name.clone();
        let mut replay = self.waits.replay();
        replay.kinds.insert(name.clone(), record.kind);
        if matches!(record.kind, Operation::Step | Operation::Once) {
            replay.effects.push(name.clone());
        }
        if record.kind != Operation::Step {
            drop(replay);
            return self.waits.add_record(record);
        }
        let step = step_of_record(record);
        if step.is_patch() {
            replay.patches.push(name.clone());
        }
        replay.steps.insert(name, RecordedStep { step, turn });
    }

    /// Begins a `once`, and returns its record if an earlier activation has finished it.
    fn enter(&self, name: &str) -> Handled<Option<Record>> {
        self.waits.enter(name)?;
        self.waits.steps.use_name(name, Operation::Once)?;
        Ok(self.waits.record(name))
    }

    /// Checks that a `once` without a record may run, and lets its events' IDs derive from its name.
    fn begin_effect(&mut self, name: &str) -> Handled {
        self.waits.steps.check_past_open_wait(name, "or guard the change with `patched`")?;
        let id_prefix = self.engine.run().id_prefix();
        self.host.event_cx().emitted.enter_operation(&id_prefix, name);
        Ok(())
    }

    /// Without a record, the caller runs the code and then calls [`finish_once`](Self::finish_once).
    pub(super) fn enter_once(&mut self, name: &str) -> Handled<Option<Record>> {
        let record = self.enter(name)?;
        if record.is_none() {
            self.begin_effect(name)?;
            self.waits.replay().is_in_once = true;
        }
        Ok(record)
    }

    pub(super) fn finish_once(
        &mut self,
        name: &str,
        returned: Handled<Encoded>,
    ) -> Handled<Record> {
        self.waits.replay().is_in_once = false;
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
        self.waits
            .replay()
            .finished
            .push(Finished::Once { name: name.to_owned(), json: json.clone() });
        Ok(Record {
            value: Value::of_json(json),
            ..Record::new(name.to_owned(), Operation::Once, 0)
        })
    }

    /// Runs a built-in `once` that has no result.
    fn effect(&mut self, name: &str, effect: impl FnOnce(&mut Self) -> Handled) {
        let result = self.enter(name).and_then(|record| {
            if record.is_none() {
                effect(self)?;
                self.waits
                    .replay()
                    .finished
                    .push(Finished::Once { name: name.to_owned(), json: "null".to_owned() });
            }
            Ok(())
        });
        self.waits.try_leave(result);
    }

    pub(super) fn emit(&mut self, name: &str, event: &dyn Outgoing) {
        self.effect(name, |activation| {
            activation.begin_effect(name)?;
            let Cx { emitted, metadata, context, .. } = activation.host.event_cx();
            emitted.push(event, None, metadata, context);
            Ok(())
        });
    }

    /// Answers a received signal's caller, if one still waits. That is harmless wherever a deploy adds it.
    pub(super) fn reply(&mut self, receive_name: &str, ticket: Option<&str>, reply: Encoded) {
        self.effect(&format!("{receive_name}/reply"), |activation| {
            if let Some(ticket) = ticket {
                let json = checked(reply, "the reply to a signal")?;
                activation.replies.push(SignalReply { ticket: ticket.to_owned(), json });
            }
            Ok(())
        });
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
