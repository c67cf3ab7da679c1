//! Held batch: a batch at this member, until all of its outcomes are confirmed.

use std::time::Duration;

use tidings_types::id::{GroupId, TopicId, TypeHash, WorkerId};
use tidings_types::offset::{GroupEpoch, Offset};

use crate::session::{Positions, ResumeBatch, ResumeEvent};
use crate::worker_batches::{BatchId, BatchReport, Delivery, DeliveryResult, Outcome, Successes};

/// One batch with its unconfirmed outcomes.
#[derive(Debug)]
pub(super) struct HeldBatch {
    /// The worker that has got the batch; `None` while the batch is in the queue.
    pub(super) worker: Option<WorkerId>,
    /// When its unstarted events return to the leader. `None` if it has no unstarted events.
    pub(super) return_at: Option<Duration>,
    events: Vec<HeldEvent>,
    /// Position and redrive number of events that were dead letters before.
    redriven: Vec<(u32, u64)>,
    /// Results of the reported events, by position.
    results: Vec<HeldResult>,
    /// The blocks of its reports, in order.
    successes: Vec<Successes>,
    n_unconfirmed: usize,
    /// Whether the member was removed while it held the batch. See [`ResumeBatch::is_in_doubt`].
    pub(super) is_in_doubt: bool,
    /// Whether the events are delivered again, so that the leader gets no outcomes of this batch.
    pub(super) is_void: bool,
}

/// The outcome of an event, which is kept until the leader confirms it.
#[derive(Debug)]
enum HeldResult {
    /// The next success in the blocks.
    Success {
        is_kept: bool,
    },
    Exception(Box<Outcome>),
    /// An exception that is confirmed, or was never kept.
    Forgotten,
}

impl HeldResult {
    const fn is_kept(&self) -> bool {
        matches!(self, Self::Success { is_kept: true } | Self::Exception(_))
    }

    /// Returns whether it was kept.
    fn forget(&mut self) -> bool {
        match self {
            Self::Success { is_kept } => std::mem::take(is_kept),
            Self::Exception(_) | Self::Forgotten => {
                std::mem::replace(self, Self::Forgotten).is_kept()
            }
        }
    }
}

/// The fields that a leader needs to find an event.
#[derive(Clone, Copy, Debug)]
struct HeldEvent {
    topic: TopicId,
    offset: Offset,
    key_hash: u64,
    type_hash: TypeHash,
    epoch: GroupEpoch,
    attempt: u32,
}

impl HeldBatch {
    pub(super) fn new(deliveries: &[Delivery], redriven: Vec<(u32, u64)>) -> Self {
        let events = |delivery: &Delivery| {
            let &Delivery { topic, offset, epoch, attempt, .. } = delivery;
            let key_hash = delivery.event.key_hash;
            let type_hash = delivery.event.type_hash();
            HeldEvent { topic, offset, key_hash, type_hash, epoch, attempt }
        };
        Self {
            worker: None,
            return_at: None,
            events: deliveries.iter().map(events).collect(),
            redriven,
            results: Vec::with_capacity(deliveries.len()),
            successes: Vec::new(),
            n_unconfirmed: 0,
            is_in_doubt: false,
            is_void: false,
        }
    }

    /// Adds reported outcomes. An event that was not started has no outcome to keep.
    ///
    /// # Panics
    /// If there are more outcomes than events. Only a bug in our own worker can cause that.
    pub(super) fn report(&mut self, report: &BatchReport) {
        for exception in report.outcomes.by_position() {
            let result = match exception {
                None => HeldResult::Success { is_kept: !self.is_void },
                Some(outcome) if self.is_void || outcome.result == DeliveryResult::NotStarted => {
                    HeldResult::Forgotten
                }
                Some(outcome) => HeldResult::Exception(Box::new(outcome.clone())),
            };
            self.n_unconfirmed += usize::from(result.is_kept());
            self.results.push(result);
        }
        if !self.is_void && !report.outcomes.successes().is_empty() {
            self.successes.push(report.outcomes.successes().clone());
        }
        self.events.truncate(self.events.len() - report.n_returned as usize);
        assert!(self.results.len() <= self.events.len(), "a report names what was delivered");
        self.return_at = None;
    }

    /// Forgets the outcomes at the positions that the leader has confirmed.
    pub(super) fn confirm(&mut self, positions: &Positions) {
        for (position, result) in self.results.iter_mut().enumerate() {
            if positions.contains(position) && result.forget() {
                self.n_unconfirmed -= 1;
            }
        }
        self.check_invariants();
    }

    fn check_invariants(&self) {
        debug_assert_eq!(
            self.n_unconfirmed,
            self.results.iter().filter(|result| result.is_kept()).count(),
            "each result that is kept waits for its confirmation"
        );
        if self.is_void {
            assert_eq!(self.n_unconfirmed, 0, "a void batch keeps no outcomes");
            assert!(!self.is_in_doubt, "a void batch is no longer in doubt");
        }
    }

    pub(super) fn void(&mut self) {
        self.results.fill_with(|| HeldResult::Forgotten);
        self.successes.clear();
        self.n_unconfirmed = 0;
        self.is_in_doubt = false;
        self.is_void = true;
    }

    /// Whether it is completely reported and confirmed.
    pub(super) const fn is_finished(&self) -> bool {
        !self.is_running() && self.n_unconfirmed == 0
    }

    /// Whether the batch is at a worker, or waits for a worker.
    pub(super) const fn is_running(&self) -> bool {
        self.n_unreported() > 0
    }

    pub(super) const fn n_unreported(&self) -> usize {
        self.events.len() - self.results.len()
    }

    /// The batch as part of a [`Resume`](crate::session::Resume).
    pub(super) fn to_resume(&self, group: GroupId, batch: BatchId) -> ResumeBatch {
        self.check_invariants();
        let count = |n: usize| u32::try_from(n).expect("a batch is short");
        let n_reported = self.results.len();
        let mut successes = self.successes.iter().flat_map(Successes::outcomes);
        let results = self.results.iter().map(|result| match result {
            HeldResult::Success { is_kept: true } => successes.next(),
            HeldResult::Success { is_kept: false } => {
                successes.next();
                None
            }
            HeldResult::Exception(outcome) => Some(Outcome::clone(outcome)),
            HeldResult::Forgotten => None,
        });
        let results = results.chain(std::iter::repeat(None));
        let events = (0..).zip(&self.events).zip(results);
        let events =
            events.filter(|((position, _), result)| *position >= n_reported || result.is_some());
        let redrive = |position: u32| {
            let redriven = self.redriven.iter().find(|(of, _)| *of == position);
            redriven.map(|&(_, number)| number)
        };
        let event =
            |((position, event), result): ((usize, &HeldEvent), Option<Outcome>)| ResumeEvent {
                position: count(position),
                topic: event.topic,
                offset: event.offset,
                key_hash: event.key_hash,
                type_hash: event.type_hash,
                epoch: event.epoch,
                attempt: event.attempt,
                redrive: redrive(count(position)),
                change: result.as_ref().and_then(|outcome| outcome.change.clone()),
                result: result.map(|outcome| outcome.result),
            };
        ResumeBatch {
            group,
            worker: self.worker.unwrap_or_default(),
            batch,
            n_events: count(self.events.len()),
            n_reported: count(n_reported),
            is_in_doubt: self.is_in_doubt,
            events: events.map(event).collect(),
        }
    }
}
