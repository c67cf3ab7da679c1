//! The steps of a group's unsettled events, and the memory that they may take.
//!
//! A refused record wastes a call that has happened, so the limits are staggered. Of the memory that other groups leave:
//!
//! - Events open their first step only within a quarter, the *quota*.
//! - Events that have begun go on within three quarters, the *burst allowance*. A further attempt opens its steps only while
//!   the burst allowance has capacity for a step of any size.
//! - The event with the largest steps may take the rest. So one event can always end, and make room for the next one.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tidings_types::limits::{
    ALL_STEPS_BYTES_MAX, STEP_NAME_BYTES_MAX, STEP_OVERHEAD_BYTES, STEP_RESULT_BYTES_MAX,
};
use tidings_types::offset::TopicOffset;
use tidings_types::step::{Step, StepResult, steps_bytes};

use crate::state::groups::quota::Quota;

/// The memory of the largest step.
const STEP_BYTES_MAX: usize = STEP_OVERHEAD_BYTES + STEP_NAME_BYTES_MAX + STEP_RESULT_BYTES_MAX;

/// The steps of one group. The steps of each event are shared between clones until they change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "StoredTable")]
pub(crate) struct StepTable {
    events: BTreeMap<TopicOffset, Arc<EventSteps>>,
    /// The memory of all steps.
    n_bytes: usize,
    /// The events in the order of the memory of their steps.
    #[serde(skip)]
    by_size: BTreeSet<(usize, TopicOffset)>,
}

/// The fields of a [`StepTable`] that a checkpoint has.
#[derive(Deserialize)]
#[serde(rename = "StepTable")]
struct StoredTable {
    events: BTreeMap<TopicOffset, Arc<EventSteps>>,
    n_bytes: usize,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct EventSteps {
    key_hash: u64,
    /// At least one step, oldest first.
    steps: Vec<Step>,
    cancelling: Option<Cancelling>,
}

/// The stage of a cancelled event that stays unsettled, so that its handler can compensate for its steps.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Cancelling {
    /// An attempt from before the cancellation may still run.
    Unseen,
    /// Every attempt learns of it when it opens its steps.
    Seen,
}

impl From<StoredTable> for StepTable {
    fn from(StoredTable { events, n_bytes }: StoredTable) -> Self {
        let by_size = events.iter().map(|(&event, it)| (steps_bytes(&it.steps), event)).collect();
        Self { events, n_bytes, by_size }
    }
}

impl StepTable {
    pub(crate) fn n_events(&self) -> usize {
        self.events.len()
    }

    pub(crate) const fn n_bytes(&self) -> usize {
        self.n_bytes
    }

    /// The steps of an event, oldest first.
    pub(crate) fn of(&self, event: TopicOffset) -> &[Step] {
        self.events.get(&event).map(|found| found.steps.as_slice()).unwrap_or_default()
    }

    pub(crate) fn cancelling(&self, event: TopicOffset) -> Option<Cancelling> {
        self.events.get(&event)?.cancelling
    }

    pub(crate) fn is_cancelling(&self, event: TopicOffset) -> bool {
        self.cancelling(event).is_some()
    }

    /// Whether a cancelling event's handler has seen the cancellation or a failure, and no compensation step has failed
    /// or been left running. Any other fatal error needs an operator, so it must become a dead letter.
    pub(crate) fn has_compensated(&self, event: TopicOffset) -> bool {
        if !self.is_cancelling(event) {
            return false;
        }
        let mut has_seen_failure = false;
        for step in self.of(event) {
            match step.result {
                StepResult::Failed(_) if !step.history.is_handled => return false,
                StepResult::Running { is_after_failure: true } => return false,
                StepResult::Failed(_) | StepResult::Cancelled => has_seen_failure = true,
                StepResult::Value(_) | StepResult::Running { .. } | StepResult::Retrying(_) => {}
            }
        }
        has_seen_failure
    }

    /// Marks an event as cancelling for as long as it has steps.
    pub(crate) fn set_cancelling(&mut self, event: TopicOffset, stage: Cancelling) {
        if let Some(found) = self.events.get_mut(&event) {
            Arc::make_mut(found).cancelling = Some(stage);
        }
    }

    /// Notes that no attempt from before the cancellation runs any more. Returns whether that is news.
    pub(crate) fn note_cancellation_seen(&mut self, event: TopicOffset) -> bool {
        let was_unseen = self.cancelling(event) == Some(Cancelling::Unseen);
        if was_unseen {
            self.set_cancelling(event, Cancelling::Seen);
        }
        was_unseen
    }

    /// The events with steps, each with the hash of its key.
    pub(crate) fn events(&self) -> impl Iterator<Item = (TopicOffset, u64)> {
        self.events.iter().map(|(&event, found)| (event, found.key_hash))
    }

    /// The events with steps in this range, which may be empty.
    pub(crate) fn events_in(&self, events: Range<TopicOffset>) -> Vec<TopicOffset> {
        let from_start = self.events.range(events.start..).map(|(&event, _)| event);
        from_start.take_while(|event| *event < events.end).collect()
    }

    /// The memory within which further events may open their steps.
    pub(crate) const fn quota_bytes(&self, quota: &Quota) -> usize {
        (ALL_STEPS_BYTES_MAX - (quota.step_bytes() - self.n_bytes)) / 4
    }

    /// The part of the quota that is not used.
    pub(crate) const fn free_bytes(&self, quota: &Quota) -> usize {
        self.quota_bytes(quota).saturating_sub(self.n_bytes)
    }

    /// Whether an attempt of an event may open its steps, and so make a call.
    pub(crate) fn may_open(&self, event: TopicOffset, quota: &Quota) -> bool {
        if self.events.contains_key(&event) {
            self.fits_burst_allowance(STEP_BYTES_MAX, quota) || self.is_largest(event)
        } else {
            self.free_bytes(quota) > 0
        }
    }

    /// Whether an event may record a further step of this size.
    pub(crate) fn has_capacity(&self, event: TopicOffset, n_bytes: usize, quota: &Quota) -> bool {
        self.fits_burst_allowance(n_bytes, quota)
            || (quota.step_bytes() + n_bytes <= ALL_STEPS_BYTES_MAX && self.is_largest(event))
    }

    const fn fits_burst_allowance(&self, n_bytes: usize, quota: &Quota) -> bool {
        self.n_bytes + n_bytes <= 3 * self.quota_bytes(quota)
    }

    /// Whether the steps of no other event take more memory.
    fn is_largest(&self, event: TopicOffset) -> bool {
        self.by_size.last().is_none_or(|&(n_bytes, _)| n_bytes <= steps_bytes(self.of(event)))
    }

    /// Adds a step, or replaces the record with its name.
    ///
    /// # Panics
    /// If the memory of all groups has no capacity for it.
    pub(crate) fn add(&mut self, event: TopicOffset, key_hash: u64, step: Step, quota: &mut Quota) {
        let cancelling = self.cancelling(event);
        let mut steps = self.take(event, quota);
        match steps.iter_mut().find(|earlier| earlier.name == step.name) {
            Some(earlier) => *earlier = step,
            None => steps.push(step),
        }
        let n_bytes = steps_bytes(&steps);
        assert!(quota.reserve_steps(n_bytes), "checked by the caller");
        self.n_bytes += n_bytes;
        self.by_size.insert((n_bytes, event));
        self.events.insert(event, Arc::new(EventSteps { key_hash, steps, cancelling }));
    }

    /// Makes an event's failures permanent, because a compensation may be starting.
    pub(crate) fn mark_failures_handled(&mut self, event: TopicOffset) {
        for step in self.of_mut(event) {
            if matches!(step.result, StepResult::Failed(_) | StepResult::Cancelled) {
                step.history.is_handled = true;
            }
        }
    }

    /// Applies [`Step::redrive`] to an event's steps. No attempt may be running.
    pub(crate) fn redrive(&mut self, event: TopicOffset) {
        for step in self.of_mut(event) {
            step.redrive();
        }
    }

    /// Lets an event's steps be called again without waiting for their backoff.
    pub(crate) fn skip_backoff(&mut self, event: TopicOffset) {
        for step in self.of_mut(event) {
            step.history.retry_at_ms = None;
        }
    }

    /// An event's steps, for changes that keep their size.
    fn of_mut(&mut self, event: TopicOffset) -> &mut [Step] {
        match self.events.get_mut(&event) {
            Some(found) => &mut Arc::make_mut(found).steps,
            None => &mut [],
        }
    }

    /// Removes the steps of an event, and returns them.
    pub(crate) fn take(&mut self, event: TopicOffset, quota: &mut Quota) -> Vec<Step> {
        let Some(found) = self.events.remove(&event) else { return Vec::new() };
        let steps = Arc::unwrap_or_clone(found).steps;
        let n_bytes = steps_bytes(&steps);
        self.n_bytes -= n_bytes;
        self.by_size.remove(&(n_bytes, event));
        quota.release_steps(n_bytes);
        steps
    }

    /// Validates a decoded table, and reserves its memory.
    pub(crate) fn is_sound(&self, quota: &mut Quota) -> bool {
        let n_bytes: usize = self.events.values().map(|found| steps_bytes(&found.steps)).sum();
        self.events.values().all(|found| !found.steps.is_empty())
            && self.n_bytes == n_bytes
            && quota.reserve_steps(n_bytes)
    }
}
