//! The leases of one consumer: it grants them from the batches of its workers, takes their outcomes, and ends them.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use tidings_actors::process::ProcessHandle;
use tidings_actors::service::steps::StepClient;
use tidings_core::worker_batches::Delivery;
use tidings_link::instances::Secret;
use tidings_types::claim::{Claim, ClaimKind};
use tidings_types::id::{GroupId, WorkerId};
use tidings_types::layout::command::PoisonEvent;
use tidings_types::name::TopicName;
use tidings_types::offset::TopicOffset;
use tidings_types::seam::{Rng, SplitMix};
use tracing::warn;

use crate::handle::NodeHandle;
use crate::http_consumers::claims::{Claimant, Claims, Standing};
use crate::http_consumers::client_worker::{ClientWorker, Offer};
use crate::http_consumers::demand::Demand;
use crate::http_consumers::doorbell::Doorbell;
use crate::http_consumers::error::LeaseError;
use crate::http_consumers::hosted_instance::HostedInstance;
use crate::http_consumers::lease::{GRACE_MIN, Lease, OpenEvent};
use crate::http_consumers::request::{
    Consumer, EventOutcome, Grant, GrantGuard, Holder, LeaseTerms, LeasedEvent, Outcome, Receipt,
    Reply, RunningHandler, StepPurpose,
};
use crate::http_consumers::resize::Resize;
use crate::http_consumers::token::{GrantPlace, LeaseKey, Token};

/// The bytes of events and states at which a lease takes no further batch.
const LEASE_BYTES: usize = 2 << 20;

/// A consumer as a member of its group.
pub(super) struct Membership {
    pub(super) node: NodeHandle,
    pub(super) hosted: Arc<HostedInstance>,
    pub(super) consumer: Arc<Consumer>,
    pub(super) group: GroupId,
    /// The ID of the consumer's task.
    pub(super) task: u32,
    pub(super) doorbell: Arc<Doorbell>,
}

pub(super) struct LeaseTable {
    member: Arc<Membership>,
    pub(super) demand: Demand<Requester>,
    pub(super) claims: Claims,
    workers: BTreeMap<WorkerId, ClientWorker>,
    leases: BTreeMap<LeaseKey, Lease>,
    /// The workers with outcomes that [`Self::flush`] has yet to pass on.
    changed: Vec<WorkerId>,
    next_lease: LeaseKey,
    rng: SplitMix,
}

/// A client that waits for a lease.
pub(super) struct Requester {
    pub(super) reply: Reply<Grant>,
    pub(super) holder: Holder,
}

impl Membership {
    /// The instance that the node hosts for the client.
    pub(super) fn instance(&self) -> &ProcessHandle {
        &self.hosted.handle
    }

    /// `None` if the client cannot claim events.
    pub(super) fn claimant(&self) -> Option<Claimant> {
        Some(Claimant {
            client: self.consumer.client_key()?,
            instance: self.instance().profile().id,
        })
    }

    pub(super) fn is_catching_up(&self) -> bool {
        self.consumer.plan.is_broadcast
            && self.instance().read_models().behind_since(&self.consumer.group).is_some()
    }

    pub(super) fn empty_grant(&self) -> Grant {
        Grant {
            instance: self.instance().id(),
            is_catching_up: self.is_catching_up(),
            events: Vec::new(),
            fenced: Vec::new(),
            guard: GrantGuard::default(),
        }
    }
}

impl LeaseTable {
    pub(super) fn new(member: Arc<Membership>) -> Self {
        Self {
            demand: member
                .consumer
                .plan
                .workers
                .map_or_else(|| Demand::new(None), Demand::with_spares),
            claims: Claims::new(member.consumer.token_client(), member.task),
            workers: BTreeMap::new(),
            leases: BTreeMap::new(),
            changed: Vec::new(),
            next_lease: LeaseKey { node: member.node.id(), task: member.task, number: 0 },
            rng: SplitMix::new(getrandom::u64().expect("the node got random bytes at its start")),
            member,
        }
    }

    pub(super) fn group(&self) -> GroupId {
        self.member.group
    }

    pub(super) fn has_leases(&self) -> bool {
        !self.leases.is_empty()
    }

    /// The event of an open token.
    pub(super) fn get(&self, token: &Token) -> Option<&Arc<LeasedEvent>> {
        self.leases.get(&token.place.lease)?.get(token)
    }

    /// Handles a worker that may have a batch. A claimed event is leased at once, on the given terms.
    pub(super) fn offer(
        &mut self,
        id: WorkerId,
        holder: Option<&Secret>,
        duration: Duration,
        now: Duration,
    ) {
        let Some(offer) = self.workers.get(&id).and_then(|it| it.offer(now)) else { return };
        if !self.demand.spares.occupy(id) {
            return self.demand.offer(id, now);
        }
        let place = GrantPlace { lease: self.next_lease, run: 0, idx: 0 };
        let event = self.worker(id).lend(place, 1, now).pop();
        let token = self.claims.decide(offer.first, event.as_ref().map(|it| it.token.fingerprint));
        self.member.doorbell.task.notify_one();
        let Some(event) = event else { return self.demand.free(id) };
        self.claims.fence_key(event.token.key_hash);
        if let Some(token) = token {
            let new_lease = || Lease::new(holder.cloned(), duration, now);
            let lease = self.leases.entry(token.place.lease).or_insert_with(new_lease);
            lease.insert(Arc::new(LeasedEvent { token, ..event }));
        } else {
            self.finish(
                &OpenEvent { event: Arc::new(event), is_cancelled: false },
                Outcome::Release,
                None,
                now,
            );
            self.flush(now);
        }
    }

    /// Marks a worker's events as cancelled, and returns their tokens.
    pub(super) fn cancel(&mut self, worker: WorkerId, events: &[TopicOffset]) -> Vec<Token> {
        let mut tokens = Vec::new();
        for open in self.leases.values_mut().flat_map(|lease| &mut lease.events) {
            let event = &open.event;
            if event.worker == worker && !open.is_cancelled && events.contains(&event.token.event) {
                tokens.push(event.token);
                open.is_cancelled = true;
            }
        }
        tokens
    }

    /// Leases the offered events, if there are any.
    pub(super) fn grant(
        &mut self,
        terms: LeaseTerms,
        holder: Option<&Secret>,
        now: Duration,
    ) -> Option<Grant> {
        self.demand.oldest_offer()?;
        // The numbers wrap around.
        while self.leases.contains_key(&self.next_lease) {
            self.next_lease.number = self.next_lease.number.wrapping_add(1);
        }
        let key = self.next_lease;
        self.next_lease.number = key.number.wrapping_add(1);
        let events = self.take_events(key, terms.n_events_max, now);
        if events.is_empty() {
            return None;
        }
        let mut lease = Lease::new(holder.cloned(), terms.duration, now);
        lease.events.reserve_exact(events.len());
        for event in &events {
            self.claims.fence_key(event.token.key_hash);
            lease.events.push_back(OpenEvent { event: Arc::clone(event), is_cancelled: false });
        }
        self.leases.insert(key, lease);
        let guard = GrantGuard::new(Arc::clone(&self.member.doorbell), key);
        Some(Grant { events, guard, ..self.member.empty_grant() })
    }

    /// Releases everything that is missing from the client's complete list of tokens.
    pub(super) fn keep_listed(&mut self, tokens: &[Token], now: Duration) {
        let listed: HashSet<_> = tokens.iter().copied().collect();
        self.claims.keep_listed(&listed);
        let lost = self.open_events().map(|it| it.token).filter(|it| !listed.contains(it));
        self.release_tokens(&lost.collect::<Vec<_>>(), now);
    }

    /// Extends the leases of the open tokens, and claims the claimable ones.
    pub(super) fn reclaim(&mut self, tokens: &[Token], now: Duration) {
        let mut claimable = Vec::new();
        for token in tokens {
            let lease = self.leases.get_mut(&token.place.lease);
            if let Some(lease) = lease.filter(|lease| lease.get(token).is_some()) {
                lease.extend(now);
            } else if self.claims.standing(token) == Standing::Claimable {
                claimable.push(token);
            } else {
                self.claims.note_named(token, now);
            }
        }
        if claimable.is_empty() {
            return;
        }
        let open_keys: HashSet<_> = self.open_events().map(|it| it.token.key_hash).collect();
        for token in claimable {
            if open_keys.contains(&token.key_hash) {
                self.claims.release(token);
            } else {
                self.claims.start(*token, now);
            }
        }
        self.member.doorbell.task.notify_one();
    }

    /// Applies outcomes, and extends the leases of `tokens`, which follow their client to a new secret. The first
    /// outcome of an event counts, so a client may repeat a report whose response was lost.
    pub(super) fn report(
        &mut self,
        tokens: &[Token],
        outcomes: Vec<EventOutcome>,
        running: Vec<RunningHandler>,
        holder: Option<&Secret>,
        now: Duration,
    ) -> Result<Receipt, LeaseError> {
        let mut receipt = Receipt::default();
        let mut keys = Vec::new();
        for token in tokens {
            if self.get(token).is_none() {
                self.check_stale(token)?;
                receipt.fenced.push(*token);
            } else if keys.last() != Some(&token.place.lease) {
                keys.push(token.place.lease);
            }
        }
        if keys.is_empty() {
            return Err(LeaseError::Ended);
        }
        for handler in running {
            if let Some(token) = tokens.get(handler.idx) {
                self.note_running(token, handler, now);
            }
        }
        for outcome in outcomes {
            if let Some(token) = tokens.get(outcome.idx) {
                self.apply(token, outcome, now);
            }
        }
        self.flush(now);
        keys.sort_unstable();
        keys.dedup();
        for key in keys {
            let Some(lease) = self.leases.get_mut(&key) else { continue };
            lease.extend(now);
            lease.holder = holder.cloned();
            let cancelled = lease.events.iter().filter(|it| it.is_cancelled);
            receipt.cancelled.extend(cancelled.map(|it| it.event.token));
        }
        Ok(receipt)
    }

    /// Applies outcomes that the node has found without the client.
    pub(super) fn settle(&mut self, outcomes: Vec<(Token, Outcome)>, now: Duration) {
        for (token, outcome) in outcomes {
            let Some(OpenEvent { event, is_cancelled }) = self.remove(&token) else { continue };
            let outcome = if is_cancelled { Outcome::Release } else { outcome };
            self.worker(event.worker).set_settled(&event, outcome);
            self.changed.push(event.worker);
        }
        self.flush(now);
    }

    /// The client for the steps of an open token. Unlike [`Self::access_steps`], it changes nothing.
    pub(super) fn step_client(&self, token: &Token) -> Option<StepClient> {
        let delivery = self.get(token)?.delivery.clone();
        Some(StepClient::new(self.member.instance().clone(), self.member.group, delivery))
    }

    /// Fails if a token that is not open can still be reclaimed.
    pub(super) fn check_stale(&self, token: &Token) -> Result<(), LeaseError> {
        match self.claims.standing(token) {
            Standing::Stale => Ok(()),
            Standing::Claimable | Standing::Undecided => Err(LeaseError::Undecided),
        }
    }

    /// Extends a token's lease, and returns the client for its steps.
    pub(super) fn access_steps(
        &mut self,
        token: &Token,
        purpose: StepPurpose,
        holder: Option<&Secret>,
        now: Duration,
    ) -> Result<StepClient, LeaseError> {
        self.report(&[*token], Vec::new(), Vec::new(), holder, now)?;
        let event = Arc::clone(self.get(token).ok_or(LeaseError::Ended)?);
        self.worker(event.worker).note_steps(&event);
        match purpose {
            StepPurpose::Open => {
                let granted = self.leases.get(&token.place.lease).into_iter().flat_map(Lease::iter);
                let later: Vec<_> =
                    granted.map(|it| it.token).filter(|it| it.follows(token)).collect();
                self.release_tokens(&later, now);
                self.claims.fence(|it| it.follows(token));
            }
            StepPurpose::Record => {}
            StepPurpose::RenewAttempts => self.worker(event.worker).renew_attempts(&event),
        }
        self.step_client(token).ok_or(LeaseError::Ended)
    }

    pub(super) fn leases_mut(&mut self) -> impl Iterator<Item = &mut Lease> {
        self.leases.values_mut()
    }

    /// Keeps the leases of a silent client while one of its handlers may be the cause. When it runs again, it has a few
    /// seconds for its heartbeats.
    pub(super) fn excuse_silence(&mut self, now: Duration) {
        let max_silence = self.open_events().map(|it| it.max_silence).max();
        let mut presence = self.member.hosted.presence();
        presence.allow_silence(self.member.task, max_silence);
        if !presence.is_excused(now) {
            return;
        }
        let silence = presence.silence(now);
        for lease in self.leases.values_mut().filter(|lease| silence >= lease.duration / 2) {
            lease.expires_at = lease.expires_at.max(now + GRACE_MIN);
        }
    }

    /// Takes leases out of the table, and makes their tokens claimable. The caller must end them.
    pub(super) fn detach(&mut self, is_chosen: impl Fn(LeaseKey, &Lease) -> bool) -> Vec<Lease> {
        let chosen = self.leases.iter().filter(|&(&key, lease)| is_chosen(key, lease));
        let keys: Vec<_> = chosen.map(|(&key, _)| key).collect();
        let leases: Vec<_> = keys.iter().filter_map(|key| self.leases.remove(key)).collect();
        for event in leases.iter().flat_map(Lease::iter) {
            let row_hash = self.row_hash(event);
            self.claims.note_dropped(event.token, row_hash);
        }
        leases
    }

    /// The events of expired leases that may have crashed their client.
    pub(super) fn crash_suspects(&self, expired: &[Lease]) -> Vec<PoisonEvent> {
        let suspect = |event: &LeasedEvent| {
            let Delivery { topic, offset, n_crashes, .. } = event.delivery;
            PoisonEvent { group: self.member.group, topic, offset, n_crashes }
        };
        let reported_at = self.member.hosted.presence().reported_at();
        let abandoned = expired.iter().filter(|lease| lease.is_abandoned(reported_at));
        abandoned.flat_map(Lease::iter).map(suspect).collect()
    }

    /// Ends expired leases. A single event has failed an attempt, but the node cannot know which event of a run has
    /// started.
    pub(super) fn expire(&mut self, expired: &[Lease], now: Duration) {
        let Consumer { group, plan, .. } = &*self.member.consumer;
        let instance = self.member.instance();
        for lease in expired {
            warn!(service = %group, instance = %instance.id(), n_events = lease.events.len(), "a lease has expired");
        }
        // Without a leader, the reports of a healthy client may have failed.
        if plan.workers.is_some() || !instance.member_lease().is_valid(now) {
            return self.release(expired, now);
        }
        for lease in expired {
            let error = format!("the lease expired: no report received for {:?}", lease.duration);
            for open in &lease.events {
                self.finish(open, Outcome::Timeout(error.clone()), None, now);
            }
        }
        self.flush(now);
    }

    /// Ends detached leases. Their events lose no attempt, although their handlers may have run.
    pub(super) fn release(&mut self, leases: &[Lease], now: Duration) {
        for lease in leases {
            for open in &lease.events {
                self.finish(open, Outcome::Release, Some(lease.duration), now);
            }
        }
        self.flush(now);
    }

    /// The claims that keep all open events for the client's next host.
    pub(super) fn keep_claims(&self, claimant: Claimant) -> Vec<Claim> {
        let keep = |it: &LeasedEvent| claimant.claim(ClaimKind::Keep, &it.token, self.row_hash(it));
        self.open_events().map(keep).collect()
    }

    /// The claims that hold the long jobs for the client if this node goes silent.
    pub(super) fn hold_claims(&self, claimant: Claimant, now: Duration) -> Vec<Claim> {
        let mut claims = Vec::new();
        for lease in self.leases.values() {
            let Some(kind) = lease.hold(now) else { continue };
            let hold =
                |event: &LeasedEvent| claimant.claim(kind, &event.token, self.row_hash(event));
            claims.extend(lease.iter().map(hold));
        }
        claims
    }

    pub(super) fn open_events(&self) -> impl Iterator<Item = &LeasedEvent> {
        self.leases.values().flat_map(Lease::iter)
    }

    /// Ends all leases and workers. The waiting requests are dropped, so that they look for a new task.
    pub(super) fn close(mut self, now: Duration) {
        let leases = self.detach(|_, _| true);
        self.release(&leases, now);
        self.member.hosted.presence().allow_silence(self.member.task, None);
        for worker in self.workers.into_values() {
            worker.stop(self.member.instance());
        }
    }

    /// The tokens of the leases whose holders may no longer read their events.
    pub(super) fn forbidden_tokens(&self) -> Vec<Token> {
        let Membership { node, consumer, .. } = &*self.member;
        let is_forbidden = |lease: &&Lease| {
            let Some(secret) = &lease.holder else { return false };
            node.parts.credentials.authenticate(secret, node.wall_ms()).is_none_or(|credential| {
                let mut topics = lease.iter().flat_map(|event| TopicName::new(&*event.topic));
                topics.any(|topic| !credential.permissions.may_consume(&consumer.group, &topic))
            })
        };
        self.leases.values().filter(is_forbidden).flat_map(Lease::iter).map(|it| it.token).collect()
    }

    /// Makes open tokens stale. Their events lose no attempt.
    pub(super) fn release_tokens(&mut self, tokens: &[Token], now: Duration) {
        for token in tokens {
            if let Some(open) = self.remove(token) {
                self.finish(&open, Outcome::Release, None, now);
            }
        }
        self.flush(now);
    }

    /// Starts and stops workers to match the demand.
    pub(super) fn resize(&mut self, now: Duration) {
        let Resize { added, removed } = self.demand.resize(now);
        if added.is_empty() && removed.is_empty() {
            return;
        }
        let Membership { consumer, group, doorbell, .. } = &*self.member;
        let instance = self.member.instance();
        for id in added {
            let seed = self.rng.next_u64();
            let worker = ClientWorker::start(
                instance,
                Arc::clone(consumer),
                *group,
                id,
                Arc::clone(doorbell),
                seed,
            );
            self.workers.insert(id, worker);
        }
        removed.iter().filter_map(|id| self.workers.remove(id)).for_each(|it| it.stop(instance));
        // A spare worker is listed while it has an event, so that operators see the progress of a reclaimed job.
        let listed = self.workers.iter().filter(|&(&id, _)| Some(id) != self.demand.spares.idle());
        let children: Vec<_> = listed.map(|(_, worker)| worker.status()).collect();
        instance.registry().change(&consumer.group, |status| {
            status.n_workers = children.len() as u32;
            status.children = children;
        });
    }

    /// Takes whole batches while they fit into a lease.
    ///
    /// A single event that has failed before is leased alone: it may have killed its client, and other events must not
    /// lose their attempts because of it.
    fn take_events(
        &mut self,
        lease: LeaseKey,
        n_events_max: usize,
        now: Duration,
    ) -> Vec<Arc<LeasedEvent>> {
        let takes_runs = self.member.consumer.plan.workers.is_some();
        let mut events = Vec::new();
        let mut n_bytes = 0;
        let mut run = 0;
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
            let place = GrantPlace { lease, run, idx: events.len() as u16 };
            let lent =
                offer.map(|_| self.worker(id).lend(place, n_events, now)).unwrap_or_default();
            if lent.is_empty() {
                self.demand.free(id);
                continue;
            }
            for LeasedEvent { delivery, row, .. } in &lent {
                n_bytes +=
                    delivery.event.encoded_bytes() + row.as_ref().map_or(0, |it| it.state.len());
            }
            events.extend(lent.into_iter().map(Arc::new));
            if is_alone || run == u8::MAX {
                break;
            }
            run += 1;
        }
        events
    }

    fn note_running(&mut self, token: &Token, handler: RunningHandler, now: Duration) {
        let Some(lease) = self.leases.get_mut(&token.place.lease) else { return };
        lease.note_runtime(handler.duration);
        if let Some(event) = lease.get(token)
            && let Some(worker) = self.workers.get(&event.worker)
        {
            worker.note_running(event, handler, now);
        }
    }

    fn apply(&mut self, token: &Token, reported: EventOutcome, now: Duration) {
        let EventOutcome { outcome, duration, trace, .. } = reported;
        if matches!(outcome, Outcome::Overdue) {
            return self.note_overdue(token);
        }
        let Some(open) = self.remove(token) else { return };
        if let Some(trace) = trace {
            self.worker(open.event.worker).set_trace(&open.event, trace);
        }
        self.finish(&open, outcome, duration, now);
    }

    fn remove(&mut self, token: &Token) -> Option<OpenEvent> {
        let lease = self.leases.get_mut(&token.place.lease)?;
        let open = lease.remove(token)?;
        if lease.events.is_empty() {
            self.leases.remove(&token.place.lease);
        }
        Some(open)
    }

    fn finish(
        &mut self,
        open: &OpenEvent,
        outcome: Outcome,
        duration: Option<Duration>,
        now: Duration,
    ) {
        let event = &open.event;
        // The log has settled a cancelled event, so its outcome comes too late.
        if open.is_cancelled {
            self.worker(event.worker).set_cancelled(event, now);
        } else {
            self.worker(event.worker).set_outcome(event, outcome, duration, now);
        }
        if self.changed.last() != Some(&event.worker) {
            self.changed.push(event.worker);
        }
    }

    /// Sends the new outcomes to the leader, in one report per worker.
    fn flush(&mut self, now: Duration) {
        self.changed.sort_unstable();
        self.changed.dedup();
        for id in self.changed.drain(..) {
            if self.workers.get_mut(&id).is_some_and(|worker| worker.advance(now)) {
                self.demand.free(id);
            }
        }
    }

    fn note_overdue(&mut self, token: &Token) {
        let Some(event) = self.get(token).cloned() else { return };
        self.demand.set_overdue(event.worker);
        self.member.instance().condition().note_error(format!(
            "{}: the handler of {}@{} goes on after its timeout, and its key waits for its end",
            self.member.consumer.group,
            event.topic,
            event.delivery.position()
        ));
    }

    fn row_hash(&self, event: &LeasedEvent) -> Option<u64> {
        self.workers.get(&event.worker).filter(|_| event.token.lacks_row)?.row_hash(event)
    }

    fn worker(&mut self, id: WorkerId) -> &mut ClientWorker {
        self.workers.get_mut(&id).expect("only workers without an offer or a lease are stopped")
    }
}
