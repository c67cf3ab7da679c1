//! The journals of a group's unsettled events, and the memory and disk space that they may take.
//!
//! A refused record wastes a call that has already happened, so the limits are staggered by [`FairQuota`]:
//!
//! - An event opens its first step only within the quota.
//! - Events that have begun continue within the burst allowance. Another attempt opens its steps only while a step of
//!   any size would fit.
//! - The event with the largest journal may take the rest, so it can finish and free capacity for the next one. So
//!   may events that are being cancelled.
//!
//! The capacity is the memory that other groups leave. Once the group has used up its disk quota, the same rule also
//! divides a last reserve for result rows.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tidings_types::claim::{Claim, ClientKey};
use tidings_types::fair_quota::FairQuota;
use tidings_types::layout::journal::Journal;
use tidings_types::limits::{
    ALL_STEPS_BYTES_MAX, JOURNAL_OVERHEAD_BYTES, KEY_BYTES_MAX, STEP_OUTLINE_BYTES_MAX,
    STEP_RESULT_BYTES_MAX,
};
use tidings_types::offset::{GroupEpoch, TopicOffset};
use tidings_types::step::{Step, StepResult};

use crate::state::groups::quota::Quota;

/// The most memory that one record adds.
const RECORD_BYTES_MAX: usize = JOURNAL_OVERHEAD_BYTES + KEY_BYTES_MAX + STEP_OUTLINE_BYTES_MAX;

/// The journals of one group. Each is shared between clones until it changes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "StoredTable")]
pub(crate) struct StepTable {
    events: BTreeMap<TopicOffset, Arc<EventSteps>>,
    /// Present while the group has used up its disk quota.
    pub(super) reserve: Option<Reserve>,
    /// The memory of all journals.
    #[serde(skip)]
    n_bytes: usize,
    /// The size of their result rows.
    #[serde(skip)]
    result_bytes: usize,
    /// The events, ordered by the size of their journals.
    #[serde(skip)]
    by_size: BTreeSet<(u64, TopicOffset)>,
    /// The journals that the current section has [ended](Self::end). They are archived before the next section.
    #[serde(skip)]
    pub(super) just_ended: Vec<(TopicOffset, Journal)>,
}

/// The fields of a [`StepTable`] that a checkpoint has.
#[derive(Deserialize)]
#[serde(rename = "StepTable")]
struct StoredTable {
    events: BTreeMap<TopicOffset, Arc<EventSteps>>,
    reserve: Option<Reserve>,
}

/// The disk space beyond a used-up quota. It is fixed when it starts, because the quota shrinks as the disk fills.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Reserve {
    /// The size of the result rows at its start.
    pub(super) start_bytes: usize,
    pub(super) n_bytes: usize,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct EventSteps {
    key_hash: u64,
    /// It has at least one step.
    journal: Journal,
    cancelling: Option<Cancelling>,
    recorder: Option<Recorder>,
}

/// The attempt that has recorded an event's latest step.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Recorder {
    pub(crate) client: ClientKey,
    pub(crate) attempt: u32,
    /// The group's epoch when the step was recorded.
    pub(crate) epoch: GroupEpoch,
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
    fn from(StoredTable { events, reserve }: StoredTable) -> Self {
        let mut table = Self { reserve, ..Self::default() };
        for (&event, found) in &events {
            table.count(event, &found.journal);
        }
        Self { events, ..table }
    }
}

impl StepTable {
    pub(crate) fn n_events(&self) -> usize {
        self.events.len()
    }

    pub(crate) const fn n_bytes(&self) -> usize {
        self.n_bytes
    }

    pub(crate) const fn result_bytes(&self) -> usize {
        self.result_bytes
    }

    pub(crate) fn journal(&self, event: TopicOffset) -> Option<&Journal> {
        Some(&self.events.get(&event)?.journal)
    }

    /// The [outlines](Journal::outlines) of an event's steps, oldest first.
    pub(crate) fn of(&self, event: TopicOffset) -> &[Step] {
        self.journal(event).map(Journal::outlines).unwrap_or_default()
    }

    pub(crate) fn cancelling(&self, event: TopicOffset) -> Option<Cancelling> {
        self.events.get(&event)?.cancelling
    }

    /// Whether a step has recorded the start of its latest call, but not its end.
    pub(crate) fn has_running(&self, event: TopicOffset) -> bool {
        self.of(event).iter().any(|step| matches!(step.result, StepResult::Running { .. }))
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
        let mut is_compensation = false;
        for step in self.of(event) {
            is_compensation |= step.result == StepResult::Cancelled;
            match step.result {
                StepResult::Failed(_) if is_compensation || !step.history.is_handled => {
                    return false;
                }
                StepResult::Running { is_after_failure: true } => return false,
                StepResult::Failed(_) | StepResult::Cancelled => has_seen_failure = true,
                StepResult::Value(_) | StepResult::Running { .. } | StepResult::Retrying(_) => {}
            }
        }
        has_seen_failure
    }

    pub(crate) fn set_recorder(&mut self, event: TopicOffset, recorder: Option<Recorder>) {
        if let Some(found) = self.events.get_mut(&event) {
            Arc::make_mut(found).recorder = recorder;
        }
    }

    /// Whether another client may have recorded a step since the claimed attempt started.
    pub(crate) fn has_unseen_steps(&self, claim: &Claim) -> bool {
        let recorder = self.events.get(&claim.event).and_then(|found| found.recorder);
        recorder.is_some_and(|it| {
            it.client != claim.client && it.epoch >= claim.epoch && it.attempt >= claim.attempt
        })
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

    pub(crate) const fn memory_quota(&self, quota: &Quota) -> FairQuota {
        FairQuota::new(quota.step_capacity_bytes(), quota.step_bytes(), self.n_bytes)
    }

    /// The use of the reserve; `None` within the disk quota.
    fn reserve_quota(&self) -> Option<FairQuota> {
        let Reserve { start_bytes, n_bytes } = self.reserve?;
        let used_bytes = self.result_bytes.saturating_sub(start_bytes);
        Some(FairQuota::new(n_bytes, used_bytes, used_bytes))
    }

    /// Whether events without steps have to wait for disk space.
    pub(super) fn lacks_disk_space(&self) -> bool {
        self.reserve_quota().is_some_and(|reserve| !reserve.admits(1))
    }

    /// Whether an attempt of an event may open its steps, and so make a call.
    pub(super) fn may_open(&self, event: TopicOffset, quota: &Quota) -> bool {
        if self.events.contains_key(&event) {
            // A cancellation is the way to free the disk, and compensations seldom have large results.
            let row_bytes = if self.is_cancelling(event) { 0 } else { STEP_RESULT_BYTES_MAX };
            return self.has_capacity(event, row_bytes, quota);
        }
        self.memory_quota(quota).admits(1) && !self.lacks_disk_space()
    }

    /// Whether an event may record another step, whose row has this size.
    pub(super) fn has_capacity(&self, event: TopicOffset, row_bytes: usize, quota: &Quota) -> bool {
        if self.memory_quota(quota).admits_burst(RECORD_BYTES_MAX)
            && (row_bytes == 0 || self.reserve_quota().is_none_or(|it| it.admits_burst(row_bytes)))
        {
            return true;
        }
        let result_bytes_max = self.reserve.map_or(usize::MAX, |it| it.start_bytes + it.n_bytes);
        (self.is_largest(event) || self.is_cancelling(event))
            && quota.step_bytes() + RECORD_BYTES_MAX <= ALL_STEPS_BYTES_MAX
            && self.result_bytes + row_bytes <= result_bytes_max
    }

    /// Whether no other event has a larger journal.
    fn is_largest(&self, event: TopicOffset) -> bool {
        let own_bytes = self.journal(event).map_or(0, Journal::disk_bytes);
        self.by_size.last().is_none_or(|&(n_bytes, _)| n_bytes <= own_bytes)
    }

    /// Adds the journal of an event that has none.
    ///
    /// # Panics
    /// If the memory of all groups has no capacity for it.
    pub(crate) fn insert(
        &mut self,
        event: TopicOffset,
        key_hash: u64,
        journal: Journal,
        quota: &mut Quota,
    ) {
        assert!(quota.reserve_steps(journal.n_bytes()), "checked by the caller");
        self.count(event, &journal);
        let steps = EventSteps { key_hash, journal, cancelling: None, recorder: None };
        assert!(self.events.insert(event, Arc::new(steps)).is_none(), "an event has one journal");
    }

    fn count(&mut self, event: TopicOffset, journal: &Journal) {
        self.n_bytes += journal.n_bytes();
        self.result_bytes += journal.result_bytes();
        self.by_size.insert((journal.disk_bytes(), event));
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
            Some(found) => Arc::make_mut(found).journal.outlines_mut(),
            None => &mut [],
        }
    }

    /// Removes an event's journal. The caller becomes responsible for its result rows.
    #[must_use]
    pub(crate) fn take(&mut self, event: TopicOffset, quota: &mut Quota) -> Option<Journal> {
        let journal = Arc::unwrap_or_clone(self.events.remove(&event)?).journal;
        let n_bytes = journal.n_bytes();
        self.n_bytes -= n_bytes;
        self.result_bytes -= journal.result_bytes();
        self.by_size.remove(&(journal.disk_bytes(), event));
        quota.release_steps(n_bytes);
        Some(journal)
    }

    /// Turns an event's journal into history. The section must also announce a cancellation, a seek or a change of the
    /// group, or call [`archive_ended`](super::archive_ended).
    pub(crate) fn end(&mut self, event: TopicOffset, quota: &mut Quota) {
        if let Some(journal) = self.take(event, quota) {
            self.just_ended.push((event, journal));
        }
    }

    /// Validates a decoded table, and reserves its memory.
    pub(crate) fn is_sound(&self, quota: &mut Quota) -> bool {
        self.events.values().all(|found| !found.journal.outlines().is_empty())
            && quota.reserve_steps(self.n_bytes)
    }
}
