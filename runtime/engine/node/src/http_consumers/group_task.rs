//! The task that makes a node a member of one group for as long as the node has clients of that group.
//!
//! - Owns: the workers, and the [`LeaseTable`], which makes the decisions.
//! - Receives from: HTTP requests, and the inboxes of its workers.
//! - Supervised by: nothing. A panic aborts the process.
//! - Loses when the process crashes: its leases. Their events are delivered again.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tidings_core::declaration::Declaration;
use tidings_core::supervision::Strategy;
use tidings_core::{Input, member};
use tidings_types::id::{GroupId, WorkerId};
use tidings_types::layout::command::Command;
use tidings_types::name::{GroupName, TopicName};
use tidings_types::seam::{Rng, SplitMix};
use tokio::sync::mpsc::{Receiver, UnboundedSender, unbounded_channel};
use tokio::time::sleep;
use tracing::{info, warn};

use crate::actors::abort_on_panic::AbortOnPanic;
use crate::handle::NodeHandle;
use crate::http_consumers::client_worker::ClientWorker;
use crate::http_consumers::lease_table::{LeaseTable, OpenLease, Resize};
use crate::http_consumers::request::{
    EventOutcome, Holder, Lease, LeaseError, LeaseId, LeaseState, LeasedEvent, Outcome, Reply,
    Request,
};
use crate::shared::service_registry::ServiceStatus;

/// How long a node without requests and leases stays in the group. Joining costs an entry in the log.
const LEAVE_AFTER: Duration = Duration::from_secs(5);
/// How often the task looks whether the node drains, and whether clients have disconnected or lost their credential.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// Serves the requests of a group until there are none left. `try_end` removes the sender of the requests,
/// unless a request is queued.
pub(super) async fn run(
    node: NodeHandle,
    name: GroupName,
    mut requests: Receiver<Request>,
    try_end: impl Fn(&Receiver<Request>) -> bool,
) {
    let mut taken = None;
    while taken.is_some() || !try_end(&requests) {
        let request = if taken.is_some() { taken.take() } else { requests.recv().await };
        // Any other request concerns a lease that has ended, and learns this from the dropped reply.
        let Some(Request::Lease { group, terms, holder, reply }) = request else { continue };
        if reply.is_closed() {
            continue;
        }
        match node.commands.join_group(group, Declaration::default()).await {
            Ok(_) => {
                let first = Request::Lease { group, terms, holder, reply };
                taken = serve(&node, (&name, group), first, &mut requests).await;
            }
            Err(error) => drop(reply.send(Err(error.into()))),
        }
        leave(&node, group).await;
    }
}

/// Returns the request that has ended it, if the group was deleted and this request is for a new group of the same
/// name.
async fn serve(
    node: &NodeHandle,
    (name, group): (&GroupName, GroupId),
    first: Request,
    requests: &mut Receiver<Request>,
) -> Option<Request> {
    let mut status = ServiceStatus::starting(0, Strategy::OneForOne, node.now());
    status.set_started(node.now());
    let is_restarted = Arc::<AtomicBool>::default();
    let restart = Arc::clone(&is_restarted);
    node.shared.registry.add(name.clone(), status, move || restart.store(true, Ordering::Relaxed));
    info!(group = %name, "joined the group for consumers over HTTP");
    let (doorbell, mut rung) = unbounded_channel();
    let mut member = GroupMember {
        node,
        name,
        group,
        n_removals: node.shared.groups.n_removals(group),
        is_restarted,
        check_holders_at: node.now(),
        table: LeaseTable::new(),
        workers: BTreeMap::new(),
        doorbell,
        rng: SplitMix::new(getrandom::u64().expect("the node got random bytes at its start")),
    };
    let (mut request, mut ready, mut used_at) = (Some(first), Vec::new(), node.now());
    loop {
        let now = node.now();
        if matches!(request, Some(Request::Lease { group: newer, .. }) if group < newer) {
            member.close(now);
            break;
        }
        member.step(request.take(), ready.drain(..), now);
        if !member.table.is_empty() {
            used_at = now;
        } else if used_at + LEAVE_AFTER <= now || node.shared.is_draining() {
            break;
        }
        let due_in = member.table.wake_at().map_or(Duration::MAX, |at| at.saturating_sub(now));
        tokio::select! {
            next = requests.recv() => request = next,
            _ = rung.recv_many(&mut ready, usize::MAX) => {}
            () = sleep(due_in.min(CHECK_INTERVAL)) => {}
        }
    }
    node.shared.registry.remove(name);
    info!(group = %name, "leaving the group: this node serves no more consumers over HTTP");
    request
}

async fn leave(node: &NodeHandle, group: GroupId) {
    node.commands.tell(Input::Member(member::Input::ServiceDraining { group }));
    // Without a failure detector, the process does not leave by itself. During a drain it must not leave,
    // because its last outcomes may still be on their way to the log.
    if node.shared.timeout_factor.is_none() && !node.shared.is_draining() {
        let incarnation = node.shared.identity.incarnation;
        let command = Command::LeaveGroup { group, node: node.id(), incarnation };
        if let Err(error) = node.commands.run(command).await {
            warn!(group = node.shared.groups.name_of(group), %error, "leaving the group failed");
        }
    }
}

/// Whether the holder of a lease could still get its events.
fn is_permitted(node: &NodeHandle, group: &GroupName, lease: &OpenLease<LeasedEvent>) -> bool {
    let Some(secret) = &lease.holder else { return true };
    node.shared.credentials.authenticate(secret, node.wall_ms()).is_some_and(|credential| {
        let mut topics = lease.events.values().flat_map(|event| TopicName::new(&*event.topic));
        topics.all(|topic| credential.permissions.may_consume(group, &topic))
    })
}

/// This node as a member of the group.
struct GroupMember<'a> {
    node: &'a NodeHandle,
    name: &'a GroupName,
    group: GroupId,
    /// The removals of this node from the group, as of the last step.
    n_removals: u64,
    /// An operator has restarted the service since the last step, which ends all leases.
    is_restarted: Arc<AtomicBool>,
    check_holders_at: Duration,
    table: LeaseTable<(Reply<Option<Lease>>, Holder), LeasedEvent>,
    workers: BTreeMap<WorkerId, ClientWorker>,
    doorbell: UnboundedSender<WorkerId>,
    rng: SplitMix,
}

// A reply fails only if its client has disconnected.
impl GroupMember<'_> {
    fn step(
        &mut self,
        request: Option<Request>,
        ready: impl Iterator<Item = WorkerId>,
        now: Duration,
    ) {
        let _guard = AbortOnPanic { actor: "leases" };
        self.end_void_leases(now);
        self.expire(now);
        ready.for_each(|worker| self.offer(worker, now));
        request.into_iter().for_each(|request| self.take(request, now));
        let is_draining = self.node.shared.is_draining();
        for (reply, _) in self.table.end_waits(now, |(reply, _)| is_draining || reply.is_closed()) {
            let _ = reply.send(if is_draining { Err(LeaseError::Draining) } else { Ok(None) });
        }
        self.grant(now);
        self.resize(now);
    }

    fn take(&mut self, request: Request, now: Duration) {
        match request {
            Request::Lease { terms, holder, reply, .. } => {
                if let Err((reply, _)) = self.table.wait((reply, holder), terms, now) {
                    let _ =
                        reply.send(Err(LeaseError::TooManyRequests { group: self.name.clone() }));
                }
            }
            Request::OpenEvents { number, reply } => {
                let lease = self.table.lease(number).ok_or(LeaseError::Ended);
                let _ = reply.send(lease.map(|lease| lease.events.values().cloned().collect()));
            }
            Request::Report { number, outcomes, holder, reply } => {
                self.table.set_holder(number, holder);
                let _ = reply.send(self.report(number, outcomes, now));
            }
        }
    }

    fn offer(&mut self, worker: WorkerId, now: Duration) {
        if let Some(next) = self.workers.get(&worker).and_then(ClientWorker::peek) {
            self.table.offer(worker, 1 < next.attempt, now);
        }
    }

    fn grant(&mut self, now: Duration) {
        while let Some((request, workers)) = self.table.next_grant(now) {
            let start = |worker| {
                let delivery = self.workers.get_mut(&worker)?.start_event()?;
                let topic = self.node.shared.topic_text(delivery.topic);
                Some((worker, LeasedEvent { topic, delivery }))
            };
            let started: Vec<_> = workers.into_iter().filter_map(start).collect();
            if started.is_empty() {
                self.table.put_back(request);
                continue;
            }
            let number = u128::from(self.rng.next_u64()) << 64 | u128::from(self.rng.next_u64());
            let id = LeaseId { node: self.node.id(), group: self.name.clone(), number };
            let events = started.iter().map(|(_, event)| event.clone()).collect();
            let (reply, holder) = request.reply;
            if reply.send(Ok(Some(Lease { id, events }))).is_ok() {
                let events = started.into_iter().collect();
                self.table.open((number, request.terms.duration, holder), events, now);
            } else {
                for (worker, event) in started {
                    self.finish(worker, (&event, Outcome::NotStarted), now);
                }
            }
        }
    }

    /// Applies all outcomes, or none.
    fn report(
        &mut self,
        number: u128,
        outcomes: Vec<EventOutcome>,
        now: Duration,
    ) -> Result<LeaseState, LeaseError> {
        let lease = self.table.lease(number).ok_or(LeaseError::Ended)?;
        let mut workers = Vec::new();
        for EventOutcome { topic, offset, .. } in &outcomes {
            // After a removal from the group, two workers can hold the same event.
            let mut open = lease.events.iter().filter(|(worker, _)| !workers.contains(*worker));
            let Some((&worker, _)) = open.find(|(_, event)| event.is_at(topic, *offset)) else {
                return Err(LeaseError::NotInLease { topic: topic.clone(), offset: *offset });
            };
            workers.push(worker);
        }
        let n_open = lease.events.len() - workers.len();
        let state = LeaseState { n_open, expires_in: lease.duration };
        let events = self.table.report(number, &workers, now);
        for ((worker, event), reported) in workers.into_iter().zip(events).zip(outcomes) {
            self.finish(worker, (&event, reported.outcome), now);
        }
        Ok(state)
    }

    fn finish(&mut self, id: WorkerId, (event, outcome): (&LeasedEvent, Outcome), now: Duration) {
        self.busy_worker(id).finish(&event.delivery, outcome);
        self.offer(id, now);
    }

    /// After a removal from the group, other members get the leased events. Their clients must learn that. A restart
    /// and a revocation end leases too.
    fn end_void_leases(&mut self, now: Duration) {
        let n_removals = self.node.shared.groups.n_removals(self.group);
        let is_removed = std::mem::replace(&mut self.n_removals, n_removals) != n_removals;
        if self.is_restarted.swap(false, Ordering::Relaxed) || is_removed {
            self.end_leases(|_| true, now);
        }
        if self.check_holders_at <= now {
            self.check_holders_at = now + CHECK_INTERVAL;
            let (node, group) = (self.node, self.name);
            self.end_leases(|lease| !is_permitted(node, group, lease), now);
        }
    }

    /// Ends all requests, leases and workers.
    fn close(&mut self, now: Duration) {
        self.table
            .end_waits(now, |_| true)
            .into_iter()
            .for_each(|(reply, _)| drop(reply.send(Ok(None))));
        self.end_leases(|_| true, now);
        std::mem::take(&mut self.workers).into_values().for_each(|worker| worker.stop(self.node));
    }

    /// Their events lose no attempt.
    fn end_leases(&mut self, is_void: impl Fn(&OpenLease<LeasedEvent>) -> bool, now: Duration) {
        for lease in self.table.end_leases(is_void) {
            for (id, event) in lease.events {
                self.finish(id, (&event, Outcome::NotStarted), now);
            }
        }
    }

    fn expire(&mut self, now: Duration) {
        while let Some(lease) = self.table.next_expired(now) {
            let message = format!("the lease expired: no report came for {:?}", lease.duration);
            warn!(group = %self.name, n_events = lease.events.len(), "{message}");
            for (id, event) in lease.events {
                self.busy_worker(id).time_out(&event.delivery, message.clone());
                self.offer(id, now);
            }
        }
    }

    fn busy_worker(&mut self, id: WorkerId) -> &mut ClientWorker {
        self.workers.get_mut(&id).expect("a worker with a leased event is not stopped")
    }

    fn resize(&mut self, now: Duration) {
        let Resize { added, removed } = self.table.resize(now);
        if added.is_empty() && removed.is_empty() {
            return;
        }
        for id in added {
            let (doorbell, seed) = (self.doorbell.clone(), self.rng.next_u64());
            self.workers
                .insert(id, ClientWorker::start(self.node, (self.group, id), doorbell, seed));
        }
        removed.iter().filter_map(|id| self.workers.remove(id)).for_each(|it| it.stop(self.node));
        let children: Vec<_> = self.workers.values().map(ClientWorker::status).collect();
        self.node.shared.registry.change(self.name, |status| {
            (status.n_workers, status.children) = (children.len() as u32, children);
        });
    }
}
