//! The task of a consumer, which takes the place of a supervisor.
//!
//! It joins the group, runs the timers, commits claims and crash reports, and leaves. Jobs do not pass through it.
//!
//! - Owns: the lifetime of its [`SharedService`], and a share of the client's instance.
//! - Receives from: the requests that arrive before it has joined, and its doorbell.
//! - Supervised by: nothing. A panic aborts the process.
//! - Loses when the process crashes: its leases. Their events are reclaimed or delivered again.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tidings_actors::cluster::GroupPosition;
use tidings_actors::delivery::worker_inbox::WorkerInbox;
use tidings_actors::error::CommandError;
use tidings_actors::messages::peer_message::PeerMessage;
use tidings_actors::status::read_models::CatchUpRound;
use tidings_actors::status::registry::ServiceStatus;
use tidings_actors::telemetry::incidents::IncidentKind;
use tidings_actors::time::beat;
use tidings_api::ClientState;
use tidings_core::supervision::Strategy;
use tidings_state_machine::StateMachine;
use tidings_types::claim::Claim;
use tidings_types::id::GroupId;
use tidings_types::layout::command::Command;
use tidings_types::offset::TopicOffset;
use tokio::sync::mpsc::Receiver;
use tokio::time::{Instant, sleep, timeout};
use tracing::{info, warn};

use crate::handle::NodeHandle;
use crate::http_consumers::claims::{ClaimChanges, Claimant};
use crate::http_consumers::doorbell::{Doorbell, News};
use crate::http_consumers::error::LeaseError;
use crate::http_consumers::hosted_instance::HostedInstance;
use crate::http_consumers::joining;
use crate::http_consumers::lease::{GRACE_MIN, Lease};
use crate::http_consumers::lease_table::Membership;
use crate::http_consumers::request::{Consumer, Reply, Request};
use crate::http_consumers::service::{DECISION_INTERVAL, LEAVE_AFTER, Service, SharedService};
use crate::peers::ToPeers;

/// How often the task looks for expired leases, withdrawn permissions, disconnected clients and a drain.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// How often a service without leases and claims checks whether its client has moved to another host.
const IDLE_SYNC_INTERVAL: Duration = Duration::from_secs(5);
/// How often the other nodes are told of long jobs that they know already.
const LONG_JOBS_INTERVAL: Duration = Duration::from_secs(1);
/// How long a read model waits for the position of its group.
const POSITIONS_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a draining node keeps its leases, so that short handlers can finish.
const DRAIN_LEASES_FOR: Duration = Duration::from_millis(1_200);
/// The time at the end of a drain that is reserved for committing claims.
const COMMIT_TIME: Duration = Duration::from_secs(3);

/// Serves a consumer until it has stopped or gone. A request that it drops looks for a new task.
pub(super) async fn run(
    node: &NodeHandle,
    hosted: &Arc<HostedInstance>,
    task: u32,
    service: &SharedService,
    requests: &mut Receiver<Request>,
) {
    let instance = &hosted.handle;
    let consumer = &service.consumer;
    let name = &consumer.group;
    let declaration = consumer.plan.declaration();
    let status = ServiceStatus {
        ignored: declaration.ignored_by_author(),
        handled: declaration.handled,
        ..ServiceStatus::starting(0, Strategy::OneForOne, instance.now())
    };
    if consumer.plan.is_broadcast {
        instance.read_models().begin_join(name, instance.now());
    }
    let doorbell = Arc::<Doorbell>::default();
    let restart = Arc::clone(&doorbell);
    instance.registry().add(name.clone(), status, move || restart.ring(News::Restarted));
    if let Some((group, reply)) = join(node, hosted, consumer, requests).await {
        instance.registry().change(name, |status| status.group = Some(group));
        instance.read_models().end_join(name);
        let member = Arc::new(Membership {
            node: node.clone(),
            hosted: Arc::clone(hosted),
            consumer: Arc::clone(consumer),
            group,
            task,
            doorbell,
        });
        service.open(Arc::clone(&member));
        let _ = reply.send(Ok(()));
        let mut task = ServiceTask {
            member: &member,
            service,
            sync_at: Duration::ZERO,
            drains_since: None,
            has_moved: false,
            long_jobs: BTreeSet::new(),
            long_jobs_told_at: Duration::ZERO,
            goal: None,
            was_behind: consumer.plan.is_broadcast,
        };
        task.serve(requests).await;
        task.leave().await;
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
) -> Option<(GroupId, Reply<()>)> {
    let instance = &hosted.handle;
    let mut asked_at = hosted.handle.now();
    while instance.now() < asked_at + LEAVE_AFTER
        && LeaseError::of_node(node.condition()).is_none()
        && !hosted.has_ended()
    {
        let Ok(request) = timeout(CHECK_INTERVAL, requests.recv()).await else { continue };
        let Request::Join(reply) = request? else { return None };
        if reply.is_closed() {
            continue;
        }
        match joining::join(node, instance, consumer).await {
            Ok(Some(group)) => return Some((group, reply)),
            Ok(None) => {
                hosted.set_superseded();
                return None;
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

/// The task of a consumer that has joined its group.
struct ServiceTask<'a> {
    member: &'a Membership,
    service: &'a SharedService,
    /// When it reads the replicated state even without leases and claims.
    sync_at: Duration,
    /// Since when the node has been draining.
    drains_since: Option<Duration>,
    /// Whether the client continues at another instance.
    has_moved: bool,
    /// The long jobs of which the other nodes were last told, and when.
    long_jobs: BTreeSet<TopicOffset>,
    long_jobs_told_at: Duration,
    goal: Option<Goal>,
    /// Whether it was a read model that is behind, as of the last check.
    was_behind: bool,
}

/// The position of a read model at the start of a round. It has to reach the ends of these topics.
struct Goal {
    round: CatchUpRound,
    position: GroupPosition,
}

impl ServiceTask<'_> {
    fn turn<R>(&self, change: impl FnOnce(&mut Service, Duration) -> R) -> R {
        self.service.turn(change).expect("only its task closes a service")
    }

    async fn serve(&mut self, requests: &mut Receiver<Request>) {
        let member = self.member;
        let mut check_at = member.instance().now();
        let mut timer = pin!(sleep(Duration::ZERO));
        let mut timer_at = None;
        loop {
            let now = member.instance().now();
            if now >= check_at {
                let suspended_for = now.saturating_sub(check_at + CHECK_INTERVAL);
                check_at = beat::next(now, CHECK_INTERVAL);
                self.check(suspended_for, now).await;
            } else if self.turn(|service, _| service.table.claims.is_dirty()) {
                self.sync(now).await;
            }
            let Some(wake_at) = self.turn(|service, now| self.next_wake(service, check_at, now))
            else {
                return;
            };
            if timer_at.replace(wake_at) != Some(wake_at) {
                timer
                    .as_mut()
                    .reset(Instant::now() + wake_at.saturating_sub(member.instance().now()));
            }
            tokio::select! {
                () = member.doorbell.task.notified() => {}
                () = &mut timer => timer_at = None,
                Some(request) = requests.recv() => match request {
                    Request::Join(reply) => drop(reply.send(Ok(()))),
                    Request::Stop(state) => self.turn(|service, now| service.note_stop(state, now)),
                },
            }
        }
    }

    /// When the task has work again; `None` if it should end.
    fn next_wake(
        &self,
        service: &mut Service,
        check_at: Duration,
        now: Duration,
    ) -> Option<Duration> {
        let Membership { node, hosted, .. } = self.member;
        let is_drained =
            LeaseError::of_node(node.condition()).is_some() && !service.table.has_leases();
        let has_stopped = service.stop == Some(ClientState::Stopped);
        if is_drained || has_stopped || self.has_moved || hosted.has_ended() || service.is_idle(now)
        {
            return None;
        }
        let mut wake_at = service.table.demand.wake_at().map_or(check_at, |at| at.min(check_at));
        if service.table.claims.has_undecided() {
            wake_at = wake_at.min(now + DECISION_INTERVAL);
        }
        service.task_wakes_at = wake_at;
        Some(wake_at)
    }

    async fn leave(self) {
        let Membership { node, consumer, group, .. } = self.member;
        let instance = self.member.instance();
        let Some(mut service) = self.service.close() else { return };
        let now = instance.now();
        let is_idle = service.is_idle(now);
        let has_stopped = service.stop.is_some() && !self.has_moved;
        service.drain(now);
        service.end_subscription();
        service.table.close(now);
        if is_idle {
            joining::leave_idle(node, instance, *group).await;
        }
        if consumer.plan.is_broadcast {
            node.core().spawn(joining::remove_own_group(
                node.clone(),
                consumer.group.clone(),
                has_stopped,
            ));
        }
    }

    async fn check(&mut self, suspended_for: Duration, now: Duration) {
        let has_work = self.turn(|service, _| {
            // While this node was suspended, it could read no heartbeat.
            for lease in service.table.leases_mut() {
                lease.expires_at += suspended_for;
            }
            service.table.has_leases() || service.table.claims.is_dirty()
        });
        // This comes first, because a client that has moved has not crashed.
        if has_work || now >= self.sync_at {
            self.sync(now).await;
        }
        if self.has_moved {
            return;
        }
        let expired = self.turn(|service, _| service.check(now));
        if !expired.is_empty() {
            self.report_crash(&expired, now).await;
            self.fence(now).await;
            self.turn(|service, now| service.table.expire(&expired, now));
        }
        if self.member.consumer.plan.is_broadcast {
            self.check_read_model().await;
        } else if has_work || !self.long_jobs.is_empty() {
            self.tell_long_jobs(now);
        }
        if self.member.node.condition().is_draining() {
            self.check_drain(now).await;
        }
    }

    /// Tells the other nodes which events to hold for the client if this node goes silent.
    fn tell_long_jobs(&mut self, now: Duration) {
        let Membership { node, group, .. } = self.member;
        let Some(claimant) = self.member.claimant() else { return };
        let claims = self.turn(|service, now| {
            if service.can_move() { service.table.hold_claims(claimant, now) } else { Vec::new() }
        });
        let events: BTreeSet<_> = claims.iter().map(|claim| claim.event).collect();
        let is_repeat_due =
            !events.is_empty() && now >= self.long_jobs_told_at + LONG_JOBS_INTERVAL;
        if events != self.long_jobs || is_repeat_due {
            self.long_jobs = events;
            self.long_jobs_told_at = now;
            let message =
                PeerMessage::LongJobs { group: *group, instance: claimant.instance, claims };
            node.parts.peers.address.tell(ToPeers::Broadcast(message));
        }
    }

    /// Reports the crash of a client to the log. If a client with workers lets a lease expire, any open event may be the
    /// cause. The log must know that before these events return, so that they are delivered alone.
    async fn report_crash(&self, expired: &[Lease], now: Duration) {
        let Membership { node, hosted, consumer, .. } = self.member;
        let instance = self.member.instance();
        let client = consumer.client_key();
        let events = self.turn(|service, _| service.table.crash_suspects(expired));
        if events.is_empty() || client.is_none() {
            return;
        }
        hosted.presence().note_missed();
        // Without a leader, the reports of a healthy client may have failed. A client that stops blames no event.
        if self.turn(|service, _| service.stop.is_some()) || !instance.member_lease().is_valid(now)
        {
            return;
        }
        let message = format!("instance {} has crashed or lost its connection", instance.id());
        node.note_incident(IncidentKind::InstanceLost, Some(consumer.group.as_str()), message);
        let command = Command::ReportCrash { events, may_be_late: false, client };
        if let Err(error) = node.pubsub().run(command).await {
            warn!(service = %consumer.group, %error, "reporting the crash of an instance failed");
        }
    }

    /// Raises the fencing token before expired events return, because their handlers may only be suspended.
    async fn fence(&self, now: Duration) {
        let Membership { node, consumer, group, .. } = self.member;
        // Without a leader, the command would only hold up the task's timers.
        if !self.member.instance().member_lease().is_valid(now) {
            return;
        }
        if let Err(error) = node.run(Command::Fence { group: *group }).await {
            warn!(service = %consumer.group, %error, "fencing an expired lease failed");
        }
    }

    /// Gives way to a newer instance of the client, or else brings the replicated claims up to date.
    async fn sync(&mut self, now: Duration) {
        let Some(claimant) = self.member.claimant() else { return };
        if let Err(error) = Box::pin(self.try_sync(claimant, now)).await {
            warn!(service = %self.member.consumer.group, %error, "updating claims failed");
            sleep(CHECK_INTERVAL).await;
        }
    }

    async fn try_sync(&mut self, claimant: Claimant, now: Duration) -> Result<(), CommandError> {
        let Membership { node, hosted, consumer, .. } = self.member;
        let group = self.member.group;
        let own = Arc::clone(consumer);
        let read = move |state: &StateMachine| {
            let claims = state.groups().claims(group).filter(|it| it.client == claimant.client);
            let claims: BTreeMap<_, _> = claims.map(|it| (it.event, *it)).collect();
            let credential = own.client.credential.as_ref();
            (joining::members(state, group, credential, own.token_client().id), claims)
        };
        let Ok((members, claims)) = node.read_state(read).await else { return Ok(()) };
        if members.iter().any(|it| it.opened > claimant.instance.incarnation) {
            hosted.set_superseded();
            self.has_moved = true;
            self.turn(|service, now| {
                service.is_superseded = true;
                service.end_requests(None, now);
            });
            return self.keep_events(claimant).await;
        }
        // An older instance may still keep events that the client never got.
        self.sync_at = if members.len() > 1 { now } else { beat::next(now, IDLE_SYNC_INTERVAL) };
        if self.turn(|service, _| {
            service.is_draining && service.stop.is_some() && service.table.claims.has_undecided()
        }) {
            // A stopping client still finishes its jobs, but a draining member gets no deliveries.
            hosted.handle.pubsub().join_group(group, consumer.declaration()).await?;
            self.turn(|service, _| service.is_draining = false);
            return Ok(());
        }
        let is_member = members.iter().any(|it| it.opened == claimant.instance.incarnation);
        let ClaimChanges { start, end } = self.turn(|service, now| {
            if !is_member {
                service.table.claims.note_removal();
            }
            service.table.claims.reconcile(claimant, &claims, now)
        });
        if is_member && !start.is_empty() {
            match node.run(Command::Claim { group, claims: start.clone() }).await {
                // Refused claims are missing from the state, like rejected ones.
                Ok(_) | Err(CommandError::Refused(_)) => {}
                Err(error) => return Err(error),
            }
            self.turn(|service, now| service.table.claims.note_committed(claimant, &start, now));
        }
        self.end_claims(end).await
    }

    /// Ends the leases of a draining node once that is due.
    async fn check_drain(&mut self, now: Duration) {
        let Membership { node, hosted, consumer, .. } = self.member;
        let drained_for = now.saturating_sub(*self.drains_since.get_or_insert(now));
        let Some(claimant) = self.member.claimant() else { return };
        let has_gone = hosted.presence().is_disconnected();
        if has_gone {
            // Claims would hold a crashed client's keys for much longer.
            self.turn(|service, now| {
                for lease in service.table.leases_mut() {
                    lease.expires_at = lease.expires_at.min(now + GRACE_MIN);
                }
            });
        } else if drained_for >= lease_drain_time(node.parts.drain_timeout, runs_handlers(node))
            && let Err(error) = self.keep_events(claimant).await
        {
            warn!(service = %consumer.group, %error, "keeping running events for their client failed");
            // The leases continue until the next try.
            self.drains_since = Some(now);
        }
    }

    /// Returns the open events to the leader, which keeps them for the client's next instance.
    async fn keep_events(&mut self, claimant: Claimant) -> Result<(), CommandError> {
        let Membership { node, consumer, group, .. } = self.member;
        let mut claims = self.turn(|service, now| {
            // Otherwise the leader would return the events to this instance.
            service.drain(now);
            if service.can_move() { service.table.keep_claims(claimant) } else { Vec::new() }
        });
        if claims.is_empty() {
            return Ok(());
        }
        node.run(Command::Claim { group: *group, claims: claims.clone() }).await?;
        info!(service = %consumer.group, n_events = claims.len(), "kept running events for their client");
        self.has_moved = true;
        let open: BTreeSet<_> = self.turn(|service, now| {
            let open = service.table.open_events().map(|it| it.token.event).collect();
            service.drop_leases(|_, _| true, now);
            open
        });
        // The other events were reported during the commit.
        claims.retain(|it| !open.contains(&it.event));
        self.end_claims(claims).await
    }

    async fn end_claims(&self, claims: Vec<Claim>) -> Result<(), CommandError> {
        if !claims.is_empty() {
            self.member.node.run(Command::EndClaims { group: self.member.group, claims }).await?;
        }
        Ok(())
    }

    async fn check_read_model(&mut self) {
        let was_behind = self.was_behind || self.member.is_catching_up();
        // A paused subscriber stays behind, so that it learns this before its next report is answered.
        if !self.turn(|service, _| service.is_paused()) {
            self.follow_catch_up().await;
        }
        let is_behind = self.member.is_catching_up();
        if is_behind != self.was_behind || is_behind != was_behind {
            self.turn(Service::announce_catch_up);
        }
        self.was_behind = is_behind;
    }

    /// Ends the round of a read model that has caught up.
    async fn follow_catch_up(&mut self) {
        let Membership { node, hosted, consumer, .. } = self.member;
        let read_models = &hosted.handle.read_models();
        let Some(round) = read_models.round(&consumer.group) else { return };
        // Without a leader, the RPC would hold up the task's timers.
        let asked = timeout(POSITIONS_TIMEOUT, node.cluster().position(consumer.group.clone()));
        let Ok(Some(position)) = asked.await else { return };
        self.goal.take_if(|goal| goal.round != round);
        let goal = self.goal.get_or_insert_with(|| Goal { round, position: position.clone() });
        if position.has_reached(&goal.position) {
            read_models.end_round(&consumer.group, round, position.epoch);
        }
    }
}

/// How long a draining node keeps the leases of a client that has not moved.
///
/// The node stops serving HTTP after its last lease, so it keeps them while its own handlers delay its restart.
fn lease_drain_time(drain_timeout: Duration, is_busy: bool) -> Duration {
    let half = drain_timeout / 2;
    if is_busy { drain_timeout - COMMIT_TIME.min(half) } else { DRAIN_LEASES_FOR.min(half) }
}

/// Whether a handler of one of the node's own services runs.
fn runs_handlers(node: &NodeHandle) -> bool {
    let runs = |inbox: &WorkerInbox| inbox.with_batches(|batches| batches.running().is_some());
    node.registry().read(|services| {
        let children = services.values().flat_map(|service| &service.children);
        children.filter_map(|child| child.inbox.as_deref()).any(runs)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leases_end_after_the_nodes_own_handlers_and_before_its_drain_timeout() {
        let due_ms = |ms, is_busy| lease_drain_time(Duration::from_millis(ms), is_busy).as_millis();
        assert_eq!(due_ms(600_000, false), 1_200);
        assert_eq!(due_ms(600_000, true), 597_000);
        assert_eq!(due_ms(2_000, false), 1_000);
        assert_eq!(due_ms(2_000, true), 1_000);
    }
}
