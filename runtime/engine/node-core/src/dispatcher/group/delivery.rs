//! Delivery: chooses the member and the size of each batch, and sends it.

use tidings_core::session::ToMember;
use tidings_core::worker_batches::{BatchId, Delivery, FailedKeys};
use tidings_types::limits::EVENT_CRASHES_MAX;

use crate::dispatcher::events::healthy_batch::HealthyId;
use crate::dispatcher::events::key_table::AttemptKind;
use crate::dispatcher::events::tracked_events::TrackedId;
use crate::dispatcher::failures::event_history::EventHistory;
use crate::dispatcher::fairness::priority_classes::PriorityClass;
use crate::dispatcher::group::GroupDispatcher;
use crate::dispatcher::members::event_types::MemberIdx;
use crate::dispatcher::members::in_flight::SentBatch;
use crate::dispatcher::scheduler::BatchSize;
use crate::dispatcher::turn::TurnContext;

/// The choice of the events for a batch.
#[derive(Clone, Copy, Debug)]
enum NextBatch {
    Tracked { kind: AttemptKind, class: PriorityClass, size: BatchSize },
    Healthy(HealthyId),
}

impl GroupDispatcher {
    pub(crate) fn may_start_batch(&self) -> bool {
        self.scheduler.may_start_batch() && self.commits.has_capacity()
    }

    /// Delivers as many events as possible. Returns whether there were any.
    pub(super) fn deliver(&mut self, turn: &mut TurnContext<'_>) -> bool {
        // With limits, an event must start when it is delivered.
        let may_prefetch = !self.scheduler.has_limits();
        let mut has_delivered = false;
        let mut without_work = Vec::new();
        while self.may_start_batch() {
            let batches = self.scheduler.batches();
            let Some(member) = self.members.least_busy(batches, may_prefetch, &without_work, turn)
            else {
                break;
            };
            let kind = match self.next_batch(member) {
                Some(NextBatch::Tracked { kind, class, size }) => {
                    let ids = self.scheduler.take_batch(member, kind, class, size);
                    self.send_batch(member, kind, &ids, turn);
                    kind
                }
                Some(NextBatch::Healthy(id)) => {
                    let Some(deliveries) = self.healthy_deliveries(id, member, turn) else {
                        continue;
                    };
                    self.send_healthy(member, id, deliveries, turn);
                    AttemptKind::First
                }
                None => {
                    without_work.push(member);
                    continue;
                }
            };
            self.members.chose(member);
            self.is_turn_of_first = kind == AttemptKind::Retry;
            has_delivered = true;
        }
        has_delivered
    }

    /// The next batch for a member. While first attempts are ready, retries get every second batch and half of the
    /// workers at most. The classes share the part of each kind.
    fn next_batch(&mut self, member_idx: MemberIdx) -> Option<NextBatch> {
        let member = self.members.get(member_idx);
        let n_events = member.speed.batch_size();
        let n_with_last_key = if self.is_stateful() { member.speed.run_size() } else { n_events };
        let adaptive = BatchSize::Adaptive { n_events, n_with_last_key };
        let declaration = member.declaration.as_ref()?;
        let first = self.scheduler.classes_by_claim(AttemptKind::First).find_map(|class| {
            let tracked = self.scheduler.peek(member_idx, AttemptKind::First, class);
            if class == PriorityClass::Normal
                && let Some(id) = self.scheduler.next_healthy(member_idx, tracked)
            {
                return Some(NextBatch::Healthy(id));
            }
            let is_batched = self.scheduler.is_batched(tracked?, declaration);
            let size = if is_batched { BatchSize::Fixed(declaration.batching) } else { adaptive };
            let waits = self.scheduler.waits_to_fill(member_idx, class, size);
            (!waits).then_some(NextBatch::Tracked { kind: AttemptKind::First, class, size })
        });
        let n_retries = self.scheduler.batches().running(member_idx).n_retries;
        let may_retry =
            first.is_none() || (!self.is_turn_of_first && 2 * n_retries < member.n_workers);
        if !may_retry {
            return first;
        }
        let kind = AttemptKind::Retry;
        let mut classes = self.scheduler.classes_by_claim(kind);
        let class = classes.find(|&class| self.scheduler.peek(member_idx, kind, class).is_some());
        class.map(|class| NextBatch::Tracked { kind, class, size: adaptive }).or(first)
    }

    pub(crate) fn send_batch(
        &mut self,
        member: MemberIdx,
        kind: AttemptKind,
        ids: &[TrackedId],
        turn: &mut TurnContext<'_>,
    ) {
        let Self { scheduler, outcome_queue, members, .. } = self;
        let Some(&first) = ids.first() else { return };
        debug_assert!(
            members.can_deliver(turn.sessions),
            "nothing is delivered until every member has resumed"
        );
        // Even the reaction of its service has crashed a process. A possible poison event is alone
        // in its batch.
        if scheduler.get(first).n_crashes() > EVENT_CRASHES_MAX
            && let Some(error) = scheduler.get(first).history().and_then(EventHistory::final_error)
        {
            return outcome_queue.dead_letter(
                first,
                error.reason,
                &error.message,
                Vec::new(),
                scheduler,
                turn,
            );
        }
        let deliveries = scheduler.deliveries(ids, outcome_queue.epoch());
        let redrive = |(position, &id)| Some((position, scheduler.get(id).redrive()?));
        let redriven = (0..).zip(ids).filter_map(redrive).collect();
        let sent = self.new_batch(member, kind, ids.iter().copied().map(Some).collect(), turn);
        self.send_deliveries(member, sent.id, deliveries, redriven, turn);
        self.scheduler.add_batch(sent);
    }

    fn send_healthy(
        &mut self,
        member: MemberIdx,
        id: HealthyId,
        deliveries: Vec<Delivery>,
        turn: &mut TurnContext<'_>,
    ) {
        let sent = self.new_batch(member, AttemptKind::First, vec![None; deliveries.len()], turn);
        self.send_deliveries(member, sent.id, deliveries, Vec::new(), turn);
        self.scheduler.add_healthy_batch(id, sent);
    }

    fn new_batch(
        &self,
        member: MemberIdx,
        kind: AttemptKind,
        events: Vec<Option<TrackedId>>,
        turn: &mut TurnContext<'_>,
    ) -> SentBatch {
        let session =
            turn.sessions.get(&self.members.get(member).node).expect("it can take events");
        SentBatch {
            id: session.batch_id(turn.batch_ids.next()),
            member,
            kind,
            had_turn: self.is_turn_of_first == (kind == AttemptKind::First),
            events,
            n_reported: 0,
            failed_keys: FailedKeys::default(),
        }
    }

    fn send_deliveries(
        &mut self,
        member: MemberIdx,
        batch: BatchId,
        deliveries: Vec<Delivery>,
        redriven: Vec<(u32, u64)>,
        turn: &mut TurnContext<'_>,
    ) {
        let Self { scheduler, members, .. } = self;
        let group = turn.group;
        let runs = deliveries.chunk_by(|a, b| a.topic == b.topic).filter_map(<[_]>::first);
        let new_topics = runs
            .filter(|it| members.get_mut(member).named_topics.insert(it.topic))
            .filter_map(|it| Some((it.topic, scheduler.types.topics().get(&it.topic)?.clone())))
            .collect();
        members.send(
            member,
            ToMember::Deliver { group, batch, deliveries, redriven, new_topics },
            turn,
        );
    }
}
