//! The task of a consumer, which takes the place of a supervisor: it joins the group, serves requests, and leaves.
//!
//! - Owns: the [`LeaseTable`] with its workers, and a share of the client's instance.
//! - Receives from: HTTP requests, and the inboxes of its workers.
//! - Supervised by: nothing. A panic aborts the process.
//! - Hands its leases over when its node drains.
//! - Loses when the process crashes: its leases. Their events are delivered again.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tidings_actors::actors::abort_on_panic::AbortOnPanic;
use tidings_actors::cluster::GroupPosition;
use tidings_actors::error::CommandError;
use tidings_actors::status::read_models::CatchUpRound;
use tidings_actors::status::registry::{ServiceStatus, SupervisorState};
use tidings_actors::telemetry::incidents::IncidentKind;
use tidings_actors::time::beat;
use tidings_api::{ClientState, CrashRequest};
use tidings_core::supervision::Strategy;
use tidings_core::{Input, member};
use tidings_types::id::{GroupId, WorkerId};
use tidings_types::layout::acks::cut_message;
use tidings_types::layout::command::Command;
use tokio::sync::mpsc::{Receiver, Sender, unbounded_channel};
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use crate::handle::NodeHandle;
use crate::http_consumers::hosted_instance::HostedInstance;
use crate::http_consumers::lease_table::{LeaseTable, Membership, Requester};
use crate::http_consumers::request::{Consumer, LeaseError, Request};
use crate::http_consumers::{hand_over, joining};

/// How long a consumer without requests and leases stays in its group. Joining costs entries in the log.
const LEAVE_AFTER: Duration = Duration::from_secs(5);
/// How often the task looks for expired leases, withdrawn permissions, disconnected clients and a drain.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// How long a read model waits for the position of its group.
const POSITIONS_TIMEOUT: Duration = Duration::from_secs(1);
/// The time without a request after which the read model of a client may be outdated. A client with workers always has
/// a request waiting.
const ABSENT_AFTER: Duration = Duration::from_secs(2);

/// Serves a consumer until it has stopped or gone. A request that it drops looks for a new task.
pub(super) async fn run(
    node: &NodeHandle,
    hosted: &HostedInstance,
    task: u64,
    queue: &Sender<Request>,
    consumer: &Arc<Consumer>,
    requests: &mut Receiver<Request>,
) {
    let instance = &hosted.handle;
    let name = &consumer.group;
    let declaration = consumer.plan.declaration();
    let status = ServiceStatus {
        handled: declaration.handled,
        ignored: declaration.ignored,
        ..ServiceStatus::starting(0, Strategy::OneForOne, instance.now())
    };
    if consumer.plan.is_broadcast {
        instance.read_models().begin_join(name, instance.now());
    }
    let is_restarted = Arc::<AtomicBool>::default();
    let restart = Arc::clone(&is_restarted);
    instance.registry().add(name.clone(), status, move || restart.store(true, Ordering::Relaxed));
    if let Some((group, first)) = join(node, hosted, consumer, requests).await {
        instance.registry().change(name, |status| status.group = Some(group));
        instance.read_models().end_join(name);
        let member = Membership { node, instance, hosted, consumer, group, task, queue };
        serve(&member, is_restarted, first, requests).await;
    }
    instance.registry().remove(name);
    instance.read_models().remove(name);
}

/// Tries to join the group for each request. While the client keeps asking, operators see why that fails.
async fn join(
    node: &NodeHandle,
    hosted: &HostedInstance,
    consumer: &Consumer,
    requests: &mut Receiver<Request>,
) -> Option<(GroupId, Request)> {
    let instance = &hosted.handle;
    let mut asked_at = hosted.handle.now();
    while instance.now() < asked_at + LEAVE_AFTER
        && LeaseError::of_node(node.condition()).is_none()
        && !hosted.has_ended()
    {
        let Ok(request) = timeout(CHECK_INTERVAL, requests.recv()).await else { continue };
        let Request::Lease { terms, crash, holder, notifier, reply } = request? else {
            return None;
        };
        if reply.is_closed() {
            continue;
        }
        match joining::join(node, instance, consumer).await {
            Ok(group) => {
                return Some((group, Request::Lease { terms, crash, holder, notifier, reply }));
            }
            Err(error) => {
                instance
                    .registry()
                    .change(&consumer.group, |it| it.reason = Some(error.to_string()));
                instance.condition().note_error(format!("{}: {error}", consumer.group));
                let _ = reply.send(Err(error));
            }
        }
        asked_at = instance.now();
    }
    None
}

async fn serve(
    member: &Membership<'_>,
    is_restarted: Arc<AtomicBool>,
    first: Request,
    requests: &mut Receiver<Request>,
) {
    let &Membership { node, instance, hosted, consumer, group, .. } = member;
    let (doorbell, mut rung) = unbounded_channel();
    let mut service = Service {
        member,
        table: LeaseTable::new(member, doorbell),
        n_removals: instance.catalog().groups.n_removals(group),
        is_restarted,
        stop: None,
        hand_over: HandOver::NotNeeded,
        goal: None,
        was_behind: consumer.plan.is_broadcast,
        waits_until: instance.now(),
    };
    let mut inputs = vec![first];
    let mut ready = Vec::new();
    let mut used_at = instance.now();
    let mut check_at = instance.now();
    let is_idle = loop {
        let now = instance.now();
        // The requests of a client that drains must not keep it draining for ever.
        let is_used = !service.table.is_empty() || (!inputs.is_empty() && service.stop.is_none());
        used_at = if is_used { now } else { used_at };
        service.turn(inputs.drain(..), ready.drain(..), now);
        let is_drained =
            LeaseError::of_node(node.condition()).is_some() && service.table.is_empty();
        if is_drained || hosted.has_ended() || service.stop == Some(ClientState::Stopped) {
            break false;
        } else if now >= used_at + LEAVE_AFTER {
            break true;
        } else if now >= check_at {
            // While this node was suspended, it could read no heartbeat.
            service.table.extend_leases(now.saturating_sub(check_at + CHECK_INTERVAL));
            check_at = beat::next(now, CHECK_INTERVAL);
            service.check(now).await;
        }
        let wake_at = service.table.wake_at().map_or(check_at, |at| at.min(check_at));
        tokio::select! {
            _ = requests.recv_many(&mut inputs, usize::MAX) => {}
            _ = rung.recv_many(&mut ready, usize::MAX) => {}
            () = sleep(wake_at.saturating_sub(now)) => {}
        }
        ready.extend(std::iter::from_fn(|| rung.try_recv().ok()));
    };
    service.drain();
    service.table.close(instance.now());
    if is_idle {
        joining::leave_idle(node, instance, group).await;
    }
    if consumer.plan.is_broadcast {
        node.core().spawn(joining::remove_own_group(
            node.clone(),
            consumer.group.clone(),
            service.stop.is_some() && service.hand_over != HandOver::Done,
        ));
    }
}

/// A consumer that has joined its group.
struct Service<'a> {
    member: &'a Membership<'a>,
    table: LeaseTable<'a>,
    /// The removals of the instance from the group, as of the last step.
    n_removals: u64,
    /// Whether an operator has restarted the service since the last step, which ends all leases.
    is_restarted: Arc<AtomicBool>,
    /// The last step of the client's graceful stop.
    stop: Option<ClientState>,
    hand_over: HandOver,
    goal: Option<Goal>,
    /// Whether it was a read model that is behind, as of the last check.
    was_behind: bool,
    /// When the last request for events has stopped waiting, at the latest.
    waits_until: Duration,
}

/// How far the hand-over of the leases has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum HandOver {
    NotNeeded,
    /// The node has drained since this time.
    Pending(Duration),
    Done,
    /// The leases last until they end, or the node stops.
    Refused,
}

/// The position of a read model at the start of a round. It has to reach the ends of these topics.
struct Goal {
    round: CatchUpRound,
    position: GroupPosition,
}

impl Service<'_> {
    fn turn(
        &mut self,
        requests: impl Iterator<Item = Request>,
        ready: impl Iterator<Item = WorkerId>,
        now: Duration,
    ) {
        let _guard = AbortOnPanic { actor: "leases" };
        // After a removal from the group, other members get the leased events. Their client must learn that.
        let n_removals = self.member.instance.catalog().groups.n_removals(self.member.group);
        let is_removed = std::mem::replace(&mut self.n_removals, n_removals) != n_removals;
        if self.is_restarted.swap(false, Ordering::Relaxed) || is_removed {
            self.table.release_all(now);
        }
        ready.for_each(|worker| self.table.offer(worker, now));
        requests.for_each(|request| self.take(request, now));
        if self.stop.is_some() {
            self.table.end_waits(None, now);
        } else if let Some(refusal) = LeaseError::of_node(self.member.node.condition()) {
            self.table.end_waits(Some(&refusal), now);
        }
        self.table.advance(now);
    }

    /// Handles one request. A reply fails only if its client has disconnected.
    fn take(&mut self, request: Request, now: Duration) {
        let Membership { instance, hosted, consumer, .. } = self.member;
        hosted.lock_stall().note_request(now);
        match request {
            Request::Lease { terms, crash, holder, notifier, reply } => {
                let plan = &consumer.plan;
                let was_absent = plan.workers.is_some() && now > self.waits_until + ABSENT_AFTER;
                if plan.is_broadcast && was_absent {
                    instance.read_models().fall_behind(now);
                }
                self.waits_until = now + terms.wait;
                self.show_health(crash.as_ref(), now);
                if let Some(number) = terms.number {
                    self.table.end_abandoned(number.abandoned(), now);
                }
                if crash.is_some_and(|crash| crash.is_down) {
                    let _ = reply.send(Ok(self.table.answer(None)));
                } else {
                    let request_number = terms.number.map(|number| number.own);
                    let requester = Requester { reply, holder, notifier, request_number };
                    self.table.wait(requester, terms, now);
                }
            }
            Request::Running { number, handlers } => self.table.note_running(number, handlers, now),
            Request::Find { number, reply } => drop(reply.send(self.table.find(number))),
            Request::Report { number, outcomes, holder, reply } => {
                hosted.reported_at.send_replace(now);
                drop(reply.send(self.table.report(number, holder, outcomes, now)));
            }
            Request::Steps { access, reply } => {
                hosted.reported_at.send_replace(now);
                drop(reply.send(self.table.access_steps(access, now)));
            }
            Request::GiveBack { number } => self.table.give_back(number, now),
            Request::Stop(state) => {
                self.drain();
                self.stop = Some(state);
                instance.condition().set_draining();
            }
        }
    }

    /// Shows the health that the client has reported. The client supervises its own resources and tasks, and operators
    /// see them like the children of a supervisor.
    fn show_health(&self, crash: Option<&CrashRequest>, now: Duration) {
        let Membership { instance, consumer, .. } = self.member;
        let state = match crash {
            _ if self.stop.is_some() || consumer.only_resumes => SupervisorState::Draining,
            Some(CrashRequest { is_down: true, .. }) => SupervisorState::Restarting,
            _ => SupervisorState::Running,
        };
        instance.registry().change(&consumer.group, |status| {
            status.set_state(state, now);
            status.reason = crash.map(|crash| cut_message(&crash.reason).to_owned());
        });
    }

    /// Begins to drain the service. The leader delivers nothing more, and the instance leaves the group once its
    /// outcomes are committed.
    fn drain(&self) {
        let &Membership { instance, consumer, group, .. } = self.member;
        if self.stop.is_none() {
            instance.pubsub().tell(Input::Member(member::Input::ServiceDraining { group }));
            instance.registry().change(&consumer.group, |it| {
                it.set_state(SupervisorState::Draining, instance.now())
            });
        }
    }

    async fn check(&mut self, now: Duration) {
        let Membership { instance, consumer, .. } = self.member;
        let is_behind = || instance.read_models().behind_since(&consumer.group).is_some();
        let was_behind = self.was_behind || is_behind();
        self.table.excuse_stall(now);
        self.report_crash(now).await;
        self.follow_catch_up().await;
        self.hand_over_if_due(now).await;
        let _guard = AbortOnPanic { actor: "leases" };
        self.table.expire(now);
        self.table.release_forbidden(now);
        // The client learns at once that its read model has caught up, or has fallen behind.
        let is_behind = is_behind();
        if is_behind != self.was_behind || is_behind != was_behind {
            self.table.end_waits(None, now);
        }
        self.was_behind = is_behind;
    }

    /// Reports the crash of a client to the log. If a client with workers lets a lease expire, it has crashed, and any
    /// open event may be the cause. The log must know that before these events return, so that they are delivered
    /// alone.
    async fn report_crash(&self, now: Duration) {
        let Membership { node, instance, consumer, .. } = self.member;
        let events = self.table.crash_suspects(*self.member.hosted.reported_at.borrow(), now);
        // Without a leader, the reports of a healthy client may have failed. A client that stops blames no event.
        if events.is_empty()
            || consumer.plan.workers.is_none()
            || self.stop.is_some()
            || !instance.member_lease().is_valid(now)
        {
            return;
        }
        let message = format!("instance {} has crashed or lost its connection", instance.id());
        node.note_incident(IncidentKind::InstanceLost, Some(consumer.group.as_str()), message);
        if let Err(error) =
            node.pubsub().run(Command::ReportCrash { events, may_be_late: false }).await
        {
            warn!(service = %consumer.group, %error, "reporting the crash of an instance failed");
        }
    }

    /// Hands the leases of a draining node over to the next instance of their client. The log must know that before
    /// their events return. No report is taken meanwhile, so the events stay as they are described.
    async fn hand_over_if_due(&mut self, now: Duration) {
        let &Membership { node, hosted, consumer, group, .. } = self.member;
        if self.hand_over == HandOver::NotNeeded && node.condition().is_draining() {
            self.hand_over = HandOver::Pending(now);
        }
        let HandOver::Pending(since) = self.hand_over else { return };
        let Some(client) = consumer.resuming_client() else { return };
        // The leases of a client that has crashed expire much sooner than a hand-over would.
        let has_gone = hosted.lock_stall().is_disconnected();
        let is_busy = hand_over::runs_handlers(node);
        if has_gone
            || !hand_over::is_due(now.saturating_sub(since), node.parts.drain_timeout, is_busy)
        {
            return;
        }
        let events = self.table.events_to_hand_over(client);
        let n_events = events.len();
        if n_events == 0 {
            return;
        }
        // Otherwise the leader would return the events to this instance.
        self.drain();
        match node.run(Command::HandOver { group, events }).await {
            Ok(_) => {
                let _guard = AbortOnPanic { actor: "leases" };
                info!(service = %consumer.group, n_events, "handed running events over");
                self.table.handed_over(now);
                self.hand_over = HandOver::Done;
            }
            Err(error) => {
                warn!(service = %consumer.group, %error, "handing running events over failed");
                if matches!(error, CommandError::Refused(_)) {
                    self.hand_over = HandOver::Refused;
                }
            }
        }
    }

    /// Ends the round of a read model that has caught up.
    async fn follow_catch_up(&mut self) {
        let Membership { node, instance, consumer, .. } = self.member;
        let read_models = &instance.read_models();
        let Some(round) = read_models.round(&consumer.group) else { return };
        // Without a leader, the RPC would hold up the requests of the client.
        let asked = timeout(POSITIONS_TIMEOUT, node.cluster().position(consumer.group.clone()));
        let Ok(Some(position)) = asked.await else { return };
        self.goal.take_if(|goal| goal.round != round);
        let goal = self.goal.get_or_insert_with(|| Goal { round, position: position.clone() });
        if position.has_reached(&goal.position) {
            read_models.end_round(&consumer.group, round, position.epoch);
        }
    }
}
