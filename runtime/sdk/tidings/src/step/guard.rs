//! Keeps a deploy from repeating a run's effect: nothing new happens while something recorded is unreached.

use std::time::Duration;

use tidings_types::step::{Step, StepResult};
use tokio::time::timeout;

use crate::failure::{Failure, FailureAction, Handled};
use crate::step::call::{CallSteps, EarlierSteps};

/// How long a new step waits for another branch of the function to reach the event's recorded steps.
const GRACE: Duration = Duration::from_secs(3);

impl CallSteps {
    /// Fails if the function has come to a new step or `once` before the wait at which its run has stopped.
    pub(crate) fn check_past_open_wait(&self, name: &str, remedies: &str) -> Handled {
        let Some(replay) = self.replay() else { return Ok(()) };
        let Some(wait) = &replay.open_wait else { return Ok(()) };
        let unreached = replay.effects.iter().rev().take_while(|name| !self.has_reached(name));
        let missed = match unreached.last() {
            Some(patch) if replay.patches.contains(patch) => return Err(missing_patch(patch)),
            Some(effect) => format!("the recorded {effect:?}"),
            None => format!("the wait {:?}", wait.name),
        };
        Err(repeat(name, &missed, remedies))
    }

    /// Fails unless a step without a record may make its call. It was called once the results up to `passed_ms` had
    /// returned.
    pub(super) async fn check_new_step(
        &self,
        name: &str,
        earlier: &EarlierSteps,
        passed_ms: u64,
    ) -> Handled {
        const REMEDIES: &str = "guard the change with `patched`, or mark the new step as `added` if it repeats no effect";
        self.check_past_open_wait(name, REMEDIES)?;
        let check = || {
            self.check_patches(Some(earlier))?;
            let unreached = self.first_unreached(earlier, passed_ms, may_have_taken_effect);
            unreached.map_or(Ok(()), |step| {
                Err(repeat(name, &format!("the recorded {step:?}"), REMEDIES))
            })
        };
        // While one step is in doubt, no later one may act on what its absence has changed.
        let _turn = self.guard.lock().await;
        let reached = async {
            loop {
                let named = self.named.notified();
                if check().is_ok() {
                    return;
                }
                named.await;
            }
        };
        let suspension = || self.active.suspension();
        if let Some(diverged) = suspension().filter(|it| it.action() == FailureAction::Diverged) {
            return Err(diverged);
        }
        if timeout(GRACE, reached).await.is_ok() {
            return Ok(());
        }
        // A sibling that waits for its retry may be about to reach them.
        let Some(reason) = suspension().or_else(|| check().err()) else { return Ok(()) };
        // The next step in line must find the reason.
        self.active.suspend(reason.copy_for_event());
        Err(reason)
    }

    /// Records a new step that a failing attempt keeps from starting, if it fits. A retry never reaches the steps inside
    /// a finished sibling, and would take this one for their replacement.
    pub(super) async fn hold_back(&self, step: Step, earlier: &EarlierSteps, passed_ms: u64) {
        let fits = self.replay().is_some_and(|replay| replay.open_wait.is_none())
            && self.check_patches(Some(earlier)).is_ok()
            && self.first_unreached(earlier, passed_ms, may_have_taken_effect).is_none();
        if fits && earlier.get(&step.name).is_none() {
            let result = StepResult::Retrying("the attempt ended before it".to_owned());
            // The attempt is failing anyway.
            _ = self.record(Step { result, ..step }, 0).await;
        }
    }

    /// Fails if the run has taken a patch's new branch, and this function has not asked about that patch.
    pub(crate) fn check_patches(&self, earlier: Option<&EarlierSteps>) -> Handled {
        let Some(replay) = self.replay().filter(|it| !it.has_raised_cancellation()) else {
            return Ok(());
        };
        let rows = earlier.into_iter().flat_map(|it| &it.patches);
        let unreached = replay.patches.iter().chain(rows).find(|name| !self.has_reached(name));
        unreached.map_or(Ok(()), |patch| Err(missing_patch(patch)))
    }

    /// Whether the function has reached all that its run has recorded.
    pub(super) fn has_caught_up(&self, earlier: &EarlierSteps, passed_ms: u64) -> bool {
        self.replay().is_some_and(|replay| replay.open_wait.is_none())
            && self.first_unreached(earlier, passed_ms, |_| true).is_none()
    }

    /// A step that started before a returned result had ended was removed, or has lost a race.
    fn first_unreached(
        &self,
        earlier: &EarlierSteps,
        passed_ms: u64,
        counts: fn(&Step) -> bool,
    ) -> Option<String> {
        let replay = self.replay().filter(|it| !it.has_raised_cancellation())?;
        let kept = replay.is_restarted.then(|| replay.steps.values()).into_iter().flatten();
        let steps = kept.chain(earlier.by_name.values()).map(|recorded| &recorded.step);
        let is_exempt = |step: &Step| {
            step.started_ms < passed_ms
                || replay.position.added.iter().any(|it| it.contains(&step.started_ms))
        };
        let unreached =
            steps.filter(|it| !is_exempt(it) && counts(it) && !self.has_reached(&it.name));
        unreached.min_by_key(|step| step.started_ms).map(|step| step.name.clone())
    }
}

fn may_have_taken_effect(step: &Step) -> bool {
    matches!(step.result, StepResult::Value(_) | StepResult::Running { .. })
        || step.history.is_outcome_unknown
}

fn missing_patch(patch: &str) -> Failure {
    Failure::diverged(format!(
        "it has taken the new branch of the patch {patch:?}, which this code has not reached; deploy code that calls \
         `patched` or `deprecate_patch` with that name"
    ))
}

fn repeat(name: &str, missed: &str, remedies: &str) -> Failure {
    Failure::diverged(format!(
        "the new {name:?} would run, but the function has not reached {missed}; restore that, {remedies}"
    ))
}
