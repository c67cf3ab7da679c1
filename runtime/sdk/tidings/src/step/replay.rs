//! What a workflow run adds to the steps of its waking event: an older journal, and its own cancellation rules.

use std::collections::{BTreeMap, BTreeSet};

use tidings_types::step::Step;
use tidings_types::workflow::{Cancellation, Operation};

use crate::failure::{Failure, Handled, StepFailed};

/// The part of an activation that its steps share with its waits.
#[derive(Default)]
pub(crate) struct Replay {
    /// Replaces the event's prefix in idempotency keys.
    pub(crate) key_prefix: String,
    /// The steps that earlier activations finished.
    pub(crate) steps: BTreeMap<String, Step>,
    /// The kind of each name in the run's journal, and of its open wait.
    pub(crate) kinds: BTreeMap<String, Operation>,
    /// The steps that this attempt has finished.
    pub(crate) finished: Vec<Step>,
    /// Whether the function has yet to reach the wait at which the run is suspended.
    pub(crate) is_before_open_wait: bool,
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
    pub(super) fn recorded_step(&self, name: &str, is_outermost: bool) -> Handled<Option<Step>> {
        let recorded = self.steps.get(name);
        // A replay skips inner steps, so this record belongs to another step with the same name.
        if recorded.is_some() && !is_outermost && !self.is_before_open_wait {
            return Err(repeated_name(name));
        }
        Ok(recorded.cloned())
    }

    /// Whether the next unfinished operation must fail as cancelled.
    pub(crate) fn must_cancel(&self) -> bool {
        self.cancellation == Some(Cancellation::Requested)
            && !self.is_before_open_wait
            && !self.is_shielded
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
    });
    Failure::unstorable(format!(
        "{name:?} was recorded as {recorded}, but is now {used}; give the new operation a new name"
    ))
}
