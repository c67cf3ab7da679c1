//! Consumers over HTTP: clients outside the process lease the events of a group, and report their outcomes.
//!
//! ```text
//!   client ── lease ──▶ hosted instance ── "I have free workers" ──▶ leader
//!          ◀─ events ──  at any node    ◀────────── Deliver ────────
//!          ── report ─▶                 ─────────── Report ────────▶
//! ```
//!
//! The node that gets a client's request hosts an instance for it, and that instance joins the group as an ordinary
//! member. So order, routing, retries, limits, state and changes of the leader work as for a Rust service.

mod client_stall;
mod client_worker;
mod demand;
mod hand_over;
mod hosted_instance;
mod joining;
mod lease_table;
mod notice;
mod plan;
mod request;
mod resize;
mod rules;
mod run;
mod service_task;
mod spare_workers;
mod steps;

use std::collections::BTreeMap;
use std::sync::Arc;

use tidings_actors::error::CommandError;
use tidings_api::{ClientState, CrashRequest};
use tidings_link::instances::Secret;
use tidings_state_machine::StateMachine;
use tidings_types::hand_over::{ClientKey, HandedOverEvent};
use tidings_types::id::{GroupId, NodeId};
use tidings_types::limits::CALL_TIMEOUT;
use tidings_types::name::{CredentialName, GroupName};
use tokio::sync::mpsc::{Receiver, Sender, channel};
use tokio::sync::{OnceCell, oneshot, watch};
use tokio::time::{Instant, timeout_at};

use crate::handle::NodeHandle;
use crate::http_consumers::hosted_instance::HostedInstance;
use crate::http_consumers::request::{Reply, Request};

pub use crate::http_consumers::demand::WORKERS_MAX;
pub use crate::http_consumers::hosted_instance::ClientIdentity;
pub use crate::http_consumers::notice::{Notice, Notifier};
pub use crate::http_consumers::plan::{Plan, PlannedHandler};
pub use crate::http_consumers::request::{
    Ack, Consumer, EventOutcome, Grant, GrantGuard, Hosting, Lease, LeaseError, LeaseId,
    LeaseState, LeaseTerms, LeasedEvent, LeasedEventRef, Outcome, RequestNumber, RunningHandler,
    WAITING_REQUESTS_MAX,
};

/// The requests that may be queued for one task: at least one for each connection.
const QUEUED_REQUESTS_MAX: usize = 4_096;

/// The leases of one node. A node must have only one such value, which is cheap to clone.
#[derive(Clone, Debug)]
pub struct Leases {
    node: NodeHandle,
    tasks: Arc<watch::Sender<Tasks>>,
    step_requests: Arc<steps::StepRequests>,
}

type Tasks = BTreeMap<GroupName, Vec<Task>>;

/// The [task](service_task) of one consumer.
#[derive(Clone, Debug)]
struct Task {
    id: u64,
    consumer: Arc<Consumer>,
    /// The instance that the node hosts for the client. The consumers of one client share it, and it ends with the last
    /// of them.
    instance: Arc<OnceCell<HostedInstance>>,
    queue: Sender<Request>,
}

impl Leases {
    pub fn new(node: NodeHandle) -> Self {
        Self { node, tasks: Arc::default(), step_requests: Arc::default() }
    }

    /// Waits for events of a group, which is created or subscribed to the topics if necessary.
    ///
    /// The lease ends when the secret of its `holder` is no longer valid for its events. An operator has no secret.
    /// The notices about the lease go to `notifier`.
    ///
    /// # Errors
    /// No event was leased.
    pub async fn lease(
        &self,
        consumer: &Consumer,
        crash: Option<&CrashRequest>,
        terms: LeaseTerms,
        hosting: Hosting,
        holder: Option<&Secret>,
        notifier: Option<&Notifier>,
    ) -> Result<Grant, LeaseError> {
        let group = &consumer.group;
        let until = Instant::now() + terms.wait;
        if self.node.registry().read(|services| services.contains_key(group)) {
            return Err(LeaseError::GroupOfService { group: group.clone() });
        }
        loop {
            if let Some(refusal) = LeaseError::of_node(self.node.condition()) {
                return Err(refusal);
            }
            let terms =
                LeaseTerms { wait: until.saturating_duration_since(Instant::now()), ..terms };
            let request = |reply| Request::Lease {
                terms,
                crash: crash.cloned(),
                holder: holder.cloned(),
                notifier: notifier.cloned(),
                reply,
            };
            let asked = ask(self.queue_of(consumer, hosting), group, request);
            // Only a consumer that cannot join its group needs longer.
            match timeout_at(until + CALL_TIMEOUT, asked)
                .await
                .map_err(|_| CommandError::NotProposed)?
            {
                // The request has reached a task that was ending.
                Err(LeaseError::Ended) => {}
                Err(LeaseError::HostedBy(_)) if hosting == Hosting::ThisNode => {}
                result => return result,
            }
        }
    }

    /// Notes which events of a lease run in its client, for operators.
    pub fn note_running(&self, lease: &LeaseId, handlers: Vec<RunningHandler>) {
        let request = Request::Running { number: lease.number, handlers };
        // If this fails, the next heartbeat has the news.
        let _ = self.queue_of_lease(lease).map(|queue| queue.try_send(request).is_ok());
    }

    /// Ends a lease that its client has not got. Its events lose no attempt.
    pub fn give_back(&self, lease: &LeaseId) {
        drop(self.queue_of_lease(lease).map(|queue| GrantGuard::new(queue, lease.number)));
    }

    /// An open lease of this node.
    ///
    /// # Errors
    /// [`LeaseError::Ended`] or [`LeaseError::HandedOver`] if this node has no such lease.
    pub async fn find(&self, lease: &LeaseId) -> Result<Arc<Lease>, LeaseError> {
        let request = |reply| Request::Find { number: lease.number, reply };
        self.ask_about(lease, request).await
    }

    /// Takes outcomes, and extends a lease of this node. It returns before the outcomes are committed: the node
    /// keeps them until then, also across a change of the leader.
    ///
    /// # Errors
    /// No outcome was applied.
    pub async fn report(
        &self,
        lease: &LeaseId,
        outcomes: Vec<EventOutcome>,
        holder: Option<&Secret>,
    ) -> Result<LeaseState, LeaseError> {
        let number = lease.number;
        let holder = holder.cloned();
        let request = |reply| Request::Report { number, outcomes, holder, reply };
        self.ask_about(lease, request).await
    }

    /// Tells the consumers of a client at this node that it stops. Returns the other nodes that host it.
    ///
    /// # Errors
    /// If the node has stopped.
    pub async fn stop_client(
        &self,
        credential: Option<CredentialName>,
        id: u64,
        state: ClientState,
    ) -> Result<Vec<NodeId>, CommandError> {
        for Task { consumer, queue, .. } in self.tasks.borrow().values().flatten() {
            // A client that drains still needs the events that were handed over.
            let is_spared = consumer.only_resumes && state == ClientState::Draining;
            if consumer.client.id == Some(id)
                && consumer.client.credential == credential
                && !is_spared
            {
                // If this fails, the task ends when it has no more requests.
                let _ = queue.try_send(Request::Stop(state));
            }
        }
        if state == ClientState::Stopped {
            let client = ClientKey::new(credential.as_ref(), id);
            let is_its = move |_: GroupId, it: &HandedOverEvent| it.client == client;
            self.node.core().spawn(hand_over::end(self.node.clone(), is_its));
        }
        let hosts = joining::hosts(&self.node, credential, id).await?;
        Ok(hosts.into_iter().filter(|&host| host != self.node.id()).collect())
    }

    /// Whether the instances of a lease's node have left its group, so that other clients get its events. `false` if
    /// no leader can tell.
    pub async fn has_lost_node(&self, lease: &LeaseId) -> bool {
        let LeaseId { node, group, .. } = lease.clone();
        let has_left = move |state: &StateMachine| {
            let members = state.group(&group).into_iter().flat_map(|group| group.members);
            members
                .filter_map(|member| state.instance(member.node)?.host)
                .all(|host| host.node != node)
        };
        self.node.catch_up().await.is_ok() && self.node.read_state(has_left).await == Ok(true)
    }

    /// The error for a request to a lease that is no longer open. The lease may be of any node.
    pub async fn why_ended(&self, lease: &LeaseId) -> LeaseError {
        if hand_over::is_handed_over(&self.node, lease.number).await {
            return LeaseError::HandedOver;
        }
        // A task that still runs has waited until this node knew of its hand-over.
        if self.queue_of_lease(lease).is_ok() {
            return LeaseError::Ended;
        }
        if let Err(error) = self.node.catch_up().await {
            return error.into();
        }
        let is_handed_over = hand_over::is_handed_over(&self.node, lease.number).await;
        if is_handed_over { LeaseError::HandedOver } else { LeaseError::Ended }
    }

    /// Waits until a draining node has no open lease. Returns at once if the node does not drain.
    pub async fn drained(&self) {
        if self.node.condition().is_draining() {
            // This fails only without a sender, and `self` has one.
            let _ = self.tasks.subscribe().wait_for(BTreeMap::is_empty).await;
        }
    }

    /// Sends a request to the task of a lease, and waits for the reply.
    async fn ask_about<T>(
        &self,
        lease: &LeaseId,
        request: impl FnOnce(Reply<T>) -> Request,
    ) -> Result<T, LeaseError> {
        if let Ok(queue) = self.queue_of_lease(lease) {
            let result = ask(queue, &lease.group, request).await;
            if !matches!(result, Err(LeaseError::Ended)) {
                return result;
            }
        }
        Err(self.why_ended(lease).await)
    }

    fn queue_of_lease(&self, lease: &LeaseId) -> Result<Sender<Request>, LeaseError> {
        let tasks = self.tasks.borrow();
        let task = tasks.get(&lease.group).into_iter().flatten().find(|task| task.id == lease.task);
        task.map(|task| task.queue.clone()).ok_or(LeaseError::Ended)
    }

    /// The queue of the consumer's task, which is started if the consumer has none.
    fn queue_of(&self, consumer: &Consumer, hosting: Hosting) -> Sender<Request> {
        let mut queue = None;
        self.tasks.send_if_modified(|tasks| {
            let found = tasks
                .get(&consumer.group)
                .into_iter()
                .flatten()
                .find(|it| *it.consumer == *consumer);
            let found = found.map(|task| task.queue.clone());
            queue = found.or_else(|| Some(self.start_task(consumer, hosting, tasks)));
            false
        });
        queue.expect("the closure has run")
    }

    /// Starts the task of a consumer, and returns its queue. An instance has one plan for each group, so a client gets
    /// a further instance for a further plan.
    fn start_task(
        &self,
        consumer: &Consumer,
        hosting: Hosting,
        tasks: &mut Tasks,
    ) -> Sender<Request> {
        let of_group = tasks.get(&consumer.group).into_iter().flatten();
        let can_share = |task: &&Task| {
            task.consumer.client == consumer.client
                && task
                    .instance
                    .get()
                    .is_none_or(|it| !it.has_ended() && !it.handle.condition().is_draining())
                && of_group.clone().all(|other| !Arc::ptr_eq(&other.instance, &task.instance))
        };
        let shared =
            tasks.values().flatten().find(can_share).map(|task| Arc::clone(&task.instance));
        let (queue, requests) = channel(QUEUED_REQUESTS_MAX);
        let task = Task {
            id: getrandom::u64().expect("the node got random bytes at its start"),
            consumer: Arc::new(consumer.clone()),
            instance: shared.unwrap_or_default(),
            queue: queue.clone(),
        };
        tasks.entry(consumer.group.clone()).or_default().push(task.clone());
        self.node.core().spawn(self.clone().run_task(task, hosting, requests));
        queue
    }

    async fn run_task(self, task: Task, hosting: Hosting, mut requests: Receiver<Request>) {
        let node = &self.node;
        let Task { id, consumer, instance, queue } = &task;
        let opened =
            instance.get_or_try_init(|| joining::open(node, &consumer.client, hosting)).await;
        if let Ok(hosted) = opened {
            service_task::run(node, hosted, *id, queue, consumer, &mut requests).await;
        }
        self.tasks.send_modify(|tasks| {
            let of_group = tasks.entry(consumer.group.clone()).or_default();
            of_group.retain(|other| other.id != *id);
            if of_group.is_empty() {
                tasks.remove(&consumer.group);
            }
        });
        requests.close();
        while let Some(request) = requests.recv().await {
            if let (Request::Lease { reply, .. }, Err(error)) = (request, &opened) {
                // This fails only if the client has disconnected.
                let _ = reply.send(Err(error.clone()));
            }
        }
    }
}

/// Sends a request to a task, and waits for the reply; [`LeaseError::Ended`] if the task ends before it replies.
async fn ask<T>(
    queue: Sender<Request>,
    group: &GroupName,
    request: impl FnOnce(Reply<T>) -> Request,
) -> Result<T, LeaseError> {
    let (reply, result) = oneshot::channel();
    if queue.try_send(request(reply)).is_err() && !queue.is_closed() {
        return Err(LeaseError::TooManyRequests { group: group.clone() });
    }
    result.await.unwrap_or(Err(LeaseError::Ended))
}
