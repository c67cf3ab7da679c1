//! Service instances: processes that run services without a log, a vote or a configured id.
//!
//! An instance has the actors of a node, and its process has no replica. Its [`Carrier`] is an uplink to all
//! nodes. A node serves instances on a port of its own, and trusts nothing that arrives there.
//!
//! ```text
//!   instance                                         node
//!   workers ─ PubSub actor ─ uplink ══ TLS ══ port ─ links ─ PubSub actor ─ replica
//!             heartbeat ───── questions ────────────▶ answers
//! ```
//!
//! [`Carrier`]: tidings_link::Carrier

use std::sync::Arc;
use std::time::Duration;

use tidings_log::Identity;
use tidings_types::id::InstanceNonce;
use tidings_types::layout::command::GroupStart;
use tidings_types::limits::{DRAIN_TIMEOUT, WIPE_WITHIN};
use tidings_types::name::GroupOwner;
use tidings_types::retention::Retention;
use tidings_types::seam::Clock;
use tokio::runtime::Handle;
use tokio::task::JoinSet;
use tracing::info;

use crate::lifecycle::node::{Role, RunningNode, StartError, check_services, system};
use crate::lifecycle::running_instance::InstanceParts;
use crate::lifecycle::threads::NodeThreads;
use crate::lifecycle::wiring::{NodeActors, NodeParts, wire};
use crate::messages::uplink::{Dialer, TlsDialer, Uplink};
use crate::monitors::heartbeat;
use crate::service::spec::{BoxFuture, ServiceSpec};
use crate::shared::running_file::RunningFile;
use crate::time::clock::SystemClock;

pub use tidings_link::instances::{BadSecret, Refusal, Secret};

pub use crate::lifecycle::instance_dir::{DataDir, DataDirError};
pub use crate::messages::instance_links::LinkedInstance;
pub use crate::messages::instance_question::{InstanceReport, LastError, Program};
pub use crate::messages::uplink::{ConnectError, SecretSource};

/// Options of an instance.
#[derive(Clone, Debug)]
pub struct InstanceOptions {
    /// Where the nodes listen for instances: `host:port`. A name can have the addresses of several nodes.
    pub connect: Vec<String>,
    pub secret: SecretSource,
    pub data: DataDir,
    /// The program of the instance, as it is shown to operators.
    pub program: Program,
    pub services: Vec<ServiceSpec>,
    /// How long shutdown waits for running handlers.
    pub drain_timeout: Duration,
}

impl InstanceOptions {
    /// Options for an instance without services, with a temporary directory.
    pub fn new(connect: Vec<String>, secret: SecretSource) -> Self {
        let data = DataDir::temporary();
        let program = Program::default();
        Self { connect, secret, data, program, services: Vec::new(), drain_timeout: DRAIN_TIMEOUT }
    }
}

/// Starts an instance. Its services run on the caller's runtime.
///
/// Returns once a node has admitted it. Services then join their groups in the background.
///
/// # Errors
/// [`StartError::Connect`] if the credential is refused or no node is reached within
/// [`INSTANCE_START_TIMEOUT`](tidings_types::limits::INSTANCE_START_TIMEOUT), [`StartError::DataDir`], or the
/// errors of services with invalid options.
// The future is boxed for the same reason as in `node::start`.
#[inline(never)]
pub fn start(options: InstanceOptions) -> BoxFuture<'static, Result<RunningNode, StartError>> {
    Box::pin(async move {
        let threads =
            NodeThreads::of_instance().map_err(|error| system("starting the threads", &error))?;
        let core = threads.core().clone();
        let pubsub_thread = threads.pubsub().clone();
        let place = Place {
            clock: Arc::new(SystemClock),
            core,
            pubsub_thread,
            services_runtime: Handle::current(),
        };
        let drain_timeout = options.drain_timeout;
        let (actors, instance) = connect_and_wire(options, place, TlsDialer).await?;
        let handle = actors.handle.clone();
        info!(instance = %handle.id(), "instance started");
        Ok(RunningNode { handle, actors, role: Role::Instance(instance), drain_timeout, threads })
    })
}

/// The clock and the threads of an instance. A test has one runtime for everything.
pub(crate) struct Place {
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) core: Handle,
    pub(crate) pubsub_thread: Handle,
    pub(crate) services_runtime: Handle,
}

pub(crate) async fn connect_and_wire(
    options: InstanceOptions,
    place: Place,
    dialer: impl Dialer,
) -> Result<(NodeActors, InstanceParts), StartError> {
    let InstanceOptions { connect, secret, data, program, mut services, .. } = options;
    // No owner has a longer name.
    check_services(&services, GroupOwner::Directory(0))?;
    for service in
        services.iter_mut().filter(|it| it.is_broadcast && it.start == GroupStart::Earliest)
    {
        // A node has seen the whole log before a purge, but a new instance has not.
        service.start = GroupStart::Beginning;
    }
    let Place { clock, core, pubsub_thread, services_runtime } = place;
    let started = clock.now();
    let data = data.open()?;
    let mut nonce = [0; 16];
    let seed = getrandom::fill(&mut nonce).and_then(|()| getrandom::u64());
    let seed = seed.map_err(|error| system("reading randomness", &error))?;
    let uplink = Uplink::new(connect, secret, InstanceNonce::new(nonce), dialer)?;
    let mut uplink_task = JoinSet::new();
    uplink_task.spawn_on(Arc::clone(&uplink).run(), &pubsub_thread);
    let (cluster, admission) = uplink.admission().await?;
    let identity =
        Identity { cluster, node: admission.instance, incarnation: admission.incarnation };
    let parts = NodeParts {
        identity,
        name: identity.node.to_string(),
        owner: data.owner(cluster, identity.node)?,
        data: data.path().to_owned(),
        services,
        store: None,
        observer: Arc::new(()),
        clock,
        seed,
        started,
        core,
        pubsub_thread,
        services_runtime,
        reads_inline: false,
        running: RunningFile::default(),
        poison_events: Vec::new(),
        payload_bytes: 0,
        retention: Retention::FOREVER,
        wipe_within: WIPE_WITHIN,
        carrier: Some(Arc::<Uplink>::clone(&uplink)),
        uplink: Some(Arc::clone(&uplink)),
        timeout_factor: Some(admission.timeout_factor),
    };
    let actors = wire(parts, None).await;
    uplink.attach(actors.pubsub.clone());
    actors.handle.core().spawn(heartbeat::run(actors.handle.clone(), program));
    Ok((actors, InstanceParts { uplink, uplink_task, _data: data }))
}
