//! The origin of a failure: its error with the causes, and the place at which the handler has met it.

use std::backtrace::Backtrace;
use std::error::Error;
use std::iter::successors;
use std::panic::Location;
use std::sync::Arc;

use tidings_actors::delivery::handler_panic::handler_frames;
use tidings_types::stack_trace::StackTrace;

/// The heading of the backtrace in the debug text of an `anyhow::Error`.
const OWN_BACKTRACE: &str = "Stack backtrace:";

/// The recorded failure of a [step](crate::step), which the first attempt and all later attempts get alike. See
/// [`Failure::step_failed`](super::Failure::step_failed).
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the step {name:?} failed: {text}")]
#[non_exhaustive]
pub struct StepFailed {
    /// The name of the step.
    pub name: String,
    /// The error text of its last call.
    pub text: String,
    /// Whether a call timed out or was interrupted. It may then have taken effect, so compensate this step too.
    pub is_outcome_unknown: bool,
    /// Whether it failed because its event was cancelled.
    pub is_cancelled: bool,
}

/// The facts from which a stack trace is written. Most failures are retried, and never need that text.
#[derive(Clone, Debug)]
pub(super) struct Origin {
    /// `None` if the error cannot be sent to another thread.
    pub(super) error: Option<Arc<dyn Error + Send + Sync>>,
    pub(super) step_failed: Option<StepFailed>,
    place: &'static Location<'static>,
    /// The steps that the failure has ended, the innermost first.
    steps: Vec<StepFrame>,
    /// It has frames only if `RUST_BACKTRACE` or `RUST_LIB_BACKTRACE` asks for them, as for other errors in Rust.
    backtrace: Arc<Backtrace>,
}

#[derive(Clone, Debug)]
struct StepFrame {
    name: String,
    place: &'static Location<'static>,
}

impl Origin {
    #[track_caller]
    pub(super) fn here() -> Self {
        let backtrace = Arc::new(Backtrace::capture());
        Self {
            error: None,
            step_failed: None,
            place: Location::caller(),
            steps: Vec::new(),
            backtrace,
        }
    }

    pub(super) fn add_step(&mut self, name: &str, place: &'static Location<'static>) {
        self.steps.push(StepFrame { name: name.to_owned(), place });
    }

    /// The trace of a failure with this message; `None` if it would say no more than the message.
    pub(super) fn trace(&self, message: &str) -> Option<StackTrace> {
        let error = self.error.as_deref().map(|error| error as &dyn Error);
        let mut lines = vec![error.map_or_else(|| message.to_owned(), ToString::to_string)];
        let causes = successors(error.and_then(Error::source), |&cause| cause.source());
        lines.extend(causes.map(|cause| format!("caused by: {cause}")));
        if is_in_program(self.place) {
            lines.push(format!("at {}", self.place));
        }
        lines.extend(
            self.steps.iter().map(|it| format!("in the step {:?} at {}", it.name, it.place)),
        );

        // The error's own backtrace begins where it arose, and ours only where it was converted.
        let details = error.map(|error| format!("{error:?}")).unwrap_or_default();
        let frames = match details.split_once(OWN_BACKTRACE) {
            Some((_, frames)) => format!("\nstack backtrace:{frames}"),
            None => handler_frames(&self.backtrace),
        };
        let trace = lines.join("\n") + &frames;
        (trace != message).then(|| trace.into())
    }
}

/// Whether a place is neither in this crate nor in the standard library, where `map_err` converts errors.
fn is_in_program(place: &Location<'_>) -> bool {
    let own_folder = file!().trim_end_matches("failure/origin.rs");
    !place.file().starts_with(own_folder) && !place.file().contains("library/core/src/")
}
