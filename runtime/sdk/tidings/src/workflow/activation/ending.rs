//! The end of an activation: what the function's result means for its run, and what the ack stores.

use std::convert::Infallible;
use std::mem;

use serde_json::value::RawValue;
use tidings_types::layout::acks::cut_message;
use tidings_types::limits::{REPLY_BYTES_MAX, TRANSACTION_BYTES_MAX};
use tidings_types::workflow::{
    Cancellation, Expiry, Operation, Outcome, Record, RunState, Value, WAKE_TIMER,
};

use super::{Activation, Ending, checked};
use crate::failure::{Failure, FailureAction, Handled};
use crate::outgoing::Outgoing;
use crate::step::replay::changed_kind;
use crate::step::run::Encoded;
use crate::workflow::journal::{new_record, record_of_step};
use crate::workflow::routing::Trigger;
use crate::workflow::store::CANCELLED;

impl Activation {
    pub(crate) fn continue_as_new(&mut self, event: &dyn Outgoing) -> Handled<Infallible> {
        self.check_running()?;
        self.check_reached_open_wait("`continue_as_new`")?;
        // Otherwise a loop that swallows its cancellation would run forever.
        if self.replay().cancellation == Some(Cancellation::Raised) {
            return Err(self.suspend(Ending::Cancelled));
        }
        let start = self.store.spec_of(&self.run)?.start;
        let mut key = String::new();
        event.write_key(&mut key);
        if event.event_type().name != start.name || key != self.key {
            return Err(Failure::unstorable(format!(
                "`continue_as_new` needs a {} event with the run's own key; emit an event to start another run",
                start.name
            )));
        }
        let mut json = Vec::new();
        let written = event.write_payload(&mut json);
        let encoded =
            written.and_then(|()| event.round_trip(&json, &mut Vec::new())).map(|()| json);
        let json = checked(encoded, "the input of `continue_as_new`", TRANSACTION_BYTES_MAX)?;
        // The run may have started with an earlier version of the type.
        self.run.workflow = start.name.to_owned();
        self.run.topic = start.topic.to_owned();
        Err(self.suspend(Ending::Continued(String::from_utf8(json)?)))
    }

    /// Decides how the activation ends. An error fails the attempt, and nothing is committed.
    pub(crate) fn conclude(&mut self, returned: Handled<Encoded>) -> Handled<Ending> {
        if let Some(ending) = self.suspended.take() {
            return Ok(ending);
        }
        let ending = match self.check_running().and(returned) {
            Ok(encoded) => Ending::Completed(checked(encoded, "the result", REPLY_BYTES_MAX)?),
            Err(failure) => self.ending_after(failure)?,
        };
        self.check_reached_open_wait("its end")?;
        Ok(ending)
    }

    fn ending_after(&self, failure: Failure) -> Handled<Ending> {
        let replay = self.replay();
        let is_unhandled = match failure.action() {
            FailureAction::Fatal | FailureAction::Skip => false,
            FailureAction::StepFailed => failure
                .step_failed()
                .is_some_and(|it| !it.is_cancelled && replay.unhandled.contains(&it.name)),
            _ => return Err(failure),
        };
        // A failed compensation must not look like a clean cancellation.
        let is_other_failure = failure.step_failed().is_some_and(|it| !it.is_cancelled);
        match replay.cancellation {
            Some(Cancellation::Requested) if is_unhandled => Ok(Ending::Cancelled),
            _ if is_unhandled => Err(failure),
            Some(Cancellation::Raised) if !is_other_failure => Ok(Ending::Cancelled),
            _ => Ok(Ending::Failed(failure)),
        }
    }

    /// Writes the run and its journal for the ack.
    pub(crate) async fn save(&mut self, ending: &Ending) -> Handled {
        let cancellation = self.replay().cancellation;
        self.run.cancellation = cancellation;
        if let Ending::Continued(input) = ending {
            self.begin_generation(input.clone()).await?;
        } else {
            let records = self.new_records().await?;
            self.journal.append(&mut self.run, records).await?;
            // A run that has outgrown its journal can still end.
            if matches!(ending, Ending::Waiting) {
                self.journal.check_limits()?;
            }
            self.store.chunks = self.journal.take_chunks();
        }
        let Self { store, run, trigger, .. } = self;
        match ending {
            Ending::Waiting | Ending::Continued(_) => {
                store.save(run);
                if let Trigger::Signal(signal) = trigger {
                    store.buffer(signal, Some(run)).await?;
                }
                return Ok(());
            }
            Ending::Completed(json) => {
                run.state = RunState::Completed;
                run.result = serde_json::from_slice::<Option<Box<RawValue>>>(json)?;
            }
            Ending::Failed(failure) => {
                run.state = RunState::Failed;
                run.error = Some(cut_message(&failure.to_string()).to_owned());
            }
            Ending::Cancelled | Ending::Terminated => {
                run.state = RunState::Cancelled;
                run.error = Some(CANCELLED.to_owned());
            }
        }
        if let Trigger::Signal(signal) = trigger {
            store.fail_unreceived(signal);
        }
        store.finish_open(run).await
    }

    async fn begin_generation(&mut self, input: String) -> Handled {
        let Self { store, run, .. } = self;
        let now_ms = store.now_ms();
        if run.has_journal {
            store.add_expiry(run, Expiry::Journal, now_ms).await?;
        }
        run.generation += 1;
        run.has_journal = false;
        run.tail.clear();
        run.input = Value::Json(input);
        store.set_timer(WAKE_TIMER, Some(now_ms));
        store.save_unstarted(run).await
    }

    /// Ends the run without calling its function. The timeline keeps the wait at which it stopped.
    pub(crate) fn terminate(&mut self) -> Ending {
        if let Some(wait) = self.run.wait.take() {
            self.finished.push(Record {
                outcome: Outcome::Cancelled,
                duration_ms: self.store.now_ms().saturating_sub(wait.started_ms),
                ..new_record(wait.name, wait.kind, wait.started_ms)
            });
        }
        Ending::Terminated
    }

    /// All that this event has finished, in the function's order. That includes steps which only an earlier attempt
    /// reached, so that a rollback does not repeat them.
    async fn new_records(&mut self) -> Handled<Vec<Record>> {
        let mut steps = self.steps().finished(self.store.cx.delivery.has_steps()).await?;
        steps.retain(|name, _| !self.replay().kinds.contains_key(name));
        let mut records = mem::take(&mut self.finished);
        let open = self.run.wait.iter().map(|wait| (&wait.name, wait.kind));
        for (name, kind) in records.iter().map(|record| (&record.name, record.kind)).chain(open) {
            if steps.contains_key(name) {
                return Err(changed_kind(name, Operation::Step, kind));
            }
        }
        records.extend(steps.into_values().map(record_of_step));
        records.sort_by_cached_key(|it| (self.steps().position(&it.name), it.started_ms));
        Ok(records)
    }
}
