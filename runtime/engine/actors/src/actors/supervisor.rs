//! The supervisor of one service: joins its group, then starts and restarts its children.
//!
//! The children are the service's own actors, then its tasks, then its workers.
//!
//! - Owns: the children; [`Supervision`] decides which of them to start and stop.
//! - Receives from: its process, its own timers, and ractor when a child ends.
//! - Supervised by: nothing. Its process stops it on shutdown, and a panic aborts the process.
//! - Loses when it dies: its children, which ractor kills with it. Their unfinished events are
//!   redelivered.
//!
//! If a worker crashes while it handles an event, that is a failed attempt. After all other crashes (in a
//! constructor, a `Drop` or a task) the child restarts with a back-off, and operators see the reason meanwhile.

pub(crate) mod child;
pub(crate) mod context;

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use ractor::{Actor, ActorId, ActorProcessingErr, ActorRef, RpcReplyPort, SupervisionEvent};
use tidings_core::supervision::{Health, Supervision, SupervisorAction};
use tidings_core::{Input, member};
use tidings_types::id::GroupId;
use tidings_types::name::GroupName;
use tokio::sync::Mutex;
use tracing::{debug, error, info, warn};

use crate::actors::abort_on_panic::AbortOnPanic;
use crate::actors::supervisor::child::{Child, ChildExit};
use crate::actors::supervisor::context::{SupervisorContext, join_group};
use crate::error::JoinFailure;
use crate::messages::address::send_reply;
use crate::process::ProcessHandle;
use crate::service::spec::{ServiceEnv, ServiceSpec};
use crate::status::failure::ServiceFailure;
use crate::status::registry::{ChildState, ChildStatus, ServiceStatus, SupervisorState};
use crate::telemetry::incidents::IncidentKind;
use crate::telemetry::metrics::ServiceLabel;

#[derive(Debug)]
pub(crate) enum Msg {
    /// Create the group and join it.
    Join,
    /// The group exists, and this process is a member. `None` if the service needs no group. Starts
    /// the children, unless they run already.
    Joined(Option<GroupId>),
    /// Creating or joining the group failed.
    NotJoined(JoinFailure),
    /// The restart delay of a child is over.
    Start {
        /// Index of the child.
        idx: usize,
        /// Identifies the start request, so that a superseded one is ignored.
        ticket: u64,
    },
    /// The child with this actor has shown that it works.
    ChildUp(ActorId),
    /// Joins the group again, and restarts all children.
    Restart,
    /// Lets each worker finish the events in its inbox, then stops. The reply is sent at the end.
    ShutDown(RpcReplyPort<()>),
}

impl ractor::Message for Msg {}

pub(crate) struct SupervisorActor {
    pub(crate) spec: ServiceSpec,
    pub(crate) context: SupervisorContext,
}

pub(crate) struct State {
    name: GroupName,
    /// The service as a member of its group; `None` until the group is joined.
    joined: Option<JoinedService>,
    /// Held during a join, so that two joins never overlap.
    join_lock: Arc<Mutex<()>>,
    /// Whether an operator's restart waits for its join.
    must_restart: bool,
    /// Callers of `ShutDown`. Not empty while shutting down.
    shut_down_ports: Vec<RpcReplyPort<()>>,
}

/// A service that has joined its group.
struct JoinedService {
    group: Option<GroupId>,
    supervision: Supervision,
    /// In start order: actors, tasks, then workers.
    children: Vec<Child>,
    /// The index of each child that has an actor.
    idx_by_actor: HashMap<ActorId, usize>,
    /// The last health that was shown.
    health: Health,
    /// Whether the group was deleted and created again. New children start once these children have stopped.
    is_outdated: bool,
}

impl Actor for SupervisorActor {
    type Msg = Msg;
    type State = State;
    type Arguments = ();

    async fn pre_start(&self, myself: ActorRef<Msg>, (): ()) -> Result<State, ActorProcessingErr> {
        let name = self.spec.group_on(self.process().profile().owner);
        let n_workers = u32::try_from(self.spec.workers).unwrap_or(u32::MAX);
        let now = self.process().now();
        let status = ServiceStatus {
            handled: self.spec.declaration.handled.clone(),
            ignored: self.spec.declaration.ignored_by_author(),
            ..ServiceStatus::starting(n_workers, self.spec.strategy, now)
        };
        let supervisor = myself.clone();
        // This fails only if the process is stopping.
        let request_restart = move || drop(supervisor.cast(Msg::Restart));
        self.process().registry().add(name.clone(), status, request_restart);
        let (join_lock, shut_down_ports) = Default::default();
        let state = State { name, joined: None, join_lock, must_restart: false, shut_down_ports };
        self.join(&myself, &state);
        Ok(state)
    }

    async fn handle(
        &self,
        myself: ActorRef<Msg>,
        msg: Msg,
        state: &mut State,
    ) -> Result<(), ActorProcessingErr> {
        let _guard = AbortOnPanic { actor: "supervisor" };
        match msg {
            Msg::Join => self.join(&myself, state),
            Msg::Restart => {
                state.must_restart = state.joined.is_some();
                self.join(&myself, state);
            }
            Msg::ChildUp(actor) => {
                if let Some(joined) = &mut state.joined
                    && let Some(&idx) = joined.idx_by_actor.get(&actor)
                {
                    joined.supervision.came_up(idx);
                    self.follow_health(&myself, state);
                }
            }
            Msg::Joined(group) => self.start_children(&myself, state, group).await,
            Msg::NotJoined(error) => self.retry_join(&myself, state, &error),
            Msg::Start { idx, ticket } => {
                let start = SupervisorAction::Start { idx, after: Duration::ZERO, ticket };
                self.run_actions(&myself, state, vec![start]).await;
            }
            Msg::ShutDown(port) => self.shut_down(&myself, state, port).await,
        }
        Ok(())
    }

    // The default implementation stops the supervisor together with its first child.
    async fn handle_supervisor_evt(
        &self,
        myself: ActorRef<Msg>,
        event: SupervisionEvent,
        state: &mut State,
    ) -> Result<(), ActorProcessingErr> {
        let _guard = AbortOnPanic { actor: "supervisor" };
        let (id, has_crashed, reason) = match event {
            SupervisionEvent::ActorFailed(cell, error) => (cell.get_id(), true, error.to_string()),
            SupervisionEvent::ActorTerminated(cell, _, Some(reason)) => {
                (cell.get_id(), true, reason)
            }
            SupervisionEvent::ActorTerminated(cell, _, None) => {
                (cell.get_id(), false, "finished".to_owned())
            }
            _ => return Ok(()),
        };
        let Some(joined) = &mut state.joined else { return Ok(()) };
        if let Some(idx) = joined.idx_by_actor.remove(&id) {
            let mut actions = Vec::new();
            self.child_ended(state, idx, has_crashed, &reason, &mut actions);
            self.run_actions(&myself, state, actions).await;
        }
        Ok(())
    }
}

impl SupervisorActor {
    const fn process(&self) -> &ProcessHandle {
        &self.context.env.handle
    }

    /// Creates and joins the group in the background: an actor must not wait for a commit.
    fn join(&self, myself: &ActorRef<Msg>, state: &State) {
        let process = self.process().clone();
        let myself = myself.clone();
        if !self.spec.has_group() {
            // This fails only if the process is stopping.
            let _ = myself.cast(Msg::Joined(None));
            return;
        }
        let spec = self.spec.clone();
        let name = state.name.clone();
        let lock = Arc::clone(&state.join_lock);
        tokio::runtime::Handle::current().spawn(async move {
            let _joining = lock.lock().await;
            let joined = join_group(&process, name, spec);
            let msg = joined.await.map_or_else(Msg::NotJoined, Msg::Joined);
            // This fails only if the process is stopping, and then the result is not needed.
            let _ = myself.cast(msg);
        });
    }

    fn retry_join(&self, myself: &ActorRef<Msg>, state: &State, error: &JoinFailure) {
        if !state.shut_down_ports.is_empty() {
            return;
        }
        let is_refused = error.is_refusal();
        if is_refused {
            self.show(state, |status| status.reason = Some(error.to_string()));
        }
        if !is_refused || self.process().condition().note_error(format!("{}: {error}", state.name))
        {
            warn!(service = %state.name, %error, "joining the service failed; retrying");
        }
        myself.send_after(if is_refused { REFUSED_RETRY_DELAY } else { JOIN_RETRY_DELAY }, || {
            Msg::Join
        });
    }

    async fn start_children(
        &self,
        myself: &ActorRef<Msg>,
        state: &mut State,
        group: Option<GroupId>,
    ) {
        if !state.shut_down_ports.is_empty() {
            return;
        }
        if state.joined.is_some() {
            return self.rejoined(myself, state, group).await;
        }
        let n_workers = self.spec.workers;
        info!(service = %state.name, n_workers, "service started");
        if let Some(group) = group
            && self.spec.uses_read_models()
        {
            let input = member::Input::UsesReadModels { group };
            self.process().pubsub().tell(Input::Member(input));
        }
        let actors = self.spec.actors.iter().zip(self.context.env.actors.iter());
        let actors = actors.map(|(spec, slot)| Child::actor(spec.clone(), Arc::clone(slot)));
        let tasks = self.spec.tasks.iter().cloned().map(Child::task);
        let workers =
            |group| (0..n_workers).map(move |idx| self.context.new_worker(&self.spec, group, idx));
        let children: Vec<Child> =
            actors.chain(tasks).chain(group.into_iter().flat_map(workers)).collect();
        let restarts: Vec<_> = children.iter().map(Child::restart).collect();
        self.show(state, |status| {
            status.children = children.iter().map(new_status).collect();
            status.reason = None;
            status.group = group;
            status.exclusion = None;
        });
        let mut actions = Vec::new();
        let supervision =
            Supervision::new(self.spec.strategy, self.spec.escalate_after, &restarts, &mut actions);
        state.joined = Some(JoinedService {
            group,
            supervision,
            children,
            idx_by_actor: HashMap::new(),
            health: Health::Healthy,
            is_outdated: false,
        });
        self.run_actions(myself, state, actions).await;
        // A service with workers counts as started once one of them has constructed its handler.
        if group.is_none() || n_workers == 0 {
            let now = self.process().now();
            self.show(state, |status| status.set_started(now));
        }
    }

    /// Handles a join that has ended while the service had children.
    async fn rejoined(&self, myself: &ActorRef<Msg>, state: &mut State, group: Option<GroupId>) {
        let Some(joined) = &mut state.joined else { return };
        let mut actions = Vec::new();
        if joined.group != group {
            joined.is_outdated = true;
            joined.supervision.end(&mut actions);
        }
        if std::mem::take(&mut state.must_restart) {
            joined.supervision.restart_all(&mut actions);
            info!(service = %state.name, "service restarted by an operator");
            let message = format!("{} was restarted", state.name);
            self.note_incident(state, IncidentKind::ServiceRestarted, message);
        }
        self.run_actions(myself, state, actions).await;
    }

    /// Executes actions of [`Supervision`] and those that follow from them.
    async fn run_actions(
        &self,
        myself: &ActorRef<Msg>,
        state: &mut State,
        actions: Vec<SupervisorAction>,
    ) {
        let mut actions = VecDeque::from(actions);
        while let Some(action) = actions.pop_front() {
            match action {
                // `stop_actors` does this once the workers have finished.
                SupervisorAction::Stop(idx) if idx < self.spec.actors.len() => {}
                SupervisorAction::Stop(idx) => self.request_stop(state, idx),
                SupervisorAction::Start { idx, after, ticket } if after.is_zero() => {
                    let mut more = Vec::new();
                    self.start(myself, state, idx, ticket, &mut more).await;
                    actions.extend(more);
                }
                SupervisorAction::Start { idx, after, ticket } => {
                    myself.send_after(after, move || Msg::Start { idx, ticket });
                }
                SupervisorAction::Escalate(idx) => self.escalate(state, idx),
            }
        }
        self.stop_actors(state);
        self.follow_health(myself, state);
        let is_over = |joined: &JoinedService| joined.supervision.is_over();
        if !state.shut_down_ports.is_empty() && state.joined.as_ref().is_none_or(is_over) {
            state.shut_down_ports.drain(..).for_each(|port| send_reply(port, ()));
            myself.stop(None);
        } else if state.joined.take_if(|joined| joined.is_outdated && is_over(joined)).is_some() {
            self.join(myself, state);
        }
    }

    /// Shows the health of the service. While it is down, other processes get its partitions at a broker.
    fn follow_health(&self, myself: &ActorRef<Msg>, state: &mut State) {
        let Some(joined) = &mut state.joined else { return };
        let health = joined.supervision.health(self.spec.first_worker());
        let before = std::mem::replace(&mut joined.health, health);
        if health == Health::Healthy && before != health {
            info!(service = %state.name, "service has recovered");
        }
        let now = self.process().now();
        self.show(state, |status| status.set_health(health, now));
        // `before` does not tell whether this is a change: a service begins as healthy in each new group.
        let is_down = matches!(health, Health::Down(_));
        self.process().read_models().set_down(&state.name, is_down, now);
        let Some(source) = &self.spec.source else { return };
        if self.spec.is_broadcast {
            return;
        }
        match (before, health) {
            (_, Health::Down(_)) => source.stop(),
            (Health::Down(_), _) => self.join(myself, state),
            _ => {}
        }
    }

    async fn start(
        &self,
        myself: &ActorRef<Msg>,
        state: &mut State,
        idx: usize,
        ticket: u64,
        actions: &mut Vec<SupervisorAction>,
    ) {
        let Some(JoinedService { supervision, children, idx_by_actor, .. }) = &mut state.joined
        else {
            return;
        };
        if !supervision.starts(idx, ticket, self.process().now()) {
            return;
        }
        let child = children.get_mut(idx).expect("supervision knows only these children");
        let context = ServiceEnv { group: state.name.clone(), ..self.context.env.clone() };

        let supervisor = myself.clone();
        // This fails only if the process is stopping.
        let on_up = move |actor| drop(supervisor.cast(Msg::ChildUp(actor)));
        match child.start(context, myself.get_cell(), on_up).await {
            Ok(actor) => {
                idx_by_actor.insert(actor, idx);
                if idx < self.spec.first_worker() {
                    myself.send_after(supervision.probation(idx), move || Msg::ChildUp(actor));
                }
                let inbox = child.inbox();
                let since = self.process().now();
                let n_restarts = child.n_restarts();
                if n_restarts > 0 {
                    let label = ServiceLabel { service: state.name.to_string() };
                    self.process().metrics().child_restarts.get_or_create(&label).inc();
                }
                self.show(state, |status| {
                    status.n_restarts += u64::from(n_restarts > 0);
                    if let Some(child) = status.children.get_mut(idx) {
                        child.state = ChildState::Running;
                        child.since = since;
                        child.inbox = inbox;
                        child.n_restarts = n_restarts;
                    }
                });
            }
            Err(error) => self.child_ended(state, idx, true, &error.to_string(), actions),
        }
    }

    fn child_ended(
        &self,
        state: &mut State,
        idx: usize,
        has_crashed: bool,
        reason: &str,
        actions: &mut Vec<SupervisorAction>,
    ) {
        let now = self.process().now();
        let Some(JoinedService { supervision, children, health, .. }) = &mut state.joined else {
            return;
        };
        let child = children.get_mut(idx).expect("supervision knows only these children");
        let was_requested = supervision.is_ending(idx);
        let ChildExit { exit_reason, culprit, key_hashes } =
            child.on_exit(has_crashed, reason, now, self.process().pubsub());
        supervision.ended(idx, exit_reason, now, actions);
        let group = &state.name;
        let child = child.name();
        let is_gone = supervision.is_gone(idx);
        let event_id = culprit.as_ref().map(|delivery| delivery.event.id());
        let attempt = culprit.as_ref().map(|delivery| delivery.attempt);
        if was_requested {
            debug!(service = %group, child, is_gone, "child stopped as requested");
        } else if has_crashed && culprit.is_none() && !is_gone && *health != Health::Healthy {
            // An outage would otherwise flood the log and the incidents. One child speaks for all.
            if matches!(*health, Health::Degraded(first) | Health::Down(first) if first == idx) {
                warn!(service = %group, child, reason, "child keeps crashing");
            } else {
                debug!(service = %group, child, reason, "child crashed");
            }
        } else if has_crashed {
            warn!(service = %group, child, event_id, attempt, reason, is_gone, "child crashed");
            let message = format!("{group}: {child} crashed: {reason}");
            self.process().note_crash(group.as_str(), message, &key_hashes);
        } else {
            info!(service = %group, child, is_gone, "child finished");
        }
        self.show_child(state, idx, |status| {
            status.state = if is_gone { ChildState::Stopped } else { ChildState::Restarting };
            status.since = now;
            if has_crashed && !was_requested {
                status.last_reason = Some(reason.to_owned());
                status.crashed_keys = key_hashes;
            }
        });
    }

    /// Stops the child actors that must stop, each after all later children, which may still be calling it.
    fn stop_actors(&self, state: &State) {
        let Some(JoinedService { supervision, children, .. }) = &state.joined else { return };
        let is_ending = |idx| supervision.is_ending(idx);
        if let Some(last) = (0..self.spec.actors.len()).rfind(|&idx| is_ending(idx))
            && !(last + 1..children.len()).any(is_ending)
        {
            self.request_stop(state, last);
        }
    }

    fn request_stop(&self, state: &State, idx: usize) {
        let may_finish = !state.shut_down_ports.is_empty();
        let child = state.joined.as_ref().and_then(|joined| joined.children.get(idx));
        if let Some(child) = child {
            child.request_stop(may_finish);
        }
        self.show_child(state, idx, |status| status.state = ChildState::Stopping);
    }

    fn escalate(&self, state: &State, idx: usize) {
        let Some(JoinedService { group, .. }) = &state.joined else { return };
        let now = self.process().now();
        let mut reason = String::new();
        self.show(state, |status| {
            reason = status.failure_of(idx).unwrap_or_default();
            status.set_state(SupervisorState::Stopped, now);
            status.reason = Some(reason.clone());
        });
        let limit = self.spec.escalate_after.unwrap_or_default();
        let failure = ServiceFailure::Escalated { group: state.name.to_string(), limit, reason };
        error!(%failure, "service has escalated; the process must end");
        self.note_incident(state, IncidentKind::ServiceStopped, failure.to_string());
        self.process().condition().fail(failure);
        if let Some(source) = &self.spec.source {
            // Other processes can handle its events.
            source.stop();
        }
        if let &Some(group) = group {
            let draining = member::Input::ServiceDraining { group };
            self.process().pubsub().tell(Input::Member(draining));
        }
    }

    async fn shut_down(&self, myself: &ActorRef<Msg>, state: &mut State, port: RpcReplyPort<()>) {
        state.shut_down_ports.push(port);
        let now = self.process().now();
        self.show(state, |status| status.set_state(SupervisorState::Draining, now));
        let mut actions = Vec::new();
        if let Some(joined) = &mut state.joined {
            joined.supervision.end(&mut actions);
        }
        self.run_actions(myself, state, actions).await;
    }

    fn show(&self, state: &State, change: impl FnOnce(&mut ServiceStatus)) {
        self.process().registry().change(&state.name, change);
    }

    fn note_incident(&self, state: &State, kind: IncidentKind, message: String) {
        self.process().note_incident(kind, Some(state.name.as_str()), message);
    }

    fn show_child(&self, state: &State, idx: usize, change: impl FnOnce(&mut ChildStatus)) {
        self.show(state, |status| {
            if let Some(child) = status.children.get_mut(idx) {
                change(child);
            }
        });
    }
}

fn new_status(child: &Child) -> ChildStatus {
    ChildStatus {
        name: child.name(),
        restart: child.restart(),
        state: ChildState::Restarting,
        since: Duration::ZERO,
        n_restarts: 0,
        last_reason: None,
        crashed_keys: Vec::new(),
        inbox: None,
    }
}

/// Delay before another attempt to join the group.
const JOIN_RETRY_DELAY: Duration = Duration::from_millis(200);
/// Delay before another attempt after the leader has refused the group.
const REFUSED_RETRY_DELAY: Duration = Duration::from_secs(1);
