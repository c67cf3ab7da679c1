//! Creates the actors of a process and stops them in order.
//!
//! Nodes and instances use the same code, with different [roles](Role), and so do their tests.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use ractor::{Actor, ActorCell, ActorRef};
use tidings_core::producer::OpenBatches;
use tidings_core::{Input, Parts};
use tidings_types::layout::command::PoisonEvent;
use tidings_types::limits::{PROCESS_STEP_BYTES_MAX, WORKER_STOP_TIMEOUT};
use tidings_types::name::{GroupName, GroupOwner};
use tidings_types::seam::{Clock, Rng, SplitMix};
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, oneshot};
use tokio::time::Instant;
use tracing::{error, warn};

use crate::actors::pubsub::driver::Driver;
use crate::actors::pubsub::{NewRole, PubSubActor, Role};
use crate::actors::supervisor::context::SupervisorContext;
use crate::actors::supervisor::{self, SupervisorActor};
use crate::catalog::Catalog;
use crate::cluster::Cluster;
use crate::delivery::blocking_calls::BlockingCalls;
use crate::delivery::progress::ProgressSink;
use crate::delivery::running_file::RunningFile;
use crate::messages::address::Address;
use crate::messages::pubsub_client::PubSubClient;
use crate::messages::to_pubsub::ToPubSub;
use crate::messages::transport::Transport;
use crate::monitors::blocked_handlers::BlockedHandlerMonitor;
use crate::monitors::{catch_up, leave_while_blocked, report_hangs};
use crate::process::{ProcessHandle, ProcessParts, Profile, Runtimes};
use crate::publish::{RawPublisher, TopicStore};
use crate::service::child_actor::ActorSlot;
use crate::service::policy::PolicyLookup;
use crate::service::spec::{ServiceEnv, ServiceSpec};
use crate::status::condition::Condition;
use crate::status::failure::OnHang;
use crate::status::read_models::ReadModels;
use crate::status::registry::ServiceRegistry;
use crate::telemetry::incidents::IncidentSink;
use crate::telemetry::metrics::Metrics;
use crate::time::agreed_clock::AgreedClock;

/// The values from which the parts of every process are built.
pub struct ProcessOptions {
    pub profile: Profile,
    pub runtimes: Runtimes,
    /// The clock of the machine.
    pub clock: Arc<dyn Clock>,
    pub seed: u64,
    pub running: RunningFile,
    /// The events that the last process was handling when it crashed.
    pub poison_events: Vec<PoisonEvent>,
    /// Stores some topics in place of the log.
    pub store: Option<Arc<dyn TopicStore>>,
    pub incidents: Arc<dyn IncidentSink>,
    /// Whether it is an instance that a node runs for a client over HTTP.
    pub is_hosted: bool,
}

impl ProcessOptions {
    /// Options for a process that has no file of running events, no topics at a broker and no record of incidents.
    pub fn new(profile: Profile, runtimes: Runtimes, clock: Arc<dyn Clock>, seed: u64) -> Self {
        Self {
            profile,
            runtimes,
            clock,
            seed,
            running: RunningFile::default(),
            poison_events: Vec::new(),
            store: None,
            incidents: Arc::new(()),
            is_hosted: false,
        }
    }
}

/// A process whose role is being created. It has the parts from which a role builds its [`Cluster`].
pub struct ProcessBuilder {
    pub pubsub: PubSubClient,
    pub catalog: Arc<Catalog>,
    pub condition: Arc<Condition>,
    clock: Arc<AgreedClock>,
    options: ProcessOptions,
    /// The seeds of the core and of the ids of events.
    seeds: [u64; 2],
}

impl ProcessBuilder {
    fn new(options: ProcessOptions, address: Address<ToPubSub>, seeds: [u64; 2]) -> Self {
        let clock = Arc::new(AgreedClock::new(Arc::clone(&options.clock)));
        let has_crash_to_report = !options.poison_events.is_empty();
        // Otherwise the running file is kept until the log has its possible poison events.
        if !has_crash_to_report {
            options.running.reset();
        }
        let condition = Condition::new(Arc::<AgreedClock>::clone(&clock), has_crash_to_report);
        Self {
            pubsub: PubSubClient { address },
            catalog: Arc::default(),
            condition: Arc::new(condition),
            clock,
            options,
            seeds,
        }
    }

    /// The clock whose wall time is the time on which the nodes agree.
    pub fn clock(&self) -> Arc<dyn Clock> {
        Arc::<AgreedClock>::clone(&self.clock)
    }

    pub fn topic_store(&self) -> Option<Arc<dyn TopicStore>> {
        self.options.store.clone()
    }

    /// Completes the process. Returns the driver of its PubSub actor, and the parts of its core.
    pub fn build(
        self,
        cluster: Arc<dyn Cluster>,
        transport: Arc<dyn Transport>,
    ) -> (Driver, Parts) {
        let clock = self.clock();
        let Self { pubsub, catalog, condition, clock: agreed_clock, options, seeds } = self;
        let ProcessOptions { profile, runtimes, running, poison_events, store, incidents, .. } =
            options;
        let [core_seed, ids_seed] = seeds;
        let batches = Arc::<OpenBatches>::default();
        let parts = Parts {
            node: profile.id.node,
            incarnation: profile.id.incarnation,
            timeout_factor: profile.timeout_factor,
            poison_events,
            batches: Arc::clone(&batches),
            rng: SplitMix::new(core_seed),
        };
        let publisher = RawPublisher::new(
            pubsub.clone(),
            Arc::clone(&cluster),
            Arc::clone(&catalog),
            Arc::clone(&clock),
            Arc::clone(&batches),
            store,
            profile.credential.clone(),
            ids_seed,
        );
        let process = ProcessHandle::new(ProcessParts {
            metrics: Metrics::new(profile.id.node),
            profile,
            runtimes,
            clock,
            pubsub,
            cluster,
            publisher,
            catalog,
            condition,
            registry: ServiceRegistry::default(),
            read_models: ReadModels::default(),
            member_lease: Arc::default(),
            running: Arc::new(running),
            incidents,
            step_bytes: Semaphore::new(PROCESS_STEP_BYTES_MAX),
        });
        (Driver::new(process, transport, agreed_clock, batches), parts)
    }
}

/// The running actors of a process.
pub struct ProcessActors {
    process: ProcessHandle,
    pubsub: ActorCell,
    supervisors: Vec<ActorRef<supervisor::Msg>>,
    /// Gives each supervisor its seed.
    rng: SplitMix,
}

impl fmt::Debug for ProcessActors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ProcessActors").finish_non_exhaustive()
    }
}

fn policies(services: &[ServiceSpec], owner: GroupOwner) -> BTreeMap<GroupName, PolicyLookup> {
    services.iter().map(|spec| (spec.group_on(owner), Arc::clone(&spec.policy))).collect()
}

/// Starts the tasks that follow the read models while they catch up. All read models must count as behind before the
/// first service starts.
fn follow_read_models(process: &ProcessHandle, services: &[ServiceSpec]) {
    for spec in services.iter().filter(|spec| spec.is_broadcast && spec.has_group()) {
        let group = spec.group_on(process.profile().owner);
        process.read_models().begin_join(&group, process.now());
        // A source connects to its broker, which all clients do on the runtime of the services.
        let runtime =
            if spec.source.is_some() { process.services_runtime() } else { process.core() };
        runtime.spawn(catch_up::follow(process.clone(), group, spec.source.clone()));
    }
}

/// Starts the supervisor of a service, on the user's runtime.
async fn supervise(
    spec: ServiceSpec,
    process: &ProcessHandle,
    seed: u64,
) -> ActorRef<supervisor::Msg> {
    let profile = process.profile();
    let slots = spec.actors.iter().map(|actor| ActorSlot::new(actor.name, actor.actor_type));
    let env = ServiceEnv {
        actors: slots.map(Arc::new).collect(),
        progress: ProgressSink::default(),
        blocking_calls: BlockingCalls::default(),
        group: spec.group_on(profile.owner),
        node: process.id(),
        data_dir: profile.data_dir.join("services"),
        publisher: process.publisher(),
        handle: process.clone(),
    };
    let context = SupervisorContext { env, seed };
    spawn(process.services_runtime(), SupervisorActor { spec, context }, ()).await
}

impl ProcessActors {
    /// Starts the PubSub actor. `new_role` runs on its thread, and returns its state and a value for the caller.
    pub async fn start<R: Role, T: Send + 'static>(
        options: ProcessOptions,
        new_role: impl FnOnce(ProcessBuilder, &ActorRef<R::Msg>) -> (R, T) + Send + 'static,
    ) -> (Self, T) {
        let mut rng = SplitMix::new(options.seed);
        let seeds = [rng.next_u64(), rng.next_u64()];
        let thread = options.runtimes.pubsub.clone();
        let (sender, created) = oneshot::channel();
        let new_role: NewRole<R> = Box::new(move |myself| {
            let builder = ProcessBuilder::new(options, Address::of(myself), seeds);
            let (mut role, value) = new_role(builder, myself);
            // This fails only if the start was cancelled.
            let _ = sender.send((role.driver().process().clone(), value));
            role
        });
        let pubsub = spawn(&thread, PubSubActor::<R>::new(), new_role).await.get_cell();
        let (process, value) = created.await.expect("the actor has started");
        (Self { process, pubsub, supervisors: Vec::new(), rng }, value)
    }

    /// Starts the tasks that watch over handlers and read models, and then the supervisor of each service.
    pub async fn start_services(&mut self, services: Vec<ServiceSpec>, on_hang: OnHang) {
        let process = &self.process;
        let policies = policies(&services, process.profile().owner);
        process.core().spawn(BlockedHandlerMonitor::new(process.clone(), policies).run());
        process.core().spawn(leave_while_blocked(process.clone()));
        process.core().spawn(report_hangs(process.clone(), on_hang));
        follow_read_models(process, &services);
        for spec in services {
            self.supervisors.push(supervise(spec, process, self.rng.next_u64()).await);
        }
    }

    pub const fn process(&self) -> &ProcessHandle {
        &self.process
    }

    /// The time that the drain has left; zero if none has begun.
    pub fn drain_time_left(&self) -> Duration {
        self.process.condition().drain_time_left().unwrap_or_default()
    }

    /// [Drains](Self::drain) the process, and warns if that takes longer than `waited`.
    pub async fn finish_handlers(&self, waited: Duration) {
        if !self.drain(waited).await {
            warn!(?waited, "drain timed out; unfinished events will be redelivered");
        }
    }

    /// Stops delivery and waits until handlers have finished and outcomes are committed. Returns
    /// `false` if that took longer than `wait`. The stop hooks of the services get the rest of that time.
    pub async fn drain(&self, wait: Duration) -> bool {
        let (reply, idle) = oneshot::channel();
        if self.process.pubsub().address.send(ToPubSub::Drain(reply.into())).is_err() {
            return false;
        }
        let began = Instant::now();
        self.process.condition().set_drain_deadline(began + wait);
        let is_idle = matches!(tokio::time::timeout(wait, idle).await, Ok(Ok(())));
        let for_stop_hooks = wait.saturating_sub(began.elapsed()).min(WORKER_STOP_TIMEOUT);
        let deadline = Instant::now() + for_stop_hooks + SUPERVISOR_TIMEOUT;
        let mut endings = Vec::new();
        for supervisor in &self.supervisors {
            let (reply, ended) = oneshot::channel();
            if supervisor.cast(supervisor::Msg::ShutDown(reply.into())).is_ok() {
                endings.push(ended);
            }
        }
        for ended in endings {
            // A worker whose handler does not return is killed in `stop`.
            let _ = tokio::time::timeout_at(deadline, ended).await;
        }
        is_idle
    }

    /// Stops the supervisors. Handlers that still run are cancelled.
    pub(crate) async fn stop_services(&self) {
        for supervisor in &self.supervisors {
            stop(supervisor).await;
        }
    }

    /// Stops the supervisors, then the PubSub actor.
    pub async fn stop(&self) {
        self.stop_services().await;
        // The actor handles this message before it stops, so that pending callers get a reply.
        self.process.pubsub().tell(Input::Stop);
        let _ = self.pubsub.drain_and_wait(Some(STOP_TIMEOUT)).await;
        stop(&self.pubsub).await;
    }
}

/// How long a supervisor may take to stop its workers once no event is in flight, apart from stop hooks.
const SUPERVISOR_TIMEOUT: Duration = Duration::from_millis(500);

/// How long an actor may take to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);

async fn stop(actor: &ActorCell) {
    // A timeout is ignored, because the process is about to exit.
    let _ = actor.stop_and_wait(None, Some(STOP_TIMEOUT)).await;
}

/// Spawns an actor on the given runtime instead of the caller's.
async fn spawn<A: Actor>(runtime: &Handle, actor: A, arguments: A::Arguments) -> ActorRef<A::Msg> {
    let spawned = runtime.spawn(Actor::spawn(None, actor, arguments)).await;
    match spawned {
        Ok(Ok((actor, _))) => actor,
        failed => {
            let failed = failed.map(|spawned| spawned.map(drop));
            error!(?failed, "core actor did not start");
            unreachable!(
                "an actor without a name has no name conflict, and its `pre_start` does not fail"
            )
        }
    }
}
