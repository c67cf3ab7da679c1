//! A worker whose handler is a client: it starts an event for a lease, and finishes it with the client's outcome.
//!
//! It is no actor, because it runs no code of users. The PubSub actor cannot tell it from other workers.

use std::sync::{Arc, Mutex};

use tidings_core::supervision::Restart;
use tidings_core::worker_batches::{Delivery, DeliveryResult};
use tidings_core::{Input, member};
use tidings_types::id::{GroupId, WorkerId};
use tidings_types::layout::acks::FailureClass;
use tidings_types::seam::SplitMix;
use tokio::sync::mpsc::UnboundedSender;

use crate::actors::supervisor::child::notify;
use crate::handle::NodeHandle;
use crate::http_consumers::request::Outcome;
use crate::messages::report_sender::ReportSender;
use crate::messages::to_pubsub::ToPubSub;
use crate::messages::worker_inbox::{InboxOwner, WorkerInbox};
use crate::service::policy::HandlerPolicy;
use crate::service::worker_events::{WorkerEvents, WorkerParts};
use crate::shared::running_file::RunningFile;
use crate::shared::service_registry::{ChildState, ChildStatus};

pub(super) struct ClientWorker {
    parts: WorkerParts,
    events: WorkerEvents,
    status: ChildStatus,
}

/// Tells the task of the group which worker has work: once for each batch, and for each renewed member lease.
#[derive(Debug)]
struct Doorbell(WorkerId, UnboundedSender<WorkerId>);

impl InboxOwner for Doorbell {
    fn notify(&self) {
        // This fails only if the task has ended, and then the worker has stopped.
        let _ = self.1.send(self.0);
    }
}

impl ClientWorker {
    /// Starts a worker. Its id is sent to `doorbell` whenever it may have an event.
    pub(super) fn start(
        node: &NodeHandle,
        (group, worker): (GroupId, WorkerId),
        doorbell: UnboundedSender<WorkerId>,
        seed: u64,
    ) -> Self {
        let (shared, pubsub) = (&node.shared, &node.commands.pubsub);
        let inbox = Arc::new(WorkerInbox::new());
        inbox.worker_started(Doorbell(worker, doorbell));
        let parts = WorkerParts {
            worker,
            inbox: Arc::clone(&inbox),
            // The event of a client cannot crash the node, so it is noted in no file.
            slot: Arc::new(Arc::<RunningFile>::default().slot(group)),
            reports: ReportSender::new(group, pubsub.clone()),
            member_lease: Arc::clone(&shared.member_lease),
            policy: Arc::new(|_| HandlerPolicy::default()),
            decode_failures: Arc::default(),
            clock: Arc::clone(&shared.clock),
            publisher: node.publisher(),
            rng: Arc::new(Mutex::new(SplitMix::new(seed))),
            source: None,
        };
        let status = ChildStatus {
            name: format!("worker {}", worker.get()),
            restart: Restart::Temporary,
            state: ChildState::Running,
            since: node.now(),
            n_restarts: 0,
            last_reason: None,
            inbox: Some(Arc::clone(&inbox)),
        };
        notify(pubsub, ToPubSub::WorkerUp { group, worker, inbox });
        Self { events: WorkerEvents::new(parts.clone()), parts, status }
    }

    pub(super) fn status(&self) -> ChildStatus {
        self.status.clone()
    }

    /// The event that it would start next.
    pub(super) fn peek(&self) -> Option<Delivery> {
        self.events.peek()
    }

    /// Returns `None` if the event was recalled, or if the leader has not confirmed this node as a member.
    pub(super) fn start_event(&mut self) -> Option<Delivery> {
        self.events.begin_batch();
        self.events.next()
    }

    pub(super) fn finish(&mut self, delivery: &Delivery, outcome: Outcome) {
        let events = &mut self.events;
        let result = match outcome {
            Outcome::Ack { emitted } if emitted.is_empty() => DeliveryResult::Done,
            Outcome::Ack { emitted } => DeliveryResult::DoneEmitting(emitted),
            Outcome::Retry { error, delay: Some(delay) } => events.retry_in(delivery, delay, error),
            Outcome::Retry { error, .. } => events.failed(delivery, FailureClass::Error, error),
            Outcome::DeadLetter { error } => events.fatal(delivery, error),
            Outcome::Skip { reason } => DeliveryResult::Skipped { reason },
            Outcome::NotStarted => DeliveryResult::NotStarted,
        };
        events.finish_all(vec![result]);
    }

    /// Counts a failed attempt for the running event.
    pub(super) fn time_out(&mut self, delivery: &Delivery, message: String) {
        let result = self.events.failed(delivery, FailureClass::Timeout, message);
        self.events.finish_all(vec![result]);
    }

    /// Stops the worker. Its unstarted events return to the leader.
    pub(super) fn stop(self, node: &NodeHandle) {
        let WorkerParts { worker, inbox, reports, slot, .. } = self.parts;
        if let Some(report) =
            inbox.worker_ended(node.now(), |_, _| DeliveryResult::NotStarted).report
        {
            reports.send(worker, report);
        }
        node.commands.tell(Input::Member(member::Input::WorkerDown { group: slot.group, worker }));
    }
}
