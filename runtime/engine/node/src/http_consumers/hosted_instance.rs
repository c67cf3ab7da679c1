//! An instance that a node runs for a client over HTTP.
//!
//! It has its own id and its own PubSub actor, and reaches the leader through the [relay](crate::messages::relay).
//! So the leader routes, limits, ejects and shows a client as it does a Rust instance, without any code for clients.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tidings_log::Identity;
use tidings_state_machine::StateMachine;
use tidings_types::effect::CommandReply;
use tidings_types::id::{InstanceNonce, ProcessId};
use tidings_types::layout::command::{Command, InstanceHost};
use tidings_types::limits::{INSTANCE_SILENT_MAX, WIPE_WITHIN};
use tidings_types::name::{CredentialName, GroupName, GroupOwner, service_of};
use tidings_types::retention::Retention;
use tidings_types::seam::Clock;
use tokio::sync::{oneshot, watch};
use tokio::time::sleep;
use tracing::{debug, info};

use crate::error::{CallError, CommandError};
use crate::handle::NodeHandle;
use crate::lifecycle::wiring::{NodeActors, NodeParts, wire};
use crate::messages::instance_question::{InstanceReport, Program};
use crate::messages::relay::RelayCarrier;
use crate::messages::to_pubsub::ToPubSub;
use crate::monitors::heartbeat;
use crate::shared::client_stall::ClientStall;
use crate::shared::running_file::RunningFile;
use crate::shared::service_registry::{ServiceState, ServiceStatus};
use crate::time::clock::SystemClock;

/// How often the host looks whether the instance is still open.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The client for which a node hosts an instance.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientIdentity {
    /// The credential of the client; `None` for an operator.
    pub credential: Option<CredentialName>,
    /// A hash of the id that the process has chosen. Clients without an id are told apart only by their program.
    pub id: Option<u64>,
    pub program: Program,
    /// The services that the instance must run before it is ready.
    pub services: Vec<GroupName>,
}

/// An instance that a node runs for a client over HTTP. Dropping it commits the last outcomes of the instance, and then
/// closes the instance.
#[derive(Debug)]
pub(crate) struct HostedInstance {
    pub(crate) handle: NodeHandle,
    /// When its client has last sent a report, for any of its services.
    pub(crate) reported_at: watch::Sender<Duration>,
    stall: Mutex<ClientStall>,
    /// Keeps the instance running until it is dropped. Its receiver is dropped if the instance ends first.
    is_needed: oneshot::Sender<()>,
}

impl HostedInstance {
    /// Opens an instance for a client, and starts it in this node.
    ///
    /// # Errors
    /// If there is no leader, or the credential has too many instances.
    pub(crate) async fn open(
        node: &NodeHandle,
        client: ClientIdentity,
    ) -> Result<Self, CommandError> {
        let mut nonce = [0; 16];
        let incarnation = node.shared.identity.incarnation;
        getrandom::fill(&mut nonce).expect("the node got random bytes at its start");
        let open = Command::OpenInstance {
            credential: client.credential.clone(),
            nonce: InstanceNonce::new(nonce),
            host: Some(InstanceHost { node: node.id(), incarnation, client: client.id }),
        };
        let CommandReply::Instance { instance, incarnation } = node.run(open).await? else {
            return Err(CommandError::Unknown);
        };
        let process = ProcessId { node: instance, incarnation };
        let actors = wire(parts(node, process), None).await;
        let own = actors.pubsub.clone();
        let of_node = node.commands.pubsub.clone();
        // A cast fails only if its actor has stopped.
        node.shared.relay.attach(
            process,
            move |event| drop(own.cast(ToPubSub::Link(event))),
            move |link, event| drop(of_node.cast(ToPubSub::FromHosted(link, event))),
        );
        info!(%instance, program = client.program.name, "hosting an instance for a client over HTTP");
        let handle = actors.handle.clone();
        let (is_needed, dropped) = oneshot::channel();
        node.core().spawn(run(node.clone(), actors, client, dropped));
        Ok(Self {
            handle,
            reported_at: watch::Sender::default(),
            stall: Mutex::default(),
            is_needed,
        })
    }

    pub(crate) fn lock_stall(&self) -> MutexGuard<'_, ClientStall> {
        // A panic of a consumer's task aborts the process.
        self.stall.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether the leader has closed it, or it has lost its credential or a group. Its client needs a new instance.
    pub(crate) fn has_ended(&self) -> bool {
        self.is_needed.is_closed() || self.handle.shared.failure.borrow().is_some()
    }
}

fn parts(node: &NodeHandle, process: ProcessId) -> NodeParts {
    let ProcessId { node: instance, incarnation } = process;
    NodeParts {
        identity: Identity { node: instance, incarnation, ..node.shared.identity },
        name: instance.to_string(),
        owner: GroupOwner::Process(instance),
        data: node.shared.data.clone(),
        services: Vec::new(),
        store: None,
        observer: Arc::new(()),
        // The clock of a node in a test can jump, but its clients live in real time.
        clock: Arc::new(SystemClock),
        seed: incarnation.get() ^ u64::from(instance.get()).rotate_left(32),
        started: SystemClock.now(),
        core: node.core().clone(),
        pubsub_thread: node.core().clone(),
        services_runtime: node.core().clone(),
        reads_inline: false,
        running: RunningFile::default(),
        poison_events: Vec::new(),
        payload_bytes: 0,
        retention: Retention::FOREVER,
        wipe_within: WIPE_WITHIN,
        carrier: Some(Arc::new(RelayCarrier { relay: Arc::clone(&node.shared.relay), process })),
        uplink: None,
        timeout_factor: node.shared.timeout_factor,
    }
}

async fn run(
    node: NodeHandle,
    actors: NodeActors,
    client: ClientIdentity,
    dropped: oneshot::Receiver<()>,
) {
    let Identity { node: instance, incarnation, .. } = actors.handle.shared.identity;
    let process = ProcessId { node: instance, incarnation };
    let drained = async {
        let _ = dropped.await;
        actors.drain(INSTANCE_SILENT_MAX).await
    };
    tokio::select! {
        _ = drained => {}
        () = refused(&node, process) => {}
        () = send_reports(&actors.handle, &client) => {}
    }
    // Otherwise the leader closes it, because it has no link.
    if let Err(error) = node.commands.run(Command::CloseInstance { instance, incarnation }).await {
        debug!(%instance, %error, "closing the hosted instance failed");
    }
    node.shared.relay.detach(process);
    actors.stop().await;
    info!(%instance, "the hosted instance has ended");
}

/// Waits until the instance is closed, its credential is revoked, or the node has stopped.
async fn refused(node: &NodeHandle, process: ProcessId) {
    let is_valid = move |state: &StateMachine| {
        let credential = state.instance(process.node).and_then(|it| it.credential.as_ref());
        state.is_open(process) && credential.is_none_or(|name| state.credential(name).is_some())
    };
    while !matches!(node.read_state(is_valid).await, Ok(false) | Err(CallError::Stopped)) {
        sleep(CHECK_INTERVAL).await;
    }
}

/// Tells operators how the instance is, and takes their restarts. It never returns.
async fn send_reports(instance: &NodeHandle, client: &ClientIdentity) {
    let works = |it: &ServiceStatus| it.shown().0 == ServiceState::Running;
    loop {
        let is_ready = instance.shared.registry.read(|services| {
            let has = |name: &GroupName| {
                services.keys().any(|it| service_of(it.as_str()).0 == name.as_str())
            };
            !services.is_empty() && services.values().all(works) && client.services.iter().all(has)
        });
        let is_ready = is_ready && !instance.shared.read_models.is_any_behind();
        let report =
            InstanceReport { is_ready, ..heartbeat::report(instance, client.program.clone()) };
        if let Err(error) = heartbeat::send(instance, report).await {
            debug!(%error, "heartbeat failed");
        }
        sleep(if is_ready { heartbeat::INTERVAL } else { heartbeat::STARTING_INTERVAL }).await;
    }
}
