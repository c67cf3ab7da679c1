//! Group member: connects the workers of this process with the leader's dispatcher.
//!
//! ```text
//!   leader ──Deliver──▶ member ──Deliver──▶ worker
//!     ▲                   │                   │
//!     └── Report, Resume ─┘ ◀──── Report ─────┘
//! ```
//!
//! It keeps the events that its workers hold, and each outcome until the leader confirms it. This
//! state survives sessions, links and leaders: without a leader the workers finish what they hold,
//! and the next leader gets the outcomes. It is lost with the process, and so are the workers.
//!
//! The lease: a worker starts an event only before [`Member::lease_end`]. The leader removes a
//! silent member only when that lease has long expired.
//!
//! Invariant: a batch is kept until its worker has reported all of it and every outcome is
//! confirmed. The leader limits how much that can be: by the windows of the workers, and by the
//! events of a group that are in flight.

mod held_batch;

mod resume_parts;

#[cfg(test)]
mod member_test;

use std::collections::BTreeMap;
use std::time::Duration;

use tidings_types::id::{GroupId, Incarnation, WorkerId};
use tidings_types::limits::{MEMBER_LEASE, PING_INTERVAL};

use crate::declaration::Declaration;
use crate::member::held_batch::HeldBatch;
use crate::member::resume_parts::{ResumeParts, split_report};
use crate::message::{Resume, ServiceWorkers, SessionId, ToLeader, ToMember};
use crate::worker_batches::{BatchId, BatchReport, Delivery};

/// What happened.
#[derive(Clone, Debug)]
pub enum Input {
    /// The process is connected to a leader. Opens a new session, also if the same node leads again
    /// in a new term.
    Connected,
    /// The connection to the leader is closed. Further messages would be lost.
    Disconnected,
    /// A message from the leader. Messages must arrive in order.
    LeaderMessage { session: SessionId, message: ToMember },
    /// The log refused the command to join, because the process was removed. It may not have
    /// received that message.
    JoinRefused {
        group: GroupId,
        /// Number of removals, as in the refusal.
        n_removals: u32,
    },
    /// A service has started, or has resumed after a drain. Comes after the reply to the command
    /// that makes this process a member of the group.
    ServiceUp {
        group: GroupId,
        /// The event types and limits of the service.
        declaration: Declaration,
    },
    /// A service is stopping. Its workers get no more events, but their reports are still accepted.
    ServiceDraining { group: GroupId },
    /// The process is stopping. All its services drain, also those that start later.
    Drain,
    /// A worker is ready for batches. A restarted worker counts as a new one. Comes after
    /// [`Input::ServiceUp`].
    WorkerUp { group: GroupId, worker: WorkerId },
    /// A worker has stopped. Its last reports must come before this. Events without an outcome were
    /// not started.
    WorkerDown { group: GroupId, worker: WorkerId },
    /// Outcomes of delivered events.
    Report { group: GroupId, worker: WorkerId, report: BatchReport },
    /// The time of an [`Output::WakeAt`] has come.
    Wake,
}

/// What to do, in this order.
#[derive(Clone, Debug)]
pub enum Output {
    /// Send a message to the leader. Drop it if the connection is closed.
    Send { session: SessionId, message: ToLeader },
    /// Deliver events to a worker.
    Deliver {
        group: GroupId,
        worker: WorkerId,
        /// Identifies the batch in reports.
        batch: BatchId,
        /// At least one event.
        deliveries: Vec<Delivery>,
    },
    /// Tell a worker not to start the rest of a batch (see [`WorkerBatches::recall`]), and notify
    /// it. Does nothing if the worker no longer has the batch.
    ///
    /// [`WorkerBatches::recall`]: crate::worker_batches::WorkerBatches::recall
    Recall { group: GroupId, worker: WorkerId, batch: BatchId },
    /// This process was removed from the group. If its service is still running, propose to join
    /// again until there is a reply.
    Removed {
        group: GroupId,
        /// Must be part of the next command to join.
        n_removals: u32,
    },
    /// Send [`Input::Wake`] at this time.
    WakeAt(Duration),
}

/// The group member of a process, for all of its groups.
#[derive(Debug)]
pub struct Member {
    incarnation: Incarnation,
    /// Scales the ping interval and the lease. `None` on a lone node, which needs neither.
    timeout_factor: Option<u32>,
    session: Option<SessionId>,
    n_sessions: u64,
    n_incarnations: u64,
    groups: BTreeMap<GroupId, MemberService>,
    is_draining: bool,
    newest_batch: BatchId,
    /// When the newest ping with a reply was sent.
    lease_start: Option<Duration>,
    next_ping_at: Duration,
}

#[derive(Debug, Default)]
struct MemberService {
    is_up: bool,
    /// Since when it gets no more events.
    drains_since: Option<Duration>,
    /// Each with its incarnation.
    workers: BTreeMap<WorkerId, u64>,
    batches: BTreeMap<BatchId, HeldBatch>,
}

impl Member {
    /// A member without a connection. The [`failure_detector`](crate::failure_detector) must have
    /// the same `timeout_factor`: 1, or more for longer timeouts.
    pub const fn new(incarnation: Incarnation, timeout_factor: u32) -> Self {
        Self {
            incarnation,
            timeout_factor: Some(timeout_factor),
            session: None,
            n_sessions: 0,
            n_incarnations: 0,
            groups: BTreeMap::new(),
            is_draining: false,
            newest_batch: BatchId::new(0),
            lease_start: None,
            next_ping_at: Duration::ZERO,
        }
    }

    /// The member of a lone node. No other node can lead, so it needs no pings and no lease.
    pub const fn alone(incarnation: Incarnation) -> Self {
        let mut member = Self::new(incarnation, 1);
        member.timeout_factor = None;
        member
    }

    /// Until when workers may start events, by the monotonic clock of this process.
    pub fn lease_end(&self) -> Duration {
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
        let knows_leader = |since: &Duration| self.lease_start.is_some_and(|sent| *since < sent);
        self.groups.get(&group).is_none_or(|service| {
            service.batches.is_empty() && service.drains_since.as_ref().is_some_and(knows_leader)
        })
    }

    /// Takes an input at the given monotonic time, and appends what to do.
    ///
    /// # Panics
    /// If a worker reports on more events than were delivered to it.
    pub fn step(&mut self, now: Duration, input: Input, out: &mut Vec<Output>) {
        match input {
            Input::Connected => self.start_session(now, out),
            Input::Disconnected => self.session = None,
            Input::LeaderMessage { session, message } => {
                self.on_leader_message(now, session, message, out);
            }
            Input::JoinRefused { group, n_removals } => self.on_removed(group, n_removals, out),
            Input::ServiceUp { group, declaration: _ } => {
                let service = self.groups.entry(group).or_default();
                (service.is_up, service.drains_since) = (true, self.is_draining.then_some(now));
                if self.is_draining {
                    return self.send(ToLeader::ServiceDraining { group }, out);
                }
                self.send(ToLeader::ServiceUp { group, n_workers: 0 }, out);
            }
            Input::ServiceDraining { group } => {
                self.groups.entry(group).or_default().drains_since = Some(now);
                self.send(ToLeader::ServiceDraining { group }, out);
                self.ping_soon(now, out);
            }
            Input::Drain => {
                self.is_draining = true;
                self.groups.values_mut().for_each(|service| service.drains_since = Some(now));
                for (&group, _) in self.groups.iter().filter(|(_, service)| service.is_up) {
                    self.send(ToLeader::ServiceDraining { group }, out);
                }
                self.ping_soon(now, out);
            }
            Input::WorkerUp { group, worker } => {
                self.worker_down(group, worker, out);
                self.n_incarnations += 1;
                let worker_incarnation = self.n_incarnations;
                self.groups.entry(group).or_default().workers.insert(worker, worker_incarnation);
                self.send(ToLeader::WorkerUp { group, worker, worker_incarnation }, out);
            }
            Input::WorkerDown { group, worker } => self.worker_down(group, worker, out),
            Input::Report { group, worker, report } => self.report(group, worker, report, out),
            Input::Wake => self.ping_if_due(now, out),
        }
    }

    fn send(&self, message: ToLeader, out: &mut Vec<Output>) {
        if let Some(session) = self.session {
            out.push(Output::Send { session, message });
        }
    }

    fn start_session(&mut self, now: Duration, out: &mut Vec<Output>) {
        self.n_sessions += 1;
        let (incarnation, number) = (self.incarnation, self.n_sessions);
        self.session = Some(SessionId { incarnation, number });
        let service_workers = |(&group, service): (&GroupId, &MemberService)| ServiceWorkers {
            group,
            is_draining: service.drains_since.is_some(),
            workers: service.workers.iter().map(|(&id, &incarnation)| (id, incarnation)).collect(),
        };
        let up = self.groups.iter().filter(|(_, service)| service.is_up);
        let services = up.map(service_workers).collect();
        let newest_batch = self.newest_batch;
        let mut parts = ResumeParts::new(Resume { services, newest_batch, ..Resume::default() });
        for (&group, service) in &self.groups {
            let held = service.batches.iter().filter(|(_, held)| !held.is_void);
            held.for_each(|(&batch, held)| parts.add(held.to_resume(group, batch)));
        }
        for part in parts.finish() {
            self.send(ToLeader::Resume(part), out);
        }
        if self.timeout_factor.is_some() {
            self.ping(now, out);
        }
    }

    fn ping_if_due(&mut self, now: Duration, out: &mut Vec<Output>) {
        if self.timeout_factor.is_none() || self.session.is_none() {
            return;
        }
        if self.next_ping_at <= now {
            self.ping(now, out);
        } else {
            out.push(Output::WakeAt(self.next_ping_at));
        }
    }

    /// The reply confirms that the leader has received everything sent before.
    fn ping_soon(&mut self, now: Duration, out: &mut Vec<Output>) {
        if self.timeout_factor.is_some() {
            self.next_ping_at = now;
            out.push(Output::WakeAt(now));
        }
    }

    fn ping(&mut self, now: Duration, out: &mut Vec<Output>) {
        self.send(ToLeader::Ping { sent: now }, out);
        self.next_ping_at = now + PING_INTERVAL * self.timeout_factor.unwrap_or(1);
        out.push(Output::WakeAt(self.next_ping_at));
    }

    fn on_leader_message(
        &mut self,
        now: Duration,
        session: SessionId,
        message: ToMember,
        out: &mut Vec<Output>,
    ) {
        let Some(current) = self.session else { return };
        if message == ToMember::RequestResume && session == SessionId::default() {
            return self.start_session(now, out);
        }
        if session != current {
            return;
        }
        match message {
            ToMember::RequestResume => self.start_session(now, out),
            ToMember::Deliver {
                group,
                worker,
                worker_incarnation,
                batch,
                deliveries,
                redriven,
            } => {
                self.newest_batch = self.newest_batch.max(batch);
                let Some(service) = self.groups.get_mut(&group) else { return };
                // A batch for an earlier incarnation is dropped. The leader takes it back when it
                // learns of the restart.
                if service.workers.get(&worker) == Some(&worker_incarnation) {
                    service.batches.insert(batch, HeldBatch::new(worker, &deliveries, redriven));
                    out.push(Output::Deliver { group, worker, batch, deliveries });
                }
            }
            ToMember::Confirmed { group, batches } => {
                let Some(service) = self.groups.get_mut(&group) else { return };
                for (batch, positions) in batches {
                    let Some(held) = service.batches.get_mut(&batch) else { continue };
                    held.confirm(positions);
                    if held.is_finished() {
                        service.batches.remove(&batch);
                    }
                }
            }
            ToMember::Recall { group, batch } => {
                let service = self.groups.get(&group);
                if let Some(held) = service.and_then(|service| service.batches.get(&batch)) {
                    out.push(Output::Recall { group, worker: held.worker, batch });
                }
            }
            ToMember::Removed { group, n_removals } => self.on_removed(group, n_removals, out),
            // A reply to a ping from the future is ignored: this process has not sent it.
            ToMember::Pong { sent } if sent <= now => {
                self.lease_start = self.lease_start.max(Some(sent));
            }
            ToMember::Pong { .. } => {}
        }
    }

    fn on_removed(&mut self, group: GroupId, n_removals: u32, out: &mut Vec<Output>) {
        let service = self.groups.entry(group).or_default();
        for (&batch, held) in &mut service.batches {
            held.void();
            if held.is_at_worker() {
                out.push(Output::Recall { group, worker: held.worker, batch });
            }
        }
        service.batches.retain(|_, held| !held.is_finished());
        out.push(Output::Removed { group, n_removals });
    }

    fn worker_down(&mut self, group: GroupId, worker: WorkerId, out: &mut Vec<Output>) {
        let Some(service) = self.groups.get_mut(&group) else { return };
        let Some(worker_incarnation) = service.workers.remove(&worker) else { return };
        service
            .batches
            .values_mut()
            .filter(|held| held.worker == worker)
            .for_each(HeldBatch::worker_stopped);
        service.batches.retain(|_, held| !held.is_finished());
        self.send(ToLeader::WorkerDown { group, worker, worker_incarnation }, out);
    }

    fn report(
        &mut self,
        group: GroupId,
        worker: WorkerId,
        report: BatchReport,
        out: &mut Vec<Output>,
    ) {
        let Some(service) = self.groups.get_mut(&group) else { return };
        // The worker has stopped, or the batch never reached it.
        let Some(held) = service.batches.get_mut(&report.batch) else { return };
        held.report(&report);
        let is_void = held.is_void;
        if held.is_finished() {
            service.batches.remove(&report.batch);
        }
        if !is_void {
            split_report(report, |report| {
                self.send(ToLeader::Report { group, worker, report }, out)
            });
        }
    }
}
