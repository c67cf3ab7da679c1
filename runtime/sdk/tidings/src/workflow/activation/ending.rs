//! The end of an activation: what the function's result means for its run, as a turn for the engine.

use std::convert::Infallible;
use std::mem;

use tidings_types::workflow::{Cancellation, Operation};
use tidings_workflow::{NewWait, Turn};

use super::{Activation, checked};
use crate::failure::{Failure, FailureAction, Handled};
use crate::outgoing::Outgoing;
use crate::step::replay::changed_kind;
use crate::step::run::Encoded;
use crate::workflow::waits::Suspension;

/// How an activation that is acked leaves its run.
pub(crate) enum Ending {
    Waiting(Vec<NewWait>),
    /// The next generation's input.
    Continued(String),
    Completed(String),
    Failed(Failure),
    Cancelled,
}

impl Activation {
    pub(crate) fn continue_as_new(&mut self, event: &dyn Outgoing) -> Handled<Infallible> {
        self.waits.check_running()?;
        self.waits.check_reached_open_wait("`continue_as_new`")?;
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
        Err(self
            .waits
            .suspend(Suspension::Continued(checked(encoded, "the input of `continue_as_new`")?)))
    }

    /// The newest version of the run's start type.
    pub(crate) fn start_type(&self) -> &str {
        let workflow = &self.engine.run().workflow;
        let spec = self.host.specs.iter().find(|spec| spec.starts_with(workflow));
        spec.expect("only a run with a workflow is activated").start_type()
    }

    /// Decides how the activation ends. An error fails the attempt, and nothing is committed.
    pub(crate) fn conclude(&mut self, returned: Handled<Encoded>) -> Handled<Ending> {
        match self.waits.take_suspension() {
            Some(Suspension::Waiting(branches)) => return Ok(Ending::Waiting(branches)),
            Some(Suspension::Continued(input)) => return Ok(Ending::Continued(input)),
            None => {}
        }
        let ending = match self.waits.check_running().and(returned) {
            Ok(encoded) => Ending::Completed(checked(encoded, "the result")?),
            Err(failure) => self.ending_after(failure)?,
        };
        if !matches!(ending, Ending::Cancelled) {
            self.waits.check_reached_open_wait("its end")?;
        }
        Ok(ending)
    }

    fn ending_after(&self, failure: Failure) -> Handled<Ending> {
        let replay = self.waits.replay();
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
        let earlier = self.waits.steps.recorded(self.host.cx.delivery.has_steps()).await?;
        if !matches!(ending, Ending::Cancelled) {
            self.waits.steps.check_patches(earlier)?;
        }
        let earlier: Vec<_> = earlier.iter().flat_map(|it| it.steps()).cloned().collect();
        let finished = mem::take(&mut self.waits.replay().finished);
        let waiting =
            if let Ending::Waiting(branches) = &ending { branches.as_slice() } else { &[] };
        let kinds = finished.iter().map(|operation| (operation.name(), operation.kind()));
        for (name, kind) in kinds.chain(waiting.iter().map(|wait| (wait.name.as_str(), wait.kind)))
        {
            if kind != Operation::Step
                && earlier.iter().any(|it| it.name == name && it.result.is_finished())
            {
                return Err(changed_kind(name, Operation::Step, kind));
            }
        }
        self.host.steps = Some(earlier);
        let has_raised_cancellation = self.waits.replay().has_raised_cancellation();
        let ending = match ending {
            Ending::Waiting(wait) => tidings_workflow::Ending::Waiting(wait),
            Ending::Continued(input) => tidings_workflow::Ending::Continued(input),
            Ending::Completed(result) => tidings_workflow::Ending::Completed(result),
            Ending::Failed(failure) => tidings_workflow::Ending::Failed(failure.to_string()),
            Ending::Cancelled => tidings_workflow::Ending::Cancelled(None),
        };
        Ok(Turn {
            finished,
            steps: self.waits.steps.finished(),
            replies: mem::take(&mut self.replies),
            has_raised_cancellation,
            ending,
        })
    }
}
