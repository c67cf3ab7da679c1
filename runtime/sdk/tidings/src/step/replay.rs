//! What a workflow run adds to the steps of its waking event: an older journal, and its own cancellation rules.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use tidings_types::step::Step;
use tidings_types::workflow::{Cancellation, Operation, Wait};
use tidings_workflow::Finished;

use crate::driver::Turn;
use crate::failure::{Failure, Handled, StepFailed};

/// A step of an earlier attempt or activation.
#[derive(Clone)]
pub(crate) struct RecordedStep {
    pub(crate) step: Step,
    /// When its result returns.
    pub(crate) turn: Turn,
}

/// How far a function has come among the steps of its waking event.
#[derive(Default)]
pub(crate) struct Position {
    /// The latest end of the outcomes that it has got, except those of added steps and of values.
    pub(super) passed_ms: u64,
    /// Whether this attempt has finished such a step, so that no earlier attempt has come further.
    pub(super) is_ahead: bool,
    /// When the added steps ran whose outcomes it has got. A replay skips the steps inside them.
    pub(super) added: Vec<Range<u64>>,
}

/// The part of an activation that its steps share with its waits.
#[derive(Default)]
pub(crate) struct Replay {
    /// Replaces the event's prefix in idempotency keys.
    pub(crate) key_prefix: String,
    /// The idempotency keys that a restart has fixed. These steps never count as new.
    pub(crate) step_keys: BTreeMap<String, String>,
    /// Whether the journal comes from the run that this one restarts.
    pub(crate) is_restarted: bool,
    /// The steps that earlier activations finished.
    pub(crate) steps: BTreeMap<String, RecordedStep>,
    /// The names of the journal's steps and `once`s, oldest first.
    pub(crate) effects: Vec<String>,
    /// The names of the journal's patches that answered true.
    pub(crate) patches: Vec<String>,
    /// The kind of each name in the run's journal, and of its open waits.
    pub(crate) kinds: BTreeMap<String, Operation>,
    /// The operations without a record in the journal, in the order in which the function has seen them finish.
    pub(crate) finished: Vec<Finished>,
    /// The wait at which the run is suspended, until the function reaches it or one of its siblings.
    pub(crate) open_wait: Option<Wait>,
    pub(crate) position: Position,
    pub(crate) is_in_once: bool,
    pub(crate) cancellation: Option<Cancellation>,
    /// Whether the function has seen a failure since its last sleep or receive, and so may be compensating.
    pub(crate) is_shielded: bool,
    /// The failures that the function has seen since it last began an operation.
    pub(crate) unhandled: BTreeSet<String>,
}

impl Replay {
    /// Checks that an operation may begin under this name.
    pub(super) fn check(&self, name: &str, kind: Operation) -> Handled {
        if self.is_in_once {
            return Err(Failure::unstorable(format!(
                "the step {name:?} is inside a `once`, which a replay skips; run the step before or after it"
            )));
        }
        match self.kinds.get(name) {
            Some(&recorded) if recorded != kind => Err(changed_kind(name, recorded, kind)),
            _ => Ok(()),
        }
    }

    /// The record of a step that an earlier activation finished.
    pub(super) fn recorded_step(
        &self,
        name: &str,
        is_outermost: bool,
    ) -> Handled<Option<RecordedStep>> {
        let recorded = self.steps.get(name);
        // A replay skips inner steps, so this record belongs to another step with the same name.
        if recorded.is_some() && !is_outermost && self.open_wait.is_none() && !self.is_restarted {
            return Err(repeated_name(name));
        }
        Ok(recorded.cloned())
    }

    /// Whether the next unfinished operation must fail as cancelled.
    pub(crate) fn must_cancel(&self) -> bool {
        self.cancellation == Some(Cancellation::Requested)
            && self.open_wait.is_none()
            && !self.is_shielded
    }

    pub(crate) fn has_raised_cancellation(&self) -> bool {
        self.cancellation == Some(Cancellation::Raised)
    }

    /// Notes that the function is about to see this failure.
    pub(crate) fn note_failure_seen(&mut self, failed: &StepFailed) {
        self.is_shielded = true;
        self.unhandled.insert(failed.name.clone());
        if failed.is_cancelled {
            self.cancellation = Some(Cancellation::Raised);
        }
    }
}

pub(super) fn repeated_name(name: &str) -> Failure {
    Failure::unstorable(format!(
        "the name {name:?} is used twice; give each step and wait its own name, for example with a loop counter"
    ))
}

pub(crate) fn changed_kind(name: &str, recorded: Operation, used: Operation) -> Failure {
    let [recorded, used] = [recorded, used].map(|kind| match kind {
        Operation::Step => "a step",
        Operation::Once => "a `once`",
        Operation::Sleep => "a sleep",
        Operation::Receive => "a receive",
        Operation::Ask => "an ask",
        Operation::Select => "a `select`",
    });
    Failure::diverged(format!(
        "{name:?} was recorded as {recorded}, but is now {used}; give the new operation a new name"
    ))
}
