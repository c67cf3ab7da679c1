//! Consumers over HTTP: clients outside the process lease the events of a group, and report their outcomes.
//!
//! ```text
//!   client ── lease ──▶ any node ── "I have free workers" ──▶ leader
//!          ◀─ events ──          ◀────────── Deliver ────────
//!          ── report ─▶          ─────────── Report ────────▶
//! ```
//!
//! The node that gets a request joins the group as an ordinary member, whose workers exist only while requests
//! wait or leases are open. So order, retries, dead letters, drains and changes of the leader work as for a
//! Rust service, and no event waits at a node without a client.
//!
//! During a deploy, an old client must not skip the events of a new client. So the group remembers the topics and
//! types of all its clients, and a client that knows fewer is refused.

mod request;

mod lease_table;

mod client_worker;

mod group_task;

use std::collections::BTreeMap;
use std::sync::Arc;

use tidings_link::instances::Secret;
use tidings_state_machine::StateMachine;
use tidings_types::effect::{CommandReply, Refused};
use tidings_types::id::GroupId;
use tidings_types::layout::command::{Command, DeclaredTypes, GroupStart};
use tidings_types::limits::CALL_TIMEOUT;
use tidings_types::name::{CredentialName, GroupName, TopicName};
use tokio::sync::mpsc::{Receiver, Sender, channel};
use tokio::sync::{oneshot, watch};
use tokio::time::timeout;

use crate::error::CommandError;
use crate::handle::NodeHandle;
pub use crate::http_consumers::request::{
    EventOutcome, Interest, Lease, LeaseError, LeaseId, LeaseState, LeaseTerms, LeasedEvent,
    Outcome, WAITING_REQUESTS_MAX,
};
use crate::http_consumers::request::{Reply, Request};

/// The requests that may be queued for the task of one group: at least one for each connection.
const QUEUED_REQUESTS_MAX: usize = 4_096;

/// The leases of one node. A node must have only one such value, which is cheap to clone.
#[derive(Clone, Debug)]
pub struct Leases {
    node: NodeHandle,
    /// The groups that have clients here, each with the queue of its task.
    groups: Arc<watch::Sender<BTreeMap<GroupName, Sender<Request>>>>,
}

impl Leases {
    pub fn new(node: NodeHandle) -> Self {
        Self { node, groups: Arc::default() }
    }

    /// Waits for events of a group, which is created or subscribed to the topics if necessary. Returns `None` if
    /// no event came in time. The events can also be of types that no client has named.
    ///
    /// The lease ends when the secret of its `holder` is no longer valid for its events. An operator has no secret.
    ///
    /// # Errors
    /// No event was leased.
    pub async fn lease(
        &self,
        name: &GroupName,
        interest: &Interest,
        terms: LeaseTerms,
        holder: Option<&Secret>,
    ) -> Result<Option<Lease>, LeaseError> {
        if self.node.shared.is_draining() {
            return Err(LeaseError::Draining);
        }
        if name.owner().is_some() || self.is_of_service(name) {
            return Err(LeaseError::GroupOfService { group: name.clone() });
        }
        let group = self.subscribe(name, interest, holder.map(Secret::name)).await?;
        let holder = holder.cloned();
        let leased = self.ask(name, |reply| Request::Lease { group, terms, holder, reply });
        // Only a node that cannot join the group needs longer.
        let leased = timeout(terms.wait + CALL_TIMEOUT, leased).await;
        let Some(lease) = leased.map_err(|_| CommandError::NotProposed)?? else { return Ok(None) };
        if lease.events.iter().all(|event| interest.includes(event)) {
            return Ok(Some(lease));
        }
        // A newer client may have come while this request waited.
        let checking = async {
            self.node.catch_up().await?;
            self.check(name, interest).await
        };
        if let Err(error) = checking.await {
            self.give_back(&lease).await;
            return Err(error);
        }
        Ok(Some(lease))
    }

    /// Ends a lease that its client does not get. Its events lose no attempt.
    pub async fn give_back(&self, lease: &Lease) {
        let not_started = |event: &LeasedEvent| {
            let (topic, offset) = (TopicName::new(&*event.topic).ok()?, event.delivery.offset);
            Some(EventOutcome { topic, offset, outcome: Outcome::NotStarted })
        };
        // If this fails, the lease has expired already.
        let _ = self
            .report(&lease.id, lease.events.iter().filter_map(not_started).collect(), None)
            .await;
    }

    /// The events of a lease of this node that have no outcome yet.
    ///
    /// # Errors
    /// [`LeaseError::Ended`] if this node has no such lease.
    pub async fn open_events(&self, lease: &LeaseId) -> Result<Vec<LeasedEvent>, LeaseError> {
        self.ask(&lease.group, |reply| Request::OpenEvents { number: lease.number, reply }).await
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
        let (number, holder) = (lease.number, holder.cloned());
        self.ask(&lease.group, |reply| Request::Report { number, outcomes, holder, reply }).await
    }

    /// Whether the node of a lease has left its group, so that other clients get its events. `false` if no leader can
    /// tell.
    pub async fn has_lost_node(&self, lease: &LeaseId) -> bool {
        let LeaseId { node, group, .. } = lease.clone();
        let has_left = move |state: &StateMachine| {
            state
                .group(&group)
                .is_none_or(|it| it.members.iter().all(|(member, _)| *member != node))
        };
        self.node.catch_up().await.is_ok() && self.node.read_state(has_left).await == Ok(true)
    }

    /// Waits until a draining node has no open lease. Returns at once if the node does not drain.
    pub async fn drained(&self) {
        if self.node.shared.is_draining() {
            // This fails only without a sender, and `self` has one.
            let _ = self.groups.subscribe().wait_for(BTreeMap::is_empty).await;
        }
    }

    fn is_of_service(&self, name: &GroupName) -> bool {
        // The task of a group is listed here for longer than it is in the registry.
        let groups = self.groups.borrow();
        !groups.contains_key(name) && self.node.shared.registry.read(|all| all.contains_key(name))
    }

    async fn subscribe(
        &self,
        name: &GroupName,
        interest: &Interest,
        credential: Option<&CredentialName>,
    ) -> Result<GroupId, LeaseError> {
        let (node, Interest { topics, types }) = (&self.node, interest);
        let is_at_broker =
            |it: &&TopicName| node.topic_store().is_some_and(|s| s.address_of(it).is_some());
        if let Some(topic) = topics.iter().find(is_at_broker) {
            return Err(LeaseError::AtBroker { topic: topic.clone() });
        }
        let group = name.clone();
        let is_stateful = node.read_state(move |state| state.group(&group)?.state).await;
        if is_stateful.map_err(CommandError::from)?.is_some() {
            return Err(CommandError::Refused(Refused::Stateful).into());
        }
        if let Ok(Some(group)) = self.check(name, interest).await {
            return Ok(group);
        }
        node.catch_up().await?;
        if let Some(topic) = topics.iter().find(|it| node.publisher.known_topic(it).is_none()) {
            return Err(LeaseError::NoSuchTopic { topic: topic.clone() });
        }
        self.check(name, interest).await?;
        let (name, topics) = (name.clone(), topics.iter().cloned().collect());
        let (start, types) =
            (GroupStart::Earliest, DeclaredTypes::Add(types.iter().cloned().collect()));
        let create = Command::CreateGroup { name, topics, start, types };
        match node.run(create.on_behalf_of(credential)).await? {
            CommandReply::Group(group) => Ok(group),
            _ => Err(CommandError::Unknown.into()),
        }
    }

    /// See [`compare`].
    async fn check(
        &self,
        name: &GroupName,
        interest: &Interest,
    ) -> Result<Option<GroupId>, LeaseError> {
        let (name, interest) = (name.clone(), interest.clone());
        let compared = self.node.read_state(move |state| compare(state, name, &interest));
        compared.await.map_err(CommandError::from)?
    }

    async fn ask<T>(
        &self,
        name: &GroupName,
        request: impl FnOnce(Reply<T>) -> Request,
    ) -> Result<T, LeaseError> {
        let (reply, result) = oneshot::channel();
        let (request, mut queued) = (request(reply), Ok(()));
        // Under the lock, so that the task cannot end between the lookup and the request.
        self.groups.send_if_modified(|groups| {
            if matches!(request, Request::Lease { .. }) {
                groups.entry(name.clone()).or_insert_with(|| self.start_task(name));
            }
            queued = groups.get(name).map_or(Ok(()), |queue| queue.try_send(request).map_err(drop));
            false
        });
        queued.map_err(|()| LeaseError::TooManyRequests { group: name.clone() })?;
        // A request is dropped only if the node has no lease of the group.
        result.await.unwrap_or(Err(LeaseError::Ended))
    }

    fn start_task(&self, name: &GroupName) -> Sender<Request> {
        let (queue, requests) = channel(QUEUED_REQUESTS_MAX);
        let (groups, own) = (Arc::clone(&self.groups), name.clone());
        let try_end = move |requests: &Receiver<Request>| {
            groups.send_if_modified(|groups| requests.is_empty() && groups.remove(&own).is_some())
        };
        self.node.core().spawn(group_task::run(self.node.clone(), name.clone(), requests, try_end));
        queue
    }
}

/// The id of the group, if it has exactly the client's topics and types. `None` if the client knows more.
///
/// # Errors
/// If the group has a topic or a type that the client does not know.
fn compare(
    state: &StateMachine,
    group: GroupName,
    interest: &Interest,
) -> Result<Option<GroupId>, LeaseError> {
    let Some(found) = state.group(&group) else { return Ok(None) };
    let mut topics = found.subscriptions.iter().filter_map(|it| state.topic_name(it.topic));
    if let Some(topic) = topics.find(|topic| !interest.topics.contains(*topic)) {
        return Err(LeaseError::UnknownTopic { group, topic: topic.clone() });
    }
    if let Some(event_type) = found.types.iter().find(|it| !interest.types.contains(*it)) {
        return Err(LeaseError::UnknownType { group, event_type: event_type.clone() });
    }
    let sizes = (found.subscriptions.len(), found.types.len());
    Ok((sizes == (interest.topics.len(), interest.types.len())).then_some(found.id))
}
