//! The end of an activation: what the function's result means for its run, as a turn for the engine.

use std::convert::Infallible;
use std::mem;

use tidings_types::workflow::{Cancellation, Operation};
use tidings_workflow::{Finished, Turn};

use super::{Activation, Ending, checked};
use crate::failure::{Failure, FailureAction, Handled};
use crate::outgoing::Outgoing;
use crate::step::replay::changed_kind;
use crate::step::run::Encoded;

impl Activation {
    pub(crate) fn continue_as_new(&mut self, event: &dyn Outgoing) -> Handled<Infallible> {
        self.check_running()?;
        self.check_reached_open_wait("`continue_as_new`")?;
        let start_type = self.start_type();
        let mut key = String::new();
        event.write_key(&mut key);
        if event.event_type().name != start_type || key != self.key {
            return Err(Failure::unstorable(format!(
                "`continue_as_new` needs a {start_type} event with the run's own key; emit an event to start another run"
            )));
        }
        let mut json = Vec::new();
        let written = event.write_payload(&mut json);
        let encoded =
            written.and_then(|()| event.round_trip(&json, &mut Vec::new())).map(|()| json);
        Err(self.suspend(Ending::Continued(checked(encoded, "the input of `continue_as_new`")?)))
    }

    /// The newest version of the run's start type.
    pub(crate) fn start_type(&self) -> &str {
        let workflow = &self.engine.run().workflow;
        let spec = self.host.specs.iter().find(|spec| spec.starts_with(workflow));
        spec.expect("only a run with a workflow is activated").start_type()
    }

    /// Decides how the activation ends. An error fails the attempt, and nothing is committed.
    pub(crate) fn conclude(&mut self, returned: Handled<Encoded>) -> Handled<Ending> {
        if let Some(ending) = self.suspended.take() {
            return Ok(ending);
        }
        let ending = match self.check_running().and(returned) {
            Ok(encoded) => Ending::Completed(checked(encoded, "the result")?),
            Err(failure) => self.ending_after(failure)?,
        };
        if !matches!(ending, Ending::Cancelled) {
            self.check_reached_open_wait("its end")?;
        }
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

    /// The turn that ends like this.
    pub(crate) async fn turn(&mut self, ending: Ending) -> Handled<Turn> {
        let mut steps = self.steps().finished(self.host.cx.delivery.has_steps()).await?;
        steps.retain(|name, _| !self.replay().kinds.contains_key(name));
        let mut finished = mem::take(&mut self.finished);
        let waiting = if let Ending::Waiting(wait) = &ending { Some(wait) } else { None };
        let others = finished.iter().map(|operation| (operation.name(), operation.kind()));
        for (name, kind) in others.chain(waiting.map(|wait| (wait.name.as_str(), wait.kind))) {
            if steps.contains_key(name) {
                return Err(changed_kind(name, Operation::Step, kind));
            }
        }
        let mut steps: Vec<_> = steps.into_values().collect();
        steps.sort_by_key(|step| step.started_ms);
        finished.extend(steps.iter().map(|step| Finished::Step { name: step.name.clone() }));
        finished.sort_by_cached_key(|operation| self.steps().position(operation.name()));
        self.host.steps = Some(steps);
        let has_raised_cancellation = self.replay().cancellation == Some(Cancellation::Raised);
        let ending = match ending {
            Ending::Waiting(wait) => tidings_workflow::Ending::Waiting(wait),
            Ending::Continued(input) => tidings_workflow::Ending::Continued(input),
            Ending::Completed(result) => tidings_workflow::Ending::Completed(result),
            Ending::Failed(failure) => tidings_workflow::Ending::Failed(failure.to_string()),
            Ending::Cancelled => tidings_workflow::Ending::Cancelled(None),
        };
        Ok(Turn {
            finished,
            replies: mem::take(&mut self.replies),
            has_raised_cancellation,
            ending,
        })
    }
}
