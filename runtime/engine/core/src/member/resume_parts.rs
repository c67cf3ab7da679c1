//! Cuts resumes and reports into messages that fit on a link.

use tidings_types::limits::RESUME_PART_BYTES_MAX;

use crate::session::{Resume, ResumeBatch};
use crate::worker_batches::{BatchReport, DeliveryResult, Outcome, Outcomes, StateChange};

/// Approximate size of an event without the content of its result.
const EVENT_BYTES: usize = 64;

fn n_bytes(result: Option<&DeliveryResult>, change: Option<&StateChange>) -> usize {
    EVENT_BYTES + result.map_or(0, DeliveryResult::n_bytes) + change.map_or(0, StateChange::n_bytes)
}

fn outcome_bytes(outcome: &Outcome) -> usize {
    n_bytes(Some(&outcome.result), outcome.change.as_deref())
}

/// The parts of one resume.
#[derive(Debug, Default)]
pub(super) struct ResumeParts {
    pub(super) done: Vec<Resume>,
    current: Resume,
    n_bytes: usize,
}

impl ResumeParts {
    pub(super) fn new(first: Resume) -> Self {
        Self { done: Vec::new(), current: first, n_bytes: 0 }
    }

    /// Adds a batch, in as many pieces as it needs.
    pub(super) fn add(&mut self, mut batch: ResumeBatch) {
        let events = std::mem::take(&mut batch.events);
        let empty = || batch.clone();
        let mut piece = empty();
        for event in events {
            let n_more = n_bytes(event.result.as_ref(), event.change.as_deref());
            if self.n_bytes > 0 && self.n_bytes + n_more > RESUME_PART_BYTES_MAX {
                let full = std::mem::replace(&mut piece, empty());
                self.current.batches.extend(Some(full).filter(|full| !full.events.is_empty()));
                let number = self.current.part_idx + 1;
                self.done.push(std::mem::replace(
                    &mut self.current,
                    Resume { part_idx: number, ..Resume::default() },
                ));
                self.n_bytes = 0;
            }
            self.n_bytes += n_more;
            piece.events.push(event);
        }
        self.current.batches.push(piece);
    }

    pub(super) fn finish(mut self) -> Vec<Resume> {
        self.current.is_last = true;
        self.done.push(self.current);
        self.done
    }
}

/// Splits a report if it is too large for one message.
pub(super) fn split_report(report: BatchReport, mut each: impl FnMut(BatchReport)) {
    let successes = report.outcomes.successes();
    let listed_bytes: usize = report.outcomes.exceptions().map(outcome_bytes).sum();
    if successes.len() * EVENT_BYTES + successes.n_bytes() + listed_bytes <= RESUME_PART_BYTES_MAX {
        return each(report);
    }
    let BatchReport { batch, outcomes, n_returned, is_last, duration } = report;
    let mut piece = Vec::new();
    let mut n_piece = 0;
    for outcome in outcomes.into_vec() {
        let n_more = outcome_bytes(&outcome);
        if n_piece > 0 && n_piece + n_more > RESUME_PART_BYTES_MAX {
            let outcomes = Outcomes::listed(std::mem::take(&mut piece));
            each(BatchReport { batch, outcomes, n_returned: 0, is_last: false, duration });
            n_piece = 0;
        }
        n_piece += n_more;
        piece.push(outcome);
    }
    each(BatchReport { batch, outcomes: Outcomes::listed(piece), n_returned, is_last, duration });
}
