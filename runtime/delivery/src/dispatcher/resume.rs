//! Resume: compares what a member holds with what the leader knows, and continues from there.
//!
//! First, all events that the leader has in flight at the member return. So resuming with the same
//! leader and with a new one work alike. Then each event of the resume has one of these results:
//!
//! - The worker still holds it, it is not settled, and no other worker uses its slot: it is in
//!   flight there, even if the slot was reassigned. The new owner gets the slot when these events
//!   have returned.
//! - It has an outcome that is new to the leader: the outcome is applied like a report.
//! - It has an outcome that the leader knows: it is confirmed once it is committed.
//! - Otherwise it is settled, or was delivered elsewhere: an outcome is confirmed at once, and an
//!   event that the worker still holds is recalled.
//!
//! An event that this leader has not read yet is tracked without its content, which is added when
//! it is read.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tidings_types::id::{GroupId, WorkerId};
use tidings_types::limits::{
    GROUP_WORKERS_MAX, RESUME_BATCHES_MAX, RESUME_EVENTS_MAX, WORKER_WINDOW_EVENTS,
};

use crate::dispatcher::group::GroupDispatcher;
use crate::dispatcher::pending_proposals::StepContext;
use crate::dispatcher::read_queue::ReadQueue;
use crate::dispatcher::tracked_events::{DeliveryStage, TrackedId};
use crate::message::{BadMessage, ResumeBatch, ResumeEvent, ServiceWorkers, ToMember};
use crate::slot_scheduler::{MemberIdx, WorkerRef};
use crate::worker_batches::{DeliveryResult, Outcome};

/// The part of a member's resume that concerns one group.
#[derive(Debug, Default)]
pub(super) struct GroupResume {
    pub(super) service_workers: Option<ServiceWorkers>,
    pub(super) batches: Vec<ResumeBatch>,
}

/// How an event of a resume continues.
enum ResumeAction {
    /// The worker holds it, or has a new outcome for it.
    New(TrackedId),
    /// Its outcome is known.
    Known(TrackedId),
    /// It is settled, or was delivered elsewhere.
    Stale,
}

impl GroupResume {
    /// Checks whether the resume is possible for a group that has read this far.
    ///
    /// # Errors
    /// The first problem.
    pub(super) fn check(&self, group: GroupId, read_queue: &ReadQueue) -> Result<(), BadMessage> {
        let workers = self
            .service_workers
            .as_ref()
            .map_or(&[][..], |service_workers| &service_workers.workers);
        if GROUP_WORKERS_MAX < workers.len() {
            return Err(BadMessage::TooManyWorkers { n_workers: workers.len() });
        }
        let mut n_in_flight: BTreeMap<WorkerId, usize> = BTreeMap::new();
        let mut n_events = 0;
        let mut ids = BTreeSet::new();
        for batch in &self.batches {
            batch.check()?;
            if !ids.insert(batch.batch) {
                let reason = "it appears twice";
                return Err(BadMessage::InvalidBatch { batch: batch.batch, reason });
            }
            n_events += batch.events.len();
            let worker = batch.worker;
            let n_of_worker = n_in_flight.entry(worker).or_default();
            *n_of_worker += batch.n_in_flight();
            if WORKER_WINDOW_EVENTS < *n_of_worker {
                return Err(BadMessage::ResumeTooLarge);
            }
            if 0 < *n_of_worker && !workers.iter().any(|&(other, _)| other == worker) {
                return Err(BadMessage::NoSuchWorker { group, worker });
            }
            for &ResumeEvent { topic, offset, .. } in &batch.events {
                if !read_queue.has(topic, offset) {
                    return Err(BadMessage::NoSuchEvent { group, topic, offset });
                }
            }
        }
        if RESUME_EVENTS_MAX < n_events || RESUME_BATCHES_MAX < self.batches.len() {
            return Err(BadMessage::ResumeTooLarge);
        }
        Ok(())
    }
}

impl GroupDispatcher {
    /// A member has resumed. The caller must have [checked](GroupResume::check) the resume.
    pub(super) fn resume(
        &mut self,
        member_idx: MemberIdx,
        group_resume: GroupResume,
        step: &mut StepContext<'_>,
    ) {
        self.return_all_events(member_idx, step);
        let GroupResume { service_workers, mut batches } = group_resume;
        if !self.members.resume(member_idx, service_workers.as_ref(), step.sessions) {
            if service_workers.is_some() || !batches.is_empty() {
                self.members.send_removed(member_idx, step);
            }
            return;
        }
        // A worker processes its batches in this order, which keeps the order per key.
        batches.sort_unstable_by_key(|batch| batch.batch);
        for batch in batches {
            self.resume_batch(member_idx, batch, step);
        }
        self.read_queue.enqueue_all();
    }

    fn resume_batch(
        &mut self,
        member_idx: MemberIdx,
        resumed: ResumeBatch,
        step: &mut StepContext<'_>,
    ) {
        let worker_ref = WorkerRef { member_idx, worker: resumed.worker };
        let n_events = resumed.n_events as usize;
        let mut events = vec![None; n_events];
        let mut results = Vec::new();
        let mut is_recalled = false;
        // Positions to confirm at once. Those that the member does not list were confirmed before.
        let mut to_confirm = u64::MAX >> (64 - n_events);
        for event in resumed.events {
            let bit = 1 << event.position;
            let is_in_flight = event.result.is_none();
            let action = self.match_event(&event, worker_ref);
            if let ResumeAction::New(id) | ResumeAction::Known(id) = action {
                let event_id = events.get_mut(event.position as usize);
                *event_id.expect("positions were checked") = Some(id);
                to_confirm &= !bit;
            } else if is_in_flight {
                is_recalled = true;
                to_confirm &= !bit;
            }
            if let (ResumeAction::New(id), Some(result)) = (action, event.result) {
                let ResumeEvent { topic, offset, epoch, attempt, .. } = event;
                let duration = Duration::ZERO;
                results.push((id, Outcome { topic, offset, epoch, attempt, result, duration }));
            }
        }
        let (group, batch) = (step.group, resumed.batch);
        if to_confirm.count_ones() < resumed.n_events {
            self.add_in_flight(
                (batch, worker_ref),
                (events, resumed.n_reported as usize),
                to_confirm,
            );
        }
        if is_recalled {
            self.members.send(member_idx, ToMember::Recall { group, batch }, step);
        }
        if to_confirm != 0 {
            let batches = vec![(batch, to_confirm)];
            self.members.send(member_idx, ToMember::Confirmed { group, batches }, step);
        }
        let is_before_seek = batch < self.first_batch;
        let apply = |(id, mut outcome): (TrackedId, Outcome)| {
            if is_before_seek && !outcome.result.is_success() {
                outcome.result = DeliveryResult::NotStarted;
            }
            self.apply_result(id, &mut outcome.result, step);
            outcome
        };
        let outcomes = results.into_iter().map(apply).collect();
        self.notify_outcomes(worker_ref, outcomes, step);
    }

    /// Compares an event of a resume with what the leader knows.
    fn match_event(&mut self, event: &ResumeEvent, worker_ref: WorkerRef) -> ResumeAction {
        let is_in_flight = event.result.is_none();
        if is_in_flight && !self.queues.can_resume_at(event.key_hash, worker_ref) {
            return ResumeAction::Stale;
        }
        let Self { read_queue, queues, suspects, .. } = self;
        let id = read_queue.find(event.topic, event.offset);
        let n_deaths = suspects.get(&(event.topic, event.offset)).copied().unwrap_or_default();
        let id =
            id.or_else(|| read_queue.track_resumed(event, |arrived| queues.add(arrived, n_deaths)));
        let Some(id) = id else { return ResumeAction::Stale };
        let tracked = queues.tracked().get(id);
        let counts = event.counts_after(tracked.attempts)
            && tracked.key_hash == event.key_hash
            // It may have become a dead letter since, and been redriven again.
            && tracked.redrive == event.redrive
            && !tracked.is_settled
            && tracked.position.is_none();
        let is_same_delivery = counts && tracked.epoch == event.epoch;
        match tracked.stage() {
            DeliveryStage::Unread | DeliveryStage::Queued | DeliveryStage::Blocked if counts => {
                queues.resume_event(id, event.epoch, is_in_flight.then_some(worker_ref));
                ResumeAction::New(id)
            }
            DeliveryStage::Done | DeliveryStage::DeadLettering | DeliveryStage::Failing
                if is_same_delivery && !is_in_flight =>
            {
                ResumeAction::Known(id)
            }
            _ => ResumeAction::Stale,
        }
    }
}
