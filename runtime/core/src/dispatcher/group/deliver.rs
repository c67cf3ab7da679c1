//! Delivers ready events: each batch goes to the least busy member.

use tidings_types::limits::EVENT_CRASHES_MAX;

use super::GroupDispatcher;
use crate::dispatcher::event_history::EventHistory;
use crate::dispatcher::event_types::MemberIdx;
use crate::dispatcher::in_flight::SentBatch;
use crate::dispatcher::key_queues::AttemptKind;
use crate::dispatcher::scheduler::BatchSize;
use crate::dispatcher::step::StepContext;
use crate::dispatcher::tracked_events::TrackedId;
use crate::session::ToMember;

impl GroupDispatcher {
    /// Delivers as many events as possible. Returns whether there were any.
    pub(super) fn deliver(&mut self, step: &mut StepContext<'_>) -> bool {
        // With limits, an event must start when it is delivered.
        let may_prefetch = !self.scheduler.has_limits();
        let (mut has_delivered, mut without_work) = (false, Vec::new());
        while self.scheduler.may_start_batch() {
            let window = (self.scheduler.batches(), may_prefetch);
            let Some(member) = self.members.least_busy(window, &without_work, step.sessions) else {
                break;
            };
            let Some((kind, size)) = self.next_batch(member) else {
                without_work.push(member);
                continue;
            };
            let ids = self.scheduler.take_batch((member, kind), size);
            self.send_batch((member, kind), &ids, step);
            self.members.chose(member);
            (self.has_retried, has_delivered) = (kind == AttemptKind::Retry, true);
        }
        has_delivered
    }

    /// The kind of attempts and the size of the next batch for a member. While first attempts are ready, retries
    /// get every second batch and half of the workers at most.
    fn next_batch(&mut self, member_idx: MemberIdx) -> Option<(AttemptKind, BatchSize)> {
        let member = self.members.get(member_idx);
        let adaptive = BatchSize::Adaptive(member.speed.batch_size());
        let declaration = member.declaration.as_ref()?;
        let first = self.scheduler.peek(member_idx, AttemptKind::First).map(|event| {
            let is_batched = declaration.is_batched(event.kind());
            if is_batched { BatchSize::Fixed(declaration.batching) } else { adaptive }
        });
        let first = first.filter(|&size| !self.scheduler.waits_to_fill(member_idx, size));
        let n_retries = self.scheduler.batches().running(member_idx).n_retries;
        let may_retry = first.is_none() || (!self.has_retried && 2 * n_retries < member.n_workers);
        if may_retry && self.scheduler.peek(member_idx, AttemptKind::Retry).is_some() {
            return Some((AttemptKind::Retry, adaptive));
        }
        first.map(|size| (AttemptKind::First, size))
    }

    fn send_batch(
        &mut self,
        (member, kind): (MemberIdx, AttemptKind),
        ids: &[TrackedId],
        step: &mut StepContext<'_>,
    ) {
        let Self { scheduler, outcome_queue, members, .. } = self;
        let Some(&first) = ids.first() else { return };
        // Even the reaction of its service has crashed a process. A possible poison event is alone
        // in its batch.
        if EVENT_CRASHES_MAX < scheduler.get(first).n_crashes()
            && let Some(error) = scheduler.get(first).history().and_then(EventHistory::final_error)
        {
            let why = (error.reason, error.message.as_str());
            return outcome_queue.dead_letter(first, why, Vec::new(), scheduler, step);
        }
        let deliveries = ids.iter().map(|&id| scheduler.delivery(id, outcome_queue.epoch()));
        let deliveries: Vec<_> = deliveries.collect();
        let redrive = |(position, &id)| Some((position, scheduler.get(id).redrive()?));
        let redriven = (0..).zip(ids).filter_map(redrive).collect();
        let (group, batch) = (step.group, step.batch_ids.next());
        let events = ids.iter().copied().map(Some).collect();
        scheduler.add_batch(SentBatch { id: batch, member, kind, events, n_reported: 0 });
        members.send(member, ToMember::Deliver { group, batch, deliveries, redriven }, step);
    }
}
