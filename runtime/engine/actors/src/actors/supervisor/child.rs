//! One child of a service's supervisor: a worker, a task or an actor, across its restarts.

use std::sync::Arc;
use std::time::Duration;

use ractor::{Actor, ActorCell, ActorId, SpawnErr};
use tidings_core::supervision::{ExitReason, Restart};
use tidings_core::worker_batches::{Delivery, DeliveryResult};
use tidings_core::{Input, member};
use tidings_types::erasure::ANY_KEY;
use tidings_types::id::GroupId;
use tidings_types::layout::acks::FailureClass;
use tidings_types::stack_trace::StackTrace;
use tokio::sync::Notify;
use tracing::error;

use crate::actors::host::HostActor;
use crate::actors::task::TaskActor;
use crate::actors::worker::WorkerActor;
use crate::delivery::handler_panic::HandlerPanic;
use crate::delivery::worker_inbox::WorkerInbox;
use crate::messages::pubsub_client::PubSubClient;
use crate::service::child_actor::ActorSlot;
use crate::service::spec::{ActorSpec, NewHandler, ServiceEnv, TaskSpec};
use crate::service::worker_events::WorkerParts;

/// A worker, a task or a user's actor.
pub(crate) struct Child {
    actor: Option<ActorCell>,
    n_incarnations: u64,
    kind: ChildKind,
}

enum ChildKind {
    Worker(Box<WorkerRole>),
    Task(TaskSpec),
    Actor { spec: ActorSpec, slot: Arc<ActorSlot> },
}

struct WorkerRole {
    group: GroupId,
    parts: WorkerParts,
    new_handler: NewHandler,
    /// Cancels the constructor of the current incarnation, if it is still running.
    cancel_start: Arc<Notify>,
}

/// How a child's actor ended.
pub(crate) struct ChildExit {
    pub(crate) exit_reason: ExitReason,
    /// The event whose handler crashed the worker.
    pub(crate) culprit: Option<Delivery>,
    /// The keys of all events that were running.
    pub(crate) key_hashes: Vec<u64>,
}

impl Child {
    pub(crate) fn worker(group: GroupId, parts: WorkerParts, new_handler: NewHandler) -> Self {
        let kind = ChildKind::Worker(Box::new(WorkerRole {
            group,
            parts,
            new_handler,
            cancel_start: Arc::default(),
        }));
        Self { actor: None, n_incarnations: 0, kind }
    }

    pub(crate) const fn task(spec: TaskSpec) -> Self {
        Self { actor: None, n_incarnations: 0, kind: ChildKind::Task(spec) }
    }

    pub(crate) const fn actor(spec: ActorSpec, slot: Arc<ActorSlot>) -> Self {
        Self { actor: None, n_incarnations: 0, kind: ChildKind::Actor { spec, slot } }
    }

    /// The name shown to operators, such as `worker 0` or `task inbox`.
    pub(crate) fn name(&self) -> String {
        match &self.kind {
            ChildKind::Worker(role) => format!("worker {}", role.parts.worker.get()),
            ChildKind::Task(spec) => format!("task {}", spec.name),
            ChildKind::Actor { spec, .. } => format!("actor {}", spec.name),
        }
    }

    pub(crate) const fn restart(&self) -> Restart {
        match &self.kind {
            ChildKind::Worker(_) | ChildKind::Actor { .. } => Restart::Permanent,
            ChildKind::Task(spec) => spec.restart,
        }
    }

    pub(crate) const fn n_restarts(&self) -> u64 {
        self.n_incarnations.saturating_sub(1)
    }

    /// The inbox of a worker's current incarnation.
    pub(crate) fn inbox(&self) -> Option<Arc<WorkerInbox>> {
        match &self.kind {
            ChildKind::Worker(role) => Some(Arc::clone(&role.parts.inbox)),
            ChildKind::Task(_) | ChildKind::Actor { .. } => None,
        }
    }

    /// Starts a new incarnation, and returns the id of its actor. The supervisor gets no event for an
    /// actor that fails to start. A worker calls `on_up` once it has its handler.
    ///
    /// # Errors
    /// If user code panics while the actor starts.
    pub(crate) async fn start(
        &mut self,
        context: ServiceEnv,
        supervisor: ActorCell,
        on_up: impl Fn(ActorId) + Send + Sync + 'static,
    ) -> Result<ActorId, SpawnErr> {
        match &mut self.kind {
            ChildKind::Worker(role) => {
                role.parts.inbox = Arc::new(WorkerInbox::new());
                role.cancel_start = Arc::default();
                let worker = WorkerActor {
                    new_handler: Arc::clone(&role.new_handler),
                    context,
                    parts: role.parts.clone(),

                    cancel_start: Arc::clone(&role.cancel_start),
                    on_up: Box::new(on_up),
                };
                let (actor, _) = Actor::spawn_linked(None, worker, (), supervisor).await?;
                self.actor = Some(actor.get_cell());
            }
            ChildKind::Task(spec) => {
                let task = TaskActor { spec: spec.clone(), context };
                let (actor, _) = Actor::spawn_linked(None, task, (), supervisor).await?;
                self.actor = Some(actor.get_cell());
            }
            ChildKind::Actor { spec, slot } => {
                let host = HostActor { spec: spec.clone(), slot: Arc::clone(slot), context };
                let (actor, _) = Actor::spawn_linked(None, host, (), supervisor).await?;
                self.actor = Some(actor.get_cell());
            }
        }
        self.n_incarnations += 1;
        Ok(self.actor.as_ref().expect("it has just started").get_id())
    }

    /// Requests the child to stop. A task stops at its next await point. A worker stops after its
    /// running event, or after all events in its inbox if `may_finish` is set. An actor stops after its current message.
    pub(crate) fn request_stop(&self, may_finish: bool) {
        let Some(actor) = &self.actor else { return };
        match &self.kind {
            ChildKind::Worker(role) => {
                role.cancel_start.notify_one();
                if !may_finish {
                    role.parts.inbox.close();
                }
                // This fails only if the worker has just ended, and its exit event is in the
                // mailbox.
                let _ = actor.drain();
            }
            ChildKind::Actor { slot, .. } if slot.actor().is_some() => actor.stop(None),
            ChildKind::Task(_) | ChildKind::Actor { .. } => actor.kill(),
        }
    }

    /// Handles the end of an actor, or its failed start: returns a worker's events to the
    /// dispatcher and charges the running one with a failed attempt.
    pub(crate) fn on_exit(
        &mut self,
        has_crashed: bool,
        reason: &str,
        now: Duration,
        pubsub: &PubSubClient,
    ) -> ChildExit {
        self.actor = None;
        let exit_reason = if has_crashed { ExitReason::Crashed } else { ExitReason::Done };
        if let ChildKind::Actor { slot, .. } = &self.kind {
            let exit_reason = slot.exited(reason).unwrap_or(exit_reason);
            // The actor's state, and so its error, can hold data from any earlier message.
            return ChildExit { exit_reason, culprit: None, key_hashes: vec![ANY_KEY] };
        }
        let ChildKind::Worker(role) = &self.kind else {
            return ChildExit { exit_reason, culprit: None, key_hashes: Vec::new() };
        };
        let WorkerRole { group, parts, .. } = &**role;
        let panic = parts.inbox.take_panic();
        let returned = parts.inbox.worker_ended(now, |delivery, class| {
            let result = crash_result(parts, delivery, class, reason, panic.as_ref());
            parts.recorded_result(delivery, result)
        });
        if let Some(report) = returned.report {
            parts.reports.send(parts.worker, report);
        }
        let worker_down = member::Input::WorkerDown { group: *group, worker: parts.worker };
        pubsub.tell(Input::Member(worker_down));
        let exit_reason =
            if returned.culprit.is_some() { ExitReason::OverEvent } else { exit_reason };
        ChildExit { exit_reason, culprit: returned.culprit, key_hashes: returned.key_hashes }
    }
}

/// The result of an event whose handler has panicked or timed out. A last attempt is logged as an error.
fn crash_result(
    parts: &WorkerParts,
    delivery: &Delivery,
    class: FailureClass,
    reason: &str,
    panic: Option<&HandlerPanic>,
) -> DeliveryResult {
    let message = reason.to_owned();
    if matches!(panic, Some(HandlerPanic::Simulated)) {
        return DeliveryResult::Retry {
            after: Duration::ZERO,
            class: FailureClass::RetryIn,
            message,
        };
    }
    let result = parts.failure_result(delivery, class, message);
    if !result.is_last_failure() {
        return result;
    }
    let trace = panic.and_then(HandlerPanic::trace);
    error!(
        service = %parts.publisher.group_name(parts.slot.group),
        event_id = delivery.event.id(),
        event_type = delivery.event.kind(),
        attempt = delivery.attempt,
        error = reason,
        trace = trace.as_ref().map(StackTrace::as_str),
        "last attempt failed"
    );
    result.with_trace(trace)
}
