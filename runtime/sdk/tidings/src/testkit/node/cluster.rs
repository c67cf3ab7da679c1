//! Several nodes in one test, under one paused clock.

use std::collections::BTreeMap;
use std::fmt::Display;

use tidings_actors::instance::Secret;
use tidings_admin::NodeInternals;
use tidings_api::DeadLetterInfo;
use tidings_node::testkit::TestNetwork;
use tidings_types::credential::Credential;
use tidings_types::id::NodeId;
use tidings_types::layout::command::{Command, CredentialChange};
use tidings_types::name::CredentialName;
use tokio::time::sleep;

use crate::error::Result;
use crate::event::Event;
use crate::publish::Published;
use crate::publish::Request;
use crate::service::Service;
use crate::state::Stateful;
use crate::testkit::node::instance::{TestCredential, TestInstance, permissions};
use crate::testkit::node::{POLL_MAX, StoppedNode, TestNode, TestNodeBuilder};

/// A cluster in a test. All nodes run the same services, until [`TestCluster::deploy`] changes them.
///
/// Its methods keep working while any minority of the nodes is crashed or isolated. `docs/recipes/chaos.md` has examples.
///
/// ```
/// # use tidings::prelude::*;
/// # use tidings::testkit::TestNode;
/// # #[derive(Event, Serialize, Deserialize)]
/// # #[event(topic = "users", type = "user.signed_up.v1", key = user_id)]
/// # struct UserSignedUp { user_id: Uuid }
/// # struct Welcome;
/// # impl Service for Welcome {
/// #     const NAME: &'static str = "welcome";
/// #     fn plan(plan: Plan<Self>) -> Plan<Self> { plan.on(Self::user_signed_up) }
/// # }
/// # impl Welcome {
/// #     async fn user_signed_up(&mut self, _: UserSignedUp, _: &mut Cx) -> Handled { Ok(()) }
/// # }
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() {
/// let mut cluster = TestNode::builder().service(|| Welcome).start_cluster(3).await;
/// cluster.publish(UserSignedUp { user_id: Uuid::nil() }).await;
/// let leader = cluster.leader().await;
/// cluster.crash(leader).await;
/// cluster.publish(UserSignedUp { user_id: Uuid::nil() }).await; // by a new leader
/// cluster.wait_until_settled("welcome").await;
/// cluster.restart(leader).await;
/// assert_eq!(cluster.node(leader).published::<UserSignedUp>().await.len(), 2);
/// # }
/// ```
#[derive(Debug)]
pub struct TestCluster {
    network: TestNetwork,
    /// The services of the nodes without a version of their own.
    services: TestNodeBuilder,
    /// The services of the nodes to which another version was deployed.
    versions: BTreeMap<u16, TestNodeBuilder>,
    /// Nodes 1, 2, …; in between, each can be stopped.
    nodes: Vec<Slot>,
}

#[derive(Debug)]
enum Slot {
    Running(Box<TestNode>),
    Stopped(StoppedNode),
    /// During a start or stop.
    Changing,
}

impl TestCluster {
    pub(super) async fn start(services: TestNodeBuilder, n_nodes: u16) -> Self {
        let network = TestNetwork::new(n_nodes);
        let nodes = (0..n_nodes).map(|_| Slot::Stopped(StoppedNode::new())).collect();
        let mut cluster = Self { network, services, versions: BTreeMap::new(), nodes };
        for node in 1..=n_nodes {
            cluster.restart(node).await;
        }
        cluster.leader().await;
        cluster
    }

    /// A running node; the first one is 1.
    ///
    /// # Panics
    /// If the node is not running.
    pub fn node(&self, node: u16) -> &TestNode {
        match self.nodes.get(usize::from(node).wrapping_sub(1)) {
            Some(Slot::Running(running)) => running,
            _ => panic!("node {node} is not running"),
        }
    }

    /// The running nodes.
    pub fn running(&self) -> impl Iterator<Item = &TestNode> {
        self.nodes.iter().filter_map(|slot| match slot {
            Slot::Running(node) => Some(&**node),
            _ => None,
        })
    }

    /// The running nodes that are not isolated.
    fn connected(&self) -> impl Iterator<Item = &TestNode> {
        self.running()
            .filter(|node| self.nodes.len() == 1 || !self.network.is_isolated(node.handle().id()))
    }

    /// Waits until the running nodes agree on a leader, and returns it. Isolated nodes do not count.
    ///
    /// # Panics
    /// If there is no leader for an hour, in virtual time.
    pub async fn leader(&self) -> u16 {
        for _ in 0..3_600 {
            let is_ready =
                |node: &TestNode| node.admin().health().checks().iter().all(|check| check.ok);
            let leaders: Vec<_> =
                self.connected().filter(|node| node.handle().is_leader()).collect();
            if let [leader] = leaders.as_slice()
                && self.connected().all(is_ready)
            {
                return u16::try_from(leader.handle().id().get()).expect("there are few nodes");
            }
            sleep(POLL_MAX).await;
        }
        let n_connected = self.connected().count();
        panic!(
            "the cluster has no leader; {n_connected} of {} nodes are running and connected",
            self.nodes.len()
        );
    }

    /// Publishes an event through any connected node, and waits until it is stored.
    ///
    /// # Panics
    /// If publishing fails.
    pub async fn publish<E: Event>(&self, event: E) -> Published {
        self.any().publish(event).await
    }

    /// As [`TestNode::wait_until_settled`].
    ///
    /// # Panics
    /// If events are unsettled after an hour.
    pub async fn wait_until_settled(&self, service: &str) {
        self.any().wait_until_settled(service).await;
    }

    /// Like [`TestNode::state`], through any connected node.
    ///
    /// # Panics
    /// If the state cannot be read or decoded.
    pub async fn state<S: Service + Stateful>(&self, key: impl Display) -> Option<S::State> {
        self.any().state::<S>(key).await
    }

    /// Like [`TestNode::ask`], through any connected node.
    ///
    /// # Panics
    /// If the request gets no reply within an hour.
    pub async fn ask<R: Request>(&self, service: &str, request: R) -> R::Reply {
        self.any().ask(service, request).await
    }

    /// Like [`TestNode::published`], through any connected node.
    ///
    /// # Panics
    /// If there is no majority, or an event cannot be decoded.
    pub async fn published<E: Event>(&self) -> Vec<E> {
        self.any().published().await
    }

    /// Like [`TestNode::dead_letters`], through any connected node.
    ///
    /// # Panics
    /// If there is no majority.
    pub async fn dead_letters(&self) -> Vec<DeadLetterInfo> {
        self.any().dead_letters().await
    }

    fn any(&self) -> &TestNode {
        self.connected().next().expect("a node is running and not isolated")
    }

    /// Stops a node like a power failure.
    ///
    /// # Panics
    /// If the node is not running.
    pub async fn crash(&mut self, node: u16) {
        let Slot::Running(running) = std::mem::replace(self.slot(node), Slot::Changing) else {
            panic!("node {node} is not running")
        };
        *self.slot(node) = Slot::Stopped(running.crash().await);
    }

    /// Stops a node like SIGTERM: its handlers finish, and other nodes take over its work.
    ///
    /// # Panics
    /// If the node is not running.
    pub async fn stop(&mut self, node: u16) {
        let Slot::Running(running) = std::mem::replace(self.slot(node), Slot::Changing) else {
            panic!("node {node} is not running")
        };
        *self.slot(node) = Slot::Stopped(running.stop().await);
    }

    /// Starts a stopped node on its disk.
    ///
    /// # Panics
    /// If the node is already running.
    pub async fn restart(&mut self, node: u16) {
        let Slot::Stopped(stopped) = std::mem::replace(self.slot(node), Slot::Changing) else {
            panic!("node {node} is already running")
        };
        let services = self.versions.get(&node).unwrap_or(&self.services).clone();
        let network = self.network.clone();
        let started = services.start_as(NodeId::new(node.into()), Some(network), stopped).await;
        *self.slot(node) = Slot::Running(Box::new(started));
    }

    /// Deploys another version of the services to one node, as one step of a rolling deploy. A running node is
    /// [stopped](TestCluster::stop) first. `services` comes from [`TestNode::builder`].
    ///
    /// # Panics
    /// If there is no such node.
    pub async fn deploy(&mut self, node: u16, services: TestNodeBuilder) {
        if matches!(self.slot(node), Slot::Running(_)) {
            self.stop(node).await;
        }
        self.versions.insert(node, services);
        self.restart(node).await;
    }

    /// Starts a new node, which joins the cluster, and returns it. The number of voters stays odd, so the second node
    /// waits for the third.
    pub async fn add_node(&mut self) -> u16 {
        self.nodes.push(Slot::Stopped(StoppedNode::new()));
        let node = u16::try_from(self.nodes.len()).expect("there are few nodes");
        self.restart(node).await;
        node
    }

    /// Creates a credential. `consume` takes entries such as `billing=orders,payments`, and `publish` takes topics or
    /// patterns such as `invoices.*`, as in `tidings credential create`.
    ///
    /// # Panics
    /// If a name is invalid, or the credential already exists.
    pub async fn create_credential(
        &self,
        name: &str,
        consume: &[&str],
        publish: &[&str],
    ) -> TestCredential {
        let name = CredentialName::new(name).unwrap_or_else(|error| panic!("{name}: {error}"));
        let secret = Secret::generate(name);
        let issued_ms = self.any().handle().wall_ms();
        let permissions = permissions(consume, publish);
        let verifier = secret.verifier();
        let credential = TestCredential::new(secret);
        let create =
            CredentialChange::Create(Box::new(Credential::new(permissions, verifier, issued_ms)));
        self.change_credential(&credential, create).await;
        credential
    }

    /// Replaces a credential's permissions, including for running instances.
    ///
    /// # Panics
    /// If a name is invalid, or the credential is revoked.
    pub async fn set_permissions(
        &self,
        credential: &TestCredential,
        consume: &[&str],
        publish: &[&str],
    ) {
        self.change_credential(
            credential,
            CredentialChange::SetPermissions(permissions(consume, publish)),
        )
        .await;
    }

    /// Limits the events per second that a credential may publish and emit, as `tidings credential limit` does.
    /// [`set_permissions`](Self::set_permissions) lifts the limit.
    ///
    /// # Panics
    /// If the rate is 0, or the credential is revoked.
    pub async fn set_publish_rate(&self, credential: &TestCredential, events_per_second: u32) {
        let name = credential.secret.name().clone();
        let found = self.any().handle().read_state(move |state| state.credential(&name).cloned());
        let mut permissions =
            found.await.ok().flatten().expect("the credential exists").permissions;
        permissions.publish_rate = Some(events_per_second.try_into().expect("the rate is not 0"));
        self.change_credential(credential, CredentialChange::SetPermissions(permissions)).await;
    }

    /// Revokes a credential, so that its instances are rejected.
    ///
    /// # Panics
    /// If it is already revoked.
    pub async fn revoke(&self, credential: &TestCredential) {
        self.change_credential(credential, CredentialChange::Revoke).await;
    }

    async fn change_credential(&self, credential: &TestCredential, change: CredentialChange) {
        let name = credential.secret.name();
        let changed =
            self.any().handle().run(Command::ChangeCredential { name: name.clone(), change }).await;
        changed.unwrap_or_else(|error| panic!("credential {name}: {error}"));
    }

    /// Starts a service instance. `services` comes from [`TestNode::builder`]. They join the cluster in the
    /// background.
    ///
    /// ```
    /// # use tidings::prelude::*;
    /// # use tidings::testkit::TestNode;
    /// # #[derive(Event, Serialize, Deserialize)]
    /// # #[event(topic = "users", type = "user.signed_up.v1", key = user_id)]
    /// # struct UserSignedUp { user_id: Uuid }
    /// # struct Welcome;
    /// # impl Service for Welcome {
    /// #     const NAME: &'static str = "welcome";
    /// #     fn plan(plan: Plan<Self>) -> Plan<Self> { plan.on(Self::user_signed_up) }
    /// # }
    /// # impl Welcome {
    /// #     async fn user_signed_up(&mut self, _: UserSignedUp, _: &mut Cx) -> Handled { Ok(()) }
    /// # }
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> tidings::Result<()> {
    /// let cluster = TestNode::builder().start_cluster(3).await; // nodes without services
    /// let credential = cluster.create_credential("welcome", &["welcome=users"], &[]).await;
    /// let instance = cluster.start_instance(&credential, TestNode::builder().service(|| Welcome)).await?;
    /// cluster.publish(UserSignedUp { user_id: Uuid::nil() }).await;
    /// cluster.wait_until_settled("welcome").await;
    /// instance.stop().await;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::Instance`](crate::Error::Instance) if the credential is rejected, or no node admits the instance.
    pub async fn start_instance(
        &self,
        credential: &TestCredential,
        services: TestNodeBuilder,
    ) -> Result<TestInstance> {
        TestInstance::start(&self.network, credential, services.services).await
    }

    /// Cuts a node off from the network until [`TestCluster::reconnect`].
    ///
    /// # Panics
    /// If there is no such node, because the test would pass without its fault.
    pub fn isolate(&self, node: u16) {
        assert!((1..=self.nodes.len()).contains(&node.into()), "there is no node {node}");
        self.network.isolate(NodeId::new(node.into()));
    }

    /// Reconnects an isolated node.
    pub fn reconnect(&self, node: u16) {
        self.network.reconnect(NodeId::new(node.into()));
    }

    fn slot(&mut self, node: u16) -> &mut Slot {
        let slot = self.nodes.get_mut(usize::from(node).wrapping_sub(1));
        slot.unwrap_or_else(|| panic!("there is no node {node}"))
    }
}
