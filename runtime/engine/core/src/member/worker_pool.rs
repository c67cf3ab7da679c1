//! Worker pool: the workers of one service, and the queue of batches that they share.
//!
//! [Spare workers](WorkerId::is_spare) have a queue of their own, for claimed events.
//!
//! Invariant: a batch waits in a queue only while no worker of that queue is idle.

use std::collections::{BTreeMap, VecDeque};

use tidings_types::id::WorkerId;
use tidings_types::limits::GROUP_WORKERS_MAX;

use crate::worker_batches::{BatchId, Delivery};

/// The workers of one group in this process. Each of them runs one batch at a time.
#[derive(Debug, Default)]
pub(super) struct WorkerPool {
    /// Each worker, and the batch that it runs.
    workers: BTreeMap<WorkerId, Option<BatchId>>,
    ordinary: WorkQueue,
    spare: WorkQueue,
}

/// One queue, and the workers that take from it.
#[derive(Debug, Default)]
struct WorkQueue {
    /// The idle workers; the one that has been idle longest comes first.
    idle: VecDeque<WorkerId>,
    queue: VecDeque<(BatchId, Vec<Delivery>)>,
}

/// A batch that has left the queue, and the worker that runs it.
#[derive(Debug)]
pub(super) struct Assignment {
    pub(super) worker: WorkerId,
    pub(super) batch: BatchId,
    pub(super) deliveries: Vec<Delivery>,
}

impl WorkerPool {
    /// The number of workers, without the one spare worker that a host keeps idle. The busy ones count, because the
    /// leader also counts their batches.
    pub(super) fn n_workers(&self) -> usize {
        let has_spare = self.workers.range(WorkerId::FIRST_SPARE..).next().is_some();
        (self.workers.len() - usize::from(has_spare)).min(GROUP_WORKERS_MAX)
    }

    /// Adds a worker that is not in the pool.
    pub(super) fn add_worker(&mut self, worker: WorkerId) {
        let before = self.workers.insert(worker, None);
        assert!(before.is_none(), "a worker is in the pool only once");
        self.queue_mut(worker.is_spare()).idle.push_back(worker);
    }

    /// Removes a worker. Returns the batch that it has not finished, if any.
    pub(super) fn remove_worker(&mut self, worker: WorkerId) -> Option<BatchId> {
        let batch = self.workers.remove(&worker)?;
        if batch.is_none() {
            self.queue_mut(worker.is_spare()).idle.retain(|&idle| idle != worker);
        }
        batch
    }

    /// Makes a worker idle that has finished its batch.
    pub(super) fn release(&mut self, worker: WorkerId) {
        if self.workers.get_mut(&worker).and_then(Option::take).is_some() {
            self.queue_mut(worker.is_spare()).idle.push_back(worker);
        }
    }

    pub(super) fn push(&mut self, batch: BatchId, deliveries: Vec<Delivery>) {
        let is_claimed = deliveries.first().is_some_and(|it| it.is_claimed);
        self.queue_mut(is_claimed).queue.push_back((batch, deliveries));
    }

    /// Takes a batch out of the queue.
    pub(super) fn withdraw(&mut self, batch: BatchId) {
        for WorkQueue { queue, .. } in [&mut self.ordinary, &mut self.spare] {
            if let Some(idx) = queue.iter().position(|(queued, _)| *queued == batch) {
                queue.remove(idx);
            }
        }
    }

    /// Gives the oldest batch to an idle worker, if there are both. A hold does not stop spare workers.
    pub(super) fn assign(&mut self, is_on_hold: bool) -> Option<Assignment> {
        let ordinary = if is_on_hold { None } else { self.ordinary.assign() };
        let assignment = ordinary.or_else(|| self.spare.assign())?;
        let before = self.workers.insert(assignment.worker, Some(assignment.batch));
        assert_eq!(before, Some(None), "an idle worker is in the pool, and has no batch");
        Some(assignment)
    }

    const fn queue_mut(&mut self, is_spare: bool) -> &mut WorkQueue {
        if is_spare { &mut self.spare } else { &mut self.ordinary }
    }
}

impl WorkQueue {
    fn assign(&mut self) -> Option<Assignment> {
        self.idle.front()?;
        let (batch, deliveries) = self.queue.pop_front()?;
        let worker = self.idle.pop_front()?;
        Some(Assignment { worker, batch, deliveries })
    }
}
