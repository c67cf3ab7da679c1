//! A client's service at its host: connects the client's requests and subscription with the lease table.
//!
//! It sits behind a mutex, and requests drive it from their own tasks, so a job needs no task switch here. Nothing
//! waits under the lock: timers and commands belong to the [service's task](super::service_task).

use std::sync::Arc;
use std::time::Duration;
use std::{fmt, mem};

use parking_lot::Mutex;
use tidings_actors::actors::abort_on_panic::AbortOnPanic;
use tidings_actors::error::CommandError;
use tidings_actors::status::registry::SupervisorState;
use tidings_api::{ClientState, CrashRequest};
use tidings_core::{Input, Leader, member};
use tidings_types::layout::acks::cut_message;
use tidings_types::name::service_of;
use tokio::time::sleep;

use crate::http_consumers::claims::Standing;
use crate::http_consumers::doorbell::News;
use crate::http_consumers::error::LeaseError;
use crate::http_consumers::lease::{GRACE_MIN, Lease};
use crate::http_consumers::lease_table::{LeaseTable, Membership, Requester};
use crate::http_consumers::notice::Notice;
use crate::http_consumers::request::{Consumer, Grant, Holder, LeaseCall, LeaseTerms};
use crate::http_consumers::subscriber::Subscriber;
use crate::http_consumers::token::{LeaseKey, Token};

/// How long a request waits for the claims of its tokens.
pub(super) const DECISION_TIMEOUT: Duration = Duration::from_secs(2);
/// How often requests and the task check undecided claims.
pub(super) const DECISION_INTERVAL: Duration = Duration::from_millis(25);
/// How long a consumer without requests and leases stays in its group. Joining costs entries in the log.
pub(super) const LEAVE_AFTER: Duration = Duration::from_secs(5);
/// The same for a silent client, so that operators can still see why its jobs have moved.
const SILENT_LEAVE_AFTER: Duration = Duration::from_secs(60);
/// The time without a request after which the read model of a client may be outdated. A client with workers always has
/// a request waiting.
const ABSENT_AFTER: Duration = Duration::from_secs(2);
/// How long a batch waits for a subscriber's socket before it returns to the leader.
const CONGESTED_AFTER: Duration = Duration::from_secs(1);
/// The time without a leader after which a client is sent to another node. An election takes less.
const CUT_OFF_AFTER: Duration = Duration::from_secs(2);

/// A service, from the time it joins its group until it leaves.
pub(super) struct SharedService {
    pub(super) consumer: Arc<Consumer>,
    service: Mutex<Option<Service>>,
}

pub(super) struct Service {
    pub(super) member: Arc<Membership>,
    pub(super) table: LeaseTable,
    subscriber: Option<Subscriber>,
    /// The highest `sequence` so far; `None` if the client does not list its tokens.
    sequence: Option<u64>,
    generation: Generation,
    /// The generation in which the client last listed its tokens.
    listed_in: Option<Generation>,
    /// The secret and the lease duration of the latest request.
    holder: Holder,
    duration: Duration,
    /// The last step of the client's graceful stop.
    pub(super) stop: Option<ClientState>,
    /// Whether the leader was told to deliver nothing more.
    pub(super) is_draining: bool,
    /// Whether the client has a newer instance in the group.
    pub(super) is_superseded: bool,
    /// Since when the node has known no leader.
    leaderless_since: Option<Duration>,
    /// When the task wakes by itself.
    pub(super) task_wakes_at: Duration,
    /// The instance's removals from the group, as of the last turn.
    n_removals: u64,
    /// When the last request for events has stopped waiting, at the latest.
    waits_until: Duration,
    used_at: Duration,
    news: Vec<News>,
}

/// Changes whenever the client's last list of tokens becomes outdated. Only a request of the current generation may
/// get events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Generation(u64);

/// The result of polling a subscription.
pub(super) enum Push {
    Ready(Grant),
    Pending,
    Ended,
}

impl SharedService {
    pub(super) const fn new(consumer: Arc<Consumer>) -> Self {
        Self { consumer, service: Mutex::new(None) }
    }

    pub(super) fn open(&self, member: Arc<Membership>) {
        *self.service.lock() = Some(Service::new(member));
    }

    pub(super) fn close(&self) -> Option<Service> {
        self.service.lock().take()
    }

    /// Runs `change` with the current time; `None` if the service is not in its group.
    pub(super) fn turn<R>(&self, change: impl FnOnce(&mut Service, Duration) -> R) -> Option<R> {
        let mut locked = self.service.lock();
        let service = locked.as_mut()?;
        let _guard = AbortOnPanic { actor: "leases" };
        let now = service.member.instance().now();
        service.read_news(now);
        let result = change(service, now);
        service.advance(now);
        Some(result)
    }

    /// Reads the lease table, which is cheaper than a turn.
    pub(super) fn read<R>(&self, read: impl FnOnce(&LeaseTable) -> R) -> Option<R> {
        self.service.lock().as_ref().map(|service| read(&service.table))
    }

    /// Waits until each token is open or stale, and returns the stale ones.
    pub(super) async fn decided(&self, tokens: &[Token]) -> Result<Vec<Token>, LeaseError> {
        let find_stale = |table: &LeaseTable| -> Result<Vec<Token>, Standing> {
            let mut stale = Vec::new();
            for token in tokens.iter().filter(|it| table.get(it).is_none()) {
                match table.claims.standing(token) {
                    Standing::Stale => stale.push(*token),
                    standing => return Err(standing),
                }
            }
            Ok(stale)
        };
        loop {
            match self.read(find_stale) {
                Some(Ok(stale)) => return Ok(stale),
                Some(Err(Standing::Undecided)) => sleep(DECISION_INTERVAL).await,
                Some(Err(_)) | None => return Err(LeaseError::Undecided),
            }
        }
    }
}

impl fmt::Debug for SharedService {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SharedService").field("consumer", &self.consumer).finish_non_exhaustive()
    }
}

// A reply fails only if its client has disconnected.
impl Service {
    fn new(member: Arc<Membership>) -> Self {
        let now = member.instance().now();
        Self {
            table: LeaseTable::new(Arc::clone(&member)),
            subscriber: None,
            sequence: None,
            generation: Generation(0),
            listed_in: None,
            holder: None,
            duration: LEAVE_AFTER,
            stop: None,
            is_draining: false,
            is_superseded: false,
            leaderless_since: None,
            task_wakes_at: now,
            n_removals: member.instance().catalog().groups.n_removals(member.group),
            waits_until: now,
            used_at: now,
            news: Vec::new(),
            member,
        }
    }

    /// Whether the client is known to take its tokens to its next host.
    pub(super) fn can_move(&self) -> bool {
        self.sequence.is_some() || self.table.claims.has_seen_tokens()
    }

    /// Whether the client's latest list is still valid. It then has no tokens that this service does not know.
    pub(super) fn knows_all_tokens(&self) -> bool {
        self.listed_in == Some(self.generation)
            && (self.subscriber.is_some() || self.table.demand.has_requests())
    }

    pub(super) fn is_paused(&self) -> bool {
        self.subscriber.as_ref().is_some_and(Subscriber::is_paused)
    }

    /// Whether the client has not needed this service for so long that it should leave its group.
    pub(super) fn is_idle(&self, now: Duration) -> bool {
        let is_silent = self.member.hosted.presence().missed_for(now).is_some();
        now >= self.used_at + if is_silent { SILENT_LEAVE_AFTER } else { LEAVE_AFTER }
    }

    /// Fails if the node may be cut off from its cluster. The client then takes its jobs and outcomes elsewhere.
    pub(super) fn check_leader(&self, now: Duration) -> Result<(), LeaseError> {
        let Some(since) = self.leaderless_since else { return Ok(()) };
        let timeout = CUT_OFF_AFTER * self.member.node.profile().timeout_factor.unwrap_or(1);
        if now >= since + timeout && self.can_move() {
            return Err(CommandError::NotProposed.into());
        }
        Ok(())
    }

    /// Takes the news in a lease request, and starts to reclaim its tokens. Returns `None` for a late request.
    pub(super) fn admit(&mut self, call: &LeaseCall, now: Duration) -> Option<Generation> {
        if let Some(holding) = &call.holding {
            if self.sequence >= Some(holding.sequence) {
                return None;
            }
            self.sequence = Some(holding.sequence);
            self.end_requests(None, now);
            self.listed_in = Some(self.generation);
            self.table.keep_listed(&holding.tokens, now);
            self.table.reclaim(&holding.tokens, now);
        }
        self.member.hosted.presence().note_request(now);
        self.holder.clone_from(&call.holder);
        self.duration = call.terms.duration;
        let Consumer { group, plan, .. } = &*self.member.consumer;
        if plan.is_broadcast {
            let read_models = self.member.instance().read_models();
            read_models.set_down(group, call.is_down(), now);
            if plan.workers.is_some() && now > self.waits_until + ABSENT_AFTER {
                read_models.fall_behind(now);
            }
        }
        self.waits_until = now;
        // The requests of a client that drains must not keep it draining for ever.
        if self.stop.is_none() || self.table.claims.has_undecided() {
            self.used_at = now;
        }
        self.show_health(call.crash.as_ref(), now);
        Some(self.generation)
    }

    /// Queues an admitted request. Without the current generation, it gets an empty response.
    pub(super) fn wait(
        &mut self,
        generation: Option<Generation>,
        requester: Requester,
        terms: LeaseTerms,
        now: Duration,
    ) {
        self.waits_until = now + terms.wait;
        if !self.may_wait(generation, terms) {
            let _ = requester.reply.send(Ok(self.member.empty_grant()));
        } else if let Err(Requester { reply, .. }) = self.table.demand.wait(requester, terms, now) {
            let group = self.member.consumer.group.clone();
            let _ = reply.send(Err(LeaseError::TooManyRequests { group }));
        }
    }

    /// Starts an admitted subscription. Without the current generation, it ends at once.
    pub(super) fn subscribe(&mut self, generation: Option<Generation>, subscriber: Subscriber) {
        if self.may_wait(generation, subscriber.terms) {
            self.member.doorbell.redirect(Some(Arc::clone(&subscriber.wake)));
            self.subscriber = Some(subscriber);
        }
    }

    pub(super) fn next_push(&mut self, generation: Option<Generation>, now: Duration) -> Push {
        let is_current = generation == Some(self.generation);
        let Some(subscriber) = self.subscriber.as_mut().filter(|_| is_current) else {
            return Push::Ended;
        };
        subscriber.is_congested = false;
        let must_push = mem::take(&mut subscriber.must_push);
        if subscriber.wants_events()
            && let Some(grant) = self.table.grant(subscriber.terms, self.holder.as_ref(), now)
        {
            return Push::Ready(grant);
        }
        if must_push { Push::Ready(self.member.empty_grant()) } else { Push::Pending }
    }

    pub(super) fn unsubscribe(&mut self, generation: Option<Generation>, now: Duration) {
        if generation == Some(self.generation) && self.subscriber.is_some() {
            self.end_requests(None, now);
            self.disconnected(now);
        }
    }

    pub(super) fn note_report(&mut self, now: Duration) {
        self.used_at = now;
        self.member.hosted.presence().note_report(now);
    }

    pub(super) fn note_stop(&mut self, state: ClientState, now: Duration) {
        self.drain(now);
        self.stop = Some(state);
        self.member.instance().condition().set_draining();
        self.end_requests(None, now);
        self.member.doorbell.task.notify_one();
    }

    /// Begins to drain the service. The leader delivers nothing more, and the instance leaves the group once its
    /// outcomes are committed.
    pub(super) fn drain(&mut self, now: Duration) {
        if mem::replace(&mut self.is_draining, true) {
            return;
        }
        let Membership { consumer, group, .. } = &*self.member;
        let instance = self.member.instance();
        instance.pubsub().tell(Input::Member(member::Input::ServiceDraining { group: *group }));
        instance
            .registry()
            .change(&consumer.group, |it| it.set_state(SupervisorState::Draining, now));
    }

    /// Checks the client's liveness and permissions. Returns the expired leases, which the caller must end.
    pub(super) fn check(&mut self, now: Duration) -> Vec<Lease> {
        self.follow_leader(now);
        self.check_subscriber(now);
        let has_workers = self.member.consumer.plan.workers.is_some();
        if has_workers && (self.table.has_leases() || self.is_paused()) {
            let mut presence = self.member.hosted.presence();
            if presence.silence(now) >= self.duration && !self.table.demand.has_requests() {
                presence.note_missed();
            }
        }
        let forbidden = self.table.forbidden_tokens();
        if !forbidden.is_empty() {
            self.table.release_tokens(&forbidden, now);
            self.request_new_list(now);
        }
        self.table.excuse_silence(now);
        let expired = self.detach(|_, lease| lease.expires_at <= now, now);
        let reported_at = self.member.hosted.presence().reported_at();
        let unread = expired.iter().filter(|it| !it.is_received && it.is_abandoned(reported_at));
        if let Some(event) = unread.flat_map(Lease::iter).next() {
            self.table.claims.note_unread(event.token);
        }
        expired
    }

    /// Tells the client at once that its read model has caught up, or has fallen behind.
    pub(super) fn announce_catch_up(&mut self, now: Duration) {
        self.end_waits(None, now);
        if let Some(subscriber) = &mut self.subscriber {
            subscriber.must_push = true;
            subscriber.wake.notify_one();
        }
    }

    /// Ends the subscription, and answers all waiting requests with an error or without events.
    pub(super) fn end_requests(&mut self, error: Option<&LeaseError>, now: Duration) {
        self.end_waits(error, now);
        self.end_subscription();
    }

    pub(super) fn end_subscription(&mut self) {
        self.generation.0 += 1;
        if let Some(subscriber) = self.subscriber.take() {
            self.member.doorbell.redirect(None);
            subscriber.wake.notify_one();
        }
    }

    /// Returns the events of leases to the leader, from which the client can reclaim them.
    pub(super) fn drop_leases(
        &mut self,
        is_chosen: impl Fn(LeaseKey, &Lease) -> bool,
        now: Duration,
    ) {
        let leases = self.detach(is_chosen, now);
        self.table.release(&leases, now);
    }

    fn detach(
        &mut self,
        is_chosen: impl Fn(LeaseKey, &Lease) -> bool,
        now: Duration,
    ) -> Vec<Lease> {
        let leases = self.table.detach(is_chosen);
        if !leases.is_empty() {
            self.request_new_list(now);
        }
        leases
    }

    /// Makes the client list its tokens before it gets more events, which it might otherwise be running already.
    fn request_new_list(&mut self, now: Duration) {
        if self.sequence.is_some() {
            self.end_requests(None, now);
        }
    }

    fn may_wait(&self, generation: Option<Generation>, terms: LeaseTerms) -> bool {
        let only_stays_connected =
            self.stop == Some(ClientState::Draining) && terms.n_events_max == 0;
        generation == Some(self.generation) && (self.stop.is_none() || only_stays_connected)
    }

    fn end_waits(&mut self, error: Option<&LeaseError>, now: Duration) {
        for Requester { reply, .. } in self.table.demand.end_waits(now, |_| true) {
            let _ = reply.send(error.cloned().map_or_else(|| Ok(self.member.empty_grant()), Err));
        }
    }

    fn read_news(&mut self, now: Duration) {
        if let Some(refusal) = LeaseError::of_node(self.member.node.condition()) {
            self.end_requests(Some(&refusal), now);
        }
        // After a removal from the group, other members may get the leased events.
        let n_removals = self.member.instance().catalog().groups.n_removals(self.member.group);
        if mem::replace(&mut self.n_removals, n_removals) != n_removals {
            self.drop_leases(|_, _| true, now);
            self.table.claims.note_removal();
        }
        let mut buffer = mem::take(&mut self.news);
        self.member.doorbell.take(&mut buffer);
        for news in &buffer {
            match news {
                News::Ready(worker) => {
                    self.table.offer(*worker, self.holder.as_ref(), self.duration, now);
                }
                News::Cancelled(worker, events) => {
                    for token in self.table.cancel(*worker, events) {
                        self.notify_cancelled(token);
                    }
                }
                News::Unsent(unsent) => self.drop_leases(|key, _| key == *unsent, now),
                News::Restarted => {
                    self.drop_leases(|_, _| true, now);
                    self.table.claims.fence(|_| true);
                }
            }
        }
        buffer.clear();
        self.news = buffer;
    }

    fn notify_cancelled(&self, token: Token) {
        if let Some(subscriber) = &self.subscriber {
            let service = service_of(self.member.consumer.group.as_str()).0.to_owned();
            subscriber.notifier.send(Notice::Cancel { service, token });
        }
    }

    /// Answers the requests that are due, and adapts the number of workers.
    fn advance(&mut self, now: Duration) {
        let has_requests = self.table.demand.has_requests();
        if has_requests || self.subscriber.is_some() || self.table.has_leases() {
            self.used_at = now;
        }
        self.table.demand.is_subscribed =
            self.subscriber.as_ref().is_some_and(Subscriber::wants_events);
        if has_requests {
            self.answer_requests(now);
        }
        self.table.resize(now);
        if let Some(at) = self.table.demand.wake_at().filter(|&at| at < self.task_wakes_at) {
            self.task_wakes_at = at;
            self.member.doorbell.task.notify_one();
        }
    }

    fn answer_requests(&mut self, now: Duration) {
        for Requester { reply, .. } in self.table.demand.end_waits(now, |it| it.reply.is_closed()) {
            if reply.send(Ok(self.member.empty_grant())).is_err() {
                self.disconnected(now);
            }
        }
        // A request needs its workers even if it is answered at once.
        self.table.resize(now);
        while let Some(request) = self.table.demand.next_request(now) {
            let Some(grant) = self.table.grant(request.terms, request.reply.holder.as_ref(), now)
            else {
                return self.table.demand.put_back(request);
            };
            if request.reply.reply.send(Ok(grant)).is_err() {
                self.disconnected(now);
            }
        }
    }

    fn follow_leader(&mut self, now: Duration) {
        let is_leaderless = self.member.node.condition().leader() == Leader::Unknown;
        self.leaderless_since = is_leaderless.then_some(self.leaderless_since.unwrap_or(now));
        let Err(error) = self.check_leader(now) else { return };
        self.end_requests(Some(&error), now);
        // If the whole cluster lacks a leader, no node takes the client's heartbeats.
        if !self.member.node.condition().is_draining() {
            for lease in self.table.leases_mut() {
                lease.expires_at = lease.expires_at.max(now + GRACE_MIN);
            }
        }
    }

    fn check_subscriber(&mut self, now: Duration) {
        let Some(subscriber) = &mut self.subscriber else { return };
        let was_paused = subscriber.is_paused();
        if subscriber.check_pulse(now) {
            self.member.hosted.presence().note_report(now);
        }
        subscriber.is_congested |=
            self.table.demand.offered_at().is_some_and(|at| now >= at + CONGESTED_AFTER);
        if subscriber.is_paused() != was_paused {
            subscriber.wake.notify_one();
            if self.member.consumer.plan.is_broadcast {
                self.member.instance().read_models().fall_behind(now);
            }
        }
        if !subscriber.is_paused() {
            self.waits_until = now;
        } else if subscriber.has_expired() {
            self.end_subscription();
        }
    }

    /// Shortens the leases of a client whose connection has ended. It has probably crashed, and their keys should not
    /// wait for long.
    fn disconnected(&mut self, now: Duration) {
        self.member.hosted.presence().note_disconnection();
        if self.member.consumer.plan.workers.is_some() {
            let timeout_factor = self.member.node.profile().timeout_factor.unwrap_or(1);
            for lease in self.table.leases_mut() {
                lease.start_grace(timeout_factor, now);
            }
        }
    }

    /// Shows the health that the client has reported. The client supervises its own resources and tasks, and operators
    /// see them like the children of a supervisor.
    fn show_health(&self, crash: Option<&CrashRequest>, now: Duration) {
        let state = match crash {
            _ if self.stop.is_some() => SupervisorState::Draining,
            Some(CrashRequest { is_down: true, .. }) => SupervisorState::Restarting,
            _ => SupervisorState::Running,
        };
        self.member.instance().registry().change(&self.member.consumer.group, |status| {
            status.set_state(state, now);
            status.reason = crash.map(|crash| cut_message(&crash.reason).to_owned());
        });
    }
}
