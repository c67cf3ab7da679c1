//! Service instances: processes that run services without a log, a vote or a configured id.
//!
//! An instance has an [`uplink`] to all nodes, and calls the leader with [`rpcs`] for what a node reads from its own
//! replica. A node serves instances on a port of its own, and trusts nothing that arrives there.
//!
//! ```text
//!   instance                                         node
//!   workers ─ PubSub actor ─ uplink ══ TLS ══ port ─ links ─ PubSub actor ─ replica
//!             heartbeat ───── RPCs ─────────────────▶ gate
//! ```

pub mod directory;
pub mod handle;
pub mod heartbeat;
mod leader_view;
mod metrics;
pub mod role;
pub mod rpcs;
pub mod uplink;

use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use thiserror::Error;
use tidings_types::id::{InstanceNonce, ProcessId};
use tidings_types::layout::command::Command;
use tidings_types::limits::{DRAIN_TIMEOUT, MEMBER_TIMEOUT};
use tidings_types::name::GroupOwner;
use tidings_types::seam::Clock;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tracing::{info, warn};

use crate::cluster::BoxFuture;
use crate::instance::directory::{DataDir, DataDirError, OpenDataDir};
use crate::instance::handle::InstanceHandle;
use crate::instance::rpcs::Program;
use crate::instance::uplink::{ConnectError, Dialer, SecretSource, TlsDialer, Uplink};
use crate::lifecycle::threads::Threads;
use crate::lifecycle::wiring::{ProcessActors, ProcessOptions};
use crate::lifecycle::{ServicesError, check_services};
use crate::process::{Profile, Runtimes};
use crate::service::spec::ServiceSpec;
use crate::status::failure::OnHang;
use crate::time::clock::SystemClock;

// The types of the handshake that users of an instance meet.
pub use tidings_link::instances::{BadSecret, Refusal, Secret};

/// The workers of the core runtime. An instance leaves the machine to its handlers, and to other instances. With two
/// workers, one slow task does not delay the probes.
const N_CORE_THREADS: usize = 2;

/// The threads that may wait for the system, as for the lookup of a name. They are started when they are needed.
const BLOCKING_THREADS_MAX: usize = 16;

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

/// Why an instance did not start.
#[derive(Debug, Error)]
pub enum StartError {
    /// No node has admitted the instance.
    #[error(transparent)]
    Connect(#[from] ConnectError),
    /// The instance cannot use its data directory.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// The services have invalid or conflicting options.
    #[error(transparent)]
    Services(#[from] ServicesError),
    /// The operating system provided no threads.
    #[error("starting the threads failed: {0}")]
    Threads(io::Error),
    /// The operating system provided no random bytes.
    #[error("reading randomness failed: {0}")]
    Randomness(getrandom::Error),
}

/// Starts an instance. Its services run on the caller's runtime.
///
/// Returns once a node has admitted it. Services then join their groups in the background.
///
/// # Errors
/// [`StartError::Connect`] if the credential is refused or no node is reached within
/// [`INSTANCE_START_TIMEOUT`](tidings_types::limits::INSTANCE_START_TIMEOUT), [`StartError::DataDir`], or the
/// errors of services with invalid options.
pub fn start(options: InstanceOptions) -> BoxFuture<'static, Result<RunningInstance, StartError>> {
    start_with_clock(options, Arc::new(SystemClock))
}

/// As [`start`], with the clock of a test.
// Every crate that awaits an async function compiles it again, here with all actors and links. A boxed
// future is compiled only in this crate, and with this crate's optimization.
#[inline(never)]
pub fn start_with_clock(
    options: InstanceOptions,
    clock: Arc<dyn Clock>,
) -> BoxFuture<'static, Result<RunningInstance, StartError>> {
    Box::pin(async move {
        let threads =
            Threads::start(N_CORE_THREADS, BLOCKING_THREADS_MAX).map_err(StartError::Threads)?;
        let instance = start_on(options, clock, threads.runtimes(), TlsDialer).await?;
        info!(instance = %instance.handle.id(), "instance started");
        Ok(RunningInstance { _threads: Some(threads), ..instance })
    })
}

/// Starts an instance on the clock, the threads and the network of a test.
///
/// # Errors
/// As [`start`].
pub async fn start_on(
    options: InstanceOptions,
    clock: Arc<dyn Clock>,
    runtimes: Runtimes,
    dialer: impl Dialer,
) -> Result<RunningInstance, StartError> {
    let InstanceOptions { connect, secret, data, program, services, drain_timeout } = options;
    // No owner has a longer name.
    check_services(&services, GroupOwner::Directory(0))?;

    let started = clock.now();
    let data = data.open()?;
    let mut nonce = [0; 16];
    let seed = getrandom::fill(&mut nonce).and_then(|()| getrandom::u64());
    let seed = seed.map_err(StartError::Randomness)?;
    let uplink = Uplink::new(connect, secret, InstanceNonce::new(nonce), dialer)?;
    let mut uplink_task = JoinSet::new();
    // The PubSub actor of an instance has little to do, so its links share its thread.
    uplink_task.spawn_on(Arc::clone(&uplink).run(), &runtimes.pubsub);
    let (cluster, admission) = uplink.admission().await?;
    let profile = Profile {
        cluster,
        id: ProcessId { node: admission.instance, incarnation: admission.incarnation },
        owner: data.owner(cluster, admission.instance)?,
        data_dir: data.path().to_owned(),
        credential: Some(uplink.credential.clone()),
        started,
        timeout_factor: Some(admission.timeout_factor),
    };
    let options = ProcessOptions::new(profile, runtimes, clock, seed);
    let (mut actors, parts) = role::start(options, Arc::<Uplink>::clone(&uplink)).await;
    actors.start_services(services, OnHang::Fail).await;
    let process = actors.process().clone();
    uplink.attach(process.pubsub().address.clone());
    let handle = InstanceHandle::new(process, uplink, parts.metrics);
    handle.core().spawn(heartbeat::run(handle.clone(), parts.view, program));
    Ok(RunningInstance { handle, actors, uplink_task, drain_timeout, _data: data, _threads: None })
}

/// A running instance. Dropping it stops it without waiting for handlers, and breaks its links as a crash does.
pub struct RunningInstance {
    /// Access to the instance.
    pub handle: InstanceHandle,
    actors: ProcessActors,
    uplink_task: JoinSet<()>,
    drain_timeout: Duration,
    _data: OpenDataDir,
    /// The threads of the process, which must be dropped after its actors. In a test, it has none of its own.
    _threads: Option<Threads>,
}

impl RunningInstance {
    /// Makes `/readyz` fail, so that load balancers stop sending requests.
    pub fn close_intake(&self) {
        self.handle.condition().set_draining();
    }

    /// Stops delivery, waits for running handlers, and commits their outcomes.
    ///
    /// Events that are unfinished after [`InstanceOptions::drain_timeout`] are redelivered.
    pub async fn finish_handlers(&self) {
        self.close_intake();
        tokio::select! {
            () = self.actors.finish_handlers(self.drain_timeout) => {}
            // No outcome can be committed any more.
            _ = self.handle.refusal() => {}
        }
    }

    /// Stops the services, closes the instance, and says goodbye to the nodes. Handlers that still run are cancelled.
    pub async fn stop(mut self) {
        let uplink = &self.handle.uplink;
        self.actors.stop_services().await;
        if !uplink.is_refused() {
            let ProcessId { node: instance, incarnation } = self.handle.profile().id;
            let closing =
                self.handle.pubsub().run(Command::CloseInstance { instance, incarnation });
            if !matches!(timeout(MEMBER_TIMEOUT, closing).await, Ok(Ok(_))) {
                warn!(
                    "the leader has not confirmed the stop; it closes this instance after a minute"
                );
            }
        }
        uplink.stop();
        self.actors.stop().await;
        // Without a goodbye, the nodes notice the end of the process.
        let _ = timeout(MEMBER_TIMEOUT, self.uplink_task.join_next()).await;
        info!("instance stopped");
    }

    /// Stops the instance like SIGKILL, for tests.
    pub async fn crash(mut self) {
        self.uplink_task.shutdown().await;
        self.actors.stop().await;
    }
}

impl fmt::Debug for RunningInstance {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RunningInstance").field("handle", &self.handle).finish_non_exhaustive()
    }
}
