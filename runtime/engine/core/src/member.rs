//! Group member: connects the workers of this process with the leader's dispatcher.
//!
//! ```text
//!   leader ──Deliver──▶ member ──Deliver──▶ any idle worker
//!     ▲                   │                   │
//!     └── Report, Resume ─┘ ◀──── Report ─────┘
//! ```
//!
//! It keeps the events that its workers hold, and each outcome until the leader confirms it. This
//! state survives sessions, links and leaders: without a leader the workers finish the events that
//! they hold, and the next leader gets the outcomes. The state is lost with the process, and so are
//! the workers.
//!
//! An event that has not started must not wait behind a slow event while other workers are free. So
//! after [`RETURN_AFTER`] in the queue or at a worker, the unstarted events of a batch return to the
//! leader.
//!
//! The member lease: a worker starts an event only before this lease ends. The leader removes a
//! silent member only when that lease has long expired.
//! A removed member finishes its running events. When it has joined again, the leader decides whether they count.
//!
//! A hosted instance that gets no events becomes *dormant*: it hardly pings, and so has no lease. The pings of its host
//! keep it in its groups. It pings at once when events arrive, and starts them after the reply.
//!
//! Invariant: a batch is kept until its worker has reported all of it and every outcome is
//! confirmed. The leader limits how much that can be: by the number of workers, and by the
//! events of a group that are in flight.

mod held_batch;

mod resume_parts;

mod worker_pool;

#[cfg(test)]
mod member_test;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use tidings_types::id::{GroupId, Incarnation, WorkerId};
use tidings_types::limits::{
    DORMANT_AFTER, DORMANT_PING_INTERVAL, IDLE_PING_INTERVAL, MEMBER_LEASE, MEMBER_RECEIVED_BYTES,
    PING_INTERVAL, RESUME_BYTES_MAX, RETURN_AFTER,
};

use crate::declaration::Declaration;
use crate::member::held_batch::HeldBatch;
use crate::member::resume_parts::{ResumeParts, split_report};
use crate::member::worker_pool::{Assignment, WorkerPool};
use crate::output::{Note, Output};
use crate::session::{MemberService, Resume, SessionId, ToLeader, ToMember};
use crate::worker_batches::{BatchId, BatchReport, Delivery, Outcomes, Recall};

/// An input from the services and workers of this process.
#[derive(Clone, Debug)]
pub enum Input {
    /// A service is stopping. Its unstarted events return, but reports of its workers are still accepted.
    ServiceDraining { group: GroupId },
    /// The process is stopping. All its services drain, including services that start later.
    Drain,
    /// The handlers of a service may use the read models of this process. Comes before its workers are up.
    UsesReadModels { group: GroupId },
    /// While a read model is behind, the services that may use it take no events, and return their unstarted events.
    ReadModels { are_behind: bool },
    /// A worker is ready for batches. A restarted worker counts as a new worker. Comes after the
    /// reply to [`JoinGroup`](crate::Input::JoinGroup).
    WorkerUp { group: GroupId, worker: WorkerId },
    /// A worker has stopped. Its last reports must come before this. Events without an outcome were
    /// not started.
    WorkerDown { group: GroupId, worker: WorkerId },
    /// Outcomes of delivered events.
    Report { group: GroupId, worker: WorkerId, report: BatchReport },
}

/// The group member of a process, for all of its groups.
#[derive(Debug)]
pub struct Member {
    incarnation: Incarnation,
    /// Scales the ping interval and the lease. `None` on a lone node, which needs neither.
    timeout_factor: Option<u32>,
    session: Option<SessionId>,
    n_sessions: u64,
    groups: BTreeMap<GroupId, Service>,
    /// When batches return their unstarted events, the earliest first. Outdated entries are harmless.
    timers: VecDeque<(Duration, GroupId, BatchId)>,
    /// Bytes of deliveries whose arrival was not reported in this session.
    received_bytes: usize,
    is_draining: bool,
    are_read_models_behind: bool,
    newest_batch: BatchId,
    /// When the newest ping with a reply was sent.
    lease_start: Option<Duration>,
    next_ping_at: Duration,
    /// From when the member may be dormant; `None` unless a node hosts this process.
    dormant_from: Option<Duration>,
    /// Messages that the process has not taken yet.
    to_leader: VecDeque<(SessionId, ToLeader)>,
    /// The earliest wake-up that the process has not taken yet.
    wake_at: Option<Duration>,
}

#[derive(Debug, Default)]
struct Service {
    /// The declaration of the service; `None` until the service is up.
    declaration: Option<Declaration>,
    /// Since when the service gets no more events.
    drains_since: Option<Duration>,
    pool: WorkerPool,
    batches: BTreeMap<BatchId, HeldBatch>,
    /// The workers whose batches no longer count.
    void_workers: BTreeSet<WorkerId>,
    uses_read_models: bool,
    /// Whether it waits for the read models of this process. The leader is told that it has no workers.
    is_on_hold: bool,
}

impl Service {
    /// The workers that the leader can use.
    fn n_workers(&self) -> u32 {
        if self.is_on_hold {
            return 0;
        }
        self.pool.n_workers().saturating_sub(self.void_workers.len()) as u32
    }
}

impl Member {
    /// A member without a connection. The leader's failure detector must have
    /// the same `timeout_factor`: 1, or more for longer timeouts.
    pub const fn new(incarnation: Incarnation, timeout_factor: u32) -> Self {
        Self {
            incarnation,
            timeout_factor: Some(timeout_factor),
            session: None,
            n_sessions: 0,
            groups: BTreeMap::new(),
            timers: VecDeque::new(),
            received_bytes: 0,
            is_draining: false,
            are_read_models_behind: false,
            newest_batch: BatchId::new(0),
            lease_start: None,
            next_ping_at: Duration::ZERO,
            dormant_from: None,
            to_leader: VecDeque::new(),
            wake_at: None,
        }
    }

    /// The member of a lone node. No other node can lead, so it needs no pings and no lease.
    pub const fn alone(incarnation: Incarnation) -> Self {
        let mut member = Self::new(incarnation, 1);
        member.timeout_factor = None;
        member
    }

    /// Lets the member become dormant, because a node hosts its process. Comes before the first session.
    pub const fn set_hosted(&mut self) {
        self.dormant_from = Some(Duration::ZERO);
    }

    /// Until when workers may start events, by the monotonic clock of this process.
    pub fn member_lease_end(&self) -> Duration {
        let Some(timeout_factor) = self.timeout_factor else { return Duration::MAX };
        self.lease_start.map_or(Duration::ZERO, |sent| sent + MEMBER_LEASE * timeout_factor)
    }

    /// Whether no event is in flight and every outcome is confirmed. Then a drained process may
    /// stop.
    pub fn is_idle(&self) -> bool {
        self.groups.values().all(|service| service.batches.is_empty())
    }

    /// Whether a stopping service has settled all of its events, and can get no more: the leader has
    /// replied to a ping that followed the news.
    pub fn is_drained(&self, group: GroupId) -> bool {
        let Some(service) = self.groups.get(&group) else { return true };
        let Some(since) = service.drains_since else { return false };
        service.batches.is_empty() && self.lease_start.is_some_and(|sent| sent > since)
    }

    /// The batches that are at a worker or wait for a worker.
    pub fn running_batches(&self) -> Vec<BatchId> {
        let batches = self.groups.values().flat_map(|service| &service.batches);
        batches.filter(|(_, held)| held.is_running()).map(|(&batch, _)| batch).collect()
    }

    /// Takes the next message for the leader. It may be dropped if the connection is closed.
    pub fn next_message(&mut self) -> Option<(SessionId, ToLeader)> {
        self.to_leader.pop_front()
    }

    /// Takes the time at which the member has asked for [`Member::wake`].
    pub const fn take_wake_at(&mut self) -> Option<Duration> {
        self.wake_at.take()
    }

    /// Does everything that is due, and asks for the next wake-up.
    pub fn wake<R>(&mut self, now: Duration, out: &mut Vec<Output<R>>) {
        self.return_overdue(now, out);
        self.ping_if_due(now);
    }

    /// Tells the leader that a service has started, or has resumed after a drain. Comes after the reply to the command
    /// that makes this process a member of the group.
    pub fn service_up<R>(
        &mut self,
        now: Duration,
        group: GroupId,
        declaration: Declaration,
        out: &mut Vec<Output<R>>,
    ) {
        let service = self.groups.entry(group).or_default();
        service.declaration = Some(declaration.clone());
        service.drains_since = None;
        if self.is_draining {
            return self.drain(now, group, out);
        }
        self.send(ToLeader::ServiceUp { group, declaration: Box::new(declaration) });
    }

    /// Handles an input of a service or a worker.
    ///
    /// # Panics
    /// If a worker reports on more events than were delivered to it.
    pub fn turn<R>(&mut self, now: Duration, input: Input, out: &mut Vec<Output<R>>) {
        match input {
            Input::ServiceDraining { group } => self.drain(now, group, out),
            Input::Drain => {
                self.is_draining = true;
                for group in self.groups.keys().copied().collect::<Vec<_>>() {
                    self.drain(now, group, out);
                }
            }
            Input::UsesReadModels { group } => {
                self.groups.entry(group).or_default().uses_read_models = true;
                self.update_hold(now, group, out);
            }
            Input::ReadModels { are_behind } => {
                self.are_read_models_behind = are_behind;
                for group in self.groups.keys().copied().collect::<Vec<_>>() {
                    self.update_hold(now, group, out);
                }
            }
            Input::WorkerUp { group, worker } => {
                out.push(Output::WorkerReady { group, worker });
                self.remove_worker(now, group, worker, out);
                self.groups.entry(group).or_default().pool.add_worker(worker);
                self.send_workers(group);
                self.start_batches(now, group, out);
            }
            Input::WorkerDown { group, worker } => self.remove_worker(now, group, worker, out),
            Input::Report { group, worker, report } => self.report(now, group, worker, report, out),
        }
    }

    /// Drains a service, which takes no more events and gives up the events that it has not started.
    fn drain<R>(&mut self, now: Duration, group: GroupId, out: &mut Vec<Output<R>>) {
        self.groups.entry(group).or_default().drains_since = Some(now);
        self.send(ToLeader::ServiceDraining { group });
        // The service will not join again. A leader that has just let it keep a batch must learn of this.
        if self.void_all(now, group, |held| held.is_in_doubt, out) && self.session.is_some() {
            self.start_session(now);
        }
        self.recall_all(now, group, out);
        self.ping_soon(now);
    }

    fn update_hold<R>(&mut self, now: Duration, group: GroupId, out: &mut Vec<Output<R>>) {
        let Some(service) = self.groups.get_mut(&group) else { return };
        let is_on_hold = service.uses_read_models && self.are_read_models_behind;
        if service.is_on_hold == is_on_hold {
            return;
        }
        service.is_on_hold = is_on_hold;
        // The leader must learn of the hold first, or it would deliver the returned events again.
        self.send_workers(group);
        if is_on_hold {
            self.recall_all(now, group, out);
        }
    }

    fn send_workers(&mut self, group: GroupId) {
        if let Some(service) = self.groups.get(&group) {
            self.send(ToLeader::Workers { group, n_workers: service.n_workers() });
        }
    }

    fn send(&mut self, message: ToLeader) {
        if let Some(session) = self.session {
            self.to_leader.push_back((session, message));
        }
    }

    fn wake_before(&mut self, at: Duration) {
        self.wake_at = Some(self.wake_at.map_or(at, |earliest| earliest.min(at)));
    }

    /// Ends the session, because the connection to the leader is closed. Further messages would be lost.
    pub const fn end_session(&mut self) {
        self.session = None;
    }

    /// Starts a session with the leader to which the process has connected. Opens a new session, also if the same node
    /// leads again in a new term.
    pub fn start_session(&mut self, now: Duration) {
        self.n_sessions += 1;
        let incarnation = self.incarnation;
        let number = self.n_sessions;
        self.session = Some(SessionId { incarnation, number });
        self.received_bytes = 0;
        for part in self.resume() {
            self.send(ToLeader::Resume(part));
        }
        self.put_off_dormancy(now);
        if self.timeout_factor.is_some() {
            self.ping(now);
        }
    }

    /// Gives up all events if no link could carry the resume. That takes many emitted
    /// events and a log that has not committed for long. Returns whether it has given them up.
    pub fn shrink_resume<R>(&mut self, now: Duration, out: &mut Vec<Output<R>>) -> bool {
        let is_too_large =
            self.resume().iter().map(Resume::n_bytes).sum::<usize>() > RESUME_BYTES_MAX;
        if is_too_large {
            for group in self.groups.keys().copied().collect::<Vec<_>>() {
                self.void_all(now, group, |_| true, out);
            }
        }
        is_too_large
    }

    fn resume(&self) -> Vec<Resume> {
        let mut services = Vec::new();
        for (&group, service) in &self.groups {
            let Some(declaration) = service.declaration.clone() else { continue };
            let is_draining = service.drains_since.is_some();
            let n_workers = service.n_workers();
            services.push(MemberService { group, is_draining, declaration, n_workers });
        }
        let newest_batch = self.newest_batch;
        let mut parts = ResumeParts::new(Resume { services, newest_batch, ..Resume::default() });
        for (&group, service) in &self.groups {
            let held = service.batches.iter().filter(|(_, held)| !held.is_void);
            held.for_each(|(&batch, held)| parts.add(held.to_resume(group, batch)));
        }
        parts.finish()
    }

    fn ping_if_due(&mut self, now: Duration) {
        let Some(timeout_factor) = self.timeout_factor else { return };
        if self.session.is_none() {
            return;
        }
        let mut due = self.next_ping_at;
        if let Some(sent) = self.lease_start
            && self.groups.values().all(|it| it.batches.is_empty() && it.drains_since.is_none())
        {
            let interval =
                if self.may_be_dormant() { DORMANT_PING_INTERVAL } else { IDLE_PING_INTERVAL };
            due = due.max(sent + interval * timeout_factor);
        }
        if due <= now { self.ping(now) } else { self.wake_before(due) }
    }

    /// Whether the leader has replied to a ping that came long after the last events, and after the start of the session.
    fn may_be_dormant(&self) -> bool {
        self.dormant_from.zip(self.lease_start).is_some_and(|(from, sent)| sent >= from)
    }

    fn put_off_dormancy(&mut self, now: Duration) {
        if let Some(from) = &mut self.dormant_from {
            *from = now + DORMANT_AFTER;
        }
    }

    /// Makes a dormant member ping again, at once.
    fn end_dormancy(&mut self, now: Duration) {
        if self.may_be_dormant() {
            self.ping(now);
        }
        self.put_off_dormancy(now);
    }

    /// Makes the next ping due now. The reply confirms that the leader has received everything sent before.
    fn ping_soon(&mut self, now: Duration) {
        if self.timeout_factor.is_some() {
            self.next_ping_at = now;
            self.wake_before(now);
        }
    }

    fn ping(&mut self, now: Duration) {
        self.send(ToLeader::Ping { sent: now });
        self.next_ping_at = now + PING_INTERVAL * self.timeout_factor.unwrap_or(1);
        self.wake_before(self.next_ping_at);
    }

    /// Handles a message from the leader. Messages must arrive in order. Returns the group and the
    /// number of removals if this process was removed from a group, so that it can join again.
    pub fn leader_message<R>(
        &mut self,
        now: Duration,
        session: SessionId,
        message: ToMember,
        out: &mut Vec<Output<R>>,
    ) -> Option<(GroupId, u32)> {
        let current = self.session?;
        if message == ToMember::RequestResume && session == SessionId::default() {
            self.start_session(now);
            return None;
        }
        if session != current {
            return None;
        }
        self.received_bytes += message.paced_bytes();
        if self.received_bytes >= MEMBER_RECEIVED_BYTES {
            let n_bytes = std::mem::take(&mut self.received_bytes) as u64;
            self.send(ToLeader::Received { n_bytes });
        }
        match message {
            ToMember::RequestResume => self.start_session(now),
            ToMember::Deliver { group, batch, deliveries, redriven, new_topics } => {
                out.extend(
                    new_topics
                        .into_iter()
                        .map(|(topic, name)| Output::Note(Note::TopicNamed(topic, name))),
                );
                self.receive(now, group, batch, deliveries, redriven, out);
            }
            ToMember::Confirmed { group, batches } => {
                let service = self.groups.get_mut(&group)?;
                for (batch, positions) in batches {
                    let Some(held) = service.batches.get_mut(&batch) else { continue };
                    held.confirm(&positions);
                    if held.is_finished() {
                        service.batches.remove(&batch);
                    }
                }
            }
            ToMember::Recall { group, batch } => {
                self.recall(now, group, batch, Recall::Always, out)
            }
            ToMember::Cancel { group, batch, events } => {
                match self.held(group, batch).filter(|held| held.is_running())?.worker {
                    Some(worker) => out.push(Output::Cancel { group, worker, batch, events }),
                    None => self.return_rest(now, group, batch, out),
                }
            }
            ToMember::Removed { group, n_removals } => {
                self.removed(now, group, n_removals, out);
                return Some((group, n_removals));
            }
            ToMember::Decided { group, batch, is_kept: true } => {
                self.held(group, batch)?.is_in_doubt = false;
            }
            ToMember::Decided { group, batch, is_kept: false } => {
                self.void(now, group, batch, out);
            }
            // A reply to a ping from the future is ignored: this process has not sent it.
            ToMember::Pong { sent } if sent <= now => {
                self.lease_start = self.lease_start.max(Some(sent));
            }
            ToMember::Pong { .. } => {}
        }
        None
    }

    /// Notes that this process was removed from a group for the n-th time; 0 if the group is deleted. It starts none of
    /// the events that it holds.
    pub fn removed<R>(
        &mut self,
        now: Duration,
        group: GroupId,
        n_removals: u32,
        out: &mut Vec<Output<R>>,
    ) {
        self.end_dormancy(now);
        let service = self.groups.entry(group).or_default();
        if n_removals == 0 || service.drains_since.is_some() {
            self.void_all(now, group, |_| true, out);
        } else {
            service.batches.values_mut().for_each(|held| held.is_in_doubt = !held.is_void);
            self.recall_all(now, group, out);
        }
    }

    /// Voids the chosen batches of a group, so that they no longer count. Returns whether there were any.
    fn void_all<R>(
        &mut self,
        now: Duration,
        group: GroupId,
        is_chosen: impl Fn(&HeldBatch) -> bool,
        out: &mut Vec<Output<R>>,
    ) -> bool {
        let batches = self.groups.get(&group).into_iter().flat_map(|service| &service.batches);
        let chosen: Vec<_> =
            batches.filter(|(_, held)| is_chosen(held)).map(|(&id, _)| id).collect();
        chosen.iter().for_each(|&batch| self.void(now, group, batch, out));
        !chosen.is_empty()
    }

    fn void<R>(&mut self, now: Duration, group: GroupId, batch: BatchId, out: &mut Vec<Output<R>>) {
        let Some(service) = self.groups.get_mut(&group) else { return };
        let Some(held) = service.batches.get_mut(&batch) else { return };
        held.void();
        if held.is_finished() {
            service.batches.remove(&batch);
        } else {
            service.void_workers.extend(held.worker.filter(|worker| !worker.is_spare()));
            self.recall(now, group, batch, Recall::Always, out);
            self.send_workers(group);
        }
    }

    fn remove_worker<R>(
        &mut self,
        now: Duration,
        group: GroupId,
        worker: WorkerId,
        out: &mut Vec<Output<R>>,
    ) {
        let Some(service) = self.groups.get_mut(&group) else { return };
        let n_before = service.pool.n_workers();
        let batch = service.pool.remove_worker(worker);
        if service.pool.n_workers() < n_before {
            self.send_workers(group);
        }
        // The batch has reached the worker after its end.
        if let Some(batch) = batch {
            self.return_rest(now, group, batch, out);
        }
    }

    /// Takes a batch that has arrived from the leader.
    fn receive<R>(
        &mut self,
        now: Duration,
        group: GroupId,
        batch: BatchId,
        deliveries: Vec<Delivery>,
        redriven: Vec<(u32, u64)>,
        out: &mut Vec<Output<R>>,
    ) {
        self.end_dormancy(now);
        self.newest_batch = self.newest_batch.max(batch);
        let service = self.groups.entry(group).or_default();
        service.batches.insert(batch, HeldBatch::new(&deliveries, redriven));
        let is_held_back = service.is_on_hold && !deliveries.iter().any(|it| it.is_claimed);
        service.pool.push(batch, deliveries);
        if service.drains_since.is_some() || is_held_back {
            return self.recall(now, group, batch, Recall::Always, out);
        }
        self.start_batches(now, group, out);
        if self.held(group, batch).is_some_and(|held| held.worker.is_none()) {
            self.start_timer(now, group, batch);
        }
    }

    /// Gives waiting batches to idle workers.
    fn start_batches<R>(&mut self, now: Duration, group: GroupId, out: &mut Vec<Output<R>>) {
        while let Some(Assignment { worker, batch, deliveries }) =
            self.groups.get_mut(&group).and_then(|it| it.pool.assign(it.is_on_hold))
        {
            let held = self.held(group, batch).expect("a batch in the queue is held");
            held.worker = Some(worker);
            held.return_at = None;
            if deliveries.len() > 1 {
                self.start_timer(now, group, batch);
            }
            out.push(Output::Deliver { group, worker, batch, deliveries });
        }
    }

    /// Returns the unstarted events of all batches of a group.
    fn recall_all<R>(&mut self, now: Duration, group: GroupId, out: &mut Vec<Output<R>>) {
        let batches = self.groups.get(&group).into_iter().flat_map(|it| it.batches.keys());
        for batch in batches.copied().collect::<Vec<_>>() {
            self.recall(now, group, batch, Recall::Always, out);
        }
    }

    /// Returns the unstarted events of a batch. Only its worker knows which events are unstarted.
    fn recall<R>(
        &mut self,
        now: Duration,
        group: GroupId,
        batch: BatchId,
        when: Recall,
        out: &mut Vec<Output<R>>,
    ) {
        let Some(held) = self.held(group, batch).filter(|held| held.is_running()) else { return };
        match held.worker {
            Some(worker) => out.push(Output::Recall { group, worker, batch, when }),
            None => self.return_rest(now, group, batch, out),
        }
    }

    /// Returns the events of a batch that is in the queue, or whose worker has stopped.
    fn return_rest<R>(
        &mut self,
        now: Duration,
        group: GroupId,
        batch: BatchId,
        out: &mut Vec<Output<R>>,
    ) {
        let Some(service) = self.groups.get_mut(&group) else { return };
        let Some(held) = service.batches.get(&batch) else { return };
        let worker = held.worker.unwrap_or_default();
        let n_returned = held.n_unreported() as u32;
        service.pool.withdraw(batch);
        let outcomes = Outcomes::default();
        let duration = Duration::ZERO;
        let report = BatchReport { batch, outcomes, n_returned, is_last: true, duration };
        self.report(now, group, worker, report, out);
    }

    /// Returns the unstarted events of the batches that have taken too long.
    fn return_overdue<R>(&mut self, now: Duration, out: &mut Vec<Output<R>>) {
        while let Some(&(at, group, batch)) = self.timers.front() {
            let is_current = self.held(group, batch).is_some_and(|it| it.return_at == Some(at));
            if is_current && now < at {
                return self.wake_before(at);
            }
            self.timers.pop_front();
            if is_current {
                // Until there is a report, the worker may not have started the batch.
                self.start_timer(now, group, batch);
                self.recall(now, group, batch, Recall::IfStarted, out);
            }
        }
    }

    /// Keeps the outcomes of a report, and passes it on to the leader.
    fn report<R>(
        &mut self,
        now: Duration,
        group: GroupId,
        worker: WorkerId,
        report: BatchReport,
        out: &mut Vec<Output<R>>,
    ) {
        let Some(service) = self.groups.get_mut(&group) else { return };
        // The worker has stopped, and its batch was returned.
        let Some(held) = service.batches.get_mut(&report.batch).filter(|it| it.is_running()) else {
            return;
        };
        held.report(&report);
        let is_void = held.is_void;
        let is_last = report.is_last;
        if is_last && let Some(worker) = held.worker {
            service.pool.release(worker);
            service.void_workers.remove(&worker);
        }
        if held.is_finished() {
            service.batches.remove(&report.batch);
        }
        let has_news = !report.outcomes.is_empty() || report.n_returned > 0;
        if !is_void && has_news {
            split_report(report, |report| self.send(ToLeader::Report { group, worker, report }));
        } else if is_void && is_last {
            self.send_workers(group);
        }
        self.start_batches(now, group, out);
    }

    fn start_timer(&mut self, now: Duration, group: GroupId, batch: BatchId) {
        let at = now + RETURN_AFTER;
        if let Some(held) = self.held(group, batch) {
            held.return_at = Some(at);
        }
        if self.timers.is_empty() {
            self.wake_before(at);
        }
        self.timers.push_back((at, group, batch));
    }

    fn held(&mut self, group: GroupId, batch: BatchId) -> Option<&mut HeldBatch> {
        self.groups.get_mut(&group)?.batches.get_mut(&batch)
    }
}
