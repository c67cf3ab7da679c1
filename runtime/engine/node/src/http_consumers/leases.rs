//! The entry point for lease requests and subscriptions, which finds or starts each consumer's task.

use std::collections::BTreeMap;
use std::sync::Arc;

use tidings_actors::error::CommandError;
use tidings_api::ClientState;
use tidings_types::claim::ClientKey;
use tidings_types::id::NodeId;
use tidings_types::limits::CALL_TIMEOUT;
use tidings_types::name::{CredentialName, GroupName};
use tokio::sync::mpsc::{Receiver, Sender, channel};
use tokio::sync::{OnceCell, oneshot, watch};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::handle::NodeHandle;
use crate::http_consumers::error::LeaseError;
use crate::http_consumers::hosted_instance::HostedInstance;
use crate::http_consumers::joining;
use crate::http_consumers::lease_table::Requester;
use crate::http_consumers::notice::Notifier;
use crate::http_consumers::request::{Consumer, Grant, Hosting, LeaseCall, LeaseTerms, Request};
use crate::http_consumers::service::{
    DECISION_INTERVAL, DECISION_TIMEOUT, Generation, SharedService,
};
use crate::http_consumers::service_task;
use crate::http_consumers::steps;
use crate::http_consumers::subscriber::Subscriber;
use crate::http_consumers::subscription::Subscription;
use crate::http_consumers::token::Token;

/// The requests that may be queued for one task: at least one for each connection.
const QUEUED_REQUESTS_MAX: usize = 4_096;

/// The leases of one node. A node must have only one such value, which is cheap to clone.
#[derive(Clone, Debug)]
pub struct Leases {
    pub(super) node: NodeHandle,
    pub(super) tasks: Arc<watch::Sender<Tasks>>,
    pub(super) step_requests: Arc<steps::StepRequests>,
}

/// The tasks of each group, oldest first.
type Tasks = BTreeMap<GroupName, Vec<Task>>;

/// The [task](service_task) of one consumer.
#[derive(Clone, Debug)]
pub(super) struct Task {
    /// Random, so that it matches no token from before a restart.
    pub(super) id: u32,
    pub(super) service: Arc<SharedService>,
    /// The instance that the node hosts for the client. The consumers of one client share it, and it ends with the last
    /// of them.
    instance: Arc<OnceCell<Arc<HostedInstance>>>,
    queue: Sender<Request>,
}

/// A request whose consumer has joined its group, and whose tokens are decided.
struct Admitted {
    service: Arc<SharedService>,
    /// `None` for a late request.
    generation: Option<Generation>,
    fenced: Vec<Token>,
    has_claimed: bool,
}

impl Leases {
    pub fn new(node: NodeHandle) -> Self {
        Self { node, tasks: Arc::default(), step_requests: Arc::default() }
    }

    /// Waits for events of a group, which is created or subscribed to the topics if necessary.
    ///
    /// # Errors
    /// No event was leased.
    pub async fn lease(
        &self,
        consumer: &Consumer,
        call: &LeaseCall,
        hosting: Hosting,
    ) -> Result<Grant, LeaseError> {
        let until = Instant::now() + call.terms.wait;
        loop {
            let Admitted { service, generation, fenced, has_claimed } =
                self.admit(consumer, call, hosting, until).await?;
            let is_urgent = (has_claimed && !fenced.is_empty())
                || (call.is_down() && call.terms.n_events_max > 0);
            let generation = generation.filter(|_| !is_urgent);
            let terms =
                LeaseTerms { wait: until.saturating_duration_since(Instant::now()), ..call.terms };
            let (reply, result) = oneshot::channel();
            let requester = Requester { reply, holder: call.holder.clone() };
            service.turn(|service, now| service.wait(generation, requester, terms, now));
            // Otherwise the request has reached a task that was ending.
            if let Ok(grant) = result.await {
                return Ok(Grant { fenced, ..grant? });
            }
        }
    }

    /// Subscribes to the events of a group at this node, which replaces the client's earlier subscription. The call
    /// must list the client's tokens.
    ///
    /// # Errors
    /// As for [`Self::lease`].
    pub async fn subscribe(
        &self,
        consumer: &Consumer,
        call: &LeaseCall,
        notifier: Notifier,
    ) -> Result<Subscription, LeaseError> {
        let Admitted { service, generation, fenced, .. } =
            self.admit(consumer, call, Hosting::ThisNode, Instant::now()).await?;
        let n_events_max = if call.is_down() { 0 } else { call.terms.n_events_max };
        let subscriber = Subscriber::new(LeaseTerms { n_events_max, ..call.terms }, notifier);
        let pulse = subscriber.pulse.clone();
        let wake = Arc::clone(&subscriber.wake);
        service.turn(|service, _| service.subscribe(generation, subscriber));
        Ok(Subscription { service, generation, fenced, pulse, wake })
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
        for Task { service, queue, .. } in self.tasks.borrow().values().flatten() {
            let client = &service.consumer.client;
            if client.id == Some(id)
                && client.credential == credential
                && service.turn(|service, now| service.note_stop(state, now)).is_none()
            {
                // If this fails, the task ends when it has no more requests.
                let _ = queue.try_send(Request::Stop(state));
            }
        }
        if state == ClientState::Stopped {
            let client = ClientKey::new(credential.as_ref(), id);
            self.node.core().spawn(joining::end_claims(self.node.clone(), client));
        }
        let hosts = joining::hosts(&self.node, credential, id).await?;
        Ok(hosts.into_iter().filter(|&host| host != self.node.id()).collect())
    }

    /// Waits until a draining node has no open lease. Returns at once if the node does not drain.
    pub async fn drained(&self) {
        if self.node.condition().is_draining() {
            // This fails only without a sender, and `self` has one.
            let _ = self.tasks.subscribe().wait_for(BTreeMap::is_empty).await;
        }
    }

    /// Joins the consumer's group if necessary, and reclaims the call's tokens.
    async fn admit(
        &self,
        consumer: &Consumer,
        call: &LeaseCall,
        hosting: Hosting,
        until: Instant,
    ) -> Result<Admitted, LeaseError> {
        if self.node.registry().read(|services| services.contains_key(&consumer.group)) {
            return Err(LeaseError::GroupOfService { group: consumer.group.clone() });
        }
        let mut admitted = loop {
            if let Some(refusal) = LeaseError::of_node(self.node.condition()) {
                return Err(refusal);
            }
            let task = self.task_of(consumer, hosting);
            let admitted = task.service.turn(|service, now| -> Result<_, LeaseError> {
                service.check_leader(now)?;
                Ok((!service.is_superseded).then(|| Admitted {
                    service: Arc::clone(&task.service),
                    generation: service.admit(call, now),
                    fenced: Vec::new(),
                    has_claimed: service.table.claims.has_undecided(),
                }))
            });
            if let Some(admitted) = admitted.transpose()?.flatten() {
                break admitted;
            }
            let joined = timeout_at(until + CALL_TIMEOUT, task.join()).await;
            match joined.map_err(|_| CommandError::NotProposed)? {
                Err(LeaseError::HostedBy(_)) if hosting == Hosting::ThisNode => {}
                result => result?,
            }
        };
        if admitted.generation.is_none() {
            // A client that never raises its sequence must not spin.
            sleep(DECISION_INTERVAL).await;
        } else if let Some(holding) = &call.holding {
            let decided =
                timeout(DECISION_TIMEOUT, admitted.service.decided(&holding.tokens)).await;
            admitted.fenced = decided.map_err(|_| LeaseError::Undecided)??;
        }
        Ok(admitted)
    }

    /// The consumer's task, which is started if the consumer has none.
    fn task_of(&self, consumer: &Consumer, hosting: Hosting) -> Task {
        let mut task = None;
        self.tasks.send_if_modified(|tasks| {
            let mut of_group = tasks.get(&consumer.group).into_iter().flatten();
            let found = of_group.find(|it| *it.service.consumer == *consumer).cloned();
            task = found.or_else(|| Some(self.start_task(consumer, hosting, tasks)));
            false
        });
        task.expect("the closure has run")
    }

    /// Starts the task of a consumer. An instance has one plan for each group, so a client gets a further instance for a
    /// further plan.
    fn start_task(&self, consumer: &Consumer, hosting: Hosting, tasks: &mut Tasks) -> Task {
        let of_group = tasks.get(&consumer.group).into_iter().flatten();
        let can_share = |task: &&Task| {
            task.service.consumer.client == consumer.client
                && task.instance.get().is_none_or(|it| it.takes_services())
                && of_group.clone().all(|other| !Arc::ptr_eq(&other.instance, &task.instance))
        };
        let shared =
            tasks.values().flatten().find(can_share).map(|task| Arc::clone(&task.instance));
        let (queue, requests) = channel(QUEUED_REQUESTS_MAX);
        let task = Task {
            id: getrandom::u32().expect("the node got random bytes at its start"),
            service: Arc::new(SharedService::new(Arc::new(consumer.clone()))),
            instance: shared.unwrap_or_default(),
            queue,
        };
        tasks.entry(consumer.group.clone()).or_default().push(task.clone());
        self.node.core().spawn(self.clone().run_task(task.clone(), hosting, requests));
        task
    }

    async fn run_task(self, task: Task, hosting: Hosting, mut requests: Receiver<Request>) {
        let opened = task.open_instance(&self.node, hosting).await;
        if let Ok(hosted) = opened {
            service_task::run(&self.node, hosted, task.id, &task.service, &mut requests).await;
        }
        let group = &task.service.consumer.group;
        self.tasks.send_modify(|tasks| {
            let of_group = tasks.entry(group.clone()).or_default();
            of_group.retain(|other| !Arc::ptr_eq(&other.service, &task.service));
            if of_group.is_empty() {
                tasks.remove(group);
            }
        });
        requests.close();
        while let Some(request) = requests.recv().await {
            if let (Request::Join(reply), Err(error)) = (request, &opened) {
                // This fails only if the client has disconnected.
                let _ = reply.send(Err(error.clone()));
            }
        }
    }
}

impl Task {
    /// Waits until the task has joined its group, or has ended.
    async fn join(&self) -> Result<(), LeaseError> {
        let (reply, result) = oneshot::channel();
        if self.queue.try_send(Request::Join(reply)).is_err() && !self.queue.is_closed() {
            return Err(LeaseError::TooManyRequests { group: self.service.consumer.group.clone() });
        }
        result.await.unwrap_or(Ok(()))
    }

    async fn open_instance(
        &self,
        node: &NodeHandle,
        hosting: Hosting,
    ) -> Result<&Arc<HostedInstance>, LeaseError> {
        let consumer = &self.service.consumer;
        // Behind a load balancer, the nodes would otherwise take the client from each other.
        if hosting == Hosting::AnyNode
            && let Some(member) = joining::responsible_member(node, consumer).await?
            && member.host != node.id()
        {
            return Err(LeaseError::HostedBy(vec![member.host]));
        }
        let open = || async { joining::open(node, &consumer.client, hosting).await.map(Arc::new) };
        self.instance.get_or_try_init(open).await
    }
}
