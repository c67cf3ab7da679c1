//! The batches of a member: from the shared queue to a worker, and back to the leader.
//!
//! An event that has not started must not wait behind a slow one while other workers are free. So
//! after [`RETURN_AFTER`] in the queue or at a worker, the unstarted events of a batch return to the
//! leader.

use std::time::Duration;

use tidings_types::id::{GroupId, WorkerId};
use tidings_types::limits::RETURN_AFTER;

use super::Member;
use super::held_batch::HeldBatch;
use super::resume_parts::split_report;
use crate::output::Output;
use crate::session::ToLeader;
use crate::worker_batches::{BatchId, BatchReport, Delivery, Recall};

impl Member {
    /// A batch has arrived from the leader.
    pub(super) fn receive<R>(
        &mut self,
        now: Duration,
        (group, batch): (GroupId, BatchId),
        (deliveries, redriven): (Vec<Delivery>, Vec<(u32, u64)>),
        out: &mut Vec<Output<R>>,
    ) {
        self.newest_batch = self.newest_batch.max(batch);
        let service = self.groups.entry(group).or_default();
        service.batches.insert(batch, HeldBatch::new(&deliveries, redriven));
        service.pool.push(batch, deliveries);
        if service.drains_since.is_some() {
            return self.recall(now, (group, batch), Recall::Always, out);
        }
        self.start_batches(now, group, out);
        if self.held(group, batch).is_some_and(|held| held.worker.is_none()) {
            self.start_timer(now, (group, batch));
        }
    }

    /// Gives waiting batches to idle workers.
    pub(super) fn start_batches<R>(
        &mut self,
        now: Duration,
        group: GroupId,
        out: &mut Vec<Output<R>>,
    ) {
        while let Some((worker, batch, deliveries)) =
            self.groups.get_mut(&group).and_then(|service| service.pool.assign())
        {
            let held = self.held(group, batch).expect("a batch in the queue is held");
            (held.worker, held.return_at) = (Some(worker), None);
            if 1 < deliveries.len() {
                self.start_timer(now, (group, batch));
            }
            out.push(Output::Deliver { group, worker, batch, deliveries });
        }
    }

    /// Returns the unstarted events of all batches of a group.
    pub(super) fn recall_all<R>(
        &mut self,
        now: Duration,
        group: GroupId,
        out: &mut Vec<Output<R>>,
    ) {
        let batches = self.groups.get(&group).into_iter().flat_map(|it| it.batches.keys());
        for batch in batches.copied().collect::<Vec<_>>() {
            self.recall(now, (group, batch), Recall::Always, out);
        }
    }

    /// Returns the unstarted events of a batch. Only its worker knows which events are unstarted.
    pub(super) fn recall<R>(
        &mut self,
        now: Duration,
        (group, batch): (GroupId, BatchId),
        when: Recall,
        out: &mut Vec<Output<R>>,
    ) {
        let Some(held) = self.held(group, batch).filter(|held| held.is_running()) else { return };
        match held.worker {
            Some(worker) => out.push(Output::Recall { group, worker, batch, when }),
            None => self.return_rest(now, (group, batch), out),
        }
    }

    /// Returns the events of a batch that is in the queue, or whose worker has stopped.
    pub(super) fn return_rest<R>(
        &mut self,
        now: Duration,
        (group, batch): (GroupId, BatchId),
        out: &mut Vec<Output<R>>,
    ) {
        let Some(service) = self.groups.get_mut(&group) else { return };
        let Some(held) = service.batches.get(&batch) else { return };
        let (worker, n_returned) = (held.worker.unwrap_or_default(), held.n_unreported() as u32);
        service.pool.withdraw(batch);
        let (outcomes, duration) = (Vec::new(), Duration::ZERO);
        let report = BatchReport { batch, outcomes, n_returned, is_last: true, duration };
        self.report(now, (group, worker), report, out);
    }

    /// Returns the unstarted events of the batches that have taken too long.
    pub(super) fn return_overdue<R>(&mut self, now: Duration, out: &mut Vec<Output<R>>) {
        while let Some(&(at, group, batch)) = self.timers.front() {
            let is_current = self.held(group, batch).is_some_and(|it| it.return_at == Some(at));
            if is_current && now < at {
                return self.wake_before(at);
            }
            self.timers.pop_front();
            if is_current {
                // Until there is a report, the worker may not have started the batch.
                self.start_timer(now, (group, batch));
                self.recall(now, (group, batch), Recall::IfStarted, out);
            }
        }
    }

    /// Keeps the outcomes of a report, and passes it on to the leader.
    pub(super) fn report<R>(
        &mut self,
        now: Duration,
        (group, worker): (GroupId, WorkerId),
        report: BatchReport,
        out: &mut Vec<Output<R>>,
    ) {
        let Some(service) = self.groups.get_mut(&group) else { return };
        // The worker has stopped, and its batch was returned.
        let Some(held) = service.batches.get_mut(&report.batch).filter(|it| it.is_running()) else {
            return;
        };
        held.report(&report);
        let (is_void, is_last) = (held.is_void, report.is_last);
        if let Some(worker) = held.worker.filter(|_| is_last) {
            service.pool.release(worker);
        }
        if held.is_finished() {
            service.batches.remove(&report.batch);
        }
        let has_news = !report.outcomes.is_empty() || 0 < report.n_returned;
        if !is_void && has_news {
            split_report(report, |report| self.send(ToLeader::Report { group, worker, report }));
        } else if is_void && is_last {
            self.send_workers(group);
        }
        self.start_batches(now, group, out);
    }

    fn start_timer(&mut self, now: Duration, (group, batch): (GroupId, BatchId)) {
        let at = now + RETURN_AFTER;
        self.held(group, batch).into_iter().for_each(|held| held.return_at = Some(at));
        if self.timers.is_empty() {
            self.wake_before(at);
        }
        self.timers.push_back((at, group, batch));
    }

    fn held(&mut self, group: GroupId, batch: BatchId) -> Option<&mut HeldBatch> {
        self.groups.get_mut(&group)?.batches.get_mut(&batch)
    }
}
