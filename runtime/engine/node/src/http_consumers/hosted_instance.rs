//! An instance that a node runs for a client over HTTP.
//!
//! It has its own id and its own PubSub actor, and reaches the leader through the [relay](crate::instances::relay).
//! So the leader routes, limits, ejects and shows a client as it does a Rust instance.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tidings_actors::error::{CallError, CommandError};
use tidings_actors::instance::rpcs::Program;
use tidings_actors::instance::{heartbeat, role};
use tidings_actors::lifecycle::wiring::{ProcessActors, ProcessOptions};
use tidings_actors::messages::to_pubsub::ToPubSub;
use tidings_actors::process::{ProcessHandle, Profile, Runtimes};
use tidings_actors::status::registry::{ServiceStatus, SupervisorState};
use tidings_actors::time::beat;
use tidings_state_machine::StateMachine;
use tidings_types::effect::CommandReply;
use tidings_types::id::{InstanceNonce, ProcessId};
use tidings_types::layout::command::{Command, InstanceHost};
use tidings_types::limits::INSTANCE_SILENT_MAX;
use tidings_types::name::{CredentialName, GroupName, GroupOwner, service_of};
use tidings_types::seam::millis;
use tokio::sync::oneshot;
use tracing::{debug, info};

use crate::handle::NodeHandle;
use crate::http_consumers::presence::Presence;
use crate::instances::FromInstance;
use crate::instances::relay::RelayTransport;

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
    pub(crate) handle: ProcessHandle,
    presence: Arc<Mutex<Presence>>,
    /// Whether the client has a newer instance, so that further services must not join through this one.
    is_superseded: AtomicBool,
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
        let incarnation = node.profile().id.incarnation;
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
        let relay = &node.parts.instances.relay;
        let transport = Arc::new(RelayTransport { relay: Arc::clone(relay), process });
        let (actors, _) = role::start(options(node, process), transport).await;
        let handle = actors.process().clone();
        let own = handle.pubsub().address.clone();
        let of_node = node.parts.instances.address.clone();
        relay.attach(
            process,
            move |event| own.tell(ToPubSub::Link(event)),
            move |link, event| of_node.tell(FromInstance::Hosted(link, event)),
        );
        info!(%instance, program = client.program.name, "hosting an instance that connects over HTTP");

        let (is_needed, dropped) = oneshot::channel();
        let presence = Arc::<Mutex<Presence>>::default();
        node.core().spawn(run(node.clone(), actors, client, Arc::clone(&presence), dropped));
        Ok(Self { handle, presence, is_superseded: AtomicBool::new(false), is_needed })
    }

    pub(super) fn presence(&self) -> MutexGuard<'_, Presence> {
        self.presence.lock()
    }

    pub(super) fn set_superseded(&self) {
        self.is_superseded.store(true, Ordering::Relaxed);
    }

    /// Whether a further service of its client can use it.
    pub(super) fn takes_services(&self) -> bool {
        !self.has_ended()
            && !self.handle.condition().is_draining()
            && !self.is_superseded.load(Ordering::Relaxed)
    }

    /// Whether the leader has closed it, or it has lost its credential or a group. Its client needs a new instance.
    pub(crate) fn has_ended(&self) -> bool {
        self.is_needed.is_closed() || self.handle.condition().failure().is_some()
    }
}

fn options(node: &NodeHandle, id: ProcessId) -> ProcessOptions {
    let clock = Arc::clone(&node.parts.client_clock);
    let profile = Profile {
        id,
        owner: GroupOwner::Process(id.node),
        started: clock.now(),
        ..node.profile().clone()
    };
    let seed = id.incarnation.get() ^ u64::from(id.node.get()).rotate_left(32);
    let runtimes = Runtimes::all_on(node.core());
    ProcessOptions { is_hosted: true, ..ProcessOptions::new(profile, runtimes, clock, seed) }
}

async fn run(
    node: NodeHandle,
    actors: ProcessActors,
    client: ClientIdentity,
    presence: Arc<Mutex<Presence>>,
    dropped: oneshot::Receiver<()>,
) {
    let process = actors.process().profile().id;
    let ProcessId { node: instance, incarnation } = process;
    let drained = async {
        let _ = dropped.await;
        actors.drain(INSTANCE_SILENT_MAX).await
    };
    tokio::select! {
        _ = drained => {}
        () = refused(&node, process) => {}
        () = send_reports(actors.process(), &client, &presence) => {}
    }
    // Otherwise the leader closes it, because it has no link.
    if let Err(error) = node.pubsub().run(Command::CloseInstance { instance, incarnation }).await {
        debug!(%instance, %error, "closing the hosted instance failed");
    }
    node.parts.instances.relay.detach(process);
    actors.stop().await;
    info!(%instance, "the hosted instance has ended");
}

/// Waits until the instance is closed, its credential is revoked, or the node has stopped.
async fn refused(node: &NodeHandle, process: ProcessId) {
    let is_valid = move |state: &StateMachine| {
        let credential = state.instance(process.node).and_then(|it| it.credential.as_ref());
        state.access().is_open(process)
            && credential.is_none_or(|name| state.credential(name).is_some())
    };
    while !matches!(node.read_state(is_valid).await, Ok(false) | Err(CallError::Stopped)) {
        beat::wait(node.parts.client_clock.now(), CHECK_INTERVAL).await;
    }
}

/// Tells operators how the instance is, and takes their restarts. It never returns.
async fn send_reports(
    instance: &ProcessHandle,
    client: &ClientIdentity,
    presence: &Mutex<Presence>,
) {
    let works = |it: &ServiceStatus| it.shown().0 == SupervisorState::Running;
    loop {
        let is_ready = instance.registry().read(|services| {
            let has = |name: &GroupName| {
                services.keys().any(|it| service_of(it.as_str()).0 == name.as_str())
            };
            !services.is_empty() && services.values().all(works) && client.services.iter().all(has)
        });
        let is_ready = is_ready && !instance.read_models().is_any_behind();
        let mut report = heartbeat::report(instance, client.program.clone(), is_ready);
        report.silent_ms = presence.lock().missed_for(instance.now()).map(millis);
        if let Err(error) = heartbeat::send(instance, report).await {
            debug!(%error, "heartbeat failed");
        }
        beat::wait(instance.now(), heartbeat::interval(is_ready)).await;
    }
}
