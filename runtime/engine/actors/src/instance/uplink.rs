//! The links of an instance to the nodes.
//!
//! An instance dials the addresses that it was given. If one of them is a node's own address, it also dials those that
//! the other nodes advertise, and so follows every change of membership. Behind a proxy or a port mapping it does not,
//! because the advertised addresses mean nothing there. If it has fewer addresses than there are nodes, they belong to a
//! load balancer, and are dialled again until the instance has met each node.

use std::collections::{BTreeMap, BTreeSet};
use std::future::ready;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{fmt, io, mem};

use parking_lot::{Mutex, MutexGuard};
use thiserror::Error;
use tidings_core::Leader;
use tidings_link::instances::{
    Admission, Connection, HandshakeError, Refusal, Secret, Sender, apply, channel, dial,
    read_greeting,
};
use tidings_link::log_limit::LogLimit;
use tidings_link::{Body, LinkEvent};
use tidings_types::id::{ClusterId, InstanceNonce, NodeId};
use tidings_types::limits::{
    CALL_TIMEOUT, INSTANCE_START_TIMEOUT, LINK_CONNECT_TIMEOUT, LINK_SILENT_MAX,
};
use tidings_types::name::CredentialName;
use tidings_types::seam::{Rng, SplitMix};
use tidings_types::version::ClusterVersion;
use tokio::net::lookup_host;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tracing::{info, warn};

use crate::messages::address::Address;
use crate::messages::to_pubsub::ToPubSub;
use crate::messages::transport::Transport;
use crate::status::condition::wait_for_value;

/// The pause between two rounds of dialling while no leader is known, at least. Its jitter is as long again.
const REDIAL_SOON: Duration = Duration::from_millis(50);
/// The pause while the instance works, and only lacks links to followers.
const REDIAL_LATER: Duration = Duration::from_secs(1);
/// After this time without a leader, addresses that have a link are dialled too: they may lead to further nodes.
/// An election takes less, and must not start a flood of handshakes.
const REDIAL_LINKED_AFTER: Duration = Duration::from_secs(2);
/// After this time without a link to one of the nodes, a load balancer would probably have led to it.
const UNREACHED_AFTER: Duration = Duration::from_secs(15);
/// How long only nodes of another cluster may answer, as they do after a restore, before the instance ends.
const OTHER_CLUSTER_AFTER: Duration = Duration::from_secs(3);
/// Dials of one address that run at the same time. A dial into a cut network must not delay the next one.
const DIALS_PER_ADDRESS_MAX: usize = 4;

/// Where an instance finds its secret.
#[derive(Clone, Debug)]
pub enum SecretSource {
    Value(Secret),
    /// A file with the secret. It is read for each connection, so a rotation needs no restart.
    File(PathBuf),
}

impl SecretSource {
    fn read(&self) -> Result<Secret, ConnectError> {
        match self {
            Self::Value(secret) => Ok(secret.clone()),
            Self::File(file) => {
                let secret = tidings_config::config::Secret::read(file).and_then(|text| {
                    text.expose().parse::<Secret>().map_err(|error| error.to_string())
                });
                secret.map_err(|reason| ConnectError::SecretFile { file: file.clone(), reason })
            }
        }
    }
}

/// Why an instance was not admitted.
#[derive(Debug, Error)]
pub enum ConnectError {
    #[error("cannot read the credential in {}: {reason}", file.display())]
    SecretFile { file: PathBuf, reason: String },
    #[error(transparent)]
    Refused(Refusal),
    #[error(
        "no node admitted this instance within {INSTANCE_START_TIMEOUT:?}: {problems}. \
         TIDINGS_CONNECT must \
         name the addresses on which the nodes listen for instances (`instances.listen`)"
    )]
    Timeout { problems: String },
}

/// The result of a lookup or a dial.
pub type IoFuture<T> = Pin<Box<dyn Future<Output = io::Result<T>> + Send>>;

/// Opens connections. Tests connect in memory.
pub trait Dialer: Send + Sync + 'static {
    fn resolve(&self, name: String) -> IoFuture<Vec<SocketAddr>>;

    fn dial(&self, address: SocketAddr) -> IoFuture<Connection>;
}

pub(crate) struct TlsDialer;

impl Dialer for TlsDialer {
    fn resolve(&self, name: String) -> IoFuture<Vec<SocketAddr>> {
        Box::pin(async move { Ok(lookup_host(name).await?.collect()) })
    }

    fn dial(&self, address: SocketAddr) -> IoFuture<Connection> {
        Box::pin(dial(address))
    }
}

/// The transport of an instance.
pub(crate) struct Uplink {
    /// The entries of `TIDINGS_CONNECT`: `host:port`.
    names: Vec<String>,
    secret: SecretSource,
    /// The name in that secret. A rotation keeps it.
    pub(crate) credential: CredentialName,
    nonce: InstanceNonce,
    dialer: Box<dyn Dialer>,
    links: Mutex<Links>,
    /// The first admission, with the cluster that has given it.
    admitted: watch::Sender<Option<(ClusterId, Admission)>>,
    /// The PubSub actor. Links wait for it, because it can only be created with the id of the instance.
    actor: watch::Sender<Option<Address<ToPubSub>>>,
    /// The refusal that has ended the instance.
    refused: watch::Sender<Option<Refusal>>,
    has_leader: AtomicBool,
    log_limit: LogLimit<String>,
}

#[derive(Default)]
struct Links {
    /// The nodes of the cluster, as far as they are known.
    nodes: BTreeSet<NodeId>,
    up: BTreeMap<NodeId, (SocketAddr, Sender)>,
    /// The newest cluster version that each node knew at its last link.
    versions: BTreeMap<NodeId, ClusterVersion>,
    /// The latest addresses of each name. They stay in use while a lookup is slow or fails.
    addresses: BTreeMap<String, Vec<SocketAddr>>,
    /// The `host:port` that each node advertises.
    advertised: BTreeMap<NodeId, String>,
    /// Whether some of these have not been looked up yet.
    has_new_names: bool,
    /// Whether a given address has ever been an advertised one.
    is_direct: bool,
    /// When the instance lost its last leader; `None` before its first one.
    leader_lost_at: Option<Instant>,
    /// The names whose lookup is running.
    resolving: BTreeSet<String>,
    /// The number of running dials of each address.
    dialling: BTreeMap<SocketAddr, usize>,
    /// The nodes with which a connection is past its greeting. A node keeps only the newest link of an
    /// instance, so there must be no second one.
    claimed: BTreeSet<NodeId>,
    /// Why the last attempt has failed, by name or address.
    problems: BTreeMap<String, String>,
    /// Since when only nodes of another cluster have answered.
    other_cluster_since: Option<Instant>,
    is_stopping: bool,
}

impl Links {
    fn addresses_of<'a>(
        &self,
        names: impl IntoIterator<Item = &'a String>,
    ) -> BTreeSet<SocketAddr> {
        names.into_iter().filter_map(|name| self.addresses.get(name)).flatten().copied().collect()
    }
}

/// Takes a node out of [`Links::claimed`] when it is dropped.
struct Claim<'a> {
    uplink: &'a Uplink,
    node: NodeId,
}

impl Drop for Claim<'_> {
    fn drop(&mut self) {
        self.uplink.lock().claimed.remove(&self.node);
    }
}

/// A connection on which a node has admitted the instance.
struct AdmittedConnection<'a> {
    claim: Claim<'a>,
    connection: Connection,
    timeout_factor: u32,
}

impl Uplink {
    /// Creates the transport of an instance, without links.
    ///
    /// # Errors
    /// If the secret cannot be read.
    pub(crate) fn new(
        names: Vec<String>,
        secret: SecretSource,
        nonce: InstanceNonce,
        dialer: impl Dialer,
    ) -> Result<Arc<Self>, ConnectError> {
        let credential = secret.read()?.name().clone();
        Ok(Arc::new(Self {
            names,
            secret,
            credential,
            nonce,
            dialer: Box::new(dialer),
            links: Mutex::default(),
            admitted: watch::Sender::new(None),
            actor: watch::Sender::new(None),
            refused: watch::Sender::new(None),
            has_leader: AtomicBool::new(false),
            log_limit: LogLimit::new(),
        }))
    }

    /// Waits until a node has opened the instance.
    pub(crate) async fn admission(&self) -> Result<(ClusterId, Admission), ConnectError> {
        tokio::select! {
            admitted = wait_for_value(&self.admitted) => Ok(admitted),
            refusal = self.refusal() => Err(ConnectError::Refused(refusal)),
            () = sleep(INSTANCE_START_TIMEOUT) => Err(ConnectError::Timeout { problems: self.problems() }),
        }
    }

    /// Waits until the cluster has refused the instance for good.
    pub(crate) async fn refusal(&self) -> Refusal {
        wait_for_value(&self.refused).await
    }

    pub(crate) fn final_refusal(&self) -> Option<Refusal> {
        self.refused.borrow().clone()
    }

    pub(crate) fn is_refused(&self) -> bool {
        self.refused.borrow().is_some()
    }

    pub(crate) fn attach(&self, actor: Address<ToPubSub>) {
        self.actor.send_replace(Some(actor));
    }

    /// For how long the instance has lacked a leader; `None` if it has never lost one.
    pub(crate) fn leaderless_for(&self) -> Option<Duration> {
        self.lock().leader_lost_at.map(|at| at.elapsed())
    }

    /// The number of nodes to which the instance has a link.
    pub(crate) fn n_links(&self) -> usize {
        self.lock().up.len()
    }

    pub(crate) fn set_nodes(&self, nodes: Vec<NodeId>) {
        let Links { nodes: known, advertised, .. } = &mut *self.lock();
        let nodes: BTreeSet<_> = nodes.into_iter().collect();
        // A node that is joining advertises its address before it is a member.
        advertised.retain(|node, _| nodes.contains(node) || !known.contains(node));
        *known = nodes;
    }

    /// Why links are missing, as a text for operators.
    pub(crate) fn problems(&self) -> String {
        let links = self.lock();
        let missing = links.nodes.iter().filter(|node| !links.up.contains_key(node));
        let missing: Vec<_> = missing.map(ToString::to_string).collect();
        let missing = (!missing.is_empty()).then(|| format!("no link to {}", missing.join(", ")));
        let failed =
            links.problems.iter().map(|(address, problem)| format!("{address}: {problem}"));
        missing.into_iter().chain(failed).collect::<Vec<_>>().join("; ")
    }

    /// A warning if the addresses seem to leave out a node: they all answer, and none has ever led to it.
    pub(crate) fn unreached_nodes(&self, uptime: Duration) -> Option<String> {
        let links = self.lock();
        let unreached = links.nodes.iter().filter(|node| !links.versions.contains_key(node));
        let unreached: Vec<_> = unreached.map(ToString::to_string).collect();
        if uptime < UNREACHED_AFTER || unreached.is_empty() || !links.problems.is_empty() {
            return None;
        }
        Some(format!(
            "no address in TIDINGS_CONNECT reaches {}; this instance cannot work while one of \
             these nodes is the leader, so the addresses must reach all nodes",
            unreached.join(", ")
        ))
    }

    /// Says goodbye on all links, and dials no more. [`Self::run`] then ends.
    pub(crate) fn stop(&self) {
        let mut links = self.lock();
        links.is_stopping = true;
        links.up.values().for_each(|(_, sender)| sender.close("the instance has stopped"));
    }

    /// Keeps a link to each node. Dropping the future breaks all links, as a crash does.
    pub(crate) async fn run(self: Arc<Self>) {
        let mut rng = SplitMix::new(u128::from_le_bytes(self.nonce.get()) as u64);
        let mut tasks = JoinSet::new();
        let mut later = Instant::now();
        let mut redial_linked_at = Instant::now() + REDIAL_LINKED_AFTER;
        // The first dial should not wait for a second round.
        self.look_up_names(&mut tasks);
        let _ = timeout(REDIAL_SOON, async { while tasks.join_next().await.is_some() {} }).await;
        while !(self.lock().is_stopping || self.is_refused()) {
            while tasks.try_join_next().is_some() {}
            let now = Instant::now();
            let has_leader = self.has_leader.load(Ordering::Relaxed);
            let redials_linked = !has_leader && now >= redial_linked_at;
            if has_leader || redials_linked {
                redial_linked_at =
                    now + if has_leader { REDIAL_LINKED_AFTER } else { REDIAL_LATER };
            }
            let is_later = now >= later && (!has_leader || self.lacks_link());
            if is_later {
                later = now + REDIAL_LATER;
            }
            if mem::take(&mut self.lock().has_new_names) || is_later {
                self.look_up_names(&mut tasks);
            }
            if is_later || !has_leader {
                for address in self.addresses_to_dial(redials_linked) {
                    tasks.spawn(Arc::clone(&self).connect(address));
                }
            }
            // The instances of a cluster lose a node at the same moment, and must not dial it together.
            sleep(REDIAL_SOON + Duration::from_millis(rng.below(REDIAL_SOON.as_millis() as u64)))
                .await;
        }
        self.stop();
        while !self.lock().up.is_empty() && tasks.join_next().await.is_some() {}
    }

    fn lacks_link(&self) -> bool {
        let links = self.lock();
        links.nodes.iter().any(|node| !links.up.contains_key(node))
    }

    fn look_up_names(self: &Arc<Self>, tasks: &mut JoinSet<()>) {
        let advertised: Vec<_> = self.lock().advertised.values().cloned().collect();
        for name in self.names.iter().cloned().chain(advertised) {
            if !self.lock().resolving.insert(name.clone()) {
                continue;
            }
            let uplink = Arc::clone(self);
            tasks.spawn(async move {
                // The resolver of the system has timeouts of its own.
                match uplink.dialer.resolve(name.clone()).await {
                    Ok(addresses) => uplink.note_addresses(name.clone(), addresses),
                    Err(_) if !uplink.lock().is_direct && !uplink.names.contains(&name) => {}
                    Err(error) => uplink.note_problem(name.clone(), &error),
                }
                uplink.lock().resolving.remove(&name);
            });
        }
    }

    fn note_addresses(&self, name: String, addresses: Vec<SocketAddr>) {
        let mut links = self.lock();
        links.addresses.insert(name, addresses);
        let advertised = links.addresses_of(links.advertised.values());
        links.is_direct |= !links.addresses_of(&self.names).is_disjoint(&advertised);
    }

    fn addresses_to_dial(&self, redials_linked: bool) -> Vec<SocketAddr> {
        let mut links = self.lock();
        let mut names = self.names.clone();
        if links.is_direct {
            names.extend(links.advertised.values().cloned());
        }
        let mut addresses = links.addresses_of(&names);
        links.problems.retain(|at, _| {
            names.contains(at) || at.parse().is_ok_and(|at| addresses.contains(&at))
        });
        // One name can have an address of each family for the same machine.
        let n_ipv4 = addresses.iter().filter(|address| address.is_ipv4()).count();
        let is_balanced = n_ipv4.max(addresses.len() - n_ipv4) < links.nodes.len();
        addresses.retain(|address| {
            let is_linked = links.up.values().any(|(linked, _)| linked == address);
            (is_balanced || redials_linked || !is_linked)
                && links.dialling.get(address).is_none_or(|&n| n < DIALS_PER_ADDRESS_MAX)
        });
        addresses.iter().for_each(|&address| *links.dialling.entry(address).or_default() += 1);
        addresses.into_iter().collect()
    }

    async fn connect(self: Arc<Self>, address: SocketAddr) {
        let admitted = self.handshake(address).await;
        self.lock().dialling.retain(|dialled, n_dials| {
            *n_dials -= usize::from(*dialled == address);
            *n_dials > 0
        });
        match admitted {
            Ok(Some(AdmittedConnection { claim, connection, timeout_factor })) => {
                self.run_link(claim.node, address, connection, LINK_SILENT_MAX * timeout_factor)
                    .await;
            }
            Ok(None) => {}
            Err(error) => self.note_problem(address.to_string(), &error),
        }
    }

    /// Dials an address, and asks its node for admission; `None` if the instance has a link to this node already, or
    /// was refused for good.
    async fn handshake(
        &self,
        address: SocketAddr,
    ) -> Result<Option<AdmittedConnection<'_>>, HandshakeError> {
        let greeted = timeout(LINK_CONNECT_TIMEOUT, async {
            let mut connection = self.dialer.dial(address).await?;
            read_greeting(&mut connection).await.map(|greeting| (connection, greeting))
        });
        let (mut connection, greeting) = greeted.await.map_err(io::Error::from)??;
        let own_cluster = self.admitted.borrow().as_ref().map(|&(cluster, _)| cluster);
        let is_other_cluster = own_cluster.is_some_and(|own| own != greeting.cluster);
        self.note_greeting(is_other_cluster);
        if is_other_cluster {
            return Err(
                io::Error::other(format!("{} belongs to another cluster", greeting.node)).into()
            );
        }
        if !self.lock().claimed.insert(greeting.node) {
            return Ok(None);
        }
        let claim = Claim { uplink: self, node: greeting.node };
        let secret = self.secret.read().map_err(io::Error::other)?;
        let applying = apply(&mut connection, &secret, self.nonce, own_cluster.is_some());
        let admission = match timeout(CALL_TIMEOUT, applying).await.map_err(io::Error::from)? {
            Err(HandshakeError::Refused(refusal)) if refusal.is_final() => {
                self.refused.send_replace(Some(refusal));
                return Ok(None);
            }
            admission => admission?,
        };
        let first = self.admit(greeting.cluster, &admission);
        if (first.instance, first.incarnation) != (admission.instance, admission.incarnation) {
            return Err(io::Error::other(format!(
                "{} knows this instance under a different ID",
                greeting.node
            ))
            .into());
        }
        self.lock().nodes.extend(admission.nodes);
        Ok(Some(AdmittedConnection { claim, connection, timeout_factor: admission.timeout_factor }))
    }

    /// Ends the instance if only nodes of another cluster have answered for a while. One wrong address beside working
    /// addresses must not end the instance.
    fn note_greeting(&self, is_other_cluster: bool) {
        let mut links = self.lock();
        if !is_other_cluster || !links.up.is_empty() {
            links.other_cluster_since = None;
        } else if links.other_cluster_since.get_or_insert_with(Instant::now).elapsed()
            >= OTHER_CLUSTER_AFTER
        {
            self.refused.send_replace(Some(Refusal::OtherCluster));
        }
    }

    /// Keeps the first admission, and returns it.
    fn admit(&self, cluster: ClusterId, admission: &Admission) -> Admission {
        let mut first = admission.clone();
        self.admitted
            .send_modify(|it| first.clone_from(&it.get_or_insert((cluster, admission.clone())).1));
        first
    }

    async fn run_link(
        &self,
        node: NodeId,
        address: SocketAddr,
        connection: Connection,
        silent_max: Duration,
    ) {
        let actor = wait_for_value(&self.actor).await;
        let (sender, outbound) = channel();
        {
            let mut links = self.lock();
            if links.is_stopping {
                return;
            }
            links.up.insert(node, (address, sender));
            links.versions.insert(node, connection.version);
            links.problems.remove(&address.to_string());
        }
        let report = |event| actor.tell(ToPubSub::Link(event));
        info!(%node, %address, "linked to a node");
        report(LinkEvent::Up(node));
        let receive = |body| {
            report(LinkEvent::Message { from: node, body });
            ready(())
        };
        let end = connection.run(outbound, silent_max, receive).await;
        self.lock().up.remove(&node);
        report(LinkEvent::Down(node));
        self.note_problem(
            address.to_string(),
            &format!("the link to {node} has ended: {}", end.reason),
        );
    }

    fn note_problem(&self, address: String, problem: &dyn fmt::Display) {
        let mut links = self.lock();
        let problem = problem.to_string();
        if !links.is_stopping && self.log_limit.is_due(format!("{address} {problem}")) {
            warn!(address, problem, "no link to a node; dialling again");
        }
        links.problems.insert(address, problem);
    }

    fn lock(&self) -> MutexGuard<'_, Links> {
        self.links.lock()
    }
}

impl Transport for Uplink {
    fn send(&self, to: NodeId, body: Body) {
        if let Some((_, sender)) = self.lock().up.get(&to) {
            sender.send(body);
        }
    }

    fn close(&self, peer: NodeId, reason: &str) {
        if let Some((_, sender)) = self.lock().up.get(&peer) {
            sender.close(reason);
        }
    }

    fn version_of(&self, peer: NodeId) -> ClusterVersion {
        self.lock().versions.get(&peer).copied().unwrap_or(ClusterVersion::FIRST)
    }

    fn leader_changed(&self, leader: Leader) {
        let has_leader = leader != Leader::Unknown;
        if self.has_leader.swap(has_leader, Ordering::Relaxed) && !has_leader {
            self.lock().leader_lost_at = Some(Instant::now());
        }
    }

    fn learn_addresses(&self, addresses: Vec<(NodeId, String)>) {
        let mut links = self.lock();
        for (node, name) in addresses {
            links.has_new_names |= links.advertised.get(&node) != Some(&name);
            links.advertised.insert(node, name);
        }
    }
}

#[cfg(test)]
mod tests {
    use tidings_types::name::CredentialName;

    use super::*;

    #[test]
    fn a_credential_file_may_begin_with_a_byte_order_mark() {
        let secret = Secret::generate(CredentialName::new("billing").unwrap());
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("secret");
        std::fs::write(&file, format!("\u{feff}{}\r\n", secret.expose())).unwrap();
        assert_eq!(SecretSource::File(file).read().unwrap(), secret);
    }
}
