//! A run: the batch of one worker while a client handles it.
//!
//! The client gets the whole batch at once, and reports in any order. The node then replays the outcomes in the order
//! of the batch, through the same [`WorkerBatches`] as a Rust worker. So a failure voids the later outcomes of its key,
//! and each state builds on the state before it, whatever the client has done.

use std::time::Duration;

use bytes::Bytes;
use tidings_core::worker_batches::{BatchReport, Delivery, DeliveryResult, WorkerBatches};
use tidings_types::layout::entries::EntryWrites;
use tidings_types::offset::TopicOffset;

/// A batch and the outcomes that wait for their turn. `O` is the outcome of a client.
#[derive(Debug)]
pub(super) struct LeasedRun<O> {
    batches: WorkerBatches,
    /// One step for each event of the batch.
    steps: Vec<(TopicOffset, Step<O>)>,
    n_replayed: usize,
    /// The sum of the durations of the replayed events.
    clock: Duration,
}

/// The fate of one event.
#[derive(Debug)]
pub(super) enum Step<O> {
    /// The client has it.
    Leased,
    Reported(O, Duration),
    /// The node has found this outcome after leasing it. That can be repeated, so the event may still return.
    Settled(O),
    /// It needs no handler.
    Decided(Ending),
    /// It returns to the leader.
    Released,
}

/// The result of an event, and the change of its key.
#[derive(Debug)]
pub(super) struct Ending {
    pub(super) result: DeliveryResult,
    /// `None` if the key stays as it is.
    pub(super) change: Option<KeyChange>,
}

/// The new row of a key, and the writes of its entries.
#[derive(Debug)]
pub(super) struct KeyChange {
    /// An empty row deletes the key with its entries.
    pub(super) row: Bytes,
    pub(super) entries: EntryWrites,
}

impl Ending {
    /// An ending that leaves its key as it is.
    pub(super) const fn new(result: DeliveryResult) -> Self {
        Self { result, change: None }
    }
}

impl<O> LeasedRun<O> {
    /// Takes a batch of which no event has started. `first_step` is called for each event, in their order.
    pub(super) fn new(
        batches: WorkerBatches,
        mut first_step: impl FnMut(&Delivery) -> Step<O>,
    ) -> Self {
        let steps = batches
            .unstarted()
            .map(|it| (TopicOffset::new(it.topic, it.offset), first_step(it)))
            .collect();
        Self { batches, steps, n_replayed: 0, clock: Duration::ZERO }
    }

    /// Takes the outcome of a leased event.
    pub(super) fn set(&mut self, position: usize, step: Step<O>) {
        let (_, current) = self.steps.get_mut(position).expect("a leased event stays in its run");
        *current = step;
    }

    /// See [`WorkerBatches::note_steps`].
    pub(super) fn note_steps(&mut self, event: TopicOffset) {
        self.batches.note_steps(event);
    }

    /// See [`WorkerBatches::renew_attempts`].
    pub(super) fn renew_attempts(&mut self, event: TopicOffset) {
        self.batches.renew_attempts(event);
    }

    /// The row that a leased event sees, if it follows another event of its key and all earlier outcomes are known.
    pub(super) fn row_at(&self, position: usize) -> Option<&Bytes> {
        self.batches.current_row().filter(|_| position == self.n_replayed)
    }

    /// Replays the events up to the first one that is still leased. `end` gets the position of each reported event,
    /// and the event with its row. Returns the news for the leader; the run ends with the last report.
    pub(super) fn advance(
        &mut self,
        mut end: impl FnMut(usize, &Delivery, O) -> Ending,
    ) -> Option<BatchReport> {
        while let Some((event, step)) = self.steps.get_mut(self.n_replayed)
            && !matches!(step, Step::Leased)
        {
            let position = self.n_replayed;
            let step = std::mem::replace(step, Step::Released);
            self.n_replayed += 1;
            // Otherwise an earlier event of its key has failed.
            if self
                .batches
                .peek()
                .is_some_and(|next| TopicOffset::new(next.topic, next.offset) == *event)
            {
                let delivery = self.batches.next(self.clock, true).expect("it can start");
                let Ending { result, change } = match step {
                    Step::Reported(outcome, duration) => {
                        self.clock += duration;
                        end(position, &delivery, outcome)
                    }
                    Step::Settled(outcome) => end(position, &delivery, outcome),
                    Step::Decided(ending) => ending,
                    Step::Leased | Step::Released => Ending::new(DeliveryResult::NotStarted),
                };
                if let Some(KeyChange { row, entries }) = change {
                    self.batches.change_row(row, entries);
                }
                self.batches.finish(result, self.clock);
            }
        }
        if self.n_replayed == self.steps.len() {
            // This gives the remaining events of failed keys their outcomes.
            self.batches.next(self.clock, true);
        }
        let n_returned = self.n_returned();
        self.steps.truncate(self.steps.len() - n_returned);
        let report = self.batches.report_returning(n_returned, self.clock)?;
        (!report.outcomes.is_empty() || n_returned > 0).then_some(report)
    }

    /// Whether the client has this event, and has not reported it.
    pub(super) fn is_leased(&self, event: TopicOffset) -> bool {
        let mut rest = self.steps.iter().skip(self.n_replayed);
        rest.any(|(it, step)| *it == event && matches!(step, Step::Leased))
    }

    /// The first event that the client has, as of the last [`Self::advance`].
    pub(super) fn first_leased(&self) -> Option<&Delivery> {
        self.batches.peek().filter(|it| self.is_leased(it.address()))
    }

    /// The number of events that return to the leader now. Released events must not wait behind a slow handler. Only
    /// the end of a batch can return early.
    fn n_returned(&self) -> usize {
        let from_end = self.steps.iter().skip(self.n_replayed).rev().map(|(_, step)| step);
        let unstarted = from_end.take_while(|step| {
            matches!(step, Step::Released | Step::Settled(_) | Step::Decided(_))
        });
        if unstarted.clone().any(|step| matches!(step, Step::Released)) {
            unstarted.count()
        } else {
            0
        }
    }
}
