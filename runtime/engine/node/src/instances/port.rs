//! The port on which a node admits instances.
//!
//! Handshakes run on the core runtime. The link of an admitted instance runs on the PubSub thread
//! [within a share](super::thread_share), so a flood from an instance delays no heartbeat of Raft. Its messages are
//! decoded and screened, and then go to the [gate](super::gate).
//!
//! Each link, and each credential, can have only a few megabytes in the mailbox of the PubSub actor.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::future::pending;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tidings_actors::error::CommandError;
use tidings_actors::messages::peer_message::{BUNDLE_MESSAGES_MAX, PeerMessage};
use tidings_actors::process::ProcessHandle;
use tidings_link::instances::{
    Acceptor, Admission, Applicant, Connection, Greeting, HandshakeError, Refusal, channel,
};
use tidings_link::log_limit::LogLimit;
use tidings_link::{Body, bind_socket};
use tidings_replica::Replica;
use tidings_types::codec::decode_shared;
use tidings_types::credential::Verifier;
use tidings_types::effect::Refused;
use tidings_types::id::ProcessId;
use tidings_types::layout::command::Command;
use tidings_types::limits::{
    CALL_TIMEOUT, CREDENTIAL_INBOUND_BYTES_MAX, INSTANCE_INBOUND_BYTES_MAX, LINK_SILENT_MAX,
};
use tidings_types::version::ClusterVersion;
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, watch};
use tokio::task::AbortHandle;
use tokio::time::{sleep, timeout};
use tracing::{debug, warn};

use crate::instances::links::{InstanceEvent, InstanceLink, LinkSender};
use crate::instances::{FromInstance, Instances};
use crate::peers::endpoints::KnownEndpoints;
use crate::replica::ReplicaClient;

/// Connections that have not proved a credential yet. For a further one, the oldest is closed.
const APPLICANTS_MAX: usize = 256;
/// Connections that the system has accepted before the node has. All instances dial a restarted node at once.
const BACKLOG: u32 = 1_024;
/// The pause after the system has refused to accept a connection.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// The fewest bytes that a message counts as, so that at most 256 messages of one instance wait for the actor.
const MESSAGE_BYTES_MIN: usize = INSTANCE_INBOUND_BYTES_MAX / 256;
/// The largest frame that is screened in the task of its link. Screening decompresses and visits all events.
const INLINE_FRAME_BYTES_MAX: usize = 16 << 10;

const _: () = assert!(
    BUNDLE_MESSAGES_MAX * MESSAGE_BYTES_MIN <= INSTANCE_INBOUND_BYTES_MAX,
    "a bundle must get its permits"
);

/// The parts of a node that admit instances.
#[derive(Clone)]
pub(crate) struct Port {
    pub(crate) process: ProcessHandle,
    pub(crate) replica: Arc<ReplicaClient>,
    pub(crate) instances: Arc<Instances>,
    pub(crate) endpoints: watch::Receiver<KnownEndpoints>,
}

/// Opens the port for instances. It must be called on the runtime that runs [`accept`].
pub(crate) fn listen(address: SocketAddr) -> std::io::Result<TcpListener> {
    bind_socket(address)?.listen(BACKLOG)
}

/// Serves the port until the task is aborted.
pub(crate) async fn accept(listener: TcpListener, port: Port) {
    let acceptor = Acceptor::generate();
    let log_limit = Arc::new(LogLimit::new());
    let mut applicants = VecDeque::<AbortHandle>::new();
    loop {
        let (stream, address) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                if log_limit.is_due(error.to_string()) {
                    warn!(%error, "cannot accept the connection of an instance");
                }
                sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        applicants.retain(|task| !task.is_finished());
        if applicants.len() >= APPLICANTS_MAX {
            applicants.pop_front().iter().for_each(AbortHandle::abort);
        }
        let core = port.process.core();
        let acceptor = acceptor.clone();
        let port = port.clone();
        let log_limit = Arc::clone(&log_limit);
        let handshake = async move {
            let admitting = async {
                let stream = move_to(stream, port.process.pubsub_runtime())?;
                admit(&port, acceptor.accept(stream, address).await?).await
            };
            match timeout(CALL_TIMEOUT, admitting).await {
                Ok(Ok(())) => {}
                // Probes of load balancers end like this, and so do instances that have a link already.
                Ok(Err(HandshakeError::Io(_))) | Err(_) => {
                    debug!(%address, "no instance has connected")
                }
                Ok(Err(error)) if log_limit.is_due(error.to_string()) => {
                    warn!(%address, %error, "instance refused")
                }
                Ok(Err(_)) => {}
            }
        };
        applicants.push_back(core.spawn(handshake).abort_handle());
    }
}

/// Lets another runtime watch a socket, so that its tasks are woken without a second thread.
fn move_to(stream: TcpStream, runtime: &Handle) -> std::io::Result<TcpStream> {
    let stream = stream.into_std()?;
    let _entered = runtime.enter();
    TcpStream::from_std(stream)
}

/// Decides on the instance at the other side of a connection, and starts the task of its link.
pub(crate) async fn admit(port: &Port, mut connection: Connection) -> Result<(), HandshakeError> {
    let greeting = Greeting { cluster: port.process.profile().cluster, node: port.process.id() };
    let applicant = Applicant::greet(&mut connection, greeting).await?;
    let decision = decide(port, &applicant).await;
    let answer = decision.as_ref().map(|(admission, verifier)| (admission, verifier));
    let credential = applicant.credential.clone();
    applicant.answer(&mut connection, answer).await?;
    let (admission, verifier) = decision?;
    let capacity = port.instances.inbound_capacity.of(credential, CREDENTIAL_INBOUND_BYTES_MAX);
    let link = run_link(port.clone(), connection, admission, verifier, capacity);
    let instances = Arc::clone(&port.instances);
    port.process.pubsub_runtime().spawn(async move { instances.thread_share.run(link).await });
    Ok(())
}

/// Decides whether an applicant is admitted. An instance that this node knows is admitted without a leader, so that it
/// can link to all nodes during an election. A final refusal needs the leader, because this node may be behind.
async fn decide(port: &Port, applicant: &Applicant) -> Result<(Admission, Verifier), Refusal> {
    if let Ok(admitted) = look_up(port, applicant).await {
        return Ok(admitted);
    }
    port.replica.catch_up().await.map_err(|_| Refusal::NoLeader)?;
    match look_up(port, applicant).await {
        Err(Refusal::Closed) if !applicant.is_open => {}
        decision => return decision,
    }
    let credential = applicant.credential.clone();
    let nonce = applicant.nonce;
    match port
        .process
        .run(Command::OpenInstance { credential: Some(credential), nonce, host: None })
        .await
    {
        Ok(_) | Err(CommandError::Refused(Refused::NoSuchCredential { .. })) => {
            look_up(port, applicant).await
        }
        Err(CommandError::Refused(refused)) => Err(Refusal::Refused(refused)),
        Err(_) => Err(Refusal::NoLeader),
    }
}

/// Looks for the open instance of an applicant; [`Refusal::Closed`] if the credential is valid and the instance is not
/// open.
async fn look_up(port: &Port, applicant: &Applicant) -> Result<(Admission, Verifier), Refusal> {
    let name = applicant.credential.clone();
    let nonce = applicant.nonce;
    let wall_ms = port.process.wall_ms();
    let query = move |replica: &Replica| {
        let credential = replica.state().credential(&name);
        let verifiers: Vec<_> = credential.iter().flat_map(|it| it.verifiers(wall_ms)).collect();
        (
            verifiers,
            replica.state().access().find_instance(&name, nonce),
            replica.members().into_keys().collect(),
        )
    };
    let (verifiers, open, nodes) =
        port.replica.inspect_replica(query).await.map_err(|_| Refusal::NoLeader)?;
    let verifier = verifiers.into_iter().find(|verifier| applicant.knows(verifier));
    let verifier =
        verifier.ok_or_else(|| Refusal::Credential { name: applicant.credential.clone() })?;
    let ProcessId { node: instance, incarnation } = open.ok_or(Refusal::Closed)?;
    let timeout_factor = port
        .process
        .profile()
        .timeout_factor
        .expect("a node that admits instances has member leases");
    Ok((Admission { instance, incarnation, timeout_factor, nodes }, verifier))
}

async fn run_link(
    port: Port,
    connection: Connection,
    admission: Admission,
    verifier: Verifier,
    credential_capacity: Arc<Semaphore>,
) {
    let Admission { instance, incarnation, timeout_factor, .. } = admission;
    let (sender, outbound) = channel();
    let address = connection.address.clone();
    let verifier = Some(verifier);
    let sender = LinkSender::Socket(sender);
    let link = Arc::new(InstanceLink { instance, incarnation, verifier, address, sender });
    let report = |event: InstanceEvent, permits| {
        let message = FromInstance::Linked { link: Arc::clone(&link), event, permits };
        if port.instances.address.send(message).is_err() {
            link.sender.close("the node is stopping");
        }
    };
    let capacity = Arc::new(Semaphore::new(INSTANCE_INBOUND_BYTES_MAX));
    let receive = |body: Bytes| {
        let capacities = [&capacity, &credential_capacity].map(Arc::clone);
        let link = &link;
        let core = port.process.core();
        async move {
            let message = match decode_shared(&body) {
                Ok(message) => message,
                Err(error) => {
                    let reason = format!("invalid message from the instance: {error}");
                    return link.sender.close(&reason);
                }
            };
            let n_messages = match &message {
                PeerMessage::Bundle(messages) => messages.len().max(1),
                _ => 1,
            };
            let n_bytes = body.len().max(n_messages * MESSAGE_BYTES_MIN);
            let n_bytes = u32::try_from(n_bytes).expect("frames are limited");
            let [of_link, of_credential] =
                capacities.map(|capacity| capacity.acquire_many_owned(n_bytes));
            let permits = [of_link.await, of_credential.await]
                .map(|it| it.expect("the semaphores are never closed"));
            if body.len() <= INLINE_FRAME_BYTES_MAX {
                return report(InstanceEvent::received(message), Some(permits));
            }
            match core.spawn(async { InstanceEvent::received(message) }).await {
                Ok(event) => report(event, Some(permits)),
                Err(error) => link.sender.close(&format!("cannot check a message: {error}")),
            }
        }
    };
    report(InstanceEvent::Up, None);
    let follows_cluster = connection.version >= ClusterVersion::SECOND;
    let end = tokio::select! {
        end = connection.run(outbound, LINK_SILENT_MAX * timeout_factor, receive) => end,
        never = tell_addresses(port.endpoints.clone(), &link.sender), if follows_cluster => match never {},
    };
    report(InstanceEvent::Down(end), None);
}

/// Tells an instance where the nodes admit instances, now and after each change.
async fn tell_addresses(
    mut endpoints: watch::Receiver<KnownEndpoints>,
    sender: &LinkSender,
) -> Infallible {
    loop {
        let known = Arc::clone(&endpoints.borrow_and_update());
        let addresses = known
            .iter()
            .filter_map(|(&node, endpoints)| Some((node, endpoints.instances_address.clone()?)));
        sender.send(Body::encoding(PeerMessage::InstanceAddresses(addresses.collect())));
        if endpoints.changed().await.is_err() {
            return pending().await;
        }
    }
}
