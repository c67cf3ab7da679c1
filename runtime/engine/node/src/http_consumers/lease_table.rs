//! The leases of one consumer: it grants them from the batches of its workers, takes their outcomes, and ends them.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use tidings_actors::process::ProcessHandle;
use tidings_actors::service::steps::{StepClient, StepLogError};
use tidings_core::worker_batches::Delivery;
use tidings_types::hand_over::{ClientKey, HandedOverEvent};
use tidings_types::id::{GroupId, WorkerId};
use tidings_types::layout::command::PoisonEvent;
use tidings_types::limits::HAND_OVER_HOLD;
use tidings_types::name::TopicName;
use tidings_types::offset::TopicOffset;
use tidings_types::seam::{Rng, SplitMix, millis};
use tokio::sync::mpsc::{Sender, UnboundedSender};
use tracing::warn;

use crate::handle::NodeHandle;
use crate::http_consumers::client_worker::{ClientWorker, Offer};
use crate::http_consumers::demand::Demand;
use crate::http_consumers::hand_over;
use crate::http_consumers::hosted_instance::HostedInstance;
use crate::http_consumers::notice::{Notice, Notifier};
use crate::http_consumers::plan::Plan;
use crate::http_consumers::request::{
    Consumer, EventOutcome, Grant, GrantGuard, Holder, Lease, LeaseError, LeaseId, LeaseState,
    LeaseTerms, LeasedEvent, LeasedEventRef, Outcome, Reply, Request, RunningHandler, StepAccess,
    StepPurpose,
};
use crate::http_consumers::resize::Resize;

/// The bytes of events and states at which a lease takes no further batch.
const LEASE_BYTES: usize = 2 << 20;
/// How long the leases of a client with workers last after its connection has ended. Such a client sends a heartbeat
/// each second.
const DISCONNECTED_LEASE: Duration = Duration::from_secs(3);

/// A consumer as a member of its group.
pub(super) struct Membership<'a> {
    pub(super) node: &'a NodeHandle,
    /// The instance that the node hosts for the client.
    pub(super) instance: &'a ProcessHandle,
    pub(super) hosted: &'a HostedInstance,
    pub(super) consumer: &'a Arc<Consumer>,
    pub(super) group: GroupId,
    /// The id of the consumer's task.
    pub(super) task: u64,
    /// The queue of that task.
    pub(super) queue: &'a Sender<Request>,
}

pub(super) struct LeaseTable<'a> {
    member: &'a Membership<'a>,
    demand: Demand<Requester>,
    workers: BTreeMap<WorkerId, ClientWorker>,
    leases: BTreeMap<u64, OpenLease>,
    doorbell: UnboundedSender<WorkerId>,
    rng: SplitMix,
}

/// A client that waits for a lease.
pub(super) struct Requester {
    pub(super) reply: Reply<Grant>,
    pub(super) holder: Holder,
    pub(super) notifier: Option<Notifier>,
    /// The number that the client has given to its request.
    pub(super) request_number: Option<u64>,
}

struct OpenLease {
    lease: Arc<Lease>,
    /// The indices of the events without an outcome.
    open: BTreeSet<usize>,
    /// The indices of the open events that are cancelled.
    cancelled: BTreeSet<usize>,
    duration: Duration,
    holder: Holder,
    /// The socket on which the lease was granted; `None` over plain HTTP.
    notifier: Option<Notifier>,
    /// The number that the client has given to the request for it.
    request_number: Option<u64>,
    /// Whether it has events that were handed over, and the client has not reported yet.
    is_resuming: bool,
    granted_at: Duration,
    expires_at: Duration,
}

// A reply fails only if its client has disconnected.
impl<'a> LeaseTable<'a> {
    pub(super) fn new(member: &'a Membership<'a>, doorbell: UnboundedSender<WorkerId>) -> Self {
        let demand = match member.consumer.plan.workers {
            Some(_) if member.consumer.only_resumes => Demand::resuming(0),
            Some(n_workers) => Demand::resuming(n_workers),
            None => Demand::new(None),
        };
        Self {
            member,
            demand,
            workers: BTreeMap::new(),
            leases: BTreeMap::new(),
            doorbell,
            rng: SplitMix::new(getrandom::u64().expect("the node got random bytes at its start")),
        }
    }

    /// Whether no request waits and no event is leased.
    pub(super) fn is_empty(&self) -> bool {
        self.demand.is_empty()
    }

    /// When [`Self::advance`] has work, unless an input comes first.
    pub(super) fn wake_at(&self) -> Option<Duration> {
        self.demand.wake_at()
    }

    pub(super) fn wait(&mut self, requester: Requester, terms: LeaseTerms, now: Duration) {
        if let Err(Requester { reply, .. }) = self.demand.wait(requester, terms, now) {
            let group = self.member.consumer.group.clone();
            let _ = reply.send(Err(LeaseError::TooManyRequests { group }));
        }
    }

    /// Ends the requests whose responses the client will never read, and the leases that they have got.
    pub(super) fn end_abandoned(&mut self, numbers: Range<u64>, now: Duration) {
        if numbers.is_empty() {
            return;
        }
        let is_abandoned = |number: Option<u64>| number.is_some_and(|it| numbers.contains(&it));
        let ended = self.demand.end_waits(now, |it| is_abandoned(it.request_number));
        for Requester { reply, .. } in ended {
            let _ = reply.send(Ok(self.answer(None)));
        }
        self.end_leases(|it| is_abandoned(it.request_number), |_| Outcome::Release, now);
    }

    /// Passes on the cancellations of a worker whose doorbell has rung, and offers its batch.
    pub(super) fn offer(&mut self, worker: WorkerId, now: Duration) {
        let cancelled = self.workers.get(&worker).map(ClientWorker::take_cancelled);
        if let Some(events) = cancelled.filter(|events| !events.is_empty()) {
            self.leases.values_mut().for_each(|lease| lease.cancel(worker, &events));
        }
        if self.workers.get(&worker).is_some_and(|it| it.offer(now).is_some()) {
            self.demand.offer(worker, now);
        }
    }

    /// Answers the requests that are due, and adapts the number of workers.
    pub(super) fn advance(&mut self, now: Duration) {
        for Requester { reply, .. } in self.demand.end_waits(now, |it| it.reply.is_closed()) {
            if reply.send(Ok(self.answer(None))).is_err() {
                self.disconnected(now);
            }
        }
        // A request needs its workers even if it is answered at once.
        self.resize(now);
        self.grant(now);
        self.resize(now);
    }

    /// Answers all waiting requests with an error, or without events.
    pub(super) fn end_waits(&mut self, error: Option<&LeaseError>, now: Duration) {
        for Requester { reply, .. } in self.demand.end_waits(now, |_| true) {
            let _ = reply.send(error.cloned().map_or_else(|| Ok(self.answer(None)), Err));
        }
    }

    /// Shows operators which open events of a lease run.
    pub(super) fn note_running(&self, number: u64, handlers: Vec<RunningHandler>, now: Duration) {
        let Some(lease) = self.leases.get(&number) else { return };
        for handler in handlers.into_iter().filter(|it| lease.open.contains(&it.idx)) {
            if let Some(event) = lease.lease.events.get(handler.idx)
                && let Some(worker) = self.workers.get(&event.worker)
            {
                worker.note_running(event, handler, now);
            }
        }
    }

    pub(super) fn find(&self, number: u64) -> Result<Arc<Lease>, LeaseError> {
        self.leases.get(&number).map(|it| Arc::clone(&it.lease)).ok_or(LeaseError::Ended)
    }

    /// Takes outcomes, and extends their lease, which follows its client to a new secret.
    pub(super) fn report(
        &mut self,
        number: u64,
        holder: Holder,
        outcomes: Vec<EventOutcome>,
        now: Duration,
    ) -> Result<LeaseState, LeaseError> {
        let mut lease = self.leases.remove(&number).ok_or(LeaseError::Ended)?;
        if mem::take(&mut lease.is_resuming) {
            self.end_hand_overs(&lease);
        }
        self.finish(&mut lease, outcomes, now);
        let cancelled = lease.cancelled.iter().copied().collect();
        let state = LeaseState { cancelled, n_open: lease.open.len(), expires_in: lease.duration };
        if state.n_open > 0 {
            self.leases
                .insert(number, OpenLease { holder, expires_at: now + lease.duration, ..lease });
        }
        Ok(state)
    }

    /// Extends a lease, and returns the client for the steps of one of its open events.
    pub(super) fn access_steps(
        &mut self,
        access: StepAccess,
        now: Duration,
    ) -> Result<StepClient, LeaseError> {
        let StepAccess { event: LeasedEventRef { lease: id, topic, offset }, purpose, holder } =
            access;
        let lease = self.find(id.number)?;
        let is_open = |idx| self.leases.get(&id.number).is_some_and(|it| it.open.contains(&idx));
        let mut events = lease.events.iter().enumerate();
        let found =
            events.find(|(_, it)| it.delivery.offset == offset && it.topic == topic.as_str());
        let (_, event) = found.filter(|&(idx, _)| is_open(idx)).ok_or(StepLogError::Fenced)?;
        self.worker(event.worker).note_steps(event);
        let mut released = Vec::new();
        match purpose {
            StepPurpose::Open => {
                for (idx, _) in events.take_while(|(_, later)| later.worker == event.worker) {
                    released.push(EventOutcome {
                        idx,
                        outcome: Outcome::Release,
                        duration: None,
                        trace: None,
                    });
                }
            }
            StepPurpose::Record => {}
            StepPurpose::RenewAttempts => self.worker(event.worker).renew_attempts(event),
        }
        self.report(id.number, holder, released, now)?;
        Ok(StepClient::new(self.member.instance.clone(), self.member.group, event.delivery.clone()))
    }

    pub(super) fn extend_leases(&mut self, by: Duration) {
        self.leases.values_mut().for_each(|lease| lease.expires_at += by);
    }

    /// Keeps the leases of a silent client while one of its handlers may be the cause. When it runs again, it has a few
    /// seconds for its heartbeats.
    pub(super) fn excuse_stall(&mut self, now: Duration) {
        let Membership { hosted, consumer, task, .. } = self.member;
        let until = self.leases.values().filter_map(|it| it.stalls_until(&consumer.plan)).max();
        let mut stall = hosted.lock_stall();
        stall.allow(*task, until);
        let Some(silence) = stall.excused_silence(now) else { return };
        for lease in self.leases.values_mut().filter(|lease| silence >= lease.duration / 2) {
            lease.expires_at = lease.expires_at.max(now + DISCONNECTED_LEASE);
        }
    }

    /// The open events of the leases that have expired while their client was silent. A client that still reports on
    /// other leases has not crashed: it has lost a response, or has had no time to read it.
    pub(super) fn crash_suspects(&self, reported_at: Duration, now: Duration) -> Vec<PoisonEvent> {
        let suspect = |event: &LeasedEvent| {
            let Delivery { topic, offset, n_crashes, .. } = event.delivery;
            PoisonEvent { group: self.member.group, topic, offset, n_crashes }
        };
        let expired = self.leases.values().filter(|lease| lease.expires_at <= now);
        let silence = |lease: &OpenLease| lease.duration.min(DISCONNECTED_LEASE) / 2;
        let abandoned = expired.filter(|lease| reported_at + silence(lease) < lease.expires_at);
        abandoned.flat_map(OpenLease::open_events).map(suspect).collect()
    }

    /// Ends the leases that have expired. A single event has failed an attempt, but the node cannot know which event
    /// of a run has started.
    pub(super) fn expire(&mut self, now: Duration) {
        let Consumer { group, plan, .. } = &**self.member.consumer;
        for lease in self.leases.values().filter(|lease| lease.expires_at <= now) {
            warn!(service = %group, instance = %self.member.instance.id(), n_events = lease.open.len(), "a lease has expired");
        }
        let has_leader = self.member.instance.member_lease().is_valid(now);
        let outcome = |lease: &OpenLease| match plan.workers {
            Some(_) => Outcome::Release,
            // The reports of a healthy client may have failed.
            None if !has_leader => Outcome::Release,
            None => Outcome::Timeout(format!(
                "the lease expired: no report came for {:?}",
                lease.duration
            )),
        };
        self.end_leases(|lease| lease.expires_at <= now, outcome, now);
    }

    /// Ends all leases. Their events lose no attempt.
    pub(super) fn release_all(&mut self, now: Duration) {
        self.end_leases(|_| true, |_| Outcome::Release, now);
    }

    /// Ends a lease that its client has not got. Its events lose no attempt, and their hand-overs go on.
    pub(super) fn give_back(&mut self, number: u64, now: Duration) {
        self.end_leases(|it| it.lease.id.number == number, |_| Outcome::Release, now);
    }

    /// The open events of all leases. The node cannot know which events of a run have started.
    pub(super) fn events_to_hand_over(&self, client: ClientKey) -> Vec<HandedOverEvent> {
        let mut events = Vec::new();
        for (&number, lease) in &self.leases {
            events.extend(lease.open_events().map(|it| HandedOverEvent {
                event: TopicOffset::new(it.delivery.topic, it.delivery.offset),
                key_hash: it.delivery.event.key_hash,
                row_hash: self.workers.get(&it.worker).and_then(|worker| worker.row_hash(it)),
                client,
                lease: number,
            }));
        }
        events
    }

    /// Ends all leases, because the hand-over of their events is committed.
    pub(super) fn handed_over(&mut self, now: Duration) {
        let hold_ms = millis(HAND_OVER_HOLD);
        for open in self.leases.values() {
            open.notify(Notice::HandedOver { lease: open.lease.id.to_string(), hold_ms });
        }
        self.release_all(now);
    }

    /// Ends the hand-overs that have brought the events of a lease, which the client is now known to have.
    fn end_hand_overs(&self, lease: &OpenLease) {
        let &Membership { node, group, .. } = self.member;
        let number = lease.lease.id.number;
        let resumed = lease.open_events().filter(|it| it.delivery.resumption.is_some());
        let events: BTreeSet<_> =
            resumed.map(|it| TopicOffset::new(it.delivery.topic, it.delivery.offset)).collect();
        // This lease may be handed over too before the command is proposed.
        let is_earlier = move |of: GroupId, it: &HandedOverEvent| {
            of == group && events.contains(&it.event) && it.lease != number
        };
        node.core().spawn(hand_over::end(node.clone(), is_earlier));
    }

    /// Ends the leases whose holders could no longer get their events.
    pub(super) fn release_forbidden(&mut self, now: Duration) {
        let Membership { node, consumer, .. } = self.member;
        let is_forbidden = |lease: &OpenLease| {
            let Some(secret) = &lease.holder else { return false };
            node.parts.credentials.authenticate(secret, node.wall_ms()).is_none_or(|credential| {
                let mut topics =
                    lease.open_events().flat_map(|event| TopicName::new(&*event.topic));
                topics.any(|topic| !credential.permissions.may_consume(&consumer.group, &topic))
            })
        };
        self.end_leases(is_forbidden, |_| Outcome::Release, now);
    }

    /// Ends all leases and workers. The waiting requests are dropped, so that they look for a new task.
    pub(super) fn close(mut self, now: Duration) {
        self.release_all(now);
        self.member.hosted.lock_stall().allow(self.member.task, None);
        self.workers.into_values().for_each(|worker| worker.stop(self.member.instance));
    }

    pub(super) fn answer(&self, lease: Option<Arc<Lease>>) -> Grant {
        let &Membership { instance, consumer, queue, .. } = self.member;
        let is_catching_up = instance.read_models().behind_since(&consumer.group).is_some();
        let guard = lease.as_ref().map(|lease| GrantGuard::new(queue.clone(), lease.id.number));
        Grant { instance: instance.id(), is_catching_up, lease, guard: guard.unwrap_or_default() }
    }

    /// Shortens the leases of a client whose connection has ended. It has probably crashed, and their keys should not
    /// wait for long.
    fn disconnected(&mut self, now: Duration) {
        self.member.hosted.lock_stall().note_disconnection();
        if self.member.consumer.plan.workers.is_some() {
            let latest =
                now + DISCONNECTED_LEASE * self.member.node.profile().timeout_factor.unwrap_or(1);
            self.leases.values_mut().for_each(|it| it.expires_at = it.expires_at.min(latest));
        }
    }

    fn grant(&mut self, now: Duration) {
        let &Membership { node, consumer, task, .. } = self.member;
        while let Some(request) = self.demand.next_request(now) {
            let events = self.take_events(request.terms.n_events_max, now);
            if events.is_empty() {
                return self.demand.put_back(request);
            }
            let number = self.rng.next_u64();
            let open = (0..events.len()).collect();
            let is_resuming = events.iter().any(|it| it.delivery.resumption.is_some());
            let id = LeaseId { node: node.id(), group: consumer.group.clone(), task, number };
            let lease = Arc::new(Lease { id, consumer: Arc::clone(consumer), events });
            let Requester { reply, holder, notifier, request_number } = request.reply;
            let duration = request.terms.duration;
            let sent = reply.send(Ok(self.answer(Some(Arc::clone(&lease)))));
            self.leases.insert(
                number,
                OpenLease {
                    lease,
                    open,
                    cancelled: BTreeSet::new(),
                    duration,
                    holder,
                    notifier,
                    request_number,
                    is_resuming,
                    granted_at: now,
                    expires_at: now + duration,
                },
            );
            if sent.is_err() {
                self.give_back(number, now);
                self.disconnected(now);
            }
        }
    }

    /// Takes whole batches while they fit into a lease.
    ///
    /// A single event that has failed before is leased alone: it may have killed its client, and other events must not
    /// lose their attempts because of it.
    fn take_events(&mut self, n_events_max: usize, now: Duration) -> Vec<LeasedEvent> {
        let takes_runs = self.member.consumer.plan.workers.is_some();
        let mut events = Vec::new();
        let mut n_bytes = 0;
        while let Some(id) = self.demand.oldest_offer() {
            let offer = self.worker(id).offer(now);
            let (n_events, is_alone) = match offer {
                Some(Offer { n_events, .. }) if takes_runs => (n_events.min(n_events_max), false),
                Some(Offer { is_retry, .. }) => (1, is_retry),
                None => (0, false),
            };
            let fits =
                events.len() + n_events <= n_events_max && n_bytes < LEASE_BYTES && !is_alone;
            if !fits && !events.is_empty() {
                break;
            }
            self.demand.take_offer();
            let lent = offer.map(|_| self.worker(id).lend(n_events, now)).unwrap_or_default();
            if lent.is_empty() {
                self.demand.free(id);
            } else if is_alone {
                return lent;
            }
            for LeasedEvent { delivery, row, .. } in &lent {
                n_bytes +=
                    delivery.event.encoded_bytes() + row.as_ref().map_or(0, |it| it.state.len());
            }
            events.extend(lent);
        }
        events
    }

    fn end_leases(
        &mut self,
        is_chosen: impl Fn(&OpenLease) -> bool,
        outcome: impl Fn(&OpenLease) -> Outcome,
        now: Duration,
    ) {
        let ended: BTreeMap<_, _>;
        (ended, self.leases) =
            mem::take(&mut self.leases).into_iter().partition(|(_, it)| is_chosen(it));
        for mut lease in ended.into_values() {
            let of_event =
                |&idx| EventOutcome { idx, outcome: outcome(&lease), duration: None, trace: None };
            let outcomes = lease.open.iter().map(of_event).collect();
            self.finish(&mut lease, outcomes, now);
        }
    }

    /// Applies outcomes to the open events of a lease. The first outcome of an event counts, so a client may repeat a
    /// report whose response was lost.
    fn finish(&mut self, lease: &mut OpenLease, outcomes: Vec<EventOutcome>, now: Duration) {
        let mut changed = BTreeSet::new();
        for EventOutcome { idx, outcome, duration, trace } in outcomes {
            let event = lease.lease.events.get(idx).filter(|_| lease.open.contains(&idx));
            let Some(event) = event else { continue };
            if matches!(outcome, Outcome::Overdue) {
                self.note_overdue(event);
                continue;
            }
            lease.open.remove(&idx);
            if let Some(trace) = trace {
                self.worker(event.worker).set_trace(event, trace);
            }
            // The log has settled a cancelled event, so its outcome comes too late.
            if lease.cancelled.remove(&idx) {
                self.worker(event.worker).set_cancelled(event, now);
            } else {
                self.worker(event.worker).set_outcome(event, outcome, duration, now);
            }
            changed.insert(event.worker);
        }
        for id in changed {
            if self.worker(id).advance(now) {
                self.demand.free(id);
            }
        }
    }

    fn note_overdue(&mut self, event: &LeasedEvent) {
        self.demand.set_overdue(event.worker);
        let Membership { instance, consumer, .. } = self.member;
        instance.condition().note_error(format!(
            "{}: the handler of {}@{} goes on after its timeout, and its key waits for its end",
            consumer.group,
            event.topic,
            event.delivery.position()
        ));
    }

    fn worker(&mut self, id: WorkerId) -> &mut ClientWorker {
        self.workers.get_mut(&id).expect("only workers without an offer or a lease are stopped")
    }

    fn resize(&mut self, now: Duration) {
        let Resize { added, removed } = self.demand.resize(now);
        if added.is_empty() && removed.is_empty() {
            return;
        }
        let &Membership { instance, consumer, group, .. } = self.member;
        for id in added {
            let seed = self.rng.next_u64();
            let worker = ClientWorker::start(
                instance,
                Arc::clone(consumer),
                group,
                id,
                self.doorbell.clone(),
                seed,
            );
            self.workers.insert(id, worker);
        }
        removed.iter().filter_map(|id| self.workers.remove(id)).for_each(|it| it.stop(instance));
        // A spare worker is listed while it has an event, so that operators see the progress of a resumed handler.
        let listed = self.workers.iter().filter(|&(&id, _)| Some(id) != self.demand.idle_spare());
        let children: Vec<_> = listed.map(|(_, worker)| worker.status()).collect();
        instance.registry().change(&consumer.group, |status| {
            status.n_workers = children.len() as u32;
            status.children = children;
        });
    }
}

impl OpenLease {
    /// Sends a notice to the client, if it has a socket.
    fn notify(&self, notice: Notice) {
        if let Some(notifier) = &self.notifier {
            notifier.send(notice);
        }
    }

    /// Tells the client of its open events among these events of a worker.
    fn cancel(&mut self, worker: WorkerId, events: &[TopicOffset]) {
        for &idx in &self.open {
            let Some(event) = self.lease.events.get(idx) else { continue };
            let Delivery { topic, offset, .. } = event.delivery;
            if event.worker == worker
                && events.contains(&TopicOffset::new(topic, offset))
                && self.cancelled.insert(idx)
            {
                let lease = self.lease.id.to_string();
                let topic = event.topic.clone();
                self.notify(Notice::Cancel { lease, topic, offset: offset.get() });
            }
        }
    }

    /// Until when the handlers of the open events may stall their client.
    fn stalls_until(&self, plan: &Plan) -> Option<Duration> {
        if plan.handlers.iter().all(|handler| handler.stall.is_zero()) {
            return None;
        }
        let stall_of = |event: &LeasedEvent| {
            let topic = TopicName::new(&*event.topic).ok()?;
            Some(plan.handler(&topic, event.delivery.event.kind()).ok()?.stall)
        };
        Some(self.granted_at + self.open_events().filter_map(stall_of).max()?)
    }

    fn open_events(&self) -> impl Iterator<Item = &LeasedEvent> {
        self.open.iter().filter_map(|&idx| self.lease.events.get(idx))
    }
}
